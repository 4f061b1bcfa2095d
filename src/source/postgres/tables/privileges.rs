//! Checks whether the user may read a published table, and builds the SQL that grants access.

use super::published::PublishedRelation;
use std::collections::HashMap;
use tokio_postgres::Row;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// Returns the user's privileges on each table, by OID.
pub async fn load(
    sql: &mut Sql,
    tables: &[PublishedRelation],
) -> Result<HashMap<u32, Privileges>, Failure> {
    // One query for all tables, because there may be thousands. The functions return NULL for an
    // object that was dropped after the query's snapshot.
    let query = include_str!("privileges.sql");
    let mut relations: Vec<u32> = Vec::new();
    let mut numbers: Vec<i16> = Vec::new();
    for PublishedRelation { relation, .. } in tables {
        for column in &relation.columns {
            relations.push(relation.id);
            numbers.push(column.number);
        }
        // A table without columns has privileges too.
        if relation.columns.is_empty() {
            relations.push(relation.id);
            numbers.push(1);
        }
    }

    let rows = sql.query(query, &[&relations, &numbers]).await?;
    Ok(rows.iter().map(|row| (row.get("oid"), Privileges::from_row(row))).collect())
}

/// A user's privileges on a table.
pub struct Privileges {
    /// Whether the user has USAGE on the table's schema.
    usage: bool,
    /// Whether the user may read all published columns, or `None` if the table was dropped.
    select: Option<bool>,
    /// Whether row-level security applies to the user.
    rows_hidden: bool,
}

impl Privileges {
    fn from_row(row: &Row) -> Self {
        Self {
            usage: row.get("has_usage"),
            select: row.get("has_select"),
            rows_hidden: row.get("rows_hidden"),
        }
    }

    /// Returns why the table cannot be copied: each cause with the SQL that fixes it.
    pub fn missing(&self, target: &Target, table: &PublishedRelation) -> Vec<(String, String)> {
        let name = table.relation.quoted();
        let user = quote(target.user());
        let mut missing = Vec::new();
        let mut grants = Vec::new();
        if !self.usage {
            grants.push(format!(
                "GRANT USAGE ON SCHEMA {} TO {user};",
                quote(&table.relation.namespace)
            ));
        }
        if self.select == Some(false) {
            grants.push(format!("GRANT SELECT ON {name} TO {user};"));
        }
        if !grants.is_empty() {
            let text = format!(
                "user {:?} lacks the privilege to read table {name}, so it cannot be copied",
                target.user()
            );
            missing.push((text, grants.join("\n")));
        }
        if self.rows_hidden {
            let text = format!(
                "row-level security hides rows of table {name} from user {:?}",
                target.user()
            );
            missing.push((text, format!("ALTER ROLE {user} BYPASSRLS;")));
        }
        missing
    }
}
