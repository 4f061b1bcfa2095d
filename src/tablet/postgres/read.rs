//! Reading a table at the moment that the server shows: one transaction that sees one snapshot, as it comes.

use super::error::tablet_error;
use super::sessions::citus;
use super::state::PostgresTablet;
use super::tables::catalogue::rows_at;
use super::tables::names::quoted;
use crate::limits::READ_WAIT_MS;
use crate::postgres::{Sql, citus_version, copied, one_of, quote, settings};
use crate::record::{Cell, HybridTime, Key, LogPosition, Row, SourceTabletId, TableSchema};
use crate::tablet::store::Store;
use crate::tablet::{TabletError, TabletSnapshot, VersionedRow};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use std::collections::VecDeque;
use std::pin::Pin;
use std::time::{Duration, Instant};
use tokio_postgres::CopyOutStream;

/// Rows that are handed on at once, or a few more.
const PAGE_ROWS: usize = 500;
/// Servers that were met in the middle of a release are looked at again after this: they commit within milliseconds.
const AGAIN_AFTER: Duration = Duration::from_millis(3);

/// A moment of one table at one server.
struct ServerSnapshot {
    sql: Sql,
    label: crate::problem::Server,
    role: String,
    schema: TableSchema,
    position: LogPosition,
    select: String,
    /// Its rows, once they come, and the beginning of one that is cut.
    copy: Option<Pin<Box<CopyOutStream>>>,
    partial: BytesMut,
    is_over: bool,
}

impl<S: Store> PostgresTablet<S> {
    /// Freezes a table once the server is at a log position.
    pub(super) async fn snapshot_table(
        &self,
        schema: TableSchema,
        at: LogPosition,
        keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        let mut shown = self.shown.subscribe();
        let waited = tokio::time::timeout(Duration::from_millis(READ_WAIT_MS), shown.wait_for(|shown| *shown >= at));
        let position = match waited.await {
            Ok(Ok(position)) => *position,
            _ => {
                return Err(TabletError::Indeterminate(
                    format!(
                        "{}: it has applied the log up to {} and {at} was waited for; status says why",
                        self.servers.label(),
                        *self.shown.borrow()
                    )
                    .into(),
                ));
            }
        };
        let sharding = self.servers.sharding(&schema)?;
        let columns: Vec<String> = schema.columns.iter().map(|column| quote(&column.name)).collect();
        let key = schema.columns.iter().zip(&columns).filter(|(column, _)| column.key);
        let key: Vec<String> = key.map(|(_, quoted)| quoted.clone()).collect();
        let order = if key.is_empty() { String::new() } else { format!(" ORDER BY {}", key.join(", ")) };
        let only = keys.map_or_else(String::new, |keys| format!(" WHERE {}", one_of(&key, keys)));
        let (columns, table) = (columns.join(", "), quoted(&schema.name));
        let (mut moments, mut holder) = (Vec::new(), None);
        for target in sharding.servers().iter().filter_map(|server| self.servers.targets().nth(*server)) {
            let (label, role) = (target.label(), target.user().to_owned());
            let failed = |failure| tablet_error(&failure, &label, &role);
            // As the source's texts are.
            let mut sql = target.sql_with(&[settings::IN_FULL]).await.map_err(failed)?;
            if keys.is_some() {
                let compared = schema.columns.iter().filter(|column| column.key).map(|column| &column.name[..]);
                settings::compare(&mut sql, &table, &compared.collect::<Vec<_>>()).await.map_err(failed)?;
            }
            if citus_version(&mut sql).await.map_err(failed)?.is_some() {
                citus::hold_commits(holder.insert(target.sql().await.map_err(failed)?)).await.map_err(failed)?;
            }
            let rows = rows_at(&mut sql, &table).await.map_err(failed)?;
            let select = format!("SELECT {columns} FROM {rows}{only}{order}");
            let (schema, copy, partial) = (schema.clone(), None, BytesMut::new());
            moments.push(ServerSnapshot { sql, label, role, schema, position, select, copy, partial, is_over: false });
        }
        let deadline = Instant::now() + Duration::from_millis(READ_WAIT_MS);
        loop {
            let shown = try_join_all(moments.iter_mut().map(ServerSnapshot::begin)).await?;
            if shown.windows(2).all(|two| two[0] == two[1]) {
                let mut snapshots = ServerSnapshots { moments: moments.into(), first: None };
                if holder.is_some() {
                    // Citus has read all shards before it sends a row: from then on commits need not wait.
                    snapshots.first = Some(snapshots.next().await?);
                }
                return Ok(Box::new(snapshots));
            }
            // Some had committed a release, and others not yet: their moments are not one.
            if Instant::now() > deadline {
                return Err(TabletError::Indeterminate(
                    format!(
                        "{}: they commit releases too fast to read table {} at one moment",
                        self.servers.label(),
                        schema.name
                    )
                    .into(),
                ));
            }
            tokio::time::sleep(AGAIN_AFTER).await;
            try_join_all(moments.iter_mut().map(ServerSnapshot::end)).await?;
        }
    }
}

/// One moment of a table at every server that has rows of it.
struct ServerSnapshots {
    moments: VecDeque<ServerSnapshot>,
    /// Rows that were read ahead.
    first: Option<Vec<VersionedRow>>,
}

#[async_trait]
impl TabletSnapshot for ServerSnapshots {
    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError> {
        if let Some(rows) = self.first.take() {
            return Ok(rows);
        }
        while let Some(moment) = self.moments.front_mut() {
            match moment.next().await? {
                rows if rows.is_empty() => self.moments.pop_front(),
                rows => return Ok(rows),
            };
        }
        Ok(Vec::new())
    }
}

impl ServerSnapshot {
    /// Begins a snapshot, and answers which position of the log it shows.
    async fn begin(&mut self) -> Result<Option<String>, TabletError> {
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT position FROM untorn.progress";
        self.sql.text(begin).await.map_err(|failure| tablet_error(&failure, &self.label, &self.role))
    }

    async fn end(&mut self) -> Result<(), TabletError> {
        let ended = self.sql.text("ROLLBACK").await;
        ended.map(|_| ()).map_err(|failure| tablet_error(&failure, &self.label, &self.role))
    }

    /// The next rows; none once all of them came. They are copied, because a database without an encoding holds any bytes.
    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError> {
        let failed = |failure| tablet_error(&failure, &self.label, &self.role);
        let copy = match &mut self.copy {
            Some(copy) => copy,
            none => {
                let select = format!("COPY ({}) TO STDOUT", self.select);
                none.insert(self.sql.copy_out(&select).await.map_err(failed)?)
            }
        };
        let mut rows = Vec::new();
        while rows.len() < PAGE_ROWS && !self.is_over {
            let piece = self.sql.next_copied(copy).await.map_err(failed)?;
            self.is_over = piece.is_none();
            for line in copied::lines(&mut self.partial, piece.unwrap_or_default()) {
                rows.push(row(&self.schema, self.position, &line)?);
            }
        }
        Ok(rows)
    }
}

/// A row from a line of a copy.
fn row(schema: &TableSchema, position: LogPosition, line: &Bytes) -> Result<VersionedRow, TabletError> {
    let cells = copied::cells(line, schema.columns.len()).map_err(|cause| TabletError::Indeterminate(cause.into()))?;
    let of_key = schema.columns.iter().zip(&cells).filter(|(column, _)| column.key);
    let key = Key::from_columns(of_key.map(|(_, cell)| match cell {
        Cell::Text(text) => &text[..],
        Cell::Null | Cell::Unchanged => &[],
    }));
    let row = Row { schema_version: schema.version, cells };
    // The server keeps no commit times and no streams.
    let (time, stream) = (HybridTime::MIN, SourceTabletId::default());
    Ok(VersionedRow { key, row: Some(row), time, position, stream })
}
