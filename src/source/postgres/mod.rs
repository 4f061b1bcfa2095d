//! PostgreSQL servers as a source. Each stream is one logical replication slot with two-phase
//! decoding.
//!
//! | directory | what it does |
//! |---|---|
//! | `decoding` | pure: turns a connection's frames into batches of records |
//! | `tables` | published tables, their row identity, and copying them |
//! | `server` | the server's identity, whether it has changed, and its slot |
//! | `stream` | reads the slot and confirms positions to the server |
//! | `check` | the checks of `untorn check --connect` |

mod adopted;
mod check;
mod continuation;
pub mod decoding;
mod distributed;
mod error;
mod lag;
mod open;
mod ownership;
mod probe;
mod publication;
mod ranges;
mod replica_standby;
mod retention;
mod rows;
mod sequences;
mod server;
mod source;
mod stream;
mod tables;
mod wal;

pub use adopted::StartingPoint;
pub use check::{CitusMember, SourceCheck};
pub use decoding::gid::{GidPattern, GidPatternError};
pub use ownership::{LoggedSlot, SlotOwner};
pub use replica_standby::ReplicaStandby;
pub use retention::DropOutcome;
pub use server::catalog_session::CatalogSession;
pub use server::managed::{ManagedService, how_to_set};
pub use server::session::SourceSessions;
pub use source::{PostgresSource, SourceOptions};
pub use tables::migration_histories::{MIGRATION_HISTORIES, is_migration_history};
pub use tables::rules::{Pattern, Rename, RuleError, TableRules};
