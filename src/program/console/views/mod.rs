//! The views in the schema `untorn`. `SHOW NAME` and `SELECT * FROM untorn.name` share one
//! definition.
//!
//! A view is a list of columns, and a function that builds all its rows from the daemon's current
//! state. The function must return each row's values in the order of the columns.

mod replica;
mod streams;
pub mod transactions;

use super::daemon::Daemon;
use super::database::Values;
use super::engine::{Field, View};
use super::error::Result;
use super::values::types::{Type, field};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use untorn_core::pg_text::timestamp;

/// The names and types of a view's columns.
type Columns = &'static [(&'static str, Type)];
/// A function that builds a view's rows.
type Read = for<'a> fn(&'a Daemon) -> BoxFuture<'a, Result<Vec<Values>>>;

const COMMANDS: Columns = &[
    ("at", Type::TIMESTAMPTZ),
    ("who", Type::TEXT),
    ("command", Type::TEXT),
    ("subject", Type::TEXT),
    ("outcome", Type::TEXT),
    ("result", Type::TEXT),
];

const CONFIG: Columns = &[("key", Type::TEXT), ("value", Type::TEXT), ("is_default", Type::BOOL)];

const VIEWS: [(&str, Columns, Read); 7] = [
    ("commands", COMMANDS, |daemon| std::future::ready(Ok(commands(daemon))).boxed()),
    ("config", CONFIG, |daemon| std::future::ready(Ok(config(daemon))).boxed()),
    ("log", replica::LOG, |daemon| replica::log(daemon).boxed()),
    ("streams", streams::COLUMNS, |daemon| streams::rows(daemon).boxed()),
    ("tables", replica::TABLES, |daemon| std::future::ready(replica::tables(daemon)).boxed()),
    ("tablets", replica::TABLETS, |daemon| replica::tablets(daemon).boxed()),
    ("transactions", transactions::COLUMNS, |daemon| transactions::waiting(daemon).boxed()),
];

struct DaemonView {
    name: &'static str,
    columns: Columns,
    read: Read,
    daemon: Arc<Daemon>,
}

pub fn all(daemon: &Arc<Daemon>) -> Vec<Arc<dyn View>> {
    VIEWS
        .map(|(name, columns, read)| {
            Arc::new(DaemonView { name, columns, read, daemon: Arc::clone(daemon) }) as _
        })
        .into()
}

#[async_trait]
impl View for DaemonView {
    fn name(&self) -> &str {
        self.name
    }

    fn fields(&self) -> Vec<Field> {
        fields(self.columns)
    }

    async fn rows(&self) -> Result<Vec<Values>> {
        (self.read)(&self.daemon).await
    }
}

fn fields(columns: Columns) -> Vec<Field> {
    columns.iter().map(|(name, ty)| field(name, ty)).collect()
}

/// Formats a value that is not NULL. With `Option::and_then`, a missing value becomes NULL.
fn cell(value: impl ToString) -> Option<Bytes> {
    Some(value.to_string().into())
}

fn flag(value: bool) -> Option<Bytes> {
    cell(if value { "t" } else { "f" })
}

/// Formats seconds, rounded to the millisecond.
fn seconds(value: f64) -> Option<Bytes> {
    cell((value * 1e3).round() / 1e3)
}

/// Formats microseconds since the Unix epoch as a `timestamptz`.
fn timestamp_cell(micros: u64) -> Option<Bytes> {
    cell(timestamp::utc(micros).replace(" UTC", "+00"))
}

/// Lists the recent operator commands, oldest first.
fn commands(daemon: &Daemon) -> Vec<Values> {
    let rows = daemon.journal.entries().into_iter().map(|entry| {
        let (outcome, result) = match entry.outcome {
            Ok(summary) => ("done", summary),
            Err(error) => ("failed", error.message),
        };
        vec![
            timestamp_cell(entry.at_micros),
            cell(entry.caller),
            cell(entry.tag),
            cell(entry.subject),
            cell(outcome),
            cell(result),
        ]
    });
    rows.collect()
}

/// Lists the configuration keys that are set, followed by the defaults of the other keys.
fn config(daemon: &Daemon) -> Vec<Values> {
    let mut rows = Vec::new();
    for (path, value) in &daemon.keys {
        rows.push(vec![cell(path), cell(value), flag(false)]);
    }
    for (key, default) in untorn_control::config::keys::defaults() {
        if !daemon.keys.iter().any(|(path, _)| *path == key) {
            rows.push(vec![cell(key), cell(default), flag(true)]);
        }
    }
    rows
}
