//! Reads a table as it is currently visible on the servers: one transaction with one snapshot per
//! server, streamed.
//!
//! This implements `TabletLeader::snapshot`. Servers cannot share a snapshot, so each snapshot also
//! reads the position in `untorn.progress`. If the positions differ, all are taken again.

mod presentation;
mod ranges;
mod relation;

use super::error::tablet_error;
use super::sessions::citus;
use crate::follow::Follower;
use crate::promotion::jobs;
use crate::servers::Servers;
use crate::servers::sharding::EVERYWHERE;
use crate::shared::Shared;
use crate::state::connection::Connection;
use crate::tables::at_all_servers::{checksum_sql, recorded_rules};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use relation::ReadRelation;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::CopyOutStream;
use untorn_api::tablet::{TabletError, TabletSnapshot, VersionedRow};
use untorn_core::problem::{Kind, command};
use untorn_core::record::{Cell, HybridTime, Key, LogPosition, Row, SourceTabletId, TableSchema};
use untorn_pg_client::idle::IdleSession;
use untorn_pg_client::{
    BY_KEYS, Failure, Sql, citus_version, copy_text, key_condition, quote, settings,
};
use untorn_schema::unreadable::{self, REQUIRE_READABLE};
use untorn_store::limits::READ_WAIT_MS;

/// The number of rows per page, which may be slightly exceeded.
const PAGE_ROWS: usize = 500;
/// The delay before retrying servers that were in the middle of a joint commit. They commit within
/// milliseconds.
const RETRY_DELAY: Duration = Duration::from_millis(3);

/// A snapshot of one table on one server.
struct ServerSnapshot {
    sql: Sql,
    /// Receives the session after the last row.
    idle: IdleSession<Sql>,
    label: untorn_core::problem::Server,
    role: String,
    schema: TableSchema,
    position: LogPosition,
    relation: ReadRelation,
    /// What follows `FROM` and the table in the query, which starts with the first call of `next`.
    clauses: String,
    /// Whether those clauses select rows by their keys.
    has_keys: bool,
    /// The stream of rows, once the query has started.
    copy: Option<Pin<Box<CopyOutStream>>>,
    /// An incomplete last line of the data received so far.
    partial: BytesMut,
    is_finished: bool,
}

/// Takes snapshots of tables as readers of the servers see them.
pub(crate) struct SnapshotReader {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    follower: Option<Arc<Follower>>,
    /// For each server, the session of its previous snapshot.
    idle: Vec<IdleSession<Sql>>,
}

impl SnapshotReader {
    pub(crate) fn new(shared: &Shared, connection: &Arc<Connection>) -> Self {
        let idle = shared.servers.targets().map(|_| IdleSession::default()).collect();
        Self {
            servers: Arc::clone(&shared.servers),
            connection: Arc::clone(connection),
            follower: shared.follower.clone(),
            idle,
        }
    }

    /// Takes a snapshot of a table once the server has reached the log position `at`. If `keys` is
    /// given, the snapshot has only the rows with those keys.
    pub(crate) async fn snapshot(
        &self,
        schema: TableSchema,
        at: LogPosition,
        keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        let position = self.wait_until_visible(at).await?;
        // Only the servers know whether a table has been distributed yet.
        let sharding = self.servers.sharding_as(&schema, true)?;

        // Open a session on each server that may have rows of the table.
        let mut per_server = Vec::new();
        let mut lock_session = None;
        // Whether every server should have all rows.
        let mut is_everywhere = false;
        for &server in sharding.servers_to_read() {
            let Some((target, idle)) = self.servers.targets().zip(&self.idle).nth(server) else {
                continue;
            };
            let label = target.label();
            let role = target.user().to_owned();
            let failed = |failure| tablet_error(&failure, &label, &role);
            let mut sql = match idle.take().and_then(Sql::if_alive) {
                Some(sql) => sql,
                // Use the same text form as on the source.
                None => target.sql_with(&[settings::QUALIFIED_NAMES]).await.map_err(failed)?,
            };
            let table = jobs::stored_in(&mut sql, &schema.name).await.map_err(failed)?;
            if keys.is_some() {
                let key = schema.columns.iter().filter(|column| column.key);
                let key: Vec<&str> = key.map(|column| column.name.as_str()).collect();
                settings::add_operator_schemas(&mut sql, &table, &key).await.map_err(failed)?;
            }
            if citus_version(&sql).await.map_err(failed)?.is_some() {
                // Citus has no snapshot across its nodes, so commits must wait for the read.
                let session = lock_session.insert(target.sql().await.map_err(failed)?);
                citus::block_commits(session).await.map_err(failed)?;
            }

            let relation = ReadRelation::find(&sql, &table).await.map_err(failed)?;
            if self.servers.distribution().is_some() {
                let rules = recorded_rules(&mut sql).await.map_err(failed)?;
                is_everywhere |= rules.get(&schema.table).is_some_and(|rule| rule == EVERYWHERE);
            }

            per_server.push(ServerSnapshot {
                sql,
                idle: idle.clone(),
                label,
                role,
                schema: schema.clone(),
                position,
                relation,
                clauses: clauses_sql(&table, &schema, keys),
                has_keys: keys.is_some(),
                copy: None,
                partial: BytesMut::new(),
                is_finished: false,
            });

            // If every server has all rows, one server is enough to look up individual keys.
            if is_everywhere && keys.is_some() {
                break;
            }
        }

        let recorded = self.begin_consistently(&mut per_server, &schema.name).await?;
        // A table that is on every server must yield each row once. Return the first server's rows,
        // after checking that the other servers agree.
        if per_server.len() > 1 && is_everywhere {
            require_equal(&per_server).await?;
            for snapshot in per_server.split_off(1) {
                snapshot.release().await;
            }
        }

        // The progress row does not record the entries that change no rows.
        let position = position.max(recorded);
        let mut snapshots =
            ServerSnapshots { per_server: per_server.into(), position, first: None };
        if lock_session.is_some() {
            // Citus reads all shards before it sends the first row, so commits need not be blocked
            // after that.
            snapshots.first = Some(snapshots.next().await?);
        }
        Ok(Box::new(snapshots))
    }

    /// Waits until readers see at least the position `at`, and returns the one that they see.
    async fn wait_until_visible(&self, at: LogPosition) -> Result<LogPosition, TabletError> {
        let mut visible = self.connection.watch_visible();
        let reached = visible.wait_for(|visible| *visible >= at);
        let timeout = Duration::from_millis(READ_WAIT_MS);
        if let Ok(Ok(position)) = tokio::time::timeout(timeout, reached).await {
            return Ok(*position);
        }

        let message = format!(
            "{}: timed out at transaction log position {} while waiting for {at}; \
             see `untorn status` for the cause",
            self.servers.label(),
            self.connection.visible()
        );
        Err(TabletError::Indeterminate(message.into()))
    }

    /// Begins the snapshots, and retries until all show the same log position. Returns that
    /// position.
    async fn begin_consistently(
        &self,
        snapshots: &mut [ServerSnapshot],
        table: &str,
    ) -> Result<LogPosition, TabletError> {
        let deadline = Instant::now() + Duration::from_millis(READ_WAIT_MS);
        loop {
            let positions = try_join_all(snapshots.iter_mut().map(ServerSnapshot::begin)).await?;
            if positions.windows(2).all(|pair| pair[0] == pair[1]) {
                let recorded = positions.first().and_then(|text| text.as_ref()?.parse().ok());
                return Ok(LogPosition(recorded.unwrap_or(0)));
            }

            // Only some servers had committed a joint commit, so their snapshots are inconsistent.
            if Instant::now() > deadline {
                let message = format!(
                    "{}: could not take a consistent snapshot of table {table}, because joint \
                     commits are too frequent",
                    self.servers.label()
                );
                return Err(TabletError::Indeterminate(message.into()));
            }
            tokio::time::sleep(RETRY_DELAY).await;
            try_join_all(snapshots.iter_mut().map(ServerSnapshot::end)).await?;
        }
    }
}

/// Builds the clauses that select a table's rows in key order: all of them, or those with these keys.
fn clauses_sql(table: &str, schema: &TableSchema, keys: Option<&[Key]>) -> String {
    let key_columns = schema.columns.iter().filter(|column| column.key);
    let key_columns: Vec<String> = key_columns.map(|column| quote(&column.name)).collect();

    let mut clauses = String::new();
    if let Some(keys) = keys {
        clauses += &format!(" WHERE {}", key_condition(table, &key_columns, keys));
    }
    if !key_columns.is_empty() {
        clauses += &format!(" ORDER BY {}", key_columns.join(", "));
    }
    clauses
}

/// Checks that all servers have the same checksum, so that the first one's rows can stand for all.
async fn require_equal(snapshots: &[ServerSnapshot]) -> Result<(), TabletError> {
    let mut first = None;
    for ServerSnapshot { sql, label, role, schema, relation, .. } in snapshots {
        let failed = |failure| tablet_error(&failure, label, role);
        let relation = relation.prepare(sql).await.map_err(failed)?;
        let checksum = checksum_sql(&format!("{relation} AS t"), schema);
        let own = sql.shared_text(&checksum).await.map_err(failed)?;
        let (other, expected) = first.get_or_insert_with(|| (label, own.clone()));
        if own != *expected {
            let problem = label.problem(
                Kind::Other,
                format!("table {} has other rows than on {other}", schema.name),
            );
            return Err(TabletError::Refused(
                problem.with_remedy(format!("run `{}`", command("recopy --table", &schema.name))),
            ));
        }
    }
    Ok(())
}

/// A consistent snapshot of a table on all servers that store rows of it.
struct ServerSnapshots {
    per_server: VecDeque<ServerSnapshot>,
    position: LogPosition,
    /// Rows that were read ahead.
    first: Option<Vec<VersionedRow>>,
}

#[async_trait]
impl TabletSnapshot for ServerSnapshots {
    fn position(&self) -> LogPosition {
        self.position
    }

    async fn require_readable(&mut self) -> Result<(), TabletError> {
        for ServerSnapshot { sql, label, role, copy, relation, .. } in &mut self.per_server {
            relation.omit_unfilled();
            // A session that has read ahead is busy with its query.
            if copy.is_none() {
                let result = sql.text(REQUIRE_READABLE).await;
                result.map_err(|failure| tablet_error(&failure, label, role))?;
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError> {
        if let Some(rows) = self.first.take() {
            return Ok(rows);
        }
        while let Some(snapshot) = self.per_server.front_mut() {
            let rows = snapshot.next().await?;
            if !rows.is_empty() {
                return Ok(rows);
            }
            if let Some(finished) = self.per_server.pop_front() {
                finished.release().await;
            }
        }
        Ok(Vec::new())
    }
}

impl ServerSnapshot {
    /// Starts the snapshot and returns the log position that it contains.
    async fn begin(&mut self) -> Result<Option<String>, TabletError> {
        let plans = if self.has_keys { BY_KEYS } else { "" };
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {plans};
             SELECT position FROM untorn.progress"
        );
        self.sql
            .text(&begin)
            .await
            .map_err(|failure| tablet_error(&failure, &self.label, &self.role))
    }

    async fn end(&mut self) -> Result<(), TabletError> {
        let result = self.sql.text("ROLLBACK").await;
        result.map(|_| ()).map_err(|failure| tablet_error(&failure, &self.label, &self.role))
    }

    /// Ends the snapshot, and keeps its session for the next one.
    async fn release(mut self) {
        if settings::finish_read(&mut self.sql).await.is_ok() {
            self.idle.keep(self.sql);
        }
    }

    /// Returns the next rows, or none at the end. It uses COPY, because a `SQL_ASCII` database can
    /// contain arbitrary bytes.
    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError> {
        let failed = |failure: Failure| {
            // The message that the mark's function has raised is redacted, like any function's.
            if failure.code == unreadable::CODE {
                let table = &self.schema.name;
                let message = format!("table {table} is not replicated completely");
                let problem = self.label.problem(Kind::Other, message);
                return TabletError::Refused(problem.with_remedy("query it there to see why"));
            }
            tablet_error(&failure, &self.label, &self.role)
        };
        let copy = match &mut self.copy {
            Some(copy) => copy,
            none => {
                let columns = self.schema.columns.iter().map(|column| quote(&column.name));
                let columns = Vec::from_iter(columns).join(", ");
                let relation = self.relation.prepare(&self.sql).await.map_err(failed)?;
                let clauses = &self.clauses;
                let select =
                    format!("COPY (SELECT {columns} FROM {relation} AS t{clauses}) TO STDOUT");
                none.insert(self.sql.copy_out(&select).await.map_err(failed)?)
            }
        };
        let mut rows = Vec::new();
        while rows.len() < PAGE_ROWS && !self.is_finished {
            let fragment = self.sql.next_copy_data(copy).await.map_err(failed)?;
            self.is_finished = fragment.is_none();
            for line in copy_text::lines(&mut self.partial, fragment.unwrap_or_default()) {
                rows.push(parse_row(&self.schema, self.position, &line)?);
            }
        }
        Ok(rows)
    }
}

/// Parses a row from a line of COPY output.
fn parse_row(
    schema: &TableSchema,
    position: LogPosition,
    line: &Bytes,
) -> Result<VersionedRow, TabletError> {
    let cells = copy_text::cells(line, schema.columns.len())
        .map_err(|cause| TabletError::Indeterminate(cause.to_string().into()))?;
    let key_cells = schema.columns.iter().zip(&cells).filter(|(column, _)| column.key);
    let key = Key::from_columns(key_cells.map(|(_, cell)| match cell {
        Cell::Text(text) => &text[..],
        Cell::Null | Cell::Unchanged => &[],
    }));
    let row = Row { schema_version: schema.version, cells };
    // The server stores neither commit times nor streams.
    let time = HybridTime::MIN;
    let stream = SourceTabletId::default();
    Ok(VersionedRow { key, row: Some(row), time, position, stream })
}
