//! The declared placement of each table in a replica of several servers: spread by a column, or
//! the same on every server (rule "one placement").

use untorn_core::naming::matches_name;
use untorn_core::record::{TableSchema, split_table_name};

/// An entry of `[[replica.placement]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Declaration {
    /// Patterns for [`matches_pattern`].
    pub tables: Vec<String>,
    /// `None` if every server has all rows.
    pub column: Option<String>,
}

/// Which column spreads each table. A table that lacks its column is on every server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DistributionColumns {
    /// The column of the tables that no declaration lists.
    pub default: String,
    /// The first matching declaration applies.
    pub declared: Vec<Declaration>,
}

/// Whether a table's name matches a pattern, in which the schema and the table may each have a `*`.
#[must_use]
pub fn matches_pattern(pattern: &str, table: &str) -> bool {
    let Some((schema_pattern, name_pattern)) = split_table_name(pattern) else { return false };
    let Some((schema, name)) = split_table_name(table) else { return false };
    matches_name(&schema_pattern, &schema) && matches_name(name_pattern, name)
}

impl Declaration {
    #[must_use]
    pub fn lists(&self, table: &str) -> bool {
        self.tables.iter().any(|pattern| matches_pattern(pattern, table))
    }
}

impl DistributionColumns {
    #[must_use]
    pub fn declaration_of(&self, table: &str) -> Option<&Declaration> {
        self.declared.iter().find(|declaration| declaration.lists(table))
    }

    /// Returns the column that spreads the table `schema.name`, provided that the table has it.
    #[must_use]
    pub fn of(&self, table: &str) -> Option<&str> {
        match self.declaration_of(table) {
            Some(declaration) => declaration.column.as_deref(),
            None => Some(&self.default),
        }
    }

    #[must_use]
    pub fn spreads(&self, table: &TableSchema) -> bool {
        let name = self.of(&table.name);
        table.columns.iter().any(|column| Some(column.name.as_str()) == name)
    }
}
