//! One direction of replication, and whether another is its exact opposite.

use crate::CommandError;
use crate::components::{postgres, replica_servers, settings, source_targets};
use crate::data_dir::DataDirOwner;
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use untorn_core::coordinator::Coordinator;
use untorn_core::record::TableSchema;
use untorn_daemon::admin::connect::check_servers;
use untorn_daemon::config::{
    Configuration, DaemonConfig, LeaderConfig, PostgresReplicaConfig, PostgresSourceConfig,
    ReplicaConfig, SourceConfig, Vars,
};
use untorn_pg_client::Target;
use untorn_replica::way_back;
use untorn_txn_log::EngineConfig;

pub(super) struct Direction {
    pub(super) file: String,
    pub(super) config: DaemonConfig,
    pub(super) source: PostgresSourceConfig,
    pub(super) replica: PostgresReplicaConfig,
    pub(super) log: EngineConfig,
    /// The source servers and the replica's servers, by [`way_back::database_id`].
    pub(super) readers: BTreeMap<String, Publisher>,
    pub(super) writers: BTreeMap<String, Target>,
}

pub(super) struct Publisher {
    pub(super) target: Target,
    pub(super) publication: String,
    pub(super) tables: Vec<TableSchema>,
}

impl Direction {
    pub(super) async fn load(file: &Path, vars: &Vars) -> Result<Self, CommandError> {
        let (config, file) = (Configuration::load(file, vars), file.display().to_string());
        let config =
            config.and_then(Configuration::daemon).inspect_err(|_| eprintln!("{file}:"))?;
        let (
            SourceConfig::Postgres(source),
            ReplicaConfig::Postgres(replica),
            LeaderConfig::InProcess { log, .. },
        ) = (config.source.clone(), config.replica.clone(), config.leader.clone())
        else {
            return Err(CommandError::of(format!("{file}: source and replica must be PostgreSQL")));
        };
        if replica.source_column
            || source.tablets.iter().any(|server| !server.tables.rename.is_empty())
        {
            return Err(CommandError::of(format!(
                "{file}: with `rename` or replica.source_column, the two sides differ; use \
                 `untorn promote` instead"
            )));
        }
        let (mut readers, mut writers) = (BTreeMap::new(), BTreeMap::new());
        for ((server, target), connected) in
            source.tablets.iter().zip(source_targets(&config)?).zip(postgres(&source)?)
        {
            way_back::require_all_rows(&target, &server.publication).await?;
            let tables = connected.check().await.map_err(CommandError::of)?.tables;
            let id = way_back::database_id(&target).await?;
            readers
                .insert(id, Publisher { target, publication: server.publication.clone(), tables });
        }
        for target in replica_servers(&replica)?.targets() {
            writers.insert(way_back::database_id(target).await?, target.clone());
        }
        Ok(Self { file, config, source, replica, log, readers, writers })
    }

    /// Returns the configuration for a first cut that changes neither rows nor definitions.
    pub(super) fn adopting(&self) -> DaemonConfig {
        let replica = PostgresReplicaConfig {
            adopts_rows: true,
            follow_schema: false,
            create_tables: false,
            add_columns: false,
            reject_writes: false,
            direct_copy_from: untorn_replica::DIRECT_COPY_FROM_BYTES,
            synchronous_commit: true,
            ..self.replica.clone()
        };
        DaemonConfig { replica: ReplicaConfig::Postgres(replica), ..self.config.clone() }
    }

    /// Whether all of the replica's servers belong to this transaction log.
    pub(super) async fn belongs_to(&self, log_id: &str) -> Result<bool, CommandError> {
        let found = try_join_all(self.writers.values().map(way_back::progress)).await?;
        Ok(found.iter().all(|found| found.as_ref().is_some_and(|(id, _)| id == log_id)))
    }

    pub(super) async fn is_promoted(&self) -> Result<bool, CommandError> {
        Ok(try_join_all(self.writers.values().map(way_back::is_promoted)).await?.contains(&true))
    }

    fn tables(&self) -> impl Iterator<Item = &TableSchema> {
        self.readers.values().flat_map(|reader| &reader.tables)
    }

    fn columns(&self) -> BTreeSet<(&str, &str)> {
        self.tables()
            .flat_map(|table| table.columns.iter().map(|column| (&*table.name, &*column.name)))
            .collect()
    }

    pub(super) fn require_opposite_servers(&self, other: &Self) -> Result<(), CommandError> {
        if self.readers.keys().eq(other.writers.keys())
            && self.writers.keys().eq(other.readers.keys())
        {
            return Ok(());
        }
        Err(CommandError::of(format!(
            "{} must have the databases of {}, with source and replica exchanged",
            self.file, other.file
        )))
    }

    /// Checks that this direction can begin where `forward` ends.
    pub(super) async fn check_way_back(&self, forward: &Self) -> Result<(), CommandError> {
        let refuse = |message: String| Err(CommandError::of(format!("{}: {message}", self.file)));
        if let Some(owner) = DataDirOwner::of(&self.config.data_dir) {
            return refuse(format!(
                "its data_dir is in use by untorn{owner}; stop it, or use another"
            ));
        }
        if self.config.staging.is_none() && self.config.data_dir.join("tablets").exists() {
            return refuse("its data_dir has staged rows; empty it, or use another".into());
        }
        for log in
            std::iter::once(&self.log).chain(&self.config.staging).filter(|log| log.is_shared())
        {
            let hazards = untorn_txn_log::hazards(log).await.map_err(CommandError::of)?;
            if let Some(hazard) = hazards.iter().find(|hazard| hazard.is_error) {
                return refuse(format!("{log}: {hazard}"));
            }
        }
        for target in forward.writers.values() {
            way_back::require_none_skipped(target).await?;
        }
        let empty_log =
            Coordinator::restore(settings(&self.config), None).map_err(CommandError::of)?;
        if let Err(errors) =
            Box::pin(check_servers(&self.adopting(), Some(&empty_log))).await.faults.or(())
        {
            return refuse(format!("\n{errors}"));
        }
        if let Some((table, column)) =
            self.columns().symmetric_difference(&forward.columns()).next()
        {
            return refuse(format!(
                "column {column} of table {table} is replicated in only one direction; correct \
                 the publication or source.exclude"
            ));
        }
        for target in self.writers.values().filter(|_| self.replica.follow_schema) {
            way_back::require_schema_privileges(target).await?;
        }
        let tables = Vec::from_iter(self.tables().cloned());
        Ok(way_back::check_placement(&replica_servers(&self.replica)?, &tables).await?)
    }
}
