//! Tables of which the servers do not show all that the source has. A copy makes each of them whole again.

use super::table_parts::{PartSwitch, TableParts, seen_tables};
use crate::postgres::Failure;
use crate::record::{TableId, TableSchema};
use crate::tablet::TabletError;
use crate::tablet::engine::Engine;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::tables::unlogged::EmptiedTables;
use crate::tablet::schema::TableProblems;
use crate::tablet::store::Store;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct IncompleteTables {
    /// Parts of tables that the server does not show.
    hidden: Mutex<Arc<TableParts>>,
    /// Tables that lost their rows with a crash of the server, and wait for them.
    emptied: watch::Sender<EmptiedTables>,
    /// Tables that lack rows which the source changed, until their copy is shown.
    lacking_rows: Mutex<BTreeSet<TableId>>,
    /// Tables in which two source servers had the same key, as of the last group.
    overlaps: Mutex<Arc<TableProblems>>,
}

impl IncompleteTables {
    /// The parts that are not seen, as of the last group.
    pub(crate) fn hidden(&self) -> Arc<TableParts> {
        Arc::clone(&self.hidden.lock())
    }

    /// Where that is news, `on_change` runs before anybody can read it.
    pub(crate) fn set_hidden(&self, hidden: TableParts, on_change: impl FnOnce()) {
        let mut known = self.hidden.lock();
        if **known != hidden {
            *known = Arc::new(hidden);
            on_change();
        }
    }

    /// Whether rows of the table are missing and on their way.
    pub(crate) fn awaits_rows(&self, table: TableId) -> bool {
        let is_emptied = self.emptied.borrow().contains_key(&table);
        is_emptied || self.lacking_rows.lock().contains(&table)
    }

    /// Where that is news, `on_change` runs before anybody can read it.
    pub(crate) fn add_lacking_rows(&self, tables: impl Iterator<Item = TableId>, on_change: impl FnOnce()) {
        let mut lacking_rows = self.lacking_rows.lock();
        let known = lacking_rows.len();
        lacking_rows.extend(tables);
        if lacking_rows.len() > known {
            on_change();
        }
    }

    /// These copies are shown; whether one of them had been waited for.
    pub(crate) fn note_shown_copies(&self, shown: &[PartSwitch]) -> bool {
        let mut lacking_rows = self.lacking_rows.lock();
        let known = lacking_rows.len();
        lacking_rows.retain(|table| !shown.iter().any(|part| part.brings(*table)));
        lacking_rows.len() < known
    }

    pub(crate) fn overlaps(&self) -> Arc<TableProblems> {
        Arc::clone(&self.overlaps.lock())
    }

    /// Must run before a group counts as applied, so that the status is never ahead of it.
    pub(crate) async fn find_overlaps(&self, session: &mut Sessions) -> Result<(), Failure> {
        if let Some(overlaps) = session.changed_overlaps().await? {
            *self.overlaps.lock() = Arc::new(overlaps);
        }
        Ok(())
    }

    /// The tables that a crash has emptied, and that wait for their rows.
    pub(crate) fn emptied(&self) -> EmptiedTables {
        self.emptied.borrow().clone()
    }

    /// Looks which tables a crash has emptied; the inner error is the server's.
    pub(crate) async fn find_emptied<S: Store>(
        &self,
        staging: &Engine<S>,
        session: &mut Sessions,
    ) -> Result<Result<(), Failure>, TabletError> {
        let (seen, mut newest) = (seen_tables(staging), BTreeMap::new());
        for schema in staging.learned().await?.into_iter().filter(|schema| seen.contains(&schema.table)) {
            newest.insert(schema.table, schema);
        }
        let tables: Vec<TableSchema> = newest.into_values().collect();
        let mut emptied = EmptiedTables::new();
        for server in 0..session.count() {
            match session.at(server).emptied(&tables).await {
                Ok(here) => emptied.extend(here),
                Err(failure) => return Ok(Err(failure)),
            }
        }
        self.emptied.send_if_modified(|known| {
            let is_other = *known != emptied;
            *known = emptied;
            is_other
        });
        Ok(Ok(()))
    }

    /// Waits until others than these wait for their rows.
    pub(crate) async fn other_emptied_tables(&self, known: &[String]) -> Vec<String> {
        let mut emptied = self.emptied.subscribe();
        let other = emptied.wait_for(|emptied| !emptied.values().eq(known)).await;
        other.map(|emptied| emptied.values().cloned().collect()).unwrap_or_default()
    }
}
