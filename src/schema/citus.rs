//! Has Citus distribute the tables that a migration has created.

use crate::distribution::{Distributed, Place};
use crate::migrate::attempt;
use crate::object::{Id, Kind, Schema};
use crate::scope::Sources;
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql, citus_version, literal};

/// Of the tables $1, with NULL unless Citus manages one. A partition is distributed with its parent.
const PLACES: &str =
    "SELECT name, partmethod <> 'n' AS is_spread FROM pg_catalog.unnest($1::text[]) AS name
    JOIN pg_catalog.pg_class c ON c.oid = pg_catalog.to_regclass(name) AND NOT relispartition
    LEFT JOIN pg_catalog.pg_dist_partition ON logicalrelid = c.oid";

/// With more rows, a table's indexes are built concurrently. Its size on the coordinator says nothing.
const SMALL_TABLE_ROWS: usize = 5000;

/// A table that is not where its definition would put it.
pub(crate) struct Misplaced {
    pub(crate) id: Id,
    /// If so, all its rows must pass through the coordinator, which is an operator's decision.
    pub(crate) is_managed: bool,
    pub(crate) statement: String,
}

pub(crate) async fn misplaced(
    sql: &Sql,
    sources: &Sources,
    replica: &Schema,
) -> Result<Vec<Misplaced>, Failure> {
    if !sources.selection.is_for_citus {
        return Ok(Vec::new());
    }
    let Some(column) = &sources.selection.distribution_column else {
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
    let rows = sql.query_cached(PLACES, &[&names]).await?;
    let rules = Vec::from_iter(
        sources
            .catalogs
            .values()
            .filter_map(|catalog| Distributed::new(catalog, &sources.selection)),
    );
    let mut tables = Vec::new();
    for row in &rows {
        let name: &str = row.try_get("name")?;
        let actual = match row.try_get("is_spread")? {
            None => Place::Coordinator,
            Some(false) => Place::Everywhere,
            Some(true) => Place::Spread,
        };
        let wanted = rules.iter().filter_map(|rule| rule.place(name)).min();
        tables.extend(
            wanted
                .filter(|wanted| *wanted != actual)
                .map(|wanted| (wanted, name, actual != Place::Coordinator)),
        );
    }
    // Reference tables come first, because the others may have foreign keys to them.
    tables.sort_unstable();
    let describe = |(wanted, name, is_managed): (Place, &str, bool)| {
        let table = literal(name);
        let call = match wanted {
            _ if is_managed => {
                format!("undistribute_table({table}, cascade_via_foreign_keys => true)")
            }
            Place::Spread => format!("create_distributed_table({table}, {})", literal(column)),
            _ => format!("create_reference_table({table})"),
        };
        Misplaced {
            id: Id::table(name),
            is_managed,
            statement: format!("SELECT pg_catalog.{call}"),
        }
    };
    Ok(tables.into_iter().map(describe).collect())
}

/// Returns the large tables among those that are to get an index.
pub(crate) async fn large_tables(
    sql: &mut Sql,
    goal: &Schema,
    replica: &Schema,
) -> Result<BTreeSet<String>, Failure> {
    let is_new_index = |id: &&Id| {
        matches!(id.kind, Kind::Index | Kind::UniqueIndex)
            && !replica.has(id)
            && replica.has(&Id::table(&id.parent))
    };
    let mut large = BTreeSet::new();
    for table in BTreeSet::from_iter(goal.0.keys().filter(is_new_index).map(|id| &id.parent)) {
        if !replica.is_partitioned(table)
            && sql
                .text(&format!("SELECT true FROM {table} OFFSET {SMALL_TABLE_ROWS} LIMIT 1"))
                .await?
                .is_some()
        {
            large.insert(table.clone());
        }
    }
    Ok(large)
}

/// A table that Citus rejects stays on the coordinator, and the next migration tries again. That one succeeds if the cause
/// was that the table has a sequence and also uses a type or schema from the same transaction.
pub(crate) async fn distribute(
    sql: &mut Sql,
    sources: &Sources,
    replica: &Schema,
) -> Result<(), Failure> {
    let tables = misplaced(sql, sources, replica).await?;
    for Misplaced { id: Id { name, .. }, statement, .. } in
        tables.into_iter().filter(|table| !table.is_managed)
    {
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
