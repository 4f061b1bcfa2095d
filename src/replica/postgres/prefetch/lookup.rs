//! The queries that read the pages which writing some rows will need.
//!
//! An update or a delete needs its old row, which is looked up by its key. A new row needs the leaf
//! of each B-tree where its entry will go. A *probe* asks for the entries that are both greater than
//! the new one and not greater. The scan then descends to that leaf, and reads no row of the table.

use crate::limits::{HOT_UPDATES_MIN, HOT_UPDATES_SHARE};
use crate::rows::changes::{Changes, ColumnarRows};
use crate::statements::sql::{key_condition, parameters, unnested};
use crate::tables::info::TableInfo;
use std::collections::BTreeSet;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use untorn_pg_client::{Failure, Sql};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Insert,
    Update,
    Delete,
    /// A delete from a table without a key.
    Remove,
}

/// A few rows whose pages one query reads.
pub(super) struct Lookup {
    action: Action,
    rows: ColumnarRows,
}

/// Returns the lookups for a slice's rows on one server, in the order of their writing. Each has at
/// most `size` rows.
pub(super) fn of_slice(slice: &Changes, server: usize, size: usize) -> Vec<Lookup> {
    let mut lookups: Vec<Lookup> = Vec::new();
    let mut add = |action: Action, rows: &ColumnarRows| {
        // Changes that are executed one by one, or by source server, have few rows each.
        let has_room = |earlier: &&mut Lookup| {
            earlier.action == action
                && earlier.rows.count + rows.count <= size as u64
                && earlier.rows.has_same_layout(rows)
        };
        match lookups.iter_mut().rev().take(size).find(has_room) {
            Some(earlier) => earlier.rows.append(rows),
            None => {
                lookups.extend(rows.chunks(size).into_iter().map(|rows| Lookup { action, rows }))
            }
        }
    };

    for table in slice.tables.iter().chain(&slice.row_by_row).filter(|it| it.server == server) {
        match &table.deletes {
            // A key that the run has also inserted is not in the table.
            Some(keys) if keys.has_inserted() => {
                add(Action::Delete, &keys.without(&keys.inserted()))
            }
            Some(keys) => add(Action::Delete, keys),
            None => {}
        }
        table.removes.iter().for_each(|rows| add(Action::Remove, rows));
        for rows in &table.puts {
            match rows.split_old_and_new() {
                Some([old, new]) => {
                    add(Action::Update, &old);
                    add(Action::Insert, &new);
                }
                None if rows.are_new() => add(Action::Insert, rows),
                None => add(Action::Update, rows),
            }
        }
        table.patches.iter().for_each(|rows| add(Action::Update, rows));
    }
    lookups
}

/// A key column of a B-tree.
struct IndexKey {
    expression: String,
    /// The table's column, unless the key is an expression.
    name: Option<String>,
    /// A COLLATE clause, or empty.
    collation: String,
    at_most: String,
    equal: String,
    greater: String,
}

struct Index {
    /// All columns of the table that the index depends on.
    columns: Vec<String>,
    /// Empty unless it is a B-tree.
    keys: Vec<IndexKey>,
    predicate: Option<String>,
}

impl Index {
    fn from_row(row: &Row) -> Result<Self, Failure> {
        let list = |name| row.try_get::<_, Vec<Option<String>>>(name).map(Vec::into_iter);
        let mut names = list("names")?;
        let mut collations = list("collations")?;
        let mut at_most = list("at_most")?;
        let mut equal = list("equal")?;
        let mut greater = list("greater")?;
        let keys = list("expressions")?.map_while(|expression| {
            Some(IndexKey {
                expression: expression?,
                name: names.next()?,
                collation: collations.next()??,
                at_most: at_most.next()??,
                equal: equal.next()??,
                greater: greater.next()??,
            })
        });
        let keys = keys.collect();
        Ok(Self { columns: row.try_get("columns")?, keys, predicate: row.try_get("predicate")? })
    }

    /// Whether it is the index by which old rows are found.
    fn is_key_of(&self, info: &TableInfo) -> bool {
        let key = info.key.iter().map(|&index| &info.schema.columns[index].name);
        BTreeSet::from_iter(key) == BTreeSet::from_iter(&self.columns)
    }
}

/// The indexes of a table on the server.
#[derive(Default)]
pub(super) struct TableIndexes {
    indexes: Vec<Index>,
    partition_key: Vec<String>,
    /// Whether updates usually find room on their page. They then need no index entries, unless they
    /// change an indexed column.
    are_updates_hot: bool,
}

impl TableIndexes {
    pub(super) async fn read(sql: &Sql, info: &TableInfo) -> Result<Self, Failure> {
        let rows = sql.query_cached(include_str!("indexes.sql"), &[&info.quoted]).await?;
        let Some(first) = rows.first() else { return Ok(Self::default()) };
        let updates: i64 = first.try_get("updates")?;
        let hot_updates: i64 = first.try_get("hot_updates")?;
        Ok(Self {
            indexes: rows.iter().map(Index::from_row).collect::<Result<_, _>>()?,
            partition_key: first.try_get("partition_key")?,
            are_updates_hot: updates >= HOT_UPDATES_MIN
                && hot_updates as f64 >= updates as f64 * HOT_UPDATES_SHARE,
        })
    }
}

/// Builds the parts of a lookup's query, in which `u` has the given rows.
struct Query<'a> {
    info: &'a TableInfo,
    table: &'a TableIndexes,
    /// The index of each given column, and the expression for its value.
    values: &'a [(usize, String)],
}

impl Query<'_> {
    /// Returns a given column's index and value.
    fn given(&self, name: &str) -> Option<&(usize, String)> {
        self.values.iter().find(|(index, _)| self.info.schema.columns[*index].name == name)
    }

    /// Returns the value of an index's expression for the given row.
    fn evaluate(&self, expression: &str, index: &Index) -> Option<String> {
        let mut columns = Vec::new();
        for name in &index.columns {
            let (index, value) = self.given(name)?;
            columns.push(format!("{value} AS {}", self.info.columns[*index].name));
        }
        Some(format!("(SELECT {expression} FROM (SELECT {}) AS given)", columns.join(", ")))
    }

    /// Returns the condition on an index's entries: that they equal the given row's, or that of a
    /// probe. Returns `None` if the rows lack a column that the index needs.
    fn entries(&self, index: &Index, is_probe: bool) -> Option<String> {
        let mut conditions = Vec::new();
        let last = index.keys.len().checked_sub(1)?;
        for (nth, key) in index.keys.iter().enumerate() {
            let IndexKey { expression, collation, at_most, equal, greater, .. } = key;
            let value = match &key.name {
                Some(name) => self.given(name)?.1.clone(),
                None => self.evaluate(expression, index)?,
            };
            let operators =
                if is_probe && nth == last { vec![greater, at_most] } else { vec![equal] };
            for operator in operators {
                conditions.push(format!("({expression}){collation} {operator} {value}"));
            }
        }
        if let Some(predicate) = &index.predicate {
            conditions.push(format!("({predicate}) AND {}", self.evaluate(predicate, index)?));
        }
        for name in &self.table.partition_key {
            let (index, value) = self.given(name)?;
            conditions.push(format!("t.{} = {value}", self.info.columns[*index].name));
        }
        Some(conditions.join(" AND "))
    }

    /// Returns an expression that probes these indexes, unless none of them can be.
    fn probes<'a>(&self, indexes: impl Iterator<Item = &'a Index>) -> Option<String> {
        let table = &self.info.relation_expr;
        let conditions = indexes.filter_map(|index| self.entries(index, true));
        let probe = |condition| format!("EXISTS (SELECT FROM {table} AS t WHERE {condition})");
        let probes = Vec::from_iter(conditions.map(probe));
        (!probes.is_empty()).then(|| probes.join(" OR "))
    }

    /// Returns an expression on the row `t` that satisfies a condition. It always reads that row,
    /// which an index-only scan would not.
    fn of_stored_row(&self, expression: &str, condition: &str) -> String {
        let table = &self.info.relation_expr;
        format!(
            "(SELECT t.ctid IS NOT NULL AND {expression} FROM {table} AS t WHERE {condition} LIMIT 1)"
        )
    }

    /// Returns the condition that an update of the row `t` needs new index entries.
    fn needs_entries(&self) -> String {
        if !self.table.are_updates_hot {
            return "true".to_owned();
        }
        let mut old = Vec::new();
        let mut new = Vec::new();
        for (index, value) in self.values {
            old.push(format!("t.{}", self.info.columns[*index].name));
            new.push(format!("{value}::{}", self.info.exact_types[*index]));
        }
        format!("pg_catalog.record_image_ne(ROW({}), ROW({}))", old.join(", "), new.join(", "))
    }

    /// Returns the expression whose evaluation reads the pages for one row.
    fn reads(&self, action: Action) -> Option<String> {
        let indexes = self.table.indexes.iter();
        let has_key = key_condition(self.info, self.values);
        match action {
            Action::Insert => self.probes(indexes),
            Action::Delete => Some(self.of_stored_row("true", &has_key)),
            Action::Remove => {
                let condition = indexes.clone().find_map(|index| self.entries(index, false))?;
                Some(self.of_stored_row("true", &condition))
            }
            Action::Update => {
                let Some(probes) = self.probes(indexes.filter(|it| !it.is_key_of(self.info)))
                else {
                    return Some(self.of_stored_row("true", &has_key));
                };
                let needs_entries = self.of_stored_row(&self.needs_entries(), &has_key);
                Some(format!("CASE WHEN coalesce({needs_entries}, true) THEN {probes} END"))
            }
        }
    }
}

impl Lookup {
    pub(super) fn info(&self) -> &TableInfo {
        &self.rows.info
    }

    /// Returns the query and its parameters, or `None` if no page can be found in advance.
    pub(super) fn statement(
        &self,
        table: &TableIndexes,
    ) -> Option<(String, Vec<&(dyn ToSql + Sync)>)> {
        let info = self.info();
        let is_needed = |index: &usize| {
            let name = &info.schema.columns[*index].name;
            info.key.contains(index)
                || table.partition_key.contains(name)
                || table.indexes.iter().any(|index| index.columns.contains(name))
        };
        let needed = || self.rows.column_indexes().filter(is_needed);
        let given = unnested(&self.rows, needed());
        let reads = Query { info, table, values: &given.columns }.reads(self.action)?;
        let sql = format!("SELECT pg_catalog.count({reads}) FROM {}", given.table_expression(info));
        Some((sql, parameters(&self.rows, needed())))
    }
}
