//! A running stream. `connection` reads the slot and confirms positions to the server, `catch_up`
//! reads a large backlog, and `decoded` turns their frames into batches. It has `layouts` resolve
//! the tables that rows belong to, by their `history` and without the `excluded` columns, and
//! `schema_changes` announce migrations. `partitions` finds those that no reading has seen. `citus`
//! maps shards to their distributed table. `delivery` passes the batches to the puller.

mod catch_up;
pub mod citus;
pub mod connection;
pub mod decoded;
pub(crate) mod delivery;
mod excluded;
pub mod history;
mod layouts;
mod partitions;
pub mod schema_changes;
mod visibility;
