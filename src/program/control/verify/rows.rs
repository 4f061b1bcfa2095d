//! The last step of verifying a table with a key: rechecks, or *settles*, the rows that appeared to
//! differ.
//!
//! Most such rows were merely written while the table was being read. Each row is read from its
//! server again, between two read points of the replica called *before* and *after*.
//! [`super::settle`] then compares the server's value with the replica's values in that window.

use super::error::VerifyError;
use super::events::Events;
use super::key_order::KeyOrder;
use super::result::{Difference, Event, Progress, TableResult};
use super::settle::{
    CONFIRMATIONS, CONFIRMATIONS_WITHOUT_HISTORY, DifferenceKind, ObservedRow, ROUNDS, RowOutcome,
    RowVersion, evaluate,
};
use super::source_row::{ColumnHashes, SourceVersion, apply_rule};
use super::table::{ComparedTable, ReplicaColumns, key_text};
use crate::limits::{VERIFY_DIFFERENCES_MAX, VERIFY_KEYS, VERIFY_QUIET};
use futures::stream;
use futures::stream::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use untorn_api::tablet::VersionedRow;
use untorn_core::coordinator::ReadPoint;
use untorn_core::record::{HybridTime, Key, LogPosition, SourceTabletId};

/// How many row histories are read concurrently.
const CONCURRENT_HISTORIES: usize = 16;

/// The read points before and after one read of the servers.
struct ReadWindow {
    before: ReadPoint,
    after: ReadPoint,
    /// Whether the transactions that were open at *before* had ended when the servers were read.
    quiet: bool,
    /// `None` if the replica does not know the table.
    schemas: Option<ReplicaColumns>,
    /// The rows at both read points, if the replica retains no history between them.
    snapshots: Option<Snapshots>,
}

/// The replica's rows at the two ends of a window.
struct Snapshots {
    first: HashMap<Key, VersionedRow>,
    last: HashMap<Key, VersionedRow>,
}

/// A row that may differ.
struct Suspect {
    key: Key,
    /// How many consecutive checks have found it different.
    sightings: usize,
}

/// Builds a row's history, newest first, from just two snapshots. The row in the first snapshot
/// stands in for everything visible at *before*.
fn history_from_snapshots(
    key: &Key,
    snapshots: &Snapshots,
    before: ReadPoint,
) -> Vec<VersionedRow> {
    let at = |snapshot: &HashMap<Key, VersionedRow>, position: LogPosition| {
        let absent = || VersionedRow {
            key: key.clone(),
            row: None,
            time: HybridTime::MIN,
            position,
            stream: SourceTabletId::default(),
        };
        VersionedRow { position, ..snapshot.get(key).cloned().unwrap_or_else(absent) }
    };
    let first = at(&snapshots.first, before.position);

    // The real position of the change is unknown. Any position after *before* will do.
    let last = at(&snapshots.last, before.position.next());
    if first.row == last.row { vec![first] } else { vec![last, first] }
}

/// A row as read from the source servers.
type SourceRow = Vec<SourceVersion>;

/// Whether a column has another value at the source than at both ends of a window, where it is the
/// same.
fn differs_throughout(
    source_row: &SourceRow,
    ends: Option<(&ColumnHashes, &ColumnHashes)>,
) -> bool {
    let Some(((first, last), at_source)) = ends.zip(source_row.last()) else { return false };
    let mut names = at_source.columns.keys().chain(last.keys());
    names.any(|name| {
        first.get(name) == last.get(name) && at_source.columns.get(name) != last.get(name)
    })
}

impl ComparedTable {
    /// Checks each of these rows repeatedly until it matches or definitely differs, and reports
    /// those that differ.
    pub(super) async fn settle(
        &self,
        mut candidates: Vec<Key>,
        events: &Events,
        result: &mut TableResult,
    ) -> Result<(), VerifyError> {
        candidates.sort_unstable();
        for keys in candidates.chunks(VERIFY_KEYS) {
            self.settle_batch(keys, events, result).await?;
            if result.differing > VERIFY_DIFFERENCES_MAX as u64
                || result.unsettled.len() > VERIFY_DIFFERENCES_MAX
            {
                result.more = true;
                return Ok(());
            }
        }
        Ok(())
    }

    /// Settles rows that are read together. Stops early if there are too many differences.
    async fn settle_batch(
        &self,
        keys: &[Key],
        events: &Events,
        result: &mut TableResult,
    ) -> Result<(), VerifyError> {
        let needed = if self.servers.reader.keeps_versions() {
            CONFIRMATIONS
        } else {
            CONFIRMATIONS_WITHOUT_HISTORY
        };
        let mut pending: Vec<_> =
            keys.iter().map(|key| Suspect { key: key.clone(), sightings: 0 }).collect();

        for round in 1..=ROUNDS {
            if pending.is_empty() {
                break;
            }
            let phase = format!("rechecking {} rows that may differ", pending.len());
            let _ = events.try_send(Ok(Event::Progress(Progress { phase, ..Progress::default() })));

            let keys: Vec<Key> = pending.iter().map(|suspect| suspect.key.clone()).collect();
            let evaluated = self.evaluate_rows(&keys).await?;
            let mut next = Vec::new();
            for (suspect, (outcome, difference)) in pending.into_iter().zip(evaluated) {
                let sightings = suspect.sightings + 1;
                match outcome {
                    RowOutcome::Same => {}
                    RowOutcome::Different(_) if sightings >= needed => {
                        result.differing += 1;
                        if result.differing > VERIFY_DIFFERENCES_MAX as u64 {
                            return Ok(());
                        }
                        let _ = events.send(Ok(Event::Difference(difference))).await;
                    }
                    // The row kept changing, but the server's value was among the replica's values.
                    RowOutcome::Changing if round == ROUNDS => {}
                    // The last round has neither cleared the row nor confirmed the difference.
                    RowOutcome::Unsettled | RowOutcome::Different(_) if round == ROUNDS => {
                        let reason = self.unsettled_reason().await?;
                        result.unsettled.push(format!("{}: {reason}", key_text(&difference.key)));
                    }
                    RowOutcome::Different(_) => next.push(Suspect { sightings, ..suspect }),
                    // Only consecutive sightings confirm a difference, so the count starts again.
                    RowOutcome::Changing | RowOutcome::Unsettled => {
                        next.push(Suspect { sightings: 0, ..suspect })
                    }
                }
            }
            pending = next;
        }
        Ok(())
    }

    /// Evaluates these rows against their current values on the servers. Each outcome is paired
    /// with the difference to report for it.
    async fn evaluate_rows(
        &self,
        keys: &[Key],
    ) -> Result<Vec<(RowOutcome, Difference)>, VerifyError> {
        // The order of these steps is what makes the window valid; `settle` explains why.
        let before = self.servers.safe()?;
        let first = self.replica_snapshot(keys, before).await?;
        let quiet = self.servers.wait_for_open_transactions(VERIFY_QUIET).await?;
        let mut source_rows = self.read_source_rows(keys).await?;
        let after = self.servers.wait_for_catch_up().await?;
        let last = self.replica_snapshot(keys, after).await?;

        let spellings = self.shown_spellings(keys, &mut source_rows, last.as_ref(), after).await?;
        let snapshots = first.zip(last).map(|(first, last)| Snapshots { first, last });
        let window =
            ReadWindow { before, after, quiet, schemas: self.replica_columns(), snapshots };
        let mut evaluations = Vec::new();
        for key in keys {
            let key = spellings.get(key).unwrap_or(key);
            let source_row = source_rows.get(key).cloned().unwrap_or_default();
            evaluations.push(self.evaluate_row(&window, key.clone(), source_row));
        }
        stream::iter(evaluations).buffered(CONCURRENT_HISTORIES).try_collect().await
    }

    /// Finds the keys that the replica has in another spelling, and returns that spelling of each.
    /// The sources' rows are moved to it, so that all versions of a key are judged together.
    async fn shown_spellings(
        &self,
        keys: &[Key],
        source_rows: &mut HashMap<Key, SourceRow>,
        shown: Option<&HashMap<Key, VersionedRow>>,
        at: ReadPoint,
    ) -> Result<HashMap<Key, Key>, VerifyError> {
        let mut spellings = HashMap::new();
        let asked = BTreeSet::from_iter(keys);
        // Usually the replica returns only the spellings that it was asked for.
        let Some(shown) = shown.filter(|shown| shown.keys().any(|key| !asked.contains(key))) else {
            return Ok(spellings);
        };

        let absent = source_rows.keys().filter(|key| !shown.contains_key(key));
        for key in Vec::from_iter(absent.cloned()) {
            // Only the server can tell which of its keys equals this one.
            let found = self.replica_snapshot(std::slice::from_ref(&key), at).await?;
            let mut found = found.into_iter().flat_map(HashMap::into_keys);
            if let Some(spelling) = found.find(|other| shown.contains_key(other)) {
                let versions = source_rows.remove(&key).unwrap_or_default();
                source_rows.entry(spelling.clone()).or_default().extend(versions);
                spellings.insert(key, spelling);
            }
        }
        Ok(spellings)
    }

    /// Reads these rows from a replica that retains no versions. Returns `None` if it does retain
    /// them.
    async fn replica_snapshot(
        &self,
        keys: &[Key],
        at: ReadPoint,
    ) -> Result<Option<HashMap<Key, VersionedRow>>, VerifyError> {
        if self.servers.reader.keeps_versions() {
            return Ok(None);
        }
        let Some(schemas) = self.replica_columns() else { return Ok(Some(HashMap::new())) };
        let rows = self.servers.reader.current_rows(&schemas.newest, keys, at).await?;
        Ok(Some(rows.into_iter().map(|row| (row.key.clone(), row)).collect()))
    }

    /// Compares a row from the servers with its history on the replica. The returned `Difference`
    /// identifies the row, even if the outcome is that it does not differ.
    async fn evaluate_row(
        &self,
        window: &ReadWindow,
        key: Key,
        mut source_row: SourceRow,
    ) -> Result<(RowOutcome, Difference), VerifyError> {
        let ReadWindow { before, after, quiet, schemas, snapshots } = window;
        let (history, complete) = match (schemas, snapshots) {
            (_, Some(snapshots)) => (history_from_snapshots(&key, snapshots, *before), true),
            (Some(schemas), None) => {
                self.servers.reader.history(schemas.newest.table, &key, *after).await?
            }
            (None, None) => (Vec::new(), true),
        };

        let newest = schemas.as_ref().and_then(|schemas| self.newest_hashes(schemas, &history));
        // Two snapshots do not show the values that a changing row has had in between.
        let is_in_flux = snapshots.is_some() && history.len() > 1;
        let oldest = history.last().map(std::slice::from_ref).unwrap_or_default();
        let oldest = schemas.as_ref().and_then(|schemas| self.newest_hashes(schemas, oldest));
        let version = |version: VersionedRow| {
            let before = version.position <= before.position && version.time <= before.time;
            let stream = version.stream;
            let value = schemas.as_ref().and_then(|schemas| self.replica_digest(schemas, version));
            RowVersion { value: value.map(|(_, digest)| digest.row), stream, before }
        };
        let versions: Vec<RowVersion> = history.into_iter().map(version).collect();
        // If the history does not reach back to the start of the window, only its newest value is
        // conclusive.
        let covers_window = complete || versions.iter().any(|version| version.before);
        let findings = self.servers.inspector.row_findings();
        if let Some(rule) =
            self.replica.as_ref().and_then(|schema| findings.rules.get(&schema.table))
        {
            apply_rule(&mut source_row, rule, newest.as_ref());
        }
        let mut values = Vec::from_iter(source_row.iter().map(|version| version.digest));
        if !self.servers.reader.keeps_versions() {
            // In a PostgreSQL replica, equal rows of several servers are one row.
            values.dedup();
        }

        let outcome = match evaluate(&versions, &ObservedRow { values, quiet: *quiet }) {
            RowOutcome::Different(_) if !covers_window => RowOutcome::Unsettled,
            // The replica may show a transaction that is still open on the server. Without a
            // history, the value that the server should then have is unknown.
            RowOutcome::Different(_) if !quiet && snapshots.is_some() => RowOutcome::Unsettled,
            RowOutcome::Different(kind)
                if is_in_flux
                    && kind != DifferenceKind::Twice
                    && !differs_throughout(&source_row, oldest.as_ref().zip(newest.as_ref())) =>
            {
                RowOutcome::Changing
            }
            outcome => outcome,
        };
        Ok((outcome, self.difference(&key, outcome, source_row, &newest.unwrap_or_default())))
    }

    /// Returns the hash of each column in a row's newest version, unless the row is deleted.
    fn newest_hashes(
        &self,
        schemas: &ReplicaColumns,
        history: &[VersionedRow],
    ) -> Option<BTreeMap<String, u64>> {
        let row = history.first()?.row.as_ref()?;
        let columns = schemas.columns(row.schema_version)?;
        Some(self.secret.by_column(columns, &row.cells))
    }

    /// Reads these rows from the source servers.
    async fn read_source_rows(&self, keys: &[Key]) -> Result<HashMap<Key, SourceRow>, VerifyError> {
        let mut source_rows: HashMap<Key, SourceRow> = HashMap::new();
        for (source, layout) in self.servers.sources.iter().zip(&self.source_columns) {
            let order = KeyOrder::new(self.key_layout(), layout);
            let keys = Vec::from_iter(keys.iter().map(|key| order.apply(key.clone())));
            let Some(mut rows) = self
                .servers
                .rows_of(source.as_ref(), &self.name, Some(&keys), &self.findings.generated)
                .await?
            else {
                continue;
            };
            let columns = self.secret.columns(&rows.schema().columns).restricted_to(&self.columns);
            let order = KeyOrder::new(&rows.schema().columns, self.key_layout());
            while let Some((page, _)) = rows.next().await? {
                for (key, row) in page {
                    let (key, digest) = self.digest(order.apply(key), &columns, &row.cells);
                    source_rows.entry(key).or_default().push(SourceVersion {
                        server: source.name().to_owned(),
                        digest: digest.row,
                        columns: self.secret.by_column(&columns, &row.cells),
                    });
                }
            }
        }
        Ok(source_rows)
    }

    /// Describes a row for the report. `newest` has the hashes of its columns on the replica.
    fn difference(
        &self,
        key: &Key,
        outcome: RowOutcome,
        source_row: SourceRow,
        newest: &BTreeMap<String, u64>,
    ) -> Difference {
        let kind =
            if let RowOutcome::Different(kind) = outcome { kind } else { DifferenceKind::Changed };
        let at_source =
            source_row.last().map(|version| version.columns.clone()).unwrap_or_default();
        let names = at_source.keys().chain(newest.keys()).collect::<BTreeSet<_>>();
        let differing = names.into_iter().filter(|name| at_source.get(*name) != newest.get(*name));
        let columns =
            if kind == DifferenceKind::Changed { differing.cloned().collect() } else { Vec::new() };
        Difference {
            kind,
            key: self.key_columns(key),
            servers: source_row.into_iter().map(|version| version.server).collect(),
            columns,
        }
    }
}
