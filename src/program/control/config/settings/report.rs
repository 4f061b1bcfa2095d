//! Collects the errors of one configuration, and finds the line or the variable that each is about.

use crate::config::error::{ConfigError, ConfigErrors};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::path::Path;

/// Where a key is set. Errors are listed in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    /// At this byte of the file.
    Offset(usize),
    Variable(String),
    Nowhere,
}

pub(in crate::config) struct Report<'a> {
    path: Option<&'a Path>,
    text: &'a str,
    origins: BTreeMap<String, Origin>,
    /// The keys and sections about which further errors would only be consequences.
    ignored: BTreeSet<String>,
    errors: Vec<(Origin, ConfigError)>,
}

impl<'a> Report<'a> {
    pub(super) const fn new(path: Option<&'a Path>, text: &'a str) -> Self {
        Self { path, text, origins: BTreeMap::new(), ignored: BTreeSet::new(), errors: Vec::new() }
    }

    pub(super) fn locate(&mut self, label: &str, origin: Origin) {
        self.origins.insert(label.to_owned(), origin);
    }

    /// Adds an error. `what` continues a sentence that begins with the label. A key that is not set
    /// has the origin of its section.
    pub fn error(&mut self, label: &str, what: impl Into<String>, remedy: impl Into<String>) {
        if self.is_ignored(label) {
            return;
        }
        let origin = with_ancestors(label).find_map(|label| self.origins.get(label));
        let origin = origin.cloned().unwrap_or(Origin::Nowhere);
        let error = ConfigError {
            key: label.to_owned(),
            what: what.into(),
            mend: remedy.into(),
            sql: String::new(),
            origin: self.describe(&origin),
        };
        self.errors.push((origin, error));
    }

    /// Adds an error, and no later one about this key or those under it.
    pub fn reject(&mut self, label: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.error(label, what, remedy);
        self.ignore(label);
    }

    /// Drops later errors about this key and those under it.
    pub fn ignore(&mut self, label: &str) {
        self.ignored.insert(label.to_owned());
    }

    /// Whether this key or a section around it has been rejected.
    pub fn is_ignored(&self, label: &str) -> bool {
        with_ancestors(label).any(|label| self.ignored.contains(label))
    }

    pub fn into_errors(mut self) -> ConfigErrors {
        self.errors.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.errors.into_iter().map(|(_, error)| error).collect()
    }

    pub(super) fn describe(&self, origin: &Origin) -> Option<String> {
        let file = self.path.map(|path| path.display().to_string());
        match (origin, file) {
            (Origin::Offset(at), Some(file)) => Some(format!("{file}, line {}", self.line(*at))),
            (Origin::Offset(at), None) => Some(format!("line {}", self.line(*at))),
            (Origin::Variable(name), _) => Some(format!("from {name}")),
            (Origin::Nowhere, file) => file,
        }
    }

    /// Returns the number of the line that has this byte, from 1.
    pub(super) fn line(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
    }
}

/// For `a.b[0]`, returns that, `a.b` and `a`.
fn with_ancestors(label: &str) -> impl Iterator<Item = &str> {
    successors(Some(label), |label| Some(label.rsplit_once(['.', '['])?.0))
}
