//! The state machine for transactions: the gate, discovery, decisions, safe time and delivery.
//! `coordinator/mod.rs` describes its protocol.
//!
//! It knows nothing about columns. Of the table parts, it asks only whether readers are held, and
//! whether a copy or a removal is waiting.
//!
//! | subject | files |
//! |---|---|
//! | its state | `state/` |
//! | pullers and their reports | `pulling` |
//! | decisions and safe time | `deciding`, `time_order`, `promoting`, `skipping` |
//! | what is visible to readers | `reading`, `source_positions` |
//! | transactions that can be decided only together; long waits for them | `cuts`; `stalls` |
//! | marked transactions | `groups`, `marked_parts` |
//! | delivering decisions to the replica tablets | `delivery`, `joint_commits` |
//! | local transactions | `local` |
//! | queries to the source servers | `source_queries` |
//! | which streams must pause; discovery after an outage | `backpressure`, `staging_limit`; `backlog` |
//! | a consistent point to restore the source servers to | `backup_cut` |
//! | why a transaction waits; looking it up by name | `explain`; `naming` |

pub(super) mod backlog;
pub(super) mod backpressure;
pub(super) mod backup_cut;
pub(super) mod cuts;
pub(super) mod deciding;
pub(super) mod delivery;
pub(super) mod explain;
pub(super) mod groups;
pub(super) mod joint_commits;
pub(super) mod local;
pub(super) mod marked_parts;
pub(super) mod naming;
pub(super) mod promoting;
pub(super) mod pulling;
pub(super) mod reading;
pub(super) mod skipping;
pub(super) mod source_positions;
pub(super) mod source_queries;
pub(super) mod staging_limit;
pub(super) mod stalls;
pub(super) mod state;
pub(super) mod time_order;
