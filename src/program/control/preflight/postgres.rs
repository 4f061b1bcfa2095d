//! Checks the PostgreSQL source servers, first each by itself and then against each other.
//!
//! This is a part of `untorn check --connect`. The source crate examines each server. This module
//! files the findings under their configuration keys, and looks for mistakes that involve several
//! servers. A *gid* is the name given to `PREPARE TRANSACTION`, by which untorn matches the
//! branches of a transaction.

use super::error::CheckError;
use super::report::ConnectReport;
use crate::config::{PostgresSourceConfig, PostgresTabletConfig, SourceConfig};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_core::coordinator::{Coordinator, Refused};
use untorn_core::problem::command;
use untorn_core::record::TableSchema;
use untorn_pg_client::Target;
use untorn_replica as replica;
use untorn_replica::Types;
use untorn_source::limits::SLOT_LOCK_TIMEOUT;
use untorn_source::postgres::{
    CitusMember, GidPattern, PostgresSource, SourceCheck, SourceOptions,
};

/// What the check of the replica needs to know about the sources.
#[derive(Default)]
pub(super) struct SourceFindings<'a> {
    /// The tables of all servers. A table appears once for each server that has it.
    pub(super) tables: Vec<TableSchema>,
    /// The servers that have no slot.
    pub(super) slotless: Vec<&'a PostgresTabletConfig>,
}

/// A source server that has responded.
struct CheckedServer<'a> {
    name: &'a str,
    /// The configuration key of its entry.
    key: String,
    check: SourceCheck,
}

impl ConnectReport {
    /// Checks the PostgreSQL source servers.
    pub(super) async fn check_postgres_sources<'a>(
        &mut self,
        source: &'a PostgresSourceConfig,
        log: Option<&Coordinator>,
    ) -> SourceFindings<'a> {
        let checks = source.tablets.iter().map(|tablet| check_postgres_source(source, tablet));
        let results = join_all(checks).await;

        // A missing slot is normal before the first run. The caller reports it only if the replica
        // already has transactions from that server.
        let mut slotless = Vec::new();
        for (i, (tablet, result)) in source.tablets.iter().zip(&results).enumerate() {
            let Ok(check) = result else { continue };
            if let Some(log) = log {
                self.check_slot_owner(&format!("{}[{i}].slot", source.key), log, tablet, check);
            }
            if check.lacks_slot {
                slotless.push(tablet);
            }
        }

        let servers = self.add_source_results(source, results);
        self.compare_sources(source, &servers);
        let tables = servers.into_iter().flat_map(|server| server.check.tables).collect();
        SourceFindings { tables, slotless }
    }

    /// Reports a slot that this transaction log did not create, which `run` would refuse to read.
    /// An active slot belongs to an untorn running elsewhere, so it is only a warning: the user may
    /// be checking just the servers.
    fn check_slot_owner(
        &mut self,
        key: &str,
        log: &Coordinator,
        tablet: &PostgresTabletConfig,
        check: &SourceCheck,
    ) {
        let Some(is_active) = check.slot_active else { return };
        let activity = if is_active { ", which is active," } else { "" };
        let found = format!("slot {:?}{activity}", tablet.slot);
        if let Err(Refused::ForeignSlot(foreign)) = log.check_slot_owner(&tablet.name, &found) {
            let list = if is_active { &mut self.warnings } else { &mut self.faults };
            list.push(key, foreign.to_string(), foreign.remedy());
        }
    }

    /// Reports a source server that has no slot, although the replica has transactions from it.
    pub(super) async fn report_lost_slot(
        &mut self,
        source: &PostgresSourceConfig,
        tablet: &PostgresTabletConfig,
    ) {
        // A daemon that has just started may have created the slot since the first check.
        let rechecked = Box::pin(check_postgres_source(source, tablet)).await;
        if rechecked.is_ok_and(|checked| !checked.lacks_slot) {
            return;
        }

        let PostgresTabletConfig { name, slot, .. } = tablet;
        let what = format!(
            "slot {slot:?} no longer exists, but the replica contains transactions from \
             {name:?}: later changes cannot be resent"
        );
        let remedy = format!("start untorn, and run `{}`", command("recopy --server", name));
        self.lost_slots.push(&source.key, what, remedy);
    }

    /// Records each server's findings, and returns the servers that have responded.
    fn add_source_results<'a>(
        &mut self,
        source: &'a PostgresSourceConfig,
        results: Vec<Result<SourceCheck, CheckError>>,
    ) -> Vec<CheckedServer<'a>> {
        let mut servers = Vec::new();
        for (i, (tablet, result)) in source.tablets.iter().zip(results).enumerate() {
            let key = format!("{}[{i}]", source.key);
            match result {
                Err(error) => self.add_unreachable(&key, error),
                Ok(check) => {
                    self.add_findings(&key, &check.findings);
                    if !check.summary.is_empty() {
                        self.servers.push(check.summary.clone());
                    }
                    servers.push(CheckedServer { name: &tablet.name, key, check });
                }
            }
        }
        servers
    }

    /// Compares every pair of servers, and the members of a Citus cluster.
    fn compare_sources(&mut self, source: &PostgresSourceConfig, servers: &[CheckedServer<'_>]) {
        for (index, later) in servers.iter().enumerate() {
            for earlier in &servers[..index] {
                self.check_distinct(earlier, later);
            }
        }
        if source.gid_pattern.is_none() && !source.gids.are_independent {
            self.check_gids(servers);
        }

        let nodes: Vec<_> = servers
            .iter()
            .filter_map(|server| Some((server.name, server.check.citus.as_ref()?)))
            .collect();
        for (what, remedy) in CitusMember::compare(&nodes) {
            self.faults.push(&source.key, what, remedy);
        }
    }

    /// Checks that two entries are neither the same database nor clones of one cluster.
    fn check_distinct(&mut self, earlier: &CheckedServer<'_>, later: &CheckedServer<'_>) {
        let SourceCheck { system, database, started_at, .. } = &earlier.check;
        if system.is_empty() || *system != later.check.system {
            return;
        }
        let first = earlier.name;
        let key = &later.key;

        // A clone keeps the system identifier, so only its start time tells it from the original.
        if *started_at != later.check.started_at {
            self.warnings.push(
                &format!("{key}.url"),
                format!(
                    "has the same system identifier as {first:?} ({system}), like a clone or \
                     standby of it: if one replaced the other behind its URL, untorn could \
                     not detect it"
                ),
                "give an independent clone its own identifier with pg_createsubscriber, or \
                 with initdb and a restored dump",
            );
        } else if *database == later.check.database {
            self.faults.push(
                &format!("{key}.url"),
                format!("is the same database as {first:?}: {database:?} of cluster {system}"),
                "specify another server or database, or remove the entry",
            );
        }
    }

    /// Warns once for each cluster with several sources that their gids cannot be equal.
    fn check_gids(&mut self, servers: &[CheckedServer<'_>]) {
        let mut clusters: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for CheckedServer { name, check, .. } in
            servers.iter().filter(|it| !it.check.system.is_empty())
        {
            clusters
                .entry((&check.system, check.started_at))
                .or_default()
                .push(format!("{name:?}"));
        }
        for names in clusters.values() {
            let (names, count) = match &names[..] {
                [first, second] => (format!("{first} and {second}"), "both"),
                [first, others @ ..] if !others.is_empty() => {
                    (format!("{first} and {} other sources", others.len()), "several")
                }
                _ => continue,
            };
            self.warnings.push(
                "source.gid_pattern",
                format!(
                    "{names} are databases of one cluster, where a gid is unique: one transaction \
                     cannot prepare the same gid in {count}"
                ),
                "specify the part of the gid that a transaction's branches share",
            );
        }
    }
}

/// Connects to one source server and runs its checks.
async fn check_postgres_source(
    source: &PostgresSourceConfig,
    tablet: &PostgresTabletConfig,
) -> Result<SourceCheck, CheckError> {
    let pattern = source.gid_pattern.as_deref().unwrap_or_default();
    let gids = GidPattern::parse(pattern).map_err(CheckError::setup)?;
    let options = SourceOptions {
        name: tablet.name.clone(),
        url: tablet.url.expose().to_owned(),
        password_file: tablet.password_file.clone(),
        publication: tablet.publication.clone(),
        slot: tablet.slot.clone(),
        tables: Arc::clone(&tablet.tables),
        gids,
        slot_lock_timeout: SLOT_LOCK_TIMEOUT,
    };
    let server = PostgresSource::new(options).map_err(CheckError::setup)?;
    Ok(server.check().await?)
}

/// Returns the data types of the PostgreSQL sources.
pub(super) async fn source_types(source: &SourceConfig) -> Types {
    let mut types = Types::new();
    let SourceConfig::Postgres(source) = source else { return types };

    // An error has already been reported for any server that cannot be queried.
    let mut targets = Vec::new();
    // Types are compared by their unqualified names, which sources with schemas of their own may
    // use differently. Their migrations follow anyway.
    for tablet in source.tablets.iter().filter(|tablet| tablet.tables.schemas.base.is_none()) {
        if let Ok(target) =
            Target::parse(&tablet.name, tablet.url.expose(), tablet.password_file.clone())
        {
            targets.push(target);
        }
    }
    for server_types in join_all(targets.iter().map(replica::types)).await.into_iter().flatten() {
        types.extend(server_types);
    }
    types
}
