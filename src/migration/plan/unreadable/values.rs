//! Marks the tables that have their sources' rows, but cannot have all of their values.

use super::{Cause, Marks, tables_of};
use crate::catalog::{Catalog, SourceCatalogs};
use crate::goal::Stage;
use crate::migrate::Waiting;
use crate::object::{Id, Kind};
use crate::positional::misreading;
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::{Failure, Sql};

/// Brings these marks up to date, at the end of a migration that has left `waiting` undone.
pub async fn mark_wrong_values(
    sql: &mut Sql,
    (sources, replica): (&SourceCatalogs, &Catalog),
    stage: &Stage,
    waiting: &Waiting,
) -> Result<(), Failure> {
    let marks = Marks::load(sql).await?;
    let columns = misreading(sources, replica).into_iter().filter(|id| id.kind == Kind::Column);
    let storing_rows = BTreeSet::from_iter(columns.map(|id| id.parent.clone()));

    // A new partition would inherit its parent's mark, and the partitions have the same columns.
    let parents = tables_of(replica).filter(|(name, objects)| objects.is_partitioned(name));
    let parents = BTreeSet::from_iter(parents.map(|(name, _)| name));
    for (cause, mut tables) in
        [(Cause::Generated, partly_generated(sources)), (Cause::Reordered, storing_rows)]
    {
        tables.retain(|table| !parents.contains(table.as_str()));
        // At the other stages, the sources' catalogs may be ahead of the rows.
        if !matches!(stage, Stage::CaughtUp) {
            tables.extend(marks.tables(cause));
        }
        marks.set(sql, cause, &tables).await?;
    }

    // A dropped table has lost its rows, even if an own object keeps it.
    if !waiting.is_empty() {
        let mut unsent = marks.tables(Cause::Unsent);
        for (name, _) in tables_of(replica) {
            let is_waiting = waiting.contains_key(&Id::table(name).to_string());
            if is_waiting && !sources.values().any(|source| source.has_named(name)) {
                unsent.insert(name.to_owned());
            }
        }
        marks.set(sql, Cause::Unsent, &unsent).await?;
    }
    Ok(())
}

/// Returns the tables with a column that one source generates and another writes. The replica's
/// column must accept the written values, and the generated ones are not sent.
fn partly_generated(sources: &SourceCatalogs) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    if sources.len() < 2 {
        return found;
    }
    let all_tables = || sources.values().flat_map(|source| tables_of(source));
    let mut generated: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (table, objects) in all_tables() {
        for (column, _) in objects.of_kind(table, Kind::Generated) {
            generated.entry(table).or_default().insert(column.name.as_str());
        }
    }
    for (table, objects) in all_tables() {
        let Some(columns) = generated.get(table) else { continue };
        if columns.iter().any(|column| objects.has(&Id::new(table, Kind::Column, column))) {
            found.insert(table.to_owned());
        }
    }
    found
}
