//! The open transactions of one owner of the log, and the commits that they may collide with.

use super::claims::{Claim, Claims, KeyHash};
use super::ids::{Moment, RisingClock, micros};
use super::{LocalError, Reason, Writes};
use crate::coordinator::{LocalSettings, ReadPoint, State};
use crate::limits::{LOCAL_HORIZON_EVERY, LOCAL_IDS_AHEAD, LOCAL_OPEN_MAX, LOCAL_WRITE_OVERHEAD_BYTES};
use crate::planted::{Bug, planted};
use crate::record::{Epoch, HybridTime, LocalHorizon, LocalTransactionId, LogPosition, TableId};
use byteview::ByteView;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Released claims that are looked at with each tick, in about two milliseconds, and for each new one.
const TIDIED: (usize, usize) = (16_384, 2);
/// What a commit takes of the memory beside its writes.
const COMMIT_BYTES: usize = 1 << 10;

/// The ledger's name of a transaction. One that only reads needs no other, and so nothing of the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Ticket(u64);

#[derive(Debug)]
struct Open {
    id: Option<LocalTransactionId>,
    snapshot: HybridTime,
    deadline: Duration,
    keys: Vec<KeyHash>,
}

#[derive(Debug)]
struct Commit {
    id: Option<LocalTransactionId>,
    at: ReadPoint,
    keys: Vec<KeyHash>,
    /// Its rows, if it is small: readers of a busy key then ask no tablet.
    writes: Writes,
}

impl Commit {
    fn bytes(&self) -> usize {
        COMMIT_BYTES + self.writes.bytes().max(self.keys.len() * LOCAL_WRITE_OVERHEAD_BYTES)
    }
}

/// Somebody wrote a key first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Conflicting {
    /// Which of those that were asked for.
    pub place: usize,
    pub winner: Option<LocalTransactionId>,
    pub has_committed: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claimed {
    /// The others are the transaction's now.
    pub conflicts: Vec<Conflicting>,
    /// Commits above the snapshot are forgotten up to here: the tablets must say whether they wrote the keys.
    pub unchecked: Option<LogPosition>,
}

/// Where a snapshot finds a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    Known(Option<ByteView>),
    /// At its tablet, once that has heard the log up to here.
    Stored(LogPosition),
}

#[derive(Debug)]
pub struct Ledger {
    settings: LocalSettings,
    node: Epoch,
    clock: RisingClock,
    /// Tickets rise, and so do their deadlines.
    open: BTreeMap<Ticket, Open>,
    last_ticket: Ticket,
    claims: Claims,
    commits: FxHashMap<Ticket, Commit>,
    /// Those, in the log's order, and their bytes.
    commit_order: VecDeque<Ticket>,
    commit_bytes: usize,
    /// The last commit that has left `commits`.
    forgotten: ReadPoint,
    /// The last that is decided, and the last that is durable.
    decided: ReadPoint,
    shown: ReadPoint,
    /// Where each table was written last, above `forgotten`.
    written: FxHashMap<TableId, LogPosition>,
    /// The last horizon that the log was given, and when; `None` before this owner's first.
    horizon: (LocalHorizon, Option<Duration>),
    /// That of the last one that is durable.
    ids_below: HybridTime,
    last_id: LocalTransactionId,
}

impl Ledger {
    /// For the owner that has just folded the log to this state.
    #[must_use]
    pub fn new(settings: LocalSettings, state: &State, now: Moment) -> Self {
        let (last, horizon) = (state.local.last(), state.local.horizon);
        let above = if planted(Bug::IdsFollowClock) { HybridTime::MIN } else { horizon.ids_below.max(state.time) };
        Self {
            settings,
            node: state.epoch,
            clock: RisingClock::above(above, now),
            open: BTreeMap::new(),
            last_ticket: Ticket::default(),
            claims: Claims::default(),
            commits: FxHashMap::default(),
            commit_order: VecDeque::new(),
            commit_bytes: 0,
            forgotten: last,
            decided: last,
            shown: last,
            written: FxHashMap::default(),
            horizon: (horizon, None),
            ids_below: HybridTime::MIN,
            last_id: LocalTransactionId::default(),
        }
    }

    /// Takes a snapshot: of now, or of a time that has passed. Every later commit lies above `safe`.
    ///
    /// # Errors
    /// Too many are open, or the time has not come.
    pub fn begin(
        &mut self,
        now: Moment,
        at: Option<HybridTime>,
        safe: HybridTime,
    ) -> Result<(Ticket, ReadPoint), LocalError> {
        if self.open.len() >= LOCAL_OPEN_MAX {
            return Err(
                Reason::Exhausted.error(format!("{LOCAL_OPEN_MAX} transactions are open; end some, or try again"))
            );
        }
        let snapshot = match at {
            None => self.shown,
            Some(time) if time > self.clock.read(now).max(safe).max(self.decided.time) => {
                return Err(Reason::TimeNotKept.error(format!("the time {time} has not come yet")));
            }
            Some(time) => ReadPoint { position: self.decided.position, time },
        };
        self.last_ticket.0 += 1;
        let deadline = now.running.saturating_add(self.settings.max_transaction_duration);
        self.open.insert(self.last_ticket, Open { id: None, snapshot: snapshot.time, deadline, keys: Vec::new() });
        Ok((self.last_ticket, snapshot))
    }

    /// # Errors
    /// It is past its duration.
    pub fn check_open(&mut self, ticket: Ticket, now: Moment) -> Result<(), LocalError> {
        self.expire(now);
        if self.open.contains_key(&ticket) {
            return Ok(());
        }
        Err(Reason::Expired.error(format!(
            "the transaction was open for longer than {:?} (local.max_transaction_duration), and is aborted; begin another",
            self.settings.max_transaction_duration
        )))
    }

    fn expire(&mut self, now: Moment) {
        let is_late = |open: &Open| open.deadline < now.running && !planted(Bug::NeverExpires);
        while let Some(first) = self.open.first_entry().filter(|first| is_late(first.get())) {
            self.claims.release(first.remove().keys);
        }
    }

    /// The transaction's id, and whether the log allows it. Nobody may hear of it before the log does: see [`Self::horizon`].
    ///
    /// # Errors
    /// It is past its duration, or the clock is too far off.
    pub fn identify(&mut self, ticket: Ticket, now: Moment) -> Result<(LocalTransactionId, bool), LocalError> {
        self.check_open(ticket, now)?;
        if let Some(open) = self.open.get_mut(&ticket) {
            if open.id.is_none() {
                self.clock.check(now, self.settings.max_clock_offset)?;
                self.last_id = LocalTransactionId { time: self.clock.read(now), node: self.node };
            }
            let id = *open.id.get_or_insert(self.last_id);
            return Ok((id, id.time < self.ids_below));
        }
        Err(Reason::Aborted.error("the transaction has ended"))
    }

    /// Claims keys for a transaction that has its id.
    ///
    /// # Errors
    /// It is past its duration.
    pub fn claim(&mut self, ticket: Ticket, now: Moment, keys: &[KeyHash]) -> Result<Claimed, LocalError> {
        self.check_open(ticket, now)?;
        self.tidy(keys.len() * TIDIED.1);
        let snapshot = self.open.get(&ticket).map_or(HybridTime::MIN, |open| open.snapshot);
        let (mut conflicts, mut new) = (Vec::new(), Vec::with_capacity(keys.len()));
        for (place, &key) in keys.iter().enumerate() {
            let claim = self.claims.get(key);
            if claim.last == ticket {
                continue;
            }
            let before = self.last_commit(claim);
            let is_unseen = |commit: &&Commit| {
                commit.at.time > snapshot && !planted(Bug::UpdateIsLost)
                    || commit.at.time == snapshot && planted(Bug::ShownWriteConflicts)
            };
            if let Some(holder) = self.open.get(&claim.last).filter(|_| !planted(Bug::SecondWriterGoesOn)) {
                conflicts.push(Conflicting { place, winner: holder.id, has_committed: false });
            } else if let Some(commit) = self.commits.get(&before).filter(is_unseen) {
                conflicts.push(Conflicting { place, winner: commit.id, has_committed: true });
            } else {
                self.claims.set(key, Claim { last: ticket, before });
                new.push(key);
            }
        }
        if let Some(open) = self.open.get_mut(&ticket) {
            open.keys.append(&mut new);
        }
        let is_checked = self.forgotten.time <= snapshot || planted(Bug::ForgottenWritesUnchecked);
        Ok(Claimed { conflicts, unchecked: (!is_checked).then_some(self.forgotten.position) })
    }

    fn last_commit(&self, claim: Claim) -> Ticket {
        if self.commits.contains_key(&claim.last) { claim.last } else { claim.before }
    }

    #[must_use]
    pub fn look_up(&self, snapshot: ReadPoint, table: TableId, key: &[u8]) -> Lookup {
        let commit = self.commits.get(&self.last_commit(self.claims.get(KeyHash::of(table, key))));
        let Some(commit) = commit else { return Lookup::Stored(self.forgotten.position.min(snapshot.position)) };
        let is_shown = commit.at.time <= snapshot.time || planted(Bug::SnapshotMoves);
        match commit.writes.get(table, key).filter(|_| is_shown && commit.at.time <= self.shown.time) {
            Some(written) => Lookup::Known(written.shown().cloned()),
            None => Lookup::Stored(commit.at.position.min(snapshot.position)),
        }
    }

    /// What tablets must have heard for a snapshot's scan of a table.
    #[must_use]
    pub fn scanned_from(&self, snapshot: ReadPoint, table: TableId) -> LogPosition {
        self.written.get(&table).copied().unwrap_or(self.forgotten.position).min(snapshot.position)
    }

    /// Ends a transaction without a commit; whether it was open.
    pub fn abort(&mut self, ticket: Ticket) -> bool {
        self.open.remove(&ticket).map(|open| self.claims.release(open.keys)).is_some()
    }

    /// The earliest time for a commit or a drop that is decided now.
    pub fn time(&mut self, now: Moment) -> HybridTime {
        self.clock.read(now)
    }

    /// The log has been given the decision on a transaction that was open just now.
    pub fn committed(&mut self, ticket: Ticket, at: ReadPoint, tables: &[TableId], writes: Writes) {
        let (id, keys) = self.open.remove(&ticket).map(|open| (open.id, open.keys)).unwrap_or_default();
        let commit = Commit { id, at, keys, writes };
        self.written.extend(tables.iter().map(|table| (*table, at.position)));
        self.commit_bytes += commit.bytes();
        self.commits.insert(ticket, commit);
        self.commit_order.push_back(ticket);
        self.decided = at;
        // The first may be of any size: it was in memory before.
        self.forget_while(|ledger, first| ledger.commit_bytes - first.bytes() > ledger.settings.recent_bytes);
    }

    /// The log has been given the drop of a table.
    pub fn dropped(&mut self, at: ReadPoint) {
        self.decided = at;
    }

    /// A commit or a drop is durable: snapshots show it from here on.
    pub fn show(&mut self, at: ReadPoint) {
        self.shown = at;
    }

    /// Time has passed, and all tablets have applied the log up to here.
    pub fn tick(&mut self, now: Moment, applied: LogPosition) {
        self.expire(now);
        let oldest = self.oldest_snapshot();
        self.forget_while(|_, first| first.at.position <= applied && first.at.time <= oldest);
        self.written.retain(|_, position| *position > self.forgotten.position);
        self.tidy(TIDIED.0);
    }

    fn forget_while(&mut self, is_over: impl Fn(&Self, &Commit) -> bool) {
        while let Some(&ticket) = self.commit_order.front()
            && self.commits.get(&ticket).is_none_or(|first| is_over(self, first))
        {
            self.commit_order.pop_front();
            if let Some(commit) = self.commits.remove(&ticket) {
                (self.forgotten, self.commit_bytes) = (commit.at, self.commit_bytes - commit.bytes());
                self.claims.release(commit.keys);
            }
        }
    }

    fn tidy(&mut self, most: usize) {
        self.claims.tidy(most, |ticket| self.open.contains_key(&ticket) || self.commits.contains_key(&ticket));
    }

    fn oldest_snapshot(&self) -> HybridTime {
        self.open.values().map(|open| open.snapshot).fold(self.shown.time, Ord::min)
    }

    /// Whether the log is to hear a horizon: something has changed since the last, or waits to age.
    #[must_use]
    pub fn is_horizon_due(&self, now: Moment, state: &State) -> bool {
        let (told, at) = self.horizon;
        let Some(since) = at.map(|at| now.running.saturating_sub(at)) else { return state.local.created > 0 };
        let has_changed = || self.last_id >= told.ended_below || self.oldest_snapshot() != told.pinned;
        since >= LOCAL_HORIZON_EVERY
            && (has_changed() || state.local.is_aging() && since >= self.settings.max_transaction_duration / 4)
    }

    /// What the log is told now. It allows every id that was given; see [`Self::allow`].
    pub fn horizon(&mut self, now: Moment) -> LocalHorizon {
        self.expire(now);
        let next = LocalTransactionId { time: self.clock.read(now), node: self.node };
        let twice = micros(self.settings.max_transaction_duration).saturating_mul(2);
        let horizon = LocalHorizon {
            ids_below: HybridTime::from_micros(next.time.micros() + micros(LOCAL_IDS_AHEAD)),
            ended_below: self.open.values().filter_map(|open| open.id).fold(next, Ord::min),
            pinned: self.oldest_snapshot(),
            aged: HybridTime::from_micros(next.time.micros().saturating_sub(twice)),
            max_versions: self.settings.max_versions,
        };
        self.horizon = (horizon, Some(now.running));
        horizon
    }

    /// A horizon is durable.
    pub fn allow(&mut self, horizon: &LocalHorizon) {
        self.ids_below = self.ids_below.max(horizon.ids_below);
    }

    /// Whether the transaction of this id is open; `None` where this owner has given none so high.
    pub fn is_open(&mut self, id: LocalTransactionId, now: Moment) -> Option<bool> {
        self.expire(now);
        (id.node < self.node || id <= self.last_id).then(|| self.open.values().any(|open| open.id == Some(id)))
    }

    /// The transaction with the oldest snapshot, if that is not of now: its id if it has one, and for how long it has been open.
    #[must_use]
    pub fn oldest_reader(&self, now: Moment) -> Option<(Option<LocalTransactionId>, Duration)> {
        let oldest =
            self.open.values().filter(|open| open.snapshot < self.shown.time).min_by_key(|open| open.snapshot)?;
        let left = oldest.deadline.saturating_sub(now.running);
        Some((oldest.id, self.settings.max_transaction_duration.saturating_sub(left)))
    }

    #[must_use]
    pub fn open_transactions(&self) -> usize {
        self.open.len()
    }

    /// How many keys and commits it has in mind.
    #[must_use]
    pub fn held(&self) -> usize {
        self.claims.len() + self.commits.len()
    }
}
