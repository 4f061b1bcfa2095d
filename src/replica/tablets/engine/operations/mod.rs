//! The operations of a tablet. An operation combines several components in atomic steps, and
//! changes each through its own methods.
//!
//! | what | files |
//! |---|---|
//! | storing provisional records; filling a row whose key changed | `provisional`; `moved_rows` |
//! | branches whose chunks are not in the journal | `volatile` |
//! | applying decisions; applying one write | `apply`; `apply_write` |
//! | truncations; rows without a key | `truncate`; `removal` |
//! | rows that move between servers; cells that wait for a copy | `reinsert`; `unfilled` |
//! | comparing several streams' rows with one key | `duplicates` |
//! | receiving a copy; removing a stream | `copy`; `leaving` |
//! | local tables; periodic cleanup | `local`; `upkeep` |
//! | serving a copy to a downstream replica | `served_rows` |

mod apply;
mod apply_write;
mod copy;
mod duplicates;
mod leaving;
pub(super) mod local;
mod moved_rows;
mod provisional;
mod reinsert;
mod removal;
mod served_rows;
mod truncate;
pub(super) mod unfilled;
mod upkeep;
mod volatile;
