//! How a source's server describes the tables that its stream carries.

use serde::{Deserialize, Serialize};

/// A column as the source's catalog describes it.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct PublishedColumn {
    /// Its number in its table, which no later column is given.
    pub number: i16,
    pub name: String,
    /// The number of its type.
    pub type_id: u32,
    /// The rows that were there when it was added may have a value: a default, or an identity.
    pub filled: bool,
}

/// A table of a stream's publication as its server describes it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct PublishedTable {
    /// `schema.table`.
    pub name: String,
    /// What tells it from another table of that name, earlier or later.
    pub relation: u32,
    /// Its columns, by number.
    pub columns: Vec<PublishedColumn>,
    /// A [`super::Scope`]. The log keeps it apart ([`super::Item::Scoped`]), because entries of version 3 lack it.
    #[serde(skip)]
    pub scope: String,
}

impl PublishedTable {
    /// Whether rows copied under these columns say less or something else than a copy under `newer` would.
    #[must_use]
    pub fn needs_copy_as(&self, newer: &[PublishedColumn]) -> bool {
        !self.columns.is_empty()
            && newer.iter().any(|column| match self.columns.iter().find(|known| known.number == column.number) {
                Some(known) => (&known.name, known.type_id) != (&column.name, column.type_id),
                // One of the name that a column had which is gone: the rows say that one's values.
                None => column.filled || self.columns.iter().any(|known| known.name == column.name),
            })
    }

    /// Whether a row that was written under these columns holds something else under `newer`, so that nobody finds it by what
    /// it holds any more. One that was added is NULL there, and changes nothing, if it was not filled.
    #[must_use]
    pub fn holds_otherwise(&self, newer: &[PublishedColumn]) -> bool {
        let is_same = |known: &PublishedColumn, column: &PublishedColumn| {
            let same_number = known.number == column.number || known.number == 0 || column.number == 0;
            same_number && (&column.name, column.type_id) == (&known.name, known.type_id)
        };
        let stays = |known: &PublishedColumn| newer.iter().any(|column| is_same(known, column));
        let was_there = |column: &PublishedColumn| self.columns.iter().any(|known| known.name == column.name);
        let is_filled = |column: &PublishedColumn| column.filled && !was_there(column);
        let known = !self.columns.is_empty() && !newer.is_empty();
        known && (!self.columns.iter().all(stays) || newer.iter().any(is_filled))
    }
}

/// What a stream says of a table that it is about to send changes of, beside the columns that the log numbers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Spoken {
    /// What tells the table from another one of its name. Of a CDC service: its version of the columns.
    pub relation: u32,
    /// What its rows are found by where they have no key: everything that they hold. No columns where they have a key, or are
    /// never changed. Those that are gone by now have no number.
    pub content: Vec<PublishedColumn>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(number: i16, name: &str, type_id: u32, filled: bool) -> PublishedColumn {
        PublishedColumn { number, name: name.into(), type_id, filled }
    }

    #[test]
    fn only_what_old_rows_cannot_say_needs_a_copy() {
        let columns = vec![column(1, "id", 23, false), column(2, "body", 25, false)];
        let known =
            PublishedTable { name: "public.t".into(), relation: 1, columns: columns.clone(), scope: String::new() };
        assert!(!known.needs_copy_as(&columns));
        assert!(!known.needs_copy_as(&columns[..1]), "a column that is gone");
        let with = |column| [&columns[..], &[column]].concat();
        assert!(!known.needs_copy_as(&with(column(3, "note", 25, false))), "a new column is NULL in old rows");
        assert!(known.needs_copy_as(&with(column(3, "note", 25, true))), "a default");
        assert!(known.needs_copy_as(&[columns[0].clone(), column(2, "text", 25, false)]), "renamed");
        assert!(known.needs_copy_as(&[columns[0].clone(), column(2, "body", 1043, false)]), "retyped");
        assert!(known.needs_copy_as(&[columns[0].clone(), column(3, "body", 25, false)]), "dropped and added anew");
        assert!(
            !known.needs_copy_as(&[columns[0].clone(), column(3, "other", 25, false)]),
            "dropped, and another added"
        );
    }

    /// Rows without a key are found by what they hold: by names and values, as long as the columns are the same ones.
    #[test]
    fn rows_hold_otherwise_once_a_column_of_theirs_is_another() {
        let columns = vec![column(1, "what", 25, false), column(2, "note", 25, false)];
        let known =
            PublishedTable { name: "public.t".into(), relation: 1, columns: columns.clone(), scope: String::new() };
        let spoken = |second: PublishedColumn| known.holds_otherwise(&[columns[0].clone(), second]);
        assert!(!known.holds_otherwise(&columns));
        assert!(
            !spoken(column(0, "note", 25, false)),
            "a column that is gone by now, and was there when this was written"
        );
        assert!(spoken(column(3, "note", 25, false)), "dropped and added anew");
        assert!(spoken(column(2, "text", 25, false)), "renamed");
        assert!(spoken(column(2, "note", 1043, false)), "retyped");
        assert!(known.holds_otherwise(&columns[..1]), "dropped");
        let with = |filled| [&columns[..], &[column(3, "new", 25, filled)]].concat();
        assert!(!known.holds_otherwise(&with(false)), "a new column is NULL in old rows");
        assert!(known.holds_otherwise(&with(true)), "a default");
        let undescribed = PublishedTable { columns: Vec::new(), ..known.clone() };
        assert!(!undescribed.holds_otherwise(&columns) && !known.holds_otherwise(&[]), "nobody has looked yet");
    }
}
