//! Finds the tables whose keys change within a span, and the order of their keys.

use crate::rows::selection::Versions;
use crate::state::history::Span;
use crate::tables::info::StreamKey;
use std::collections::BTreeMap;
use untorn_core::coordinator::Step;
use untorn_core::record::{LogPosition, TableId, TableSchema};
use untorn_store::staging::Staging;

/// A table whose key changes.
pub(super) struct Rekeyed {
    pub(super) name: String,
    /// The entry of its last change.
    pub(super) position: LogPosition,
    /// Its keys in the order of their use, each with the versions that are written. The last is the new one.
    pub(super) keys: Vec<(Vec<String>, Versions)>,
}

impl Rekeyed {
    /// Inserts the keys before the new one, given the versions of the table's writes in their order.
    pub(super) fn add_earlier_keys(
        &mut self,
        table: TableId,
        written: &[Option<u32>],
        schemas: &[TableSchema],
    ) -> Result<(), &'static str> {
        let mut keys = Vec::new();
        for version in written {
            let schema = schemas
                .iter()
                .find(|schema| schema.table == table && Some(schema.version) == *version);
            let key = StreamKey::of(schema.ok_or("it was truncated while its key changed")?);
            keys.push((key.columns, Versions::from([(table, key.version)])));
        }
        keys.append(&mut self.keys);
        for (columns, versions) in keys {
            match self.keys.iter().position(|(known, _)| *known == columns) {
                None => self.keys.push((columns, versions)),
                Some(index) if index + 1 == self.keys.len() => self.keys[index].1.extend(versions),
                Some(_) => return Err("its key changed back and forth"),
            }
        }
        Ok(())
    }
}

pub(super) fn rekeyed_tables(
    staging: &dyn Staging,
    (from, to): Span,
) -> BTreeMap<TableId, Rekeyed> {
    let mut tables = BTreeMap::new();
    for (position, alteration) in staging.alterations(from, to) {
        let known = tables.get(&alteration.table).map(|known: &Rekeyed| known.position);
        let changed_at = alteration.steps.contains(&Step::ChangeKey).then_some(position).or(known);
        if let Some((position, key)) = changed_at.zip(alteration.bindings.key) {
            let keys = vec![(key.columns, Versions::new())];
            tables.insert(
                alteration.table,
                Rekeyed { name: alteration.bindings.name, position, keys },
            );
        }
    }

    tables
}
