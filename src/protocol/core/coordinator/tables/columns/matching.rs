//! Gives each of a server's columns an ID when it first appears.
//!
//! Servers run the same migrations in the same order, but may be any number of them apart. So a new
//! column is the oldest column of another server that has had its name, and that this server has
//! not had. If there is none, this server is the first to add it.

use super::values::{are_alike, old_value};
use super::{Columns, ServerColumn, live};
use crate::coordinator::tables::{ColumnId, PublishedColumn, PublishedTable};
use crate::planted::{Bug, planted};

/// Another server's column, which may be the same as a new one.
struct Candidate {
    id: ColumnId,
    number: i16,
    /// Whether any server still has it.
    is_live: bool,
    /// Whether it has the new column's name now.
    has_name: bool,
    /// Whether it has the new column's type and default.
    is_alike: bool,
}

/// Keeps only the candidates that have a property, if any has it.
fn prefer(candidates: &mut Vec<Candidate>, property: impl Fn(&Candidate) -> bool) {
    if candidates.iter().any(&property) {
        candidates.retain(property);
    }
}

impl Columns {
    /// Takes the first reading of a server's table. Its rows will be copied, or it has none.
    pub(crate) fn appear(&mut self, table: &PublishedTable) {
        self.own_mut().clear();
        let is_alone = self.others().next().is_none();
        let mut equal = self.ids_of_equal_table(table).into_iter();
        for read in &table.columns {
            let mut id = equal.next();
            if is_alone {
                // The replica may have the column from an earlier table or stream.
                id = self
                    .all
                    .iter()
                    .find(|(_, column)| column.name == read.name)
                    .map(|(id, _)| id.clone());
            }
            let id = id.unwrap_or_else(|| self.identify(table, read));
            if is_alone {
                self.get_mut(&id).fill = None;
            }
            self.push(id, read);
        }
    }

    /// Returns the IDs of a server that has the same columns, preferably with the same attribute
    /// numbers.
    fn ids_of_equal_table(&self, table: &PublishedTable) -> Vec<ColumnId> {
        let pairs = |other| live(other).map(|column| &column.read).zip(&table.columns);
        let equal = self.others().filter(|other| {
            live(other).count() == table.columns.len()
                && pairs(other).all(|(other, own)| other.name == own.name)
        });
        let best =
            equal.max_by_key(|other| pairs(other).all(|(other, own)| other.number == own.number));
        best.into_iter().flat_map(live).map(|column| column.id.clone()).collect()
    }

    /// Takes a later reading of the same table.
    pub(crate) fn update(&mut self, table: &PublishedTable) {
        for mut column in std::mem::take(self.own_mut()) {
            column.is_live = false;
            if let Some(read) = table.column(column.read.number) {
                if self.get_mut(&column.id).source_names.insert(read.name.clone()) {
                    self.new_names.push((column.id.clone(), read.name.clone()));
                }
                column.read = read.clone();
                column.is_live = true;
            }
            self.own_mut().push(column);
        }
        for read in &table.columns {
            if self.own().iter().all(|known| known.read.number != read.number) {
                self.add(table, read);
            }
        }
        self.own_mut().sort_by_key(|column| column.read.number);
    }

    /// Gives the server a further column.
    pub(crate) fn add(&mut self, table: &PublishedTable, read: &PublishedColumn) -> ColumnId {
        let id = self.identify(table, read);
        self.push(id.clone(), read);
        id
    }

    fn push(&mut self, id: ColumnId, read: &PublishedColumn) {
        self.get_mut(&id).source_names.insert(read.name.clone());
        self.own_mut().push(ServerColumn { id, read: read.clone(), is_live: true });
    }

    fn identify(&mut self, table: &PublishedTable, read: &PublishedColumn) -> ColumnId {
        if planted(Bug::ReusedNameIsSameColumn) {
            return read.name.as_str().into();
        }
        let mut candidates = self.candidates(table, read);
        prefer(&mut candidates, |candidate| candidate.is_alike);
        // The other server has added the column twice, or has undone its migration and repeated it.
        // Taking the live column is right in the second case, and `disputes` notices the first.
        if candidates.iter().any(|candidate| candidate.has_name) {
            candidates.retain(|candidate| candidate.is_live);
        }

        let oldest =
            candidates.into_iter().min_by_key(|candidate| (candidate.number, !candidate.is_live));
        match oldest {
            Some(Candidate { id, is_live: true, .. }) => id,
            Some(Candidate { id: dropped, .. }) => self.repeat(&dropped, &read.name),
            None => {
                let id = self.create(&read.name);
                self.new_names.push((id.clone(), read.name.clone()));
                id
            }
        }
    }

    /// Creates a column in place of a dropped one, which the replica may have dropped too.
    fn repeat(&mut self, dropped: &ColumnId, name: &str) -> ColumnId {
        let origin = self.origin(dropped).clone();
        let source_names = self.get_mut(dropped).source_names.clone();
        let id = self.create(name);
        let column = self.get_mut(&id);
        column.repeats = Some(origin);
        column.source_names = source_names;
        id
    }

    fn candidates(&self, table: &PublishedTable, read: &PublishedColumn) -> Vec<Candidate> {
        let fill = old_value(table, read).ok();
        let mut candidates = Vec::new();
        for server in self.others() {
            let offset = self.offset_to(server);
            for other in server {
                let Some(column) = self.all.get(&other.id) else { continue };
                if !column.source_names.contains(&read.name) || self.has_had(self.own(), &other.id)
                {
                    continue;
                }
                // A column may have been dropped long before this server got the table.
                let number = other.read.number - offset;
                let is_live = self.is_live(&other.id);
                if is_live || number == read.number {
                    candidates.push(Candidate {
                        id: other.id.clone(),
                        number,
                        is_live,
                        has_name: other.is_live && other.read.name == read.name,
                        is_alike: are_alike(other.read.type_id, read.type_id)
                            && fill.as_ref() == Some(&column.fill),
                    });
                }
            }
        }
        candidates
    }

    /// Returns by how much another server's attribute numbers exceed this one's, at the last column
    /// that both have had. A server that was restored from a dump lacks the dropped columns.
    fn offset_to(&self, server: &[ServerColumn]) -> i16 {
        let offset = |own: &ServerColumn| {
            let same =
                server.iter().find(|other| self.origin(&other.id) == self.origin(&own.id))?;
            Some(same.read.number - own.read.number)
        };
        self.own().iter().rev().find_map(offset).unwrap_or_default()
    }
}
