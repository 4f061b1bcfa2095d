//! Keeps rows from becoming visible under access rules that are older than their commit (rule
//! "rules first").
//!
//! No stream tells of a change of the roles, nor of any privilege or policy without event triggers.
//! So the source that has committed is asked while its rows are being staged, and its stream reports
//! them only then. Before they commit, the replica's roles follow, and `guard` removes any access
//! beyond the source's.
//!
//! Other rows have their source asked while they are being written, which delays all later ones:
//! copies, repairs, and what was reported before a restart or before the first login.
//!
//! This is needed only while the replica has *readers*: logins that can use a role of the sources.
//! Without them, no source is asked. A transaction then only checks that the replica's logins are
//! unchanged, because rows may follow the first login at once.

use super::readings::ReadSchema;
use super::roles::RoleReadings;
use super::{Follower, Schemas};
use crate::error::ReplicaError;
use crate::limits::{RULES_PAUSE_FACTOR, RULES_PAUSE_MAX, RULES_REPEAT_AFTER, RULES_REPEAT_MAX};
use crate::sessions::all_servers::Sessions;
use crate::state::ServerState;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use untorn_api::tablet::schema::Freshness;
use untorn_api::tablet::{ApplyBatch, Sources, TabletError};
use untorn_core::coordinator::{Decided, TableSwitch, Work};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{LogPosition, SourceTabletId, XidSnapshot};
use untorn_pg_client::Failure;
use untorn_schema::Stage;
use untorn_schema::roles::Roles;
use untorn_store::staging::Staging;

/// The query of the number that identifies a server's logins.
pub(crate) const LOGINS: &str = include_str!("logins.sql");

/// Stands for the WAL position of rows that were read from a table, and may be of any age.
const UNKNOWN_POSITION: u64 = u64::MAX;

/// Which sources must be asked for their access rules.
#[derive(Default)]
pub(super) struct Rules {
    /// In the order of the follower's sources.
    sources: Vec<Source>,
    /// The decisions up to this position are accounted for in `sources`.
    noted_through: LogPosition,
    /// What the writing session has last found, with the polled roles at that time. It counts until
    /// a poll finds others.
    readers: Option<(Readers, RoleReadings)>,
    /// Whether the polls have found readers.
    is_polled: bool,
    /// The newest version of the sources' schemas that was read for its rules, and the last one
    /// that has made a comparison of access due.
    read_version: u64,
    compared_version: u64,
    /// Whether rows wait for a source that has failed.
    has_failed: bool,
}

/// Whether anybody can use a role of the sources at the replica.
#[derive(Clone, PartialEq, Eq)]
enum Readers {
    /// The sources have no ordinary role.
    Impossible,
    /// Nobody can, for as long as each server has its result of [`LOGINS`].
    Absent(Vec<i64>),
    Present,
}

/// What a transaction must do before it shows rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precaution {
    None,
    /// Check that the only server has this result of [`LOGINS`].
    CheckLogins(i64),
    /// Call [`Follower::enforce_rules`], which is also enough in the other cases.
    EnforceRules,
}

#[derive(Clone, Default)]
struct Source {
    /// The newest of its rows that arrived after the last complete reading began.
    unread: Option<Rows>,
    /// The readings have seen every transaction up to this WAL position.
    covered: u64,
    /// The end of the WAL at the last reading, and the transactions that it has seen. A commit is
    /// in the WAL before it is visible, for as long as it waits for a synchronous standby.
    wal_end: u64,
    snapshot: XidSnapshot,
    next_xid: u32,
    /// A backend that was changing roles then, and may have sent its commit already.
    changing_process: Option<i32>,
    /// The transactions that were changing roles then.
    changing_xids: Vec<u32>,
    /// How far the stream has reported, if a reading has seen all its commits. Otherwise zero,
    /// because an unseen commit may be that of an earlier PREPARE.
    reported: u64,
    /// The earliest time of the next reading for rows.
    next_at: Option<Instant>,
}

/// The rows for which a source is asked.
#[derive(Clone, Copy)]
enum Awaited<'a> {
    /// [`Source::unread`].
    Decided,
    /// Those that its stream is about to report: up to this WAL position, with these commits and
    /// prepared parts.
    Run { upto: u64, xids: &'a [u32], prepared: &'a [u32] },
}

/// Where some rows are in the transaction log, and in their source's WAL.
#[derive(Clone, Copy, Default)]
struct Rows {
    decided_at: LogPosition,
    wal_position: u64,
}

impl Rows {
    fn include(&mut self, other: Self) {
        self.decided_at = self.decided_at.max(other.decided_at);
        self.wal_position = self.wal_position.max(other.wal_position);
    }
}

impl Source {
    fn add(&mut self, rows: Rows) {
        self.unread.get_or_insert_default().include(rows);
    }

    fn must_be_asked(&self) -> bool {
        self.unread.is_some_and(|rows| rows.wal_position > self.covered.max(self.reported))
    }

    fn needs_reading(&self, awaited: Awaited<'_>) -> bool {
        match awaited {
            Awaited::Decided => self.must_be_asked(),
            Awaited::Run { upto, .. } => upto > self.wal_end || self.obstacle(awaited).is_some(),
        }
    }

    /// Returns why the last reading may have missed one of the awaited commits.
    fn obstacle(&self, awaited: Awaited<'_>) -> Option<String> {
        match awaited {
            Awaited::Decided => {
                self.changing_process.map(|process| format!("process {process} is changing roles"))
            }
            Awaited::Run { xids, prepared, .. } => {
                // Another server's commit would show this part's rows before its change of roles.
                if let Some(xid) = self.changing_xids.iter().find(|xid| prepared.contains(*xid)) {
                    return Some(format!("prepared transaction {xid} is changing roles"));
                }

                // A transaction that has not even begun there was lost in a failover.
                let has_begun = |xid: u32| xid.wrapping_sub(self.next_xid).cast_signed() < 0;
                let mut unseen = xids.iter().copied().filter(|xid| !self.snapshot.contains(*xid));
                let xid = unseen.find(|xid| has_begun(*xid))?;
                Some(format!("transaction {xid} waits for a synchronous standby"))
            }
        }
    }
}

impl Rules {
    pub(super) fn new(sources: usize) -> Self {
        Self { sources: vec![Source::default(); sources], ..Self::default() }
    }

    /// Whether the polls or the writing session have last found readers.
    fn had_readers(&self) -> bool {
        self.is_polled || matches!(self.readers, Some((Readers::Present, _)))
    }
}

/// Returns the newest rows of each stream that these decisions make visible.
fn newest_rows(work: &[Decided]) -> BTreeMap<SourceTabletId, Rows> {
    let mut newest = BTreeMap::<_, Rows>::new();
    for Decided { position, work } in work {
        let mut add = |stream, wal_position| {
            newest.entry(stream).or_default().include(Rows { decided_at: *position, wal_position });
        };
        if let Work::Commit { branches, .. } = work {
            for branch in branches {
                // For a PostgreSQL source, `term` is the end LSN of the commit or PREPARE record.
                add(branch.stream, branch.opened.term);
            }
        } else if let Work::TableSwitch { stream, switch: TableSwitch::Visible { .. }, .. } = work {
            add(*stream, UNKNOWN_POSITION);
        }
    }
    newest
}

async fn read_logins(session: &mut Sessions) -> Result<Vec<i64>, Failure> {
    let mut logins = Vec::new();
    for server in 0..session.count() {
        for row in session.at(server).sql.query_cached(LOGINS, &[]).await? {
            logins.push(row.try_get("logins")?);
        }
    }
    Ok(logins)
}

impl Follower {
    /// Records whose rows a batch has.
    pub(crate) fn expect_rows(&self, server: &ServerState, batch: &ApplyBatch, streams: &Sources) {
        let mut rules = self.rules.lock();
        let applied = server.progress.position;
        for source in &mut rules.sources {
            source.unread.take_if(|rows| rows.decided_at <= applied);
        }

        // An earlier process may have queued rows of any source.
        let has_queue = !server.progress.started || server.hold.queued_through > applied;
        if has_queue && batch.follows > rules.noted_through {
            for source in &mut rules.sources {
                source.add(Rows { decided_at: batch.follows, wal_position: UNKNOWN_POSITION });
            }
        }

        let known = applied.max(rules.noted_through);
        let new = batch.work.partition_point(|decided| decided.position <= known);
        for (stream, rows) in newest_rows(&batch.work[new..]) {
            // A stream that has just joined may have no name here yet.
            let name = streams.names.get(&stream);
            for (source, target) in rules.sources.iter_mut().zip(&self.source_targets) {
                if name.is_none_or(|name| name == target.name()) {
                    source.add(rows);
                }
            }
        }
        rules.noted_through = rules.noted_through.max(batch.through);
    }

    fn source_index(&self, name: &str) -> Option<usize> {
        self.source_targets.iter().position(|target| target.name() == name)
    }

    fn change_source(&self, name: &str, change: impl FnOnce(&mut Source)) {
        if let Some(index) = self.source_index(name) {
            change(&mut self.rules.lock().sources[index]);
        }
    }

    /// Records that the open transaction has rows that were just read from a source's table.
    pub(crate) fn expect_repaired_rows(&self, source: &str) {
        let rows = Rows { wal_position: UNKNOWN_POSITION, ..Rows::default() };
        self.change_source(source, |source| source.add(rows));
    }

    /// Call this when a source's stream has opened, because its positions may be another server's.
    pub(super) fn forget_covered_wal(&self, source: &str) {
        self.change_source(source, |source| {
            *source = Source { unread: source.unread, ..Source::default() };
        });
    }

    /// Returns `None` if the replica must be asked.
    fn known_readers(&self) -> Option<Readers> {
        let state = self.state.lock();
        let rules = self.rules.lock();
        let (readers, readings) = rules.readers.as_ref()?;
        readings.are_identical(&state.role_readings).then(|| readers.clone())
    }

    pub(crate) fn precaution(&self) -> Precaution {
        match self.known_readers() {
            Some(Readers::Impossible) => Precaution::None,
            Some(Readers::Absent(logins)) if logins.len() == 1 => {
                Precaution::CheckLogins(logins[0])
            }
            _ => Precaution::EnforceRules,
        }
    }

    /// Whether the replica has readers now.
    async fn has_readers_now(
        &self,
        session: &mut Sessions,
        staging: &dyn Staging,
    ) -> Result<bool, Failure> {
        match self.known_readers() {
            Some(Readers::Present) => return Ok(true),
            Some(Readers::Impossible) => return Ok(false),
            Some(Readers::Absent(known)) if read_logins(session).await? == known => {
                return Ok(false);
            }
            Some(Readers::Absent(_)) | None => {}
        }

        let readings = self.state.lock().role_readings.clone();
        let readers = self.find_readers(session, staging).await?;
        let are_present = readers == Readers::Present;
        let earlier = self.rules.lock().readers.replace((readers, readings));
        if are_present && earlier.is_some_and(|(earlier, _)| earlier != Readers::Present) {
            // No poll may have seen the new login yet, for which objects may have to be closed.
            *self.followed_roles.lock().await = None;
        }
        Ok(are_present)
    }

    async fn find_readers(
        &self,
        session: &mut Sessions,
        staging: &dyn Staging,
    ) -> Result<Readers, Failure> {
        let sources = self.last_roles(staging).await.ok();
        if sources.as_ref().is_some_and(|all| !all.iter().any(|roles| roles.has_ordinary())) {
            return Ok(Readers::Impossible);
        }
        let logins = read_logins(session).await?;
        for server in &self.servers {
            let roles = Arc::new(Roles::read(&mut session.at(server.index).sql).await?);
            // A source that has never been read may have any of the replica's roles.
            let sources = sources.as_deref().unwrap_or(std::slice::from_ref(&roles));
            if roles.admits_role_of(sources, server.target.user()) {
                return Ok(Readers::Present);
            }
        }
        Ok(Readers::Absent(logins))
    }

    /// Asks the sources whose rows are newer than the last reading of their rules, if the replica
    /// is known to have readers. It uses no session of the replica, which can write meanwhile.
    pub(crate) async fn read_rules(&self) -> Result<(), TabletError> {
        if self.known_readers() != Some(Readers::Present) {
            return Ok(());
        }
        self.ask_sources().await
    }

    /// Asks a source that has failed before its rows are written again, perhaps in vain.
    pub(crate) async fn repeat_failed_reading(&self) -> Result<(), TabletError> {
        let has_failed = self.rules.lock().has_failed;
        if has_failed { Box::pin(self.read_rules()).await } else { Ok(()) }
    }

    /// Asks a source whose stream is about to report its transactions up to this WAL position.
    pub(super) async fn read_rules_for_report(
        &self,
        name: &str,
        upto: u64,
        xids: &[u32],
        prepared: &[u32],
    ) -> Result<(), Problem> {
        let Some(index) = self.source_index(name) else { return Ok(()) };
        let has_readers = self.rules.lock().had_readers();
        // A lone source's part appears only with its own commit.
        let prepared: &[u32] = if self.sources.len() > 1 { prepared } else { &[] };
        let run = Awaited::Run { upto, xids, prepared };
        let is_read = has_readers && Box::pin(self.ask_source(index, run)).await?;
        self.rules.lock().sources[index].reported = if is_read { upto } else { 0 };
        Ok(())
    }

    async fn ask_sources(&self) -> Result<(), TabletError> {
        let ask = |index: usize| async move {
            let is_read = Box::pin(self.ask_source(index, Awaited::Decided)).await?;
            if is_read {
                self.rules.lock().sources[index].unread = None;
            }
            Ok::<(), Problem>(())
        };
        let results = join_all((0..self.sources.len()).map(ask)).await;
        let problem = results.into_iter().find_map(Result::err);
        self.rules.lock().has_failed = problem.is_some();
        problem.map_or(Ok(()), |problem| Err(TabletError::Indeterminate(problem)))
    }

    /// Like [`Self::read_until_seen`], but returns `false` as soon as a promotion waives the rules.
    async fn ask_source(&self, index: usize, awaited: Awaited<'_>) -> Result<bool, Problem> {
        let waived = self.access_waived.notified();
        if self.guard.lock().is_waived() {
            return Ok(false);
        }
        let asked = timeout(self.read_timeout.current(), self.read_until_seen(index, awaited));
        let result = tokio::select! {
            biased;
            result = asked => result,
            () = waived => return Ok(false),
        };

        let cause = match result {
            Ok(Ok(())) => return Ok(true),
            Ok(Err(failure)) => failure.message,
            Err(_) => {
                self.read_timeout.grow();
                "timed out".to_owned()
            }
        };
        let message = format!("rows wait, because the access rules could not be read: {cause}");
        let remedy = "fix that at the source, and untorn continues; if the source is lost, \
                      `untorn promote --accept-loss` applies the rows";
        let source = self.source_targets[index].label();
        Err(source.problem(Kind::AccessExceeded, message).with_remedy(remedy))
    }

    /// Reads the rules of the source with this index, until a reading has seen these rows' commits.
    async fn read_until_seen(&self, index: usize, awaited: Awaited<'_>) -> Result<(), Failure> {
        let began_at = Instant::now();
        loop {
            let known = self.rules.lock().sources[index].clone();
            if !known.needs_reading(awaited) {
                return Ok(());
            }
            if let Some(next_at) = known.next_at.filter(|at| *at > Instant::now()) {
                sleep_until(next_at).await;
            }
            if !Box::pin(self.read_source_rules(index)).await? {
                continue;
            }

            let obstacle = self.rules.lock().sources[index].obstacle(awaited);
            match obstacle {
                None => return Ok(()),
                Some(cause) if began_at.elapsed() >= RULES_REPEAT_MAX => {
                    return Err(Failure::connection(cause));
                }
                Some(_) => sleep(RULES_REPEAT_AFTER).await,
            }
        }
    }

    /// Makes one reading of a source's rules, and records it. Returns `false` if a stream has
    /// opened meanwhile, perhaps on another server.
    async fn read_source_rules(&self, source: usize) -> Result<bool, Failure> {
        let mut watch = self.sources[source].lock().await;
        let round = self.machine().begin_round(Freshness::Now);
        let result = watch.read_rules(self.sources.len()).await;
        self.observe(source, &watch);
        let reading = result?;

        let mut state = self.state.lock();
        if state.machine.is_early(&round) {
            return Ok(false);
        }
        let mut rules = self.rules.lock();
        if let Some(catalog) = reading.catalog {
            let added = state.add_to_timeline(&round, ReadSchema::new(&watch, catalog));
            rules.read_version = state.machine.add_readings(added.into_iter().collect());
        }
        let source = &mut rules.sources[source];
        source.covered = reading.covers;
        source.wal_end = reading.wal_end;
        source.snapshot = reading.snapshot;
        source.next_xid = reading.next_xid;
        source.changing_process = reading.changing_process;
        source.changing_xids = reading.changing_xids;
        // Under a continuous load, the source would otherwise do nothing but read its catalog.
        let pause = RULES_PAUSE_MAX.min(reading.effort * RULES_PAUSE_FACTOR);
        source.next_at = Some(Instant::now() + pause);
        Ok(true)
    }

    /// Makes the replica's roles follow a reading that is newer than all rows at hand. Returns
    /// whether there are readers, whose access [`Self::enforce_rules`] would compare too.
    pub(crate) async fn follow_rules(
        &self,
        session: &mut Sessions,
        staging: &dyn Staging,
    ) -> Result<bool, ReplicaError> {
        let is_waived = || self.guard.lock().is_waived();
        if is_waived() || !self.has_readers_now(session, staging).await? {
            return Ok(false);
        }
        self.ask_sources().await?;
        if is_waived() {
            return Ok(false);
        }
        self.follow_roles().await.map_err(TabletError::Indeterminate)?;

        let mut rules = self.rules.lock();
        let is_new = rules.compared_version != rules.read_version;
        rules.compared_version = rules.read_version;
        self.guard.lock().is_due |= is_new;
        Ok(true)
    }

    /// The last step of a transaction that shows rows: follows the rules, and restricts access if
    /// they have changed.
    pub(crate) async fn enforce_rules(
        &self,
        session: &mut Sessions,
        staging: &dyn Staging,
    ) -> Result<(), ReplicaError> {
        let has_readers = self.follow_rules(session, staging).await?;
        // The comparison stays due, because this transaction may fail.
        let is_due = self.guard.lock().is_due;
        if has_readers && is_due {
            // No other source is asked, because its rules are as new as its rows already.
            let schemas = Schemas::read(self.machine().latest());
            self.migrate(session, &schemas, &Stage::Access).await?;
            self.check_exposure()?;
        }
        Ok(())
    }

    /// Decides from new readings of the roles whether [`Self::poll_rules`] is needed.
    pub(super) fn update_polling_of_rules(&self, readings: &RoleReadings) {
        let sources = Vec::from_iter(readings.sources.iter().flatten().cloned());
        let has_readers = self.servers.iter().zip(&readings.replica).any(|(server, roles)| {
            roles.as_ref().is_some_and(|it| it.admits_role_of(&sources, server.target.user()))
        });
        let mut rules = self.rules.lock();
        // The writing session would not notice that while the streams withhold their rows.
        if rules.is_polled && !has_readers {
            rules.readers = None;
        }
        rules.is_polled = has_readers;
    }

    /// Reads the rules with a poll, if there are readers. Passwords then follow without any row,
    /// and a backlog can be applied after its source has failed.
    pub(super) async fn poll_rules(&self) {
        let is_polled = self.rules.lock().is_polled;
        if is_polled {
            let limit = self.read_timeout.current();
            let sources = 0..self.sources.len();
            // The next poll, or the next rows, report a failure.
            join_all(sources.map(|source| timeout(limit, self.read_source_rules(source)))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_core::record::{BranchId, HybridTime, OpId, TableId, TransactionId};

    #[test]
    fn a_source_is_asked_for_its_copies_and_for_the_commits_that_no_reading_covers() {
        let branch =
            |stream, end| BranchId { stream: SourceTabletId(stream), opened: OpId::new(end, 1) };
        let time = HybridTime::MIN;
        let commit = |branches| Work::Commit {
            transaction: TransactionId(1),
            time,
            branches,
            tablets: Vec::new(),
        };
        let switch = |stream, switch| Work::TableSwitch {
            stream: SourceTabletId(stream),
            table: TableId(1),
            switch,
        };
        let work = [
            commit(vec![branch(0, 100), branch(1, 101)]),
            commit(vec![branch(1, 50)]),
            Work::Discard { branches: vec![branch(2, 200)] },
            switch(3, TableSwitch::Started { base: time }),
            switch(4, TableSwitch::Visible { base: time, time }),
        ];
        let work = work.map(|work| Decided { position: LogPosition(1), work });

        let mut asked = Vec::new();
        for (stream, rows) in newest_rows(&work) {
            if (Source { unread: Some(rows), covered: 100, ..Source::default() }).must_be_asked() {
                asked.push(stream.0);
            }
        }
        assert_eq!(asked, [1, 4]);
    }

    #[test]
    fn a_run_needs_a_reading_that_has_reached_it_and_sees_its_commits() {
        let snapshot = XidSnapshot::parse("10:12:10").unwrap();
        let source = Source { wal_end: 100, snapshot, next_xid: 13, ..Source::default() };
        let needs =
            |upto, xids: &[u32]| source.needs_reading(Awaited::Run { upto, xids, prepared: &[] });
        assert!(!needs(100, &[9, 11]));
        assert!(needs(101, &[]) && needs(100, &[11, 10]) && needs(100, &[12]));
        assert_eq!(source.obstacle(Awaited::Run { upto: 200, xids: &[13], prepared: &[] }), None);
    }
}
