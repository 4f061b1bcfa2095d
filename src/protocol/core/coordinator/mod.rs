//! The transaction leader's protocol, as a state machine without I/O: it receives facts, and
//! returns what must be made durable and what must be done. It has no clock, tasks or randomness;
//! the same inputs give the same outputs.
//!
//! It consists of three state machines over one log (`log/`), each with its own state and
//! directory:
//!
//! | machine | decides | state |
//! |---|---|---|
//! | `transactions/` | when a transaction commits, and how far the replica is complete | [`CommitState`] |
//! | `parts/` | when a copy starts and becomes visible, when readers are held, who has joined | [`PartState`] |
//! | `tables/` | whether a migration keeps, alters or copies a table | [`Tables`] |
//!
//! Inputs and queries are methods of [`Coordinator`], with one file per subject. Only
//! `pending_log.rs` changes the state, by adding items to the log. `released/` reads the formats of
//! earlier versions.
//!
//! # The problem
//!
//! A source transaction wrote to several source tablets. Each sends its own ordered stream, and the
//! streams run at their own pace. The replica must make the transaction visible atomically or not
//! at all, whichever process crashes.
//!
//! # The protocol
//!
//! **Facts first.** A puller stores a run of its stream's writes at the replica tablets as
//! provisional records, waits until they are durable, and only then reports the run's facts: which
//! branches wrote how many records to which replica tablets, and which Applying, Commit and Aborted
//! records arrived ([`Report`]). The facts and the stream's new checkpoint go into the transaction
//! log in one entry. So everything that the log records as received can be applied.
//!
//! **The gate** ([`Missing`]) opens when the transaction's Commit record is known and every
//! involved source tablet has reported its Applying record with the right count. If the source has
//! a common clock, the Commit record lists the involved tablets; PostgreSQL servers do not know of
//! each other, so for them the list is discovered (`transactions/state/discovery.rs`). The machine
//! then appends the **decision**. That append is the commit: nothing else makes a write visible,
//! and the first decision for a transaction is final.
//!
//! **Apply.** Every replica tablet receives the decisions in log order and turns provisional
//! records into versions. This is idempotent, so after a crash it is simply repeated. A reader
//! fixes a log position before it reads the first tablet, and each tablet waits until it has
//! received the log up to that position; so a reader sees the same decisions at every tablet.
//!
//! **Joint commits.** A replica tablet that consists of several servers makes new decisions visible
//! on all of them together: all prepare, a `Released` entry records the decision, all commit
//! (`transactions/joint_commits.rs`).
//!
//! A tablet that stalls or rejects a decision blocks only itself and its readers
//! ([`Coordinator::must_stop`] identifies the streams that carried what it rejects). When too many
//! transactions are held in memory, streams that run ahead are asked to pause, but never a stream
//! that something waits for ([`Coordinator::must_pause`]).
//!
//! **Eviction.** Once all tablets that a transaction wrote to have durably applied it, and every
//! stream that carried it has acknowledged it to its source, none of its records can arrive again,
//! and the transaction is evicted ([`State`] stays proportional to the outstanding work).
//!
//! # States
//!
//! | [`TransactionStatus`] | set by | waits for |
//! |---|---|---|
//! | `CREATED` | a Created record or a first write | an Applying or Commit record |
//! | `PENDING` | a Pending record | the same |
//! | `WAITING_TO_COMMIT` | the first Applying or Commit record | its gate, and its cut if any |
//! | `COMMITTED` | the decision | the replica tablets |
//! | `APPLIED` | the last tablet to apply it durably | acknowledgement to the source, then eviction |
//! | `ABORTED` | the decision to abort, as reported by the source | the same |
//!
//! # Order
//!
//! With a common clock ([`CommitOrder::CommonClock`]) a transaction is decided when its gate opens,
//! at the source's commit time, and readers at **safe time** see a prefix of the source's history:
//! safe time is the smallest SafeTime of all streams, and stays before every undecided commit.
//! For a replica that keeps no row versions, the decisions themselves follow safe time
//! (`transactions/time_order.rs`).
//!
//! Without one, [`CommitOrder::Ordered`] decides the largest consistent **cut**. In a stream, a
//! transaction spans from its PREPARE to its COMMIT PREPARED. Each stream queues these events
//! ([`CutEvent`]): a PREPARE at the front is passed unconditionally; a commit at the front is
//! passed when its transaction is decided, which may happen once its gate is open and all its
//! PREPAREs are passed. An application that prepares every branch before committing any cannot
//! create a cycle of such waits (ordering by the real time of each first commit satisfies all of
//! them), so passing greedily reaches the largest cut, and the order of the decisions preserves the
//! order within every stream. [`CommitOrder::Atomic`] decides as soon as the gate opens; a
//! transaction then waits only for earlier ones that wrote one of its keys.
//!
//! One branch may end with an ordinary COMMIT, as on the Citus node where the transaction began.
//! Both of its events are at that position. It is the transaction's first commit, so it cannot
//! close a cycle either.
//!
//! # Markers
//!
//! An application without two-phase commit marks each single-server transaction as a part of a
//! larger one. A part waits until all parts have arrived (`transactions/state/markers.rs`) or been
//! abandoned (`transactions/marked_parts.rs`). Transactions that then wait for each other are
//! committed by one decision, and applied as one transaction (`transactions/groups.rs`, and
//! `transactions/cuts.rs` in stream order).
//!
//! # Guesses
//!
//! Most gids do not prove which branches belong together. Such a transaction waits for the outcome
//! of every branch (`transactions/state/guesses.rs`), and is decided together with all that may
//! have another of its branches (`transactions/cuts.rs`). If the waiting transactions fill the
//! memory, they are decided while readers are held (`transactions/stalls.rs`).
//!
//! # Copies, and streams that join and leave
//!
//! Tables are copied and recopied while replication continues: `parts/state/copies.rs` has the rule
//! and its reasons. A stream that the log does not know **joins**: its tables are copied and its
//! stream is pulled, with nothing of it visible; then discovery rounds include its server, and a
//! start fence is taken for it; once the fence is passed and everything that any stream had carried
//! by then is decided, all of its tables become visible in one entry, at a recorded time after safe
//! time ([`Joining`]). If a transaction was decided without its branch on that server, because it
//! committed before rounds included the server, that branch has ended before this entry: a reader
//! who sees one half also sees the other. A stream that is no longer in the configuration
//! **leaves**; see `parts/state/removal.rs`. While a decided transaction may be incomplete without
//! a copy, readers are **held** at the last consistent point (`parts/state/hold.rs`).
//!
//! With a common clock all tablets are copied as of one source time, and their streams join
//! together ([`Generation`]). A tablet that the service announces is **adopted**: it holds back
//! safe time from that entry on, which precedes the Split record that retires its parent. Records
//! that contradict each other are corrected or skipped ([`Disputes`]).
//!
//! # Local tables
//!
//! A local transaction belongs to no stream and has no gate: the leader has seen its provisional
//! records become durable, and appends its decision (`transactions/local.rs`). Apply and recovery
//! work as for any other transaction. [`crate::local`] covers the steps before the decision.
//!
//! # Recovery
//!
//! The state is rebuilt by replaying the log: [`State`] contains what the log records and nothing
//! else, and changes only by applying items. A live machine applies an item as soon as it produces
//! it, so it runs ahead of the log by the entries in flight, and every response carries the
//! position that must be durable first ([`Promise`]; the machine delays outputs itself). If an
//! append fails, the machine is discarded and the next one replays what is in the log. Therefore:
//!
//! - after a crash before the facts are durable, the stream still has its old checkpoint, the run
//!   is read again, and the tablets use their watermarks to skip what they already have;
//! - after a crash between the facts and the decision, replay leaves the transaction open, and its
//!   gate is checked again;
//! - after a crash between the decision and the end of its apply, the decision is still in the work
//!   queue, where it stays until the log records that every tablet has applied it; the whole queue
//!   is delivered again;
//! - after a later crash, the transaction waits to be evicted, and eviction is part of replay.
//!
//! # Invariants
//!
//! I1 to I9 in [`invariants`], one function each. The expensive ones run in tests and in the
//! simulator.

pub mod invariants;
mod log;
mod machine;
mod opening;
mod output;
mod parts;
mod pending_log;
mod released;
mod state;
mod status;
mod tables;
mod ticking;
mod transactions;

pub use log::*;
pub use machine::{Coordinator, Settings};
pub use opening::ConfigMismatch;
pub use output::{OpenBranchView, Output, Promise, StreamOpening};
pub use parts::notices::{
    NewTablets, Notice, NoticeResult, StreamLifecycle, StreamTerms, Subscription,
};
pub use parts::omitted_changes::MissingRow;
pub use parts::publication::PullerTables;
pub use parts::recopying::RecopyError;
pub use parts::rewrites::{Rewrite, RewriteNote};
pub use parts::state::{
    Absence, Hold, Holds, PartState, Removals, TableCopy, TableEvent, TableIncident, TableIncidents,
};
pub use released::{ReleasedItem, SNAPSHOT_VERSION};
pub use state::State;
pub use status::{CountsView, StreamView};
pub use tables::*;
pub use transactions::backup_cut::{CutBounds, CutObstacle, StreamCut};
pub use transactions::explain::{Cause, InvolvedView, TransactionView, Wait};
pub use transactions::local::{CreateTableError, LocalSettings};
pub use transactions::skipping::{SkipResult, dispute_remedies};
pub use transactions::source_positions::SourcePositions;
pub use transactions::state::{
    Applied, Branch, BranchExtra, CommitRecord, CommitState, CutEvent, Decided, Decision, Disputes,
    ForeignSlot, Generation, Guess, HoldChange, Incidents, Joining, LocalOutcome, LocalState,
    Marked, MarkedPart, MarkerError, Missing, PartialTransactions, ReadPoint, Refused, StartPhase,
    StreamRecord, TableSwitch, Transaction, TransactionStatus, Transactions, Work,
};
