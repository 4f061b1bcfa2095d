//! Citus as the source and as the replica.
//!
//! By default Citus itself does not run: plain PostgreSQL servers imitate its catalog, its shards
//! and its gids. If `UNTORN_CITUS` is the path of the `postgres` binary of a PostgreSQL 15 with
//! Citus, the same tests run on real clusters.

mod bank;
mod cluster;
mod following;
mod new_worker;
mod replica;
mod source;
mod unreadable;
