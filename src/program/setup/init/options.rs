//! The options of `untorn init`.

use super::selection::{Choice, TablePatterns};
use crate::address::name_in;
use std::path::PathBuf;
use std::time::Duration;
use untorn_control::config::Vars;
use untorn_control::config::inventory::RemovedRows;
use untorn_core::naming::columns::ColumnPattern;

/// A source that is no longer wanted.
pub struct Removal {
    pub(super) name: String,
    /// The argument, if it has an administrator's login too.
    pub(super) server: Option<String>,
    pub(super) rows: RemovedRows,
}

impl Removal {
    /// `argument` is `NAME` or `NAME=URL`.
    #[must_use]
    pub fn new(argument: &str, rows: RemovedRows) -> Self {
        let (name, has_server) = name_in(argument);
        Self { name: name.to_owned(), server: has_server.then(|| argument.to_owned()), rows }
    }
}

/// What to set up. Each field has the name of the command-line option that sets it.
pub struct InitOptions {
    /// The source databases with an administrator's login: `URL`, `env:VARIABLE` or `file:PATH`,
    /// each optionally preceded by `NAME=`.
    pub sources: Vec<String>,
    /// The replica's databases, in the same form. Without any, the replica consists of embedded
    /// tablets.
    pub to: Vec<String>,
    /// The column whose value selects a row's server at the replica.
    pub distribute_by: Option<String>,
    /// The tables that another column spreads, each with that column.
    pub place: Vec<(Choice, String)>,
    /// The tables that are on every server, although they could be spread.
    pub everywhere: Vec<Choice>,
    /// The value of `replica.distribution_hash`.
    pub hash: Option<String>,
    /// The configuration file to create or extend.
    pub config: PathBuf,
    /// The name of the publication, and the prefix of the roles and slots. It is used in SQL
    /// without quotes, so it must consist of lowercase letters, digits and underscores.
    pub prefix: String,
    pub include: Vec<Choice>,
    pub exclude: Vec<Choice>,
    /// The tables of which only the first source's rows are replicated.
    pub shared: Vec<Choice>,
    /// Whether each source's name is that of its schemas at the replica.
    pub schema_per_source: bool,
    /// The schema with the views over all sources' schemas.
    pub union: Option<String>,
    /// The columns that the replica does not get.
    pub exclude_column: Vec<ColumnPattern>,
    /// Whether it gets no later column either, until that is admitted.
    pub withhold_new_columns: bool,
    /// Whether the replica's rows record their source.
    pub source_column: bool,
    /// Whether the sources' users can log in at the replica.
    pub with_logins: bool,
    /// Whether to replace the key with which the sources sign their notes.
    pub new_signing_key: bool,
    /// Whether to prepare the opposite direction too.
    pub way_back: bool,
    /// Whether to accept a replica that has rows in the sources' tables.
    pub take_over: bool,
    /// Whether a new source may have large objects.
    pub accept_large_objects: bool,
    /// Whether a new Citus source may have tables that Citus does not manage.
    pub accept_unmanaged_tables: bool,
    /// Whether a new replica's database may have another locale than all sources.
    pub accept_other_locale: bool,
    pub data_dir: Option<String>,
    /// Whether the transaction log is kept in the data directory, instead of on the replica's
    /// server.
    pub local_log: bool,
    pub no_event_triggers: bool,
    /// Whether to print the SQL and the configuration, and change nothing.
    pub dry_run: bool,
    /// Whether these options describe the whole installation, instead of adding to it.
    pub reconcile: bool,
    /// The values of `--remove` and `--remove-with-rows`.
    pub removals: Vec<Removal>,
    /// The former sources whose servers no longer exist.
    pub forget: Vec<String>,
    /// Whether a role whose password file is missing gets a new password.
    pub reset_passwords: bool,
    /// How long to wait until the daemon has dropped the slots of removed sources.
    pub await_removals: Duration,
    /// Whether the options predate the configuration, and so cannot name the sources that they lack.
    /// Those are removed, and their rows kept if possible.
    pub is_rollback: bool,
    /// The Helm values that these options stand for, one in each line.
    pub values: Option<String>,
    /// The variables with which the daemon overrides the configuration, if it runs elsewhere.
    pub daemon_vars: Vars,
}

impl InitOptions {
    /// Whether only `--dry-run` has kept missing passwords from being replaced.
    pub(super) fn dry_run_resets(&self) -> bool {
        self.dry_run && self.reset_passwords
    }

    pub(super) fn removed_names(&self) -> Vec<String> {
        self.removals.iter().map(|removal| removal.name.clone()).collect()
    }

    /// Returns the value with which the daemon overrides a key.
    pub(super) fn daemon_setting(&self, section: &str, key: &str) -> Option<&String> {
        self.daemon_vars.get(&format!("UNTORN__{section}__{key}").to_uppercase())
    }

    pub(super) fn table_patterns(&self) -> TablePatterns {
        TablePatterns {
            include: self.include.iter().map(Choice::pattern).collect(),
            exclude: self.exclude.iter().map(Choice::pattern).collect(),
        }
    }
}
