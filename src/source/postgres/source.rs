//! A server as a source: its stream, its slot, and what else it is asked.

use super::decoding::assemble::TransactionAssembler;
use super::decoding::charset::Charset;
use super::decoding::commit_watch::CommitWatch;
use super::decoding::frame;
use super::decoding::gid::GidPattern;
use super::decoding::gid_watch::GidWatch;
use super::lag::FlushHistory;
use super::server::failover::ServerIdentity;
use super::server::read_servers::{Continuation, ReadServers};
use super::server::slot::{self, GrowingTimeout, SlotReading};
use super::server::{holders, inspect};
use super::stream::connection::{BlockAttempts, Connection, Positions};
use super::stream::decoded::{DecodeState, PostgresStream};
use super::tables::copy::PostgresSnapshot;
use super::tables::publication_watch::{Publication, PublicationWatch, Unusable};
use super::tables::rules::{Renaming, TableRules};
use super::tables::unpublished;
use crate::coordinator::PublishedTable;
use crate::flow::Retention;
use crate::limits;
use crate::postgres::definition::TableDefinition;
use crate::postgres::{Failure, Sql, Target, quote};
use crate::problem::{Kind, Problem};
use crate::record::{HybridTime, Key, OpId, SourceTransactionId};
use crate::source::tables::{Absence, SourceTables};
use crate::source::wal::Wal;
use crate::source::{
    Catalog, CopyReader, Keeper, NewSlot, Prepared, Probe, Resume, SlotCreationGuard, SlotHolder, Source, SourceError,
    SourceSnapshot, Stream,
};
use async_trait::async_trait;
use parking_lot::Mutex;
use rand::{RngCore, SeedableRng};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// One `[[source.tablets]]` of a `postgres` source.
#[derive(Clone, Debug)]
pub struct SourceOptions {
    /// The source tablet's name.
    pub name: String,
    /// How the server is reached.
    pub url: String,
    /// Where the password stands, if not in the URL.
    pub password_file: Option<PathBuf>,
    /// The publication, which must exist.
    pub publication: String,
    /// The slot, created when missing.
    pub slot: String,
    /// Which published tables are replicated, and under which names.
    pub tables: Arc<TableRules>,
    /// What of a gid names the transaction.
    pub gids: GidPattern,
    /// What the servers of this source prepare.
    pub gid_watch: GidWatch,
    /// How long creating the slot waits for any one transaction at first; [`limits::SLOT_LOCK_TIMEOUT`] unless a test is in a
    /// hurry.
    pub slot_lock_timeout: Duration,
}

/// A PostgreSQL server's database as a source.
pub struct PostgresSource {
    pub(super) target: Target,
    pub(super) options: SourceOptions,
    /// A session for the questions that come again and again, and with whom; one asks at a time.
    pub(super) sql: tokio::sync::Mutex<Option<(Sql, ServerIdentity)>>,
    /// Whom the stream is read from, once that is known. Nobody else's word counts: after a failover the old primary may answer,
    /// and what it does not know of is not over.
    pub(super) followed: Mutex<Option<ServerIdentity>>,
    /// Which server was really read, which tells an upgraded one.
    pub(super) witness: ReadServers,
    pub(super) positions: Mutex<Arc<Positions>>,
    /// A slot was created here, or its creation was cut off, and its copy has not become part of the log.
    pub(super) unfinished: AtomicBool,
    /// A slot that begins here or later may be a successor's, and is never dropped: where the WAL ended before this process took
    /// the stream. Without rivals there is no such place.
    pub(super) rivals_from: AtomicU64,
    /// With the transactions that a slot's creation waits for.
    pub(super) patience: GrowingTimeout,
    /// What its connections read in blocks.
    pub(super) blocks: Arc<BlockAttempts>,
    /// Its next change holds a value that cannot be written as text.
    pub(super) too_long: Arc<AtomicBool>,
    /// What its publication had when it was looked at last.
    pub(super) look: PublicationWatch,
    definitions: Mutex<Option<Arc<[TableDefinition]>>>,
    flushes: Mutex<FlushHistory>,
}

impl PostgresSource {
    /// From the configuration. Nothing is connected yet.
    ///
    /// # Errors
    /// What is wrong with the URL.
    pub fn new(options: SourceOptions) -> Result<Self, String> {
        let target = Target::parse(&options.name, &options.url, options.password_file.clone())?;
        Ok(Self {
            target,
            patience: GrowingTimeout::new(options.slot_lock_timeout),
            options,
            sql: tokio::sync::Mutex::default(),
            followed: Mutex::default(),
            witness: ReadServers::default(),
            positions: Mutex::default(),
            unfinished: AtomicBool::new(false),
            rivals_from: AtomicU64::new(u64::MAX),
            blocks: Arc::default(),
            too_long: Arc::default(),
            look: PublicationWatch::default(),
            definitions: Mutex::default(),
            flushes: Mutex::default(),
        })
    }

    pub(super) fn at(&self, failure: &Failure) -> SourceError {
        failure.at(&self.target.label())
    }

    /// Asks the server on the session that is kept for it, unless that has ended meanwhile.
    pub(super) async fn ask<T>(
        &self,
        question: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        self.ask_if(|_| Ok(()), question).await
    }

    /// As [`PostgresSource::ask`], and takes nobody else's word than that of the server that is followed.
    pub(super) async fn ask_followed<T>(
        &self,
        question: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        self.ask_if(|identity| self.check_followed(identity), question).await
    }

    pub(super) async fn ask_if<T>(
        &self,
        check: impl Fn(&ServerIdentity) -> Result<(), SourceError>,
        question: impl AsyncFnOnce(&mut Sql) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        let mut kept = self.sql.lock().await;
        let alive = kept.take().and_then(|(sql, identity)| Some((sql.alive()?, identity)));
        // After a failover the session may still be one with the server before.
        let (mut sql, identity) = match alive.filter(|(_, identity)| check(identity).is_ok()) {
            Some(known) => known,
            None => {
                let mut sql = self.target.session().await?;
                let identity = ServerIdentity::of(&mut sql).await.map_err(|failure| self.at(&failure))?;
                check(&identity)?;
                (sql, identity)
            }
        };
        let answer = tokio::time::timeout(limits::CONNECT_TIMEOUT, question(&mut sql)).await;
        let answer = answer.unwrap_or_else(|_| Err(Failure::lost("the server does not answer")));
        // A standby's session outlives its promotion, and would pass for any primary's.
        if answer.is_ok() && identity.timeline != 0 {
            *kept = Some((sql, identity));
        }
        answer.map_err(|failure| self.at(&failure))
    }

    /// From here on this server is followed.
    pub(super) fn follow(&self, identity: ServerIdentity) {
        *self.followed.lock() = Some(identity);
    }

    pub(super) fn check_followed(&self, identity: &ServerIdentity) -> Result<(), SourceError> {
        let followed = self.followed.lock();
        match followed.as_ref().filter(|followed| !followed.is(identity)) {
            None => Ok(()),
            Some(followed) => Err(SourceError::Retry(self.target.label().problem(
                Kind::SourceUnavailable,
                format!("another server answers than the one that is followed: {identity} instead of {followed}"),
            ))),
        }
    }

    pub(super) fn renaming(&self, catalog: Arc<dyn Catalog>) -> Arc<dyn Catalog> {
        Arc::new(Renaming { catalog, rules: Arc::clone(&self.options.tables) })
    }

    /// What a slot's creation left, to be read from.
    pub(super) async fn take(&self, holder: Sql, position: u64) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        let SourceOptions { publication, tables, .. } = &self.options;
        let (target, rules) = (self.target.clone(), Arc::clone(tables));
        Ok(Box::new(PostgresSnapshot::new(target, holder, publication, rules, position).await?))
    }

    async fn read_publication(&self) -> Result<Publication, SourceError> {
        let (SourceOptions { publication, tables: rules, .. }, server) = (&self.options, self.target.label());
        let read = self.ask_followed(async |sql| self.look.read(sql, publication, rules).await).await?;
        let read = read.map_err(|unusable| match unusable {
            Unusable::Missing => SourceError::Retry(inspect::no_publication(&server, publication)),
            Unusable::NameClash(clash) => SourceError::Stop(server.problem(Kind::SourceError, clash)),
        })?;
        *self.definitions.lock() = Some(Arc::clone(&read.definitions));
        Ok(read)
    }

    /// The server has flushed its WAL up to here by now.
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

    async fn found_slot(&self) -> Result<Option<String>, SourceError> {
        let SourceOptions { publication, slot, .. } = &self.options;
        let server = self.ask(async |sql| inspect::inspect(sql, publication, slot).await).await?;
        // What else is wrong with it is said when it is to be created or read.
        Ok(server.slot.filter(|found| found.plugin == "pgoutput").map(|found| match found.active_pid {
            Some(pid) => format!("slot {slot:?}, in use by process {pid},"),
            None if !found.two_phase => format!(
                "slot {slot:?}, without two-phase decoding, like the slots of Patroni and Debezium (only --force drops it),"
            ),
            None => format!("slot {slot:?}"),
        }))
    }

    async fn slot_holders(&self) -> Result<Vec<SlotHolder>, SourceError> {
        self.rivals_from.store(0, Ordering::Relaxed);
        let end = self.ask(async |sql| sql.text("SELECT pg_catalog.pg_current_wal_insert_lsn()").await).await?;
        self.rivals_from.store(end.as_deref().and_then(frame::parse_lsn).unwrap_or_default(), Ordering::Relaxed);
        self.ask(async |sql| holders::find(sql, &self.options.slot).await).await
    }

    async fn evict(&self, holders: &[SlotHolder]) -> Result<(), SourceError> {
        // Without the right to do so, they end by themselves in time.
        self.ask(async |sql| holders::end(sql, holders).await).await.map_err(|error| {
            SourceError::Retry(format!("an earlier leader's sessions at the slot could not be ended: {error}").into())
        })
    }

    async fn create_slot(&self) -> Result<NewSlot, SourceError> {
        let SourceOptions { publication, slot, .. } = &self.options;
        self.distributed_tables(&mut self.target.session().await?).await?;
        let making: SlotCreationGuard = match slot::making(&self.target, slot).await? {
            Some(making) => Some(Box::new(making)),
            None => {
                let label = self.target.label();
                return Err(SourceError::Retry(
                    label.problem(Kind::SourceUnavailable, format!("another process is making slot {slot:?}")),
                ));
            }
        };
        let rivals_from = self.rivals_from.load(Ordering::Relaxed);
        let created =
            slot::create(&self.target, publication, slot, rivals_from, &self.patience, &self.unfinished).await?;
        self.follow(ServerIdentity::parse(&created.identity));
        let (start, holder) = (created.start, created.snapshot);
        let snapshot = Some(self.take(holder, start).await?);
        Ok(NewSlot { start: OpId::end_of_term(start), identity: created.identity, snapshot, making })
    }

    async fn snapshot(&self) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        self.distributed_tables(&mut self.target.session().await?).await?;
        let slot = format!("untorn_copy_{:016x}", rand::rngs::SmallRng::from_os_rng().next_u64());
        let created = slot::snapshot(&self.target, &slot, &self.patience).await?;
        self.check_followed(&ServerIdentity::parse(&created.identity))?;
        self.take(created.snapshot, created.start).await
    }

    async fn publication(&self) -> Result<Option<(Vec<PublishedTable>, OpId)>, SourceError> {
        let tables = self.read_publication().await?.tables.to_vec();
        // The WAL may be flushed up to the middle of a record, which the stream cannot reach before the rest is.
        if self.lag() > Duration::ZERO && self.positions().is_resting() {
            self.nudge().await.ok();
        }
        let flushed = self.flushed().await?.unwrap_or(OpId::ZERO);
        // In this order: whatever such a transaction changed lies below where the log ends afterwards.
        let quiet = "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text,
                pg_catalog.pg_current_wal_insert_lsn()::text";
        let quiet = self.ask_followed(async |sql| sql.query(quiet, &[]).await).await?;
        if let Some(row) = quiet.first()
            && let (Ok(ended), Some(below)) = (row.get::<_, &str>(0).parse(), frame::parse_lsn(row.get(1)))
        {
            self.witness.hears(ended, below);
        }
        Ok(Some((tables, flushed)))
    }

    async fn open(&self, resume: Resume, catalog: Arc<dyn Catalog>) -> Result<(Box<dyn Stream>, Keeper), SourceError> {
        let SourceOptions { publication, slot, gids, slot_lock_timeout, .. } = &self.options;
        let label = self.target.label();
        self.follows(&resume.identity);
        let mut sql = self.target.session().await?;
        let server = inspect::inspect(&mut sql, publication, slot).await.map_err(|failure| self.at(&failure))?;
        server.suits(&label, publication)?;
        let mut session = self.target.replication(*slot_lock_timeout).await?;
        let identity = ServerIdentity::ask(&mut session).await.map_err(|failure| self.at(&failure))?;
        let Continuation { kept, start } = self.continues(&mut sql, &mut session, &server, &identity, &resume).await?;
        let resumes_at = start.unwrap_or(resume.after);
        // After who answers: a slot that is not there, or a position that it lost, then has its reason.
        server.can_resume(&label, slot, resumes_at.term)?;
        let catalog = self.renaming(catalog);
        let citus = self.open_citus(&mut sql, catalog.as_ref()).await?;
        // Within a term the server cannot resume: it sends that transaction again, and the rest is dropped here.
        let after = if resumes_at.index == u64::MAX { resumes_at.term } else { 0 };
        let in_binary = self.too_long.load(Ordering::Relaxed);
        let charset = if in_binary { None } else { Charset::of(&self.target, &mut sql).await? };
        if charset.is_some() {
            session.command("SET client_encoding TO 'SQL_ASCII'").await.map_err(|failure| self.at(&failure))?;
        }
        let forgotten = server.slot.as_ref().map_or(0, |slot| slot.confirmed);
        let resumed_at = resumes_at.term.saturating_sub(u64::from(resumes_at.index != u64::MAX)).max(forgotten);
        let too_long = self.too_long.clone();
        let reading = SlotReading { slot: slot.clone(), publication: publication.clone(), in_binary, too_long };
        if let Some(logged) = resume.last_commit.filter(|_| forgotten < resumed_at) {
            self.check_history(&reading, logged, forgotten..resumed_at).await?;
        }
        session.watch_behind(resumed_at).await.map_err(|failure| self.at(&failure))?;
        let positions = Arc::new(Positions::default());
        positions.set_reached(resumed_at);
        let (sender, groups) = mpsc::channel(limits::FRAME_GROUPS);
        let mut connection = Connection {
            target: self.target.clone(),
            identity: identity.clone(),
            session,
            reading,
            positions: positions.clone(),
            groups: sender,
            received: after,
            resumed_at,
            feedback: server.feedback,
            attempts: (server.answers_in_blocks() && !in_binary && charset.is_none()).then(|| self.blocks.clone()),
        };
        let may_begin = connection.attempts.as_ref().is_some_and(|attempts| attempts.may_begin());
        let copy = match may_begin && server.is_far_ahead_of(after) {
            true => connection.copy_slot().await?,
            false => None,
        };
        if copy.is_none() {
            connection.start().await?;
        }
        self.witness.read(&identity, ServerIdentity::parse(&kept).ended);
        self.follow(identity);
        *self.positions() = positions.clone();
        let keeper: Keeper = match copy {
            Some(copy) => Box::pin(connection.catch_up_and_run(copy)),
            None => Box::pin(connection.run()),
        };
        let number = rand::rngs::SmallRng::from_os_rng().next_u64();
        let stream = PostgresStream {
            target: self.target.clone(),
            groups,
            positions,
            catalog,
            citus,
            rules: Arc::clone(&self.options.tables),
            publication: publication.clone(),
            gids: gids.clone(),
            gid_watch: self.options.gid_watch.clone(),
            columns: self.look.columns.clone(),
            sql: Some(sql),
            assembler: TransactionAssembler::new(self.target.name(), gids.clone(), number, &resume),
            state: DecodeState::new(in_binary.then(|| self.too_long.clone()), charset),
            commits: CommitWatch::new(resumed_at, resume.last_commit),
            identity: kept,
            start,
            backlog_end: OpId::end_of_term(server.flushed),
        };
        Ok((Box::new(stream), keeper))
    }

    fn follows(&self, identity: &str) {
        if !identity.is_empty() {
            let identity = ServerIdentity::parse(identity);
            self.witness.is_kept(identity.ended);
            self.follow(identity);
        }
    }

    fn known(&self) -> Option<String> {
        let taken = self.positions().logged();
        self.witness.known(taken).map(|identity| identity.kept())
    }

    fn is_mended(&self) {
        self.witness.is_mended();
    }

    fn slot_stands(&self) {
        self.unfinished.store(false, Ordering::Release);
    }

    async fn abandon_slot(&self) {
        self.drop_unfinished().await;
    }
}

#[async_trait]
impl Probe for PostgresSource {
    fn wal(&self) -> Option<&dyn Wal> {
        Some(self)
    }

    fn tables(&self) -> Option<&dyn SourceTables> {
        Some(self)
    }

    fn remark(&self) -> Option<String> {
        self.options.gid_watch.remark()
    }

    fn lag(&self) -> Duration {
        let reached = self.positions().reached();
        self.flushes.lock().lag(reached, Instant::now())
    }

    fn silence(&self) -> Option<Problem> {
        // Not in one expression: both take the lock of the positions.
        let is_behind = self.lag() > Duration::ZERO;
        let warning = self.positions().standby_warning().filter(|_| is_behind)?;
        let problem =
            self.target.label().problem(Kind::SourceWaitsForStandby, format!("it sends no changes: {warning}"));
        Some(problem.with_remedy("start that standby, or remove its slot from synchronized_standby_slots and reload"))
    }

    async fn flushed(&self) -> Result<Option<OpId>, SourceError> {
        let asked = self.ask_followed(async |sql| sql.text("SELECT pg_catalog.pg_current_wal_flush_lsn()").await);
        let text = asked.await?;
        let position = text.as_deref().and_then(frame::parse_lsn).unwrap_or_default();
        self.note_flushed(position);
        Ok(Some(OpId::end_of_term(position)))
    }

    async fn prepared(&self) -> Result<Vec<Prepared>, SourceError> {
        let question = "SELECT gid, (EXTRACT(EPOCH FROM prepared) * 1000000)::int8
             FROM pg_catalog.pg_prepared_xacts WHERE database = pg_catalog.current_database() ORDER BY prepared";
        let rows = self.ask_followed(async |sql| sql.query(question, &[]).await).await?;
        let one = |row: &tokio_postgres::Row| {
            let gid: String = row.get(0);
            let transaction = SourceTransactionId::first(self.options.gids.transaction(&gid).as_bytes());
            let since = HybridTime::from_micros(u64::try_from(row.get::<_, i64>(1)).unwrap_or_default());
            Prepared { gid, transaction, since }
        };
        Ok(rows.iter().map(one).collect())
    }

    /// A PostgreSQL stream carries the end of every branch that it carries, so nothing is ever left to be asked for.
    async fn not_running(
        &self,
        _transactions: Vec<SourceTransactionId>,
    ) -> Result<(Vec<SourceTransactionId>, OpId), SourceError> {
        Ok((Vec::new(), OpId::ZERO))
    }

    async fn retention(&self) -> Result<Option<Retention>, SourceError> {
        // While tables are copied, nobody else asks.
        self.flushed().await.ok();
        self.held_back().await
    }

    async fn published(&self) -> Result<Option<Vec<String>>, SourceError> {
        self.published_names().await.map(Some)
    }

    async fn rows(&self, table: &str, keys: Option<&[Key]>) -> Result<Option<Box<dyn CopyReader>>, SourceError> {
        self.table_rows(table, keys).await
    }

    async fn open_transactions(&self) -> Result<(u64, u64), SourceError> {
        self.open_numbers().await
    }

    async fn nudge(&self) -> Result<(), SourceError> {
        self.ask(async |sql| sql.text(super::wal::MARK).await).await?;
        Ok(())
    }
}

#[async_trait]
impl SourceTables for PostgresSource {
    async fn definitions(&self) -> Result<Arc<[TableDefinition]>, SourceError> {
        Ok(self.read_publication().await?.definitions)
    }

    fn last_definitions(&self) -> Option<Arc<[TableDefinition]>> {
        self.definitions.lock().clone()
    }

    fn altered_ago(&self) -> Option<Duration> {
        self.look.columns.altered_ago()
    }

    async fn absences(&self, names: &[String]) -> Result<BTreeMap<String, Absence>, SourceError> {
        let (SourceOptions { publication, tables: rules, .. }, server) = (&self.options, self.target.label());
        self.ask_followed(async |sql| unpublished::absences(sql, &server, publication, rules, names).await).await
    }

    fn restricted(&self) -> Problem {
        let publication = &self.options.publication;
        let message = format!("publication {publication:?} has stopped sending some kinds of changes");
        (self.target.label().problem(Kind::PublicationRestricted, message))
            .with_remedy("if that is intended, say so with `untorn skip --table '*'`; otherwise send them again")
            .with_sql(format!(
                "ALTER PUBLICATION {} SET (publish = 'insert, update, delete, truncate');",
                quote(publication)
            ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            gid_watch: GidWatch::default(),
            slot_lock_timeout: Duration::ZERO,
        };
        let source = PostgresSource::new(options).unwrap();
        source.positions().set_standby_warning(Some("replication slot \"b\" is not active".into()));
        assert_eq!(source.silence(), None);
        source.note_flushed(100);
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(source.silence().map(|problem| problem.kind), Some(Kind::SourceWaitsForStandby));
    }
}
