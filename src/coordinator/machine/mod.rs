//! The machine: inputs in, entries and outputs out. `coordinator/mod.rs` has the protocol.
//!
//! | what | files |
//! |---|---|
//! | taking the log; what time sets off | `opening`, `ticking` |
//! | what pullers report, and who pulls | `pulling` |
//! | decisions, safe time, and what readers may see | `deciding`, `reading`, `source_positions` |
//! | marked transactions: who is decided together, and when a part is given up | `groups`, `marked_parts` |
//! | decisions on their way to the replica tablets | `applying`, `releases` |
//! | tables and their copies | `tables`, `copying`, `copy_requests`, `replacing`, `recopying` |
//! | tables that a cluster spreads over its nodes | `distributed` |
//! | streams that join and leave; changes that a source cannot send | `joining`, `left_out` |
//! | CDC services: new tablets, copies at one time, transactions that are given up | `notices`, `generations`, `giving_up` |
//! | tables of one's own | `local` |
//! | questions to the source's servers | `questions` |
//! | problems that outlive a restart | `incidents` |
//! | who must pause | `backpressure` |
//! | one moment to restore the source servers to | `backup_cut` |
//! | why something waits; which transactions a name means | `explain`, `naming` |
//! | what must hold after every input | `invariants` |
//! | the log's next entries | `pending_log` |
//! | what the runtime is to do, and answers that wait for the log | `output` |

mod applying;
mod backpressure;
mod backup_cut;
mod copy_requests;
mod copying;
mod deciding;
mod distributed;
mod explain;
mod generations;
mod giving_up;
mod groups;
mod incidents;
pub mod invariants;
mod joining;
mod left_out;
mod local;
mod marked_parts;
mod naming;
mod notices;
mod opening;
mod output;
mod pending_log;
mod pulling;
mod questions;
mod reading;
mod recopying;
mod releases;
mod replacing;
mod source_positions;
mod tables;
mod ticking;

pub use backup_cut::{CutBounds, StreamCut};
pub use explain::{Cause, CountsView, InvolvedView, StreamView, TransactionView, Wait};
pub use giving_up::{GivenUp, ways_on};
pub use local::{LocalSettings, NotCreated};
pub use notices::{NewTablets, Noted, Notice, StreamPhase, Subscription, Terms};
pub use output::{OpenBranchView, Output, Promise, StreamOpening};
pub use source_positions::SourcePositions;

use crate::coordinator::log::{CommitOrder, Entry, TabletMap};
use crate::coordinator::state::{Refused, State};
use crate::limits::{APPLY_WINDOW, TRANSACTIONS_HELD};
use crate::record::codec::CodecError;
use crate::record::{Epoch, LogPosition, SourceTabletId, TableId, TableSchema};
use applying::Delivery;
use backpressure::{Backpressure, Laggards};
use copy_requests::CopyRequests;
use deciding::Blockers;
use groups::Groups;
use pending_log::PendingLog;
use pulling::Pullers;
use questions::Questions;
use reading::ReadPoints;
use replacing::Replacing;
use std::collections::VecDeque;
use std::time::Duration;

/// How the coordinator is set up.
#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Settings {
    /// How transactions are decided.
    pub commit_order: CommitOrder,
    /// How far the source servers' clocks may differ, in microseconds (told-apart reuse of gids needs it).
    pub clock_skew_micros: u64,
    /// How long a part of a marked transaction may take, if the configuration says it.
    pub parts_within: Option<Duration>,
    /// `false` only in `untorn demo --without-gate`: then the first Applying record opens the gate.
    pub gate: bool,
    /// Decisions on their way to one replica tablet at once. Others wait in the fold.
    pub apply_window: usize,
    /// Transactions held beyond which streams that run ahead are to pause.
    pub transactions_held: usize,
    /// Whether people read the replica by themselves, and everything that is there: a PostgreSQL server. Then a stream's part
    /// of a table is hidden from nobody, and told from other streams' parts by nobody.
    pub read_directly: bool,
    /// No source is configured, here or elsewhere: a log that has had one decides as before.
    pub is_without_source: bool,
    /// Where the log is kept, for people; empty where nowhere.
    pub data_dir: String,
    /// The path of its configuration, for the commands that it prints.
    pub config_file: Option<String>,
    pub local: LocalSettings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            commit_order: CommitOrder::CommonClock,
            clock_skew_micros: 500_000,
            parts_within: None,
            gate: true,
            apply_window: APPLY_WINDOW,
            transactions_held: TRANSACTIONS_HELD,
            read_directly: false,
            is_without_source: false,
            data_dir: String::new(),
            config_file: None,
            local: LocalSettings::default(),
        }
    }
}

/// The transaction leader's machine. Inputs are `handle_*`, outputs `poll_*`, and time is an argument. The runtime
///
/// 1. restores it: [`Coordinator::restore`], [`Coordinator::handle_replayed`] for each entry after the snapshot, then
///    [`Coordinator::handle_opened`];
/// 2. feeds inputs; those which return a [`Promise`] are answered once [`Coordinator::durable`] has reached it;
/// 3. appends what [`Coordinator::poll_entry`] yields, one entry at a time and in order, and reports each by
///    [`Coordinator::handle_durable`]; an append that did not happen (conflict, fenced) ends this machine's life;
/// 4. drains [`Coordinator::poll_output`] after every input.
///
/// Its state runs ahead of the log by the entries that are on their way: an input is judged by everything that was said
/// before it. What leaves the machine is held back until the entry that it rests on is durable.
#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Coordinator {
    settings: Settings,
    log: PendingLog,
    /// What is to be yielded next, one by one.
    outputs: VecDeque<Output>,
    delivery: Delivery,
    read_points: ReadPoints,
    questions: Questions,
    pullers: Pullers,
    blockers: Blockers,
    groups: Groups,
    backpressure: Backpressure,
}

impl Coordinator {
    /// From a snapshot's bytes, or empty.
    ///
    /// # Errors
    /// The snapshot is damaged or newer than this build.
    pub fn restore(settings: Settings, snapshot: Option<(LogPosition, &[u8])>) -> Result<Self, CodecError> {
        let state =
            snapshot.map_or_else(|| Ok(State::default()), |(position, bytes)| State::restore(position, bytes))?;
        Ok(Self {
            delivery: Delivery::new(settings.apply_window),
            backpressure: Backpressure::new(settings.transactions_held),
            settings,
            log: PendingLog::new(state),
            outputs: VecDeque::new(),
            read_points: ReadPoints::default(),
            questions: Questions::default(),
            pullers: Pullers::default(),
            blockers: Blockers::default(),
            groups: Groups::default(),
        })
    }

    /// Folds one entry of the log, in order.
    ///
    /// # Errors
    /// The entry does not follow.
    pub fn handle_replayed(&mut self, entry: &Entry) -> Result<(), CodecError> {
        self.log.replay(entry)
    }

    /// The entry at this position is durable.
    pub fn handle_durable(&mut self, position: LogPosition) {
        self.log.handle_durable(position);
        self.read_points.handle_durable(position);
    }

    /// The next entry to append, if there is one. Everything before it was yielded earlier.
    pub fn poll_entry(&mut self) -> Option<Entry> {
        self.log.poll_entry()
    }

    /// The next thing to do, if there is one: what was asked for before, then decisions, then questions.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.delivery.next_decided(&self.log, &mut self.outputs);
        }
        self.outputs.pop_front().or_else(|| self.questions.next_question(&mut self.log))
    }

    /// What a stream is to pause for, because it runs too far ahead: a replica tablet that takes no decisions, or a stream
    /// that is behind.
    #[must_use]
    pub fn must_pause(&self, stream: SourceTabletId) -> Option<&str> {
        let laggards = Laggards { state: self.state(), delivery: &self.delivery, questions: &self.questions };
        self.backpressure.must_pause(laggards, stream)
    }

    /// Everything up to here is durable.
    #[must_use]
    pub fn durable(&self) -> LogPosition {
        self.log.durable()
    }

    /// The fold's state as of the last entry that was yielded or closed by this call, and that position: a snapshot once it
    /// is durable.
    ///
    /// # Errors
    /// See [`crate::record::codec::encode`].
    pub fn snapshot(&mut self) -> Result<(LogPosition, Vec<u8>), CodecError> {
        self.log.seal();
        Ok((self.state().position, self.state().snapshot()?))
    }

    /// The fold's state, which runs ahead of the log by what is on its way.
    #[must_use]
    pub fn state(&self) -> &State {
        self.log.state()
    }

    #[must_use]
    pub fn map(&self) -> &TabletMap {
        &self.state().map
    }

    /// The tables whose shapes changed since this was last called, at first all, each with every version of its shape; the last is
    /// how it is now.
    pub fn take_reshaped(&mut self) -> Vec<(TableId, Vec<TableSchema>)> {
        let reshaped = self.log.agenda().take_reshaped();
        let state = self.state();
        let reshaped = reshaped.unwrap_or_else(|| state.tables.all().collect());
        reshaped.into_iter().map(|table| (table, state.tables.schemas(table))).collect()
    }

    fn check_puller(&self, stream: SourceTabletId, puller: Epoch) -> Result<(), Refused> {
        let record = self.state().taking_part(stream)?;
        if record.puller == puller { Ok(()) } else { Err(Refused::Fenced { held: record.puller }) }
    }

    fn replacing(&self) -> Replacing<'_> {
        Replacing { state: self.state(), read_directly: self.settings.read_directly }
    }

    fn copy_requests(&mut self) -> CopyRequests<'_> {
        CopyRequests { log: &mut self.log, read_directly: self.settings.read_directly }
    }
}
