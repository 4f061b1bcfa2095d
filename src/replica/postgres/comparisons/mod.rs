//! Serves the continuous check, online repairs and backfills. See [`untorn_api::comparisons`].
//!
//! Every call uses the owner's session, and so runs between two groups of transactions. A write waits
//! for a user's lock for at most [`COMPARISON_LOCK_TIMEOUT_MS`]. `records` keeps the table
//! `untorn.comparisons`, `repair` writes rows, and `backfills` writes new columns.

pub(crate) mod backfills;
mod records;
mod repair;

use crate::error::ReplicaError;
use crate::follow::{Follower, empty_existing};
use crate::limits::{COMPARISON_LOCK_TIMEOUT_MS, ONLINE_REPAIR_BYTES_MIN};
use crate::options::ReplicaOptions;
use crate::sessions::advance::Advance;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::state::table_parts::visible_tables;
use crate::state::tables::ReplicaTables;
use crate::state::watches::Watches;
use crate::tables::cache::Change;
use crate::tables::info::TableInfo;
use crate::tables::names::quoted;
use crate::tables::policy::{CURRENT_VERSION, LookupPolicy, MissingPolicy};
use async_trait::async_trait;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::MutexGuard;
use untorn_api::comparisons::{
    Backfill, Cause, Comparison, Comparisons, Repaired, RepairedRow, Watched, Written,
};
use untorn_api::tablet::{Result, TabletError};
use untorn_core::ranges::proof::Watch;
use untorn_core::record::{Key, LogPosition, TableSchema};
use untorn_pg_client::{literal, quote};
use untorn_store::staging::Staging;

pub(crate) struct Comparer {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    large_transactions: Arc<LargeTransactions>,
    watches: Arc<Watches>,
    connection: Arc<Connection>,
}

/// The owner's session, while no group is being applied.
struct Turn<'a> {
    server: MutexGuard<'a, ServerState>,
    session: Sessions,
}

impl Turn<'_> {
    /// Begins a transaction that only the owner can commit (rule "fencing").
    async fn begin(&mut self) -> Result<(), ReplicaError> {
        let progress = self.server.progress;
        let advance = Advance::new(&self.server.owner()?, progress, progress.position, "{}".into());
        if !self.session.begin(&advance).await? {
            return Err(ReplicaError::ProgressMoved);
        }
        // Nothing is staged from which an asynchronous commit could be repeated after a crash.
        let settings = format!(
            "SET LOCAL lock_timeout = {COMPARISON_LOCK_TIMEOUT_MS};
             SELECT pg_catalog.set_config('synchronous_commit', 'local', true)
             WHERE pg_catalog.current_setting('synchronous_commit') = 'off'"
        );
        Ok(self.session.run_on_all(&settings).await?)
    }

    async fn commit(&mut self) -> Result<(), ReplicaError> {
        let owner = self.server.owner()?;
        self.session.commit(&owner, self.server.progress.position).await
    }

    async fn size(&mut self, table: &TableSchema) -> Result<u64, ReplicaError> {
        let name = literal(&quoted(&table.name));
        let query = format!(
            "SET LOCAL lock_timeout = {COMPARISON_LOCK_TIMEOUT_MS};
             SELECT coalesce(
                 (SELECT pg_catalog.sum(pg_catalog.pg_table_size(relid))
                  FROM pg_catalog.pg_partition_tree({name})),
                 pg_catalog.pg_table_size({name}))"
        );
        let bytes = self.session.first().sql.text(&query).await?;
        Ok(bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or_default())
    }
}

/// Whether a key has one text in all streams and at the replica. Unlike for
/// [`TableInfo::has_exact_keys`], earlier keys and types do not matter: their rows have been applied.
fn has_textual_keys(info: &TableInfo) -> bool {
    !info.key.is_empty() && info.ambiguous_keys.is_empty() && !info.has_mixed_keys()
}

impl Comparer {
    pub(crate) fn new(shared: &Shared, connection: &Arc<Connection>) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            large_transactions: Arc::clone(&shared.large_transactions),
            watches: Arc::clone(&shared.watches),
            connection: Arc::clone(connection),
        }
    }

    async fn take_turn(&self) -> Result<Turn<'_>> {
        let mut server = self.connection.lock().await;
        if !server.progress.started {
            return Err(TabletError::Indeterminate("the first copy is not visible yet".into()));
        }
        let session = self.connection.take_sessions(&mut server).await?;
        Ok(Turn { server, session })
    }

    /// Gives the session back, unless it is lost.
    async fn end_turn<T>(&self, turn: Turn<'_>, result: Result<T, ReplicaError>) -> Result<T> {
        let Turn { mut server, mut session } = turn;
        let error = match result {
            Ok(value) => {
                let refreshed =
                    self.incomplete.refresh_findings(&mut session, &self.sources.current()).await;
                refreshed.map_err(|failure| session.tablet_error(&failure))?;
                server.session = Some(session);
                return Ok(value);
            }
            Err(ReplicaError::ProgressMoved) => {
                let cause =
                    format!("{}: untorn.progress has changed unexpectedly", session.label());
                return Err(TabletError::Indeterminate(cause.into()));
            }
            Err(ReplicaError::Tablet(error)) => error,
            Err(ReplicaError::Server(error)) => session.tablet_error(&error.failure),
            Err(ReplicaError::Copy(copy)) => session.tablet_error(&copy.failure),
        };
        if session.first().roll_back().await.is_ok() {
            server.session = Some(session);
        }
        Err(error)
    }

    async fn info(
        &self,
        turn: &mut Turn<'_>,
        table: &TableSchema,
    ) -> Result<Arc<TableInfo>, ReplicaError> {
        // The result is cached for the groups too, so the lookup differs from theirs only in that it
        // creates nothing.
        let missing =
            MissingPolicy { create_tables: false, add_columns: false, ..self.options.missing };
        let policy = LookupPolicy::for_changes(missing);
        turn.session.watch_triggers().await?;
        self.tables.any_info(&mut turn.session, table.table, CURRENT_VERSION, policy).await
    }

    /// Whether equal values may have other texts at a source, such as one that has yet to rename an
    /// enum's label. Only the columns of `compared` count.
    fn may_print_differently(&self, info: &TableInfo, compared: &TableSchema) -> bool {
        let is_compared =
            |name: &String| compared.columns.iter().any(|it| quote(&it.name) == *name);
        let mut columns = info.columns.iter().filter(|column| is_compared(&column.name));
        columns.any(|column| !column.type_name.starts_with("pg_catalog."))
            && self.sources.current().live.len() > 1
            && self.follower.as_ref().is_some_and(|follower| follower.do_sources_differ())
    }

    /// Interrupts a watch if its table is being copied or migrated, or has been since it began.
    fn interrupt_if_changed(&self, server: &ServerState, info: &TableInfo, watched: &Watched) {
        let table = watched.table.table;
        let mut switches = self.staging.switches().into_iter();
        let mut alterations =
            self.staging.alterations(watched.since, LogPosition(u64::MAX)).into_iter();
        if server.is_held()
            || self.may_print_differently(info, &watched.table)
            || self.incomplete.awaits_rows(table)
            || switches.any(|(of, _, switch)| of == table && switch.position > watched.since)
            || alterations.any(|(_, alteration)| alteration.table == table)
        {
            watched.watch.lock().interrupt();
        }
    }

    async fn empty_tables_in(
        &self,
        turn: &mut Turn<'_>,
        names: &BTreeSet<String>,
    ) -> Result<(), ReplicaError> {
        // The last rows of a part precede the switch that hides it.
        let mut changing = visible_tables(&*self.staging);
        for (table, _, switch) in self.staging.switches() {
            if switch.position > turn.server.progress.position {
                changing.insert(table);
            }
        }
        let schemas = self.staging.known_schemas().await?;
        if schemas.iter().any(|it| changing.contains(&it.table) && names.contains(&it.name)) {
            let cause = "the replica has not applied the removal yet";
            return Err(TabletError::Indeterminate(cause.into()).into());
        }

        turn.begin().await?;
        let quoted_names = Vec::from_iter(names.iter().map(|name| quoted(name)));
        for server in 0..turn.session.count() {
            let emptied = empty_existing(&mut turn.session.at(server).sql, &quoted_names).await;
            if let Err(failure) = emptied {
                turn.session.roll_back().await?;
                return Err(failure.into());
            }
        }
        turn.commit().await
    }

    async fn request_repair_in(
        &self,
        turn: &mut Turn<'_>,
        table: &TableSchema,
    ) -> Result<Option<Cause>, ReplicaError> {
        if turn.size(table).await? < ONLINE_REPAIR_BYTES_MIN {
            return Ok(Some("it is small".to_owned()));
        }
        let info = self.info(turn, table).await?;
        if let Some(obstacle) = repair::obstacle(turn.session.first(), &info, table).await? {
            return Ok(Some(obstacle));
        }
        turn.begin().await?;
        turn.session.first().request_repair(table).await?;
        turn.commit().await?;
        Ok(None)
    }

    async fn repair_in(
        &self,
        turn: &mut Turn<'_>,
        watched: &Watched,
        written: Written<'_>,
        rows: &[RepairedRow],
    ) -> Result<Repaired, ReplicaError> {
        let info = self.info(turn, &watched.table).await?;
        if let Some(obstacle) =
            repair::obstacle(turn.session.first(), &info, &watched.table).await?
        {
            return Ok(Repaired::Impossible(obstacle));
        }

        // A write that arrives from now on is committed after this transaction.
        self.interrupt_if_changed(&turn.server, &info, watched);
        let (busy, idle): (Vec<_>, Vec<_>) =
            rows.iter().partition(|row| watched.watch.lock().is_busy(&row.key));
        turn.begin().await?;
        let session = turn.session.first();
        let result = match written {
            Written::Rows(columns) => {
                repair::write(session, &info, &self.sources.current(), columns, &idle).await
            }
            Written::Columns(columns) => backfills::write(session, &info, columns, &idle).await,
        };
        if let Err(error) = result {
            let Some(rejection) = repair::rejection(&error) else { return Err(error) };
            turn.session.first().roll_back().await?;
            return Ok(rejection);
        }
        if let Some(follower) = &self.follower {
            for (source, _) in idle.iter().filter_map(|row| row.row.as_ref()) {
                follower.expect_repaired_rows(source);
            }
            Box::pin(follower.enforce_rules(&mut turn.session, &*self.staging)).await?;
        }
        turn.commit().await?;
        if idle.iter().any(|row| watched.watch.lock().is_busy(&row.key)) {
            // An early transaction may have written that key before it could see the repaired row.
            self.large_transactions.clear();
        }
        Ok(Repaired::AllBut(busy.into_iter().map(|row| row.key.clone()).collect()))
    }
}

#[async_trait]
impl Comparisons for Comparer {
    async fn load(&self) -> Result<Vec<Comparison>> {
        let mut turn = self.take_turn().await?;
        let loaded = turn.session.first().load_comparisons().await;
        self.end_turn(turn, loaded.map_err(ReplicaError::from)).await
    }

    async fn save(&self, comparison: &Comparison) -> Result<bool> {
        let mut turn = self.take_turn().await?;
        let saved = async {
            turn.begin().await?;
            let is_saved = turn.session.first().save_comparison(comparison).await?;
            turn.commit().await?;
            Ok(is_saved)
        };
        let saved = saved.await;
        self.end_turn(turn, saved).await
    }

    async fn save_backfill(&self, backfill: &Backfill, is_finished: bool) -> Result {
        let mut turn = self.take_turn().await?;
        let saved = async {
            turn.begin().await?;
            turn.session.first().save_backfill(backfill, is_finished).await?;
            if is_finished {
                // Early transactions hold locks that the rename needs.
                self.large_transactions.clear();
                turn.session.hide_unfilled().await?;
            }
            turn.commit().await
        };
        let saved = Box::pin(saved).await;
        if is_finished && let Some(follower) = &self.follower {
            // Another session may have looked up the private names before the commit.
            turn.session.note_change(&Change::Anything);
            follower.retry_differences();
        }
        self.end_turn(turn, saved).await
    }

    async fn request_repair(&self, table: &TableSchema) -> Result<Option<Cause>> {
        let mut turn = self.take_turn().await?;
        let requested = Box::pin(self.request_repair_in(&mut turn, table)).await;
        self.end_turn(turn, requested).await
    }

    async fn empty_tables(&self, names: &BTreeSet<String>) -> Result<()> {
        let mut turn = self.take_turn().await?;
        let emptied = Box::pin(self.empty_tables_in(&mut turn, names)).await;
        self.end_turn(turn, emptied).await
    }

    async fn size(&self, table: &TableSchema) -> Result<u64> {
        let mut turn = self.take_turn().await?;
        let size = turn.size(table).await;
        self.end_turn(turn, size).await
    }

    async fn watch(&self, table: &TableSchema, keys: &[Key]) -> Result<Result<Watched, Cause>> {
        let mut turn = self.take_turn().await?;
        let info = Box::pin(self.info(&mut turn, table)).await;
        let info = self.end_turn(turn, info).await?;
        if info.is_order_sensitive || info.may_suppress_rows {
            return Ok(Err(repair::HAS_TRIGGERS.to_owned()));
        }
        if self.may_print_differently(&info, table) {
            return Ok(Err("it has a type of its own, and the sources' schemas differ".to_owned()));
        }
        let watch = if has_textual_keys(&info) { Watch::of_keys(keys) } else { Watch::of_table() };
        let since = self.connection.visible();
        Ok(Ok(Watched { table: table.clone(), since, watch: self.watches.add(table.table, watch) }))
    }

    async fn confirm(&self, watched: &Watched) -> Result {
        let mut turn = self.take_turn().await?;
        let confirmed = async {
            // A server that has lost commits has also ended the session. A new one interrupts all
            // watches.
            turn.session.run_on_all("SELECT").await?;
            let info = self.info(&mut turn, &watched.table).await?;
            self.interrupt_if_changed(&turn.server, &info, watched);
            Ok(())
        };
        let confirmed = Box::pin(confirmed).await;
        self.end_turn(turn, confirmed).await
    }

    async fn repair(
        &self,
        watched: &Watched,
        written: Written<'_>,
        rows: &[RepairedRow],
    ) -> Result<Repaired> {
        let mut turn = self.take_turn().await?;
        let repaired = Box::pin(self.repair_in(&mut turn, watched, written, rows)).await;
        self.end_turn(turn, repaired).await
    }
}
