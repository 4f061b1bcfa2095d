//! Finds the objects that depend on a new column which lacks some values (rule "backfill").
//!
//! Old rows have NULL or another server's constant in that column, on which a constraint could fail.
//! Queries cannot see those values, because the table is [`crate::unreadable`] meanwhile.

use crate::differences::Difference;
use crate::object::{Id, Kind, Object, Schema};
use crate::tokens::{pieces, tokens};
use std::collections::{BTreeMap, BTreeSet};

/// The columns that are being backfilled, by table. All names are quoted.
#[derive(Clone, Default)]
pub struct Backfills(pub BTreeMap<String, BTreeSet<String>>);

impl Backfills {
    /// Returns the column for which a constraint waits, if any. The tables of one hierarchy share
    /// their constraints, and so wait together.
    pub(crate) fn awaited_by(&self, id: &Id, object: &Object, replica: &Schema) -> Option<&str> {
        if !id.kind.is_constraint() && !id.is_identity() {
            return None;
        }
        self.0.iter().find_map(|(table, columns)| {
            let lineage = replica.lineage(table);
            let is_related = |name: &str| lineage.contains(&name);
            let concerns_table = replica.lineage(&id.parent).into_iter().any(is_related)
                || tokens(&object.definition).any(is_related);
            let column = pieces(&object.definition).find_map(|piece| columns.get(piece))?;
            concerns_table.then_some(column.as_str())
        })
    }

    /// Leaves the waiting constraints as the replica has them.
    pub(crate) fn postpone(&self, goal: &mut Schema, replica: &Schema) {
        goal.0.retain(|id, object| {
            if self.awaited_by(id, object, replica).is_none() {
                return true;
            }
            let Some(known) = replica.get(id) else { return false };
            object.clone_from(known);
            true
        });
    }

    /// Lists the columns themselves, whose values differ from the sources'.
    pub(crate) fn differences(&self) -> impl Iterator<Item = Difference> {
        self.0.iter().flat_map(|(table, columns)| {
            columns.iter().map(|column| Difference {
                object: Id::new(table, Kind::Column, column).to_string(),
                cause: "some older rows lack their values in it".to_owned(),
                awaits_backfill: true,
                ..Difference::default()
            })
        })
    }
}
