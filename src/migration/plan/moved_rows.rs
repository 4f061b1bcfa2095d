//! Finds the changes that show or hide rows or values without writing them.
//!
//! The transaction of such a change may have written the same data elsewhere. If the replica
//! applied those writes without the schema change, readers would count the data twice, or miss it.
//!
//! For example, one transaction copies a partition's rows into another table, and detaches or drops
//! the partition. Another multiplies all prices by 100, and makes a view divide them.

use crate::catalog::Catalog;
use crate::goal::{Situation, Stage};
use crate::ledger::Ledger;
use crate::merge::merge;
use crate::object::{Id, Kind};
use crate::partitions::mirrors;
use crate::scope::{Extent, ObjectScope, SchemaInputs};
use crate::suspended::is_suspended;
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql};

/// The pending changes at the replica that would show or hide data.
#[derive(Clone, Copy, Default)]
pub struct MovedRows {
    /// Whether a table must be dropped. Deleting its rows has the same effect, and blocks no
    /// reader.
    pub drops_table: bool,
    /// Whether a column must be dropped, a partition or child attached or detached, or a view or
    /// function changed.
    pub alters_table: bool,
}

/// Compares the replica's catalog with the sources'. A change that has failed before does not
/// count.
pub async fn moved_rows(
    sql: &mut Sql,
    catalog: &Catalog,
    (sources, extent): (&SchemaInputs, Extent<'_>),
) -> Result<MovedRows, Failure> {
    let scope = ObjectScope::new(extent, sources, catalog, &Stage::CaughtUp);
    let bound = scope.of_sources(sources, catalog);
    let mut ledger = Ledger::load_scope(sql, sources, &scope, catalog).await?;
    let replica = &ledger.respell(catalog.select(|_, unit| scope.includes(unit)), &[]);
    let ledger = &ledger;
    let published = &sources.published;
    let followed = &ledger.without_conflicts(&bound.sources, replica, published);
    let merged = &merge(followed, replica);
    let lost = &BTreeSet::new();
    let situation = Situation { sources: followed, merged, replica, ledger, published, lost };

    let is_possible =
        |id: &&Id| ledger.entries.get(*id).is_none_or(|entry| entry.failure.is_none());

    // Find what the sources have dropped or detached. Columns and links count only if their table
    // stays.
    let mut moved = MovedRows::default();
    for id in replica.ids().filter(is_possible).filter(|id| situation.is_obsolete(id)) {
        match id.kind {
            Kind::Table => moved.drops_table = true,
            Kind::Column | Kind::Parent => {
                moved.alters_table |= merged.wanted.has_named(&id.parent)
            }
            _ => {}
        }
    }

    // Find the existing tables that the sources have attached to a parent.
    let mut links = merged.wanted.ids().filter(|id| id.kind == Kind::Parent).filter(is_possible);
    moved.alters_table |= links.any(|id| {
        !replica.has(id) && !mirrors::has_mirror(replica, id) && replica.has_named(&id.parent)
    });
    moved.alters_table |= mirrors::links(replica).iter().any(|link| !merged.wanted.has(link));

    // Find the definitions that would compute outdated results from newer rows.
    for (id, known) in replica.children("") {
        let computes = matches!(id.kind, Kind::View | Kind::Function | Kind::Operator | Kind::Cast);
        if computes && is_possible(&id) && !is_suspended(known) {
            let is_changed = merged.wanted.get(id).is_some_and(|wanted| !wanted.is_like(known));
            moved.alters_table |= is_changed || situation.is_obsolete(id);
        }
    }
    Ok(moved)
}
