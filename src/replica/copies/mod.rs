//! Table copies: the initial one, before the replica has readers ([`first_cut`]), and later ones
//! that are swapped in ([`swap_in`]), in place of all rows or of one server's ([`upsert`]).
//! [`shared_keys`] writes the rows whose keys another server has, and [`kept_keys`] deletes one server's rows.
//!
//! Two situations trigger a copy automatically: rows that were never sent ([`missing_rows`]), and a
//! crash that emptied a table ([`unlogged`]).

mod ahead;
mod differences;
pub mod direct;
pub mod first_cut;
mod kept_keys;
pub mod missing_rows;
mod replacement;
mod shared_keys;
pub mod swap_in;
mod transfer;
pub mod unlogged;
pub mod upsert;
