//! Tracks the tables whose contents on the servers are incomplete compared with the source. A copy
//! repairs each of them.

use super::conflicts::Conflicts;
use super::table_parts::{PartSwitch, TableParts, visible_tables};
use crate::SharedKeyRules;
use crate::error::ReplicaError;
use crate::sessions::all_servers::Sessions;
use crate::tables::cache::{Change, VersionedCache};
use crate::tables::unlogged::EmptiedTables;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;
use untorn_api::tablet::schema::RowFindings;
use untorn_api::tablet::{Sources, TabletError};
use untorn_core::record::{TableId, TableSchema};
use untorn_pg_client::Failure;
use untorn_store::staging::Staging;

/// The tables that differ from their sources, with one field for each known reason.
#[derive(Default)]
pub(crate) struct IncompleteTables {
    /// The table parts that are hidden, so that writes to them are not applied.
    hidden: Mutex<Arc<TableParts>>,
    /// Tables that lost their rows in a server crash and are waiting for a copy.
    emptied: watch::Sender<EmptiedTables>,
    /// Tables that lack rows which the source changed, until their copy is visible.
    lacking_rows: Mutex<BTreeSet<TableId>>,
    /// As of the last group.
    findings: Mutex<Arc<RowFindings>>,
    pub(crate) conflicts: Conflicts,
    pub(super) rules: Arc<SharedKeyRules>,
    /// Its entries depend on [`Self::awaits_rows`].
    pub(super) cache: Arc<VersionedCache>,
}

impl IncompleteTables {
    pub(crate) fn new(rules: &Arc<SharedKeyRules>) -> Self {
        Self { rules: Arc::clone(rules), ..Self::default() }
    }

    /// Returns the hidden parts, as of the last group.
    pub(crate) fn hidden(&self) -> Arc<TableParts> {
        Arc::clone(&self.hidden.lock())
    }

    /// Sets the hidden parts. If they changed, `on_change` runs before the new value can be read.
    pub(crate) fn set_hidden(&self, hidden: TableParts, on_change: impl FnOnce()) {
        let mut known = self.hidden.lock();
        if **known != hidden {
            *known = Arc::new(hidden);
            on_change();
        }
    }

    /// Whether the table lacks rows that a pending copy will supply.
    pub(crate) fn awaits_rows(&self, table: TableId) -> bool {
        let is_emptied = self.emptied.borrow().contains_key(&table);
        is_emptied || self.lacking_rows.lock().contains(&table)
    }

    /// Adds tables that lack rows.
    pub(crate) fn add_lacking_rows(&self, tables: impl Iterator<Item = TableId>) {
        let mut lacking_rows = self.lacking_rows.lock();
        self.cache
            .note(&Change::Tables(tables.filter(|table| lacking_rows.insert(*table)).collect()));
    }

    /// Records that these copies are now visible.
    pub(crate) fn note_visible_copies(&self, switches: &[PartSwitch]) {
        let is_copied = |table: &TableId| switches.iter().any(|part| part.is_copy_of(*table));
        let complete = self.lacking_rows.lock().extract_if(.., is_copied).collect();
        self.cache.note(&Change::Tables(complete));
    }

    /// Forgets the missing rows, because a rebuild replaces every table.
    pub(crate) fn clear(&self) {
        self.conflicts.clear();
        self.lacking_rows.lock().clear();
        self.emptied.send_replace(EmptiedTables::new());
    }

    pub(crate) fn findings(&self) -> Arc<RowFindings> {
        Arc::clone(&self.findings.lock())
    }

    /// Reloads the findings. Must run before a group counts as applied, so that the status never
    /// reports a group without them.
    pub(crate) async fn refresh_findings(
        &self,
        session: &mut Sessions,
        sources: &Sources,
    ) -> Result<(), Failure> {
        if let Some(findings) = session.changed_findings(sources, &self.rules).await? {
            *self.findings.lock() = Arc::new(findings);
        }
        Ok(())
    }

    /// See [`Conflicts::refuse`].
    pub(crate) async fn refuse_conflicts(
        &self,
        session: &mut Sessions,
        sources: &Sources,
    ) -> Result<(), ReplicaError> {
        Box::pin(self.conflicts.refuse(session, sources, &self.rules)).await
    }

    /// Returns the tables that a crash has emptied and that are waiting for a copy.
    pub(crate) fn emptied(&self) -> EmptiedTables {
        self.emptied.borrow().clone()
    }

    /// Queries which tables a crash has emptied. The outer error comes from the staging store, and
    /// the inner error from a server.
    pub(crate) async fn refresh_emptied(
        &self,
        staging: &dyn Staging,
        session: &mut Sessions,
    ) -> Result<Result<(), Failure>, TabletError> {
        let visible = visible_tables(staging);
        let mut newest = BTreeMap::new();
        for schema in staging.known_schemas().await? {
            if visible.contains(&schema.table) {
                newest.insert(schema.table, schema);
            }
        }

        let tables: Vec<TableSchema> = newest.into_values().collect();
        let mut emptied = EmptiedTables::new();
        for server in 0..session.count() {
            match session.at(server).emptied_tables(&tables).await {
                Ok(on_server) => emptied.extend(on_server),
                Err(failure) => return Ok(Err(failure)),
            }
        }

        if *self.emptied.borrow() != emptied {
            self.emptied.send_replace(emptied);
            self.cache.note(&Change::Anything);
        }
        Ok(Ok(()))
    }

    /// Waits until the emptied tables differ from `known`, and returns them.
    pub(crate) async fn wait_for_emptied_change(&self, known: &[String]) -> Vec<String> {
        let mut emptied = self.emptied.subscribe();
        let changed = emptied.wait_for(|emptied| !emptied.values().eq(known)).await;
        changed.map(|emptied| emptied.values().cloned().collect()).unwrap_or_default()
    }
}
