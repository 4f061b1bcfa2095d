//! Changes that only touch a source's catalog, and that a replica whose schema follows makes
//! without a copy: renamed tables, columns and enum labels, and new columns with a constant default.
//!
//! A source identifies a table by its OID and a column by its attribute number, but rows name
//! them. Rows that are still on their way, and rows of servers that have yet to migrate, have the
//! old names and lack the new columns. A table's [`Bindings`] say where their values belong. They
//! hold for older and newer rows alike, so the order of those rows does not matter.

use super::Labels;
use crate::definition::TableDefinition;
use crate::record::{Column, OpId, SourceTabletId, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The value of a column in the rows that were written without it.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Fill {
    /// See [`Column::type_name`].
    pub type_name: String,
    /// The type in SQL, with its schema and modifiers.
    pub sql_type: String,
    /// The value's text form.
    pub value: String,
}

/// How the sources' rows of one table map to the replica's table.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Bindings {
    /// The table's name in the transaction log and at the replica.
    pub name: String,
    /// The other names that any server has had for it.
    pub former_names: BTreeSet<String>,
    /// Its name at the servers that use another one.
    pub source_names: BTreeMap<SourceTabletId, String>,
    /// The replica's name for each other name that a column has had.
    pub aliases: BTreeMap<String, String>,
    /// By the replica's name of the column.
    pub fills: BTreeMap<String, Fill>,
    /// Set if a label that its columns use was renamed since its last copy.
    pub labels: Option<Labels>,
}

impl Bindings {
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Returns the replica's name for a source's column.
    #[must_use]
    pub fn column<'a>(&'a self, name: &'a str) -> &'a str {
        self.aliases.get(name).map_or(name, String::as_str)
    }

    /// Returns the columns that rows with these source columns lack, with their values.
    pub fn missing_from<'a>(
        &'a self,
        columns: &'a [Column],
    ) -> impl Iterator<Item = (&'a String, &'a Fill)> {
        let has = |name: &str| columns.iter().any(|column| self.column(&column.name) == name);
        self.fills.iter().filter(move |(name, _)| !has(name))
    }

    /// Returns a schema under the replica's names. The columns of [`Self::missing_from`] follow
    /// its own.
    #[must_use]
    pub fn bind(&self, schema: &TableSchema) -> TableSchema {
        let own = schema.columns.iter().map(|column| self.bind_column(column));
        let filled = self.missing_from(&schema.columns).map(|(name, fill)| Column {
            name: name.clone(),
            type_name: fill.type_name.clone(),
            key: false,
        });
        TableSchema { name: self.name.clone(), columns: own.chain(filled).collect(), ..*schema }
    }

    /// Returns a source's definition under the replica's names.
    #[must_use]
    pub fn bind_definition(&self, definition: &TableDefinition) -> TableDefinition {
        let mut bound = definition.clone();
        bound.name.clone_from(&self.name);
        for defined in &mut bound.columns {
            defined.column = self.bind_column(&defined.column);
        }
        bound
    }

    fn bind_column(&self, column: &Column) -> Column {
        Column { name: self.column(&column.name).to_owned(), ..column.clone() }
    }

    pub(crate) fn binds_columns(&self) -> bool {
        !self.aliases.is_empty() || !self.fills.is_empty()
    }

    /// Gives the replica's column another name, and makes its current one an alias.
    pub(crate) fn rename_column(&mut self, from: &str, to: &str) {
        self.aliases.remove(to);
        for target in self.aliases.values_mut().filter(|target| *target == from) {
            to.clone_into(target);
        }
        self.aliases.insert(from.to_owned(), to.to_owned());
        if let Some(fill) = self.fills.remove(from) {
            self.fills.insert(to.to_owned(), fill);
        }
        if let Some(labels) = &mut self.labels
            && let Some(shape) = labels.shapes.remove(from)
        {
            labels.shapes.insert(to.to_owned(), shape);
        }
    }
}

/// A change to the replica's table that needs no copy of the whole table.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Step {
    RenameTable {
        from: String,
        to: String,
        /// Whether the source renamed the table's schema, and not the table.
        with_schema: bool,
    },
    RenameColumn {
        from: String,
        to: String,
    },
    AddColumn {
        name: String,
        fill: Fill,
    },
    /// Adds a column that is NULL in old rows, so that it precedes one that has a value in them, or
    /// does not get the default of its domain.
    AddNullColumn {
        name: String,
        sql_type: String,
    },
    /// The stream's copy that the same entry makes visible has the keys of its old rows. It replaces
    /// those, and the other streams' rows stay.
    Upsert {
        stream: SourceTabletId,
        /// The names of the key's columns, in order.
        key: Vec<String>,
    },
    RenameLabel {
        /// The enum's OID at the source.
        id: u32,
        /// Its name in SQL, with its schema.
        type_name: String,
        from: String,
        to: String,
    },
    /// The stream's server has dropped the table, whose rows record their server.
    DeleteRows {
        stream: SourceTabletId,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RenameTable { from, to, .. } => write!(f, "rename table {from} to {to}"),
            Self::RenameColumn { from, to } => write!(f, "rename column {from} to {to}"),
            Self::AddColumn { name, .. } => write!(f, "add column {name} with a default"),
            Self::AddNullColumn { name, .. } => write!(f, "add column {name}"),
            Self::Upsert { .. } => write!(f, "replace one server's rows by their keys"),
            Self::DeleteRows { .. } => write!(f, "delete the rows of a server that has dropped it"),
            Self::RenameLabel { type_name, from, to, .. } => {
                write!(f, "rename label {from} of {type_name} to {to}")
            }
        }
    }
}

/// The steps that the replica takes for one table, and the bindings that hold afterward.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Alteration {
    pub table: TableId,
    pub steps: Vec<Step>,
    pub bindings: Bindings,
}

/// What is known about the columns that a stream's rows of a table may have, besides those in the
/// last reading of the catalog.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct ColumnHistory {
    /// Rows up to this position may predate the last change. The next three fields describe all
    /// changes that the stream had not passed when that one was read.
    pub until: OpId,
    /// The highest attribute number before those changes.
    pub highest_before: i16,
    /// Whether they added or renamed a column.
    pub has_new_names: bool,
    /// Whether they dropped a column, so that a position in a row does not identify one.
    pub has_drops: bool,
    /// The names that uncommitted transactions have sent, and that no reading has shown.
    pub unexplained: BTreeSet<String>,
    /// The attribute numbers of new columns that no [`Step`] has added.
    pub unadded: BTreeSet<i16>,
    /// Whether the table got a new file that was assumed to have the same rows. A note about a
    /// rewrite counts only then, so that a forged or rolled-back one causes no copy.
    pub has_new_file: bool,
    /// Set while the part is copied without the other servers' parts. Any other request for its copy
    /// clears it.
    pub upsert: Option<KeptKeys>,
}

/// How well it is known that a part's next copy has the keys that the stream has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum KeptKeys {
    /// The catalog allows it, but the note about the rewrite has not arrived.
    AwaitingNote,
    Proved,
}

#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum BindingItem {
    /// The replica makes these changes in order, in one transaction.
    Altered(Vec<Alteration>),
    History {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        history: ColumnHistory,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema(names: &[&str]) -> TableSchema {
        let column =
            |name: &&str| Column { name: (*name).into(), type_name: "int4".into(), key: false };
        let columns = names.iter().map(column).collect();
        TableSchema { table: TableId(1), name: "public.old".into(), version: 1, columns }
    }

    #[test]
    fn rows_of_every_age_get_the_current_names_and_the_values_that_they_lack() {
        let mut bindings = Bindings::new("public.new");
        let fill = Fill { type_name: "int4".into(), sql_type: "integer".into(), value: "7".into() };
        bindings.fills.insert("x".into(), fill);
        for (from, to) in [("a", "b"), ("x", "y"), ("b", "c"), ("c", "b")] {
            bindings.rename_column(from, to);
        }
        let expected = TableSchema { name: "public.new".into(), ..schema(&["id", "b", "y"]) };
        for names in [&["id", "a"][..], &["id", "c", "x"], &["id", "b", "y"]] {
            assert_eq!(bindings.bind(&schema(names)), expected, "{names:?}");
        }
        assert!(!bindings.aliases.contains_key("b"));
    }
}
