//! Reads the versions of some keys, applies writes to them, and stores them again.
//!
//! If several source servers have a row with the same key, each of those rows is a version. The
//! table shows the last version. `untorn.shared_keys` has a record for each one, with the values in
//! which it differs from the visible row. A key with a single version has no records.
//!
//! For example, servers A and B both have key 1, and B's row is visible. When B deletes it, the
//! table gets A's values instead of losing the row, and both records are deleted.

use super::is_version_of;
use crate::error::StatementError;
use crate::rows::changes::ColumnarRows;
use crate::rows::coalesce::{CellRef, Origin};
use crate::rows::versions::{Action, Value, Version, Versions, Write};
use crate::sessions::session::ReplicaSession;
use crate::statements::change::{no_row, not_locked, too_long};
use crate::statements::sql::{
    key_grouping, key_join, key_of, numbered, parameters, rows_with_keys,
};
use crate::tables::info::{ColumnInfo, TableInfo};
use indexmap::IndexMap;
use std::sync::Arc;
use untorn_core::record::{Column, Key, SourceTabletId};
use untorn_pg_client::literal;
use untorn_schema::real_name;

/// The changes to the table's rows.
pub(super) struct Visible {
    pub(super) puts: Option<ColumnarRows>,
    pub(super) deletes: Vec<Key>,
}

/// The writes to each key, by the text under which `untorn.shared_keys` has it.
type WritesByKey = IndexMap<String, Vec<Write>>;

/// The rows to insert into `untorn.shared_keys`, by column.
#[derive(Default)]
struct Records {
    keys: Vec<String>,
    /// Each version's place in the order of writing, from 1. The highest rank is visible.
    ranks: Vec<i32>,
    /// `None` for the anonymous version, whose server is unknown.
    streams: Vec<Option<i64>>,
    /// A JSON object with the values that differ from the visible row, or `None` if there are none.
    differences: Vec<Option<String>>,
}

impl Records {
    /// Adds a record for each version of a key.
    fn add(&mut self, info: &TableInfo, key: &str, versions: &Versions) {
        let visible = versions.visible().unwrap_or_default();
        for (rank, Version { stream, values }) in (1..).zip(&versions.0) {
            let columns = info.schema.columns.iter().zip(values).zip(visible);
            let differences: serde_json::Map<_, _> = columns
                .filter(|((_, value), visible)| value != visible)
                .map(|((column, value), _)| (column.name.clone(), value.clone().into()))
                .collect();
            self.keys.push(key.to_owned());
            self.ranks.push(rank);
            self.streams.push(stream.map(|stream| i64::from(stream.0)));
            self.differences.push(
                (!differences.is_empty()).then(|| serde_json::Value::from(differences).to_string()),
            );
        }
    }
}

/// Returns the expression that prints a value with its type's output function, as a stream does. A
/// cast to `text` can differ: it prints a boolean as `true` instead of `t`.
pub(crate) fn output(value: &str) -> String {
    // `IS NULL` would also be true for a composite value whose fields are all NULL.
    format!("CASE WHEN pg_catalog.num_nulls({value}) = 0 THEN pg_catalog.concat({value}) END")
}

/// Returns the expression that converts a text to the column's type and prints it again. The result
/// can be compared with stored values, even if the source has another type.
fn normalized(text: &str, ColumnInfo { type_name, .. }: &ColumnInfo) -> String {
    format!("CASE WHEN {text} IS NOT NULL THEN pg_catalog.concat({text}::{type_name}) END")
}

/// Returns the key of the row that has these values.
fn key_in(info: &TableInfo, values: &[Value]) -> Key {
    let texts = info.key.iter().map(|&index| values[index].as_deref().unwrap_or_default());
    Key::from_columns(texts.map(str::as_bytes))
}

/// Returns the rows' cells in the columns of `all`. A cell that was not sent is unchanged.
fn in_all_columns<'a>(rows: &'a ColumnarRows, all: &TableInfo) -> Vec<Vec<CellRef<'a>>> {
    let mut widened = vec![vec![CellRef::Unchanged; all.columns.len()]; rows.origins.len()];
    for (index, Column { name, .. }) in all.schema.columns.iter().enumerate() {
        let mut sent = rows.column_indexes().zip(&rows.columns);
        if let Some((_, column)) =
            sent.find(|(own, _)| rows.info.schema.columns[*own].name == *name)
        {
            for (row, text) in widened.iter_mut().zip(column.text().cells()) {
                row[index] = CellRef::of(text);
            }
        } else if rows.info.absent.contains(name) {
            // A row that is inserted by a server without this column has NULL there.
            for (row, origin) in widened.iter_mut().zip(&rows.origins) {
                if origin.is_inserted {
                    row[index] = CellRef::Null;
                }
            }
        }
    }
    widened
}

impl ReplicaSession {
    /// Applies writes to the versions of their keys. Returns the changes that the caller must make
    /// to the table, so that it shows the last version of each key.
    pub(super) async fn resolve(
        &mut self,
        taken: &[(Action, ColumnarRows)],
    ) -> Result<Visible, StatementError> {
        if self.is_early() {
            // A version that is not visible has no row to lock.
            return Err(not_locked("untorn.shared_keys".to_owned()));
        }
        let Some((_, first)) = taken.first() else {
            return Ok(Visible { puts: None, deletes: Vec::new() });
        };
        let info = self.with_all_columns(&first.info, taken).await?;
        let (writes, keys) = self.group_writes(&info, taken).await?;
        let stored = self.read_versions(&keys).await?;

        let mut outdated = Vec::new();
        let mut shared = Vec::new();
        let mut puts = Vec::new();
        let mut deletes = Vec::new();
        for ((key, writes), mut versions) in writes.into_iter().zip(stored) {
            let was_shared = versions.0.len() > 1;
            let before = versions.visible().map(<[Value]>::to_vec);
            apply_in_order(&info, &key, &mut versions, writes)?;
            if let Some(stream) = info.preferred_stream {
                versions.prefer(stream);
            }

            let after = versions.visible().map(<[Value]>::to_vec);
            // Records are relative to the visible row, so all records of a key are replaced.
            if was_shared {
                outdated.push(key.clone());
            }
            if versions.0.len() > 1 {
                shared.push((key, versions));
                self.records.has_shared_new_keys |= !was_shared;
            }

            // The table follows the visible version. Its row is deleted if no version remains, or
            // if the key's text has changed.
            let old_key = before.as_ref().map(|before| key_in(&info, before));
            if old_key != after.as_ref().map(|after| key_in(&info, after)) {
                deletes.extend(old_key);
            }
            if after != before {
                puts.extend(after);
            }
        }

        self.spell_like_visible(&info, &mut shared).await?;
        let mut records = Records::default();
        for (key, versions) in &shared {
            records.add(&info, key, versions);
        }
        self.replace_records(&info, &outdated, &records).await?;
        if !info.has_exact_keys() {
            self.records.shared_spellings += 1;
        }
        let rows = puts.iter().map(|values| (CellRef::of_texts(values), None));
        let rows = ColumnarRows::from_cells(&info, rows).ok_or_else(too_long)?;
        Ok(Visible { puts: (rows.count > 0).then_some(rows), deletes })
    }

    /// Gives each key the spelling of its visible version, by which its records are found.
    async fn spell_like_visible(
        &mut self,
        info: &Arc<TableInfo>,
        shared: &mut [(String, Versions)],
    ) -> Result<(), StatementError> {
        if info.ambiguous_keys.is_empty() {
            return Ok(());
        }
        let visible = shared.iter().filter_map(|(_, versions)| versions.visible());
        let keys = Vec::from_iter(visible.map(|values| key_in(info, values)));
        let Some(keys) = ColumnarRows::from_keys(info, keys.iter(), Origin::default()) else {
            return Ok(());
        };
        let query = format!(
            "SELECT ROW({})::text AS key FROM {} ORDER BY u.number",
            key_join(&keys).values.join(", "),
            numbered(&keys, info.key.iter().copied())
        );
        let found = self.query(&query, &parameters(&keys, info.key.iter().copied())).await;
        for ((key, _), row) in shared.iter_mut().zip(found.map_err(StatementError::at(&query))?) {
            *key = row.get("key");
        }
        Ok(())
    }

    /// Describes the table with the columns of all servers, which differ during a migration.
    async fn with_all_columns(
        &mut self,
        info: &TableInfo,
        taken: &[(Action, ColumnarRows)],
    ) -> Result<Arc<TableInfo>, StatementError> {
        let mut all = TableInfo { is_order_sensitive: false, fills: Vec::new(), ..info.clone() };
        let mut add = |name: &str, type_name: &str, exact_type: &str| {
            if all.schema.columns.iter().all(|column| column.name != name) {
                let type_name = type_name.to_owned();
                all.columns.push(ColumnInfo {
                    name: info.stored_name(name),
                    type_name: type_name.clone(),
                });
                all.schema.columns.push(Column { name: name.to_owned(), type_name, key: false });
                all.exact_types.push(exact_type.to_owned());
            }
        };
        for (_, ColumnarRows { info, .. }) in taken {
            for (index, column) in info.schema.columns.iter().enumerate() {
                add(&column.name, &info.columns[index].type_name, &info.exact_types[index]);
            }
        }

        // The stored versions may also have columns that none of these writes has.
        let query = include_str!("columns.sql");
        let stored =
            self.query(query, &[&info.quoted, &Vec::from_iter(info.source_columns())]).await;
        for row in stored.map_err(StatementError::at(query))? {
            add(real_name(row.get("name")), row.get("type_name"), row.get("exact_type"));
        }
        Ok(Arc::new(all))
    }

    /// Groups the writes by key, with their values as the server prints them. Also returns one row
    /// for each distinct key, in the same order.
    ///
    /// Equal keys may have different texts. If the table has the key, the text in its row is used,
    /// and otherwise that of its first write.
    async fn group_writes(
        &mut self,
        info: &Arc<TableInfo>,
        taken: &[(Action, ColumnarRows)],
    ) -> Result<(WritesByKey, ColumnarRows), StatementError> {
        let mut sent = Vec::new();
        for (action, rows) in taken {
            let widened = in_all_columns(rows, info).into_iter().zip(&rows.origins);
            sent.extend(widened.map(|(cells, origin)| (*action, *origin, cells)));
        }

        let rows = sent.iter().map(|(.., cells)| (cells.clone(), None));
        let rows = ColumnarRows::from_cells(info, rows).ok_or_else(too_long)?;
        let given = key_join(&rows);
        let values = info.columns.iter().enumerate();
        let values = values.map(|(index, column)| normalized(&format!("u.c{index}"), column));
        let mut new_key = format!("ROW({})::text", given.values.join(", "));
        if !info.ambiguous_keys.is_empty() {
            new_key = format!(
                "pg_catalog.first_value({new_key}) OVER (PARTITION BY {} ORDER BY u.number)",
                key_grouping(info, &given.values)
            );
        }
        let stored_key = key_of(info, "t").join(", ");
        let query = format!(
            "SELECT CASE WHEN pg_catalog.num_nonnulls({stored_key}) = 0 THEN {new_key}
                     ELSE ROW({stored_key})::text END AS key,
                 ARRAY[{}] AS texts
             FROM {} LEFT JOIN {} AS t ON {} ORDER BY u.number",
            Vec::from_iter(values).join(", "),
            numbered(&rows, rows.column_indexes()),
            rows_with_keys(&rows, rows.column_indexes()),
            given.condition
        );
        let found = self.query(&query, &parameters(&rows, rows.column_indexes())).await;
        let found = found.map_err(StatementError::at(&query))?;

        // The query returns one row for each write, in the same order.
        let mut writes = WritesByKey::new();
        let mut is_first = Vec::new();
        for ((action, origin, cells), row) in sent.into_iter().zip(found) {
            let texts = row.get::<_, Vec<Value>>("texts").into_iter().zip(cells);
            let values = texts.map(|(text, cell)| (cell != CellRef::Unchanged).then_some(text));
            let of_key = writes.entry(row.get("key")).or_default();
            is_first.push(of_key.is_empty());
            of_key.push(Write { origin, action, values: values.collect() });
        }
        Ok((writes, rows.subset(&is_first)))
    }

    /// Returns the versions of each row's key. A row that is not shared is an anonymous version.
    async fn read_versions(
        &mut self,
        keys: &ColumnarRows,
    ) -> Result<Vec<Versions>, StatementError> {
        let info = &keys.info;
        let value = |(source, column): (&Column, &ColumnInfo)| {
            let name = literal(&source.name);
            format!(
                "CASE WHEN s.differences ? {name} THEN {} ELSE {} END",
                normalized(&format!("(s.differences ->> {name})"), column),
                output(&format!("t.{}", column.name))
            )
        };
        let query = format!(
            "SELECT u.number, s.stream, ARRAY[{}] AS texts FROM {} JOIN {} AS t ON {}
             LEFT JOIN untorn.shared_keys AS s ON {} ORDER BY u.number, s.rank",
            Vec::from_iter(info.schema.columns.iter().zip(&info.columns).map(value)).join(", "),
            numbered(keys, info.key.iter().copied()),
            rows_with_keys(keys, info.key.iter().copied()),
            key_join(keys).condition,
            is_version_of(info.schema.table, &key_of(info, "t"))
        );
        let found = self.query(&query, &parameters(keys, info.key.iter().copied())).await;
        let mut found = found.map_err(StatementError::at(&query))?.into_iter().peekable();

        // The result is sorted by the number of the key. A key that the table lacks has no rows in
        // it, and gets an empty list.
        let mut versions_by_key = Vec::new();
        for number in (1..).take(keys.count as usize) {
            let mut versions = Vec::new();
            while let Some(row) = found.next_if(|row| row.get::<_, i64>("number") == number) {
                let stream: Option<i64> = row.get("stream");
                let stream = stream.and_then(|id| id.try_into().ok()).map(SourceTabletId);
                versions.push(Version { stream, values: row.get("texts") });
            }
            versions_by_key.push(Versions(versions));
        }
        Ok(versions_by_key)
    }

    /// Deletes the stored versions of the `outdated` keys, and inserts the new records.
    async fn replace_records(
        &mut self,
        info: &TableInfo,
        outdated: &[String],
        Records { keys, ranks, streams, differences }: &Records,
    ) -> Result<(), StatementError> {
        let table = i64::from(info.schema.table.0);
        if !outdated.is_empty() {
            let delete =
                "DELETE FROM untorn.shared_keys WHERE table_id = $1 AND key_hash = ANY (ARRAY(
                SELECT pg_catalog.sha256(pg_catalog.textsend(pg_catalog.unnest($2::text[])))))";
            self.run(delete, &[&table, &outdated]).await?;
            self.records.shared_tables = None;
            self.records.are_findings_known = false;
        }

        if !keys.is_empty() {
            let name = &info.schema.name;
            self.run(
                include_str!("insert.sql"),
                &[&table, name, keys, ranks, streams, differences],
            )
            .await?;
            self.records.shared_tables = None;
            self.records.are_findings_known = false;
        }
        Ok(())
    }
}

/// Applies the writes to one key to its versions, in the order of the run.
fn apply_in_order(
    info: &TableInfo,
    key: &str,
    versions: &mut Versions,
    mut writes: Vec<Write>,
) -> Result<(), StatementError> {
    // A stream that changes only the text of a key sends the new row before it deletes the old one.
    // Both have the same key here, so the delete must come first, or it would remove the new row.
    let is_early_delete =
        |write: &Write| write.action == Action::Delete && !info.ambiguous_keys.is_empty();
    writes.sort_by_key(|write| (!is_early_delete(write), write.origin.last_write));
    for write in writes {
        if !versions.apply(write) && !info.may_lack_rows() {
            let failure = no_row(info, key.trim_matches(['(', ')']));
            return Err(StatementError { failure, statement: String::new() });
        }
    }
    Ok(())
}
