//! Turns a stream's records into batches for the replica tablets and reports for the transaction
//! log.

mod branches;
mod chunks;

pub use chunks::RoutedChunk;

use crate::coordinator::{
    ApplyingFact, Fact, InvolvedStream, Involvement, Report, StreamTerms, TabletMap,
    dispute_remedies,
};
use crate::planted::{Bug, planted};
use crate::problem::Problem;
use crate::record::{
    BranchId, BranchWrites, Cell, Conflict, DropChunks, Epoch, HybridTime, Involved, Key, OpId,
    ProvisionalBatch, Record, ReplicaTabletId, SourceBatch, SourceTabletId, SourceTransactionId,
    TableId, TableSchema, Write, WriteOp,
};
use crate::router::Router;
use branches::{AppliedBranches, RoutedBranch};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// What a router needs when its stream opens.
#[derive(Clone, Debug)]
pub struct Opening {
    /// The stream's ID in the log.
    pub stream: SourceTabletId,
    pub owner: Epoch,
    pub puller: Epoch,
    /// The key → tablet map.
    pub map: TabletMap,
    /// Whether tablets must report conflicts (`release = "atomic"`).
    pub report_conflicts: bool,
    /// The IDs of all streams, by the names that Commit records may use.
    pub streams: BTreeMap<String, SourceTabletId>,
    /// The checkpoint that the first report follows.
    pub checkpoint: OpId,
    /// Branches that were reported and still accept records, as their transaction and opening
    /// position.
    pub open: Vec<(SourceTransactionId, OpId)>,
    /// Branches whose Applying record may be repeated, which can happen if the source identifies a
    /// branch by its transaction.
    pub applied: Vec<(SourceTransactionId, OpId)>,
    /// Each tablet's watermark for this stream. It may be after the checkpoint, following a crash
    /// between storing and reporting.
    pub watermarks: Vec<(ReplicaTabletId, OpId)>,
    /// Set for a source with a common clock.
    pub terms: Option<StreamTerms>,
}

/// The error message for an empty map.
const NO_TABLETS: &str = "the transaction log lists no replica tablets";

/// A run of a stream, ready to be sent: first the parts to their tablets and then, when all are
/// durable, the report.
#[derive(Debug, Default, PartialEq)]
pub struct RoutedRun {
    /// The batch that each tablet must store. Tablets that already have all of their writes are
    /// omitted.
    pub parts: Vec<(ReplicaTabletId, ProvisionalBatch)>,
    /// The report for the log; the sender fills in `acknowledged`.
    pub report: Report,
    /// The run's approximate size in memory.
    pub bytes: usize,
}

impl RoutedRun {
    /// Adds the conflicts that a tablet reported: earlier branches that wrote the same keys.
    pub fn add_conflicts(&mut self, conflicts: Vec<Conflict>) {
        if conflicts.is_empty() {
            return;
        }
        let mut by_branch: FxHashMap<OpId, Vec<BranchId>> = FxHashMap::default();
        for (branch, after) in conflicts {
            by_branch.entry(branch.opened).or_default().extend(after);
        }
        for fact in &mut self.report.facts {
            if let Fact::Branch { opened, after, .. } = fact
                && let Some(more) = by_branch.remove(opened)
            {
                after.extend(more);
                after.sort_unstable();
                after.dedup();
            }
        }
    }
}

/// Accumulates a stream's batches until they are taken. Everything that arrives while one run is
/// being stored forms the next run, so a slow log or tablet makes batches larger rather than more
/// numerous.
#[derive(Debug)]
pub struct BatchRouter {
    stream: SourceTabletId,
    owner: Epoch,
    puller: Epoch,
    report_conflicts: bool,
    router: Router,
    streams: BTreeMap<String, SourceTabletId>,
    tablets: Vec<RoutedTablet>,
    index: FxHashMap<ReplicaTabletId, usize>,
    /// Branches that still accept records.
    open: FxHashMap<SourceTransactionId, RoutedBranch>,
    applied: AppliedBranches,
    /// The number of the last chunk at each tablet, by connection and transaction.
    chunks: FxHashMap<(u64, u32), Vec<u64>>,
    /// Chunks that will not be adopted because their transaction was stored earlier, and their
    /// tablets.
    repeated_chunks: Vec<(ReplicaTabletId, DropChunks)>,
    /// Table names, for messages.
    names: FxHashMap<TableId, String>,
    /// The checkpoint that the next report follows.
    follows: OpId,
    /// The last record's position.
    last: OpId,
    gathering: GatheringRun,
    /// The xids of the transactions whose branches open in the current batch, in reverse order.
    xids: Vec<(OpId, u32)>,
    terms: Option<StreamTerms>,
    /// How many positions the current batch has skipped so far, counting only gaps within one term
    /// of `OpId`.
    skipped: u64,
}

/// The router's state for one replica tablet.
#[derive(Debug)]
struct RoutedTablet {
    id: ReplicaTabletId,
    /// The tablet's watermark once all runs taken so far are stored.
    watermark: OpId,
    /// Whether this run has writes for the tablet, whether stored now or earlier.
    touched: bool,
    /// See [`BatchRouter::force_watermark`].
    needs_watermark: bool,
    branches: Vec<BranchWrites>,
}

/// What has arrived since the last run was taken.
#[derive(Debug, Default)]
struct GatheringRun {
    /// The number of this run.
    run: u64,
    has_content: bool,
    facts: Vec<Fact>,
    /// Transactions with records that no fact covers yet, in the order of their first record.
    unreported: Vec<SourceTransactionId>,
    schemas: Vec<TableSchema>,
    safe_time: Option<HybridTime>,
    last_commit: Option<crate::record::LastCommit>,
    /// The opening positions of branches that the source rolled back.
    rolled_back: Vec<OpId>,
    upto: OpId,
    head: OpId,
    bytes: usize,
}

impl BatchRouter {
    /// Creates a router for a newly opened stream, with the map's tablets. A tablet without a
    /// watermark has stored nothing yet.
    #[must_use]
    pub fn new(opening: Opening) -> Self {
        let watermarks: FxHashMap<_, _> = opening.watermarks.into_iter().collect();
        let tablets: Vec<_> = opening
            .map
            .tablets
            .iter()
            .map(|t| RoutedTablet {
                id: t.id,
                watermark: watermarks.get(&t.id).copied().unwrap_or(OpId::ZERO),
                touched: false,
                needs_watermark: false,
                branches: Vec::new(),
            })
            .collect();
        let mut applied = AppliedBranches::default();
        opening
            .applied
            .into_iter()
            .for_each(|(transaction, opened)| applied.remember(transaction, opened));
        Self {
            stream: opening.stream,
            owner: opening.owner,
            puller: opening.puller,
            report_conflicts: opening.report_conflicts,
            index: tablets.iter().enumerate().map(|(index, tablet)| (tablet.id, index)).collect(),
            router: Router::new(opening.map),
            streams: opening.streams,
            tablets,
            open: opening
                .open
                .into_iter()
                .map(|(t, opened)| (t, RoutedBranch::at(opened)))
                .collect(),
            applied,
            chunks: FxHashMap::default(),
            repeated_chunks: Vec::new(),
            names: FxHashMap::default(),
            follows: opening.checkpoint,
            last: opening.checkpoint,
            gathering: GatheringRun { run: 1, upto: opening.checkpoint, ..GatheringRun::default() },
            xids: Vec::new(),
            terms: opening.terms,
            skipped: 0,
        }
    }

    /// Adds a batch to the current run.
    ///
    /// # Errors
    /// The batch is inconsistent, or needs something that this replica cannot do. The stream must
    /// stop.
    pub fn push(&mut self, batch: SourceBatch) -> Result<(), Problem> {
        if batch.upto < self.gathering.upto {
            return Err(format!(
                "the stream went back from {} to {}",
                self.gathering.upto, batch.upto
            )
            .into());
        }
        self.gathering.has_content |= batch.upto > self.gathering.upto
            || batch.head > self.gathering.head
            || !batch.records.is_empty()
            || !batch.adopted.is_empty();
        self.gathering.bytes += batch.bytes;
        for origin in batch.adopted {
            self.adopt(origin)?;
        }
        self.xids = batch.xids;
        self.xids.reverse();
        let records = batch.records.len() as u64;
        self.skipped = 0;
        for (at, record) in batch.records {
            if at < self.last || at > batch.upto {
                return Err(format!(
                    "the stream's positions are out of order: a record at {at} after {} in a \
                     batch up to {}",
                    self.last, batch.upto
                )
                .into());
            }
            if self.terms.is_some() && at.term == self.last.term {
                self.skipped += (at.index - self.last.index).saturating_sub(1);
                if (1..=records).contains(&self.skipped) {
                    self.check_no_writes_omitted(at, &record)?;
                }
            }
            self.record(at, record)?;
            self.last = at;
        }
        self.gathering.upto = batch.upto;
        self.gathering.last_commit = batch.last_commit.or(self.gathering.last_commit);
        self.gathering.head = self.gathering.head.max(batch.head);
        self.last = self.last.max(batch.upto);
        Ok(())
    }

    /// Writes that a batch omits can be resent at their positions only if nothing after them is
    /// stored. So if positions are missing, an Applying record's count is checked here, before the
    /// log checks it.
    fn check_no_writes_omitted(&self, at: OpId, record: &Record) -> Result<(), Problem> {
        let (Record::Applying { transaction, records: Some(counted), .. }, Some(terms)) =
            (record, &self.terms)
        else {
            return Ok(());
        };
        let received = match self.open.get(transaction) {
            Some(branch) => branch.total,
            None => self.applied.opened(transaction).is_none().then_some(0),
        };
        let is_short =
            |received: &u64| (1..=self.skipped).contains(&counted.saturating_sub(*received));
        match received.filter(is_short) {
            Some(received)
                if terms.safe_time >= terms.copied_at && !terms.skipped.contains(transaction) =>
            {
                let what = format!(
                    "counts {counted} writes of transaction {transaction}, but {received} were received"
                );
                Err(self.miscounted(at, transaction, &what))
            }
            _ => Ok(()),
        }
    }

    fn miscounted(&self, at: OpId, transaction: &SourceTransactionId, what: &str) -> Problem {
        let name = self
            .streams
            .iter()
            .find(|(_, stream)| **stream == self.stream)
            .map_or("?", |(name, _)| name);
        Problem::from(format!(
            "stream {name}: the record at {at} {what} (rule \"counts\"); the response was \
             discarded"
        ))
        .with_remedy(format!(
            "fix the service and run `untorn retry`, {}",
            dispute_remedies(name, transaction)
        ))
        .with_transaction(transaction)
    }

    /// Adds streams that records may refer to.
    pub fn add_streams(&mut self, streams: Vec<(String, SourceTabletId)>) {
        self.streams.extend(streams);
    }

    /// Reports that these transactions are not running at the source, as of a position that the
    /// stream has passed.
    pub fn push_not_running(&mut self, transactions: Vec<SourceTransactionId>) {
        self.gathering.has_content = true;
        self.gathering.facts.push(Fact::NotRunning { transactions });
    }

    /// Forces a report although nothing arrived, because the acknowledged position has advanced.
    pub fn force_report(&mut self) {
        self.gathering.has_content = true;
    }

    /// Makes the next run that advances the stream also advance the tablets' watermarks, even without
    /// writes. The transaction log then rejects a tablet that has lost what it stored before.
    pub fn force_watermark(&mut self) {
        self.tablets.iter_mut().for_each(|tablet| tablet.needs_watermark = true);
    }

    /// Returns the position that the stream has reached, including keepalives.
    #[must_use]
    pub fn reached(&self) -> OpId {
        self.gathering.upto.max(self.gathering.head)
    }

    /// Whether there is nothing to take.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.gathering.has_content
    }

    /// Returns the bytes accumulated since the last run was taken.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.gathering.bytes
    }

    /// Takes the accumulated run, if there is one.
    pub fn take(&mut self) -> Option<RoutedRun> {
        if !self.gathering.has_content {
            return None;
        }
        for transaction in std::mem::take(&mut self.gathering.unreported) {
            if let Some(branch) = self.open.get_mut(&transaction)
                && branch.run == self.gathering.run
                && (branch.records > 0 || !branch.tablets.is_empty())
            {
                let fact = branch.fact(self.stream, transaction, None);
                self.gathering.facts.push(fact);
            }
        }
        let GatheringRun {
            run,
            mut facts,
            schemas,
            safe_time,
            last_commit,
            rolled_back,
            upto,
            head,
            bytes,
            ..
        } = std::mem::take(&mut self.gathering);
        // A run that does not advance the stream is sent to no tablet, so its schemas wait for one
        // that does.
        let (schemas, waiting) =
            if upto > self.follows { (schemas, Vec::new()) } else { (Vec::new(), schemas) };
        self.gathering.schemas = waiting;
        // The last SafeTime record subsumes the run's earlier ones, and everything before it is in
        // the same entry.
        facts.extend(safe_time.map(|time| Fact::SafeTime { time }));
        facts.extend(last_commit.map(Fact::LastCommit));
        let mut parts = Vec::new();
        let mut stored = Vec::new();
        for tablet in &mut self.tablets {
            let branches = std::mem::take(&mut tablet.branches);
            let has_content =
                !branches.is_empty() || !schemas.is_empty() || !rolled_back.is_empty();
            if (has_content || tablet.needs_watermark) && tablet.watermark < upto {
                tablet.touched |= std::mem::take(&mut tablet.needs_watermark);
                let batch = ProvisionalBatch {
                    stream: self.stream,
                    owner: self.owner,
                    puller: self.puller,
                    follows: tablet.watermark,
                    upto,
                    schemas: schemas.clone(),
                    branches,
                    rolled_back: rolled_back.clone(),
                    report_conflicts: self.report_conflicts,
                };
                tablet.watermark = upto;
                parts.push((tablet.id, batch));
            }
            if std::mem::take(&mut tablet.touched) {
                // If all of the run's writes were stored earlier, the tablet's watermark may be
                // less than `upto`.
                stored.push((tablet.id, tablet.watermark.min(upto)));
            }
        }
        let report = Report {
            stream: self.stream,
            puller: self.puller,
            follows: std::mem::replace(&mut self.follows, upto),
            upto,
            // A keepalive that is not after the records adds no information.
            head: if head > upto { head } else { OpId::ZERO },
            acknowledged: OpId::ZERO,
            stored,
            facts,
        };
        self.gathering.run = run + 1;
        self.gathering.upto = upto;
        self.gathering.head = head;
        Some(RoutedRun { parts, report, bytes })
    }

    fn record(&mut self, at: OpId, record: Record) -> Result<(), Problem> {
        match record {
            Record::Write { transaction, write } => self.write(transaction, write)?,
            Record::Applying { transaction, records, prepared_at, label } => {
                let known = self.open.remove(&transaction);
                let again = || self.applied.opened(&transaction).filter(|_| prepared_at.is_none());
                let mut branch = known
                    .or_else(|| again().map(RoutedBranch::at))
                    .unwrap_or_else(|| RoutedBranch::at(at));
                if prepared_at.is_none() {
                    self.applied.remember(transaction.clone(), branch.opened);
                }
                let applying = ApplyingFact {
                    at,
                    records,
                    prepared_at: prepared_at.unwrap_or_default(),
                    label,
                };
                self.gathering.facts.push(branch.fact(self.stream, transaction, Some(applying)));
            }
            Record::Created { transaction } => {
                self.gathering.facts.push(Fact::Created { transaction, at })
            }
            Record::Pending { transaction } => {
                self.gathering.facts.push(Fact::Pending { transaction })
            }
            Record::Marked { transaction, marker } => {
                self.gathering.facts.push(Fact::Marked { transaction, at, marker })
            }
            Record::Commit { transaction, branch, time, involved } => {
                self.push_branch_fact(&transaction);
                let involved = self.involvement(&transaction, involved)?;
                let branch = branch.map(|branch| branch.opened);
                self.gathering.facts.push(Fact::Commit { transaction, branch, at, time, involved });
            }
            Record::Aborted { transaction, branch } => {
                self.push_branch_fact(&transaction);
                if branch.is_none() {
                    self.open.remove(&transaction);
                }
                let branch = branch.map(|branch| branch.opened);
                self.gathering.rolled_back.extend(branch);
                self.gathering.facts.push(Fact::Aborted { transaction, branch, at });
            }
            Record::SafeTime { time } => {
                if let Some(terms) = &mut self.terms {
                    terms.safe_time = terms.safe_time.max(time);
                }
                self.gathering.safe_time = self.gathering.safe_time.max(Some(time));
            }
            Record::Schema(schema) => {
                self.names.insert(schema.table, schema.name.clone());
                self.gathering.schemas.push(schema);
            }
            Record::Split { children } => {
                let children = children
                    .iter()
                    .map(|child| self.stream_id(child, "was split into"))
                    .collect::<Result<_, _>>()?;
                self.gathering.facts.push(Fact::Split { children, at });
            }
        }
        Ok(())
    }

    fn write(&mut self, transaction: SourceTransactionId, mut write: Write) -> Result<(), String> {
        let target = self.target(&mut write)?;
        let run = self.gathering.run;
        let unreported = &mut self.gathering.unreported;
        let branch = match self.open.entry(transaction) {
            std::collections::hash_map::Entry::Occupied(mut entry) => {
                if entry.get().run != run {
                    unreported.push(entry.key().clone());
                    entry.get_mut().run = run;
                    entry.get_mut().locations.clear();
                }
                entry.into_mut()
            }
            std::collections::hash_map::Entry::Vacant(entry) => {
                if self.applied.opened(entry.key()).is_some() {
                    let transaction = entry.into_key();
                    let what = format!(
                        "a write of transaction {transaction} arrived after its Applying record"
                    );
                    return match &self.terms {
                        Some(terms) if terms.skipped.contains(&transaction) => Ok(()),
                        Some(_) => Err(self
                            .miscounted(write.at, &transaction, &format!("is late: {what}"))
                            .to_string()),
                        None => Err(what),
                    };
                }
                unreported.push(entry.key().clone());
                let mut branch = RoutedBranch::at(write.at);
                (branch.run, branch.total) = (run, Some(0));
                while let Some((opened, xid)) = self.xids.pop_if(|(opened, _)| *opened <= write.at)
                {
                    branch.xid = if opened == write.at { xid } else { 0 };
                }
                entry.insert(branch)
            }
        };
        branch.records += 1;
        if self.terms.is_some() {
            branch.total = branch.total.map(|total| total + 1);
            if let WriteOp::Put { row, .. } = &write.op {
                branch.follows_all |= row.cells.contains(&Cell::Unchanged);
            }
        }
        let id = BranchId { stream: self.stream, opened: branch.opened };
        let at = write.at;
        if planted(Bug::SecondTabletsWritesLost) && target == Some(1) && branch.records == 3 {
            return Ok(());
        }
        let stored_before = match target {
            Some(index) => {
                self.tablets[index].add_write(index, id, branch, write);
                at <= self.tablets[index].watermark
            }
            None => {
                let mut all = self.tablets.len();
                if planted(Bug::TruncateToOneTablet) {
                    all = 1;
                }
                for (index, tablet) in self.tablets.iter_mut().enumerate().take(all) {
                    tablet.add_write(index, id, branch, write.clone());
                }
                self.tablets.iter().any(|tablet| at <= tablet.watermark)
            }
        };
        branch.follows_all |= stored_before && self.report_conflicts;
        Ok(())
    }

    /// Returns the index of the tablet that a write goes to, or `None` for all tablets.
    fn target(&self, write: &mut Write) -> Result<Option<usize>, String> {
        let route = |key: &Key| {
            let tablet =
                self.router.route(write.table, key).and_then(|id| self.index.get(&id).copied());
            tablet.ok_or_else(|| NO_TABLETS.to_owned())
        };
        match &mut write.op {
            WriteOp::Truncate => Ok(None),
            WriteOp::Delete | WriteOp::Remove(_) => route(&write.key).map(Some),
            WriteOp::Put { row, fill_from, .. } => {
                let tablet = route(&write.key)?;
                if let Some(old) = &fill_from {
                    if !row.cells.contains(&Cell::Unchanged) {
                        *fill_from = None;
                    } else if route(old)? != tablet {
                        let table = self.names.get(&write.table).map_or("?", String::as_str);
                        return Err(format!(
                            "an update of {table} moved key {old:?} to {:?}, on another replica \
                             tablet, without its unchanged columns; the source must send every \
                             column when a key changes",
                            write.key
                        ));
                    }
                }
                Ok(Some(tablet))
            }
        }
    }

    /// Reports the records received for a transaction's branch, before a record that ends it.
    fn push_branch_fact(&mut self, transaction: &SourceTransactionId) {
        if let Some(branch) = self.open.get_mut(transaction)
            && branch.records > 0
        {
            let fact = branch.fact(self.stream, transaction.clone(), None);
            self.gathering.facts.push(fact);
        }
    }

    fn involvement(
        &self,
        transaction: &SourceTransactionId,
        involved: Involved,
    ) -> Result<Involvement, String> {
        Ok(match involved {
            Involved::OnlyThisStream => Involvement::OnlyThisStream,
            Involved::Discovered => Involvement::Discovered,
            Involved::Listed(tablets) => {
                let streams = tablets.into_iter().map(|tablet| {
                    let stream = self.stream_id(
                        &tablet.tablet,
                        format_args!("transaction {transaction} wrote to"),
                    )?;
                    Ok(InvolvedStream { stream, records: tablet.records })
                });
                Involvement::Listed(streams.collect::<Result<_, String>>()?)
            }
        })
    }

    fn stream_id(
        &self,
        name: &str,
        what: impl std::fmt::Display,
    ) -> Result<SourceTabletId, String> {
        self.streams.get(name).copied().ok_or_else(|| {
            format!(
                "{what} source tablet {name:?}, which is not in the configuration; add it to \
                 [[source.tablets]]"
            )
        })
    }
}

impl RoutedTablet {
    /// Adds a write of a branch, unless it was stored earlier.
    fn add_write(&mut self, index: usize, id: BranchId, branch: &mut RoutedBranch, write: Write) {
        self.touched = true;
        if !branch.tablets.contains(&self.id) {
            branch.tablets.push(self.id);
        }
        if write.at <= self.watermark {
            return;
        }
        if let Some(&(_, branch_index)) =
            branch.locations.iter().find(|(tablet, _)| *tablet == index)
        {
            self.branches[branch_index].writes.push(write);
        } else {
            branch.locations.push((index, self.branches.len()));
            self.branches.push(BranchWrites {
                branch: id,
                xid: branch.xid,
                writes: vec![write],
                adopt: None,
            });
        }
    }
}

#[cfg(test)]
mod tests;
