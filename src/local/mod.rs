//! Tables of one's own: who may write what, and what a value is. Pure. `applier/local/` runs it.
//!
//! # The protocol
//!
//! The owner of the log gives snapshots, ids and decisions. All that it knows of open transactions is in its memory, in the
//! [`Ledger`], and dies with it.
//!
//! | step | what happens | barriers |
//! |---|---|---|
//! | begin | The snapshot is the time of the last local commit that is durable, and the safe point for replicated tables. | |
//! | write | The key is **claimed** in the ledger. The row stays with the transaction ([`Writes`]). | |
//! | read | Its own writes, then what the ledger remembers, then the key's tablet. | |
//! | commit | All tablets store the writes as provisional records, | one, shared |
//! | | then one entry of the log names them. **That is the commit**, and the client is answered. | one, shared |
//! | after | Apply makes versions, as of every transaction. | |
//!
//! **The first to write wins.** A claim fails when an open transaction holds the key, or one that committed above the snapshot. So
//! nobody waits for a lock, and nobody fails for a write that its snapshot shows. The ledger remembers commits until no older
//! snapshot is open. Where that is too much, it forgets earlier, and older snapshots ask the tablets.
//!
//! **A local writer is no stream.** Its commit gets a time above every one in the log, when it is decided. So an open transaction
//! holds back neither safe time nor a cut, and what was read at a time never changes.
//!
//! **Readers wait for no writer.** A read names the last commit that wrote its key or table, and the tablet need have applied no
//! more than that. A large transaction is applied a record at a time, between the calls of others.
//!
//! **Every transaction ends.** Past its duration the ledger aborts it; a commit that comes later finds it gone. About once a second
//! the log gets a [`crate::record::LocalHorizon`]. It aborts all that ended without a commit, so tablets drop their records. It
//! says which snapshot is the oldest, so tablets collect. And it says how high ids may go, so the next owner's are higher whatever
//! its clock says.
//!
//! | who dies | when | then |
//! |---|---|---|
//! | the client | before it commits | its claims are free at its deadline |
//! | the client | after it sent the commit | it asks by the id |
//! | a tablet | with some records that were not durable | the next one does not follow, and the commit is refused |
//! | a tablet | with all records durable | the decision does not need it; it applies when it is back |
//! | the leader | before the append | only the owner that gave an id commits it, and the next one's horizon aborts it |
//! | the leader | during the append | the next owner folds what is there: committed or not, never both |
//!
//! This is snapshot isolation: two transactions that write different keys both commit, whatever they have read.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod claims;
mod error;
mod ids;
mod ledger;
mod shape;
mod sort_bytes;
pub mod value;
mod writes;

pub use claims::KeyHash;
pub use error::{LocalError, Reason};
pub use ids::Moment;
pub use ledger::{Claimed, Conflicting, Ledger, Lookup, Ticket};
pub use shape::{Shape, Values};
pub use writes::{Pending, Savepoint, TableWrites, Writes};
