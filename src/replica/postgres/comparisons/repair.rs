//! Replaces single rows by those that the sources have.

use super::has_textual_keys;
use crate::error::{ReplicaError, is_refusal, sql_state};
use crate::rows::changes::ColumnarRows;
use crate::rows::coalesce::Origin;
use crate::sessions::session::ReplicaSession;
use crate::statements::sql::{delete, parameters};
use crate::tables::info::TableInfo;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use untorn_api::comparisons::{Cause, Repaired, RepairedRow};
use untorn_api::tablet::{Sources, TabletError};
use untorn_core::record::{SourceTabletId, TableSchema};
use untorn_pg_client::quote;

pub(super) const HAS_TRIGGERS: &str = "the replica's own triggers or rules may change its rows";

/// Whether several sources have had one of the keys of the table with the ID $1 and the name $2.
const HAS_VERSIONS: &str = "
    SELECT WHERE EXISTS (SELECT FROM untorn.displaced_rows WHERE table_name = $2)
        OR EXISTS (SELECT FROM untorn.key_overlaps WHERE table_id = $1)";

/// Returns why a table's rows cannot be replaced one by one. `compared` has the keys' layout.
pub(super) async fn obstacle(
    session: &mut ReplicaSession,
    info: &TableInfo,
    compared: &TableSchema,
) -> Result<Option<Cause>, ReplicaError> {
    let key = compared.columns.iter().filter(|column| column.key).map(|it| quote(&it.name));
    let has_same_key = key.eq(info.key.iter().map(|&index| info.columns[index].name.clone()));
    let id = i64::from(compared.table.0);

    let obstacle = if info.has_citus {
        "the replica has Citus"
    } else if info.is_order_sensitive || info.may_suppress_rows {
        HAS_TRIGGERS
    } else if !has_textual_keys(info) || !has_same_key {
        "it has no key whose text identifies a row"
    } else if session.has_shared_keys(compared.table).await?
        || !session.query(HAS_VERSIONS, &[&id, &compared.name]).await?.is_empty()
    {
        "several sources have the same keys"
    } else {
        return Ok(None);
    };
    Ok(Some(obstacle.to_owned()))
}

/// Deletes all keys before it inserts any row, because unique values may move between the rows.
pub(super) async fn write(
    session: &mut ReplicaSession,
    info: &Arc<TableInfo>,
    sources: &Sources,
    columns: &[String],
    rows: &[&RepairedRow],
) -> Result<(), ReplicaError> {
    let keys = rows.iter().map(|row| &row.key);
    let origin = Origin::insert_by(SourceTabletId::default());
    if let Some(keys) = ColumnarRows::from_keys(info, keys, origin) {
        session.run(&delete(&keys), &parameters(&keys, keys.column_indexes())).await?;
    }

    let mut by_server = BTreeMap::<_, Vec<_>>::new();
    for (server, cells) in rows.iter().filter_map(|row| row.row.as_ref()) {
        by_server.entry(server).or_default().push(&cells[..]);
    }
    let columns = Vec::from_iter(columns.iter().map(|name| info.stored_name(name))).join(", ");
    for (server, rows) in by_server {
        let stream = sources.live.iter().find(|live| sources.names.get(live) == Some(server));
        let Some(&stream) = stream else {
            return Err(TabletError::Indeterminate(format!("{server} has left").into()).into());
        };
        session.note_writers(info, &BTreeSet::from([stream])).await?;
        session.set_source(info, stream).await?;
        session.copy_cells(info, &columns, rows.into_iter()).await?;
    }
    Ok(())
}

/// Returns the result of a repair whose rows the server has rejected, or `None` for any other error.
pub(super) fn rejection(error: &ReplicaError) -> Option<Repaired> {
    let ReplicaError::Server(error) = error else { return None };
    match sql_state(&error.failure) {
        SqlState::UNIQUE_VIOLATION | SqlState::EXCLUSION_VIOLATION => Some(Repaired::Conflict),
        _ if is_refusal(&error.failure) => {
            let cause = format!("the replica has rejected a row: {}", error.failure.message);
            Some(Repaired::Impossible(cause))
        }
        _ => None,
    }
}
