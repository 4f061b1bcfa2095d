//! Carrying decisions to the server: a group of whole transactions is one transaction of the server's.
//!
//! A group goes there in runs of bounded size. While the server works on one run, the next is read and prepared on the
//! storage's thread.

use super::run::{Preparation, PreparedRun};
use crate::coordinator::Decided;
use crate::postgres::Failure;
use crate::record::{LogPosition, TransactionId};
use crate::tablet::TabletError;
use crate::tablet::engine::Cursor;
use crate::tablet::postgres::error::ReplicaError;
use crate::tablet::postgres::rows::coalesce::PutBy;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::take_over::{Owner, ProgressRow};
use crate::tablet::postgres::state::group_size::GroupSize;
use crate::tablet::postgres::state::large_transactions::{EarlyWrites, WrittenBeginning};
use crate::tablet::postgres::state::table_parts::PartSwitch;
use crate::tablet::postgres::state::{PostgresTablet, ServerState};
use crate::tablet::postgres::statements::change::PutMode;
use crate::tablet::store::Store;
use futures::future::OptionFuture;
use std::sync::Arc;

impl<S: Store> PostgresTablet<S> {
    /// Applies a group as one transaction of the server's, which moves it on to `to`. `ready` is its first run, if that is
    /// prepared already. Answers how many rows changed, and the first run of the group after it, which was prepared while the
    /// server worked.
    pub(crate) async fn group(
        &self,
        session: &mut Sessions,
        Group { work, at, end, then, written }: Group<'_>,
        mut ready: Option<PreparedRun>,
        step: GroupCommit,
        puts: PutMode,
    ) -> Result<(u64, Option<PreparedRun>), ReplicaError> {
        if written.is_none() && session.have_triggers_changed().await? {
            // Their tables are written to in another way.
            self.forget_shapes();
            ready = None;
        }
        let mut rows = 0;
        let mut run = match ready {
            Some(run) => run,
            None => self.run_with_shapes(session, work, at, end, PutBy::default()).await?,
        };
        let GroupCommit { owner, from: progress, to, parts, skipped } = step;
        let source_progress = self.source_progress(work.get(at.decision..end).unwrap_or_default());
        if !session.begin(&owner, progress, to, &source_progress).await? {
            session.roll_back().await?;
            return Err(ReplicaError::ProgressMoved);
        }
        if let Some(written) = written {
            self.note_written_tables(session, written).await?;
        }
        let ahead = loop {
            let PreparedRun { changes, next, put_by } = run;
            rows += changes.rows();
            if next.decision >= end {
                let then = then.map(|then| self.build_run(work, Cursor::at(end), then, PutBy::default(), None));
                let (changed, ahead) = tokio::join!(session.change(changes, puts), OptionFuture::from(then));
                changed?;
                break match ahead {
                    Some(Ok(Preparation::Ready(run))) => Some(run),
                    // What it needs, or what is wrong with it, is found when its turn comes.
                    Some(Ok(Preparation::Unknown(_)) | Err(_)) | None => None,
                };
            }
            let again = put_by.clone();
            let (changed, built) =
                tokio::join!(session.change(changes, puts), self.build_run(work, next, end, put_by, None));
            changed?;
            run = match built? {
                Preparation::Ready(run) => run,
                Preparation::Unknown(tables) => {
                    self.find_shapes(session, &tables, self.options.missing).await?;
                    self.run_with_shapes(session, work, next, end, again).await?
                }
            };
        };
        if let Some(written) = written.filter(|written| written.behind_others) {
            written.refuse_shared(session).await?;
        }
        self.show(session, parts, puts).await?;
        for (position, transaction, cause) in skipped {
            let position = i64::try_from(position.0).unwrap_or(i64::MAX);
            let note = "INSERT INTO untorn.skipped (position, transaction, cause) VALUES ($1, $2, $3)";
            session.first().execute(note, &[&position, &transaction.to_string(), &cause]).await?;
        }
        session.commit(&owner, to).await?;
        Ok((rows, ahead))
    }

    /// Has a group that two rows were in each other's way of done once more, with its keys deleted first.
    pub(crate) async fn retry_with_replace(
        &self,
        session: &mut Sessions,
        group: Group<'_>,
        step: GroupCommit,
        done: Result<(u64, Option<PreparedRun>), ReplicaError>,
    ) -> Result<(u64, Option<PreparedRun>), ReplicaError> {
        let failure = match &done {
            Err(ReplicaError::Server(refusal)) => Some(&refusal.failure),
            Err(ReplicaError::Copy(copy)) => Some(&copy.failure),
            _ => None,
        };
        if !failure.is_some_and(is_unique) {
            return done;
        }
        session.roll_back().await?;
        self.forget_shapes();
        // Seldom, and nobody else's call is to keep room for it.
        Box::pin(self.group(session, group, None, step, PutMode::Replace)).await
    }

    /// Applies decisions in groups; what was applied before a failure stays so.
    pub(crate) async fn groups(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        mut batch: DecisionBatch<'_>,
    ) -> Result<(), ReplicaError> {
        let (mut from, mut ready, mut then) = (0, None, None);
        loop {
            // What was prepared ahead was prepared up to there.
            let planned = then.take().unwrap_or_else(|| batch.group_end(from, batch.parts, server.size));
            let end = self.large_transactions.group_end(batch.work, from, planned);
            let next = batch.next_group(from, end, server.size);
            let ready_now = ready.take().filter(|_| end == planned);
            let (rows, ahead) = self.apply_group(server, session, &next, ready_now).await?;
            server.size.learn(end - from, rows);
            let has_changed = self.note_group(server, session, &next).await?;
            (ready, then) = (ahead.filter(|_| !has_changed), next.group.then);
            (from, batch.parts) = (end, next.later);
            if from >= batch.work.len() && batch.parts.is_empty() {
                return Ok(());
            }
        }
    }

    /// Applies a group: all of it, or what is left where a session beside this one has written the beginning.
    async fn apply_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        next: &NextGroup<'_>,
        ready: Option<PreparedRun>,
    ) -> Result<(u64, Option<PreparedRun>), ReplicaError> {
        let NextGroup { group, to, shown, .. } = *next;
        let is_whole = shown.is_empty() && !server.copying;
        let done = match self.take_early_writes(is_whole, group.decisions()).await {
            None => self.group(session, group, ready, GroupCommit::of(server, to, shown)?, PutMode::Merge).await,
            Some(early) => self.rest_of_group(server, session, next, early).await,
        };
        self.retry_with_replace(session, group, GroupCommit::of(server, to, shown)?, done).await
    }

    async fn rest_of_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        next: &NextGroup<'_>,
        EarlyWrites { session: mut early, written }: EarlyWrites,
    ) -> Result<(u64, Option<PreparedRun>), ReplicaError> {
        let NextGroup { group, to, shown, .. } = *next;
        let rest = Group { at: group.at.without(written.branch, written.chunks), written: Some(&written), ..group };
        match self.group(&mut early, rest, None, GroupCommit::of(server, to, shown)?, PutMode::Merge).await {
            // As if nothing had been written: this one's progress row says whether it came to nothing.
            Err(ReplicaError::Server(_)) if early.roll_back().await.is_ok() => {
                self.forget_shapes();
                self.group(session, group, None, GroupCommit::of(server, to, shown)?, PutMode::Merge).await
            }
            // It may hold locks for a while, and whoever opens the owner's session anew ends it.
            Err(ReplicaError::Server(_)) => Err(ReplicaError::ProgressMoved),
            done => {
                session.first().forget_known_tables();
                done
            }
        }
    }

    /// The server has applied a group; whether what is known of its tables may have changed with it.
    async fn note_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        &NextGroup { group, to, shown, .. }: &NextGroup<'_>,
    ) -> Result<bool, ReplicaError> {
        server.progress = ProgressRow { started: true, position: to };
        server.unwritten = !self.options.synchronous_commit;
        let mut has_changed = false;
        if !shown.is_empty() {
            self.find_hidden(to);
            self.large_transactions.clear();
            if self.incomplete.note_shown_copies(shown) {
                self.forget_shapes();
                has_changed = true;
            }
            if !self.incomplete.emptied().is_empty() {
                self.incomplete.find_emptied(&self.staging, session).await??;
                self.forget_shapes();
                has_changed = true;
            }
            // The rows that went there are not needed here any more.
            server.copied = Some(to);
        }
        server.forget_skipped(to);
        self.note_applied(server, group.decisions());
        // The next session reads them if this one fails.
        self.incomplete.find_overlaps(session).await?;
        Ok(has_changed)
    }
}

/// Decisions that are to be applied.
#[derive(Clone, Copy)]
pub(crate) struct DecisionBatch<'a> {
    pub(crate) work: &'a Arc<[Decided]>,
    /// What is seen otherwise from a place among them on, as far as that was not shown yet.
    pub(crate) parts: &'a [PartSwitch],
    /// How far it brings the server.
    pub(crate) through: LogPosition,
}

impl<'a> DecisionBatch<'a> {
    /// The group between two places, with the parts of tables that change there.
    fn next_group(&self, from: usize, end: usize, size: GroupSize) -> NextGroup<'a> {
        let &Self { work, parts, through } = self;
        // What is seen of a part changes with the last group before it.
        let at = parts.first().map(|part| part.position);
        let at = at.filter(|at| work.get(end).is_none_or(|next| next.position > *at));
        let (shown, later) = parts.split_at(at.map_or(0, |at| parts.partition_point(|part| part.position <= at)));
        let to = match at {
            _ if end == work.len() && later.is_empty() => through,
            Some(at) => at,
            None => work.get(end.saturating_sub(1)).map_or(through, |decided| decided.position),
        };
        // What is hidden after a part is not known before.
        let then = (end < work.len() && shown.is_empty()).then(|| self.group_end(end, later, size));
        NextGroup { group: Group { work, at: Cursor::at(from), end, then, written: None }, to, shown, later }
    }

    /// The decisions that a failure may come from: what comes after a copy is looked at once that is shown.
    pub(crate) fn tried(&self, applied: LogPosition) -> Arc<[Decided]> {
        let next = self.parts.iter().find(|part| part.position > applied);
        let end = next.map_or(self.work.len(), |part| self.work.partition_point(|d| d.position <= part.position));
        if end < self.work.len() { self.work[..end].into() } else { Arc::clone(self.work) }
    }

    /// Where the group from here on ends: not beyond the next of these parts.
    fn group_end(&self, from: usize, parts: &[PartSwitch], size: GroupSize) -> usize {
        let end = size.end(self.work, from);
        let before = |part: &PartSwitch| self.work.partition_point(|decided| decided.position <= part.position);
        parts.first().map_or(end, |part| end.min(before(part)))
    }
}

/// Decisions that become one transaction of the server's.
#[derive(Clone, Copy)]
pub(crate) struct Group<'a> {
    pub(crate) work: &'a Arc<[Decided]>,
    pub(crate) at: Cursor,
    /// The first that is not of it.
    pub(crate) end: usize,
    /// Where the group after it ends, if there is one.
    pub(crate) then: Option<usize>,
    /// What the session's open transaction has written of it already.
    pub(crate) written: Option<&'a WrittenBeginning>,
}

impl Group<'_> {
    fn decisions(&self) -> &[Decided] {
        self.work.get(self.at.decision..self.end).unwrap_or_default()
    }
}

/// A group, and what comes with it.
#[derive(Clone, Copy)]
struct NextGroup<'a> {
    group: Group<'a>,
    /// Where it moves the server to.
    to: LogPosition,
    /// The parts of tables that are seen otherwise with it, and those after them.
    shown: &'a [PartSwitch],
    later: &'a [PartSwitch],
}

/// What a group is part of.
pub(crate) struct GroupCommit {
    pub(crate) owner: Owner,
    /// Where the server is.
    pub(crate) from: ProgressRow,
    /// Where the group moves it to.
    pub(crate) to: LogPosition,
    /// What is seen otherwise with it.
    pub(crate) parts: Vec<PartSwitch>,
    /// Skips to be noted, as in [`ServerState`].
    pub(crate) skipped: Vec<(LogPosition, TransactionId, String)>,
}

impl GroupCommit {
    pub(crate) fn of(server: &ServerState, to: LogPosition, parts: &[PartSwitch]) -> Result<Self, TabletError> {
        let skipped = server.skipped.iter().filter(|(position, ..)| *position <= to).cloned().collect();
        Ok(Self { owner: server.owner()?, from: server.progress, to, parts: parts.to_vec(), skipped })
    }
}

/// Two rows that hold the same where only one may: perhaps only because one of them has not been moved out of the way.
fn is_unique(failure: &Failure) -> bool {
    matches!(failure.code.as_str(), "23505" | "23P01")
}
