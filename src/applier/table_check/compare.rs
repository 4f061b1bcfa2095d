//! Compares the published tables with the replica's.
//!
//! The table checker calls `compare` when either side may have changed. This module collects what
//! the replica should have, and acts on the result. A PostgreSQL replica does the comparison
//! itself. The built-in store has no definitions of its own that could differ.

use super::{CheckResults, SourceDefinitions, TableCheck, TableChecker, copies};
use crate::limits::{SCHEMA_LAG_REPORTED_AFTER, TABLE_CHECK_TICK};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio::time::Instant;
use tracing::warn;
use untorn_api::tablet::schema::{ExpectedTable, SchemaComparison};
use untorn_core::coordinator::Coordinator;
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::TableSchema;

impl TableChecker {
    /// Compares every stream's tables with the replica's, and requests the copies that this shows
    /// to be needed. A table that cannot be checked yet has no result.
    pub(super) async fn compare(&mut self) -> Result<CheckResults, Problem> {
        // The sources are read after the replica's catalog, so that a column that was widened on
        // the replica is compared with the source's current definition.
        let mut is_current = true;
        if self.replica().is_some() {
            is_current = self.reread_definitions().await;
        }

        // Find the log position at which each finished copy becomes visible.
        let visible = |coordinator: &Coordinator, _| {
            let visible = copies(coordinator).filter(|(_, copy)| copy.is_complete());
            visible
                .map(|(stream, copy)| ((stream, copy.table.clone()), copy.visible_at))
                .collect::<HashMap<_, _>>()
        };
        let visible = self.query(visible).await?;
        let schemas = self.view.reader.schemas();

        // Later versions overwrite earlier ones, which leaves each table's current schema.
        let schemas: HashMap<&str, &TableSchema> =
            schemas.iter().map(|schema| (&*schema.name, schema)).collect();

        // List each stream's tables under the replica's names. `streams[i]` is the stream of
        // `expected[i]`.
        let mut expected = Vec::new();
        let mut streams = Vec::new();
        let bound = self.mappings().await?;
        let tables: Vec<_> = self.definitions.values().map(|known| known.bound(&bound)).collect();
        for ((name, definitions), tables) in self.definitions.iter().zip(&tables) {
            for definition in tables.iter() {
                let Some(schema) = schemas.get(&*definition.name) else { continue };
                // Until its alteration is visible, the replica's table has its old name and
                // columns.
                if !self.view.reader.is_visible(bound.altered_at(&definition.name)) {
                    continue;
                }
                let visible_at = visible.get(&(definitions.stream, definition.name.clone()));
                expected.push(ExpectedTable {
                    id: schema.table,
                    definition,
                    is_copied: visible_at.is_some_and(|at| self.view.reader.is_visible(*at)),
                });
                streams.push(name);
            }
        }

        self.has_logged_columns = self.update_columns(&expected, &schemas).await?;
        let comparisons = match self.replica() {
            Some(replica) => replica.compare(&expected).await?,
            None => vec![SchemaComparison::Same; expected.len()],
        };

        let copied = expected.iter().filter(|table| table.is_copied);
        let copied = BTreeSet::from_iter(copied.map(|table| &table.definition.name));
        self.guard.set_tables(copied.into_iter().cloned().collect());

        // Every stream gets an entry, even without results, because the caller indexes by stream.
        let mut results: CheckResults =
            self.definitions.keys().map(|name| (name.clone(), BTreeMap::new())).collect();
        let mut to_copy = BTreeMap::new();
        for ((table, stream), comparison) in expected.iter().zip(streams).zip(comparisons) {
            let name = table.definition.name.clone();
            let check = match comparison {
                SchemaComparison::Same => unlogged(stream, table.definition)
                    .map_or(TableCheck::Same, TableCheck::Different),
                SchemaComparison::Different(problem) => TableCheck::Different(problem),
                SchemaComparison::Unknown => continue,
                SchemaComparison::NeedsCopy(cause) => {
                    to_copy.insert(name, cause);
                    continue;
                }
            };
            results.entry(stream.clone()).or_default().insert(name, check);
        }

        for (table, &cause) in &to_copy {
            warn!(table, "{cause}; copying the table again");
            self.recopy(table, cause).await?;
        }

        // Later comparisons start from the saved layouts. So they are saved only after the copies
        // have been requested, or a crash could lose the need for a copy.
        if (is_current || !to_copy.is_empty())
            && let Some(replica) = self.replica()
        {
            replica.save_layouts().await?;
        }
        Ok(results)
    }

    /// Leaves the tables unchecked that a migration is about to alter, so that nobody is advised to
    /// run its DDL by hand. A difference is reported once the schema has settled without removing
    /// it.
    pub(super) fn omit_lagging(&mut self, results: &mut CheckResults) {
        if self.replica().and_then(|replica| replica.follower()).is_none() {
            return;
        }
        let is_settled = self.pace().is_settled();
        let known = std::mem::take(&mut self.lagging_since);
        let reported = self.checks.borrow();
        for (stream, tables) in results {
            tables.retain(|table, check| {
                let TableCheck::Different(problem) = &*check else { return true };
                let is_followed = problem.kind.is_table_mismatch()
                    || matches!(problem.kind, Kind::PartitionAttached | Kind::PartitionDetached);
                let before = reported.streams.get(stream).and_then(|known| known.tables.get(table));
                if !is_followed || before == Some(check) {
                    return true;
                }
                let since = known.get(table).copied().unwrap_or_else(Instant::now);
                self.lagging_since.insert(table.clone(), since);
                is_settled && since.elapsed() >= SCHEMA_LAG_REPORTED_AFTER
            });
        }
    }

    /// Reads the definitions from every source again. Returns whether all responded in time.
    async fn reread_definitions(&mut self) -> bool {
        let readings = self.definitions.values_mut().map(SourceDefinitions::read_again);
        join_all(Vec::from_iter(readings)).await.into_iter().all(|has_responded| has_responded)
    }

    /// Updates the columns that readers see to the sources' current ones. Returns `false` if the
    /// leader has refused some, because it has yet to get their report.
    async fn update_columns(
        &self,
        expected: &[ExpectedTable<'_>],
        schemas: &HashMap<&str, &TableSchema>,
    ) -> Result<bool, Problem> {
        let is_current = |table: &ExpectedTable<'_>| {
            schemas
                .get(&*table.definition.name)
                .is_none_or(|schema| table.definition.logged_columns().eq(&schema.columns))
        };

        // Skip tables that are being copied, since a copy carries its own columns, and tables for
        // which some source still has the current columns.
        let unchanged: BTreeSet<_> = expected
            .iter()
            .filter(|table| !table.is_copied || is_current(table))
            .map(|table| table.id)
            .collect();
        let mut changed: BTreeMap<_, _> =
            expected.iter().map(|table| (table.id, table.definition)).collect();
        changed.retain(|table, _| !unchanged.contains(table));
        let mut are_logged = true;
        for definition in changed.into_values() {
            let name = definition.name.clone();
            let columns = definition.logged_columns().cloned().collect();
            let updated = self.view.leader.update(move |coordinator, now| {
                coordinator.handle_current_columns(now, &name, columns)
            });
            are_logged &= updated.await.map_err(|error| error.to_string())?;
        }
        Ok(are_logged)
    }
}

impl SourceDefinitions {
    /// Reads the tables again, and returns whether the source has responded in time.
    async fn read_again(&mut self) -> bool {
        // A late reading is not canceled, which would close its session and discard its progress.
        // The source limits its duration, and the lock keeps readings from piling up.
        let Ok(turn) = Arc::clone(&self.context.reading_turn).try_lock_owned() else {
            return false;
        };
        let source = Arc::clone(&self.context.source);
        let reading = tokio::spawn(async move {
            let _turn = turn;
            source.tables()?.definitions().await.ok()
        });
        let Ok(Ok(Some(tables))) = tokio::time::timeout(4 * TABLE_CHECK_TICK, reading).await else {
            return false;
        };
        self.tables = tables;
        true
    }
}

/// Returns a problem if the table has UNLOGGED partitions at its source.
fn unlogged(stream: &str, table: &TableDefinition) -> Option<Problem> {
    let message = format!(
        "partition {} of table {} is UNLOGGED, so its changes are not sent",
        table.unlogged.first()?,
        table.name
    );
    let sql: Vec<_> = table
        .unlogged
        .iter()
        .map(|partition| format!("ALTER TABLE {partition} SET LOGGED;"))
        .collect();
    Some(
        Server::named(stream)
            .problem(Kind::TableUnpublished, message)
            .with_table(&table.name)
            .with_sql(sql.join("\n")),
    )
}
