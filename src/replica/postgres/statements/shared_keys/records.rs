//! The upkeep of `untorn.shared_keys`, and the problems that it shows.
//!
//! That table has a record for each source server's version of a key that several servers have. Its
//! `differences` are a JSON object with the values, by column name, that differ from the visible
//! row. They must be updated when a column is renamed or dropped.

use crate::error::StatementError;
use crate::sessions::session::ReplicaSession;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use tokio_postgres::Row;
use untorn_api::tablet::Sources;
use untorn_api::tablet::schema::TableProblems;
use untorn_api::tablet::schema::VersionRule;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{SourceTabletId, TableId};
use untorn_pg_client::{Failure, Sql};

impl ReplicaSession {
    /// Returns the tables that have shared keys.
    pub(crate) async fn shared_tables(&mut self) -> Result<&BTreeSet<i64>, Failure> {
        let tables = match self.records.shared_tables.take() {
            Some(tables) => tables,
            None => {
                let rows = self.query(include_str!("tables.sql"), &[]).await?;
                rows.iter().map(|row| row.get("table_id")).collect()
            }
        };
        Ok(self.records.shared_tables.insert(tables))
    }

    pub(crate) async fn has_shared_keys(&mut self, table: TableId) -> Result<bool, StatementError> {
        let tables =
            self.shared_tables().await.map_err(StatementError::at("untorn.shared_keys"))?;
        Ok(tables.contains(&i64::from(table.0)))
    }

    /// Deletes the versions of a table whose rows are being replaced, or that no server has any
    /// more.
    pub(crate) async fn forget_shared_keys(
        &mut self,
        table: TableId,
    ) -> Result<(), StatementError> {
        if self.has_shared_keys(table).await? {
            let delete = "DELETE FROM untorn.shared_keys WHERE table_id = $1";
            self.run(delete, &[&i64::from(table.0)]).await?;
            self.records.shared_tables = None;
            self.records.are_findings_known = false;
        }
        Ok(())
    }

    /// Removes the differences in the columns that the open transaction has dropped.
    pub(crate) async fn forget_dropped_columns(&mut self) -> Result<(), Failure> {
        if !self.shared_tables().await?.is_empty() {
            self.execute(include_str!("dropped_columns.sql"), &[]).await?;

            // A new default may also change which differences count.
            self.records.are_findings_known = false;
        }
        Ok(())
    }

    /// Returns a problem for each table in which the versions of a key differ.
    pub(crate) async fn differing_versions(
        &mut self,
        sources: &Sources,
        rules: &BTreeMap<TableId, VersionRule>,
    ) -> Result<TableProblems, Failure> {
        if rules.is_empty() {
            return Ok(TableProblems::new());
        }
        let as_json = |(table, rule): (&TableId, &VersionRule)| {
            let preferred = rule
                .preferred_server
                .as_ref()
                .and_then(|server| Some(sources.stream_of(server)?.0));
            serde_json::json!({"id": table.0, "preferred": preferred, "ignored": rule.ignored_columns})
        };
        let tables = serde_json::Value::from_iter(rules.iter().map(as_json)).to_string();
        let live = Vec::from_iter(sources.live.iter().map(|stream| i64::from(stream.0)));
        let rows = self.query(include_str!("differing.sql"), &[&live, &tables]).await?;
        Ok(rows.iter().map(|row| (row.get("table_name"), problem(row, sources))).collect())
    }
}

/// Follows the renaming of a column in these tables.
pub(crate) async fn rename_column(
    sql: &mut Sql,
    tables: &[String],
    (from, to): (&str, &str),
) -> Result<(), Failure> {
    let rename = "UPDATE untorn.shared_keys
        SET differences = (differences - $2::text)
            || pg_catalog.jsonb_build_object($3::text, differences -> $2)
        WHERE differences IS NOT NULL AND table_name = ANY ($1) AND differences ? $2";
    sql.query(rename, &[&tables, &from, &to]).await.map(drop)
}

/// Describes a row of `differing.sql` for the operator.
fn problem(row: &Row, sources: &Sources) -> Problem {
    let table: &str = row.get("table_name");
    let key: &str = row.get("key");
    let columns = row.get::<_, Vec<&str>>("columns").join(", ");
    let name = |stream: Option<i64>| sources.names.get(&SourceTabletId(stream?.try_into().ok()?));
    let streams = row.get::<_, Vec<Option<i64>>>("streams").into_iter();
    let servers = streams.map(|stream| name(stream).map_or("another server", String::as_str));
    let message = format!(
        "the rows with key {key} in table {table} differ between {} in these columns: {columns}",
        Vec::from_iter(servers).join(" and ")
    );
    Problem::new(Kind::KeyOverlap, message).with_table(table).with_remedy(
        "at the sources, make the rows equal, or delete all but one or give them other keys; or \
         name the table in [[replica.seeded]] if only default times differ, or in \
         [[replica.preferred]] if one server's version counts, and restart",
    )
}
