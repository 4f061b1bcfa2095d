//! Configuration errors. Each names its key and a remedy, and all are reported together.

use serde::Serialize;
use std::fmt;

/// One mistake in a configuration, or on a server that it names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ConfigError {
    /// The dotted key, such as `source.tablets[1].url`.
    pub key: String,
    /// What is wrong.
    pub what: String,
    /// How to fix it.
    pub mend: String,
    /// The SQL that fixes it on a server, one statement per line. Empty if there is none.
    pub sql: String,
    /// Where the key is set: the file and its line, or the variable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

impl fmt::Display for ConfigError {
    /// Writes one line, followed by the SQL on separate lines so that it can be copied and run.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.key, self.what, self.mend)?;
        if let Some(origin) = &self.origin {
            write!(f, " ({origin})")?;
        }
        if self.sql.is_empty() { Ok(()) } else { write!(f, "\n{}", self.sql) }
    }
}

/// All errors of one configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, thiserror::Error)]
#[serde(transparent)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Creates a list with a single error.
    #[must_use]
    pub fn one(key: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        let mut errors = Self::default();
        errors.push(key, message, remedy);
        errors
    }

    /// Adds an error that has no SQL. `message` continues a sentence that begins with the key.
    pub fn push(&mut self, key: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(ConfigError {
            key: key.to_owned(),
            what: message.into(),
            mend: remedy.into(),
            sql: String::new(),
            origin: None,
        });
    }

    pub fn add(&mut self, error: ConfigError) {
        self.0.push(error);
    }

    /// Appends another list to this one.
    pub fn extend(&mut self, others: Self) {
        self.0.extend(others.0);
    }

    /// Whether this key has an error.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.0.iter().any(|error| error.key == key)
    }

    #[must_use]
    pub fn list(&self) -> &[ConfigError] {
        &self.0
    }

    /// Returns `value` if there are no errors.
    ///
    /// # Errors
    /// Returns this list if it is not empty.
    pub fn or<T>(self, value: T) -> Result<T, Self> {
        if self.0.is_empty() { Ok(value) } else { Err(self) }
    }
}

impl FromIterator<ConfigError> for ConfigErrors {
    fn from_iter<I: IntoIterator<Item = ConfigError>>(errors: I) -> Self {
        Self(Vec::from_iter(errors))
    }
}

impl fmt::Display for ConfigErrors {
    /// Writes one line per error.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, error) in self.0.iter().enumerate() {
            if i > 0 {
                writeln!(f)?;
            }
            write!(f, "{error}")?;
        }
        Ok(())
    }
}
