//! Builds the SQL of the statements, each of which takes many rows as arrays.

use crate::rows::array::Array;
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
    pub(crate) names: String,
    columns: Vec<(usize, String)>,
    /// Whether there is a single row, as there always is when changes are executed one by one. Its
    /// values then appear directly in the statement, because a join that was planned while the
    /// table was small would scan the whole table for each row.
    is_single_row: bool,
}

impl Unnested {
    /// Builds the FROM item, with one `unnest` per column. The server evaluates them in lockstep,
    /// whereas one `unnest` of all arrays would be materialized first.
    fn table_expression(&self, info: &TableInfo) -> String {
        if self.is_single_row {
            return "(SELECT) AS u".to_owned();
        }
        let column = |(array, (index, _)): (&String, &(usize, String))| match info.has_citus {
            // Citus refuses to run a cast on its workers if it may depend on settings, so this one
            // runs on the coordinator.
            true => format!("unnest({array})::{} AS c{index}", info.columns[*index].type_name),
            false => format!("unnest({array}) AS c{index}"),
        };
        let columns: Vec<String> = self.arrays.iter().zip(&self.columns).map(column).collect();
        format!("(SELECT {}) AS u", columns.join(", "))
    }
}

pub(crate) fn unnested(rows: &ColumnarRows, indexes: impl Iterator<Item = usize>) -> Unnested {
    let sent: Vec<(usize, &Array)> =
        indexes.filter_map(|index| Some((index, rows.parameter(index)?))).collect();
    let is_single_row = rows.info.is_order_sensitive && rows.count == 1;
    let array = |(number, (_, array)): (usize, &(usize, &Array))| {
        format!("${number}::pg_catalog.{}", array.element_type().name())
    };
    let placeholders: Vec<String> = (1..).zip(&sent).map(array).collect();
    let value = |((index, _), placeholder): (&(usize, &Array), &String)| {
        let value = if is_single_row { placeholder.clone() } else { format!("u.c{index}") };
        (*index, format!("{value}::{}", rows.info.columns[*index].type_name))
    };
    let columns: Vec<(usize, String)> = sent.iter().zip(&placeholders).map(value).collect();
    let arrays = placeholders.into_iter().map(|given| given + "[]").collect();
    let names: Vec<String> = columns.iter().map(|(index, _)| format!("c{index}")).collect();
    Unnested { arrays, names: names.join(", "), columns, is_single_row }
}

pub(crate) fn key_condition(info: &TableInfo, columns: &[(usize, String)]) -> String {
    let equal = |(index, value): &(usize, String)| {
        let nth = info.key.iter().position(|key| key == index)?;
        let (cast, operator) = &info.key_operators[nth];
        Some(format!("t.{}{cast} {operator} {value}{cast}", info.columns[*index].name))
    };
    columns.iter().filter_map(equal).collect::<Vec<_>>().join(" AND ")
}

/// The SQL fragments that find rows by their keys. The table's alias is `t`.
pub(crate) struct KeyJoin {
    pub(crate) from: String,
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
    let equal = (1..).zip(&info.key).zip(&info.key_operators).map(
        |((number, &index), (cast, operator))| {
            let value = |number| {
                format!("${number}::pg_catalog.text::{}{cast}", info.columns[index].type_name)
            };
            format!("{} {operator} {}", value(number), value(number + key_len))
        },
    );
    format!("SELECT WHERE {}", equal.collect::<Vec<_>>().join(" AND "))
}

/// Returns the key columns of the table with this alias.
pub(crate) fn key_of(info: &TableInfo, alias: &str) -> Vec<String> {
    info.key.iter().map(|&index| format!("{alias}.{}", info.columns[index].name)).collect()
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

/// Builds a query that returns the numbers of the rows whose keys exist. It ends with its condition.
pub(crate) fn existing_keys(rows: &ColumnarRows) -> String {
    format!(
        "SELECT u.number FROM {} AS t, {} WHERE {}",
        rows.info.relation_expr,
        numbered(rows, rows.info.key.iter().copied()),
        key_join(rows).condition
    )
}

/// Builds an INSERT of rows that have no columns.
pub(crate) fn insert_empty(table: &str, count: u64) -> String {
    format!("INSERT INTO {table} SELECT FROM pg_catalog.generate_series(1, {count})")
}

pub(crate) fn insert(rows: &ColumnarRows, merge: bool) -> String {
    let info = &rows.info;
    let unnested = unnested(rows, rows.column_indexes());
    let from = unnested.table_expression(info);
    let columns = &unnested.columns;
    let names: Vec<&str> = info.columns.iter().map(|column| column.name.as_str()).collect();
    let values: Vec<&str> = columns.iter().map(|(_, value)| value.as_str()).collect();
    let conflict = if merge {
        let key: Vec<&str> = info.key.iter().map(|&index| names[index]).collect();
        let others = names.iter().enumerate().filter(|(index, _)| !info.key.contains(index));
        let set: Vec<String> =
            others.map(|(_, name)| format!("{name} = excluded.{name}")).collect();
        let action = if set.is_empty() {
            "NOTHING".into()
        } else {
            format!("UPDATE SET {}", set.join(", "))
        };
        format!(" ON CONFLICT ({}) DO {action}", key.join(", "))
    } else {
        String::new()
    };
    // Without the alias, a table named `excluded` would be ambiguous in ON CONFLICT.
    format!(
        "INSERT INTO {} AS t ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM {from}{conflict}",
        info.quoted,
        names.join(", "),
        values.join(", ")
    )
}

pub(crate) fn update(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    let unnested = unnested(rows, rows.column_indexes());
    let from = unnested.table_expression(info);
    let columns = &unnested.columns;
    let set: Vec<String> = columns
        .iter()
        .filter(|(index, _)| {
            !info.key.contains(index)
                || (info.is_order_sensitive && info.ambiguous_keys.contains(index))
        })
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
