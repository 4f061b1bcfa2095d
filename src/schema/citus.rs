//! Has Citus distribute the tables that a migration has created.

use crate::distribution::{Distributed, Place};
use crate::migrate::attempt;
use crate::object::{Id, Kind, Schema};
use crate::scope::Sources;
use untorn_pg_client::{Failure, Sql, citus_version, literal};

/// Those of the tables $1 that Citus does not manage. A partition is distributed with its parent.
const UNMANAGED: &str = "SELECT name FROM pg_catalog.unnest($1::text[]) AS name
    JOIN pg_catalog.pg_class c ON c.oid = pg_catalog.to_regclass(name) AND NOT relispartition
    WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = c.oid)";

/// Returns the tables that are only on the coordinator and should not be, each with the statement that changes that.
pub(crate) async fn misplaced(
    sql: &Sql,
    sources: &Sources,
    replica: &Schema,
) -> Result<Vec<(Id, String)>, Failure> {
    let Some(column) =
        sources.selection.distribution_column.as_ref().filter(|_| sources.selection.is_for_citus)
    else {
        return Ok(Vec::new());
    };
    if !sql.has_citus() && citus_version(sql).await?.is_none() {
        return Err(Failure::connection(
            "replica.distribution_column needs several replica servers, or Citus on this one",
        ));
    }
    let names = Vec::from_iter(
        replica
            .of_kind("", Kind::Table)
            .filter(|(id, _)| sources.selection.covers(id))
            .map(|(id, _)| &id.name),
    );
    let rows = sql.query_cached(UNMANAGED, &[&names]).await?;
    let rules = Vec::from_iter(
        sources
            .catalogs
            .values()
            .filter_map(|catalog| Distributed::new(catalog, &sources.selection)),
    );
    let mut tables = Vec::new();
    for row in &rows {
        let name: &str = row.try_get("name")?;
        tables.push((rules.iter().filter_map(|rule| rule.place(name)).min(), name));
    }
    // Reference tables come first, because the others may have foreign keys to them.
    tables.sort_unstable();
    let statement = |(place, name): (Option<Place>, &str)| {
        let call = match place? {
            Place::Coordinator => return None,
            Place::Everywhere => format!("create_reference_table({})", literal(name)),
            Place::Spread => {
                format!("create_distributed_table({}, {})", literal(name), literal(column))
            }
        };
        Some((Id::table(name), format!("SELECT pg_catalog.{call}")))
    };
    Ok(tables.into_iter().filter_map(statement).collect())
}

/// A table that Citus rejects stays on the coordinator, and the next migration tries again. That one succeeds if the cause
/// was that the table has a sequence and also uses a type or schema from the same transaction.
pub(crate) async fn distribute(
    sql: &mut Sql,
    sources: &Sources,
    replica: &Schema,
) -> Result<(), Failure> {
    for (Id { name, .. }, statement) in misplaced(sql, sources, replica).await? {
        let has_rows = sql.text(&format!("SELECT true FROM {name} LIMIT 1")).await?.is_some();
        if attempt(sql, &statement).await?.is_ok() && has_rows {
            // Citus has copied them to the shards. A later constraint would still be checked against these.
            attempt(
                sql,
                &format!(
                    "SELECT pg_catalog.truncate_local_data_after_distributing_table({})",
                    literal(&name)
                ),
            )
            .await?
            .ok();
        }
    }
    Ok(())
}
