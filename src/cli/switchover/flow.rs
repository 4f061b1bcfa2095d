//! The configuration of one direction between PostgreSQL servers.

use crate::CommandError;
use crate::components::{postgres, source_targets};
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_core::record::TableSchema;
use untorn_daemon::config::{
    DaemonConfig, LeaderConfig, PostgresReplicaConfig, PostgresSourceConfig, ReplicaConfig,
    SourceConfig,
};
use untorn_pg_client::{Failure, Target, quote};
use untorn_replica::way_back;
use untorn_source::postgres::PostgresSource;
use untorn_txn_log::{EngineConfig, ServerConfig};

pub(super) struct Flow {
    pub(super) config: DaemonConfig,
    pub(super) source: PostgresSourceConfig,
    pub(super) replica: PostgresReplicaConfig,
    pub(super) log: EngineConfig,
    /// In the order of the configuration.
    pub(super) sources: Vec<Arc<PostgresSource>>,
}

impl Flow {
    pub(super) fn new(config: DaemonConfig) -> Result<Box<Self>, CommandError> {
        let file = config.file.clone().unwrap_or_default();
        let file = file.display();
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
                "{file}: with `rename` or replica.source_column, the two sides differ; use `untorn promote` instead"
            )));
        }
        let sources = postgres(&source)?.into_iter().map(Arc::new).collect();
        Ok(Box::new(Self { config, source, replica, log, sources }))
    }

    /// Returns the configuration for a first cut that changes neither rows nor definitions.
    pub(super) fn adopting(&self) -> DaemonConfig {
        let replica = PostgresReplicaConfig {
            adopts_rows: true,
            follow_schema: false,
            create_tables: false,
            add_columns: false,
            reject_writes: self.config.way_back.is_some(),
            direct_copy_from: untorn_replica::DIRECT_COPY_FROM_BYTES,
            synchronous_commit: true,
            ..self.replica.clone()
        };
        DaemonConfig { replica: ReplicaConfig::Postgres(replica), ..self.config.clone() }
    }

    /// Returns the replicated tables of each source.
    pub(super) async fn tables(&self) -> Result<Vec<Vec<TableSchema>>, CommandError> {
        let checks = try_join_all(self.sources.iter().map(|source| source.check())).await;
        Ok(checks.map_err(CommandError::of)?.into_iter().map(|check| check.tables).collect())
    }

    pub(super) async fn table_names(&self) -> Result<BTreeSet<String>, CommandError> {
        Ok(self.tables().await?.into_iter().flatten().map(|table| table.name).collect())
    }

    /// Refuses publications under which both sides need not have the same rows.
    pub(super) async fn require_all_rows(&self) -> Result<(), CommandError> {
        for (server, target) in self.source.tablets.iter().zip(source_targets(&self.config)?) {
            way_back::require_all_rows(&target, &server.publication).await?;
        }
        Ok(())
    }

    /// Returns the transaction log and the journal of the staged rows, as far as they are on servers.
    fn shared_logs(&self) -> impl Iterator<Item = &EngineConfig> {
        std::iter::once(&self.log).chain(&self.config.staging).filter(|log| log.is_shared())
    }

    pub(super) async fn require_usable_log(&self) -> Result<(), CommandError> {
        for log in self.shared_logs() {
            let hazards = untorn_txn_log::hazards(log).await.map_err(CommandError::of)?;
            if let Some(hazard) = hazards.iter().find(|hazard| hazard.is_error) {
                return Err(CommandError::of(format!("{log}: {hazard}")));
            }
        }
        Ok(())
    }

    /// Drops a transaction log in PostgreSQL that no daemon uses, with its staged rows.
    pub(super) async fn drop_log(&self) -> Result<(), CommandError> {
        for engine in self.shared_logs() {
            let EngineConfig::Shared(shared) = engine else { continue };
            let ServerConfig::Postgres(log) = &shared.server else { continue };
            let drop = async {
                let target = Target::parse("log", log.url.expose(), log.password_file.clone());
                let mut sql = target
                    .map_err(Failure::connection)?
                    .sql_with(&[("lock_timeout", "10s")])
                    .await?;
                sql.text(&format!("DROP SCHEMA IF EXISTS {} CASCADE", quote(&log.schema))).await
            };
            drop.await.map_err(|failure| {
                CommandError::of(format!("could not drop {engine}: {}", failure.message))
            })?;
        }
        Ok(())
    }
}
