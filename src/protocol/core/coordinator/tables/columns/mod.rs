//! One table's columns at all servers, and what a reading of one server changes about them.
//!
//! A server's column gets its ID when it first appears (`matching`), and keeps it under any name.
//! The replica's names are derived from the servers' (`naming`). If one name refers to different
//! columns on different servers, `disputes` treats them as one column, which requires a copy.
//!
//! # Example
//!
//! A table's only server runs `RENAME price TO old; ADD price int`:
//!
//! | | ID `price` | ID `price#2` | the replica |
//! |---|---|---|---|
//! | before | attribute 2 | | has `price` |
//! | after | attribute 2 | attribute 3 | renames it to `old`, and adds `price` |

mod disputes;
mod matching;
mod naming;
mod values;

pub(super) use values::{FIRST_USER_OID, prints_alike};

use super::{Attribute, ColumnId, Judge, MappedColumn, PublishedColumn, SourceTable, TableMapping};
use crate::record::SourceTabletId;
use std::collections::{BTreeMap, BTreeSet};

/// A column that a server has, or has dropped.
#[derive(Clone, Debug)]
pub(super) struct ServerColumn {
    pub(super) id: ColumnId,
    pub(super) read: PublishedColumn,
    pub(super) is_live: bool,
}

pub(super) fn live(columns: &[ServerColumn]) -> impl Iterator<Item = &ServerColumn> + Clone {
    columns.iter().filter(|column| column.is_live)
}

impl SourceTable {
    /// Returns the columns that readings have shown, in the order of their attribute numbers.
    pub(super) fn columns(
        &self,
        stream: SourceTabletId,
        mapping: &TableMapping,
    ) -> Vec<ServerColumn> {
        let mut columns = Vec::new();
        for read in self.read.columns.iter().filter(|column| column.number > 0) {
            let id = mapping.find(&read.name, |column| {
                column.attributes.get(&stream).is_some_and(|own| own.number == read.number)
            });
            columns.push(ServerColumn { id, read: read.clone(), is_live: self.is_live(read) });
        }
        columns.sort_by_key(|column| column.read.number);
        columns
    }
}

/// A working copy of a table's columns, with those that its mapping leaves implicit.
#[derive(Clone)]
pub(super) struct Columns {
    /// The server whose description is being judged.
    stream: SourceTabletId,
    pub(super) servers: BTreeMap<SourceTabletId, Vec<ServerColumn>>,
    all: BTreeMap<ColumnId, MappedColumn>,
    /// The names that no server has had for these columns before this description.
    new_names: Vec<(ColumnId, String)>,
    /// The columns that the newest rows have, although nothing is known about them.
    unaccounted: BTreeSet<ColumnId>,
}

impl Columns {
    pub(super) fn load(judge: &Judge<'_>, stream: SourceTabletId, mapping: &TableMapping) -> Self {
        let mut all = mapping.columns.clone();
        let mut servers = BTreeMap::from([(stream, Vec::new())]);
        let mut assumed = BTreeSet::new();
        for (server, source) in judge.sources(&mapping.name) {
            let columns = source.columns(server, mapping);
            for ServerColumn { id, read, .. } in &columns {
                let column = all.entry(id.clone()).or_insert_with(|| MappedColumn::named(&id.0));
                column.source_names.insert(read.name.clone());
            }
            servers.insert(server, columns);
            assumed.extend(source.history.assumed.iter().map(|(_, id)| id));
        }

        // Stored rows and the replica may still have the columns of any version.
        let mut unaccounted = BTreeSet::new();
        if let Some((_, table)) = judge.tables.find(&mapping.name) {
            for version in (1..=table.last_version()).rev() {
                for column in table.columns(version).unwrap_or_default() {
                    let id = mapping.earlier.id_in(version, &column.name);
                    if all.contains_key(&id) || assumed.contains(&id) {
                        continue;
                    }
                    all.insert(
                        id.clone(),
                        MappedColumn { name: mapping.name_of(&id), ..MappedColumn::named(&id.0) },
                    );
                    if version == table.last_version() {
                        unaccounted.insert(id);
                    }
                }
            }
        }
        Self { stream, servers, all, new_names: Vec::new(), unaccounted }
    }

    /// Writes the columns to a mapping, without what is implicit.
    pub(super) fn store(&self, mapping: &mut TableMapping) {
        mapping.columns.clear();
        for (id, column) in &self.all {
            let implicit = MappedColumn::named(&id.0);
            let mut column =
                MappedColumn { attributes: BTreeMap::new(), is_dropped: false, ..column.clone() };
            if column == implicit {
                continue;
            }
            if column.name != implicit.name || column.source_names != implicit.source_names {
                for (server, ServerColumn { read, is_live, .. }) in self.at_servers(id) {
                    let name = is_live.then(|| read.name.clone());
                    column.attributes.insert(server, Attribute { number: read.number, name });
                }
            }
            column.is_dropped = !self.is_live(id);
            mapping.columns.insert(id.clone(), column);
        }
    }

    pub(super) fn own(&self) -> &[ServerColumn] {
        self.servers.get(&self.stream).map_or(&[], Vec::as_slice)
    }

    fn own_mut(&mut self) -> &mut Vec<ServerColumn> {
        self.servers.entry(self.stream).or_default()
    }

    fn others(&self) -> impl Iterator<Item = &[ServerColumn]> {
        let others = self
            .servers
            .iter()
            .filter(|(server, columns)| **server != self.stream && !columns.is_empty());
        others.map(|(_, columns)| columns.as_slice())
    }

    fn get_mut(&mut self, id: &ColumnId) -> &mut MappedColumn {
        self.all.entry(id.clone()).or_default()
    }

    /// Returns a column at each server that has it, or has dropped it.
    fn at_servers(&self, id: &ColumnId) -> impl Iterator<Item = (SourceTabletId, &ServerColumn)> {
        self.servers.iter().filter_map(move |(server, columns)| {
            Some((*server, columns.iter().find(|column| column.id == *id)?))
        })
    }

    fn is_live(&self, id: &ColumnId) -> bool {
        self.at_servers(id).any(|(_, column)| column.is_live)
    }

    /// Returns the first column that the same migration has added on any server.
    fn origin<'a>(&'a self, id: &'a ColumnId) -> &'a ColumnId {
        self.all.get(id).and_then(|column| column.repeats.as_ref()).unwrap_or(id)
    }

    /// Whether a server has run the migration that added this column.
    fn has_had(&self, server: &[ServerColumn], id: &ColumnId) -> bool {
        server.iter().any(|column| self.origin(&column.id) == self.origin(id))
    }

    /// Adds a column that no server has yet.
    fn create(&mut self, name: &str) -> ColumnId {
        let is_taken = |id: &ColumnId| {
            self.all.contains_key(id)
                || self.all.values().any(|other| other.source_names.contains(&id.0))
        };
        let mut id = ColumnId::from(name);
        let mut number = 1;
        while is_taken(&id) {
            number += 1;
            id = ColumnId(format!("{name}#{number}"));
        }
        self.all
            .insert(id.clone(), MappedColumn { name: String::new(), ..MappedColumn::named(name) });
        id
    }
}
