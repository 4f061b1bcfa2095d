//! The report to which every check adds its findings.

use crate::config::{ConfigError, ConfigErrors};
use untorn_core::problem::{Problem, Severity};

/// The results of checking the servers.
#[derive(Default, Debug, serde::Serialize)]
pub struct ConnectReport {
    /// The errors, each with its configuration key and its remedy.
    pub faults: ConfigErrors,
    /// Further errors: the sources whose slots are missing, although the replica has rows from them.
    pub lost_slots: ConfigErrors,
    /// Findings that are worth mentioning but are not errors.
    pub warnings: ConfigErrors,
    /// What could be improved in a setup that works as intended.
    pub advice: ConfigErrors,
    /// One summary line for each PostgreSQL server (what it is and publishes) or CDC service tablet
    /// (what it sends).
    pub servers: Vec<String>,
}

impl ConnectReport {
    /// Reports that the PostgreSQL server with this configuration key could not be checked.
    pub(super) fn add_unreachable(&mut self, key: &str, error: impl ToString) {
        self.faults.push(&format!("{key}.url"), error.to_string(), "check the server and the URL");
    }

    /// Adds a PostgreSQL server's findings under its configuration key.
    pub(super) fn add_findings(&mut self, key: &str, findings: &[Problem]) {
        for problem in findings {
            let remedy = if problem.sql.is_some() {
                "run there:"
            } else if problem.is_error() {
                "fix it on the server"
            } else {
                "untorn runs anyway"
            };
            let what = match &problem.remedy {
                Some(remedy) => format!("{}; {remedy}", problem.description()),
                None => problem.description(),
            };
            let list = match problem.severity {
                Severity::Error => &mut self.faults,
                Severity::Warning => &mut self.warnings,
                Severity::Advice => &mut self.advice,
            };
            list.add(ConfigError {
                key: key.to_owned(),
                what,
                mend: remedy.to_owned(),
                sql: problem.sql.clone().unwrap_or_default(),
                origin: None,
            });
        }
    }
}
