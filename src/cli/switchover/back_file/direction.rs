//! One direction of replication, and whether another is its exact opposite.

use crate::CommandError;
use crate::components::{replica_servers, settings, source_targets};
use crate::data_dir::DataDirOwner;
use crate::promote::belongs_to_log;
use crate::switchover::flow::Flow;
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use untorn_core::coordinator::Coordinator;
use untorn_core::record::TableSchema;
use untorn_daemon::admin::connect::check_servers;
use untorn_daemon::config::{Configuration, Vars};
use untorn_pg_client::Target;
use untorn_replica::way_back;

pub(super) struct Direction {
    pub(super) file: String,
    pub(super) flow: Box<Flow>,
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
        let config = Configuration::load(file, vars);
        let file = file.display().to_string();
        let config =
            config.and_then(Configuration::daemon).inspect_err(|_| eprintln!("{file}:"))?;
        if config.way_back.is_some() {
            return Err(CommandError::of(format!("{file} has [way_back], so omit --back")));
        }
        let flow = Flow::new(config)?;
        flow.require_all_rows().await?;
        let mut readers = BTreeMap::new();
        let mut writers = BTreeMap::new();
        for ((server, target), tables) in
            flow.source.tablets.iter().zip(source_targets(&flow.config)?).zip(flow.tables().await?)
        {
            let id = way_back::database_id(&target).await?;
            readers
                .insert(id, Publisher { target, publication: server.publication.clone(), tables });
        }
        for target in replica_servers(&flow.replica)?.targets() {
            writers.insert(way_back::database_id(target).await?, target.clone());
        }
        Ok(Self { file, flow, readers, writers })
    }

    /// Whether all of the replica's servers belong to this transaction log.
    pub(super) async fn belongs_to(&self, log_id: &str) -> Result<bool, CommandError> {
        let checks = self.writers.values().map(|target| belongs_to_log(target, log_id));
        Ok(!try_join_all(checks).await?.contains(&false))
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
        if let Some(owner) = DataDirOwner::of(&self.flow.config.data_dir) {
            return refuse(format!(
                "its data_dir is in use by untorn{owner}; stop it, or use another"
            ));
        }
        if self.flow.config.staging.is_none() && self.flow.config.data_dir.join("tablets").exists()
        {
            return refuse("its data_dir has staged rows; empty it, or use another".into());
        }
        if let Err(error) = self.flow.require_usable_log().await {
            return refuse(error.to_string());
        }
        for target in forward.writers.values() {
            way_back::require_none_skipped(target).await?;
        }
        let empty_log =
            Coordinator::restore(settings(&self.flow.config), None).map_err(CommandError::of)?;
        if let Err(errors) =
            Box::pin(check_servers(&self.flow.adopting(), Some(&empty_log))).await.faults.or(())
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
        if self.flow.replica.follow_schema {
            for target in self.writers.values() {
                way_back::require_schema_privileges(target).await?;
            }
        }
        let tables = Vec::from_iter(self.tables().cloned());
        let servers = replica_servers(&self.flow.replica)?;
        let mut replicated = Vec::new();
        for target in servers.targets() {
            way_back::require_no_trigger_fires_twice(target).await?;
            let reader = forward.readers.get(&way_back::database_id(target).await?);
            replicated.push(BTreeSet::from_iter(
                reader.iter().flat_map(|reader| &reader.tables).map(|table| table.name.clone()),
            ));
        }
        // A shard keeps its own copy of a table that is replicated from another one.
        let is_exempt = |server: usize, table: &str| !replicated[server].contains(table);
        Ok(way_back::check_placement(
            &servers,
            &Vec::from_iter(servers.targets().cloned()),
            &tables,
            is_exempt,
        )
        .await?)
    }
}
