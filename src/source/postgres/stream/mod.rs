//! A running stream. `connection` reads the slot and confirms positions to the server, `catch_up`
//! reads a large backlog, and `decoded` turns their frames into batches. `citus` maps shards to
//! their distributed table.

mod catch_up;
pub mod citus;
pub mod connection;
pub mod decoded;
mod visibility;
