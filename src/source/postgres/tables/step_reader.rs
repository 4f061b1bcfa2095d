//! Reads the steps of a large table's copy, each in a transaction of its own. See `steps`.
//!
//! The table may be migrated between two steps, or while a step gives way. So every transaction
//! finds the table and its columns again, by OID and attribute number.

use super::bookmark::{Bookmark, IN_PHYSICAL_ORDER, find_name};
use super::copy::{NO_ROW_SECURITY, copy_error, copy_source, read_error, without_framing};
use super::published::PublishedRelation;
use super::steps::{FAILED_OVER, PostgresSteppedTable, may_read_only_columns};
use crate::limits::STEP_XIDS_MAX;
use crate::postgres::error::{fatal, transient};
use crate::postgres::server::failover::ServerIdentity;
use async_trait::async_trait;
use std::pin::Pin;
use std::time::Instant;
use tokio_postgres::CopyOutStream;
use tracing::info;
use untorn_api::direct_copy::{RawPage, RawReader};
use untorn_api::limits::COPY_PAGE_BYTES;
use untorn_api::source::SourceError;
use untorn_api::stepwise_copy::{Obstacle, Step, StepReader};
use untorn_core::limits::COPY_STEP_TIME;
use untorn_core::ranges::steps::BlockRange;
use untorn_pg_client::pipelined::try_join;
use untorn_pg_client::{BY_KEYS, Failure, Sql, key_condition, quote};

const NEXT_XID: &str = "SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())";

pub(super) struct PostgresStepReader<'a> {
    stepped: &'a PostgresSteppedTable,
    /// The table under its latest names.
    table: PublishedRelation,
    bookmark: Bookmark,
    sql: Option<Sql>,
    /// The step that is being read, with its COPY.
    running: Option<(Step, Pin<Box<CopyOutStream>>)>,
    began_at: Instant,
}

/// Why a step could not begin.
enum Interruption {
    Obstacle(Obstacle),
    Failure(Failure),
    Error(SourceError),
}

impl From<Failure> for Interruption {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

fn obstacle(cause: &'static str) -> Interruption {
    Interruption::Obstacle(Obstacle::new(cause))
}

/// Returns the condition for the rows of a step.
fn condition(table: &PublishedRelation, step: &Step) -> String {
    match step {
        Step::Blocks(BlockRange { after, before }) => {
            format!("ctid > '{after}' AND ctid < '{before}'")
        }
        Step::Keys(keys) => {
            let columns = table.relation.columns.iter().filter(|column| column.key);
            let columns = Vec::from_iter(columns.map(|column| quote(&column.name)));
            key_condition(&table.relation.quoted(), &columns, keys)
        }
    }
}

impl<'a> PostgresStepReader<'a> {
    pub(super) fn new(stepped: &'a PostgresSteppedTable) -> Self {
        let bookmark = Bookmark::for_steps(stepped.origin.file.clone());
        let table = stepped.table.clone();
        Self { stepped, table, bookmark, sql: None, running: None, began_at: Instant::now() }
    }

    /// Begins a step's transaction, and sends its COPY.
    async fn send_statement(&mut self, step: &Step) -> Result<(), Interruption> {
        let PostgresSteppedTable { control, origin, .. } = self.stepped;
        let server = ServerIdentity::parse(&origin.server);
        let sql = match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => sql,
            None => {
                let (sql, identity) = control.connect().await.map_err(Interruption::Error)?;
                if !identity.is_same_server(&server) {
                    return Err(Interruption::Obstacle(FAILED_OVER));
                }
                sql
            }
        };
        let sql = self.sql.insert(sql);

        // The first query takes the snapshot. It follows the lock, and so sees the present catalog.
        let has_only_columns = may_read_only_columns(sql, self.table.relation.id);
        let (named, has_only_columns) =
            try_join(find_name(sql, &mut self.table), has_only_columns).await?;
        named.map_err(obstacle)?;
        if has_only_columns {
            let cause = "untorn may read only some of the table's columns";
            return Err(Interruption::Obstacle(Obstacle { cause, needs_one_snapshot: true }));
        }
        let plans = if matches!(step, Step::Blocks(_)) { IN_PHYSICAL_ORDER } else { BY_KEYS };
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {NO_ROW_SECURITY}; {plans};
             LOCK TABLE ONLY {} IN ACCESS SHARE MODE; {NEXT_XID}",
            self.table.relation.quoted()
        );
        let xid = sql.text(&begin).await?.and_then(|xid| xid.parse::<i64>().ok());
        if xid.is_none_or(|xid| xid - origin.xid > STEP_XIDS_MAX) {
            let cause = "the source has run a billion transactions since the copy began";
            return Err(Interruption::Obstacle(Obstacle { cause, needs_one_snapshot: true }));
        }
        self.bookmark.check_locked(sql, &mut self.table).await?.map_err(obstacle)?;
        control.flush(&server).await.map_err(Interruption::Error)?;

        let filter = self.table.filter.as_deref().unwrap_or("true");
        let filter = Some(format!("({filter}) AND {}", condition(&self.table, step)));
        let selected = PublishedRelation { filter, ..self.table.clone() };
        let source = copy_source(sql, &selected, Some(&self.bookmark), origin.only_keys).await?;
        let format = if origin.is_binary { "binary" } else { "text" };
        let rows = sql.copy_out(&format!("COPY {source} TO STDOUT (FORMAT {format})")).await?;
        self.running = Some((step.clone(), rows));
        self.began_at = Instant::now();
        Ok(())
    }

    /// Returns the process to which the session has given way, if any, and closes it in that case.
    async fn yielded_to(&mut self) -> Result<Option<i32>, SourceError> {
        let Some(sql) = &mut self.sql else { return Ok(None) };
        let process = self.stepped.control.guard.yielded_to(sql).await?;
        if process.is_some() {
            self.sql = None;
        }
        Ok(process)
    }

    /// Stops reading the running step, and returns what remains of it.
    fn take_remainder(&mut self) -> Option<Step> {
        let (mut step, _) = self.running.take()?;
        if let Step::Blocks(range) = &mut step
            && let Some(last) = self.bookmark.last(self.stepped.origin.is_binary)
        {
            range.after = range.after.max(last);
        }
        Some(step)
    }

    /// Continues the running step under a new snapshot, if it has far more rows than the steps
    /// before it have suggested.
    async fn renew_if_slow(&mut self) -> Result<(), SourceError> {
        let is_slow = matches!(self.running, Some((Step::Blocks(_), _)))
            && self.began_at.elapsed() > 2 * COPY_STEP_TIME;
        if is_slow && let Some(step) = self.take_remainder() {
            // Only the end of its session stops a COPY.
            self.sql = None;
            if let Err(Obstacle { cause, .. }) = self.begin(step).await? {
                let message = format!("the copy of table {} has ended: {cause}", self.table.name);
                return Err(transient(&self.stepped.control.target.label(), message));
            }
        }
        Ok(())
    }

    /// Continues the running step in a new session, if it has given way to a user.
    async fn resume_if_yielded(&mut self) -> Result<bool, SourceError> {
        let Some(process) = self.yielded_to().await? else { return Ok(false) };
        let Some(step) = self.take_remainder() else { return Ok(true) };
        let control = &self.stepped.control;
        if let Err(Obstacle { cause, .. }) = self.begin(step).await? {
            return Err(control.guard.restart_error(&self.table.name, process, Some(cause)));
        }
        info!(
            parent: None,
            stream = control.target.name(),
            table = self.table.name,
            process,
            "a copy yielded its lock, and has resumed"
        );
        Ok(true)
    }

    /// Ends the step's transaction, which releases its snapshot and its lock.
    async fn end_step(&mut self) {
        self.running = None;
        // The step is complete, so a failure only costs the next one a login.
        if let Some(sql) = &mut self.sql
            && sql.text("ROLLBACK").await.is_err()
        {
            self.sql = None;
        }
    }
}

#[async_trait]
impl StepReader for PostgresStepReader<'_> {
    async fn begin(&mut self, step: Step) -> Result<Result<(), Obstacle>, SourceError> {
        loop {
            match self.send_statement(&step).await {
                Ok(()) => return Ok(Ok(())),
                Err(Interruption::Obstacle(obstacle)) => return Ok(Err(obstacle)),
                Err(Interruption::Error(error)) => return Err(error),
                Err(Interruption::Failure(failure)) => {
                    if self.yielded_to().await?.is_none() {
                        let target = &self.stepped.control.target;
                        return Err(read_error(target, &self.table, failure).await);
                    }
                }
            }
        }
    }
}

#[async_trait]
impl RawReader for PostgresStepReader<'_> {
    async fn next_raw(&mut self, bytes: usize) -> Result<Option<RawPage>, SourceError> {
        let target = &self.stepped.control.target;
        let is_binary = self.stepped.origin.is_binary;
        // The socket of a terminated session may still hold megabytes of rows.
        Box::pin(self.resume_if_yielded()).await?;
        Box::pin(self.renew_if_slow()).await?;

        // The extra capacity is for the row that crosses the limit.
        let mut data = Vec::with_capacity(bytes + COPY_PAGE_BYTES / 8);
        let mut count = 0;
        let mut is_in_order = false;
        while data.len() < bytes
            && let Some((step, rows)) = &mut self.running
        {
            is_in_order = matches!(step, Step::Blocks(_));
            let closed = || transient(&target.label(), "the session has ended".to_owned());
            match self.sql.as_mut().ok_or_else(closed)?.next_copy_data(rows).await {
                Ok(Some(row)) => {
                    let Some(row) = without_framing(row, is_binary) else { continue };
                    count += 1;
                    if self.bookmark.pass(&row, is_binary, &mut data).is_none() {
                        let name = &self.table.name;
                        let cause = "the server sent an incomplete row";
                        return Err(fatal(
                            &target.label(),
                            format!("could not copy {name}: {cause}"),
                        ));
                    }
                }
                Ok(None) => Box::pin(self.end_step()).await,
                Err(failure) => {
                    if !Box::pin(self.resume_if_yielded()).await? {
                        return Err(Box::pin(copy_error(target, &self.table, &failure)).await);
                    }
                }
            }
        }
        let last = if is_in_order { self.bookmark.last(is_binary) } else { None };
        Ok((count > 0).then(|| RawPage { data: data.into(), rows: count, last }))
    }
}
