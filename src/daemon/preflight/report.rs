//! The report to which every check adds its findings.

use crate::config::{ConfigError, ConfigErrors};
use untorn_pg_client::Finding;

/// The results of checking the servers.
#[derive(Default, Debug, serde::Serialize)]
pub struct ConnectReport {
    /// The errors, each with its configuration key and its remedy.
    pub faults: ConfigErrors,
    /// Findings that are worth mentioning but are not errors.
    pub warnings: ConfigErrors,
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
    pub(super) fn add_findings(&mut self, key: &str, findings: &[Finding]) {
        for Finding { is_error, text, sql } in findings {
            let remedy = if !sql.is_empty() {
                "run there:"
            } else if *is_error {
                "fix it on the server"
            } else {
                "untorn runs anyway"
            };
            let entry = ConfigError {
                key: key.to_owned(),
                what: text.clone(),
                mend: remedy.to_owned(),
                sql: sql.clone(),
            };
            if *is_error { self.faults.add(entry) } else { self.warnings.add(entry) }
        }
    }
}
