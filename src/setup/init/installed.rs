//! Reads the configuration file of an earlier `untorn init`, and matches its servers with those on
//! the command line.
//!
//! The file is parsed without the daemon's validation, because it may name password files that this
//! run has yet to create.

use super::context::Context;
use super::databases::ReplicaDatabase;
use super::naming::Naming;
use super::selection::TablePatterns;
use crate::administrator::{Administrator, Identity};
use crate::error::SetupError;
use crate::names::slot_name;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use untorn_core::naming::columns::ColumnPattern;
use untorn_core::naming::parse_move;
use untorn_pg_client::Target;
use untorn_pg_client::excluded_columns::ColumnPolicy;
use untorn_schema::Selection;
use untorn_schema::placement::{Declaration, DistributionColumns};

/// The parts of the file that `untorn init` needs.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Sections {
    source: Section,
    replica: Section,
    log: Entry,
    way_back: Option<toml::Table>,
}

/// The keys of either `[source]` or `[replica]`.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Section {
    kind: String,
    servers: Vec<Entry>,
    /// Another name for `servers`.
    tablets: Vec<Entry>,
    password_file: Option<PathBuf>,
    include: Vec<String>,
    exclude: Vec<String>,
    include_schemas: Vec<String>,
    exclude_schemas: Vec<String>,
    shared: Vec<SharedRule>,
    staging: String,
    distribution_column: Option<String>,
    distribution_hash: Option<String>,
    placement: Vec<Declaration>,
    exclude_columns: Vec<String>,
    withhold_new_columns: bool,
    admit_columns: Vec<String>,
    extension_schemas: Vec<String>,
    union_schema: Option<String>,
    source_column: bool,
}

/// A server's entry, or the `[log]` section.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Entry {
    name: String,
    url: String,
    password_file: Option<PathBuf>,
    schema: Option<String>,
    search_path: Vec<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct SharedRule {
    tables: Vec<String>,
    server: String,
}

/// A source server of the configuration.
pub(super) struct ConfiguredSource {
    /// The daemon's login there.
    pub(super) reader: Target,
    /// Its index among the sources on the command line, if it is one of them.
    pub(super) given_at: Option<usize>,
}

/// The configuration file of an earlier run.
pub(super) struct Installed {
    file: PathBuf,
    pub(super) text: String,
    sections: Sections,
}

/// Whether two URLs have the same hosts and database.
fn is_same_address(one: &Target, other: &Target) -> bool {
    one.servers().eq(other.servers()) && one.database() == other.database()
}

impl Installed {
    /// Returns `None` if the file does not exist.
    pub(super) fn read(file: &Path) -> Result<Option<Self>, SetupError> {
        if !file.exists() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(file).map_err(SetupError::in_file(file))?;
        let refused = |cause: &str| {
            let file = file.display();
            SetupError::other(format!(
                "{file} exists, and {cause}; fix it, or choose another file with --config"
            ))
        };
        // The whole error would quote a line, which may contain a password.
        let sections: Sections = toml::from_str(&text)
            .map_err(|error| refused(&format!("is not valid: {}", error.message())))?;
        if sections.source.servers.is_empty() && sections.source.tablets.is_empty() {
            return Err(refused("has no source server"));
        }
        Ok(Some(Self { file: file.to_owned(), text, sections }))
    }

    /// The name of the list of source servers.
    pub(super) fn list_key(&self) -> &'static str {
        if self.sections.source.tablets.is_empty() { "servers" } else { "tablets" }
    }

    pub(super) fn schemas(&self) -> Selection {
        let Section { include_schemas, exclude_schemas, distribution_column, placement, .. } =
            &self.sections.replica;
        Selection {
            include: include_schemas.clone(),
            exclude: exclude_schemas.clone(),
            distribution: distribution_column
                .clone()
                .map(|default| DistributionColumns { default, declared: placement.clone() }),
            is_for_citus: distribution_column.is_some() && self.replica_count() == 1,
            ..Selection::default()
        }
    }

    /// Returns the file's naming. An invalid rule is skipped, because the daemon reports it.
    pub(super) fn naming(&self) -> Naming {
        let Sections { source, replica, .. } = &self.sections;
        let patterns =
            |texts: &[String]| texts.iter().flat_map(|it| ColumnPattern::parse(it)).collect();
        let mut naming = Naming {
            columns: ColumnPolicy {
                excluded: patterns(&source.exclude_columns),
                withholds_new: source.withhold_new_columns,
                admitted: patterns(&source.admit_columns),
            },
            extension_schemas: source
                .extension_schemas
                .iter()
                .filter_map(|text| parse_move(text).ok())
                .collect(),
            union: replica.union_schema.clone(),
            has_source_column: replica.source_column,
            ..Naming::default()
        };
        for Entry { name, schema, search_path, .. } in source.servers.iter().chain(&source.tablets)
        {
            if let Some(schema) = schema {
                naming.is_per_source = true;
                naming.schemas.insert(name.clone(), schema.clone());
                naming.search_paths.insert(name.clone(), search_path.clone());
            }
        }
        naming
    }

    pub(super) fn replica_count(&self) -> usize {
        self.sections.replica.servers.len() + self.sections.replica.tablets.len()
    }

    pub(super) fn distribution_hash(&self) -> Option<String> {
        self.sections.replica.distribution_hash.clone()
    }

    /// Whether the way back has rules for single tables.
    pub(super) fn has_sharded_way_back(&self) -> bool {
        self.sections.way_back.as_ref().is_some_and(|section| section.contains_key("sharded"))
    }

    pub(super) fn table_patterns(&self) -> TablePatterns {
        let source = &self.sections.source;
        TablePatterns { include: source.include.clone(), exclude: source.exclude.clone() }
    }

    /// Returns the patterns of the shared tables, each with the server whose rows count.
    pub(super) fn shared_patterns(&self) -> impl Iterator<Item = (&String, &String)> {
        let rules = self.sections.source.shared.iter();
        rules.flat_map(|rule| rule.tables.iter().map(|pattern| (pattern, &rule.server)))
    }

    pub(super) fn has_way_back(&self) -> bool {
        self.sections.way_back.as_ref().is_some_and(|section| section.contains_key("name"))
    }

    pub(super) fn stages_in_log(&self) -> bool {
        self.sections.replica.staging == "log"
    }

    /// Whether the transaction log is in the database of this URL, however the file spells it.
    pub(super) fn has_log(&self, url: &str) -> bool {
        match [self.sections.log.url.as_str(), url].map(|url| Target::parse("log", url, None)) {
            [Ok(own), Ok(other)] => is_same_address(&own, &other) && own.user() == other.user(),
            _ => false,
        }
    }

    /// Returns the daemon's logins at the replica's servers. The built-in store has none.
    pub(super) fn postgres_replicas(&self) -> Result<Vec<Target>, SetupError> {
        let replica = &self.sections.replica;
        if replica.kind == "postgres" { self.targets(replica) } else { Ok(Vec::new()) }
    }

    /// Returns the daemon's logins at a section's servers.
    fn targets(&self, section: &Section) -> Result<Vec<Target>, SetupError> {
        let target = |entry: &Entry| {
            let file = entry.password_file.as_ref().or(section.password_file.as_ref());
            let file = file.map(|file| self.file.parent().unwrap_or(Path::new("")).join(file));
            Target::parse(&entry.name, &entry.url, file).map_err(|error| {
                SetupError::other(format!(
                    "{}: server {}: {error}",
                    self.file.display(),
                    entry.name
                ))
            })
        };
        section.servers.iter().chain(&section.tablets).map(target).collect()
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
        for entry in self.targets(&self.sections.source)? {
            let index = Self::find(&entry, &Vec::from_iter(&*sources), &asked).await;
            if let Some(index) = index {
                self.check_role(&entry, &context.reader)?;
                sources[index].rename(entry.name())?;
            }
            entries.push(ConfiguredSource { reader: entry, given_at: index });
        }
        self.name_new_sources(sources, &entries)?;
        Ok(entries)
    }

    /// Numbers the new sources that have no name, and refuses a name that is taken.
    fn name_new_sources(
        &self,
        sources: &mut [Administrator],
        entries: &[ConfiguredSource],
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
            if let Some(schema) = &source.address.schema
                && is_taken(&slot)
            {
                // It is a further shard of that schema.
                let mut candidates = (2..).map(|number| format!("{schema}-{number}"));
                let free_name = candidates.find(|name| !is_taken(&slot_name("", name)));
                source.rename(&free_name.unwrap_or_default())?;
            } else if !source.address.is_named {
                let mut candidates = (names.len() + 1..).map(|number| format!("source-{number}"));
                let free_name = candidates.find(|name| !names.contains(name)).unwrap_or_default();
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
        for (index, entry) in self.targets(&self.sections.replica)?.into_iter().enumerate() {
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
