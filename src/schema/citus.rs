//! Distributes the tables that a migration has created, if the replica is a Citus coordinator.
//! `distribution` decides where each table belongs.
//!
//! Citus either *spreads* a table's rows over the workers, or stores a full copy on each worker (a
//! reference table). A table that Citus does not manage has its rows only on the coordinator.

use crate::distribution::{Distributed, Place};
use crate::migrate::attempt;
use crate::object::{Id, Kind, Schema};
use crate::scope::Sources;
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql, citus_version, literal};

/// Returns whether each of the tables `$1` is spread, or NULL unless Citus manages it. Partitions
/// are omitted, because they are distributed with their parents.
const PLACES: &str =
    "SELECT name, partmethod <> 'n' AS is_spread FROM pg_catalog.unnest($1::text[]) AS name
    JOIN pg_catalog.pg_class c ON c.oid = pg_catalog.to_regclass(name) AND NOT relispartition
    LEFT JOIN pg_catalog.pg_dist_partition ON logicalrelid = c.oid";

/// The row count above which a table's indexes are built concurrently. Rows are counted because a
/// distributed table's file on the coordinator does not reflect its size.
const SMALL_TABLE_ROWS: usize = 5000;

/// A table that is not where its definition would put it.
pub(crate) struct Misplaced {
    pub(crate) id: Id,
    /// Whether Citus manages the table already. Moving such a table sends all its rows through the
    /// coordinator, so that is left to an operator.
    pub(crate) is_managed: bool,
    /// The call that distributes the table, or undistributes it if it is managed.
    pub(crate) statement: String,
}

/// Returns the selected tables that are in the wrong place, in the order in which to move them.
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

    let names: Vec<_> = replica
        .of_kind("", Kind::Table)
        .filter(|(id, _)| sources.selection.covers(id))
        .map(|(id, _)| &id.name)
        .collect();
    let rows = sql.query_cached(PLACES, &[&names]).await?;
    let rules: Vec<_> = sources
        .catalogs
        .values()
        .filter_map(|catalog| Distributed::new(catalog, &sources.selection))
        .collect();

    let mut tables = Vec::new();
    for row in &rows {
        let name: &str = row.try_get("name")?;
        let actual = match row.try_get("is_spread")? {
            None => Place::Coordinator,
            Some(false) => Place::Everywhere,
            Some(true) => Place::Spread,
        };

        // If the sources disagree, the least distributed place wins.
        let wanted = rules.iter().filter_map(|rule| rule.place(name)).min();
        if let Some(wanted) = wanted
            && wanted != actual
        {
            let is_managed = actual != Place::Coordinator;
            tables.push((wanted, name, is_managed));
        }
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
    for table in BTreeSet::from_iter(goal.ids().filter(is_new_index).map(|id| &id.parent)) {
        // PostgreSQL cannot build an index concurrently on a partitioned table.
        if replica.is_partitioned(table) {
            continue;
        }
        let probe = format!("SELECT true FROM {table} OFFSET {SMALL_TABLE_ROWS} LIMIT 1");
        if sql.text(&probe).await?.is_some() {
            large.insert(table.clone());
        }
    }
    Ok(large)
}

/// Distributes the tables that are still on the coordinator.
///
/// A table that Citus rejects stays on the coordinator, and the next migration tries again. For
/// example, Citus rejects a table that has a sequence and uses a type or schema created in the same
/// transaction, but accepts it later.
pub(crate) async fn distribute(
    sql: &mut Sql,
    sources: &Sources,
    replica: &Schema,
) -> Result<(), Failure> {
    for table in misplaced(sql, sources, replica).await? {
        if table.is_managed {
            continue;
        }
        let name = &table.id.name;
        let has_rows = sql.text(&format!("SELECT true FROM {name} LIMIT 1")).await?.is_some();
        let is_distributed = attempt(sql, &table.statement).await?.is_ok();
        if is_distributed && has_rows {
            // Citus has copied the rows to the shards. A later constraint would still be checked
            // against those on the coordinator.
            let truncate = format!(
                "SELECT pg_catalog.truncate_local_data_after_distributing_table({})",
                literal(name)
            );
            attempt(sql, &truncate).await?.ok();
        }
    }
    Ok(())
}
