//! Reads the settings in variables such as `UNTORN__SOURCE__SERVERS__0__URL`, which override the
//! file's.

use super::report::Origin;
use super::{Reader, Value};
use crate::config::error::ConfigErrors;
use crate::config::keys::{Key, Shape, TOP_LEVEL, join};
use crate::config::value::Vars;
use config::{Environment, Source};

const PREFIX: &str = "UNTORN";
const SEPARATOR: &str = "__";

/// One part of a variable's name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Index(usize),
    Name(&'a str),
}

impl<'a> Part<'a> {
    fn all(path: &'a str) -> Vec<Self> {
        path.split('.').map(|part| part.parse().map_or(Self::Name(part), Self::Index)).collect()
    }
}

impl Reader<'_> {
    pub(super) fn read_environment(&mut self, vars: &Vars) -> Result<(), ConfigErrors> {
        let environment = Environment::with_prefix(PREFIX)
            .prefix_separator(SEPARATOR)
            .separator(SEPARATOR)
            .source(Some(vars.clone().into_iter().collect()));
        let found = environment.collect().map_err(|error| {
            ConfigErrors::one("environment", error.to_string(), "correct the variable")
        })?;

        // Indexes are compared as numbers, so that entries are added in order.
        let mut found = Vec::from_iter(found);
        found.sort_by(|(one, _), (other, _)| Part::all(one).cmp(&Part::all(other)));
        for (path, value) in found {
            let name = format!("{PREFIX}.{path}").to_uppercase().replace('.', SEPARATOR);
            let origin = Origin::Variable(name);
            self.read_variable("", &TOP_LEVEL, &Part::all(&path), &value.to_string(), &origin);
        }
        Ok(())
    }

    /// Applies a variable whose name continues with `parts` in this section. Returns whether it is
    /// valid, because only then does it create its sections.
    fn read_variable(
        &mut self,
        section: &str,
        keys: &'static [Key],
        parts: &[Part<'_>],
        text: &str,
        origin: &Origin,
    ) -> bool {
        let (name, rest) = match parts {
            [Part::Name(name), rest @ ..] => (*name, rest),
            _ => ("", parts),
        };
        let Some(key) = keys.iter().find(|key| key.has_name(name)) else {
            self.reject_unknown(&join(section, name), name, keys, origin.clone());
            return false;
        };

        // An array with two names keeps the one that it already has.
        let mut label = self.settings.label(section, key);
        if !self.settings.has(&label) {
            label = join(section, name);
        }
        let value = match (&key.shape, rest) {
            (Shape::Section(keys), [_, ..]) => {
                if !self.read_variable(&label, keys, rest, text, origin) {
                    return false;
                }
                Value::Table
            }
            (Shape::Entries(keys), [Part::Index(index), rest @ ..]) if !rest.is_empty() => {
                let entry = format!("{label}[{index}]");
                if *index > 0 && !self.settings.has(&format!("{label}[{}]", index - 1)) {
                    let count = self.settings.entries(&label).len();
                    let what =
                        format!("refers to entry {index}, but there are only {count} entries");
                    self.report.locate(&entry, origin.clone());
                    self.report.reject(&entry, what, "number the entries from 0 without gaps");
                    return false;
                }
                if !self.read_variable(&entry, keys, rest, text, origin) {
                    return false;
                }
                self.create(&entry, key, Value::Table, origin);
                Value::Entries
            }
            (Shape::Section(_) | Shape::Entries(_), _) | (_, [_, ..]) => {
                let remedy = "name a key, as in UNTORN__SOURCE__SERVERS__0__URL, or unset it";
                self.report.locate(&label, origin.clone());
                self.report.error(&label, format!("is {}", key.shape.name()), remedy);
                return false;
            }
            (_, []) => return self.replace(&label, key, text, origin),
        };
        self.create(&label, key, value, origin);
        true
    }

    /// Adds a section or an entry, unless it exists.
    fn create(&mut self, label: &str, key: &'static Key, value: Value, origin: &Origin) {
        if !self.settings.has(label) {
            self.report.locate(label, origin.clone());
            self.set(label, key, value);
        }
    }

    /// Sets a key to a variable's text. Returns whether that has the key's type.
    fn replace(&mut self, label: &str, key: &'static Key, text: &str, origin: &Origin) -> bool {
        let value = match key.shape {
            Shape::Flag => text.trim().to_ascii_lowercase().parse().ok().map(Value::Flag),
            Shape::Integer(_) => text.trim().parse().ok().map(Value::Integer),
            Shape::List(_) => {
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                Some(Value::List(items.map(str::to_owned).collect()))
            }
            _ => Some(Value::Text(text.to_owned())),
        };
        self.report.locate(label, origin.clone());
        let Some(value) = value else {
            let what = format!("must be {}", key.shape.name());
            self.report.reject(label, what, "correct the variable");
            return false;
        };
        self.set(label, key, value);
        true
    }
}
