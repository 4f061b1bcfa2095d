//! A setting or privilege of a shared log's server that endangers the log or the server.

use std::fmt;

/// A finding of [`crate::hazards`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hazard {
    /// Whether the log cannot work, or will lose entries in normal operation.
    pub is_error: bool,
    pub what: String,
    pub remedy: String,
}

impl Hazard {
    pub fn error(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { is_error: true, ..Self::warning(what, remedy) }
    }

    pub fn warning(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { is_error: false, what: what.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.remedy)
    }
}
