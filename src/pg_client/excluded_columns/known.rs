//! What is known about one server's excluded columns at one moment. It is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use tokio_postgres::Row;
use untorn_core::naming::columns::ColumnPattern;

/// The unquoted names of a column at its source.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ColumnName {
    pub schema: String,
    pub table: String,
    pub column: String,
}

impl ColumnName {
    #[must_use]
    pub fn new(schema: &str, table: &str, column: &str) -> Self {
        Self { schema: schema.to_owned(), table: table.to_owned(), column: column.to_owned() }
    }
}

impl fmt::Display for ColumnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.schema, self.table, self.column)
    }
}

/// An excluded column of one server.
#[derive(Clone, Debug)]
pub struct Column {
    /// The OID of its table.
    pub relation: u32,
    /// Its attribute number.
    pub number: i16,
    pub name: ColumnName,
    /// The configured pattern because of which it is excluded.
    pub rule: String,
    /// Whether its table can have partitions or children.
    pub has_children: bool,
    pub is_partition: bool,
}

impl Column {
    pub(super) fn from_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            relation: row.try_get("relation")?,
            number: row.try_get("number")?,
            name: ColumnName {
                schema: row.try_get("schema_name")?,
                table: row.try_get("table_name")?,
                column: row.try_get("column_name")?,
            },
            rule: row.try_get("rule")?,
            has_children: row.try_get("has_children")?,
            is_partition: row.try_get("is_partition")?,
        })
    }
}

/// A configured pattern, and what it matches at one server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) text: String,
    pub(super) pattern: ColumnPattern,
}

/// What is remembered about a column that is identified by its numbers.
#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) rule: String,
    /// Every name that it was seen with.
    pub(super) names: BTreeSet<String>,
}

/// One database's excluded columns.
#[derive(Clone, Default)]
pub(super) struct Numbered {
    pub(super) origin: String,
    /// By the table's OID and the attribute number.
    pub(super) columns: BTreeMap<(u32, i16), History>,
}

/// The names that the excluded columns have had at any shard. A new shard, or a table that is
/// created again, has only those in common with the original.
#[derive(Clone, Default)]
pub(super) struct Named {
    /// The rule of each. A partition's are implied by its parent's.
    pub(super) rules: BTreeMap<ColumnName, String>,
    /// The names of the columns that a new partition or child may have.
    pub(super) inheritable: BTreeSet<String>,
}

/// The excluded columns of one server. Clones share their contents.
#[derive(Clone, Default)]
pub struct Known {
    pub(super) rules: Arc<[Rule]>,
    pub(super) numbered: Arc<Numbered>,
    pub(super) named: Arc<Named>,
}

impl Known {
    /// Whether nothing has been found between the two.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.numbered, &other.numbered) && Arc::ptr_eq(&self.named, &other.named)
    }

    /// Returns the rule that excludes the column of this name.
    #[must_use]
    pub fn rule_for_name(&self, name: &ColumnName) -> Option<&str> {
        let ColumnName { schema, table, column } = name;
        let matching = self.rules.iter().find(|rule| rule.pattern.matches(schema, table, column));
        matching.map(|rule| &rule.text).or_else(|| self.named.rules.get(name)).map(String::as_str)
    }

    /// Returns the rule that excludes a column, given its table's OID and its attribute number.
    #[must_use]
    pub fn rule_for(&self, relation: u32, number: i16, name: &ColumnName) -> Option<&str> {
        match self.numbered.columns.get(&(relation, number)) {
            Some(history) => Some(&history.rule),
            None => self.rule_for_name(name),
        }
    }

    /// Returns the attribute numbers of a table's excluded columns, each with all of its names.
    pub fn of_table(&self, relation: u32) -> impl Iterator<Item = (i16, &BTreeSet<String>)> {
        let columns = self.numbered.columns.range((relation, i16::MIN)..=(relation, i16::MAX));
        columns.map(|((_, number), history)| (*number, &history.names))
    }

    /// Whether a column of this name would be excluded in some partition or child.
    #[must_use]
    pub fn may_be_inherited(&self, column: &str) -> bool {
        self.named.inheritable.contains(column)
    }
}
