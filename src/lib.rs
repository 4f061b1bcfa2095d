//! untorn replicates a set of source servers into one replica and never exposes a torn transaction:
//! a transaction that wrote to many tablets becomes visible on the replica atomically, or not at
//! all.
//!
//! `docs/architecture.md` describes the rules, the terminology, the modules in dependency order,
//! and the path of one record.
//!
//! [`admin`], [`mod@bench`], [`cli`] and [`demo`] belong to the `surfaces` feature. The test
//! campaigns for the core disable it to build faster.

// Code that only the `surfaces` modules use is dead without that feature.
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
