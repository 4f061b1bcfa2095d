//! Changes that only touch a source's catalog, and that a replica whose schema follows makes
//! without a copy: renamed tables, columns and enum labels, and new columns with a constant
//! default.
//!
//! A source identifies a table by its OID and a column by its attribute number, but rows name
//! them. Rows that are still on their way, and rows of servers that have yet to migrate, have the
//! old names and lack the new columns. A table's [`Bindings`] say where their values belong. They
//! hold for older and newer rows alike, so the order of those rows does not matter.

use super::Labels;
use crate::definition::TableDefinition;
use crate::record::{Column, HybridTime, OpId, SourceTabletId, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// PostgreSQL's limit on a table's attribute numbers.
const ATTRIBUTES_MAX: i16 = 1600;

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

/// A name that has passed from one column to another. Rows of older versions still use it for the
/// former column.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct ReusedName {
    pub name: String,
    /// The last version of the table's columns in which the name has its former meaning.
    pub through_version: u32,
    /// The replica's name for the column that the name used to mean.
    pub column: String,
}

/// A column that one server still calls by a name which the replica has given to another column.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct LaggingName {
    pub stream: SourceTabletId,
    /// The table's OID at that server.
    pub relation: u32,
    /// The column's attribute number at that server.
    pub number: i16,
    /// The name that the server still uses.
    pub name: String,
    /// The name under which the transaction log has the column.
    pub column: String,
}

/// The key with which a stream now writes, if it has changed since the stream's part was copied.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct ChangedKey {
    pub stream: SourceTabletId,
    /// The base of that copy. A later copy has its own key.
    pub base: HybridTime,
    /// The replica's names, in the order of the source's columns.
    pub columns: Vec<String>,
}

/// How the sources' rows of one table map to the replica's table.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Bindings {
    /// The table's name in the transaction log and at the replica.
    pub name: String,
    /// The other names that any server has had for it.
    pub former_names: BTreeSet<String>,
    /// The table's name at each server where it differs from `name`.
    pub source_names: BTreeMap<SourceTabletId, String>,
    /// The replica's name for each other name that a column has had.
    pub aliases: BTreeMap<String, String>,
    /// The names that have passed to other columns, oldest first. These take precedence over the
    /// aliases.
    pub reused: Vec<ReusedName>,
    /// The values for rows that lack a column, by the replica's name of the column.
    pub fills: BTreeMap<String, Fill>,
    /// Set if an enum label that the table's columns use was renamed since its last copy.
    pub labels: Option<Labels>,
    /// Set if a change of the key was followed without a copy.
    pub key: Option<ChangedKey>,
    /// The names that some servers still use for other columns. They are translated before a
    /// server's columns are logged, so no stored row depends on them.
    pub lagging: Vec<LaggingName>,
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

    /// Like [`Self::column`], for rows that were written with a version of the table's columns.
    #[must_use]
    pub fn column_in<'a>(&'a self, version: u32, name: &'a str) -> &'a str {
        let mut reused = self.reused.iter();
        let former = reused.find(|former| former.name == name && version <= former.through_version);
        former.map_or_else(|| self.column(name), |former| &former.column)
    }

    /// Translates the names of a server's columns into the transaction log's names. Returns `None`
    /// if two columns would get the same name, which shows that the server has migrated.
    #[must_use]
    pub fn logged_names<'a>(
        &self,
        stream: SourceTabletId,
        names: impl Iterator<Item = &'a String>,
    ) -> Option<Vec<String>> {
        let mut logged = Vec::new();
        for name in names {
            let found = self
                .lagging
                .iter()
                .find(|lagging| lagging.stream == stream && lagging.name == *name);
            logged.push(found.map_or(name, |lagging| &lagging.column).clone());
        }
        (BTreeSet::from_iter(&logged).len() == logged.len()).then_some(logged)
    }

    /// Gives a server's columns their [`Self::logged_names`], and returns whether that was
    /// possible.
    pub fn rename_lagging(&self, stream: SourceTabletId, columns: &mut [Column]) -> bool {
        let Some(names) = self.logged_names(stream, columns.iter().map(|column| &column.name))
        else {
            return false;
        };
        for (column, name) in columns.iter_mut().zip(names) {
            column.name = name;
        }
        true
    }

    /// Returns the last version of the table in which a reused name has its former meaning, or 0.
    /// New rows need a later version, even if their columns have the same names.
    pub(crate) fn outdated_versions(&self) -> u32 {
        self.reused.last().map_or(0, |former| former.through_version)
    }

    /// Returns the columns that the rows of a source's schema lack, with their values.
    pub fn missing_from<'a>(
        &'a self,
        schema: &'a TableSchema,
    ) -> impl Iterator<Item = (&'a String, &'a Fill)> {
        let has = |name: &str| {
            schema.columns.iter().any(|column| self.column_in(schema.version, &column.name) == name)
        };
        self.fills.iter().filter(move |(name, _)| !has(name))
    }

    /// Returns a schema under the replica's names, with the columns of [`Self::missing_from`]
    /// appended.
    #[must_use]
    pub fn bind(&self, schema: &TableSchema) -> TableSchema {
        let own = schema.columns.iter().map(|column| Column {
            name: self.column_in(schema.version, &column.name).to_owned(),
            ..column.clone()
        });
        let filled = self.missing_from(schema).map(|(name, fill)| Column {
            name: name.clone(),
            type_name: fill.type_name.clone(),
            key: false,
        });
        TableSchema { name: self.name.clone(), columns: own.chain(filled).collect(), ..*schema }
    }

    /// Returns a source's definition under the replica's names.
    #[must_use]
    pub fn bind_definition(
        &self,
        stream: SourceTabletId,
        definition: &TableDefinition,
    ) -> TableDefinition {
        let mut bound = definition.clone();
        bound.name.clone_from(&self.name);

        // Translate in two steps: from the server's names to the log's, and from those to the
        // replica's.
        let logged = self
            .logged_names(stream, definition.columns.iter().map(|defined| &defined.column.name));
        for (defined, name) in bound.columns.iter_mut().zip(logged.unwrap_or_default()) {
            defined.column.name = name;
        }
        for defined in &mut bound.columns {
            defined.column.name = self.column(&defined.column.name).to_owned();
        }
        bound
    }

    /// Whether any row may rely on these bindings for the name or the value of a column.
    pub(crate) fn binds_columns(&self) -> bool {
        !self.aliases.is_empty() || !self.fills.is_empty() || !self.lagging.is_empty()
    }

    /// Gives the replica's column another name, and makes its current one an alias.
    pub(crate) fn rename_column(&mut self, from: &str, to: &str) {
        // The column may be returning to an earlier name, which then stops being an alias.
        self.aliases.remove(to);
        // Aliases are resolved in a single lookup, so everything that led to the old name must lead
        // directly to the new one.
        let reused = self.reused.iter_mut().map(|former| &mut former.column);
        let key = self.key.iter_mut().flat_map(|key| &mut key.columns);
        for target in
            self.aliases.values_mut().chain(reused).chain(key).filter(|target| *target == from)
        {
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
    /// Adds a column, and gives it the value `fill` in the existing rows.
    AddColumn {
        name: String,
        fill: Fill,
    },
    /// Adds a column that is NULL in old rows. Such a column needs a step only if it must exist
    /// before a later step, or must not get the default of its domain.
    AddNullColumn {
        name: String,
        sql_type: String,
    },
    /// Replaces one stream's rows by key, with the copy that the same entry makes visible. The
    /// other streams' rows stay.
    Upsert {
        stream: SourceTabletId,
        /// The names of the key's columns, in order.
        key: Vec<String>,
    },
    /// Renames a label of an enum type.
    RenameLabel {
        /// The enum's OID at the source.
        id: u32,
        /// Its name in SQL, with its schema.
        type_name: String,
        from: String,
        to: String,
    },
    /// Deletes the rows of a server that has dropped the table.
    DeleteRows {
        stream: SourceTabletId,
    },
    /// Gives a column a provisional name, because another column needs its name. Does nothing if
    /// the replica lacks the column.
    SetColumnAside {
        from: String,
        to: String,
    },
    /// Changes the key to [`Bindings::key`]. The rows of the current hold may still have been
    /// written under earlier keys.
    ChangeKey,
    /// These streams' copies, which the same entry makes visible, have only keys. Their rows stay,
    /// and all others are deleted.
    KeepKeys {
        streams: Vec<SourceTabletId>,
        /// The names of the key's columns, in order.
        key: Vec<String>,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RenameTable { from, to, .. } => write!(f, "rename table {from} to {to}"),
            Self::RenameColumn { from, to } => write!(f, "rename column {from} to {to}"),
            Self::SetColumnAside { from, .. } => write!(f, "free the name of column {from}"),
            Self::ChangeKey => write!(f, "change the key"),
            Self::AddColumn { name, .. } => write!(f, "add column {name} with a default"),
            Self::AddNullColumn { name, .. } => write!(f, "add column {name}"),
            Self::Upsert { .. } => write!(f, "replace one server's rows by their keys"),
            Self::DeleteRows { .. } => write!(f, "delete the rows of a server that has dropped it"),
            Self::KeepKeys { .. } => write!(f, "delete the rows that no other server has"),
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

/// The recent migrations of one stream's table. A reading of the catalog is usually ahead of the
/// stream, so the stream's next rows may have other columns than the last reading shows.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct ColumnHistory {
    /// The server's flush position after the reading that showed the last change. Rows up to here
    /// may predate that change. The next five fields sum up all changes that the stream had not
    /// passed at the time of that reading.
    pub until: OpId,
    /// The highest attribute number before those changes.
    pub highest_before: i16,
    /// Whether they added or renamed a column.
    pub has_new_names: bool,
    /// Whether they changed the key.
    pub has_new_key: bool,
    /// The attribute numbers of the columns that they dropped.
    pub dropped: BTreeSet<i16>,
    /// Whether a name may have meant different columns during those changes, so that rows must be
    /// attributed by attribute number.
    pub is_numbered: bool,
    /// The stream's notes about dropped columns, by attribute number. `None` if a column has
    /// several.
    pub drop_notes: BTreeMap<i16, Option<DropNote>>,
    /// The names that uncommitted transactions have sent, and that no reading has shown.
    pub unexplained: BTreeSet<String>,
    /// The attribute numbers of new columns that no [`Step`] has added.
    pub unadded: BTreeSet<i16>,
    /// Whether the table got a new file that was assumed to have the same rows. A note about a
    /// rewrite counts only then, so that a forged or rolled-back one causes no copy.
    pub has_new_file: bool,
    /// Set while the part is copied without the other servers' parts, or without its values. Any
    /// other request for its copy clears it.
    pub upsert: Option<KeptKeys>,
}

/// A stream's note that a transaction has dropped a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct DropNote {
    /// The table's OID.
    pub relation: u32,
    pub number: i16,
    /// Whether the column had a default, or was generated.
    pub had_expression: bool,
    /// Where the transaction ends in the WAL; zero until that is known.
    pub end: u64,
}

impl DropNote {
    /// Parses a note such as `16400 3 f`: the table's OID, the attribute number, and
    /// `had_expression`. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let relation = words.next()?.parse().ok()?;
        let number = words.next()?.parse().ok()?;
        let had_expression = words.next()? != "f";
        if !(1..=ATTRIBUTES_MAX).contains(&number) {
            return None;
        }
        Some(Self { relation, number, had_expression, end: 0 })
    }
}

/// How well it is known that a part's next copy has the keys that the stream has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum KeptKeys {
    /// The catalog shows no obstacle, but the note about the rewrite has not arrived.
    AwaitingNote,
    /// The keys are unchanged, so the copy can replace the old rows by key.
    Proved,
    /// Its rows are unchanged, and the copy has nothing but their keys.
    OnlyKeys,
}

/// A log item about a change that is followed without a copy.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum BindingItem {
    /// The replica makes these changes in order, in one transaction.
    Altered(Vec<Alteration>),
    /// Replaces the column history of a stream's part of a table.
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
