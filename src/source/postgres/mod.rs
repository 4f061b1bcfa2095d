//! PostgreSQL servers as a source: one logical replication slot with two-phase decoding is one stream.
//!
//! | folder | what it does |
//! |---|---|
//! | `decoding` | pure: from the frames of a connection to batches of records |
//! | `tables` | what is published, how its rows are told apart, and copies of them |
//! | `server` | who answers, whether it is the server of before, and its slot |
//! | `stream` | reads the slot, and tells the server what it may forget |
//! | `check` | what `untorn check --connect` asks |

mod check;
mod continuation;
pub mod decoding;
mod distributed;
mod error;
mod lag;
mod retention;
mod rows;
mod server;
mod source;
mod stream;
mod tables;
mod wal;

pub use check::{Checked, CitusMember, ServerClock};
pub use decoding::gid::GidPattern;
pub use decoding::gid_watch::GidWatch;
pub use retention::DropOutcome;
pub use source::{PostgresSource, SourceOptions};
pub use tables::rules::{Pattern, Rename, TableRules};
