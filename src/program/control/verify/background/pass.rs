//! Compares the next range of one table's pass, and reports or repairs the rows that differ.
//!
//! A table that cannot be divided is one range. The check compares it only if it is small, and a
//! repair leaves it to a copy.

use super::candidates::{self, Candidate, Obstacle};
use crate::limits::{
    CHECK_EXAMPLES, CHECK_PROOF_ROWS, CHECK_RANGE_SECONDS, CHECK_WHOLE_BYTES_MAX,
    CHECK_WHOLE_ROWS_MAX, PROOF_ROUNDS, REPAIR_BYTES, VERIFY_KEYS,
};
use crate::verify::error::VerifyError;
use crate::verify::proof::{Discrepancy, Unequal};
use crate::verify::ranges::Bookmark;
use crate::verify::table::{ComparedTable, key_text};
use crate::verify::window::ComparedServers;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::SystemTime;
use untorn_api::comparisons::{Comparison, Comparisons, Repaired, RepairedRow, Watched, Written};
use untorn_core::ranges::proof::{Finding, STEPS};
use untorn_core::record::{Cell, Key, LogPosition, TableSchema};

const TOO_LARGE: &str = "it is large, and cannot be divided into ranges of a key";
const ALWAYS_WRITTEN: &str = "it has no exact key, and is written during every comparison";

pub(super) enum Outcome {
    Continues,
    /// The pass has compared `rows`, and has `found` that many to differ.
    Finished {
        rows: u64,
        found: u64,
    },
    /// The table cannot be compared or repaired in this way, for the given reason.
    Obstructed(String),
}

/// Why the comparison of a range has ended early.
pub(super) enum Interruption {
    Obstructed(String),
    Failed(VerifyError),
}

impl Interruption {
    pub(super) fn into_outcome(self) -> Result<Outcome, VerifyError> {
        match self {
            Self::Obstructed(obstacle) => Ok(Outcome::Obstructed(obstacle)),
            Self::Failed(error) => Err(error),
        }
    }
}

impl<E: Into<VerifyError>> From<E> for Interruption {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

pub(super) fn obstructed<T>(obstacle: impl ToString) -> Result<T, Interruption> {
    Err(Interruption::Obstructed(obstacle.to_string()))
}

/// The state of a pass, which is stored as [`Comparison::resume`].
#[derive(Serialize, Deserialize)]
struct Progress {
    begun_at: SystemTime,
    /// The position of the table's last copy or migration when the pass began.
    changed_at: LogPosition,
    /// `None` before the first range.
    bookmark: Option<Bookmark>,
    rows: u64,
    /// The rows that have been found to differ, and descriptions of the first ones.
    found: u64,
    examples: Vec<String>,
    /// The keys whose repair needs a unique value that a row of a later range may still have.
    postponed: Vec<Key>,
}

/// The rows that are neither cleared nor proved, and how they have differed in every reading so far.
type Pending = BTreeMap<Key, Vec<Discrepancy>>;

/// The table, as it is described for one range.
struct Subject {
    table: ComparedTable,
    candidate: Candidate,
    /// The replica's table, with only the compared columns.
    schema: TableSchema,
}

pub(super) struct Pass<'a> {
    servers: &'a ComparedServers,
    replica: &'a dyn Comparisons,
    record: &'a mut Comparison,
    /// The continuous check's rows per second.
    rate: u64,
    cost: u64,
}

impl<'a> Pass<'a> {
    pub(super) const fn new(
        servers: &'a ComparedServers,
        replica: &'a dyn Comparisons,
        record: &'a mut Comparison,
        rate: u64,
    ) -> Self {
        Self { servers, replica, record, rate, cost: 0 }
    }

    /// Returns the work that has been done, in hashed rows.
    pub(super) const fn cost(&self) -> u64 {
        self.cost
    }

    /// Changes the record only if the whole range has been compared.
    pub(super) async fn compare_next_range(&mut self) -> Result<Outcome, VerifyError> {
        self.advance().await.or_else(Interruption::into_outcome)
    }

    async fn advance(&mut self) -> Result<Outcome, Interruption> {
        let (subject, estimate) = self.describe().await?;
        self.record.name.clone_from(&subject.candidate.name);
        // A pass that another version has stored in another form starts again.
        let stored = self.record.resume.as_deref().and_then(|text| serde_json::from_str(text).ok());
        let mut progress = stored.unwrap_or_else(|| Progress {
            begun_at: SystemTime::now(),
            changed_at: subject.candidate.changed_at,
            bookmark: None,
            rows: 0,
            found: 0,
            examples: Vec::new(),
            postponed: Vec::new(),
        });

        let is_repair = self.record.needs_repair;
        let limit =
            if is_repair { u64::MAX } else { self.rate.saturating_mul(CHECK_RANGE_SECONDS) };
        let had_begun = progress.bookmark.is_some();
        let range =
            subject.table.compare_one_range(&subject.schema, progress.bookmark.take(), limit);
        match range.await? {
            Some(range) => {
                self.cost += range.rows;
                progress.rows += range.rows;
                progress.bookmark = range.next;
                self.examine(&subject, range.suspects, &mut progress).await?;
            }
            // The key may have changed, so the finished ranges say nothing about the others.
            None if had_begun && progress.changed_at != subject.candidate.changed_at => {
                self.record.resume = None;
                return Ok(Outcome::Continues);
            }
            None if is_repair => return obstructed("it cannot be divided into ranges of a key"),
            None if had_begun => return obstructed(TOO_LARGE),
            None => self.compare_whole(&subject, estimate, &mut progress).await?,
        }

        if progress.bookmark.is_none() && !progress.postponed.is_empty() {
            let postponed = std::mem::take(&mut progress.postponed);
            self.examine(&subject, postponed, &mut progress).await?;
            if !progress.postponed.is_empty() {
                return obstructed("the sources' rows violate a unique constraint");
            }
        }
        Ok(self.record_progress(progress, estimate))
    }

    async fn describe(&self) -> Result<(Subject, Option<u64>), Interruption> {
        let Some(candidate) = candidates::find(self.servers, self.record.table).await? else {
            return obstructed("no source has it");
        };
        match candidate.obstacle {
            None => {}
            Some(obstacle) if obstacle.ends() => Err(VerifyError::NotReady(obstacle.to_string()))?,
            Some(obstacle) => return obstructed(obstacle),
        }

        let mut table = ComparedTable::new(self.servers.clone(), candidate.name.clone());
        // A source's session may have generated a value under settings that the replica cannot know.
        // So only a repair looks at such columns, and computes them again.
        let estimate = if self.record.needs_repair {
            table.describe().await?
        } else {
            table.describe_columns().await?.0
        };
        if !self.record.needs_repair && table.fills_dropped_column().await? {
            return obstructed("only some sources have dropped a column that has a default");
        }
        table.add_unlogged_columns();
        let Some(schema) = table.compared_schema() else { return obstructed("no source has it") };
        Ok((Subject { table, candidate, schema }, estimate))
    }

    fn record_progress(&mut self, progress: Progress, estimate: Option<u64>) -> Outcome {
        let Progress { rows, found, .. } = progress;
        let record = &mut *self.record;
        let is_finished = progress.bookmark.is_none();
        // The findings of the last pass stand until this one has ended, or has found more.
        if record.needs_repair {
            record.differing = 0;
            record.examples.clear();
        } else if is_finished || found > record.differing {
            record.differing = found;
            record.examples.clone_from(&progress.examples);
        }

        record.note = None;
        if is_finished {
            record.compared_at = Some(progress.begun_at);
            record.changed_at = progress.changed_at;
            record.resume = None;
            return Outcome::Finished { rows, found };
        }
        if record.needs_repair {
            let total = estimate.map(|total| format!(" of about {total}")).unwrap_or_default();
            record.note = Some(format!("{rows}{total} rows are compared, and {found} repaired"));
        }
        record.resume = serde_json::to_string(&progress).ok();
        Outcome::Continues
    }

    async fn compare_whole(
        &mut self,
        subject: &Subject,
        estimate: Option<u64>,
        progress: &mut Progress,
    ) -> Result<(), Interruption> {
        let Subject { table, schema, .. } = subject;
        if estimate.is_some_and(|rows| rows > CHECK_WHOLE_ROWS_MAX)
            || self.replica.size(schema).await? > CHECK_WHOLE_BYTES_MAX
        {
            return obstructed(TOO_LARGE);
        }
        let Some((rows, suspects)) = table.find_suspects(CHECK_WHOLE_ROWS_MAX).await? else {
            return obstructed(TOO_LARGE);
        };
        // The rows are sent, which costs more than their hashes.
        self.cost += 4 * rows;
        progress.rows = rows;
        if suspects.is_empty() || !table.is_keyless() {
            return self.examine(subject, suspects, progress).await;
        }

        // Rows without a key cannot be read one by one, so the proof reads all of them again.
        let has_all_columns = |own: &Vec<_>| own.is_empty() || own.len() == table.columns.len();
        if !table.source_columns.iter().all(has_all_columns) {
            return obstructed("it has no key, and the sources have different columns");
        }
        let watched = self.watch(schema, &[]).await?;
        table.await_open_transactions().await?;
        let found = table.find_suspects(CHECK_WHOLE_ROWS_MAX).await?;
        let suspects = found.map(|(_, suspects)| suspects).unwrap_or_default();
        if !suspects.is_empty() {
            candidates::confirm(self.servers, &subject.candidate).await?;
            self.replica.confirm(&watched).await?;
            if watched.watch.lock().is_interrupted() {
                return obstructed(ALWAYS_WRITTEN);
            }
        }
        // Examples appear in the log and the status, which must not show whole rows.
        progress.found += suspects.len() as u64;
        if !suspects.is_empty() {
            progress.examples = vec!["rows without a key, which `untorn verify` lists".to_owned()];
        }
        Ok(())
    }

    async fn watch(&self, schema: &TableSchema, keys: &[Key]) -> Result<Watched, Interruption> {
        self.replica.watch(schema, keys).await?.map_err(Interruption::Obstructed)
    }

    /// Proves which suspects differ, and reports or repairs those.
    async fn examine(
        &mut self,
        subject: &Subject,
        mut suspects: Vec<Key>,
        progress: &mut Progress,
    ) -> Result<(), Interruption> {
        suspects.sort_unstable();
        for keys in suspects.chunks(VERIFY_KEYS) {
            // Most suspects were merely being written. Equal rows need no proof.
            self.cost += CHECK_PROOF_ROWS * keys.len() as u64;
            let unequal = subject.table.find_unequal(&subject.schema, keys, &STEPS[1..]).await?;
            let mut lasting = Pending::from_iter(unequal.into_iter().map(Unequal::into_entry));
            let mut is_interrupted = false;
            for _ in 0..PROOF_ROUNDS {
                let keys = Vec::from_iter(lasting.keys().cloned());
                if keys.is_empty() {
                    break;
                }
                self.cost += CHECK_PROOF_ROWS * keys.len() as u64;
                let watched = self.watch(&subject.schema, &keys).await?;
                let mut busy = self.prove(subject, &watched, &keys, progress).await?;
                for (key, discrepancies) in &mut busy {
                    discrepancies.retain(|it| lasting.get(key).is_some_and(|all| all.contains(it)));
                }
                lasting = busy;
                is_interrupted = watched.watch.lock().is_interrupted();
            }

            // The stream keeps writing the remaining rows, which makes them right, except for the large
            // values that it does not send. An interrupted watch does not even say that.
            let is_repair = self.record.needs_repair;
            if is_interrupted && is_repair && !lasting.is_empty() {
                Err(VerifyError::NotReady(Obstacle::Changing.to_string()))?;
            }
            let is_doubtful = |it: &Discrepancy| is_interrupted || is_repair && it.may_be_unsent();
            if lasting.values().flatten().any(is_doubtful) {
                return obstructed("rows that may differ are written during every comparison");
            }
        }
        Ok(())
    }

    /// Runs one proof, and returns the rows that were unequal, but busy.
    async fn prove(
        &mut self,
        subject: &Subject,
        watched: &Watched,
        keys: &[Key],
        progress: &mut Progress,
    ) -> Result<Pending, Interruption> {
        let is_busy = |row: &Unequal| watched.watch.lock().is_busy(&row.key);
        let unequal = subject.table.find_unequal(&subject.schema, keys, &STEPS).await?;
        let (mut busy, mut idle): (Vec<_>, Vec<_>) = unequal.into_iter().partition(is_busy);
        if !self.record.needs_repair {
            // The replica itself reports the versions of a key that differ from each other.
            idle.retain(|row| row.finding != Finding::Shared);
        }
        if !idle.is_empty() {
            candidates::confirm(self.servers, &subject.candidate).await?;
            if self.record.needs_repair {
                let unwritten = self.repair(subject, watched, &idle, progress).await?;
                busy.extend(idle.into_iter().filter(|row| unwritten.contains(&row.key)));
            } else {
                self.replica.confirm(watched).await?;
                busy.extend(idle.extract_if(.., |row| is_busy(row)));
                for row in idle {
                    let kind = match row.finding {
                        Finding::Missing => "missing",
                        Finding::Extra => "extra",
                        Finding::Changed | Finding::Shared => "changed",
                    };
                    progress.add(kind, &subject.table.key_columns(&row.key));
                }
            }
        }
        Ok(busy.into_iter().map(Unequal::into_entry).collect())
    }

    /// Writes the sources' rows, and returns the keys that have become busy meanwhile.
    async fn repair(
        &self,
        Subject { table, schema, .. }: &Subject,
        watched: &Watched,
        unequal: &[Unequal],
        progress: &mut Progress,
    ) -> Result<Vec<Key>, Interruption> {
        if unequal.iter().any(|row| row.finding == Finding::Shared) {
            return obstructed("several sources have the same keys");
        }
        let names = || schema.columns.iter().map(|column| &column.name);
        let is_written = |name: &String| !table.findings.generated.contains(name);
        let columns = Vec::from_iter(names().filter(|name| is_written(name)).cloned());

        let mut unwritten = Vec::new();
        let mut remaining = unequal.iter().peekable();
        while remaining.peek().is_some() {
            let mut rows = Vec::new();
            let mut bytes = 0;
            while bytes < REPAIR_BYTES
                && let Some(Unequal { key, at_source, .. }) = remaining.next()
            {
                let row = at_source.as_ref().map(|row| {
                    bytes += row.bytes();
                    let cells = names().zip(&row.cells).filter(|(name, _)| is_written(name));
                    let cells = cells.map(|(_, cell)| cell.clone().unwrap_or(Cell::Null));
                    (row.server.clone(), cells.collect())
                });
                rows.push(RepairedRow { key: key.clone(), row });
            }

            match self.replica.repair(watched, Written::Rows(&columns), &rows).await? {
                Repaired::AllBut(busy) => {
                    progress.found += (rows.len() - busy.len()) as u64;
                    unwritten.extend(busy);
                }
                Repaired::Conflict if progress.postponed.len() + rows.len() <= VERIFY_KEYS => {
                    progress.postponed.extend(rows.into_iter().map(|row| row.key));
                }
                Repaired::Conflict => {
                    return obstructed("many rows have the unique values of others");
                }
                Repaired::Impossible(cause) => return obstructed(cause),
            }
        }
        Ok(unwritten)
    }
}

impl Progress {
    fn add(&mut self, kind: &str, key: &[(String, String)]) {
        self.found += 1;
        if self.examples.len() < CHECK_EXAMPLES {
            let key: String = key_text(key).chars().take(200).collect();
            self.examples.push(format!("{kind} ({key})"));
        }
    }
}
