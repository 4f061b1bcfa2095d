//! Checks whether the user may read a published table, and builds the SQL that grants access.

use super::relation::PublishedRelation;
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
    let query = "SELECT c.oid, pg_catalog.has_schema_privilege(c.relnamespace, 'USAGE') IS NOT FALSE,
             pg_catalog.bool_and(pg_catalog.has_table_privilege(c.oid, 'SELECT')
                 OR pg_catalog.has_column_privilege(c.oid, sent.number, 'SELECT')),
             pg_catalog.row_security_active(c.oid)
         FROM ROWS FROM (pg_catalog.unnest($1::oid[]), pg_catalog.unnest($2::int2[])) sent(relation, number)
         JOIN pg_catalog.pg_class c ON c.oid = sent.relation GROUP BY c.oid, c.relnamespace";
    let columns = tables.iter().flat_map(|PublishedRelation { relation, .. }| {
        let numbers = relation.columns.iter().map(|column| column.number);
        // A table without columns has privileges too.
        numbers.chain(relation.columns.is_empty().then_some(1)).map(|number| (relation.id, number))
    });
    let (relations, numbers): (Vec<u32>, Vec<i16>) = columns.unzip();
    let rows = sql.query(query, &[&relations, &numbers]).await?;
    Ok(rows.iter().map(|row| (row.get(0), Privileges::from_row(row))).collect())
}

/// A user's privileges on a table.
pub struct Privileges {
    usage: bool,
    select: Option<bool>,
    rows_hidden: bool,
}

impl Privileges {
    fn from_row(row: &Row) -> Self {
        Self { usage: row.get(1), select: row.get(2), rows_hidden: row.get(3) }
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
