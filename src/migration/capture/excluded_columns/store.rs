//! Keeps what is known about the sources' columns in three of the replica's tables:
//! `untorn.excluded_columns`, `untorn.examined_tables` and `untorn.prepared_columns`.

use super::known::{Column, Fact, NewColumns};
use serde_json::{Value, json};
use std::sync::Arc;
use untorn_core::timeline::columns::TableColumns;
use untorn_pg_client::{Failure, Target, own_schema};

const LOAD_OMITTED: &str = "SELECT *, table_oid AS relation, column_number AS number
    FROM untorn.excluded_columns ORDER BY found_at";

/// Each of these statements takes its rows as a JSON array.
const OMIT: &str = "INSERT INTO untorn.excluded_columns
    SELECT server, shard_group, rule, origin, table_oid, column_number, schema_name, table_name,
        column_name, has_children, is_partition
    FROM pg_catalog.json_populate_recordset(NULL::untorn.excluded_columns, $1::text::json)";
const ADMIT: &str = "DELETE FROM untorn.excluded_columns
    WHERE rule = 'withheld' AND (server, origin, table_oid, column_number) IN (
        SELECT server, origin, table_oid, column_number
        FROM pg_catalog.json_populate_recordset(NULL::untorn.excluded_columns, $1::text::json))";
const EXAMINE: &str = "INSERT INTO untorn.examined_tables
    SELECT server, origin, table_oid, pg_catalog.max(highest_column)
    FROM pg_catalog.json_populate_recordset(NULL::untorn.examined_tables, $1::text::json)
    GROUP BY 1, 2, 3
    ON CONFLICT (server, origin, table_oid) DO UPDATE SET highest_column = excluded.highest_column";
const PREPARE: &str = "INSERT INTO untorn.prepared_columns
    SELECT * FROM pg_catalog.json_populate_recordset(NULL::untorn.prepared_columns, $1::text::json)
    ON CONFLICT DO NOTHING";
const END_PREPARED: &str = "DELETE FROM untorn.prepared_columns
    WHERE (server, origin, xid) IN (SELECT server, origin, xid
        FROM pg_catalog.json_populate_recordset(NULL::untorn.prepared_columns, $1::text::json))";

/// A database, in which alone OIDs, attribute numbers and XIDs have a meaning.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Database {
    pub(super) server: String,
    /// Changes when the server is upgraded, or restored from a dump.
    pub(super) origin: String,
}

#[derive(Clone)]
pub(super) enum Change {
    Fact(Fact),
    /// The notes of a prepared transaction, which the server does not send again with its commit.
    Prepared {
        xid: u32,
        tables: Vec<Arc<TableColumns>>,
    },
    /// That transaction has committed or rolled back.
    Ended {
        xid: u32,
    },
}

/// A change of what is known about one database.
#[derive(Clone)]
pub(super) struct Record {
    pub(super) database: Database,
    /// Equal for the servers that are shards of one application. Only [`Fact::Omitted`] stores it.
    pub(super) shard_group: String,
    pub(super) change: Change,
}

impl Record {
    fn statement(&self) -> &'static str {
        match &self.change {
            Change::Fact(Fact::Omitted(_)) => OMIT,
            Change::Fact(Fact::Admitted { .. }) => ADMIT,
            Change::Fact(Fact::Examined { .. } | Fact::Examines(_)) => EXAMINE,
            Change::Prepared { .. } => PREPARE,
            Change::Ended { .. } => END_PREPARED,
        }
    }

    fn to_row(&self) -> Value {
        let mut row = match &self.change {
            Change::Fact(Fact::Omitted(column)) => json!({
                "shard_group": self.shard_group,
                "rule": column.rule,
                "table_oid": column.relation,
                "column_number": column.number,
                "schema_name": column.name.schema,
                "table_name": column.name.table,
                "column_name": column.name.column,
                "has_children": column.has_children,
                "is_partition": column.is_partition,
            }),
            Change::Fact(Fact::Admitted { relation, number }) => {
                json!({ "table_oid": relation, "column_number": number })
            }
            Change::Fact(Fact::Examined { relation, highest }) => {
                json!({ "table_oid": relation, "highest_column": highest })
            }
            // No table has the OID 0, so that row's number is free to say how columns are examined.
            Change::Fact(Fact::Examines(new_columns)) => {
                let is_polled = *new_columns == NewColumns::Polled;
                json!({ "table_oid": 0, "highest_column": i16::from(is_polled) })
            }
            Change::Prepared { xid, tables } => {
                json!({ "xid": xid, "tables": json!(tables).to_string() })
            }
            Change::Ended { xid } => json!({ "xid": xid }),
        };
        row["server"] = json!(self.database.server);
        row["origin"] = json!(self.database.origin);
        row
    }
}

/// The caller reports failures as those of a source, so the message must name the replica.
fn at_replica(replica: &Target, failure: &Failure) -> Failure {
    Failure::connection(format!(
        "could not use untorn.excluded_columns at {}: {}",
        replica.label(),
        failure.message
    ))
}

/// Returns the records that give the present state. The omitted columns come last, the oldest first.
pub(super) async fn load(replica: &Target) -> Result<Vec<Record>, Failure> {
    read_records(replica).await.map_err(|failure| at_replica(replica, &failure))
}

async fn read_records(replica: &Target) -> Result<Vec<Record>, Failure> {
    let mut sql = replica.sql().await?;
    let mut records = Vec::new();
    let mut add = |row: &tokio_postgres::Row, change| {
        let database = Database { server: row.try_get("server")?, origin: row.try_get("origin")? };
        let shard_group = row.try_get("shard_group").unwrap_or_default();
        records.push(Record { database, shard_group, change });
        Ok::<_, Failure>(())
    };

    // A standby and `untorn check` read these tables before the schema has been migrated.
    if own_schema::has_table(&sql, "examined_tables").await? {
        for row in sql.query("TABLE untorn.examined_tables", &[]).await? {
            let fact = match (row.try_get("table_oid")?, row.try_get("highest_column")?) {
                (0, 0) => Fact::Examines(NewColumns::Noted),
                (0, _) => Fact::Examines(NewColumns::Polled),
                (relation, highest) => Fact::Examined { relation, highest },
            };
            add(&row, Change::Fact(fact))?;
        }
        for row in sql.query("TABLE untorn.prepared_columns", &[]).await? {
            // Without the notes, the transaction's new columns are withheld.
            let tables = serde_json::from_str(row.try_get("tables")?).unwrap_or_default();
            add(&row, Change::Prepared { xid: row.try_get("xid")?, tables })?;
        }
    }
    if own_schema::has_table(&sql, "excluded_columns").await? {
        for row in sql.query(LOAD_OMITTED, &[]).await? {
            add(&row, Change::Fact(Fact::Omitted(Column::from_row(&row)?)))?;
        }
    }
    Ok(records)
}

/// Stores records durably, all or none. A table must never count as examined while the record of its
/// excluded column is missing.
pub(super) async fn save(replica: &Target, records: &[Record]) -> Result<(), Failure> {
    let write = async {
        let mut sql = replica.sql_with(&[("synchronous_commit", "on")]).await?;
        own_schema::migrate(&mut sql).await?;
        sql.text("BEGIN").await?;
        for alike in records.chunk_by(|one, next| one.statement() == next.statement()) {
            let rows = Value::from_iter(alike.iter().map(Record::to_row)).to_string();
            sql.query_cached(alike[0].statement(), &[&rows]).await?;
        }
        sql.text("COMMIT").await
    };
    write.await.map(drop).map_err(|failure| at_replica(replica, &failure))
}
