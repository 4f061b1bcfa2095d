//! Revises the keys that the options of `untorn init` stand for, and refuses those that are fixed.

use super::Revision;
use super::document::{list, list_value, set, text};
use crate::error::SetupError;
use crate::init::options::InitOptions;
use crate::init::report::listed;
use crate::init::selection::{self, Choice};
use std::fmt::Debug;
use toml_edit::Value;
use untorn_source::postgres::is_migration_history;

/// A key whose value is a list of patterns.
struct PatternKey {
    section: &'static str,
    key: &'static str,
    wanted: Vec<String>,
    /// Whether it lists what is replicated, and not what is left out.
    includes: bool,
}

impl PatternKey {
    /// Whether these patterns may replicate something that the `narrow` ones do not.
    fn is_wider(&self, patterns: &[String], narrow: &[String]) -> bool {
        if self.includes {
            let has_more = patterns.iter().any(|pattern| !narrow.contains(pattern));
            !narrow.is_empty() && (patterns.is_empty() || has_more)
        } else {
            narrow.iter().any(|pattern| !patterns.contains(pattern))
        }
    }
}

fn pattern_keys(options: &InitOptions) -> Vec<PatternKey> {
    let included = |section, key, wanted| PatternKey { section, key, wanted, includes: true };
    let excluded = |section, key, wanted| PatternKey { section, key, wanted, includes: false };
    let tables = options.table_patterns();
    let mut keys = vec![
        included("source", "include", tables.include),
        excluded("source", "exclude", tables.exclude),
    ];
    if !options.to.is_empty() {
        let schemas = selection::schemas(&options.include, &options.exclude);
        let columns = options.exclude_column.iter().map(ToString::to_string).collect();
        keys.push(excluded("source", "exclude_columns", columns));
        keys.push(included("replica", "include_schemas", schemas.include));
        keys.push(excluded("replica", "exclude_schemas", schemas.exclude));
    }
    keys
}

/// Fails if the daemon's own settings would replicate what the options leave out.
pub fn refuse_overrides(options: &InitOptions) -> Result<(), SetupError> {
    let refusal = |key: &str, wanted: &dyn Debug| {
        SetupError::other(format!(
            "config.{key} overrides the options of init, which give {wanted:?}; make them agree. \
             Nothing was changed"
        ))
    };
    for patterns in pattern_keys(options) {
        let PatternKey { section, key, wanted, .. } = &patterns;
        let Some(text) = options.daemon_setting(section, key) else { continue };
        let overriding = Vec::from_iter(text.split(',').map(|pattern| pattern.trim().to_owned()));
        if patterns.is_wider(&overriding, wanted) {
            return Err(refusal(&format!("{section}.{key}"), wanted));
        }
    }
    let withholds = options.daemon_setting("source", "withhold_new_columns");
    if options.withhold_new_columns && withholds.is_some_and(|value| value != "true") {
        return Err(refusal("source.withhold_new_columns", &true));
    }
    Ok(())
}

impl Revision<'_> {
    pub(super) fn refuse_fixed_settings(&mut self) {
        let Self { options, installed, .. } = *self;
        let mut fixed = installed.ignored_options(options);
        if let Some(entry) = installed.sources().find(|entry| entry.publication != options.prefix) {
            fixed.push(format!("--prefix: the publication is {}", entry.publication));
        }
        if options.schema_per_source != installed.naming().is_per_source {
            let has = if options.schema_per_source { "share their" } else { "have their own" };
            fixed.push(format!("--schema-per-source: the sources {has} schemas"));
        }
        let replicas = installed.postgres_replica_entries().count();
        if options.to.len() != replicas {
            fixed.push(format!("--to: the replica has {replicas} PostgreSQL servers"));
        }
        let distribution = installed.schemas().distribution;
        if let Some(columns) =
            distribution.filter(|it| Some(&it.default) != options.distribute_by.as_ref())
        {
            fixed.push(format!("--distribute-by: the column is {}", columns.default));
        }
        if options.hash.is_none()
            && let Some(hash) = installed.distribution_hash().filter(|hash| hash != "sha256")
        {
            fixed.push(format!("--hash: the rule is {hash}"));
        }
        if installed.has_way_back() && !options.way_back {
            fixed.push("--way-back: the installation has a way back".to_owned());
        }
        for setting in fixed {
            self.refuse(format!("cannot change {setting}; keep that, or install untorn anew"));
        }
    }

    /// Revises what is replicated, and how it appears at the replica.
    pub(super) fn revise_selection(&mut self, may_be_edited: bool) {
        let options = self.options;
        for key in &pattern_keys(options) {
            self.revise_patterns(key, may_be_edited);
        }

        let naming = self.installed.naming();
        if naming.columns.withholds_new != options.withhold_new_columns {
            if may_be_edited && naming.columns.withholds_new {
                self.refuse(unknown_restriction("source.withhold_new_columns = true"));
            }
            self.set(
                "source",
                "withhold_new_columns",
                options.withhold_new_columns.then(|| true.into()),
            );
        }
        if naming.union != options.union {
            self.set("replica", "union_schema", options.union.as_ref().map(Value::from));
        }
        if naming.has_source_column != options.source_column {
            self.set("replica", "source_column", options.source_column.then(|| true.into()));
            self.warn("--source-column changes only with `untorn recopy --all`".to_owned());
        }
    }

    fn revise_patterns(&mut self, patterns: &PatternKey, may_be_edited: bool) {
        let PatternKey { section, key, wanted, .. } = patterns;
        let current = self.document.section(section).map(|it| list(it, key)).unwrap_or_default();
        let is_overridden = self.options.daemon_setting(section, key).is_some();
        if may_be_edited && !is_overridden && patterns.is_wider(wanted, &current) {
            self.refuse(unknown_restriction(&format!("{section}.{key} = {current:?}")));
        }
        if current == *wanted {
            return;
        }
        self.set(section, key, list_value(wanted));
        if matches!(*key, "include" | "exclude")
            && !self.options.to.is_empty()
            && patterns.is_wider(&current, wanted)
        {
            self.warn("the replica keeps the rows of tables that are no longer replicated".into());
        }
    }

    fn set(&mut self, section: &str, key: &str, value: Option<Value>) {
        self.change(match &value {
            Some(value) => format!("set {section}.{key} = {value}"),
            None => format!("remove {section}.{key}"),
        });
        if let Some(section) = self.document.section(section) {
            set(section, key, value);
        }
    }

    /// Removes the patterns that `--shared` no longer has. The ordinary run adds the new ones.
    pub(super) fn revise_shared_tables(&mut self, may_be_edited: bool) {
        let wanted = Vec::from_iter(self.options.shared.iter().map(Choice::pattern));
        let is_kept = |pattern: &String| wanted.contains(pattern) || is_migration_history(pattern);
        let patterns = self.installed.shared_patterns().map(|(pattern, _)| pattern);
        let unwanted = Vec::from_iter(patterns.filter(|pattern| !is_kept(pattern)));
        if unwanted.is_empty() {
            return;
        }
        let unwanted = listed(&unwanted);
        if self.installed.has_way_back() {
            // `untorn init` has then added tables that cannot be told from the user's.
            return self
                .warn(format!("{unwanted} stay shared, because the way back may need that"));
        }
        if may_be_edited {
            return self.refuse(unknown_restriction(&format!("the shared tables {unwanted}")));
        }
        for rule in self.document.entries("source", &["shared"]) {
            let mut tables = list(rule, "tables");
            tables.retain(is_kept);
            set(rule, "tables", list_value(&tables));
        }
        self.document.retain("shared", |rule| rule.contains_key("tables"));
        self.change(format!("replicate all sources' rows of {unwanted}"));
    }

    /// Lets another shard provide the shared tables of a source that has been removed.
    pub(super) fn hand_over_shared_tables(&mut self, removed: &str, successor: Option<&str>) {
        let Some(successor) = successor else {
            return self.document.retain("shared", |rule| text(rule, "server") != removed);
        };
        let mut tables = Vec::new();
        for rule in self.document.entries("source", &["shared"]) {
            if text(rule, "server") == removed {
                set(rule, "server", Some(successor.into()));
                tables.extend(list(rule, "tables"));
            }
        }
        if !tables.is_empty() {
            self.change(format!("replicate {successor}'s rows of {} instead", listed(&tables)));
        }
    }
}

/// Earlier charts left it to the user to edit the Secret. Undoing such an edit could leak rows.
fn unknown_restriction(setting: &str) -> String {
    format!(
        "the Secret's configuration has {setting}, and the values would replicate more; add that \
         to the values. A later upgrade can remove it"
    )
}
