//! untorn keeps a replica universe in step with a source universe, across clusters, and never shows a torn transaction:
//! a transaction that wrote to many tablets becomes visible on the replica whole, or not at all.
//!
//! `docs/architecture.md` has the rules, the words, the modules in the order in which they use each other, and the way of one record.
//!
//! [`admin`], [`mod@bench`], [`cli`] and [`demo`] belong to the feature `surfaces`, which the campaigns over the core do without:
//! they are built sooner.

// What only the surfaces use stands idle without them.
#![cfg_attr(not(feature = "surfaces"), allow(dead_code))]

pub mod access;
#[cfg(feature = "surfaces")]
pub mod admin;
pub mod applier;
#[cfg(feature = "surfaces")]
pub mod bench;
#[cfg(feature = "surfaces")]
pub mod cli;
pub mod config;
#[cfg(feature = "console")]
pub mod console;
pub mod coordinator;
#[cfg(feature = "surfaces")]
pub mod demo;
pub mod flow;
pub mod limits;
pub mod local;
pub mod metrics;
pub mod mvcc;
pub mod pg_text;
pub mod planted;
pub mod postgres;
pub mod problem;
pub mod proto;
pub mod record;
pub mod router;
pub mod source;
pub mod standby;
pub mod tablet;
pub mod telemetry;
pub mod txn_log;
