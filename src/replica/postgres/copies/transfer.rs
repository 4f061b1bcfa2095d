//! Writes the rows of a copy from the staging store to the server.
//!
//! The first cut and later copies both use this. Rows are read a page at a time, divided among the
//! replica's servers, and written with `COPY` in the caller's transaction.

use super::CopyWriter;
use super::direct::LoadedCopy;
use crate::checks::remedy::{has_only_extension_rows, not_empty};
use crate::error::{RefusedCopy, ReplicaError, StatementError};
use crate::rows::changes::ColumnarRows;
use crate::rows::coalesce::Origin;
use crate::rows::copy_format;
use crate::rows::narrow_columns::SilentLimit;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::statements::change::PutMode;
use crate::statements::sql::existing_keys;
use crate::statements::sql::insert_empty;
use crate::tables::info::{ColumnInfo, TableInfo};
use crate::tables::policy::LookupPolicy;
use crate::tables::types::{TypedValues, is_missing_label};
use bytes::Bytes;
use futures::future::OptionFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::limits::PAGE_BYTES;
use untorn_api::tablet::{ReadPage, ReadRequest, TabletError, VersionedRow};
use untorn_core::coordinator::ReadPoint;
use untorn_core::problem::Kind;
use untorn_core::record::{Cell, HybridTime, Key, LogPosition, Row, SourceTabletId, TableId};
use untorn_schema::repairs;

/// Describes the writing of one table's copy, with its rows as of a log position.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    pub(crate) table: TableId,
    pub(crate) position: LogPosition,
    pub(crate) policy: LookupPolicy,
    /// `Replace` if the table must be checked for each key before its row is written.
    pub(crate) put_mode: PutMode,
    /// Whether the table may have another server's rows under the same keys.
    pub(crate) may_overlap: bool,
}

impl Transfer {
    /// Returns the request for the page of rows that follows a key.
    pub(super) fn request(&self, after: Option<Key>) -> ReadRequest {
        let at = ReadPoint { position: self.position, time: HybridTime::MAX };
        ReadRequest {
            table: self.table,
            at,
            key: None,
            after,
            history: false,
            max_bytes: PAGE_BYTES,
        }
    }
}

impl CopyWriter {
    /// Reads a page of the staged rows of one stream, or of all.
    pub(super) async fn read_copied(
        &self,
        request: ReadRequest,
        only: Option<SourceTabletId>,
    ) -> Result<ReadPage, TabletError> {
        // With a common clock, one stream may overwrite another's rows, so the streams are always
        // read together.
        if self.sources.current().has_common_clock {
            self.staging.read_merged(request).await
        } else {
            self.staging.read_copied(request, only).await
        }
    }

    /// Writes the staged rows of the stream `only`. If that is `None`, writes the rows of all
    /// streams into a table that must be empty. `copy` is the part's direct copy, which supplies
    /// the values that staged updates have omitted.
    pub(super) async fn transfer_staged(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        only: Option<SourceTabletId>,
        mut copy: Option<LoadedCopy>,
    ) -> Result<(), ReplicaError> {
        let read = |after| self.read_copied(transfer.request(after), only);
        let mut page = read(None).await?;
        let mut must_be_empty = only.is_none();
        let transfer =
            &Transfer { may_overlap: transfer.may_overlap || only.is_none(), ..*transfer };
        loop {
            // The next page is read while the server writes this one.
            let next = OptionFuture::from(page.more_after.take().map(|after| read(Some(after))));
            let write = async {
                while !page.rows.is_empty() {
                    let rows =
                        LoadedCopy::take_filled(copy.as_mut(), session, &mut page.rows).await?;
                    self.transfer_page(session, transfer, &rows, &mut must_be_empty).await?;
                }
                Ok::<_, ReplicaError>(())
            };
            let (next, written) = tokio::join!(next, write);
            written?;
            let Some(next) = next else { return Ok(()) };
            page = next?;
        }
    }

    /// Writes a page of rows to the servers on which they belong. If `must_be_empty` is set, the
    /// first write checks that the table is empty, and clears the flag.
    pub(super) async fn transfer_page(
        &self,
        session: &mut Sessions,
        &Transfer { table, policy, put_mode, may_overlap, .. }: &Transfer,
        page: &[VersionedRow],
        must_be_empty: &mut bool,
    ) -> Result<(), ReplicaError> {
        let rows =
            || page.iter().filter_map(|versioned| Some((versioned, versioned.row.as_ref()?)));

        // A page is sorted by key, so two streams' rows with the same key are neighbors.
        let has_overlap = page.windows(2).any(|pair| pair[0].key == pair[1].key);

        // One COPY takes the rows of one stream and one schema version.
        let groups: BTreeSet<_> =
            rows().map(|(found, row)| (found.stream, row.schema_version)).collect();
        for (stream, version) in groups {
            let version_rows = || {
                rows()
                    .filter(|(found, row)| (found.stream, row.schema_version) == (stream, version))
            };
            let info = self.tables.info(session, table, version, policy).await?;
            // Other spellings of a key can be on any page.
            let has_overlap = has_overlap
                || may_overlap && info.has_several_sources && !info.ambiguous_keys.is_empty();
            let is_first = std::mem::take(must_be_empty);
            let shards: Vec<_> =
                version_rows().map(|(found, row)| info.shards_of(&found.key, row)).collect();

            if info.tracks_holders()
                && !is_first
                && session.first().all_writers_of(table).await?.iter().any(|one| *one != stream)
            {
                let keys = version_rows().map(|(found, _)| found.key.clone());
                let placed = keys.zip(shards.iter().map(|shards| shards.start)).collect();
                Box::pin(session.locate_copied_rows(&info, stream, placed)).await?;
            }

            for (shard, &server) in info.sharding.servers().iter().enumerate() {
                let replica = session.at(server);
                if is_first {
                    replica.ensure_empty(&info).await?;
                }
                replica.note_writers(&info, &BTreeSet::from([stream])).await?;
                replica.filled.insert(table);
                replica.set_source(&info, stream).await?;

                // A row that goes elsewhere may have a key that another source has put on this
                // server.
                let mut own = Vec::new();
                let mut elsewhere = Vec::new();
                for ((versioned, row), shards) in version_rows().zip(&shards) {
                    if shards.contains(&shard) {
                        own.push((versioned, row));
                    } else if info.may_hide_overlap() {
                        elsewhere.push(&versioned.key);
                    }
                }
                if let Some(keys) =
                    ColumnarRows::from_keys(&info, elsewhere.into_iter(), Origin::insert_by(stream))
                {
                    replica.check_inserted_keys(&keys).await?;
                }

                let shard_rows = own.into_iter();
                let copied = if put_mode == PutMode::Replace || has_overlap {
                    let rows = shard_rows.map(|(versioned, row)| (&versioned.key, row));
                    Box::pin(replica.copy_over_other_rows(&info, stream, rows.collect())).await
                } else {
                    replica.copy_rows(&info, &info.quoted, shard_rows.map(|(_, row)| row)).await
                };
                if let Err(StatementError { failure, .. }) = copied {
                    // The server names only the first unknown enum label. Pass on the page's
                    // values, so that the other missing labels can be found too.
                    let values = if is_missing_label(&failure) {
                        custom_type_values(&info, version_rows().map(|(_, row)| row))
                    } else {
                        TypedValues::from_iter([])
                    };
                    return Err(ReplicaError::Copy(Box::new(RefusedCopy {
                        info,
                        failure,
                        values,
                    })));
                }
            }
        }
        Ok(())
    }
}

impl ReplicaSession {
    /// Refuses a copy into a table that contains rows which untorn did not write.
    ///
    /// Two kinds of rows are deleted instead: those that untorn replicated under a former name of
    /// the table, and those that an extension's script inserted.
    pub(crate) async fn ensure_empty(&mut self, info: &TableInfo) -> Result<(), ReplicaError> {
        // `is_new` tells whether the open transaction wrote the row.
        let query = format!(
            "SELECT xmin::text = pg_current_xact_id()::xid::text AS is_new FROM {} LIMIT 1",
            info.relation_expr
        );
        let rows = self.sql.query(&query, &[]).await?;
        let Some(row) = rows.first() else { return Ok(()) };

        let is_seeded =
            has_only_extension_rows(&mut self.sql, &info.quoted, &info.relation_expr).await?;
        if row.get("is_new") && !is_seeded {
            return Err(self.trigger_rows_error(info).await?);
        }
        if is_seeded || self.was_renamed(info).await? {
            self.run(&format!("DELETE FROM {}", info.relation_expr), &[]).await?;
            return Ok(());
        }
        let problem = not_empty(&mut self.sql, &info.quoted, &info.relation_expr).await?;
        Err(TabletError::Refused(problem.at(self.label()).with_table(&info.schema.name)).into())
    }

    /// Returns the error for rows that this same transaction created: a trigger or rule on the
    /// server must have written them.
    async fn trigger_rows_error(&mut self, info: &TableInfo) -> Result<ReplicaError, ReplicaError> {
        let query = "
            SELECT tgrelid::regclass::text AS table_name, pg_catalog.quote_ident(tgname) AS name
            FROM pg_catalog.pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal
            ORDER BY 1, 2";
        let rows = self.sql.query(query, &[]).await?;
        let fix =
            rows.iter().map(|row| repairs::skip_trigger(row.get("table_name"), row.get("name")));
        let fix = Vec::from_iter(fix);
        let message = format!(
            "a trigger or rule on this server writes to table {} when another table is loaded, \
             but the source also sends that table's rows",
            info.quoted
        );
        let problem = self
            .label()
            .problem(Kind::TableDefinition, message)
            .with_table(&info.schema.name)
            .with_remedy("stop it from firing on replicated changes; it is one of these triggers")
            .with_sql(fix.join("\n"));
        Ok(TabletError::Refused(problem).into())
    }

    /// Writes copied rows straight to `untorn.displaced_rows`.
    async fn copy_as_displaced(
        &mut self,
        info: &TableInfo,
        rows: Vec<&Row>,
    ) -> Result<(), StatementError> {
        const TABLE: &str = "untorn.displaced_copy";
        if rows.is_empty() {
            return Ok(());
        }
        let create = format!(
            "CREATE UNLOGGED TABLE {TABLE} (LIKE {} INCLUDING DEFAULTS INCLUDING GENERATED)",
            info.quoted
        );
        self.sql.text(&create).await.map_err(StatementError::at("CREATE TABLE"))?;
        self.copy_rows(info, TABLE, rows.into_iter()).await?;
        let save = self.displacement_sql(info, &format!("{TABLE} AS t")).await?;
        let statements = format!("{save}; DROP TABLE {TABLE}");
        self.sql
            .text(&statements)
            .await
            .map(drop)
            .map_err(StatementError::at("untorn.displaced_rows"))
    }

    /// Writes a stream's rows into a table that may have other servers' rows with the same keys.
    async fn copy_over_other_rows(
        &mut self,
        info: &Arc<TableInfo>,
        stream: SourceTabletId,
        rows: Vec<(&Key, &Row)>,
    ) -> Result<(), StatementError> {
        let (keys, rows): (Vec<&Key>, Vec<&Row>) = rows.into_iter().unzip();
        let rows = rows.into_iter();
        let Some(keys) = ColumnarRows::from_keys(info, keys.into_iter(), Origin::insert_by(stream))
        else {
            return self.copy_rows(info, &info.quoted, rows).await;
        };

        // An older snapshot would still see a frozen row that is deleted, so the new row gives way.
        if self.freezes && info.sources.is_some() {
            let exist = self.find_rows(&keys, &existing_keys(&keys)).await?;
            let (shared, new): (Vec<_>, Vec<_>) = rows.zip(exist).partition(|(_, exists)| *exists);
            self.copy_rows(info, &info.quoted, new.into_iter().map(|(row, _)| row)).await?;
            self.copy_as_displaced(info, shared.into_iter().map(|(row, _)| row).collect()).await?;
            return self.compare_displaced(info, Some(&keys)).await;
        }

        // If the table keeps no versions of shared keys, the new rows take the place of the
        // existing ones.
        if !self.may_share_keys(info) {
            self.free_keys(stream, &keys).await?;
            self.copy_rows(info, &info.quoted, rows).await?;
            return self.compare_displaced(info, Some(&keys)).await;
        }

        // Otherwise a row with an existing key becomes a version of that key (rule "shared keys").
        let (shared, new): (Vec<_>, Vec<_>) =
            rows.zip(self.existing_inserts(&keys).await?).partition(|(_, exists)| *exists);
        if !shared.is_empty() {
            self.add_versions(info, stream, shared.into_iter().map(|(row, _)| row)).await?;
        }
        self.copy_rows(info, &info.quoted, new.into_iter().map(|(row, _)| row)).await
    }

    /// Writes rows of one schema version with COPY.
    pub(crate) async fn copy_rows<'a>(
        &mut self,
        info: &TableInfo,
        into: &str,
        rows: impl Iterator<Item = &'a Row>,
    ) -> Result<(), StatementError> {
        // COPY does not accept an empty column list.
        if info.columns.is_empty() {
            let statement = insert_empty(into, rows.count() as u64);
            return self.sql.text(&statement).await.map(drop).map_err(StatementError::at("INSERT"));
        }

        let names: Vec<&str> = info.columns.iter().map(|column| column.name.as_str()).collect();
        let options = if self.freezes { " (FREEZE)" } else { "" };
        let statement = format!("COPY {into} ({}) FROM STDIN{options}", names.join(", "));
        let refused = |failure| StatementError { failure, statement: statement.clone() };
        let mut text = Vec::with_capacity(PAGE_BYTES);

        // The server would silently truncate or round some values, so those are checked here.
        let limit_of = |index| Some((index, SilentLimit::of(info, index)?));
        let limits: Vec<_> = (0..info.columns.len()).filter_map(limit_of).collect();
        for row in rows {
            for &(index, limit) in &limits {
                if let Some(Cell::Text(value)) = row.cells.get(index) {
                    limit.check(info, index, value).map_err(refused)?;
                }
            }
            line(&row.cells, info.fills_after(row.cells.len()), &mut text);
        }
        self.send_copy(info, &statement, text).await
    }

    /// Writes rows that have values for these `columns`, which is a list in SQL.
    pub(crate) async fn copy_cells<'a>(
        &mut self,
        info: &TableInfo,
        columns: &str,
        rows: impl Iterator<Item = &'a [Cell]>,
    ) -> Result<(), StatementError> {
        let mut text = Vec::new();
        for cells in rows {
            line(cells, std::iter::empty(), &mut text);
        }
        self.send_copy(info, &format!("COPY {} ({columns}) FROM STDIN", info.quoted), text).await
    }

    async fn send_copy(
        &mut self,
        info: &TableInfo,
        statement: &str,
        text: Vec<u8>,
    ) -> Result<(), StatementError> {
        let refused = |failure| StatementError { failure, statement: statement.to_owned() };
        let switch = self.switch_for(info);
        let mut copy = self.sql.start_switched_copy(&switch, statement).await.map_err(refused)?;
        self.sql.send_copy_data(&mut copy, Bytes::from(text)).await.map_err(refused)?;
        self.sql.finish_switched_copy(&switch, &mut copy).await.map_err(refused)
    }
}

/// Returns the distinct values of the columns whose types are not built in, each with its type.
fn custom_type_values<'a>(info: &TableInfo, rows: impl Iterator<Item = &'a Row>) -> TypedValues {
    let cells = rows.flat_map(|row| info.columns.iter().zip(&row.cells));
    let values = cells.filter_map(|(ColumnInfo { type_name, .. }, cell)| match cell {
        Cell::Text(text) if !type_name.starts_with("pg_catalog.") => {
            Some((type_name.clone(), String::from_utf8(text.to_vec()).ok()?))
        }
        _ => None,
    });
    values.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Appends a row in COPY's text format. `fills` are the values of the columns that were added after
/// the row was written.
fn line<'a>(cells: &'a [Cell], fills: impl Iterator<Item = &'a str>, out: &mut Vec<u8>) {
    let cells = cells.iter().map(|cell| match cell {
        Cell::Text(text) => Some(&text[..]),
        Cell::Null | Cell::Unchanged => None,
    });
    copy_format::line(cells.chain(fills.map(|fill| Some(fill.as_bytes()))), out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_use_the_copy_text_format() {
        let text = |text: &'static [u8]| Cell::Text(Bytes::from_static(text));
        let mut out = Vec::new();
        line(&[text(b"a\tb\\N\nc\r"), Cell::Null, text(b"")], std::iter::empty(), &mut out);
        assert_eq!(out, b"a\\tb\\\\N\\nc\\r\t\\N\t\n");
    }
}
