//! The state machine: it consumes inputs, and produces log entries and outputs.
//! `coordinator/mod.rs` describes the protocol.
//!
//! | subject | files |
//! |---|---|
//! | opening the log; periodic work | `opening`, `ticking` |
//! | pullers and their reports | `pulling` |
//! | decisions and safe time | `deciding`, `time_order`, `promoting` |
//! | what is visible to readers | `reading`, `source_positions` |
//! | marked transactions | `groups`, `marked_parts` |
//! | delivering decisions to the replica tablets | `delivery`, `joint_commits` |
//! | tables, as streams and publications describe them | `tables`, `publication`, `rewrites` |
//! | copies | `copying`, `copy_requests`, `copy_reasons`, `recopying` |
//! | tables that several servers share | `replacing`, `upserts`, `key_copies`, `dropping` |
//! | changes of columns that need no copy | `binding`, `column_changes`, `kept_bindings` |
//! | names that pass between columns | `attribution`, `reused_names`, `lagging_names` |
//! | other changes that need no copy | `renaming`, `relabeling`, `rekeying` |
//! | tables that a cluster distributes over its nodes | `distributed` |
//! | streams that join and leave; changes that a source cannot send | `joining`, `omitted_changes` |
//! | holds and rebuilds; removed servers | `holding`, `schema_hold`; `removing` |
//! | CDC services | `notices`, `generations`, `skipping` |
//! | local tables | `local` |
//! | queries to the source servers | `source_queries` |
//! | problems that outlive a restart | `incidents` |
//! | which streams must pause; discovery after an outage | `backpressure`; `backlog` |
//! | a consistent point to restore the source servers to | `backup_cut` |
//! | why something waits; looking up transactions by name | `explain`, `status`; `naming` |
//! | what must hold after every input | `invariants` |
//! | the log's next entries | `pending_log` |
//! | actions for the applier, and responses that wait for the log | `output` |

mod attribution;
mod backlog;
mod backpressure;
mod backup_cut;
mod binding;
mod column_changes;
mod copy_reasons;
mod copy_requests;
mod copying;
mod deciding;
mod delivery;
mod distributed;
mod dropping;
mod explain;
mod generations;
mod groups;
mod holding;
mod incidents;
pub mod invariants;
mod joining;
mod joint_commits;
mod kept_bindings;
mod key_copies;
mod lagging_names;
mod local;
mod marked_parts;
mod naming;
mod notices;
mod omitted_changes;
mod opening;
mod output;
mod pending_log;
mod promoting;
mod publication;
mod pulling;
mod reading;
mod recopying;
mod rekeying;
mod relabeling;
mod removing;
mod renaming;
mod replacing;
mod reused_names;
mod rewrites;
mod schema_hold;
mod skipping;
mod source_positions;
mod source_queries;
mod staging_limit;
mod status;
mod tables;
mod ticking;
mod time_order;
mod upserts;

pub use backup_cut::{CutBounds, StreamCut};
pub use explain::{Cause, InvolvedView, TransactionView, Wait};
pub use local::{CreateTableError, LocalSettings};
pub use notices::{NewTablets, Notice, NoticeResult, StreamLifecycle, StreamTerms, Subscription};
pub use opening::ConfigMismatch;
pub use output::{OpenBranchView, Output, Promise, StreamOpening};
pub use publication::PullerTables;
pub use recopying::RecopyError;
pub use rewrites::{Rewrite, RewriteNote};
pub use skipping::{SkipResult, dispute_remedies};
pub use source_positions::SourcePositions;
pub use status::{CountsView, StreamView};

use crate::coordinator::log::{CommitOrder, Entry, TabletMap};
use crate::coordinator::state::{Refused, State};
use crate::limits::{APPLY_WINDOW, TRANSACTIONS_HELD};
use crate::record::codec::CodecError;
use crate::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId, TableId, TableSchema};
use backpressure::{Backpressure, Laggards};
use copy_requests::CopyRequests;
use deciding::Blockers;
use delivery::Delivery;
use groups::Groups;
use pending_log::PendingLog;
use pulling::Pullers;
use reading::ReadPoints;
use replacing::ReplacementRules;
use schema_hold::SchemaHold;
use source_queries::SourceQueries;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The coordinator's settings.
#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Settings {
    /// How transactions are decided.
    pub commit_order: CommitOrder,
    /// The maximum difference between the source servers' clocks, in microseconds. Needed to
    /// distinguish uses of the same gid.
    pub clock_skew_micros: u64,
    /// How long to wait for the parts of a marked transaction, if configured.
    pub parts_within: Option<Duration>,
    /// See [`Coordinator::discovery_interval`].
    pub discovery_interval: Option<Duration>,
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
    /// one. Otherwise they see new transactions, possibly incomplete.
    pub holds: bool,
    /// Whether the replica's schema follows the sources'.
    pub follows_schema: bool,
    /// Whether no source is configured, here or in another process. A log that once had a source
    /// keeps its commit order.
    pub is_without_source: bool,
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
            clock_skew_micros: 500_000,
            parts_within: None,
            discovery_interval: None,
            gate: true,
            apply_window: APPLY_WINDOW,
            max_transactions: TRANSACTIONS_HELD,
            staging_limit: None,
            read_directly: false,
            source_column: false,
            holds: true,
            follows_schema: false,
            is_without_source: false,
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
/// 2. feeds it inputs; those that return a [`Promise`] get their response once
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
    settings: Settings,
    /// The state, and the entries that have yet to be appended. The fields below are not logged.
    log: PendingLog,
    /// Outputs waiting to be polled.
    outputs: VecDeque<Output>,
    delivery: Delivery,
    read_points: ReadPoints,
    queries: SourceQueries,
    pullers: Pullers,
    blockers: Blockers,
    groups: Groups,
    backpressure: Backpressure,
    staging: staging_limit::StagingLimit,
    schema_hold: SchemaHold,
    departures: dropping::Departures,
    /// When streams recently truncated tables that they do not share.
    truncated_at: BTreeMap<(SourceTabletId, String), HybridTime>,
    /// How often each stream has had to describe its tables again; see [`Self::lost_bindings`].
    lost_bindings: BTreeMap<SourceTabletId, u64>,
    /// For each part, a position that its server had flushed before the part's copy began.
    copies_begin_after: BTreeMap<(SourceTabletId, String), OpId>,
    copy_reasons: copy_reasons::CopyReasons,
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
            staging: staging_limit::StagingLimit::default(),
            log: PendingLog::new(state, &settings),
            settings,
            outputs: VecDeque::new(),
            read_points: ReadPoints::default(),
            queries: SourceQueries::default(),
            pullers: Pullers::default(),
            blockers: Blockers::default(),
            groups: Groups::default(),
            schema_hold: SchemaHold::default(),
            departures: dropping::Departures::default(),
            truncated_at: BTreeMap::new(),
            lost_bindings: BTreeMap::new(),
            copies_begin_after: BTreeMap::new(),
            copy_reasons: copy_reasons::CopyReasons::default(),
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
            Laggards { state: self.state(), delivery: &self.delivery, queries: &self.queries };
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
        Ok((self.state().position, self.state().snapshot()?))
    }

    /// Returns the state, which runs ahead of the log by the entries in flight.
    #[must_use]
    pub fn state(&self) -> &State {
        self.log.state()
    }

    #[must_use]
    pub fn map(&self) -> &TabletMap {
        &self.state().map
    }

    /// Returns the tables whose schemas changed since the last call (all tables on the first call),
    /// each with every version of its schema. The current version is last. Changes during a hold
    /// are returned after it.
    pub fn take_changed_schemas(&mut self) -> Vec<(TableId, Vec<TableSchema>)> {
        let is_held =
            self.state().holds.current().or(self.state().holds.at(self.durable())).is_some();

        // The first call returns the schemas even during a hold, because the caller has none yet.
        if is_held && self.log.agenda().were_tables_taken() {
            return Vec::new();
        }
        let changed = self.log.agenda().take_changed_tables();
        let state = self.state();
        let changed = changed.unwrap_or_else(|| state.tables.all().collect());
        changed.into_iter().map(|table| (table, state.bound_schemas(table))).collect()
    }

    /// Whether the table no longer exists for readers. Always `false` for a replica that is read
    /// directly.
    #[must_use]
    pub fn is_dropped(&self, table: TableId) -> bool {
        let position = self.state().holds.current().map_or(self.state().position, |hold| hold.at);
        !self.settings.read_directly
            && self.state().removals.dropped.get(&table).is_some_and(|(at, _)| *at <= position)
    }

    /// Refuses any puller but the last one that has opened the stream (rule "fencing").
    fn check_puller(&self, stream: SourceTabletId, puller: Epoch) -> Result<(), Refused> {
        let record = self.state().active_stream(stream)?;
        if record.puller == puller { Ok(()) } else { Err(Refused::Fenced { held: record.puller }) }
    }

    fn replacement_rules(&self) -> ReplacementRules<'_> {
        ReplacementRules { state: self.state(), read_directly: self.settings.read_directly }
    }

    fn copy_requests(&mut self) -> CopyRequests<'_> {
        CopyRequests { log: &mut self.log, read_directly: self.settings.read_directly }
    }
}
