//! What statements need to know about the server's tables: their columns, column types and keys.
//!
//! A `TableInfo` is built for each schema version in use, and cached. Wherever it refers to a
//! column by index, that is the column's position in `schema.columns`.

use super::names::quoted;
use crate::servers::sharding::Sharding;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use untorn_api::tablet::Sources;
use untorn_core::coordinator::Labels;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Cell, Key, Row, SourceTabletId, TableId, TableSchema};
use untorn_pg_client::quote;
use untorn_schema::{UNFILLED_PREFIX, repairs};

/// A column, as statements refer to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColumnInfo {
    /// The quoted name, which is a private one during a backfill.
    pub name: String,
    /// The quoted type that the column's text is cast to.
    pub type_name: String,
}

/// A type with a modifier, such as `varchar(3)`, within a domain or a composite type.
#[derive(Clone, Debug)]
pub struct InnerLimit {
    /// The way to it: 0 for the elements of an array, and otherwise the number of a field.
    pub path: Vec<usize>,
    pub exact_type: String,
}

impl InnerLimit {
    /// Parses the steps of the path, a colon, and the output of `format_type`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (path, exact_type) = text.split_once(':')?;
        let path = path.split_whitespace().map(|step| step.parse().ok()).collect::<Option<_>>()?;
        Some(Self { path, exact_type: exact_type.to_owned() })
    }
}

/// The names of a key's columns, in order, and a schema version that has this key.
#[derive(Clone, Debug)]
pub struct StreamKey {
    pub columns: Vec<String>,
    pub version: u32,
}

impl StreamKey {
    pub fn of(schema: &TableSchema) -> Self {
        let key = schema.columns.iter().filter(|column| column.key);
        Self { columns: key.map(|column| column.name.clone()).collect(), version: schema.version }
    }

    /// Whether two schema versions have different key columns.
    pub fn differs(one: &TableSchema, other: &TableSchema) -> bool {
        Self::of(one).columns != Self::of(other).columns
    }
}

/// A replica table, as seen through one schema version of the source's table.
#[derive(Clone, Debug)]
pub struct TableInfo {
    pub schema: TableSchema,
    /// The quoted, schema-qualified name.
    pub quoted: String,
    /// The name for DML statements, which excludes tables that inherit from this one.
    pub relation_expr: String,
    /// The indexes of the key columns, in key order. Empty for a table without a key.
    pub key: Vec<usize>,
    /// The key with which each stream writes, if the table has had several. A delete has only the
    /// key's values, so this tells which columns they belong to.
    pub stream_keys: BTreeMap<SourceTabletId, StreamKey>,
    /// How the key's index compares each key column: a cast and a collation for both sides, if any,
    /// and the schema-qualified operator.
    pub key_operators: Vec<(String, String)>,
    pub columns: Vec<ColumnInfo>,
    /// Each column's type on the server, with its precision or length.
    pub exact_types: Vec<String>,
    /// The modifiers within each column's type. The list may end early if the others have none.
    pub inner_limits: Vec<Vec<InnerLimit>>,
    /// The columns that some version of the source's table lacks. They are NULL in rows that
    /// predate them.
    pub added: Vec<usize>,
    /// The names of the columns that only other versions of the source's table have.
    pub absent: BTreeSet<String>,
    /// For each column, the value that it gets in a row that lacks it, such as one that was written
    /// before the column was added. `None` means NULL. The list may be empty if all are NULL.
    pub fills: Vec<Option<String>>,
    /// Set if its rows may have former names of enum labels.
    pub labels: Option<Labels>,
    /// The columns that have a different type in some version.
    pub retyped: Vec<usize>,
    /// The key columns in which equal values may have different texts, or *spellings*, such as
    /// `1.0` and `1.00`.
    pub ambiguous_keys: Vec<usize>,
    /// Whether the key's index has a nondeterministic collation. A source can make its own stricter
    /// without any sign in its rows.
    pub has_loose_collation: bool,
    /// Whether the key is `WITHOUT OVERLAPS`, so that `ON CONFLICT` cannot use it.
    pub has_temporal_key: bool,
    /// Whether triggers repeat its changes in a partitioned table to which it cannot be attached
    /// (rule "mirrors"). Its rows can then conflict with those of other tables.
    pub is_mirrored: bool,
    /// Whether the first key column is an integer.
    pub integer_key: bool,
    /// Whether the table has another unique constraint, or a partition may have one.
    pub has_other_unique: bool,
    /// The columns of each other unique index, except partial ones and those on expressions.
    pub unique_columns: Vec<Vec<usize>>,
    pub partitioned: bool,
    /// Whether the server's triggers, rules or CHECK functions depend on the order of changes, so
    /// that each source change is executed individually.
    pub is_order_sensitive: bool,
    /// Whether triggers or rules may suppress rows.
    pub may_suppress_rows: bool,
    /// Whether a CHECK constraint calls a function. The function may read other tables, so this
    /// table is written after them.
    pub has_check_functions: bool,
    /// Whether untorn keeps the table's definition in line with the source's.
    pub follows_source: bool,
    /// Whether a pending copy will supply missing rows.
    pub awaits_copy: bool,
    /// Whether a server crash empties the table.
    pub unlogged: bool,
    /// The tables that this one is a partition of on the server, from its parent up to the root, by
    /// their names in the transaction log.
    pub ancestors: Vec<String>,
    /// Whether the server has Citus, which may distribute the table at any time.
    pub has_citus: bool,
    /// Whether the source says which rows are new. A CDC service does not.
    pub marks_inserts: bool,
    /// Whether an update or a delete that does not find its key shows that the table differs.
    pub expects_old_rows: bool,
    /// The columns that a source has dropped, and whose values may differ from the sources'.
    pub dropped: Vec<usize>,
    /// The names of the server's columns.
    pub stored_columns: Vec<String>,
    /// Those of them that a source has dropped, even if this version lacks them.
    pub abandoned: Vec<String>,
    /// Those that other sources still have, while the first one's rows may have their former values.
    pub partly_dropped: Vec<String>,
    /// The stream whose version of a shared key is visible, whichever was written last.
    pub preferred_stream: Option<SourceTabletId>,
    /// The distribution of its rows over the servers.
    pub sharding: Sharding,
    /// Set if its rows record their source server.
    pub sources: Option<Arc<Sources>>,
    /// Whether several source servers may have one key; see [`crate::statements::shared_keys`].
    pub shares_keys: bool,
    /// Whether there are several sources, so that an inserted key may already exist.
    pub has_several_sources: bool,
}

impl TableInfo {
    /// Returns the indexes in `sharding.servers()` that get a copied row of this version.
    pub(crate) fn shards_of(&self, key: &Key, row: &Row) -> Range<usize> {
        self.sharding.shards_of_row(&key.0, |index| match row.cells.get(index) {
            Some(Cell::Text(text)) => Some(text),
            Some(Cell::Null | Cell::Unchanged) => None,
            None => self.fill(index),
        })
    }

    /// Whether two sources may put the same key on different servers, where no index would notice
    /// it.
    pub(crate) fn may_hide_overlap(&self) -> bool {
        self.sharding.is_outside_key() && self.has_several_sources
    }

    /// Whether such rows are told apart by their streams (rule "colliding keys").
    pub(crate) fn tracks_holders(&self) -> bool {
        self.may_hide_overlap() && self.keeps_versions()
    }

    /// Returns the quoted name under which the server has a column.
    pub(crate) fn stored_name(&self, column: &str) -> String {
        let private = format!("{UNFILLED_PREFIX}{column}");
        quote(if self.stored_columns.contains(&private) { &private } else { column })
    }

    /// Returns the value of a column in the rows that lack it.
    pub(crate) fn fill(&self, index: usize) -> Option<&[u8]> {
        self.fills.get(index)?.as_deref().map(str::as_bytes)
    }

    /// Refuses a partition of a table that is itself replicated, because a copy of that table would
    /// empty the partition.
    ///
    /// # Errors
    /// The problem names the parent table and has the SQL that detaches the partition.
    pub fn check_not_partition_of<'a>(
        &self,
        mut replicated: impl Iterator<Item = &'a TableSchema>,
    ) -> Result<(), Problem> {
        let Some(parent) = replicated.find(|table| self.ancestors.contains(&table.name)) else {
            return Ok(());
        };
        let partition = &self.quoted;
        let parent = quoted(&parent.name);
        let message = format!(
            "table {partition} is a partition of {parent} on the replica, but a standalone table \
             at the source"
        );
        Err(Problem::new(Kind::TableDefinition, message)
            .with_sql(repairs::detach(partition, &parent)))
    }

    /// Whether its sources currently identify rows by different columns.
    #[must_use]
    pub fn has_mixed_keys(&self) -> bool {
        let mut keys = self.stream_keys.values();
        let Some(first) = keys.next() else { return false };
        keys.any(|key| key.columns != first.columns)
    }

    /// Whether two keys are equal only if their texts are.
    #[must_use]
    pub fn has_exact_keys(&self) -> bool {
        self.ambiguous_keys.is_empty()
            && self.stream_keys.is_empty()
            && !self.key.iter().any(|index| self.retyped.contains(index))
    }

    /// Whether each stream's version of a key is kept. That needs the same key on all of them.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.shares_keys && !self.has_mixed_keys()
    }

    /// Whether one source's insert would replace another's row, because the table can keep neither
    /// the row's server nor its versions.
    #[must_use]
    pub fn may_overwrite_rows(&self) -> bool {
        let lacks_versions = self.has_mixed_keys() || !self.shares_keys && !self.key.is_empty();
        lacks_versions && self.has_several_sources && self.marks_inserts && self.sources.is_none()
    }

    /// Iterates over the names of the columns that any version of the source's table has.
    pub fn source_columns(&self) -> impl Iterator<Item = &str> {
        let own = self.schema.columns.iter().map(|column| &column.name);
        own.chain(&self.absent).map(String::as_str)
    }

    /// Returns the values for the trailing columns of a row that has only this many cells. If the
    /// row is corrupt, there may be too few values to complete it.
    pub fn fills_after(&self, cells: usize) -> impl Iterator<Item = &str> {
        self.fills.iter().skip(cells).map_while(Option::as_deref)
    }

    /// Whether it has a key and other columns, so that an UPDATE can find and change a row.
    #[must_use]
    pub fn has_values(&self) -> bool {
        !self.key.is_empty() && self.key.len() < self.columns.len()
    }

    /// Whether a missing row is acceptable.
    #[must_use]
    pub fn may_lack_rows(&self) -> bool {
        self.may_suppress_rows || self.awaits_copy
    }

    /// Finds the columns that other versions of the source's table lack or have with a different
    /// type, and those that only they have.
    pub fn compare_with<'a>(&mut self, versions: impl Iterator<Item = &'a TableSchema> + Clone) {
        let all = versions.clone().flat_map(|version| &version.columns);
        self.absent = all.map(|column| column.name.clone()).collect();
        for column in &self.schema.columns {
            self.absent.remove(&column.name);
        }

        for (index, column) in self.schema.columns.iter().enumerate() {
            let found = |version: &'a TableSchema| {
                version.columns.iter().find(|known| known.name == column.name)
            };
            if versions.clone().any(|version| found(version).is_none()) {
                self.added.push(index);
            } else if versions
                .clone()
                .any(|version| found(version).is_some_and(|f| f.type_name != column.type_name))
            {
                self.retyped.push(index);
            }
        }
    }
}

/// The tables that have been looked up so far, by table and schema version.
pub type TableCache = Arc<BTreeMap<(TableId, u32), Arc<TableInfo>>>;

/// Returns the newest cached version of a table.
pub fn newest(cache: &TableCache, table: TableId) -> Option<&Arc<TableInfo>> {
    cache.range((table, 0)..=(table, u32::MAX)).next_back().map(|(_, info)| info)
}
