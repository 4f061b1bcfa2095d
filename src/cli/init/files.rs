//! The text of the configuration. A file that exists is only appended to, so its edits and comments stay.

use super::Setting;
use super::installed::Installed;
use super::report::listed;
use crate::CommandError;
use crate::administrator::slot_name;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use untorn_daemon::config::pgdog::string;
use untorn_daemon::config::{self, Configuration};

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
    /// The `[log]` section.
    pub(super) log: Option<String>,
    pub(super) has_way_back: bool,
    /// The tables of which only one server's rows count, and that server.
    pub(super) shared: Vec<String>,
    pub(super) first_source: String,
}

/// Returns a line for a list of strings, unless it is empty.
fn list_key(key: &str, values: &[String]) -> String {
    if values.is_empty() {
        return String::new();
    }
    let values: Vec<String> = values.iter().map(|value| string(value)).collect();
    format!("{key} = [{}]\n", values.join(", "))
}

impl Entry {
    fn text(&self, list: &str, role: &str) -> String {
        let name = string(&self.name);
        let url = string(&self.url);
        format!("\n[[{list}]]\nname = {name}\nurl = {url}\npassword_file = \"{role}.password\"\n")
    }
}

impl Additions {
    fn sources_text(&self, list: &str, setting: &Setting<'_>) -> String {
        let prefix = &setting.args.prefix;
        let mut text = String::new();
        for source in &self.sources {
            let slot = slot_name(prefix, &source.name);
            text += &source.text(&format!("source.{list}"), &setting.reader);
            text += &format!("publication = \"{prefix}\"\nslot = \"{slot}\"\n");
        }
        text
    }

    fn shared_text(&self) -> String {
        if self.shared.is_empty() {
            return String::new();
        }
        format!(
            "\n# Each shard has its own copy of these, and only one of them is replicated.\n[[source.shared]]\n{}server = {}\n",
            list_key("tables", &self.shared),
            string(&self.first_source)
        )
    }

    fn way_back_text(&self, setting: &Setting<'_>) -> String {
        match &setting.way_back {
            Some(way_back) if self.has_way_back => format!(
                "\n# This file stays as it is after a switchover. `untorn status` shows the direction.\n[way_back]\nname = \"{}\"\n",
                way_back.name
            ),
            _ => String::new(),
        }
    }

    /// Returns a whole configuration.
    fn new_text(&self, shared: &str, setting: &Setting<'_>) -> String {
        let default_dir = format!("{}-data", setting.args.prefix);
        let data_dir = setting.args.data_dir.as_ref().unwrap_or(&default_dir);
        let [include, exclude] = &setting.table_patterns;
        let mut text =
            format!("data_dir = {}\n\n[source]\nkind = \"postgres\"\n", string(data_dir));
        text += &list_key("include", include);
        text += &list_key("exclude", exclude);
        text += &self.sources_text("servers", setting);
        text += shared;
        if !self.replicas.is_empty() {
            text += "\n[replica]\nkind = \"postgres\"\nfollow_schema = true\n";
            text += &list_key("include_schemas", &setting.schemas.include);
            text += &list_key("exclude_schemas", &setting.schemas.exclude);
            if self.log.is_some() {
                text += "staging = \"log\"\n";
            }
            if let Some(column) = &setting.schemas.distribution_column {
                text += &format!("distribution_column = {}\n", string(column));
            }
            if let Some(hash) = &setting.args.hash {
                text += &format!("distribution_hash = {}\n", string(hash));
            }
            for replica in &self.replicas {
                text += &replica.text("replica.servers", &setting.writer);
            }
            text += self.log.as_deref().unwrap_or_default();
        }
        text
    }

    /// Returns what to write or append, and refuses what the daemon would reject.
    pub(super) fn text(
        &self,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<String, CommandError> {
        let Some(installed) = installed else {
            let text = self.new_text(&self.shared_text(), setting) + &self.way_back_text(setting);
            return validate(&text, setting).map(|()| text);
        };
        if !self.sources.is_empty() {
            validate(&self.new_text("", setting), setting)?;
        }
        let text = self.sources_text(installed.list_key(), setting)
            + &self.shared_text()
            + &self.way_back_text(setting);
        if format!("{}{text}", installed.text).parse::<toml::Table>().is_err() {
            let file = setting.args.config.display();
            return Err(CommandError::of(format!(
                "{file} has its servers in an inline array, so add these by hand, and run the command again:\n{text}"
            )));
        }
        Ok(text)
    }

    /// Returns the lines of the summary.
    pub(super) fn describe(&self, is_new: bool, file: &Path) -> Vec<String> {
        let mut changes = Vec::new();
        if is_new {
            changes.push("create it, with the roles' passwords in files beside it".to_owned());
        } else if !self.sources.is_empty() {
            let names = Vec::from_iter(self.sources.iter().map(|source| &source.name));
            changes.push(format!("add {}; restart untorn afterward", listed(&names)));
        }
        if self.has_way_back && !is_new {
            changes.push("add the way back; restart untorn afterward".to_owned());
        }
        if !self.shared.is_empty() {
            changes.push(format!(
                "replicate only {}'s rows of {} (see [[source.shared]] there)",
                self.first_source,
                listed(&self.shared)
            ));
        }
        let heading = (!changes.is_empty()).then(|| format!("{}:", file.display()));
        heading.into_iter().chain(changes.iter().map(|change| format!("  {change}"))).collect()
    }
}

/// Loads a new configuration in a temporary directory.
fn validate(text: &str, setting: &Setting<'_>) -> Result<(), CommandError> {
    let dir = tempfile::tempdir().map_err(CommandError::in_file(&std::env::temp_dir()))?;
    let mut text = text.to_owned();
    for role in setting.passwords.roles() {
        // A relative path would be ambiguous if the current directory has that file too.
        let name = format!("{role}.password");
        let file = dir.path().join(&name);
        create_file(&file, 0o600, "trial")?;
        text = text.replace(&string(&name), &string(&file.to_string_lossy()));
    }
    let file = dir.path().join("untorn.toml");
    create_file(&file, 0o600, &text)?;
    let mut vars = config::process_vars();
    // A sharding rule may name servers that this text lacks. The final check reads it.
    vars.retain(|name, _| !name.to_uppercase().starts_with("UNTORN__WAY_BACK__"));
    Configuration::load(&file, &vars)?.daemon()?;
    Ok(())
}

/// Creates a file unless it exists. An interruption leaves all of it or nothing.
pub(super) fn create_file(path: &Path, mode: u32, text: &str) -> Result<(), CommandError> {
    let write = || {
        let dir = std::path::absolute(path)?.parent().map(Path::to_owned).unwrap_or_default();
        fs::create_dir_all(&dir)?;
        let mut file = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(mode))
            .tempfile_in(&dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
        fs::File::open(dir)?.sync_all()
    };
    if path.exists() { Ok(()) } else { write().map_err(CommandError::in_file(path)) }
}

/// Creates the configuration, or appends to it.
pub(super) fn write_configuration(path: &Path, text: &str) -> Result<(), CommandError> {
    if !path.exists() || text.is_empty() {
        return create_file(path, 0o644, text);
    }
    let append = || {
        let mut file = fs::File::options().append(true).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    append().map_err(CommandError::in_file(path))
}
