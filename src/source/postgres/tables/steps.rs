//! Plans the copy of a large table in steps (rule "steps"). `step_reader` reads them.
//!
//! The copy's first snapshot only fixes the table's columns, its file and the transactions that the
//! stream need not supply. No row is read from it, so it can end long before the copy.

use super::copy::read_error;
use super::guard::ReadGuard;
use super::published::PublishedRelation;
use super::raw_copy::format_of;
use super::snapshot::PostgresSnapshot;
use super::step_reader::PostgresStepReader;
use crate::limits::FIRST_STEP_BYTES;
use crate::postgres::error::{SourceFailure, transient};
use crate::postgres::server::failover::ServerIdentity;
use crate::postgres::server::session::SourceSessions;
use crate::postgres::wal;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use untorn_api::source::{LoggedCatalog, SourceError};
use untorn_api::stepwise_copy::{Obstacle, StepPlan, StepProgress, StepReader, SteppedTable};
use untorn_core::ranges::steps::BlockRange;
use untorn_core::record::Column;
use untorn_pg_client::ranges::RangedTable;
use untorn_pg_client::{Failure, Sql, Target, literal};

/// Describes a locked table, unless it cannot be read by its rows' locations. The query sees the
/// catalog as of the snapshot, and the functions see it as it is.
const FILE: &str = "
    SELECT pg_catalog.pg_relation_filepath(c.oid) AS file,
        relfilenode = pg_catalog.pg_relation_filenode(c.oid) AS is_same_file,
        pg_catalog.pg_relation_size(c.oid) / pg_catalog.current_setting('block_size')::int8
            AS blocks,
        coalesce(pg_catalog.pg_relation_size(nullif(reltoastrelid, 0)), 0) > 0 AS has_large_values,
        pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::int8 AS xid
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_am m ON m.oid = relam AND amname = 'heap'
    WHERE c.oid = $1 AND relkind = 'r'";

/// Whether the role may read only some columns of the table, and so not its rows' locations.
const HAS_ONLY_COLUMNS: &str = "SELECT pg_catalog.has_any_column_privilege($1::oid, 'SELECT')
    AND NOT pg_catalog.has_table_privilege($1::oid, 'SELECT') AS has_only_columns";

/// A standby may lack transactions that earlier steps have seen.
pub(super) const FAILED_OVER: Obstacle = Obstacle::new("the source has failed over");

pub(super) async fn may_read_only_columns(sql: &Sql, table: u32) -> Result<bool, Failure> {
    let row = sql.query_cached(HAS_ONLY_COLUMNS, &[&table]).await?.pop();
    Ok(row.and_then(|row| row.get("has_only_columns")).unwrap_or(false))
}

/// What all steps of a copy must agree in.
#[derive(Serialize, Deserialize)]
pub(super) struct Origin {
    /// See [`ServerIdentity::encode`].
    pub(super) server: String,
    relation: u32,
    pub(super) file: Option<String>,
    /// Each column's attribute number and type, and whether it belongs to the key.
    columns: Vec<(i16, u32, bool)>,
    /// The type modifiers of the key's columns. A copy that 0.5.0 has begun lacks them.
    #[serde(default)]
    key_modifiers: Option<Vec<i32>>,
    filter: Option<String>,
    pub(super) only_keys: bool,
    pub(super) is_binary: bool,
    /// The first XID after the first snapshot, with its epoch.
    pub(super) xid: i64,
    has_large_values: bool,
    first_step: u32,
}

/// The session that all steps at one server share. It has no transaction.
pub(super) struct StepControl {
    pub(super) target: Target,
    pub(super) guard: Arc<ReadGuard>,
    /// The server that the stream is read from.
    followed: Arc<Mutex<Option<ServerIdentity>>>,
    session: tokio::sync::Mutex<Option<(Sql, ServerIdentity)>>,
}

impl StepControl {
    pub(super) fn new(
        target: &Target,
        guard: &Arc<ReadGuard>,
        followed: &Arc<Mutex<Option<ServerIdentity>>>,
    ) -> Self {
        let guard = Arc::clone(guard);
        let followed = Arc::clone(followed);
        Self { target: target.clone(), guard, followed, session: None.into() }
    }

    /// Opens a session that keeps the guard running between two steps.
    pub(super) async fn connect(&self) -> Result<(Sql, ServerIdentity), SourceError> {
        let mut sql = self.target.session().await?;
        let identified = async {
            let name = literal(self.guard.name.as_str());
            sql.text(&format!("SET application_name = {name}")).await?;
            ServerIdentity::query(&mut sql).await
        };
        let identity = identified.await.map_err(|it| it.to_source_error(&self.target.label()))?;
        Ok((sql, identity))
    }

    /// Makes this server flush its WAL. A snapshot may see an asynchronous commit, which a crash
    /// would otherwise undo after its rows have been copied.
    pub(super) async fn flush(&self, server: &ServerIdentity) -> Result<(), SourceError> {
        let label = self.target.label();
        let mut session = self.session.lock().await;
        let alive = session.take().and_then(|(sql, identity)| Some((sql.if_alive()?, identity)));
        let (mut sql, identity) = match alive {
            Some(known) => known,
            None => self.connect().await?,
        };
        if !identity.is_same_server(server) {
            return Err(transient(&label, format!("connected to {identity} instead of {server}")));
        }
        wal::flush(&mut sql).await.map_err(|failure| failure.to_source_error(&label))?;
        *session = Some((sql, identity));
        Ok(())
    }
}

/// A table with the columns that it had when its copy began.
pub(super) struct PostgresSteppedTable {
    pub(super) control: Arc<StepControl>,
    pub(super) table: PublishedRelation,
    pub(super) origin: Origin,
}

impl SteppedTable for PostgresSteppedTable {
    fn first_step(&self) -> u32 {
        self.origin.first_step
    }

    fn has_large_values(&self) -> bool {
        self.origin.has_large_values
    }

    fn check_stream(&self) -> Result<(), Obstacle> {
        let server = ServerIdentity::parse(&self.origin.server);
        match &*self.control.followed.lock() {
            Some(followed) if !followed.is_same_server(&server) => Err(FAILED_OVER),
            _ => Ok(()),
        }
    }

    fn reader(&self) -> Box<dyn StepReader + '_> {
        Box::new(PostgresStepReader::new(self))
    }
}

/// Whether the stream replaces each copied row that is written, and so moved, during the copy.
fn are_writes_sent(table: &PublishedRelation) -> bool {
    table.relation.columns.iter().any(|column| column.key)
        && table.scope.operations.iter().all(|is_sent| *is_sent)
}

fn columns_of(table: &PublishedRelation) -> Vec<(i16, u32, bool)> {
    let columns = table.relation.columns.iter();
    columns.map(|column| (column.number, column.type_id, column.key)).collect()
}

fn key_modifiers(table: &PublishedRelation) -> Vec<i32> {
    let key = table.relation.columns.iter().filter(|column| column.key);
    key.map(|column| column.modifier).collect()
}

impl PostgresSnapshot {
    /// See [`untorn_api::source::SourceSnapshot::plan_steps`].
    pub(super) async fn plan(
        &self,
        table: &PublishedRelation,
        catalog: &dyn LoggedCatalog,
        count: u32,
    ) -> Result<Option<StepPlan>, SourceError> {
        if !are_writes_sent(table) || table.partitioned || table.distributed.is_some() {
            return Ok(None);
        }
        let target = &self.exported.target;
        let mut sql = self.session(table).await?;
        let (origin, blocks) = match self.read_origin(&mut sql, table).await {
            Ok(Some(found)) => found,
            Ok(None) => {
                self.exported.release(sql).await;
                return Ok(None);
            }
            Err(failure) => return Err(read_error(target, table, failure).await),
        };

        let reader = self.reader(sql, table.clone(), catalog).await?;
        let schema = reader.decoder.layout.schema.clone();
        let needs_decoding = reader.decoder.charset.is_some();
        self.exported.release(reader.into_session()).await;
        let origin = serde_json::to_string(&origin)
            .map_err(|error| transient(&target.label(), error.to_string()))?;
        let ranges = BlockRange::divide(blocks, count);
        let progress = StepProgress { origin, ranges, rows: 0, is_finished: false };
        Ok((!needs_decoding).then(|| StepPlan { schema, format: format_of(table), progress }))
    }

    /// Returns a table's origin and its number of blocks, if it can be read in steps.
    async fn read_origin(
        &self,
        sql: &mut Sql,
        table: &PublishedRelation,
    ) -> Result<Option<(Origin, u32)>, Failure> {
        if may_read_only_columns(sql, table.relation.id).await? {
            return Ok(None);
        }
        let name = table.relation.quoted();
        sql.text(&format!("LOCK TABLE ONLY {name} IN ACCESS SHARE MODE")).await?;
        let Some(row) = sql.query(FILE, &[&table.relation.id]).await?.pop() else {
            return Ok(None);
        };
        // A copy from this snapshot finds out whether a new file still has its rows.
        if row.get::<_, Option<bool>>("is_same_file") != Some(true) {
            return Ok(None);
        }

        // Rows with omitted values are read again through the key's index.
        let has_large_values = row.get("has_large_values");
        let columns = Vec::from_iter(table.relation.columns.iter().map(|column| Column {
            name: column.name.clone(),
            type_name: String::new(),
            key: column.key,
        }));
        if has_large_values && RangedTable::find(sql, &name, &columns).await?.is_none() {
            return Ok(None);
        }

        let blocks = row.get::<_, Option<i64>>("blocks").unwrap_or_default().unsigned_abs();
        let first_step = blocks * FIRST_STEP_BYTES / self.size_of(table).max(FIRST_STEP_BYTES);
        let origin = Origin {
            server: ServerIdentity::query(sql).await?.encode(),
            relation: table.relation.id,
            file: row.get("file"),
            columns: columns_of(table),
            key_modifiers: Some(key_modifiers(table)),
            filter: table.filter.clone(),
            only_keys: self.has_only_keys(table),
            is_binary: format_of(table).is_binary,
            xid: row.get("xid"),
            has_large_values,
            first_step: u32::try_from(first_step).unwrap_or(u32::MAX),
        };
        Ok(u32::try_from(blocks).ok().map(|blocks| (origin, blocks)))
    }

    /// See [`untorn_api::source::SourceSnapshot::continue_steps`].
    pub(super) fn stepped(
        &self,
        table: &PublishedRelation,
        origin: &str,
    ) -> Result<Box<dyn SteppedTable>, Obstacle> {
        let origin: Origin = serde_json::from_str(origin)
            .map_err(|_| Obstacle::new("another version of untorn has begun it"))?;
        let mut table = table.clone();

        // The stream supplies the values of the columns that were added since.
        let is_copied = |number| origin.columns.iter().any(|(copied, ..)| *copied == number);
        table.relation.columns.retain(|column| column.key || is_copied(column.number));
        let is_same = table.relation.id == origin.relation
            && columns_of(&table) == origin.columns
            && origin.key_modifiers.as_ref().is_none_or(|first| *first == key_modifiers(&table))
            && table.filter == origin.filter
            && self.has_only_keys(&table) == origin.only_keys
            && are_writes_sent(&table);
        if !is_same {
            return Err(Obstacle::new("the table or its publication was altered"));
        }
        Ok(Box::new(PostgresSteppedTable { control: Arc::clone(&self.control), table, origin }))
    }
}
