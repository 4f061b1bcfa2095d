//! The first cut. Until then the staging store acts as the replica, like an embedded tablet, and
//! the server has no readers. Copied rows and everything that is decided in the meantime become
//! versions in the staging store and are reported as applied, so a copy can take days without
//! accumulating state in memory. Then all rows that are visible there are transferred to the server
//! in one transaction, and from then on decisions are applied to the server.
//!
//! The transferred rows stay staged until they are durable on the server, and are transferred again
//! if it loses them. If the response to the cut is lost, the next session finds out whether it
//! committed, before any further versions are written to the staging store.

use crate::checks::remedy::not_empty;
use crate::error::{RefusedCopy, ReplicaError, StatementError};
use crate::follow::Copies;
use crate::rows::{copy_format, narrow_columns};
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::statements::source_column::Scope;

use crate::state::PostgresReplica;
use crate::state::ServerState;
use crate::state::table_parts::visible_tables;
use crate::statements::change::PutMode;
use crate::tables::find::MissingPolicy;
use crate::tables::info::{ColumnInfo, TableInfo, newest};
use crate::tables::types::{TypedValues, is_missing_label};
use bytes::Bytes;
use futures::future::OptionFuture;
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::limits::PAGE_BYTES;
use untorn_api::tablet::{ReadPage, ReadRequest, TabletError};
use untorn_core::coordinator::ReadPoint;
use untorn_core::problem::Kind;
use untorn_core::record::{
    Cell, HybridTime, LogPosition, Row, SourceTabletId, TableId, TableSchema, table_name,
};
use untorn_store::store::Store;

impl<S: Store> PostgresReplica<S> {
    /// Transfers all rows that are visible in the staging store at `to` to the server, and advances
    /// the server to that position.
    pub(crate) async fn first_cut(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        to: LogPosition,
        source_progress: &str,
    ) -> Result<(), ReplicaError> {
        let (owner, is_rebuild) = (server.owner()?, server.hold.rebuild_at > LogPosition(0));
        if !session.begin(&owner, server.progress, to, source_progress).await? {
            session.roll_back().await?;
            return Err(ReplicaError::ProgressMoved);
        }
        let (missing, visible) = (
            MissingPolicy { is_full_copy: true, replaces_rows: is_rebuild, ..self.options.missing },
            visible_tables(&self.staging),
        );
        let copies = if is_rebuild { Copies::Rebuild(&visible) } else { Copies::First(&visible) };
        Box::pin(self.migrate_for_copies(session, copies)).await?;
        let schemas: BTreeMap<TableId, TableSchema> = self
            .staging
            .known_schemas()
            .await?
            .into_iter()
            .map(|schema| (schema.table, schema))
            .collect();
        for table in self
            .in_load_order(session, schemas.values().map(|schema| (schema, schema.table)))
            .await?
        {
            let is_needed = visible.contains(&table)
                && schemas.get(&table).is_some_and(|schema| !schema.columns.is_empty());
            if is_rebuild && is_needed {
                let info = self.table_info(session, table, 0, missing).await?;
                if self.replace_rows(session, &info, to, &[None], &Scope::All, missing).await? {
                    continue;
                }
            }
            if missing.adopts_rows && is_needed {
                self.adopt_rows(session, table, missing).await?;
            }
            self.transfer_rows(session, table, to, None, missing, PutMode::Merge).await?;
            // A table without rows has not been looked up, and so not created or altered, yet.
            if (missing.create_tables || self.sources().has_column)
                && is_needed
                && newest(&self.table_cache(), table).is_none()
            {
                self.look_up_tables(session, &[(table, 0)], missing).await?;
            }
        }
        session.commit(&owner, to).await
    }

    /// Records that a table's existing rows count as replicated.
    async fn adopt_rows(
        &self,
        session: &mut Sessions,
        table: TableId,
        missing: MissingPolicy,
    ) -> Result<(), ReplicaError> {
        let parts = self.staging.switches().into_iter();
        let streams = parts.filter_map(|(of, stream, _)| (of == table).then_some(stream)).collect();
        let info = self.table_info(session, table, 0, missing).await?;
        for &server in info.sharding.servers() {
            session.at(server).note_writers(&info, &streams).await?;
        }
        Ok(())
    }

    /// Sorts the items into the order in which their tables can be filled: see
    /// [`TableInfo::has_check_functions`].
    pub(crate) async fn in_load_order<'a, T>(
        &self,
        session: &mut Sessions,
        items: impl Iterator<Item = (&'a TableSchema, T)>,
    ) -> Result<Vec<T>, ReplicaError> {
        let query = "SELECT DISTINCT n.nspname::text, c.relname::text FROM pg_catalog.pg_constraint k
            JOIN pg_catalog.pg_depend d ON d.classid = 'pg_catalog.pg_constraint'::regclass AND d.objid = k.oid
                AND d.refclassid = 'pg_catalog.pg_proc'::regclass
            JOIN pg_catalog.pg_class c ON c.oid = ANY (k.conrelid || ARRAY(
                SELECT attrelid FROM pg_catalog.pg_attribute WHERE k.contypid <> 0 AND atttypid = k.contypid))
            JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace";
        let mut items: Vec<_> = items.collect();
        let checked = session.first().query(query, &[]).await?;
        let checked: BTreeSet<String> =
            checked.iter().map(|row| table_name(row.get(0), row.get(1))).collect();
        items.sort_by_key(|(schema, _)| checked.contains(&schema.name));
        Ok(items.into_iter().map(|(_, item)| item).collect())
    }

    /// Transfers a table's rows that are visible in the staging store at a position to the server:
    /// those of one stream, or all.
    pub(crate) async fn transfer_rows(
        &self,
        session: &mut Sessions,
        table: TableId,
        position: LogPosition,
        only: Option<SourceTabletId>,
        missing: MissingPolicy,
        put_mode: PutMode,
    ) -> Result<(), ReplicaError> {
        let at = ReadPoint { position, time: HybridTime::MAX };
        let read = |after| {
            let request =
                ReadRequest { table, at, key: None, after, history: false, max_bytes: PAGE_BYTES };
            self.staging.read_copied(request, only)
        };
        let (mut page, mut must_be_empty) = (read(None).await?, only.is_none());
        loop {
            // The next page is read while the server writes this one.
            let next = OptionFuture::from(page.more_after.take().map(|after| read(Some(after))));
            let write =
                self.transfer_page(session, table, &page, &mut must_be_empty, missing, put_mode);
            let (next, written) = tokio::join!(next, write);
            written?;
            let Some(next) = next else { return Ok(()) };
            page = next?;
        }
    }

    async fn transfer_page(
        &self,
        session: &mut Sessions,
        table: TableId,
        page: &ReadPage,
        must_be_empty: &mut bool,
        missing: MissingPolicy,
        put_mode: PutMode,
    ) -> Result<(), ReplicaError> {
        let rows =
            || page.rows.iter().filter_map(|versioned| Some((versioned, versioned.row.as_ref()?)));
        let has_overlap = page.rows.windows(2).any(|pair| pair[0].key == pair[1].key);
        let groups: BTreeSet<_> =
            rows().map(|(found, row)| (found.stream, row.schema_version)).collect();
        for (stream, version) in groups {
            let version_rows = || {
                rows()
                    .filter(|(found, row)| (found.stream, row.schema_version) == (stream, version))
            };
            let info = self.table_info(session, table, version, missing).await?;
            let is_first = std::mem::take(must_be_empty);
            for (shard, &server) in info.sharding.servers().iter().enumerate() {
                let replica = session.at(server);
                if is_first {
                    replica.ensure_empty(&info).await?;
                }
                replica.note_writers(&info, &BTreeSet::from([stream])).await?;
                replica.set_source(&info, stream).await?;
                let shard_rows = version_rows()
                    .filter(|(versioned, _)| info.sharding.shard_of_key(&versioned.key.0) == shard);
                if put_mode == PutMode::Replace || has_overlap {
                    replica
                        .free_keys(
                            &info,
                            stream,
                            shard_rows.clone().map(|(versioned, _)| &versioned.key),
                        )
                        .await?;
                }
                let copied =
                    replica.copy_rows(&info, &info.quoted, shard_rows.map(|(_, row)| row)).await;
                if let Err(StatementError { failure, .. }) = copied {
                    let rows =
                        version_rows().map(|(_, row)| row).filter(|_| is_missing_label(&failure));
                    let values = custom_type_values(&info, rows);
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
    /// Refuses a copy into a table that contains rows which untorn did not write. Rows that it
    /// replicated under a former table name are deleted.
    pub(crate) async fn ensure_empty(&mut self, info: &TableInfo) -> Result<(), ReplicaError> {
        let any = format!(
            "SELECT xmin::text = pg_current_xact_id()::xid::text FROM {} LIMIT 1",
            info.relation_expr
        );
        let any = self.sql.query(&any, &[]).await?;
        let Some(any) = any.first() else { return Ok(()) };
        if any.get(0) {
            return Err(self.trigger_rows_error(info).await?);
        }
        if self.was_renamed(info).await? {
            self.run(&format!("DELETE FROM {}", info.relation_expr), &[]).await?;
            return Ok(());
        }
        let problem = not_empty(&mut self.sql, &info.quoted, &info.relation_expr).await?;
        Err(TabletError::Refused(problem.at(self.label()).with_table(&info.schema.name)).into())
    }

    /// Returns the error for rows that this same transaction created: a trigger or rule on the
    /// server must have written them.
    async fn trigger_rows_error(&mut self, info: &TableInfo) -> Result<ReplicaError, ReplicaError> {
        let fix = "SELECT pg_catalog.format('ALTER TABLE %s ENABLE TRIGGER %I;', tgrelid::regclass, tgname)
                    FROM pg_catalog.pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal ORDER BY 1";
        let fix: Vec<String> =
            self.sql.query(fix, &[]).await?.iter().map(|row| row.get(0)).collect();
        let message = format!(
            "a trigger or rule on this server writes to table {} when another table is loaded, \
             but the source also sends that table's rows",
            info.quoted
        );
        let problem = (self
            .label()
            .problem(Kind::TableDefinition, message)
            .with_table(&info.schema.name))
        .with_remedy("stop it from firing on replicated changes; it is one of these triggers")
        .with_sql(fix.join("\n"));
        Ok(TabletError::Refused(problem).into())
    }

    /// Writes rows of one schema version with COPY.
    pub(crate) async fn copy_rows<'a>(
        &mut self,
        info: &TableInfo,
        into: &str,
        rows: impl Iterator<Item = &'a Row>,
    ) -> Result<(), StatementError> {
        let names: Vec<&str> = info.columns.iter().map(|column| column.name.as_str()).collect();
        let statement = format!("COPY {into} ({}) FROM STDIN", names.join(", "));
        let refused = |failure| StatementError { failure, statement: statement.clone() };
        let (mut text, limits) =
            (Vec::with_capacity(PAGE_BYTES), narrow_columns::length_limits(info));
        for row in rows {
            for &(index, limit) in &limits {
                if let Some(Cell::Text(value)) = row.cells.get(index) {
                    narrow_columns::check_length(info, index, limit, value).map_err(refused)?;
                }
            }
            line(&row.cells, &mut text);
        }
        let mut copy = self.sql.copy_in(&statement).await.map_err(refused)?;
        self.sql.send_copy_data(&mut copy, Bytes::from(text)).await.map_err(refused)?;
        self.sql.finish_copy(&mut copy).await.map_err(refused)?;
        Ok(())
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

/// Appends a row in COPY's text format.
fn line(cells: &[Cell], out: &mut Vec<u8>) {
    copy_format::line(
        cells.iter().map(|cell| match cell {
            Cell::Text(text) => Some(&text[..]),
            Cell::Null | Cell::Unchanged => None,
        }),
        out,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_use_the_copy_text_format() {
        let text = |text: &'static [u8]| Cell::Text(Bytes::from_static(text));
        let mut out = Vec::new();
        line(&[text(b"a\tb\\N\nc\r"), Cell::Null, text(b"")], &mut out);
        assert_eq!(out, b"a\\tb\\\\N\\nc\\r\t\\N\t\n");
    }
}
