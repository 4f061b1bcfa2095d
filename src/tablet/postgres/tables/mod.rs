//! The servers' tables: [`shape`] is what statements need to know of one, [`find`] looks it up and makes what is missing.
//!
//! [`catalogue`] reads the server's catalog. [`partitions`], [`renamed`] and [`types`] know what may differ from the source.

pub mod at_all_servers;
pub mod catalog_watch;
pub mod catalogue;
pub mod create;
pub mod find;
pub mod layout;
pub mod names;
pub mod partitions;
pub mod renamed;
pub mod shape;
pub mod types;
pub mod unlogged;
