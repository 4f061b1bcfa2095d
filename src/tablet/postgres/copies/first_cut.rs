//! The first cut: until then the staging part is the replica, as an embedded tablet is, and nobody reads the server. Copied
//! rows and everything that is decided meanwhile become versions there, and are told as applied; so a copy may take days
//! without anything being held in memory for it. Then all that a reader would see there is carried to the server, in one
//! transaction, and from then on decisions go there.
//!
//! Until the server has that durably, what was carried stays here, and is carried once more if the server lost it. Whether a
//! cut whose answer was lost did happen, the next session finds out before anything else becomes a version here.

use crate::coordinator::ReadPoint;
use crate::limits::PAGE_BYTES;
use crate::problem::Kind;
use crate::record::{Cell, HybridTime, LogPosition, Row, SourceTabletId, TableId, TableSchema, table_name};
use crate::tablet::postgres::checks::remedy::not_empty;
use crate::tablet::postgres::error::{RefusedCopy, ReplicaError, StatementError};
use crate::tablet::postgres::rows::copy_form;
use crate::tablet::postgres::rows::narrow_columns;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::session::ReplicaSession;
use crate::tablet::postgres::sessions::take_over::{Owner, ProgressRow};
use crate::tablet::postgres::state::PostgresTablet;
use crate::tablet::postgres::state::table_parts::seen_tables;
use crate::tablet::postgres::statements::change::PutMode;
use crate::tablet::postgres::tables::find::MissingPolicy;
use crate::tablet::postgres::tables::shape::{TableShape, newest};
use crate::tablet::postgres::tables::types::is_missing_label;
use crate::tablet::store::Store;
use crate::tablet::{ReadRequest, TabletError};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

impl<S: Store> PostgresTablet<S> {
    /// Carries every row that is seen here at a position to the server, and moves that there.
    pub(crate) async fn first_cut(
        &self,
        (owner, from): (Owner, ProgressRow),
        session: &mut Sessions,
        to: LogPosition,
        source_progress: &str,
    ) -> Result<(), ReplicaError> {
        if !session.begin(&owner, from, to, source_progress).await? {
            session.roll_back().await?;
            return Err(ReplicaError::ProgressMoved);
        }
        let (missing, seen) = (MissingPolicy { whole: true, ..self.options.missing }, seen_tables(&self.staging));
        let schemas: BTreeMap<TableId, TableSchema> =
            self.staging.learned().await?.into_iter().map(|schema| (schema.table, schema)).collect();
        for table in self.checked_last(session, schemas.values().map(|schema| (schema, schema.table))).await? {
            self.carry_rows(session, table, to, None, missing, PutMode::Merge).await?;
            // One without rows was not looked for.
            let is_wanted =
                seen.contains(&table) && schemas.get(&table).is_some_and(|schema| !schema.columns.is_empty());
            if missing.create_tables && is_wanted && newest(&self.shapes(), table).is_none() {
                self.find_shapes(session, &[(table, 0)], missing).await?;
            }
        }
        session.commit(&owner, to).await
    }

    /// The items in the order in which their tables can be filled: see [`TableShape::reads_others`].
    pub(crate) async fn checked_last<'a, T>(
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
        let checked: BTreeSet<String> = checked.iter().map(|row| table_name(row.get(0), row.get(1))).collect();
        items.sort_by_key(|(schema, _)| checked.contains(&schema.name));
        Ok(items.into_iter().map(|(_, item)| item).collect())
    }

    /// Carries the rows of a table that are seen here at a position to the server, those of one stream or all.
    pub(crate) async fn carry_rows(
        &self,
        session: &mut Sessions,
        table: TableId,
        position: LogPosition,
        only: Option<SourceTabletId>,
        missing: MissingPolicy,
        puts: PutMode,
    ) -> Result<(), ReplicaError> {
        let at = ReadPoint { position, time: HybridTime::MAX };
        let (mut after, mut begun) = (None, false);
        loop {
            let request = ReadRequest { table, at, key: None, after, history: false, max_bytes: PAGE_BYTES };
            let page = self.staging.read_copied(request, only).await?;
            let rows = || page.rows.iter().filter_map(|seen| Some((seen, seen.row.as_ref()?)));
            let versions: BTreeSet<u32> = rows().map(|(_, row)| row.schema_version).collect();
            for version in versions {
                let of_it = || rows().filter(|(_, row)| row.schema_version == version);
                let shape = self.shape(session, table, version, missing).await?;
                let begins = only.is_none() && !std::mem::replace(&mut begun, true);
                for (shard, &server) in shape.sharding.servers().iter().enumerate() {
                    let at = session.at(server);
                    if begins {
                        at.refuse_rows(&shape).await?;
                    }
                    if only.is_none() {
                        at.note_writers(&shape, &of_it().map(|(seen, _)| seen.stream).collect(), false).await?;
                    }
                    let here = of_it().filter(|(seen, _)| shape.sharding.of(&seen.key.0) == shard);
                    if puts == PutMode::Replace {
                        at.free_keys(&shape, here.clone().map(|(seen, _)| &seen.key)).await?;
                    }
                    let copied = at.copy_rows(&shape, here.map(|(_, row)| row)).await;
                    if let Err(StatementError { failure, .. }) = copied {
                        let rows = of_it().map(|(_, row)| row).filter(|_| is_missing_label(&failure));
                        let values = values_of_own_types(&shape, rows);
                        return Err(ReplicaError::Copy(Box::new(RefusedCopy { shape, failure, values })));
                    }
                }
            }
            match page.more_after {
                None => return Ok(()),
                more => after = more,
            }
        }
    }
}

impl ReplicaSession {
    /// Refuses a copy into a table that holds rows which nobody copied.
    pub(crate) async fn refuse_rows(&mut self, shape: &TableShape) -> Result<(), ReplicaError> {
        let any = format!("SELECT xmin::text = pg_current_xact_id()::xid::text FROM {} LIMIT 1", shape.rows);
        let any = self.sql.query(&any, &[]).await?;
        let Some(any) = any.first() else { return Ok(()) };
        if any.get(0) {
            return Err(self.written_by_triggers(shape).await?);
        }
        if self.was_renamed(shape).await? {
            self.run(&format!("DELETE FROM {}", shape.rows), &[]).await?;
            return Ok(());
        }
        let problem = not_empty(&mut self.sql, &shape.quoted, &shape.rows).await?;
        Err(TabletError::Refused(problem.at(self.label()).of_table(&shape.schema.name)).into())
    }

    /// Rows that came with this very transaction are of the server's own making.
    async fn written_by_triggers(&mut self, shape: &TableShape) -> Result<ReplicaError, ReplicaError> {
        let fix = "SELECT pg_catalog.format('ALTER TABLE %s ENABLE TRIGGER %I;', tgrelid::regclass, tgname)
                    FROM pg_catalog.pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal ORDER BY 1";
        let fix: Vec<String> = self.sql.query(fix, &[]).await?.iter().map(|row| row.get(0)).collect();
        let message = format!(
            "a trigger or rule here writes to table {} when rows of another table come, and the source sends what it holds, too",
            shape.quoted
        );
        let problem = (self.label().problem(Kind::TableDefinition, message).of_table(&shape.schema.name))
            .with_remedy("let it fire for others only; it is one of these")
            .with_sql(fix.join("\n"));
        Ok(TabletError::Refused(problem).into())
    }

    /// Brings rows of one shape by COPY.
    pub(crate) async fn copy_rows<'a>(
        &mut self,
        shape: &TableShape,
        rows: impl Iterator<Item = &'a Row>,
    ) -> Result<(), StatementError> {
        let names: Vec<&str> = shape.columns.iter().map(|(name, _)| name.as_str()).collect();
        let statement = format!("COPY {} ({}) FROM STDIN", shape.quoted, names.join(", "));
        let refused = |failure| StatementError { failure, statement: statement.clone() };
        let (mut text, limits) = (Vec::with_capacity(PAGE_BYTES), narrow_columns::length_limits(shape));
        for row in rows {
            for &(place, limit) in &limits {
                if let Some(Cell::Text(value)) = row.cells.get(place) {
                    narrow_columns::check_length(shape, place, limit, value).map_err(refused)?;
                }
            }
            line(&row.cells, &mut text);
        }
        let mut copy = self.sql.copy_in(&statement).await.map_err(refused)?;
        self.sql.send_copied(&mut copy, Bytes::from(text)).await.map_err(refused)?;
        self.sql.finish_copy(&mut copy).await.map_err(refused)?;
        Ok(())
    }
}

/// The distinct values of the columns whose types are not built in, each with its type.
fn values_of_own_types<'a>(shape: &TableShape, rows: impl Iterator<Item = &'a Row>) -> (Vec<String>, Vec<String>) {
    let cells = rows.flat_map(|row| shape.columns.iter().zip(&row.cells));
    let values = cells.filter_map(|((_, of), cell)| match cell {
        Cell::Text(text) if !of.starts_with("pg_catalog.") => {
            Some((of.clone(), String::from_utf8(text.to_vec()).ok()?))
        }
        _ => None,
    });
    values.collect::<BTreeSet<_>>().into_iter().unzip()
}

/// A row in COPY's text form.
fn line(cells: &[Cell], out: &mut Vec<u8>) {
    copy_form::line(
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
    fn a_line_is_what_copy_reads() {
        let text = |text: &'static [u8]| Cell::Text(Bytes::from_static(text));
        let mut out = Vec::new();
        line(&[text(b"a\tb\\N\nc\r"), Cell::Null, text(b"")], &mut out);
        assert_eq!(out, b"a\\tb\\\\N\\nc\\r\t\\N\t\n");
    }
}
