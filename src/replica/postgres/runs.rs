//! Reads and prepares a run of staged writes, on the storage thread.
//!
//! A *run* is as much of a group's writes as fits into [`REPLICA_RUN_BYTES`]. Preparing it takes
//! three steps: [`Relabeled`] gives enum labels their current names, [`NetEffect`] keeps the last
//! write of each key, and [`Changes`] arranges the rows as statement parameters.
//!
//! The storage thread cannot query the server. If it meets a table that is not cached, the caller
//! looks that up and prepares the run again.

use crate::error::ReplicaError;
use crate::limits::{HELD_GROUP_DECISIONS, REPLICA_RUN_BYTES};
use crate::options::ReplicaOptions;
use crate::rows::changes::Changes;
use crate::rows::coalesce::{Departures, KeyWriters, NetEffect, RunError};
use crate::rows::hot::HotRows;
use crate::rows::labels::Relabeled;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::incomplete::IncompleteTables;
use crate::state::table_parts::TableParts;
use crate::state::tables::ReplicaTables;
use crate::tables::cache::Version;
use crate::tables::info::TableCache;
use crate::tables::policy::LookupPolicy;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::{LogPosition, TableId};
use untorn_store::format::StoredWrite;
use untorn_store::staging::{Cursor, StagedWrites, Staging};

/// A prepared run, and the start of the next one.
pub(crate) struct PreparedRun {
    pub(crate) changes: Changes,
    pub(crate) next: Cursor,
    /// The state to pass on when the next run of the same group is prepared.
    pub(crate) writers: KeyWriters,
    /// The version of the table information from which it was prepared.
    pub(crate) version: Version,
}

/// The result of preparing a run.
pub(crate) enum Preparation {
    Ready(Box<PreparedRun>),
    /// These tables must be looked up first. Then the same run is prepared again.
    UnknownTables(UncachedTables),
}

/// Whether a decision's transaction wrote to this tablet through several streams.
fn has_several_streams(decided: &Decided) -> bool {
    match &decided.work {
        Work::Commit { branches, .. } => {
            branches.windows(2).any(|pair| pair[0].stream != pair[1].stream)
        }
        Work::Discard { .. }
        | Work::TableSwitch { .. }
        | Work::Left { .. }
        | Work::Local(_)
        | Work::Hold(_)
        | Work::Alter(_) => false,
    }
}

/// The tables and schema versions that must be looked up on the server.
pub(crate) type UncachedTables = Vec<(TableId, u32)>;

/// Converts staged writes to changes; see [`NetEffect::from_writes`] and
/// [`Changes::from_net_effect`].
///
/// The inner error lists the tables that must be looked up before the caller tries again.
pub(crate) fn build_run(
    staged: &[StagedWrites<'_>],
    cache: &TableCache,
    is_multi_stream: impl Fn(usize) -> bool,
    hidden: &TableParts,
    writers: &mut KeyWriters,
    only: Option<&Range<usize>>,
) -> Result<Result<Changes, UncachedTables>, TabletError> {
    let changes = Relabeled::of(staged, cache, hidden).and_then(|relabeled| {
        let translated = relabeled.as_ref().map(|relabeled| relabeled.apply(staged));
        let staged = translated.as_deref().unwrap_or(staged);
        let net = NetEffect::from_writes(staged, cache, is_multi_stream, hidden, writers)?;
        let unknown = net.unknown_tables(cache)?;
        if unknown.is_empty() {
            Changes::from_net_effect(&net, cache, only)
        } else {
            Err(RunError::UnknownTables(unknown))
        }
    });
    match changes {
        Ok(changes) => {
            let writes = staged.iter().flat_map(|item| &item.writes);
            Ok(Ok(Changes { staged_bytes: writes.map(StoredWrite::bytes).sum(), ..changes }))
        }
        Err(RunError::UnknownTables(tables)) => Ok(Err(tables)),
        Err(RunError::Tablet(error)) => Err(error),
    }
}

/// Turns staged writes into runs of changes that a session can execute.
pub(crate) struct RunReader {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    hot_rows: Mutex<Arc<HotRows>>,
}

/// Undoes [`RunReader::thin_out`] when it is dropped, even if its transaction is canceled.
pub(crate) struct Thinning<'a>(&'a RunReader);

impl Drop for Thinning<'_> {
    fn drop(&mut self) {
        *self.0.hot_rows.lock() = Arc::default();
    }
}

impl RunReader {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            hot_rows: Mutex::default(),
        }
    }

    /// Leaves the needless updates of these rows out of all runs.
    pub(crate) fn thin_out(&self, hot_rows: HotRows) -> Thinning<'_> {
        *self.hot_rows.lock() = Arc::new(hot_rows);
        Thinning(self)
    }

    /// Reads and prepares the run that starts at `at`, using only cached table information.
    ///
    /// `end` is the index in `work` of the first decision after the group. `writers` comes from the
    /// group's previous run. `only` selects a range of the run's keys, to search for a refused row.
    pub(crate) async fn build_run(
        &self,
        work: &Arc<[Decided]>,
        at: Cursor,
        end: usize,
        mut writers: KeyWriters,
        only: Option<Range<usize>>,
    ) -> Result<Preparation, TabletError> {
        let version = self.tables.version();
        let cache = self.tables.cache();
        let departures = Departures::new(&cache);
        if departures.tables != writers.departures.tables {
            writers.departures = self.list_departures(work, at.decision..end, departures).await?;
        }
        // A row that is executed individually takes much more memory than its stored size.
        let max_bytes = if cache.values().any(|info| info.is_order_sensitive) {
            REPLICA_RUN_BYTES / 8
        } else {
            REPLICA_RUN_BYTES
        };
        let decisions = Arc::clone(work);
        let hidden = self.incomplete.hidden();
        let selection = self.tables.selection();
        let hot_rows = Arc::clone(&self.hot_rows.lock());
        let build_run = move |staged: &mut [StagedWrites<'_>]| {
            for item in staged.iter_mut() {
                // The selection needs the schema versions of deletes, so it must come first.
                selection.apply(item);
                item.forget_delete_versions();
                if let Some(decided) = decisions.get(item.decision) {
                    hot_rows.thin_out(decided.position, item);
                }
            }
            let mut writers = writers;
            let is_multi_stream =
                |decision: usize| decisions.get(decision).is_some_and(has_several_streams);
            let changes =
                build_run(staged, &cache, is_multi_stream, &hidden, &mut writers, only.as_ref())?;
            Ok(changes.map(|changes| (changes, writers)))
        };
        let (built, next) =
            self.staging.read_versioned(Arc::clone(work), at, end, max_bytes, build_run).await?;
        Ok(match built {
            Ok((changes, writers)) => {
                Preparation::Ready(Box::new(PreparedRun { changes, next, writers, version }))
            }
            Err(unknown) => Preparation::UnknownTables(unknown),
        })
    }

    /// Fills an empty list from those of these decisions that have several streams.
    async fn list_departures(
        &self,
        work: &Arc<[Decided]>,
        decisions: Range<usize>,
        mut departures: Departures,
    ) -> Result<Departures, TabletError> {
        for decision in decisions {
            if !work.get(decision).is_some_and(has_several_streams) {
                continue;
            }
            let end = decision + 1;
            let mut at = Cursor::at(decision);
            while at.decision < end {
                let add = move |staged: &[StagedWrites<'_>]| {
                    for item in staged {
                        departures.add(item);
                    }
                    Ok(departures)
                };
                let work = Arc::clone(work);
                (departures, at) =
                    self.staging.read_staged(work, at, end, REPLICA_RUN_BYTES, add).await?;
            }
        }
        Ok(departures)
    }

    /// Prepares a run, or `only` some of its keys, looking up the tables that it needs.
    pub(crate) async fn prepare_run(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        at: Cursor,
        end: usize,
        writers: KeyWriters,
        only: Option<Range<usize>>,
    ) -> Result<PreparedRun, ReplicaError> {
        loop {
            match self.build_run(work, at, end, writers.clone(), only.clone()).await? {
                Preparation::Ready(run) => return Ok(*run),
                Preparation::UnknownTables(tables) => {
                    let policy = LookupPolicy::for_changes(self.options.missing);
                    self.tables.look_up(session, &tables, policy).await?;
                }
            }
        }
    }

    /// Prepares the first run of the next group, which consists of the decisions `from..end`.
    /// Returns `None` if `end` is `None` because no group follows, or if the run cannot be prepared
    /// yet.
    pub(crate) async fn prepare_ahead(
        &self,
        work: &Arc<[Decided]>,
        from: usize,
        end: Option<usize>,
    ) -> Option<PreparedRun> {
        match self.build_run(work, Cursor::at(from), end?, KeyWriters::default(), None).await {
            Ok(Preparation::Ready(run)) => Some(*run),
            // Its missing table information, or its error, is handled when that group starts.
            Ok(Preparation::UnknownTables(_)) | Err(_) => None,
        }
    }
}

/// Returns the next held decisions up to a position, and advances `from` past them.
pub(crate) async fn next_held(
    staging: &dyn Staging,
    from: &mut LogPosition,
    to: LogPosition,
) -> Result<Option<Arc<[Decided]>>, TabletError> {
    if *from >= to {
        return Ok(None);
    }
    let work = staging.held_decisions(*from, to, HELD_GROUP_DECISIONS).await?;
    *from = work.last().map_or(to, |last| last.position);
    Ok(Some(work.into()))
}
