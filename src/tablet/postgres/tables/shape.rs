//! The server's tables, as statements need them: which columns they have, of which types, and what tells their rows apart.

use super::names::quoted;
use crate::problem::{Kind, Problem};
use crate::record::{TableId, TableSchema};
use crate::tablet::postgres::servers::sharding::Sharding;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A table of the server under one version of the source's shape.
#[derive(Debug)]
pub struct TableShape {
    pub schema: TableSchema,
    /// Its name as SQL takes it.
    pub quoted: String,
    /// The same as a statement over its rows takes it: without those of tables that inherit from it.
    pub rows: String,
    /// The schema's key columns, in the order of a row's key; empty for a table whose rows cannot be told apart.
    pub key: Vec<usize>,
    /// What says of each key column that two values are equal: a cast of both, if any, and the operator of the key's own index,
    /// wherever its type lives.
    pub equals: Vec<(String, String)>,
    /// Each column's name as SQL takes it, and the type that its text is read as.
    pub columns: Vec<(String, String)>,
    /// Each column's type as the server has it, with its precision or length.
    pub exact: Vec<String>,
    /// Columns that some version of the source's table lacks: NULL in rows from before they were added.
    pub added: Vec<usize>,
    /// Columns that some version has of another type.
    pub retyped: Vec<usize>,
    /// Key columns of a type that takes different texts for equal, such as `1.0` and `1.00`.
    pub loose: Vec<usize>,
    /// The first key column holds whole numbers.
    pub integer_key: bool,
    /// The server keeps other columns unique as well, or a partition may.
    pub other_unique: bool,
    pub parted: bool,
    /// Triggers, rules or CHECK functions of the server's depend on the order of changes: each change of the source is carried out by itself.
    pub acts: bool,
    /// They may leave rows out.
    pub leaves_out: bool,
    /// A CHECK constraint calls a function, which may read other tables: its rows are written after theirs.
    pub reads_others: bool,
    /// A copy is on its way, and brings the rows that are missing.
    pub awaited: bool,
    /// A crash of the server empties it.
    pub unlogged: bool,
    /// The tables, as the log names them, that it is a partition of at the server.
    pub part_of: Vec<String>,
    /// Its server has Citus, which may distribute it at any time.
    pub at_citus: bool,
    /// Where its rows are.
    pub sharding: Sharding,
}

impl TableShape {
    /// Refuses a partition of a table that is replicated as a whole, because that one's copy would empty it.
    ///
    /// # Errors
    /// Which table it is a partition of, and the SQL that detaches it.
    pub fn check_apart<'a>(&self, mut replicated: impl Iterator<Item = &'a TableSchema>) -> Result<(), Problem> {
        let Some(whole) = replicated.find(|table| self.part_of.contains(&table.name)) else { return Ok(()) };
        let (part, whole) = (&self.quoted, quoted(&whole.name));
        let message = format!("table {part} is a partition of {whole} here, and a table of its own at the source");
        Err(Problem::new(Kind::TableDefinition, message)
            .with_sql(format!("ALTER TABLE {whole} DETACH PARTITION {part};")))
    }

    /// Whether a row that is not there need not be.
    #[must_use]
    pub fn may_lack_rows(&self) -> bool {
        self.leaves_out || self.awaited
    }

    /// Finds the columns that other versions of the source's table lack, or have of another type.
    pub fn compare_with<'a>(&mut self, versions: impl Iterator<Item = &'a TableSchema> + Clone) {
        for (place, column) in self.schema.columns.iter().enumerate() {
            let found = |version: &'a TableSchema| version.columns.iter().find(|known| known.name == column.name);
            if versions.clone().any(|version| found(version).is_none()) {
                self.added.push(place);
            } else if versions.clone().any(|version| found(version).is_some_and(|f| f.type_name != column.type_name)) {
                self.retyped.push(place);
            }
        }
    }
}

/// The shapes known so far, by table and version.
pub type ShapeCache = Arc<BTreeMap<(TableId, u32), Arc<TableShape>>>;

/// The newest shape of a table.
pub fn newest(shapes: &ShapeCache, table: TableId) -> Option<&Arc<TableShape>> {
    shapes.range((table, 0)..=(table, u32::MAX)).next_back().map(|(_, shape)| shape)
}
