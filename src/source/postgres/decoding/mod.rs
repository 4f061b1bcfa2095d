//! From the frames of a replication connection to batches of records.
//!
//! [`frame`] decodes one, with texts as they are stored (`charset`) and values too long for a text (`long_values`). [`mod@tuple`]
//! makes rows and keys of its columns, `transaction` gathers them, and [`assemble`] puts transactions in order; `gid` says
//! which branches belong together. [`confirm`] knows what the server may forget.

pub mod assemble;
pub(super) mod charset;
pub mod commit_watch;
pub mod confirm;
pub mod frame;
pub(super) mod gid;
pub(super) mod gid_watch;
pub(super) mod long_values;
mod marker;
pub(super) mod transaction;
pub mod tuple;
