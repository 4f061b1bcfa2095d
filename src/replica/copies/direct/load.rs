//! Creates, fills and drops copy tables.
//!
//! A copy table is a hidden UNLOGGED table that receives a large table's rows straight from the
//! source's `COPY`. The applier asks `accepts` whether a table qualifies, calls `begin`, and sends
//! pages of rows to the returned writer.
//!
//! There are three ways to copy a table. From fastest to slowest, they use a replacement (see
//! `copies::replacement`), a copy table, or the staging store. After a lasting failure, the table's
//! next copy uses the next way.

use super::lost::LostCopyCheck;
use super::pool::{IdleSessions, Pool};
use super::receipt::{Receipt, layout};
use super::route::Router;
use super::{RELATIONS, parse_table_name, table_name};
use crate::copies::replacement::load::{Load, Loads, ReplacementLoader};
use crate::error::{ReplicaError, is_transient, sql_state};
use crate::follow::{Ask, Follower};
use crate::limits::{COPY_TABLES_PER_DOUBLING, REPLACEMENT_ATTEMPTS_MAX};
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::sessions::take_over::{PROMOTED_FORMAT, to_bigint};
use crate::shared::Shared;
use crate::state::connection::Connection;
use crate::tables::names::quoted;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::watch;
use tokio_postgres::error::SqlState;
use untorn_api::direct_copy::{DirectCopies, LostCopies, RawFormat, RawWriter};
use untorn_api::tablet::{CopyBatch, Result, TabletError};
use untorn_core::problem::Kind;
use untorn_core::record::LogPosition;
use untorn_core::record::TableSchema;
use untorn_pg_client::copy_text::BINARY_HEADER;
use untorn_pg_client::source_settings::Work;
use untorn_pg_client::{Failure, quote};
use untorn_store::staging::{CopyId, Staging, placeholder};

/// Whether this owner may create copy tables, and the format of the progress row.
const OWNERSHIP: &str =
    "SELECT log_id = $1 AND epoch = $2 AS is_owned, format FROM untorn.progress";

/// How often to look for copy tables that are no longer needed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);

/// The sessions that load direct copies, and what earlier loads have shown.
pub(crate) struct Loader {
    /// One pool for each of the replica's servers, in their order.
    pools: Vec<Pool>,
    /// The tables whose direct copies have failed. They are staged from now on, which either
    /// succeeds or gives a better error.
    rejected: Mutex<BTreeSet<String>>,
    /// Whether the periodic cleanup has to look for copy tables. It starts as `true`, because an
    /// earlier process may have left some.
    may_have_tables: AtomicBool,
    loads: Loads,
    /// The copies that count as lost although they exist.
    discarded: Mutex<Vec<CopyId>>,
    /// The tables whose replacements have rejected rows, and that therefore get copy tables.
    unreplaced: Mutex<BTreeSet<String>>,
    /// How often the first cut has tried to use the replacements. Each attempt builds their indexes
    /// again.
    attempts: AtomicU32,
}

impl Loader {
    pub(crate) fn new(servers: &Servers) -> Self {
        Self {
            pools: servers.targets().cloned().map(Pool::new).collect(),
            rejected: Mutex::default(),
            may_have_tables: true.into(),
            loads: Loads::default(),
            discarded: Mutex::default(),
            unreplaced: Mutex::default(),
            attempts: 0.into(),
        }
    }

    /// Marks a copy as lost, so that it is repeated. If that happens twice to one part, its table
    /// is staged from then on.
    pub(super) fn discard(&self, copy: CopyId, table: &str) {
        let mut discarded = self.discarded.lock();
        if discarded
            .iter()
            .any(|earlier| (earlier.table, earlier.stream) == (copy.table, copy.stream))
        {
            self.rejected.lock().insert(table.to_owned());
        }
        discarded.push(copy);
    }

    pub(super) fn is_discarded(&self, copy: CopyId) -> bool {
        self.discarded.lock().contains(&copy)
    }

    pub(crate) fn give_up_replacing(&self) {
        self.attempts.store(REPLACEMENT_ATTEMPTS_MAX, Relaxed);
    }

    pub(crate) fn count_attempt_to_replace(&self) {
        self.attempts.fetch_add(1, Relaxed);
    }

    pub(crate) fn has_given_up_replacing(&self) -> bool {
        self.attempts.load(Relaxed) >= REPLACEMENT_ATTEMPTS_MAX
    }

    /// Returns the pool if there is only one. Only a replica of one server has replacements.
    pub(crate) fn only_server(&self) -> Option<&Pool> {
        let [only] = &self.pools[..] else { return None };
        Some(only)
    }
}

/// The copy tables that a cleanup has left.
struct RemainingTables {
    count: usize,
    /// Whether this process owns the servers, and so may create more.
    is_owned: bool,
}

/// Accepts direct copies, and drops their tables once they are no longer needed.
pub(crate) struct DirectCopier {
    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    options: ReplicaOptions,
    loader: Arc<Loader>,
    /// The position up to which copies are durable on the servers, so that their copy tables can be
    /// dropped.
    durable_copies: watch::Receiver<LogPosition>,
    connection: Arc<Connection>,
    lost_copies: Arc<LostCopyCheck>,
    replacement_loader: ReplacementLoader,
    follower: Option<Arc<Follower>>,
}

impl DirectCopier {
    pub(crate) fn new(
        shared: &Shared,
        loader: &Arc<Loader>,
        durable_copies: watch::Receiver<LogPosition>,
        connection: &Arc<Connection>,
        lost_copies: &Arc<LostCopyCheck>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            options: shared.options.clone(),
            loader: Arc::clone(loader),
            durable_copies,
            connection: Arc::clone(connection),
            lost_copies: Arc::clone(lost_copies),
            replacement_loader: ReplacementLoader::new(shared, connection),
            follower: shared.follower.clone(),
        }
    }

    /// Drops the copy tables that are no longer needed, if there may be any. Errors are left to the
    /// next call.
    async fn clean_up_copy_tables(&self) {
        let loader = &self.loader;

        // Clear the flag first, so that a copy which begins during the cleanup sets it again.
        if loader.may_have_tables.swap(false, Relaxed) {
            let result = self.drop_copy_tables().await;
            let are_all_dropped = result.is_ok_and(|remaining| remaining.count == 0);
            loader.may_have_tables.fetch_or(!are_all_dropped, Relaxed);
        }
    }

    /// Drops the unneeded copy tables on all servers. The result has the highest count of any
    /// server.
    async fn drop_copy_tables(&self) -> Result<RemainingTables, ReplicaError> {
        let mut all = RemainingTables { count: 0, is_owned: true };
        for pool in &self.loader.pools {
            let remaining = self.drop_copy_tables_at(pool).await?;
            all.count = all.count.max(remaining.count);
            all.is_owned &= remaining.is_owned;
        }
        Ok(all)
    }

    /// Drops one server's unneeded copy tables and replacements. Only the owner may do so, except
    /// on a promoted server, which needs none of them.
    async fn drop_copy_tables_at(&self, pool: &Pool) -> Result<RemainingTables, ReplicaError> {
        let mut lease = pool.lease().await?;
        // The tables are listed before ownership is checked, so that a newer owner's tables are not
        // among them.
        let rows = lease.sql.query_cached(RELATIONS, &[]).await?;
        let Some(bound) = self.staging.binding().await? else {
            return Ok(RemainingTables { count: rows.len(), is_owned: false });
        };
        let found =
            lease.sql.query_cached(OWNERSHIP, &[&bound.log_id, &to_bigint(bound.owner.0)]).await?;
        let is_owned = found.first().is_some_and(|row| row.get("is_owned"));
        let format: i32 = found.first().map_or(0, |row| row.get("format"));
        let through = *self.durable_copies.borrow();

        if !is_owned && format != PROMOTED_FORMAT {
            return Ok(RemainingTables { count: rows.len(), is_owned: false });
        }

        let mut kept = Vec::new();
        let mut remaining = 0;
        for row in &rows {
            let Some(copy) = parse_table_name(row.get("name")) else { continue };
            let is_view: bool = row.get("is_view");
            let is_needed =
                format != PROMOTED_FORMAT && self.staging.needs_copy(copy, through).await?;
            if !is_needed {
                // A backup may have locked the relation, which is then left to the next cleanup.
                let class = if is_view { "VIEW" } else { "TABLE" };
                let drop =
                    format!("SET LOCAL lock_timeout = '50ms'; DROP {class} {}", table_name(copy));
                if lease.sql.text(&drop).await.is_ok() {
                    continue;
                }
            }

            // A view stands for a copy within a replacement. Replacements are counted below.
            if is_view {
                kept.push(copy);
            } else {
                remaining += 1;
            }
        }

        let names = Vec::from_iter(rows.iter().map(|row| row.get("name")));
        remaining += self.loader.loads.drop_unused(&lease.sql, &names, &kept).await;
        pool.release(lease);
        Ok(RemainingTables { count: remaining, is_owned })
    }

    /// Drops the copy tables that are no longer needed. Runs for as long as it is polled.
    pub(crate) async fn clean_up_periodically(&self) {
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            Box::pin(self.clean_up_copy_tables()).await;
        }
    }
}

#[async_trait]
impl DirectCopies for DirectCopier {
    async fn accepts(&self, table: &str, bytes: u64) -> bool {
        let loader = &self.loader;
        let least = self.options.direct_copy_from;
        if bytes < least
            || self.options.missing.adopts_rows
            || loader.rejected.lock().contains(table)
        {
            return false;
        }

        for _ in 0..2 {
            if let Ok(remaining) = self.drop_copy_tables().await
                && remaining.is_owned
            {
                // The more copy tables exist, the larger a table must be to get another.
                let doublings = (remaining.count / COPY_TABLES_PER_DOUBLING).min(63);
                return bytes >> doublings >= least;
            }
            // This process may still be taking the servers over. The takeover holds the
            // connection's lock, so wait for that lock and try once more.
            drop(self.connection.lock().await);
        }
        false
    }

    async fn begin(
        &self,
        copy: CopyBatch,
        schema: &TableSchema,
        format: RawFormat,
    ) -> Result<Box<dyn RawWriter + '_>> {
        let loader = &self.loader;
        if let Some(follower) = &self.follower {
            Box::pin(follower.follow_settings(&*self.staging, Ask::Relevant)).await?;
        }
        // Ignore a sharding error here. The transaction that makes the copy visible reports it.
        let sharding = self.servers.sharding(schema).unwrap_or_default();
        let router = Router::new(sharding, schema, &format);

        // Register the copy before its table exists, so that a concurrent cleanup does not drop the
        // table.
        self.staging.copy_rows(copy.clone()).await?;
        let id = CopyId { table: copy.schema.table, stream: copy.stream, base: copy.base };
        let name = table_name(id);
        let create = create_table_sql(&name, &format);
        let mut writer = Writer {
            load: None,
            staging: &*self.staging,
            loader,
            _idle: loader.pools.iter().map(Pool::keep_sessions).collect(),
            router,
            pages: 0.into(),
            written: loader.pools.iter().map(|_| 0.into()).collect(),
            copy,
            name,
            is_binary: format.is_binary,
        };

        // Load into a replacement if possible, and otherwise create a copy table on each server.
        let may_replace = loader.only_server().is_some()
            && !loader.has_given_up_replacing()
            && !loader.unreplaced.lock().contains(&schema.name);
        for pool in &loader.pools {
            let created = async {
                let mut lease = pool.lease().await?;
                let mut load = None;
                if may_replace {
                    load = Box::pin(self.replacement_loader.begin_load(
                        &lease.sql,
                        &loader.loads,
                        id,
                        schema,
                        &format.exact_types,
                    ))
                    .await?;
                }
                if load.is_none() {
                    lease.sql.text(&create).await?;
                }
                pool.release(lease);
                Ok(load)
            };
            let created = created.await;

            // The table may exist even after an error, if only the response was lost.
            loader.may_have_tables.store(true, Relaxed);
            writer.load = created.map_err(|failure| writer.error(pool, &failure))?;
        }
        Ok(Box::new(writer))
    }

    fn lost(&self) -> watch::Receiver<LostCopies> {
        self.lost_copies.subscribe()
    }
}

/// Returns the statements that create a copy table for rows of this format.
fn create_table_sql(name: &str, format: &RawFormat) -> String {
    let mut columns = Vec::new();
    for (index, type_name) in format.types.iter().enumerate() {
        columns.push(format!("c{index} pg_catalog.{}", quote(type_name)));
    }
    let columns = columns.join(", ");
    // Row security keeps out the members of `pg_read_all_data`.
    format!(
        "CREATE UNLOGGED TABLE {name} ({columns}) USING heap WITH (autovacuum_enabled = off);
         ALTER TABLE {name} ENABLE ROW LEVEL SECURITY"
    )
}

/// Loads the pages of one direct copy.
struct Writer<'a> {
    staging: &'a dyn Staging,
    loader: &'a Loader,
    /// Keeps the pools' idle sessions open while this copy runs.
    _idle: Vec<Arc<IdleSessions>>,
    router: Router,
    /// The number of pages received so far.
    pages: AtomicUsize,
    /// How many rows each server has accepted.
    written: Vec<AtomicU64>,
    copy: CopyBatch,
    name: String,
    /// Set if the rows go to a replacement. `name` is then that of their view.
    load: Option<Load>,
    is_binary: bool,
}

impl Writer<'_> {
    /// Writes rows to one server, and returns their number. Each call is a transaction, so any
    /// session can serve it, and none stays open for long.
    async fn write_to(&self, pool: &Pool, rows: Bytes) -> Result<u64, Failure> {
        if rows.is_empty() {
            return Ok(0);
        }
        let lease = pool.lease().await?;
        let (begin, destination) = match &self.load {
            Some(load) => {
                // A replacement has the generated columns of its table.
                let switch = lease.sql.source_switch(&quoted(&self.copy.schema.name), Work::Write);
                (format!("BEGIN; {}; {}", load.begin_page(), switch.enter), load.destination())
            }
            None => ("BEGIN".to_owned(), self.name.clone()),
        };
        let format = if self.is_binary { "binary" } else { "text" };
        let header: &[u8] = if self.is_binary { BINARY_HEADER } else { &[] };
        let copy = format!("COPY {destination} FROM STDIN (FORMAT {format})");
        let data = [Bytes::from_static(header), rows];

        let mut result = lease.sql.copy_and_commit(&begin, &copy, data.clone()).await;

        // The source sends NULL for a column that was dropped during the copy. Remove the
        // replacement's NOT NULL constraints, and send the page again.
        if let Err(failure) = &result
            && let Some(load) = &self.load
            && sql_state(failure) == SqlState::NOT_NULL_VIOLATION
        {
            lease.sql.shared_text(&format!("ROLLBACK; {}", load.allow_nulls())).await?;
            result = lease.sql.copy_and_commit(&begin, &copy, data).await;
        }

        let count = result?;
        pool.release(lease);
        Ok(count)
    }

    /// Checks that a server still has all rows, and leaves a receipt if there are several servers.
    async fn finish_at(&self, server: usize, pool: &Pool) -> Result<(), Failure> {
        let rows = self.written[server].load(Relaxed);
        let mut lease = pool.lease().await?;
        let is_complete = match &self.load {
            Some(load) => load.finish(&lease.sql).await?,
            None => {
                lease.sql.text(&format!("SELECT pg_catalog.count(*) FROM {}", self.name)).await?
                    == Some(rows.to_string())
            }
        };
        if !is_complete {
            return Err(Failure::connection("the server lost rows in a crash or failover"));
        }

        if self.loader.only_server().is_none() {
            let sharding = &self.router.sharding;
            let receipt = Receipt {
                rows,
                is_duplicate: !sharding.servers_to_read().contains(&server),
                layout: self.router.is_exact().then(|| layout(sharding)),
            };
            lease.sql.text(&receipt.save_sql(&self.name)?).await?;
        }
        pool.release(lease);
        Ok(())
    }

    /// Converts a failure of the load into an error. If the failure is likely to recur, the table's
    /// next copy uses a slower way of loading.
    fn error(&self, pool: &Pool, failure: &Failure) -> TabletError {
        let Loader { rejected, unreplaced, .. } = self.loader;
        let table = &self.copy.schema.name;
        let is_lasting = match sql_state(failure) {
            SqlState::DISK_FULL | SqlState::TOO_MANY_CONNECTIONS => true,
            SqlState::UNDEFINED_TABLE => false,
            _ => !is_transient(failure),
        };
        if is_lasting {
            let avoided = if self.load.is_some() { unreplaced } else { rejected };
            avoided.lock().insert(table.clone());
        }
        let cause = format!("could not load {table}: {}", failure.message);
        TabletError::Indeterminate(pool.target.label().problem(Kind::ReplicaUnavailable, cause))
    }
}

#[async_trait]
impl RawWriter for Writer<'_> {
    async fn write(&self, rows: Bytes) -> Result<u64> {
        let sharding = &self.router.sharding;
        let Some(parts) = self.router.split(rows, self.pages.fetch_add(1, Relaxed)) else {
            let failure = Failure::new(
                SqlState::BAD_COPY_FILE_FORMAT.code(),
                "the source sent a malformed row",
            );
            return Err(self.error(&self.loader.pools[0], &failure));
        };
        let mut writes = Vec::new();
        for (&server, rows) in sharding.servers().iter().zip(parts) {
            writes.push(async move {
                let pool = &self.loader.pools[server];
                let count = self
                    .write_to(pool, rows)
                    .await
                    .map_err(|failure| self.error(pool, &failure))?;
                self.written[server].fetch_add(count, Relaxed);
                Ok::<_, TabletError>(count)
            });
        }

        let counts = try_join_all(writes).await?;
        // Rows that go to every server count only once.
        Ok(counts.iter().take(sharding.servers_to_read().len()).sum())
    }

    async fn finish(&self, rows: u64) -> Result {
        for (server, pool) in self.loader.pools.iter().enumerate() {
            self.finish_at(server, pool).await.map_err(|failure| self.error(pool, &failure))?;
        }

        // The placeholder row tells readers of the staged copy to look in the copy table. An empty
        // copy needs none.
        let placeholder = (placeholder::key(self.copy.stream), placeholder::row(&self.copy.schema));
        let rows = if rows > 0 { vec![placeholder] } else { Vec::new() };
        self.staging.copy_rows(CopyBatch { last: true, rows, ..self.copy.clone() }).await
    }
}
