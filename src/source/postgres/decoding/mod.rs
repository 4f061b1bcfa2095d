//! Turns the frames of a replication connection into batches of records.
//!
//! [`frame`] decodes a frame, with support for text in the database's encoding (`charset`) and
//! values too long for the text format (`long_values`). [`mod@tuple`] builds rows and keys from its
//! columns, `transaction` collects them, and [`assemble`] orders the transactions. `gid` determines
//! which branches belong together. [`confirm`] tracks the position to confirm to the server.

pub mod assemble;
pub(super) mod charset;
pub(super) mod commit_watch;
pub mod confirm;
pub(super) mod ddl_watch;
pub mod description;
pub(super) mod drop_notes;
pub mod error;
pub mod frame;
pub(super) mod gid;
pub(super) mod long_values;
mod marker;
pub(super) mod read_ahead;
pub(super) mod transaction;
pub mod tuple;
