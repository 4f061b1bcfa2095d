//! Reads the settings in a file's text.
//!
//! TOML's types are checked here, because the crate `config` would convert between them, and read
//! `2.5` as 3.

use super::report::Origin;
use super::{Reader, Value};
use crate::config::error::{ConfigError, ConfigErrors};
use crate::config::keys::{Format, Key, Shape, TOP_LEVEL, TextKind, join};
use toml::de::{DeArray, DeTable, DeValue};

impl Reader<'_> {
    pub(super) fn read_text(&mut self, text: &str) -> Result<(), ConfigErrors> {
        let table = DeTable::parse(text).map_err(|error| self.syntax_error(text, &error))?;
        self.read_table("", &TOP_LEVEL, table.get_ref());
        Ok(())
    }

    fn syntax_error(&self, text: &str, error: &toml::de::Error) -> ConfigErrors {
        let number = self.report.line(error.span().map_or(0, |span| span.start));
        let line = text.lines().nth(number - 1).unwrap_or_default();
        // Quote the line only up to the `=` (or the colon of YAML or a URL), since a password may
        // follow.
        let prefix = line.split_inclusive(['=', ':']).next().unwrap_or_default().trim();
        let remedy =
            "define each key and [section] once, and put strings in quotes: key = \"text\"";
        ConfigErrors::from_iter([ConfigError {
            key: format!("line {number}"),
            what: format!("is not valid TOML ({prefix}): {}", error.message().replace('\n', ", ")),
            mend: remedy.to_owned(),
            sql: String::new(),
            origin: self.report.describe(&Origin::Nowhere),
        }])
    }

    fn read_table(&mut self, section: &str, keys: &'static [Key], table: &DeTable<'_>) {
        for (name, value) in table {
            let origin = Origin::Offset(name.span().start);
            let name: &str = name.get_ref();
            let label = join(section, name);
            let Some(key) = keys.iter().find(|key| key.has_name(name)) else {
                self.reject_unknown(&label, name, keys, origin);
                continue;
            };
            self.report.locate(&label, origin);
            if name != key.name && table.contains_key(key.name) {
                let other = join(section, key.name);
                let what = format!("is an alias of {other}, and both are set");
                self.report.reject(&label, what, format!("define all entries as [[{other}]]"));
                continue;
            }
            self.read_value(&label, key, value.get_ref());
        }
    }

    fn read_value(&mut self, label: &str, key: &'static Key, value: &DeValue<'_>) {
        let read = match (&key.shape, value) {
            (Shape::Flag, DeValue::Boolean(flag)) => Some(Value::Flag(*flag)),
            (Shape::Integer(_), DeValue::Integer(number)) => {
                // A number that overflows is outside of every range.
                let number = i64::from_str_radix(number.as_str(), number.radix());
                Some(Value::Integer(number.unwrap_or(i64::MAX)))
            }
            (Shape::Text(_), DeValue::String(text)) => Some(Value::Text(text.to_string())),
            (Shape::List(_), DeValue::Array(items)) => {
                let texts = items.iter().map(|item| item.get_ref().as_str().map(str::to_owned));
                texts.collect::<Option<_>>().map(Value::List)
            }
            (Shape::Section(keys), DeValue::Table(table)) => {
                self.read_table(label, keys, table);
                Some(Value::Table)
            }
            (Shape::Entries(_), DeValue::Array(entries)) => {
                self.read_entries(label, key, entries);
                Some(Value::Entries)
            }
            _ => None,
        };
        match read {
            Some(read) => self.set(label, key, read),
            None => {
                let remedy = remedy(label, &key.shape, value);
                self.report.reject(label, wrong_type(key.shape.name(), value), remedy);
            }
        }
    }

    fn read_entries(&mut self, array: &str, key: &'static Key, entries: &DeArray<'_>) {
        for (index, entry) in entries.iter().enumerate() {
            let label = format!("{array}[{index}]");
            self.report.locate(&label, Origin::Offset(entry.span().start));
            // An entry of the wrong type counts as an empty one, so the others keep their indexes.
            self.set(&label, key, Value::Table);
            match entry.get_ref() {
                DeValue::Table(table) => self.read_table(&label, key.children(), table),
                other => {
                    let remedy = "put its keys in braces or under a [[header]]";
                    self.report.reject(&label, wrong_type("a table", other), remedy);
                }
            }
        }
    }
}

fn wrong_type(expected: &str, value: &DeValue<'_>) -> String {
    let found = value.type_str();
    let article = if found.starts_with(['a', 'i']) { "an" } else { "a" };
    format!("must be {expected}, not {article} {found}")
}

/// Says how to write a value of this shape.
fn remedy(label: &str, shape: &Shape, value: &DeValue<'_>) -> String {
    match shape {
        Shape::Flag => "write true or false without quotes".into(),
        Shape::Integer(_) => "write the number without quotes".into(),
        Shape::Text(Format { kind: TextKind::Size | TextKind::Duration, .. })
            if value.is_integer() =>
        {
            "specify it with its unit, in quotes, such as \"512MiB\" or \"500ms\"".into()
        }
        Shape::Text(_) => "put it in quotes".into(),
        Shape::List(_) => "use the form [\"one\", \"two\"]".into(),
        Shape::Section(_) => format!("add a [{label}] header with its keys below"),
        Shape::Entries(_) => format!("use [[{label}]]"),
    }
}
