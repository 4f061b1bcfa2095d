//! `untorn.transactions` and `EXPLAIN TRANSACTION`.

use super::{Columns, cell, flag, seconds};
use crate::admin::explain::Explanation;
use crate::console::daemon::Daemon;
use crate::console::database::Values;
use crate::console::engine::Field;
use crate::console::error::{Result, SqlError};
use crate::console::values::types::Type;

pub(super) const COLUMNS: Columns = &[
    ("transaction", Type::TEXT),
    ("source_id", Type::TEXT),
    ("status", Type::TEXT),
    ("since_seconds", Type::FLOAT8),
    ("commit_known", Type::BOOL),
    ("waits_for", Type::TEXT),
    ("tablet", Type::TEXT),
    ("why", Type::TEXT),
    ("behind_it", Type::INT8),
    ("involved", Type::JSON),
];

pub fn fields() -> Vec<Field> {
    super::fields(COLUMNS)
}

pub(super) async fn waiting(daemon: &Daemon) -> Result<Vec<Values>> {
    daemon.must_lead()?;
    Ok(daemon.inspect.waiting().await.into_iter().map(row).collect())
}

pub async fn explain(daemon: &Daemon, id: &str) -> Result<Vec<Values>> {
    daemon.must_lead()?;
    let found = daemon.inspect.explain(id).await;
    if found.is_empty() {
        return Err(SqlError::new("42704", format!("no transaction {id}"))
            .with_hint("Write untorn's id, the source's, or stream:xid. One that is over is soon forgotten."));
    }
    Ok(found.into_iter().map(row).collect())
}

fn row(found: Explanation) -> Values {
    let waits = found.waits_for.as_ref();
    vec![
        cell(&found.transaction),
        cell(&found.source_id),
        cell(found.status),
        seconds(found.since_seconds),
        flag(found.commit_known),
        waits.and_then(|waits| cell(waits.cause)),
        waits.and_then(|waits| cell(waits.tablet.as_ref()?)),
        waits.and_then(|waits| cell(&waits.text)),
        cell(found.behind_it),
        serde_json::to_string(&found.involved).ok().and_then(cell),
    ]
}
