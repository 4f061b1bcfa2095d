//! The coordinator: the three state machines, and the log that they share.

use super::log::{CommitOrder, Entry, GidRules, TabletMap};
use super::parts::Unlogged;
use super::parts::copy_requests::CopyRequests;
use super::parts::replacing::ReplacementRules;
use super::pending_log::PendingLog;
use super::transactions::backpressure::{Backpressure, Laggards};
use super::transactions::deciding::Blockers;
use super::transactions::delivery::Delivery;
use super::transactions::groups::Groups;
use super::transactions::local::LocalSettings;
use super::transactions::pulling::Pullers;
use super::transactions::reading::ReadPoints;
use super::transactions::source_queries::SourceQueries;
use super::transactions::staging_limit::StagingLimit;
use super::transactions::stalls::Stalls;
use super::transactions::state::{CommitState, Refused};
use super::{Output, State};
use crate::limits::{APPLY_WINDOW, BUILT_IN_BATCH_INTERVAL, TRANSACTIONS_HELD};
use crate::record::codec::CodecError;
use crate::record::{Epoch, LogPosition, SourceTabletId, TableId, TableSchema};
use std::collections::VecDeque;
use std::time::Duration;

/// The coordinator's settings.
#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Settings {
    /// How transactions are decided.
    pub commit_order: CommitOrder,
    /// What the configuration declares about gids.
    pub gids: GidRules,
    /// How long the parts of a marked transaction usually take at most, if configured.
    pub parts_within: Option<Duration>,
    /// See [`Coordinator::discovery_interval`].
    pub discovery_interval: Option<Duration>,
    /// The interval of the pullers' [`crate::flow::Pace`].
    pub batch_interval: Duration,
    /// `false` only in `untorn demo --without-gate`, where the first Applying record opens the
    /// gate.
    pub gate: bool,
    /// The maximum number of decisions in flight to one replica tablet. Further decisions wait in
    /// the state.
    pub apply_window: usize,
    /// The number of transactions in memory above which streams that run ahead must pause.
    pub max_transactions: usize,
    /// The staged bytes above which the streams pause that nothing waits for.
    pub staging_limit: Option<u64>,
    /// Whether clients read the replica directly and see every row in it, as with a PostgreSQL
    /// server. In that case a stream's part of a table cannot be hidden.
    pub read_directly: bool,
    /// Whether the rows of such a replica should record their source server. A change takes effect
    /// with the next rebuild.
    pub source_column: bool,
    /// Whether readers stay at the last consistent point while a copy is needed to reach the next
    /// one. Otherwise they see new transactions, possibly incomplete, and wait only for a stream to
    /// pass the alteration of a table.
    pub holds: bool,
    /// Whether the replica's schema follows the sources'.
    pub follows_schema: bool,
    /// Whether the replica can give a new column its values range by range.
    pub backfills: bool,
    /// Whether no source is configured, here or in another process. A log that once had a source
    /// keeps its commit order.
    pub is_without_source: bool,
    /// The source servers that an operator has asked to remove. `None` allows any server's removal.
    pub removable: Option<Vec<String>>,
    /// The log's location, for messages; empty if it has none.
    pub data_dir: String,
    /// The path of the configuration file, for the commands suggested in messages.
    pub config_file: Option<String>,
    pub local: LocalSettings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            commit_order: CommitOrder::CommonClock,
            gids: GidRules::default(),
            parts_within: None,
            discovery_interval: None,
            batch_interval: BUILT_IN_BATCH_INTERVAL,
            gate: true,
            apply_window: APPLY_WINDOW,
            max_transactions: TRANSACTIONS_HELD,
            staging_limit: None,
            read_directly: false,
            source_column: false,
            holds: true,
            follows_schema: false,
            backfills: false,
            is_without_source: false,
            removable: None,
            data_dir: String::new(),
            config_file: None,
            local: LocalSettings::default(),
        }
    }
}

/// The transaction leader's state machine. Inputs are `handle_*`, outputs are `poll_*`, and time is
/// an argument. The applier
///
/// 1. restores it: [`Coordinator::restore`], [`Coordinator::handle_replayed`] for each entry after
///    the snapshot, then [`Coordinator::handle_opened`];
/// 2. feeds it inputs; those that return a [`super::Promise`] get their response once
///    [`Coordinator::durable`] has reached the promised position;
/// 3. appends what [`Coordinator::poll_entry`] yields, one entry at a time and in order, and
///    reports each with [`Coordinator::handle_durable`]; after a failed append (conflict, fenced)
///    the machine must be discarded;
/// 4. drains [`Coordinator::poll_output`] after every input.
///
/// The state runs ahead of the log by the entries in flight, so an input is evaluated against all
/// earlier inputs. Outputs and responses are delayed until the entry that they depend on is
/// durable.
#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Coordinator {
    pub(super) settings: Settings,
    /// The state, and the entries that have yet to be appended. The fields below are not logged.
    pub(super) log: PendingLog,
    /// Outputs waiting to be polled.
    pub(super) outputs: VecDeque<Output>,
    pub(super) delivery: Delivery,
    pub(super) read_points: ReadPoints,
    pub(super) queries: SourceQueries,
    pub(super) pullers: Pullers,
    pub(super) blockers: Blockers,
    pub(super) groups: Groups,
    pub(super) stalls: Stalls,
    pub(super) backpressure: Backpressure,
    pub(super) staging: StagingLimit,
    pub(super) parts: Unlogged,
}

impl Coordinator {
    /// Restores the machine from a snapshot, or creates an empty one.
    ///
    /// # Errors
    /// The snapshot is corrupt or newer than this build.
    pub fn restore(
        settings: Settings,
        snapshot: Option<(LogPosition, &[u8])>,
    ) -> Result<Self, CodecError> {
        let state = match snapshot {
            Some((position, bytes)) => State::restore(position, bytes)?,
            None => State::default(),
        };
        Ok(Self {
            delivery: Delivery::new(settings.apply_window),
            backpressure: Backpressure::new(settings.max_transactions),
            staging: StagingLimit::default(),
            log: PendingLog::new(state, &settings),
            settings,
            outputs: VecDeque::new(),
            read_points: ReadPoints::default(),
            queries: SourceQueries::default(),
            pullers: Pullers::default(),
            blockers: Blockers::default(),
            groups: Groups::default(),
            stalls: Stalls::default(),
            parts: Unlogged::default(),
        })
    }

    /// Replays the next entry of the log.
    ///
    /// # Errors
    /// The entry does not have the next position.
    pub fn handle_replayed(&mut self, entry: &Entry) -> Result<(), CodecError> {
        self.log.replay(entry)
    }

    /// Records that the entry at this position is durable.
    pub fn handle_durable(&mut self, position: LogPosition) {
        self.log.handle_durable(position);
        self.read_points.handle_durable(position);
    }

    /// Returns the next entry to append, if any. Entries are yielded in order.
    pub fn poll_entry(&mut self) -> Option<Entry> {
        self.log.poll_entry()
    }

    /// Returns the next action, if any: queued outputs first, then decisions, then queries.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.delivery.deliver_next(&self.log, &mut self.outputs);
        }
        self.outputs.pop_front().or_else(|| self.queries.next_query(&mut self.log))
    }

    /// If the stream must pause because it is too far ahead, returns what it is waiting for: a
    /// replica tablet that accepts no decisions, or a lagging stream.
    #[must_use]
    pub fn must_pause(&self, stream: SourceTabletId) -> Option<&str> {
        let laggards =
            Laggards { state: self.commits(), delivery: &self.delivery, queries: &self.queries };
        let for_memory = self.backpressure.must_pause(laggards, stream);
        for_memory.or_else(|| self.staging.must_pause(self.state(), stream))
    }

    /// Returns the position up to which the log is durable.
    #[must_use]
    pub fn durable(&self) -> LogPosition {
        self.log.durable()
    }

    /// Closes the open entry, and returns the last entry's position and the encoded state at that
    /// position. The result is a valid snapshot once that position is durable.
    pub fn snapshot(&mut self) -> Result<(LogPosition, Vec<u8>), CodecError> {
        self.log.close_entry();
        Ok((self.state().commits.position, self.state().snapshot()?))
    }

    /// Returns the state, which runs ahead of the log by the entries in flight.
    #[must_use]
    pub fn state(&self) -> &State {
        self.log.state()
    }

    #[must_use]
    pub fn map(&self) -> &TabletMap {
        &self.state().commits.map
    }

    /// Returns the tables whose schemas changed since the last call (all tables on the first call),
    /// each with every version of its schema. The current version is last. Changes during a hold
    /// are returned after it.
    pub fn take_changed_schemas(&mut self) -> Vec<(TableId, Vec<TableSchema>)> {
        let is_held = self
            .state()
            .parts
            .holds
            .current()
            .or(self.state().parts.holds.at(self.durable()))
            .is_some();

        // The first call returns the schemas even during a hold, because the caller has none yet.
        if is_held && self.log.agenda().were_tables_taken() {
            return Vec::new();
        }
        let changed = self.log.agenda().take_changed_tables();
        let state = self.state();
        let changed = changed.unwrap_or_else(|| state.tables.all().collect());
        changed.into_iter().map(|table| (table, state.tables.schemas(table))).collect()
    }

    /// Whether the table no longer exists for readers. Always `false` for a replica that is read
    /// directly.
    #[must_use]
    pub fn is_dropped(&self, table: TableId) -> bool {
        let position = self
            .state()
            .parts
            .holds
            .current()
            .map_or(self.state().commits.position, |hold| hold.at);
        !self.settings.read_directly
            && self
                .state()
                .parts
                .removals
                .dropped
                .get(&table)
                .is_some_and(|(at, _)| *at <= position)
    }

    pub(super) fn commits(&self) -> &CommitState {
        self.log.commits()
    }

    /// Refuses any puller but the last one that has opened the stream (rule "fencing").
    pub(super) fn check_puller(
        &self,
        stream: SourceTabletId,
        puller: Epoch,
    ) -> Result<(), Refused> {
        let record = self.state().commits.active_stream(stream)?;
        if record.puller == puller { Ok(()) } else { Err(Refused::Fenced { held: record.puller }) }
    }

    pub(super) fn replacement_rules(&self) -> ReplacementRules<'_> {
        ReplacementRules { state: self.state(), read_directly: self.settings.read_directly }
    }

    pub(super) fn copy_requests(&mut self) -> CopyRequests<'_> {
        CopyRequests { log: &mut self.log, read_directly: self.settings.read_directly }
    }
}
