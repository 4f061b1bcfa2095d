//! Keys that several source servers have, in a table whose rows do not record their server.
//!
//! The table has one row for such a key: the version that was written last. `untorn.shared_keys`
//! lists all [versions](crate::rows::versions), each with the values in which it differs from that
//! row. Equal versions thus store no values, and a migration of the row applies to all of them.
//! Differences commit only if the configuration accepts them ([`crate::state::conflicts`]).
//!
//! The writes to these keys are taken out of a run before it is applied. [`resolve`] applies them
//! to the versions, and the resulting changes to the visible rows take their place in the run. So
//! the table still gets one change per key, and its unique indexes and triggers never see a version
//! that stays hidden.
//!
//! A key becomes shared when a server inserts it although the table has it. Other writes are looked
//! up only in tables that have shared keys.

mod records;
mod resolve;
pub(crate) mod rules;

pub(crate) use records::rename_column;
pub(crate) use resolve::output;

use super::sql::{
    at_coordinator, delete, key_hash, key_join, key_of, numbered, parameters, rows_with_keys,
    select_by_key,
};
use crate::error::StatementError;
use crate::rows::changes::{ColumnarRows, MovedRow, TableChanges};
use crate::rows::coalesce::Origin;
use crate::rows::narrow_columns::check_rows;
use crate::rows::versions::Action;
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use std::collections::BTreeSet;
use untorn_core::record::{Key, SourceTabletId, TableId};
use untorn_pg_client::raw::{RawText, as_parameters};

/// Returns the condition that `untorn.shared_keys AS s` is a version of the row with this key.
pub(crate) fn is_version_of(table: TableId, key: &[String]) -> String {
    format!("s.table_id = {} AND s.key_hash = {}", table.0, key_hash(key))
}

/// Returns the condition that the row with this key has several versions.
pub(crate) fn is_shared(table: TableId, key: &[String]) -> String {
    format!("EXISTS (SELECT FROM untorn.shared_keys AS s WHERE {})", is_version_of(table, key))
}

/// Builds a query for the numbers of the rows whose keys have several versions. Those are recorded
/// under the spelling of the table's row.
fn shared_among(rows: &ColumnarRows) -> String {
    let info = &rows.info;
    format!(
        "SELECT u.number FROM {} AS t, {} WHERE {} AND {}",
        rows_with_keys(rows, info.key.iter().copied()),
        numbered(rows, info.key.iter().copied()),
        key_join(rows).condition,
        is_shared(info.schema.table, &key_of(info, "t"))
    )
}

impl ReplicaSession {
    /// Whether another server may have a key that is written to this table. An early transaction
    /// must assume so, because it does not learn of servers that begin to write to the table
    /// meanwhile.
    pub(crate) fn may_share_keys(&self, info: &TableInfo) -> bool {
        info.keeps_versions() && (self.is_early() || self.writer_count(info.schema.table) > 1)
    }

    /// Records that each of these streams has every row of a table.
    pub(crate) async fn share_all_keys(
        &mut self,
        info: &TableInfo,
        streams: &BTreeSet<SourceTabletId>,
    ) -> Result<(), StatementError> {
        let key = key_of(info, "t");
        let insert = format!(
            "INSERT INTO untorn.shared_keys (table_id, table_name, key_hash, key, rank, stream)
             SELECT $1, $2, {}, ROW({})::text, v.rank - 1, v.stream
             FROM {} AS t, pg_catalog.unnest($3::int8[]) WITH ORDINALITY AS v (stream, rank)
             ON CONFLICT DO NOTHING",
            key_hash(&key),
            key.join(", "),
            info.relation_expr
        );
        let streams = Vec::from_iter(streams.iter().map(|stream| i64::from(stream.0)));
        self.run(&insert, &[&i64::from(info.schema.table.0), &info.schema.name, &streams]).await?;
        self.records.shared_tables = None;
        Ok(())
    }

    /// Replaces the writes to shared keys with the changes to the visible rows. Unless
    /// `checks_inserts` is set, the keys that only become shared are left to
    /// [`Self::share_inserted_keys`].
    pub(super) async fn resolve_shared_keys(
        &mut self,
        table: &mut TableChanges,
        checks_inserts: bool,
    ) -> Result<(), StatementError> {
        let has_shared_keys = self.has_shared_keys(table.info.schema.table).await?;
        if !self.may_share_keys(&table.info) {
            // While the servers' keys differ, a write cannot be matched with its versions.
            if has_shared_keys && let Some(key) = first_key(table) {
                self.note_overlap(&table.info, &key).await?;
            }
            return Ok(());
        }

        // A row that the same run has inserted and deleted never reaches the table.
        if let Some(deletes) = table.deletes.as_mut().filter(|rows| rows.has_inserted()) {
            *deletes = deletes.without(&deletes.inserted());
        }

        // Take out the writes whose keys several streams write in this run, are shared already, or
        // become shared through an insert.
        let mut taken = Vec::new();
        let puts = table.puts.iter_mut().map(|rows| (Action::Put, rows));
        let patches = table.patches.iter_mut().map(|rows| (Action::Patch, rows));
        let deletes = table.deletes.iter_mut().map(|rows| (Action::Delete, rows));
        for (action, rows) in puts.chain(patches).chain(deletes) {
            let mut mask = Vec::from_iter(rows.origins.iter().map(|origin| origin.is_contested));
            if has_shared_keys {
                include(&mut mask, self.find_rows(rows, &shared_among(rows)).await?);
            }
            if checks_inserts {
                include(&mut mask, self.existing_inserts(rows).await?);
            }
            // A deleted key may equal a key that was taken out, despite a different text. Only the
            // server can tell, so all deletes are taken out too.
            if action == Action::Delete && !taken.is_empty() && !rows.info.ambiguous_keys.is_empty()
            {
                mask.fill(true);
            }
            if mask.contains(&true) {
                taken.push((action, rows.subset(&mask)));
                *rows = rows.without(&mask);
            }
        }
        table.puts.retain(|rows| rows.count > 0);
        table.patches.retain(|rows| rows.count > 0);
        table.deletes.take_if(|rows| rows.count == 0);
        if taken.is_empty() {
            return Ok(());
        }

        // Put the resulting changes to the visible rows back into the run.
        let mut visible = Box::pin(self.resolve(&taken)).await?;
        table.puts.extend(visible.puts);
        visible.deletes.extend(table.deletes.iter().flat_map(ColumnarRows::keys));
        table.deletes =
            ColumnarRows::from_keys(&table.info, visible.deletes.iter(), Origin::default());
        Ok(())
    }

    /// Writes the inserted rows whose keys another server already has. Returns for each row whether
    /// it was written, or `None` if no row was.
    pub(super) async fn share_inserted_keys(
        &mut self,
        rows: &ColumnarRows,
    ) -> Result<Option<Vec<bool>>, StatementError> {
        let existing = self.existing_inserts(rows).await?;
        if !existing.contains(&true) {
            return Ok(None);
        }
        Box::pin(self.write_versions(Action::Put, rows.subset(&existing))).await?;
        Ok(Some(existing))
    }

    /// Applies writes to the versions of their keys, and to the table.
    pub(crate) async fn write_versions(
        &mut self,
        action: Action,
        rows: ColumnarRows,
    ) -> Result<(), StatementError> {
        check_rows(&rows).map_err(StatementError::at("INSERT"))?;
        let info = rows.info.clone();
        let visible = self.resolve(&[(action, rows)]).await?;
        if let Some(keys) =
            ColumnarRows::from_keys(&info, visible.deletes.iter(), Origin::default())
        {
            self.run(&delete(&keys), &parameters(&keys, keys.column_indexes())).await?;
        }
        match &visible.puts {
            Some(puts) => self.merge_rows(puts).await,
            None => Ok(()),
        }
    }

    /// Fills those unchanged cells of a moved row in which its server's version differs from the
    /// visible row.
    pub(super) async fn fill_from_own_version(
        &mut self,
        row: &mut MovedRow,
    ) -> Result<(), StatementError> {
        let table = row.info.schema.table;
        let Some(Origin { stream, .. }) = row.origin else { return Ok(()) };
        if !row.info.keeps_versions() || !self.has_shared_keys(table).await? {
            return Ok(());
        }

        // Prefer the stream's own version. If it has none, its row is the version without a stream.
        let differences = format!(
            "(SELECT differences FROM untorn.shared_keys AS s
              WHERE {} AND (stream = {} OR stream IS NULL) ORDER BY stream NULLS LAST LIMIT 1)",
            is_version_of(table, &key_of(&row.info, "t")),
            stream.0
        );
        let query = format!(
            "SELECT d.key AS name, d.value
             FROM {} AS t, LATERAL {differences} AS own,
                 pg_catalog.jsonb_each_text(own.differences) AS d",
            at_coordinator(&row.info, &select_by_key(&row.info, "t.*"))
        );
        let key: Vec<RawText> = row.from.iter().cloned().map(RawText).collect();
        let found = self.query(&query, &as_parameters(&key)).await;
        for found in found.map_err(StatementError::at(&query))? {
            let name: &str = found.get("name");
            let index = row.info.schema.columns.iter().position(|column| column.name == name);
            if let Some(cell @ None) = index.and_then(|index| row.cells.get_mut(index)) {
                *cell = Some(found.get::<_, Option<String>>("value").map(String::into_bytes));
            }
        }
        Ok(())
    }
}

fn first_key(table: &TableChanges) -> Option<Key> {
    table.rows().flat_map(ColumnarRows::keys).next()
}

/// Sets each entry of `mask` that is set in `more`.
fn include(mask: &mut [bool], more: Vec<bool>) {
    for (is_included, is_more) in mask.iter_mut().zip(more) {
        *is_included |= is_more;
    }
}
