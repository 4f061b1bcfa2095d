//! Generates the text that `untorn init` writes to the configuration file.
//!
//! An existing file is only appended to here, which preserves the user's edits and comments.

use super::context::Context;
use super::installed::Installed;
use super::naming::Naming;
use super::report::listed;
use crate::error::SetupError;
use crate::files::create_file;
use crate::names::slot_name;
use untorn_control::config::pgdog::string;
use untorn_control::config::{self, ConfigErrors, Configuration, Vars};

/// A server, with the URL of untorn's role.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) url: String,
}

/// What the configuration lacks.
pub(super) struct Additions {
    pub(super) sources: Vec<Entry>,
    pub(super) replicas: Vec<Entry>,
    /// The `[log]` section, or `None` if the transaction log stays in the data directory.
    pub(super) log: Option<String>,
    /// Whether to add a `[way_back]` section.
    pub(super) has_way_back: bool,
    /// The hash by which the sources' rows are divided, if it is not the replica's.
    pub(super) source_hash: Option<&'static str>,
    pub(super) shared: Vec<SharedTables>,
    /// The tables in which every shard has seed rows.
    pub(super) seeded: Vec<String>,
}

/// Tables that several shards have, and of which only one's rows are replicated.
pub(super) struct SharedTables {
    /// There is at least one.
    pub(super) tables: Vec<String>,
    pub(super) server: String,
}

/// Returns the TOML line `key = [values]`, or an empty string if there are no values.
fn list_key(key: &str, values: &[String]) -> String {
    if values.is_empty() {
        return String::new();
    }
    let values: Vec<String> = values.iter().map(|value| string(value)).collect();
    format!("{key} = [{}]\n", values.join(", "))
}

impl Entry {
    /// Formats the server as an element of the TOML array `list`, with the password file of `role`.
    fn text(&self, list: &str, role: &str) -> String {
        let name = string(&self.name);
        let url = string(&self.url);
        format!("\n[[{list}]]\nname = {name}\nurl = {url}\npassword_file = \"{role}.password\"\n")
    }
}

impl Additions {
    fn sources_text(&self, list: &str, context: &Context<'_>) -> String {
        let prefix = &context.options.prefix;
        let mut text = String::new();
        for source in &self.sources {
            let slot = slot_name(prefix, &source.name);
            text += &source.text(&format!("source.{list}"), &context.reader);
            text += &format!("publication = \"{prefix}\"\nslot = \"{slot}\"\n");
            if let Some(schema) = context.naming.schemas.get(&source.name) {
                text += &format!("schema = {}\n", string(schema));
            }
            if let Some(path) = context.naming.search_paths.get(&source.name) {
                text += &list_key("search_path", path);
            }
        }
        text
    }

    fn shared_text(&self) -> String {
        let rule = |SharedTables { tables, server }: &SharedTables| {
            format!(
                "\n# Each shard has its own copy of these, and only one of them is replicated.\n\
                 [[source.shared]]\n{}server = {}\n",
                list_key("tables", tables),
                string(server)
            )
        };
        self.shared.iter().map(rule).collect()
    }

    fn seeded_text(&self) -> String {
        if self.seeded.is_empty() {
            return String::new();
        }
        format!(
            "\n# Every shard has the same seed rows in these. Rows with one key are one row, \
             even if they\n# differ in columns that default to the current time.\n\
             [[replica.seeded]]\n{}",
            list_key("tables", &self.seeded)
        )
    }

    fn way_back_text(&self, context: &Context<'_>) -> String {
        let hash = self.source_hash.map(|hash| format!("distribution_hash = \"{hash}\"\n"));
        match &context.way_back {
            Some(way_back) if self.has_way_back => format!(
                "\n# This file stays as it is after a switchover. `untorn status` shows the \
                 direction.\n[way_back]\nname = \"{}\"\n{}",
                way_back.name,
                hash.unwrap_or_default()
            ),
            _ => String::new(),
        }
    }

    /// Returns a whole configuration.
    fn new_text(&self, shared: &str, context: &Context<'_>) -> String {
        let default_dir = format!("{}-data", context.options.prefix);
        let data_dir = context.options.data_dir.as_ref().unwrap_or(&default_dir);
        let mut text =
            format!("data_dir = {}\n\n[source]\nkind = \"postgres\"\n", string(data_dir));
        text += &list_key("include", &context.table_patterns.include);
        text += &list_key("exclude", &context.table_patterns.exclude);
        let Naming { columns, extension_schemas, .. } = &context.naming;
        let excluded = Vec::from_iter(columns.excluded.iter().map(ToString::to_string));
        text += &list_key("exclude_columns", &excluded);
        if columns.withholds_new {
            text += "withhold_new_columns = true\n";
        }
        let moves = extension_schemas.iter().map(|(from, to)| format!("{from} -> {to}"));
        text += &list_key("extension_schemas", &Vec::from_iter(moves));
        text += &self.sources_text("servers", context);
        text += shared;
        if !self.replicas.is_empty() {
            text += &self.replica_text(context);
        }
        text
    }

    /// Returns the `[replica]` and `[log]` sections for a PostgreSQL replica.
    fn replica_text(&self, context: &Context<'_>) -> String {
        let mut text = "\n[replica]\nkind = \"postgres\"\nfollow_schema = true\n".to_owned();
        if context.naming.has_source_column {
            text += "source_column = true\n";
        }
        if let Some(union) = &context.naming.union {
            text += &format!("union_schema = {}\n", string(union));
        }
        text += &list_key("include_schemas", &context.schemas.include);
        text += &list_key("exclude_schemas", &context.schemas.exclude);
        if self.log.is_some() {
            text += "staging = \"log\"\n";
        }
        if let Some(columns) = &context.schemas.distribution {
            text += &format!("distribution_column = {}\n", string(&columns.default));
        }
        if let Some(hash) = &context.options.hash {
            text += &format!("distribution_hash = {}\n", string(hash));
        }
        for declaration in context.schemas.distribution.iter().flat_map(|all| &all.declared) {
            text += "\n[[replica.placement]]\n";
            text += &list_key("tables", &declaration.tables);
            text += &match &declaration.column {
                Some(column) => format!("column = {}\n", string(column)),
                None => "everywhere = true\n".to_owned(),
            };
        }
        for replica in &self.replicas {
            text += &replica.text("replica.servers", &context.writer);
        }
        text += &self.seeded_text();
        text += self.log.as_deref().unwrap_or_default();
        text
    }

    /// Returns what to write or append, and refuses what the daemon would reject.
    pub(super) fn text(
        &self,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) -> Result<String, SetupError> {
        let Some(installed) = installed else {
            let text = self.new_text(&self.shared_text(), context) + &self.way_back_text(context);
            validate(&text, context)?;
            validate_for_daemon(&text, context)?;
            return Ok(text);
        };

        // The existing file may name files that are still missing, so the new sources are validated
        // without it.
        if !self.sources.is_empty() {
            validate(&self.new_text("", context), context)?;
        }
        let text = self.sources_text(installed.list_key(), context)
            + &self.shared_text()
            + &self.seeded_text()
            + &self.way_back_text(context);

        // TOML does not allow `[[source.servers]]` to extend an array that was written inline.
        if format!("{}{text}", installed.text).parse::<toml::Table>().is_err() {
            let file = context.options.config.display();
            return Err(SetupError::other(format!(
                "{file} has its servers in an inline array, so add these by hand, and run the \
                 command again:\n{text}"
            )));
        }
        validate_for_daemon(&format!("{}{text}", installed.text), context)?;
        Ok(text)
    }

    /// Returns the lines of the summary.
    pub(super) fn describe(
        &self,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) -> Vec<String> {
        let is_new = installed.is_none();
        let mut changes = context.differences.changes.clone();
        // A pod's daemon notices a new configuration by itself.
        let restart =
            if context.options.values.is_some() { "" } else { "; restart untorn afterward" };
        if let Some(last) = changes.last_mut() {
            *last += restart;
        }
        if is_new {
            changes.push("create it, with the roles' passwords in files beside it".to_owned());
        } else if !self.sources.is_empty() {
            let names = Vec::from_iter(self.sources.iter().map(|source| &source.name));
            changes.push(format!("add {}{restart}", listed(&names)));
        }
        if self.has_way_back && !is_new {
            changes.push(format!("add the way back{restart}"));
        }
        for SharedTables { tables, server } in &self.shared {
            changes.push(format!(
                "replicate only {server}'s rows of {} (see [[source.shared]] there)",
                listed(tables)
            ));
        }
        if !self.seeded.is_empty() {
            changes.push(format!(
                "merge the seed rows of {}, even if their default times differ (see \
                 [[replica.seeded]] there)",
                listed(&self.seeded)
            ));
        }
        if changes.is_empty() {
            return Vec::new();
        }

        let mut lines = vec![format!("{}:", context.options.config.display())];
        lines.extend(changes.iter().map(|change| format!("  {change}")));
        lines
    }
}

/// Checks a new configuration.
fn validate(text: &str, context: &Context<'_>) -> Result<(), SetupError> {
    let mut vars = config::process_vars();
    // A sharding rule in the environment may name servers that this text lacks. Such rules are left
    // to the check at the end of `untorn init`.
    vars.retain(|name, _| !name.to_uppercase().starts_with("UNTORN__WAY_BACK__"));
    Ok(load(text, &vars, context)??)
}

/// Checks a whole configuration together with the settings that the daemon's pod adds. Errors about
/// files and credentials are ignored, because only that pod has those.
fn validate_for_daemon(text: &str, context: &Context<'_>) -> Result<(), SetupError> {
    if context.options.daemon_vars.is_empty() {
        return Ok(());
    }
    let mut vars = config::process_vars();
    vars.extend(context.options.daemon_vars.clone());
    let found = load(text, &vars, context)?.err().unwrap_or_default();
    let mut errors = ConfigErrors::default();
    for error in found.list().iter().filter(|error| !needs_pod(&error.key)) {
        errors.add(error.clone());
    }
    Ok(errors.or(())?)
}

fn needs_pod(key: &str) -> bool {
    const NAMES: [&str; 6] = ["url", "tls", "path", "password", "password_file", "users_file"];
    key.split('.').any(|name| NAMES.contains(&name))
}

/// Loads a configuration from a temporary directory, with dummy password files. The inner error is
/// the configuration's.
fn load(
    text: &str,
    vars: &Vars,
    context: &Context<'_>,
) -> Result<Result<(), ConfigErrors>, SetupError> {
    let dir = tempfile::tempdir().map_err(SetupError::in_file(&std::env::temp_dir()))?;
    let mut text = text.to_owned();
    for role in context.passwords.roles() {
        // A relative path would be ambiguous if the current directory has that file too.
        let name = format!("{role}.password");
        let file = dir.path().join(&name);
        create_file(&file, 0o600, "trial")?;
        text = text.replace(&string(&name), &string(&file.to_string_lossy()));
    }
    let file = dir.path().join("untorn.toml");
    create_file(&file, 0o600, &text)?;
    let Err(found) = Configuration::load(&file, vars).and_then(Configuration::daemon) else {
        return Ok(Ok(()));
    };

    // The user has never seen this file, so its lines would not help.
    let mut errors = found.list().to_vec();
    for error in &mut errors {
        error.origin.take_if(|origin| origin.starts_with(&*file.to_string_lossy()));
    }
    Ok(Err(ConfigErrors::from_iter(errors)))
}
