//! Builds the SQL of the statements, each of which takes many rows as arrays.
//!
//! There is one array parameter per column, so one prepared statement serves any number of rows.
//! For a table `items (id int8 PRIMARY KEY, name text)`, [`update`] builds this statement, shown
//! without quotes and schema names:
//!
//! ```sql
//! UPDATE items AS t SET name = u.c1::text
//! FROM (SELECT unnest($1::int8[]) AS c0, unnest($2::text[]) AS c1) AS u
//! WHERE t.id = u.c0::int8
//! ```
//!
//! In all statements, `t` is the table and `u` has the given rows. The column `cN` of `u` is the
//! one at index N in the table's schema.

use crate::rows::changes::ColumnarRows;
use crate::tables::info::{ColumnInfo, TableInfo};
use tokio_postgres::types::ToSql;

/// Returns these columns as parameters, in the order in which [`unnested`] numbers them.
pub(crate) fn parameters(
    rows: &ColumnarRows,
    indexes: impl Iterator<Item = usize>,
) -> Vec<&(dyn ToSql + Sync)> {
    indexes
        .filter_map(|index| rows.parameter(index))
        .map(|column| column as &(dyn ToSql + Sync))
        .collect()
}

/// The SQL fragments that turn array parameters into rows with typed columns.
pub(crate) struct Unnested {
    /// The array parameters, each cast to its array type.
    pub(crate) arrays: Vec<String>,
    /// The names of the columns of `u`, such as `c0, c2`.
    pub(crate) names: String,
    /// Each column's index in the schema, and the expression for its value, such as `u.c0::int8`.
    pub(crate) columns: Vec<(usize, String)>,
    /// Whether there is a single row, as there always is when changes are executed one by one. Its
    /// values then appear directly in the statement, because a join that was planned while the
    /// table was small would scan the whole table for each row.
    is_single_row: bool,
}

impl Unnested {
    /// Builds the FROM item, with one `unnest` per column. The server evaluates them in lockstep,
    /// whereas one `unnest` of all arrays would be materialized first.
    pub(crate) fn table_expression(&self, info: &TableInfo) -> String {
        if self.is_single_row {
            return "(SELECT) AS u".to_owned();
        }
        let mut columns = Vec::new();
        for (array, (index, _)) in self.arrays.iter().zip(&self.columns) {
            if info.has_citus {
                // Citus refuses to run a cast on its workers if it may depend on settings, so this
                // one runs on the coordinator.
                let type_name = &info.columns[*index].type_name;
                columns.push(format!("unnest({array})::{type_name} AS c{index}"));
            } else {
                columns.push(format!("unnest({array}) AS c{index}"));
            }
        }
        format!("(SELECT {}) AS u", columns.join(", "))
    }
}

/// Builds the fragments for those of these columns that the rows include.
pub(crate) fn unnested(rows: &ColumnarRows, indexes: impl Iterator<Item = usize>) -> Unnested {
    let is_single_row = rows.info.is_order_sensitive && rows.count == 1;
    let mut arrays = Vec::new();
    let mut names = Vec::new();
    let mut columns = Vec::new();
    for index in indexes {
        let Some(array) = rows.parameter(index) else { continue };
        let number = arrays.len() + 1;

        // The parameter has the type in which the array is encoded, which may be `text`. Each value
        // is then cast to the column's type.
        let placeholder = format!("${number}::pg_catalog.{}", array.element_type().name());
        let type_name = &rows.info.columns[index].type_name;
        let value = if is_single_row {
            format!("{placeholder}::{type_name}")
        } else {
            format!("u.c{index}::{type_name}")
        };

        arrays.push(placeholder + "[]");
        names.push(format!("c{index}"));
        columns.push((index, value));
    }
    Unnested { arrays, names: names.join(", "), columns, is_single_row }
}

/// Builds the condition that the row `t` has a key. `columns` has the indexes of columns with the
/// expressions for their values; those outside the key are ignored.
pub(crate) fn key_condition(info: &TableInfo, columns: &[(usize, String)]) -> String {
    let mut conditions = Vec::new();
    for (index, value) in columns {
        let Some(nth) = info.key.iter().position(|key| key == index) else { continue };
        let (cast, operator) = &info.key_operators[nth];
        let name = &info.columns[*index].name;
        conditions.push(format!("t.{name}{cast} {operator} {value}{cast}"));
    }
    conditions.join(" AND ")
}

/// The SQL fragments that find rows by their keys. The table's alias is `t`.
pub(crate) struct KeyJoin {
    /// The FROM item `u`, which has the given keys.
    pub(crate) from: String,
    /// The condition that joins `t` with `u`.
    pub(crate) condition: String,
    /// The given key's values, as the table would store them.
    pub(crate) values: Vec<String>,
}

pub(crate) fn key_join(rows: &ColumnarRows) -> KeyJoin {
    let info = &rows.info;
    let unnested = unnested(rows, info.key.iter().copied());
    let exact = |(index, value): &(usize, String)| format!("{value}::{}", info.exact_types[*index]);
    KeyJoin {
        from: unnested.table_expression(info),
        condition: key_condition(info, &unnested.columns),
        values: unnested.columns.iter().map(exact).collect(),
    }
}

/// Builds a DELETE by key.
pub(crate) fn delete(rows: &ColumnarRows) -> String {
    let KeyJoin { from, condition, .. } = key_join(rows);
    format!("DELETE FROM {} AS t USING {from} WHERE {condition}", rows.info.relation_expr)
}

/// Builds a query that returns a row if two keys, each given as text, are equal on the server.
pub(crate) fn same_key(info: &TableInfo) -> String {
    let key_len = info.key.len();
    let mut conditions = Vec::new();
    for (nth, (&index, (cast, operator))) in info.key.iter().zip(&info.key_operators).enumerate() {
        let type_name = &info.columns[index].type_name;
        let left = format!("${}::pg_catalog.text::{type_name}{cast}", nth + 1);
        let right = format!("${}::pg_catalog.text::{type_name}{cast}", key_len + nth + 1);
        conditions.push(format!("{left} {operator} {right}"));
    }
    format!("SELECT WHERE {}", conditions.join(" AND "))
}

/// Returns the key columns of the table with this alias.
pub(crate) fn key_of(info: &TableInfo, alias: &str) -> Vec<String> {
    info.key.iter().map(|&index| format!("{alias}.{}", info.columns[index].name)).collect()
}

/// Lists the expressions for a key's columns so that PARTITION BY or DISTINCT ON groups equal keys.
pub(crate) fn key_grouping(info: &TableInfo, values: &[String]) -> String {
    let compared = values.iter().zip(&info.key_operators);
    Vec::from_iter(compared.map(|(value, (cast, _))| format!("{value}{cast}"))).join(", ")
}

/// Returns the hash under which untorn's own tables have a key.
pub(crate) fn key_hash(values: &[String]) -> String {
    format!("pg_catalog.sha256(pg_catalog.textsend(ROW({})::text))", values.join(", "))
}

/// Builds the FROM item `u`, which has these columns and each row's 1-based `number`.
pub(crate) fn numbered(rows: &ColumnarRows, indexes: impl Iterator<Item = usize>) -> String {
    let Unnested { arrays, names, is_single_row, .. } = unnested(rows, indexes);
    if is_single_row {
        return "(SELECT 1::int8 AS number) AS u".to_owned();
    }
    format!("unnest({}) WITH ORDINALITY AS u({names}, number)", arrays.join(", "))
}

/// Builds a query that returns the numbers of the rows whose keys exist. It ends with its WHERE
/// clause, so that callers can append conditions.
pub(crate) fn existing_keys(rows: &ColumnarRows) -> String {
    format!(
        "SELECT u.number FROM {} AS t, {} WHERE {}",
        rows.info.relation_expr,
        numbered(rows, rows.info.key.iter().copied()),
        key_join(rows).condition
    )
}

/// Returns a FROM item that has at least the table's rows with these keys, for a query that does
/// more than join them with the keys. Its parameters are the columns with these `indexes`.
pub(crate) fn rows_with_keys(rows: &ColumnarRows, indexes: impl Iterator<Item = usize>) -> String {
    let info = &rows.info;
    if !info.has_citus {
        return info.relation_expr.clone();
    }
    let all = unnested(rows, indexes);
    let columns = all.arrays.into_iter().zip(all.columns);
    let (arrays, columns) = columns.filter(|(_, (index, _))| info.key.contains(index)).unzip();
    let keys = Unnested { arrays, columns, names: String::new(), is_single_row: all.is_single_row };
    let query = format!(
        "SELECT t.* FROM {} AS t WHERE EXISTS (SELECT FROM {} WHERE {})",
        info.relation_expr,
        keys.table_expression(info),
        key_condition(info, &keys.columns)
    );
    at_coordinator(info, &query)
}

/// Turns a query into a FROM item. On Citus, the rest of the statement then runs at the coordinator,
/// which has untorn's tables, and prints values under the session's settings.
pub(crate) fn at_coordinator(info: &TableInfo, query: &str) -> String {
    if !info.has_citus {
        return format!("({query})");
    }
    // Unless it reads a local table, a statement on a reference table can run at a worker.
    format!(
        "(WITH found AS MATERIALIZED ({query})
          SELECT * FROM found
          WHERE (SELECT pg_catalog.count(*) FROM untorn.writers WHERE false) = 0)"
    )
}

/// Builds an INSERT of those complete rows that conflict with none, which returns their numbers.
pub(crate) fn insert_unless_conflicting(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    format!(
        "WITH written AS ({} ON CONFLICT DO NOTHING RETURNING {})
         SELECT u.number FROM written AS t, {} WHERE {}",
        insert(rows),
        key_of(info, "t").join(", "),
        numbered(rows, rows.column_indexes()),
        key_condition(info, &unnested(rows, rows.column_indexes()).columns)
    )
}

/// Builds an INSERT of rows that have no columns.
pub(crate) fn insert_empty(table: &str, count: u64) -> String {
    format!("INSERT INTO {table} SELECT FROM pg_catalog.generate_series(1, {count})")
}

/// Builds an INSERT of complete rows, which fails if a key exists.
pub(crate) fn insert(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    let unnested = unnested(rows, rows.column_indexes());
    let from = unnested.table_expression(info);
    let columns = &unnested.columns;
    let names: Vec<&str> = info.columns.iter().map(|column| column.name.as_str()).collect();
    let values: Vec<&str> = columns.iter().map(|(_, value)| value.as_str()).collect();
    // Without the alias, a table named `excluded` would be ambiguous in ON CONFLICT.
    format!(
        "INSERT INTO {} AS t ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM {from}",
        info.quoted,
        names.join(", "),
        values.join(", ")
    )
}

/// Builds an INSERT of those complete rows whose keys do not exist.
pub(crate) fn insert_missing(rows: &ColumnarRows) -> String {
    let condition = key_condition(&rows.info, &unnested(rows, rows.column_indexes()).columns);
    let table = &rows.info.relation_expr;
    format!("{} WHERE NOT EXISTS (SELECT FROM {table} AS t WHERE {condition})", insert(rows))
}

/// Whether an update sets a column. A key's spelling is a value like any other, except that Citus
/// refuses to set a distribution column.
fn is_assigned(info: &TableInfo, index: usize) -> bool {
    !info.key.contains(&index) || (info.ambiguous_keys.contains(&index) && !info.has_citus)
}

/// Builds an INSERT of complete rows that updates those whose keys exist.
pub(crate) fn upsert(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    let key: Vec<&str> = info.key.iter().map(|&index| info.columns[index].name.as_str()).collect();
    let mut assignments = Vec::new();
    for (index, ColumnInfo { name, .. }) in info.columns.iter().enumerate() {
        if is_assigned(info, index) {
            assignments.push(format!("{name} = excluded.{name}"));
        }
    }
    let action = if assignments.is_empty() {
        "NOTHING".to_owned()
    } else {
        format!("UPDATE SET {}", assignments.join(", "))
    };
    format!("{} ON CONFLICT ({}) DO {action}", insert(rows), key.join(", "))
}

/// Builds an UPDATE by key of the columns that the rows include.
pub(crate) fn update(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    let unnested = unnested(rows, rows.column_indexes());
    let from = unnested.table_expression(info);
    let columns = &unnested.columns;

    let set: Vec<String> = columns
        .iter()
        .filter(|(index, _)| is_assigned(info, *index))
        .map(|(index, value)| format!("{} = {value}", info.columns[*index].name))
        .collect();

    // Even an empty patch must verify that the row exists. Prefer a non-key column, because the
    // server may refuse an update of the key.
    let set = if set.is_empty() {
        let other = (0..info.columns.len()).find(|index| !info.key.contains(index));
        let name = &info.columns[other.unwrap_or(info.key[0])].name;
        format!("{name} = t.{name}")
    } else {
        set.join(", ")
    };
    format!(
        "UPDATE {} AS t SET {set} FROM {from} WHERE {}",
        info.relation_expr,
        key_condition(info, columns)
    )
}

/// Builds a query for one row's columns as text, by key.
pub(crate) fn select(info: &TableInfo) -> String {
    let columns: Vec<String> =
        info.columns.iter().map(|column| format!("t.{}::text", column.name)).collect();
    select_by_key(info, &columns.join(", "))
}

/// Builds a query for expressions on one row `t`, whose key is given as text.
pub(crate) fn select_by_key(info: &TableInfo, expressions: &str) -> String {
    let key = info.key.iter().enumerate().map(|(nth, &index)| {
        let ColumnInfo { name, type_name } = &info.columns[index];
        let (cast, operator) = &info.key_operators[nth];
        format!("t.{name}{cast} {operator} ${}::pg_catalog.text::{type_name}{cast}", nth + 1)
    });
    format!(
        "SELECT {expressions} FROM {} AS t WHERE {}",
        info.relation_expr,
        key.collect::<Vec<_>>().join(" AND ")
    )
}
