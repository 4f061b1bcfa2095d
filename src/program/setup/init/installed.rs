//! Reads the configuration file of an earlier `untorn init`, and matches its servers with those on
//! the command line.
//!
//! The file is parsed without the daemon's other checks, because it may name password files that
//! this run has yet to create.

use super::context::Context;
use super::databases::ReplicaDatabase;
use super::naming::Naming;
use super::options::InitOptions;
use super::selection::TablePatterns;
use crate::address::address_of;
use crate::administrator::{Administrator, Identity};
use crate::error::SetupError;
use crate::names::slot_name;
use std::path::{Path, PathBuf};
use untorn_control::config::file::{
    ConfigFile, LogKind, ReplicaKind, ReplicaServer, SourceServer, Staging,
};
use untorn_control::config::inventory::{FormerSource, Remains};
use untorn_control::config::keys::{TablePattern, Word};
use untorn_control::slots::without_password;
use untorn_pg_client::Target;
use untorn_replica::SharedKeyRules;
use untorn_schema::Selection;

/// The parts of the file that `untorn init` needs.
const SECTIONS: [&str; 5] = ["data_dir", "source", "replica", "log", "way_back"];

/// A server of either the source or the replica. The last three fields are only for a source.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) name: String,
    /// It is empty in a configuration from a backup.
    pub(super) url: String,
    password_file: Option<PathBuf>,
    pub(super) publication: String,
    pub(super) slot: String,
    pub(super) schema: Option<String>,
}

impl Entry {
    fn of_source(server: &SourceServer) -> Self {
        Self {
            name: server.name.clone(),
            url: server.url.clone(),
            password_file: server.password_file.clone(),
            publication: server.publication.clone(),
            slot: server.slot.clone(),
            schema: server.schema.clone(),
        }
    }

    fn of_replica(server: &ReplicaServer) -> Self {
        Self {
            name: server.name.clone(),
            url: server.url.clone(),
            password_file: server.password_file.clone(),
            ..Self::default()
        }
    }
}

/// A source server of the configuration.
pub(super) struct ConfiguredSource {
    /// The daemon's login there.
    pub(super) reader: Target,
    /// Its index among the sources on the command line, if it is one of them.
    pub(super) given_at: Option<usize>,
}

/// The configuration file of an earlier run.
pub(crate) struct Installed {
    file: PathBuf,
    pub(super) text: String,
    sections: ConfigFile,
    sources: Vec<Entry>,
    /// The built-in store has none.
    postgres_replicas: Vec<Entry>,
}

/// Whether two URLs have the same hosts and database.
pub(crate) fn is_same_address(one: &Target, other: &Target) -> bool {
    one.servers().eq(other.servers()) && one.database() == other.database()
}

impl Installed {
    /// Returns `None` if the file does not exist.
    pub(crate) fn read(file: &Path) -> Result<Option<Self>, SetupError> {
        if !file.exists() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(file).map_err(SetupError::in_file(file))?;
        Self::parse(file, text).map(Some)
    }

    /// Parses the text that `file` has, or is about to have.
    pub(crate) fn parse(file: &Path, text: String) -> Result<Self, SetupError> {
        let sections = ConfigFile::parse(file, &text, &SECTIONS)?;
        if sections.source.servers.is_empty() {
            return Err(SetupError::other(format!(
                "{} exists, and has no source server; fix it, or choose another file with --config",
                file.display()
            )));
        }
        let sources = sections.source.servers.iter().map(Entry::of_source).collect();
        let mut postgres_replicas = Vec::new();
        if sections.replica.kind == ReplicaKind::Postgres {
            postgres_replicas.extend(sections.replica.servers.iter().map(Entry::of_replica));
        }
        Ok(Self { file: file.to_owned(), text, sections, sources, postgres_replicas })
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = &Entry> {
        self.sources.iter()
    }

    /// Returns the replica's servers. The built-in store has none.
    pub(super) fn postgres_replica_entries(&self) -> impl Iterator<Item = &Entry> {
        self.postgres_replicas.iter()
    }

    /// Describes a source as the inventory would, if it were removed now.
    pub(super) fn as_former_source(&self, entry: &Entry) -> FormerSource {
        FormerSource {
            name: entry.name.clone(),
            slot: entry.slot.clone(),
            url: (!entry.url.is_empty()).then(|| without_password(&entry.url)),
            password_file: entry.password_file.clone(),
            remains: Remains::Slot,
            rows: None,
        }
    }

    pub(crate) fn as_former_sources(&self) -> impl Iterator<Item = FormerSource> {
        self.sources().map(|entry| self.as_former_source(entry))
    }

    /// Returns the URL of the transaction log, if it is on a PostgreSQL server.
    pub(super) fn postgres_log_url(&self) -> Option<&str> {
        let log = &self.sections.log;
        (log.kind == LogKind::Postgres).then_some(&log.url)
    }

    /// Names the options that only a new configuration can follow, each with what this one has.
    pub(super) fn ignored_options(&self, options: &InitOptions) -> Vec<String> {
        let mut ignored = Vec::new();
        let data_dir = self.sections.data_dir.to_string_lossy();
        if options.data_dir.as_ref().is_some_and(|wanted| *wanted != data_dir) {
            ignored.push(format!("--data-dir: the directory is {data_dir}"));
        }
        let hash = self.distribution_hash().unwrap_or_else(|| "sha256".to_owned());
        if options.hash.as_ref().is_some_and(|wanted| *wanted != hash) {
            ignored.push(format!("--hash: the rule is {hash}"));
        }
        if options.local_log
            && self.postgres_log_url().is_some()
            && options.daemon_setting("log", "kind").is_none()
        {
            ignored.push("--local-log: the transaction log is on a server".to_owned());
        }
        ignored
    }

    /// The name of the list of source servers.
    pub(super) fn list_key(&self) -> &'static str {
        let table = self.text.parse::<toml::Table>().unwrap_or_default();
        let has_tablets = table.get("source").is_some_and(|source| source.get("tablets").is_some());
        if has_tablets { "tablets" } else { "servers" }
    }

    pub(super) fn schemas(&self) -> Selection {
        self.sections.replica.selection()
    }

    pub(super) fn naming(&self) -> Naming {
        let ConfigFile { source, replica, .. } = &self.sections;
        let mut naming = Naming {
            columns: source.column_policy(),
            extension_schemas: source.extension_schemas.iter().cloned().collect(),
            union: replica.union_schema.clone(),
            has_source_column: replica.source_column,
            ..Naming::default()
        };
        for SourceServer { name, schema, search_path, .. } in &source.servers {
            if let Some(schema) = schema {
                naming.is_per_source = true;
                naming.schemas.insert(name.clone(), schema.clone());
                naming.search_paths.insert(name.clone(), search_path.clone());
            }
        }
        naming
    }

    pub(super) fn replica_count(&self) -> usize {
        self.sections.replica.servers.len()
    }

    pub(super) fn distribution_hash(&self) -> Option<String> {
        self.sections.replica.distribution_hash.map(|hash| hash.word().to_owned())
    }

    /// Whether the way back has rules for single tables.
    pub(super) fn has_sharded_way_back(&self) -> bool {
        self.sections.way_back.as_ref().is_some_and(|section| section.sharded.is_some())
    }

    pub(super) fn table_patterns(&self) -> TablePatterns {
        let source = &self.sections.source;
        let texts = |tables: &[TablePattern]| tables.iter().map(|it| it.text.clone()).collect();
        TablePatterns { include: texts(&source.include), exclude: texts(&source.exclude) }
    }

    /// Returns the patterns of the shared tables, each with the server whose rows count.
    pub(super) fn shared_patterns(&self) -> impl Iterator<Item = (&String, &String)> {
        let rules = self.sections.source.shared.iter();
        rules.flat_map(|rule| rule.tables.iter().map(|pattern| (&pattern.text, &rule.server)))
    }

    pub(super) fn shared_key_rules(&self) -> SharedKeyRules {
        self.sections.replica.shared_key_rules()
    }

    pub(super) fn has_way_back(&self) -> bool {
        self.sections.way_back.as_ref().is_some_and(|section| !section.name.is_empty())
    }

    pub(super) fn stages_in_log(&self) -> bool {
        self.sections.replica.staging == Staging::Log
    }

    /// Whether the transaction log is in the database of this URL, however the file spells it.
    pub(super) fn has_log(&self, url: &str) -> bool {
        match [self.sections.log.url.as_str(), url].map(address_of) {
            [Some(own), Some(other)] => is_same_address(&own, &other) && own.user() == other.user(),
            _ => false,
        }
    }

    /// Returns the daemon's logins at the replica's servers. The built-in store has none.
    pub(super) fn postgres_replicas(&self) -> Result<Vec<Target>, SetupError> {
        self.postgres_replicas.iter().map(|entry| self.login(entry)).collect()
    }

    /// Returns the daemon's login at a server.
    pub(super) fn login(&self, entry: &Entry) -> Result<Target, SetupError> {
        let directory = self.file.parent().unwrap_or(Path::new(""));
        let file = entry.password_file.as_ref().map(|file| directory.join(file));
        Target::parse(&entry.name, &entry.url, file).map_err(|error| {
            SetupError::other(format!("{}: server {}: {error}", self.file.display(), entry.name))
        })
    }

    /// Returns the index of the command line's server that a configured `entry` refers to. `asked`
    /// has the command line's addresses, and `servers` has the sessions, in the same order.
    async fn find(entry: &Target, servers: &[&Administrator], asked: &[Target]) -> Option<usize> {
        if let Some(index) = asked.iter().position(|target| is_same_address(target, entry)) {
            return Some(index);
        }

        // Different addresses may lead to the same database, so ask the server who it is.
        let read_identity = async { Identity::read(&mut entry.sql().await?).await };
        match read_identity.await {
            Ok(identity) => servers.iter().position(|server| server.identity == identity),
            // The entry cannot be reached from here, so only a name that the user has given can
            // identify it.
            Err(_) => servers
                .iter()
                .position(|server| server.address.is_named && server.address.name == entry.name()),
        }
    }

    fn check_role(&self, entry: &Target, role: &str) -> Result<(), SetupError> {
        if entry.user() == role {
            return Ok(());
        }
        let message = format!(
            "{} logs in there as {}, not as {role}; give the --prefix of the first run, or choose \
             another file with --config",
            self.file.display(),
            entry.user()
        );
        Err(SetupError::at(entry, message))
    }

    /// Renames each source that the file already has to its configured name, and gives new sources
    /// unused names. Returns the file's sources.
    pub(super) async fn match_sources(
        &self,
        sources: &mut [Administrator],
        context: &Context<'_>,
    ) -> Result<Vec<ConfiguredSource>, SetupError> {
        let asked: Vec<Target> = sources.iter().map(|source| source.target.clone()).collect();
        let mut entries = Vec::new();
        for entry in &self.sources {
            let entry = self.login(entry)?;
            let index = Self::find(&entry, &Vec::from_iter(&*sources), &asked).await;
            if let Some(index) = index {
                self.check_role(&entry, &context.reader)?;
                sources[index].rename(entry.name())?;
            }
            entries.push(ConfiguredSource { reader: entry, given_at: index });
        }
        self.name_new_sources(sources, &entries, &context.former_logins)?;
        Ok(entries)
    }

    /// Numbers the new sources that have no name, and refuses a name that is taken.
    fn name_new_sources(
        &self,
        sources: &mut [Administrator],
        entries: &[ConfiguredSource],
        former_logins: &[Target],
    ) -> Result<(), SetupError> {
        let mut names: Vec<String> =
            entries.iter().map(|entry| entry.reader.name().to_owned()).collect();
        for (index, source) in sources.iter_mut().enumerate() {
            if entries.iter().any(|entry| entry.given_at == Some(index)) {
                continue;
            }

            // Names that differ only in case or punctuation would have the same slot.
            let slot = slot_name("", &source.address.name);
            let is_taken = |slot: &str| names.iter().any(|name| slot_name("", name) == slot);
            // Under a removed source's name, another database would replace the rows that were kept.
            let is_free = |name: &String| {
                let is_other = |old: &Target| !is_same_address(old, &source.target);
                !is_taken(&slot_name("", name))
                    && !former_logins.iter().any(|old| old.name() == name && is_other(old))
            };
            if let Some(schema) = &source.address.schema
                && !is_free(&source.address.name)
            {
                // It is a further shard of that schema.
                let mut candidates = (2..).map(|number| format!("{schema}-{number}"));
                let free_name = candidates.find(is_free);
                source.rename(&free_name.unwrap_or_default())?;
            } else if !source.address.is_named {
                let mut candidates = (names.len() + 1..).map(|number| format!("source-{number}"));
                let free_name = candidates.find(is_free).unwrap_or_default();
                source.rename(&free_name)?;
            } else if is_taken(&slot) {
                let file = self.file.display();
                return Err(source.error(&format!(
                    "{file} has another database of this or a similar name; choose another name"
                )));
            }
            names.push(source.address.name.clone());
        }
        Ok(())
    }

    /// Returns the index and the daemon's login of the file's entry for a server of the replica.
    /// Fails if there is none, because a replica cannot be replaced.
    pub(super) async fn match_replica(
        &self,
        replica: &ReplicaDatabase,
        context: &Context<'_>,
    ) -> Result<(usize, Target), SetupError> {
        let asked = &replica.target;
        // Until the database exists, the connection is to another one.
        let servers = if replica.exists { vec![&replica.server] } else { Vec::new() };
        for (index, entry) in self.postgres_replicas()?.into_iter().enumerate() {
            if Self::find(&entry, &servers, std::slice::from_ref(asked)).await.is_some() {
                self.check_role(&entry, &context.writer)?;
                return Ok((index, entry));
            }
        }
        let file = self.file.display();
        Err(SetupError::at(
            asked,
            format!(
                "{file} exists, and does not have this replica; for a second one, give another \
                 --config and --prefix"
            ),
        ))
    }
}
