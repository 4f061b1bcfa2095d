//! The *settings*: each key that the file or the environment sets, with its value and its origin.
//!
//! A setting is named by its *label*, such as `source.servers[0].url`. Settings are checked one by
//! one, and the crate `config` puts the valid ones together for serde. So all errors are found in
//! one run, and a command that only calls the daemon can use what is valid.

mod environment;
mod report;
mod toml_text;

pub(super) use report::Report;

use super::error::ConfigErrors;
use super::file::ConfigFile;
use super::keys::{self, Format, Invalid, Key, Shape, TextKind, join};
use super::location::PathResolver;
use super::value::{self, Vars};
use config::{Config, ValueKind};
use report::Origin;
use std::collections::BTreeMap;
use std::path::Path;

/// How similar a known name must be to be suggested, from 0 to 1. A long name may differ in
/// several letters, and one of four letters in only one.
const SIMILARITY_MIN: f64 = 0.6;

/// A value that has the TOML type of its key.
enum Value {
    Flag(bool),
    Integer(i64),
    Text(String),
    List(Vec<String>),
    /// A section or an entry. Its keys are settings of their own.
    Table,
    /// An array of tables. Its entries are settings of their own.
    Entries,
}

struct Setting {
    key: &'static Key,
    value: Value,
}

/// The settings by their labels.
#[derive(Default)]
pub(super) struct Settings(BTreeMap<String, Setting>);

/// A configuration whose keys have been checked one by one. An invalid key has its default.
pub(super) struct Parsed<'a> {
    pub file: ConfigFile,
    pub settings: Settings,
    pub report: Report<'a>,
}

/// Reads the text of the file at `path`, and applies the environment. Without a resolver, the
/// configured paths stay as they are written.
///
/// # Errors
/// The text is not TOML. All other errors are in the result's report.
pub(super) fn parse<'a>(
    path: Option<&'a Path>,
    text: &'a str,
    vars: &Vars,
    paths: Option<&PathResolver>,
) -> Result<Parsed<'a>, ConfigErrors> {
    let mut reader = Reader { settings: Settings::default(), report: Report::new(path, text) };
    reader.read_text(text)?;
    reader.read_environment(vars)?;

    // Values are checked last, so a file may have a placeholder for one that a variable sets.
    let Reader { mut settings, mut report } = reader;
    settings.0.retain(|label, setting| setting.check(label, paths, &mut report));
    let file = settings.deserialize().map_err(|error| {
        ConfigErrors::one("configuration", error.to_string(), "report this as a bug")
    })?;
    Ok(Parsed { file, settings, report })
}

/// Collects the settings whose keys are known, and whose values have the right TOML type.
struct Reader<'a> {
    settings: Settings,
    report: Report<'a>,
}

impl Reader<'_> {
    fn set(&mut self, label: &str, key: &'static Key, value: Value) {
        self.settings.0.insert(label.to_owned(), Setting { key, value });
    }

    /// Reports a name that is not among the keys of its section, and suggests what was meant.
    fn reject_unknown(&mut self, label: &str, name: &str, known: &[Key], origin: Origin) {
        self.report.locate(label, origin);
        self.report.error(label, "is not a known key", suggestion(name, known));
    }
}

fn suggestion(name: &str, known: &[Key]) -> String {
    // A name that only one section has was probably written below the wrong header.
    let is_namesake = |(path, key): &(String, &Key)| {
        key.name == name && key.children().is_empty() && !path.contains("[]")
    };
    let namesakes = Vec::from_iter(keys::all().into_iter().filter(is_namesake));
    if let [(path, _)] = &namesakes[..] {
        return match path.rsplit_once('.') {
            Some((section, _)) => format!("{name} belongs in [{section}]"),
            None => format!("{name} belongs above the first [section]"),
        };
    }

    let name = name.to_lowercase();
    let similarity = |known: &str| strsim::normalized_damerau_levenshtein(&name, known);
    let names = Vec::from_iter(known.iter().map(|key| key.name));
    match names.iter().max_by(|one, other| similarity(one).total_cmp(&similarity(other))) {
        Some(nearest) if similarity(nearest) >= SIMILARITY_MIN => {
            format!("did you mean {nearest}?")
        }
        Some(_) => format!("remove it, or use one of: {}", names.join(", ")),
        None => "remove it".to_owned(),
    }
}

impl Setting {
    /// Normalizes the value, and returns whether it is valid. If it is not, reports why.
    fn check(&mut self, label: &str, paths: Option<&PathResolver>, report: &mut Report) -> bool {
        let mut errors = Vec::new();
        match (&self.key.shape, &mut self.value) {
            (Shape::Integer(range), Value::Integer(number))
                if !usize::try_from(*number).is_ok_and(|number| range.contains(&number)) =>
            {
                let what = format!("{number} is not between {} and {}", range.start(), range.end());
                let remedy = "use a number in that range".to_owned();
                errors.push((label.to_owned(), Invalid { what, remedy }));
            }
            (Shape::Text(format), Value::Text(text)) => {
                if let Err(error) = normalize(text, format, paths) {
                    errors.push((label.to_owned(), error));
                }
            }
            (Shape::List(format), Value::List(texts)) => {
                for (index, text) in texts.iter_mut().enumerate() {
                    if let Err(error) = normalize(text, format, paths) {
                        errors.push((format!("{label}[{index}]"), error));
                    }
                }
            }
            _ => {}
        }
        if errors.is_empty() {
            return true;
        }
        for (label, error) in errors {
            report.error(&label, error.what, error.remedy);
        }
        report.ignore(label);
        false
    }
}

/// Brings a word or a path into its standard form, and checks the result.
fn normalize(
    text: &mut String,
    format: &Format,
    paths: Option<&PathResolver>,
) -> Result<(), Invalid> {
    match (&format.kind, paths) {
        (TextKind::Word(_), _) => {
            *text = text.trim().to_ascii_lowercase();
            if text == "postgresql" {
                "postgres".clone_into(text);
            }
        }
        (TextKind::Path, Some(paths)) => {
            *text = paths
                .resolve(text)
                .map_err(|error| Invalid { what: error.to_string(), remedy: error.remedy() })?;
        }
        _ => {}
    }
    (format.check)(text)
}

impl Settings {
    /// Whether a key, a section or an entry is set, even if it is empty.
    pub fn has(&self, label: &str) -> bool {
        self.0.contains_key(label)
    }

    /// Whether a key is set to an empty string or an empty array of strings.
    pub fn is_blank(&self, label: &str) -> bool {
        match self.0.get(label).map(|setting| &setting.value) {
            Some(Value::Text(text)) => text.is_empty(),
            Some(Value::List(texts)) => texts.is_empty(),
            _ => false,
        }
    }

    /// Returns the label of a key in a section, with the key's alias if that is set.
    pub fn label(&self, section: &str, key: &Key) -> String {
        let alias = key.alias.map(|alias| join(section, alias));
        alias.filter(|alias| self.has(alias)).unwrap_or_else(|| join(section, key.name))
    }

    /// Returns the labels of the entries in an array of tables.
    pub fn entries(&self, array: &str) -> Vec<String> {
        (0..).map(|index| format!("{array}[{index}]")).take_while(|label| self.has(label)).collect()
    }

    /// Returns each key with its value, without secrets.
    pub fn displayed(&self) -> Vec<(String, String)> {
        let mut displayed = Vec::new();
        for (label, setting) in &self.0 {
            let is_url = ["url", "endpoint"].contains(&setting.key.name);
            let text = match &setting.value {
                Value::Flag(flag) => flag.to_string(),
                Value::Integer(number) => number.to_string(),
                Value::Text(url) if is_url => without_secrets(url),
                Value::Text(text) => text.clone(),
                Value::List(texts) => texts.join(", "),
                Value::Table | Value::Entries => continue,
            };
            displayed.push((label.clone(), text));
        }
        displayed
    }

    fn deserialize(&self) -> Result<ConfigFile, config::ConfigError> {
        let mut builder = Config::builder();
        for (label, setting) in &self.0 {
            let value = match &setting.value {
                Value::Flag(flag) => ValueKind::from(*flag),
                Value::Integer(number) => ValueKind::from(*number),
                Value::Text(text) => ValueKind::from(text.clone()),
                Value::List(texts) => ValueKind::from(texts.clone()),
                Value::Table => ValueKind::Table(config::Map::new()),
                // The settings are applied in any order, and this one would replace the entries.
                Value::Entries if self.has(&format!("{label}[0]")) => continue,
                Value::Entries => ValueKind::Array(Vec::new()),
            };
            builder = builder.set_override(label, value)?;
        }
        builder.build()?.try_deserialize()
    }
}

/// Returns a URL for display. If it has a user or parameters, a password could be anywhere in it,
/// so only its hosts and database are kept.
fn without_secrets(url: &str) -> String {
    if !url.contains(['@', '?', '=']) {
        return url.into();
    }
    match value::postgres_url(url, &Vars::new()) {
        Ok(parts) => format!("postgres://{}/{}", parts.hosts.join(","), parts.database),
        Err(_) => "(hidden)".into(),
    }
}
