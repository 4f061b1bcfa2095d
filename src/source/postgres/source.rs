//! A PostgreSQL server as a source: the state that outlives its connections, its cached session,
//! and its slot. The `open` module opens its stream, and `probe` reports on the server.
//!
//! `PostgresSource` implements the applier's trait `Source`. Short recurring queries share the
//! cached session, through `query` and its variants. Streams and copies open their own sessions.

use super::decoding::gid::GidPattern;
use super::lag::FlushHistory;
use super::replica_standby::ReplicaStandby;
use super::rows::ComparingSession;
use super::server::catalog_session::{CatalogSession, LastResponse};
use super::server::failover::ServerIdentity;
use super::server::stream_session::CachedSession;
use super::server::tracker::ServerTracker;
use super::server::{inspect, slot, slot_sessions};
use super::stream::connection::{BlockAttempts, Positions};
use super::tables::described::Tables;
use super::tables::guard::ReadGuards;
use super::tables::publication_watch::PublicationWatch;
use super::tables::reports::Reports;
use super::tables::rules::{RenamingCatalog, TableRules};
use super::tables::snapshot::PostgresSnapshot;
use super::tables::writers::Writers;
use crate::limits::WRITERS_TIMEOUT;
use crate::postgres::error::{SourceFailure, transient};
use crate::postgres::server::session::SourceSessions;
use async_trait::async_trait;
use futures::future::{join3, try_join};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::panic::Location;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use untorn_api::source::wal::Wal;
use untorn_api::source::{
    ConnectionTask, LoggedCatalog, NewSlot, Resume, SlotCreationGuard, SlotSession, Source,
    SourceError, SourceSnapshot, Stream,
};
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::OpId;
use untorn_pg_client::catalog_changes::Watcher;
use untorn_pg_client::connect::TargetError;
use untorn_pg_client::growing_timeout::GrowingTimeout;
use untorn_pg_client::idle::IdleSession;
use untorn_pg_client::{Failure, Sql, Target};

/// One `[[source.tablets]]` of a `postgres` source.
#[derive(Clone, Debug)]
pub struct SourceOptions {
    /// The source tablet's name.
    pub name: String,
    /// The server's connection URL.
    pub url: String,
    /// The file that contains the password, if the URL does not.
    pub password_file: Option<PathBuf>,
    /// The publication, which must exist.
    pub publication: String,
    /// The slot, created when missing.
    pub slot: String,
    /// Which published tables are replicated, and under which names.
    pub tables: Arc<TableRules>,
    /// Extracts the transaction ID from a gid.
    pub gids: GidPattern,
    /// How long slot creation initially waits for any one transaction. Always
    /// [`crate::limits::SLOT_LOCK_TIMEOUT`], except in tests.
    pub slot_lock_timeout: Duration,
}

/// A PostgreSQL server's database as a source.
pub struct PostgresSource {
    pub(super) target: Target,
    pub(super) options: SourceOptions,
    /// A cached session for recurring queries, and the identity of its server. Used by one task at
    /// a time.
    pub(super) sql: CachedSession,
    /// When the server last answered a query on the cached session.
    pub(super) last_response: LastResponse,
    /// When the server last answered the applier's source, if this is a second source for it.
    pub(super) applier_response: LastResponse,
    /// The server that the stream is read from, once known. Responses from any other server are
    /// rejected: after a failover the old primary may still respond, and a transaction that is
    /// unknown to it may still be open.
    pub(super) followed: Arc<Mutex<Option<ServerIdentity>>>,
    /// Counts the stream's connections, and the changes of the followed server.
    pub(super) incarnation: AtomicU64,
    /// Tracks which server this process actually read, in order to recognize it after an upgrade.
    pub(super) server_tracker: ServerTracker,
    /// The positions of the latest connection. They are replaced whenever the stream is opened.
    pub(super) positions: Mutex<Arc<Positions>>,
    /// Whether this process created a slot, or may have, whose copy is not yet recorded in the
    /// transaction log.
    pub(super) has_unfinished_slot: AtomicBool,
    /// How long each query on the cached session may take, by the place that it is called from.
    query_timeouts: Mutex<HashMap<&'static Location<'static>, Arc<GrowingTimeout>>>,
    /// The end of the WAL before this process took over the stream. A slot that starts here or
    /// later may belong to a successor, and is never dropped. `u64::MAX` if no other process can
    /// take over.
    pub(super) successor_lsn: AtomicU64,
    /// How long slot creation waits for running transactions.
    pub(super) creation_timeout: GrowingTimeout,
    /// How long a later copy waits for the transactions that have written to its table.
    writers_timeout: GrowingTimeout,
    /// The outcome of earlier connections' attempts to read in blocks.
    pub(super) block_attempts: Arc<BlockAttempts>,
    /// Whether the next change contains a value that is too long for the text format.
    pub(super) has_long_value: Arc<AtomicBool>,
    /// The publication as it was last read.
    pub(super) publication_watch: PublicationWatch,
    /// What the transaction leader has been told about the tables. Shared with the stream.
    pub(super) reports: Arc<Reports>,
    /// The tables of the previous reading, to detect whether the next one differs.
    pub(super) last_read: Mutex<Option<Arc<Tables>>>,
    /// The flush positions from which the lag is computed.
    pub(super) flushes: Mutex<FlushHistory>,
    pub(super) replica_standby: Option<Arc<ReplicaStandby>>,
    /// The guards that make copies and verifications give way to users.
    pub(super) guards: ReadGuards,
    /// The session that has read the previous table of a verification.
    pub(super) comparing: IdleSession<ComparingSession>,
}

impl PostgresSource {
    /// Creates the source from its configuration, without connecting.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn new(options: SourceOptions) -> Result<Self, TargetError> {
        let target = Target::parse(&options.name, &options.url, options.password_file.clone())?;
        Ok(Self {
            target,
            creation_timeout: GrowingTimeout::new(options.slot_lock_timeout),
            writers_timeout: GrowingTimeout::new(WRITERS_TIMEOUT),
            options,
            sql: CachedSession::default(),
            last_response: LastResponse::default(),
            applier_response: LastResponse::default(),
            followed: Arc::default(),
            incarnation: AtomicU64::new(0),
            server_tracker: ServerTracker::default(),
            positions: Mutex::default(),
            has_unfinished_slot: AtomicBool::new(false),
            successor_lsn: AtomicU64::new(u64::MAX),
            block_attempts: Arc::default(),
            has_long_value: Arc::default(),
            publication_watch: PublicationWatch::default(),
            reports: Arc::default(),
            last_read: Mutex::default(),
            flushes: Mutex::default(),
            replica_standby: None,
            guards: ReadGuards::default(),
            comparing: IdleSession::default(),
            query_timeouts: Mutex::default(),
        })
    }

    /// See [`Target::watched_by`].
    #[must_use]
    pub fn watched_by(self, watcher: Watcher) -> Self {
        Self { target: self.target.watched_by(watcher), ..self }
    }

    /// Makes the slot retain what this standby of the replica lacks.
    #[must_use]
    pub fn waiting_for(self, replica_standby: Option<Arc<ReplicaStandby>>) -> Self {
        Self { replica_standby, ..self }
    }

    /// Uses a shared session as the applier's source, and records the server's responses there.
    #[must_use]
    pub fn reporting_to(self, session: CatalogSession) -> Self {
        Self { sql: session.sql, last_response: session.applier_response, ..self }
    }

    /// Uses a shared session, and needs no query for a ping while the server answers the applier.
    #[must_use]
    pub fn relying_on(self, CatalogSession { sql, applier_response }: CatalogSession) -> Self {
        Self { sql, applier_response, ..self }
    }

    pub(super) fn source_error(&self, failure: &Failure) -> SourceError {
        failure.to_source_error(&self.target.label())
    }

    /// Runs a query on the cached session, reconnecting if that has closed.
    #[track_caller]
    pub(super) fn query<T>(
        &self,
        run: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> impl Future<Output = Result<T, SourceError>> {
        self.query_checked(|_| Ok(()), run)
    }

    /// Like [`PostgresSource::query`], but fails unless the server is the one that is followed.
    #[track_caller]
    pub(super) fn query_followed<T>(
        &self,
        run: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> impl Future<Output = Result<T, SourceError>> {
        self.query_checked(|identity| self.check_followed(identity), run)
    }

    /// Like [`PostgresSource::query`], but fails unless `check` accepts the session's server.
    ///
    /// Each caller has a timeout of its own. The quick queries would reset a shared one between the
    /// attempts of a slow query, which would then never end (rule "always ahead").
    #[track_caller]
    pub(super) fn query_checked<T>(
        &self,
        check: impl Fn(&ServerIdentity) -> Result<(), SourceError>,
        run: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> impl Future<Output = Result<T, SourceError>> {
        let mut timeouts = self.query_timeouts.lock();
        let timeout = timeouts
            .entry(Location::caller())
            .or_insert_with(|| Arc::new(GrowingTimeout::new(CONNECT_TIMEOUT)));
        self.query_within(Arc::clone(timeout), check, run)
    }

    /// The session is taken out of the cache during the query. So it is dropped if the query fails
    /// or is abandoned, which cancels its statement.
    async fn query_within<T>(
        &self,
        timeout: Arc<GrowingTimeout>,
        check: impl Fn(&ServerIdentity) -> Result<(), SourceError>,
        run: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        let mut cached = self.sql.lock().await;
        let alive = cached.take().and_then(|(sql, identity)| Some((sql.if_alive()?, identity)));
        // After a failover, the session may still be connected to the old primary.
        let (mut sql, identity) = match alive.filter(|(_, identity)| check(identity).is_ok()) {
            Some(known) => known,
            None => {
                self.last_response.note(false);
                let mut sql = self.target.session().await?;
                let identity = ServerIdentity::query(&mut sql)
                    .await
                    .map_err(|failure| self.source_error(&failure))?;
                check(&identity)?;
                (sql, identity)
            }
        };

        let result = match tokio::time::timeout(timeout.current(), run(&mut sql)).await {
            Ok(result) => {
                timeout.reset();
                result
            }
            Err(_) => {
                timeout.grow();
                Err(Failure::connection("the server does not respond"))
            }
        };
        self.last_response.note(result.is_ok());

        // Do not cache a standby's session. Its timeline is unknown (zero), so after a promotion
        // its identity would match any primary.
        if result.is_ok() && identity.timeline != 0 {
            *cached = Some((sql, identity));
        }
        result.map_err(|failure| self.source_error(&failure))
    }

    /// Sets the server that is followed from now on.
    pub(super) fn follow(&self, identity: ServerIdentity) {
        let mut followed = self.followed.lock();
        if followed.as_ref().is_some_and(|known| !known.is_same_server(&identity)) {
            self.incarnation.fetch_add(1, Ordering::Relaxed);
        }
        *followed = Some(identity);
    }

    /// Fails with a transient error if the stream follows another server than this one.
    pub(super) fn check_followed(&self, identity: &ServerIdentity) -> Result<(), SourceError> {
        let followed = self.followed.lock();
        match followed.as_ref().filter(|followed| !followed.is_same_server(identity)) {
            None => Ok(()),
            Some(followed) => Err(transient(
                &self.target.label(),
                format!(
                    "connected to a different server than the stream follows: {identity} instead \
                     of {followed}"
                ),
            )),
        }
    }

    /// Wraps a catalog so that it accepts the tables' names at the source.
    pub(super) fn renaming_catalog(
        &self,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Arc<dyn LoggedCatalog> {
        Arc::new(RenamingCatalog { catalog, rules: Arc::clone(&self.options.tables) })
    }

    /// Wraps the snapshot of a session's transaction, for the tables of these OIDs or for all.
    pub(super) async fn wrap_snapshot(
        &self,
        session: Sql,
        position: u64,
        oids: Option<&[u32]>,
    ) -> Result<Box<PostgresSnapshot>, SourceError> {
        Ok(Box::new(PostgresSnapshot::new(self, session, position, oids).await?))
    }

    /// Records that the server has flushed its WAL up to `position`, and makes the connection ping
    /// until the stream has got there.
    pub(super) fn note_flushed(&self, position: u64) {
        self.flushes.lock().record(position, Instant::now());
        self.positions().request(position);
    }

    pub(super) fn positions(&self) -> parking_lot::MutexGuard<'_, Arc<Positions>> {
        self.positions.lock()
    }
}

#[async_trait]
impl Source for PostgresSource {
    fn name(&self) -> &str {
        self.target.name()
    }

    fn may_have_table(&self, name: &str) -> bool {
        self.options.tables.may_give_name(name)
    }

    async fn describe_slot(&self) -> Result<Option<String>, SourceError> {
        let SourceOptions { publication, slot, .. } = &self.options;
        let server = self.query(async |sql| inspect::inspect(sql, publication, slot).await).await?;
        // Other problems with the slot are reported when it is created or read.
        Ok(server.slot.filter(|found| found.plugin == "pgoutput").map(|found| {
            match found.active_pid {
                Some(pid) => format!("slot {slot:?}, in use by process {pid},"),
                None if !found.two_phase => format!(
                    "slot {slot:?}, without two-phase decoding, like the slots of Patroni and \
                 Debezium (only --force drops it),"
                ),
                None => format!("slot {slot:?}"),
            }
        }))
    }

    async fn is_slot_active(&self) -> Result<bool, SourceError> {
        let SourceOptions { publication, slot, .. } = &self.options;
        let server = self.query(async |sql| inspect::inspect(sql, publication, slot).await).await?;
        Ok(server.slot.is_some_and(|found| found.active_pid.is_some()))
    }

    async fn slot_sessions(&self) -> Result<Vec<SlotSession>, SourceError> {
        // Until the end of the WAL is known, any slot may belong to a successor.
        self.successor_lsn.store(0, Ordering::Relaxed);
        let (end, sessions) = self
            .query(async |sql| {
                let end = sql.shared_text("SELECT pg_catalog.pg_current_wal_insert_lsn()");
                try_join(end, slot_sessions::find(sql, &self.options.slot)).await
            })
            .await?;
        self.successor_lsn
            .store(end.as_deref().and_then(parse_lsn).unwrap_or_default(), Ordering::Relaxed);
        Ok(sessions)
    }

    async fn terminate_sessions(&self, sessions: &[SlotSession]) -> Result<(), SourceError> {
        // Without the privilege to terminate them, they eventually end on their own.
        let result = self.query(async |sql| slot_sessions::terminate(sql, sessions).await).await;
        result.map_err(|error| {
            let message =
                format!("could not terminate a previous leader's sessions on the slot: {error}");
            SourceError::Retry(message.into())
        })
    }

    async fn create_slot(&self) -> Result<NewSlot, SourceError> {
        let SourceOptions { publication, slot, .. } = &self.options;
        // Check Citus's requirements first, so that a failure leaves no slot behind.
        let checked = async {
            let mut sql = self.target.session().await?;
            self.distributed_tables(&mut sql).await?;
            Ok::<_, SourceError>(sql)
        };
        let (sql, locked, replication) = join3(
            Box::pin(checked),
            Box::pin(slot::try_lock_creation(&self.target, slot)),
            Box::pin(self.target.identified(self.creation_timeout.current())),
        )
        .await;
        let sessions = slot::CreationSessions { sql: sql?, replication };

        // The caller keeps this lock. Until the slot is read, another process could mistake it for
        // a leftover and drop it.
        let Some(lock_session) = locked? else {
            let message = format!("another process is creating slot {slot:?}");
            return Err(transient(&self.target.label(), message));
        };
        let creation_guard: SlotCreationGuard = Some(Box::new(lock_session));

        let successor_lsn = self.successor_lsn.load(Ordering::Relaxed);
        let created = slot::create(
            &self.target,
            sessions,
            publication,
            slot,
            successor_lsn,
            &self.creation_timeout,
            &self.has_unfinished_slot,
        )
        .await?;

        self.follow(ServerIdentity::parse(&created.identity));
        let start = created.start;
        let session = created.snapshot;
        let mut snapshot = self.wrap_snapshot(session, start, None).await?;
        snapshot.may_miss_writes = created.is_publication_altered;
        Ok(NewSlot {
            start: OpId::end_of_term(start),
            identity: created.identity,
            snapshot: Some(snapshot),
            creation_guard,
        })
    }

    async fn snapshot(&self, tables: &[String]) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        let to_error = |failure| self.source_error(&failure);
        let mut sql = self.target.session().await?;
        self.check_followed(&ServerIdentity::query(&mut sql).await.map_err(to_error)?)?;
        self.distributed_tables(&mut sql).await?;

        // Open transactions may have changes that the stream will not apply on top of the copy. If
        // any outlast the wait, the snapshot refuses only their tables.
        let oids = self.publication_watch.oids_of(tables).await;
        let writers = Writers::wait(&mut sql, oids.as_deref(), self.writers_timeout.current())
            .await
            .map_err(to_error)?;
        if writers.is_empty() {
            self.writers_timeout.reset();
        } else {
            self.writers_timeout.grow();
        }

        // A transaction takes its snapshot at its first query, not at BEGIN.
        sql.text("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT")
            .await
            .map_err(to_error)?;

        // The position is read after the snapshot, so it follows every commit that is visible in
        // it.
        let position = Wal::flush(self).await?;
        let mut snapshot = self.wrap_snapshot(sql, position, oids.as_deref()).await?;
        snapshot.writers = writers;
        Ok(snapshot)
    }

    async fn open(
        &self,
        resume: Resume,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Result<(Box<dyn Stream>, ConnectionTask), SourceError> {
        self.open_stream(resume, catalog).await
    }

    fn set_expected_identity(&self, identity: &str) {
        if !identity.is_empty() {
            let identity = ServerIdentity::parse(identity);
            self.server_tracker.on_logged(identity.xmin);
            self.follow(identity);
        }
    }

    fn identity_update(&self) -> Option<String> {
        let logged = self.positions().logged();
        self.server_tracker.identity_update(logged).map(|identity| identity.encode())
    }

    fn on_operator_retry(&self) {
        self.server_tracker.on_operator_retry();
    }

    fn keep_slot(&self) {
        self.has_unfinished_slot.store(false, Ordering::Release);
    }

    async fn abandon_slot(&self) {
        self.drop_unfinished().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_api::source::Probe;
    use untorn_core::problem::Kind;

    #[tokio::test]
    async fn a_wait_for_a_standby_is_reported_while_changes_are_held_back() {
        let options = SourceOptions {
            name: "a".into(),
            url: "postgres://postgres@127.0.0.1:1/postgres".into(),
            password_file: None,
            publication: "untorn".into(),
            slot: "untorn".into(),
            tables: Arc::default(),
            gids: GidPattern::default(),
            slot_lock_timeout: Duration::ZERO,
        };
        let source = PostgresSource::new(options).unwrap();
        source.positions().set_standby_warning(Some("replication slot \"b\" is not active".into()));
        assert_eq!(source.stall_reason(), None);
        source.note_flushed(100);
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(
            source.stall_reason().map(|problem| problem.kind),
            Some(Kind::SourceWaitsForStandby)
        );
    }
}
