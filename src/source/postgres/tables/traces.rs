//! Reads the traces that a table leaves in the catalog when it is temporarily unpublished.
//! [`Traces`] explains them.

use super::relation::PublishedRelation;
use std::collections::HashMap;
use untorn_core::coordinator::Traces;
use untorn_pg_client::triggers::{REWRITE_TRIGGER, generated};
use untorn_pg_client::{Failure, Sql};

/// Returns, for each table by OID, the text to append to the parts of its scope.
pub(super) async fn load(
    sql: &mut Sql,
    publication: &str,
    tables: &[PublishedRelation],
) -> Result<HashMap<u32, String>, Failure> {
    let oids: Vec<u32> = tables.iter().map(|table| table.relation.id).collect();
    let query = include_str!("traces.sql")
        .replace(":options_version", &generated::options_version())
        .replace(":rewrite_trigger", REWRITE_TRIGGER);
    let rows = sql.query(&query, &[&publication, &oids]).await?;
    let traces = |row: &tokio_postgres::Row| {
        let values = std::array::from_fn(|field| row.get(field + 1));
        (row.get(0), Traces::from_values(values).to_string())
    };
    Ok(rows.iter().map(traces).collect())
}
