//! Keeps the excluded columns in the replica's table `untorn.excluded_columns`.

use super::known::Column;
use crate::{Failure, Target};
use serde_json::json;

const EXISTS: &str = "SELECT pg_catalog.to_regclass('untorn.excluded_columns')";
const LOAD: &str = "SELECT *, table_oid AS relation, column_number AS number
    FROM untorn.excluded_columns ORDER BY found_at";
const SAVE: &str = "INSERT INTO untorn.excluded_columns
    SELECT server, shard_group, rule, origin, table_oid, column_number, schema_name, table_name,
        column_name, has_children, is_partition
    FROM pg_catalog.json_populate_recordset(NULL::untorn.excluded_columns, $1::text::json)";

/// A column that was found at one server.
#[derive(Clone)]
pub(super) struct Record {
    pub(super) server: String,
    /// Equal for the servers that are shards of one application.
    pub(super) shard_group: String,
    /// The identity of the database, in which alone the column's numbers are valid.
    pub(super) origin: String,
    pub(super) column: Column,
}

/// The caller reports failures as those of a source, so the message must name the replica.
fn at_replica(replica: &Target, failure: &Failure) -> Failure {
    Failure::connection(format!(
        "could not use untorn.excluded_columns at {}: {}",
        replica.label(),
        failure.message
    ))
}

/// Returns all records, the oldest first.
pub(super) async fn load(replica: &Target) -> Result<Vec<Record>, Failure> {
    let read = async {
        let mut sql = replica.sql().await?;
        let mut records = Vec::new();
        if sql.text(EXISTS).await?.is_none() {
            return Ok(records);
        }
        for row in sql.query(LOAD, &[]).await? {
            records.push(Record {
                server: row.try_get("server")?,
                shard_group: row.try_get("shard_group")?,
                origin: row.try_get("origin")?,
                column: Column::from_row(&row)?,
            });
        }
        Ok(records)
    };
    read.await.map_err(|failure| at_replica(replica, &failure))
}

/// Adds records durably.
pub(super) async fn save(replica: &Target, records: &[Record]) -> Result<(), Failure> {
    let to_json = |Record { server, shard_group, origin, column }: &Record| {
        json!({
            "server": server,
            "shard_group": shard_group,
            "rule": column.rule,
            "origin": origin,
            "table_oid": column.relation,
            "column_number": column.number,
            "schema_name": column.name.schema,
            "table_name": column.name.table,
            "column_name": column.name.column,
            "has_children": column.has_children,
            "is_partition": column.is_partition,
        })
    };
    let rows = serde_json::Value::from_iter(records.iter().map(to_json)).to_string();
    let write = async {
        let mut sql = replica.sql_with(&[("synchronous_commit", "on")]).await?;
        sql.text(include_str!("create.sql")).await?;
        sql.query(SAVE, &[&rows]).await
    };
    write.await.map(drop).map_err(|failure| at_replica(replica, &failure))
}
