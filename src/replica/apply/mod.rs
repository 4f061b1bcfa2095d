//! Applies decisions to the servers.
//!
//! [`batch`] handles the decisions of one call, [`group`] turns them into server transactions, and
//! [`run`] prepares their rows. [`large_transactions`] writes some of them before they are decided.
//! [`cleanup`] deletes staged records that are no longer needed. [`source_progress`] records in the
//! progress row up to where each source server is visible. [`before_first_cut`] handles decisions
//! while the server has no readers yet. [`held`] postpones
//! them during a hold. [`failed`] handles failures, and [`find_refused`] finds the
//! row that a server refuses.

pub mod batch;
mod before_first_cut;
pub mod cleanup;
mod failed;
mod find_refused;
pub mod group;
mod held;
pub mod large_transactions;
mod overlap;
pub mod run;
pub mod source_progress;
