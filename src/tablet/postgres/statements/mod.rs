//! The statements that carry a run to the servers: [`change`] says which, [`sql`] has their text.
//!
//! [`write_method`] tries faster ways than an upsert, [`remove_rows`] removes rows without a key, and [`in_order`] carries changes
//! out one by one. [`key_overlaps`] notices keys that two source servers had.

pub mod change;
pub mod in_order;
pub mod key_overlaps;
pub mod remove_rows;
pub mod sql;
pub mod write_method;
