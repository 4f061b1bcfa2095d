//! Keeps new rows from becoming visible while a role could read more at the replica than at a
//! source (rule "fail closed"). Every migration ends by comparing access with the sources'. This
//! file runs that comparison for rows that are committed without a migration.
//!
//! For example, a source revokes `SELECT` on a table and then inserts a row. If the replica's
//! migration is postponed, the row's transaction still revokes the privilege. If untorn may not
//! revoke it, the row waits.
//!
//! An *exposure* is excess access that untorn could not revoke. A *suspect* is an object whose
//! access must be compared again.

use super::migrator::Migrator;
use super::{Follower, Schemas};
use crate::error::ReplicaError;
use crate::limits::ACCESS_POLL_GRACE;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::Freshness;
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::Failure;
use untorn_schema::roles::Roles;
use untorn_schema::{Access, Outcome, Stage};

/// How many statements a problem shows.
const STATEMENTS_MAX: usize = 50;

/// The result of the last comparison of access, and when the next one is due.
#[derive(Default)]
pub(super) struct Guard {
    /// The result of the last comparison.
    access: Access,
    /// The index of the server that `access` describes: the server with the worst result.
    server: usize,
    /// The objects to compare next time, whether or not they change. A comparison's transaction may
    /// be rolled back, so suspects are removed only in `commit`.
    pub(super) suspects: BTreeSet<String>,
    /// Whether the next rows must be preceded by a comparison.
    pub(super) is_due: bool,
    /// Whether this process has looked for changes that the streams do not announce.
    has_started: bool,
    /// Since when polling has shown changes that were neither migrated nor compared.
    behind_since: Option<Instant>,
    /// The last version of the sources' schemas for which polling has made a comparison due.
    compared_version: u64,
    /// Until this time, rows are applied despite an exposure, because a promotion needs them.
    waived_until: Option<Instant>,
    /// The objects whose denied access has been logged.
    logged: BTreeSet<String>,
}

impl Guard {
    /// Keeps the worst result of a migration's comparisons, and the suspects of all servers.
    pub(super) fn record(&mut self, outcomes: &[Outcome]) {
        self.suspects.extend(outcomes.iter().flat_map(|outcome| &outcome.unguarded).cloned());
        let compared: Vec<&Access> =
            outcomes.iter().filter_map(|outcome| outcome.access.as_ref()).collect();

        // An exposure of rows is worst, then any other exposure, then the number of denied objects.
        let severity = |access: &Access| {
            (access.exposure.as_ref().map(|exposure| exposure.shows_rows), access.denied.len())
        };
        let Some((server, worst)) =
            compared.iter().enumerate().max_by_key(|(_, access)| severity(access))
        else {
            return;
        };
        self.server = server;
        self.access.clone_from(worst);
        self.access.suspects.extend(compared.iter().flat_map(|access| &access.suspects).cloned());
        self.suspects.extend(self.access.suspects.iter().cloned());
    }

    /// Forgets the cleared suspects, and logs to which objects access has changed. Call it when the
    /// transaction of the last comparison has committed.
    pub(super) fn commit(&mut self) {
        let Access { suspects, denied, .. } = &self.access;
        self.suspects.clone_from(suspects);
        for (object, cause) in denied.iter().filter(|(object, _)| !self.logged.contains(*object)) {
            warn!(parent: None, object, cause, "denied access to an object");
        }
        for object in self.logged.iter().filter(|object| !denied.contains_key(*object)) {
            info!(parent: None, object, "access to an object is as at the sources again");
        }
        self.logged = denied.keys().cloned().collect();
    }

    /// Records the result of a poll. Without event triggers, nothing else tells that a source has
    /// changed.
    fn poll(&mut self, version: u64, is_behind: bool) {
        if !is_behind || self.compared_version == version {
            self.behind_since = None;
            return;
        }

        // A migration usually follows soon and compares access itself, so give it some time.
        let behind_since = self.behind_since.get_or_insert_with(Instant::now);
        if behind_since.elapsed() >= ACCESS_POLL_GRACE {
            self.compared_version = version;
            self.is_due = true;
        }
    }

    /// Whether a role can read rows that it could not read at a source.
    fn is_exposed(&self) -> bool {
        self.access.exposure.as_ref().is_some_and(|exposure| exposure.shows_rows)
    }

    pub(super) fn is_waived(&self) -> bool {
        self.waived_until.is_some_and(|until| Instant::now() < until)
    }
}

async fn has_ordinary_roles(session: &mut Sessions) -> Result<bool, Failure> {
    for server in 0..session.count() {
        if Roles::read(&mut session.at(server).sql).await?.has_ordinary() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Follower {
    /// Lets rows be applied for some time although access cannot be read or restricted.
    pub(crate) fn waive_access(&self, duration: Duration) {
        self.guard.lock().waived_until = Instant::now().checked_add(duration);
        self.access_waived.notify_waiters();
    }

    /// Whether the replica may have ordinary roles to hide rows from. Roles that have not been read
    /// yet count as such.
    fn has_readers(&self) -> bool {
        let state = self.state.lock();
        state
            .role_readings
            .replica
            .iter()
            .any(|roles| roles.as_ref().is_none_or(|roles| roles.has_ordinary()))
    }

    /// Whether rows have to wait while access cannot be restricted.
    fn must_wait(&self) -> bool {
        self.has_readers() && !self.guard.lock().is_waived()
    }

    /// Describes the excess access, or else the denied access, that the last comparison has found.
    pub(super) fn access_problem(&self) -> Option<Problem> {
        if !self.has_readers() {
            return None;
        }
        let guard = self.guard.lock();
        let server = self.servers[guard.server].target.label();
        if let Some(exposure) = &guard.access.exposure {
            let message = format!(
                "a role has more access to {} than at a source, and untorn may not revoke it{}",
                exposure.object,
                if exposure.shows_rows { ", so newer rows wait" } else { "" }
            );
            let statements = &exposure.sql[..exposure.sql.len().min(STATEMENTS_MAX)];
            return Some(
                server.problem(Kind::AccessExceeded, message).with_sql(statements.join("\n")),
            );
        }

        let (object, cause) = guard.access.denied.first_key_value()?;
        let mut message = format!("access to {object} is denied, because {cause}");
        let count = guard.access.denied.len();
        if count > 1 {
            message += &format!(" (objects in all: {count})");
        }

        let remedy = "wait for the migration, or fix the differences that \
            `untorn verify --schema` lists; for a new owner or role, run `untorn init` again; \
            for a setting, you can also give it a value at the replica";
        Some(server.problem(Kind::AccessDenied, message).with_remedy(remedy))
    }

    /// Fails if the last comparison has found that rows must wait.
    pub(super) fn check_exposure(&self) -> Result<(), TabletError> {
        if !self.guard.lock().is_exposed() || !self.must_wait() {
            return Ok(());
        }
        self.access_problem().map_or(Ok(()), |problem| Err(TabletError::Indeterminate(problem)))
    }

    /// Returns schemas that are at least as new as every row that has arrived.
    async fn latest_schemas(&self) -> Result<Schemas, TabletError> {
        let latest = || self.machine().notes.latest();
        if let Some(catalogs) = latest() {
            return Ok(Schemas::read(catalogs));
        }
        // A reading that begins now has seen all rows at hand, whatever is announced meanwhile.
        let result = self.read_sources().await;
        match (latest(), result) {
            (Some(catalogs), _) => Ok(Schemas::read(catalogs)),
            (None, Err(problem)) if self.must_wait() => {
                let message = format!(
                    "rows wait, because privileges may have changed: {}",
                    problem.description()
                );
                Err(TabletError::Indeterminate(
                    self.first().target.label().problem(Kind::AccessExceeded, message),
                ))
            }
            // Either the reading has succeeded, or rows need not wait and the last reading will do.
            (None, _) => Ok(Schemas::read(self.machine().readings().clone())),
        }
    }

    /// Restricts access in a transaction that makes rows visible without their migration.
    pub(crate) async fn guard_rows(&self, session: &mut Sessions) -> Result<(), ReplicaError> {
        self.guard_with(session, None).await
    }

    /// Like [`Self::guard_rows`], for only the objects that copies have created or changed.
    pub(crate) async fn guard_copies(&self, session: &mut Sessions) -> Result<(), ReplicaError> {
        if self.guard.lock().suspects.is_empty() {
            return Ok(());
        }
        self.guard_with(session, Some(BTreeSet::new())).await
    }

    /// Restricts access to the suspects and to the objects in `names`. `None` stands for all
    /// objects that may have changed.
    async fn guard_with(
        &self,
        session: &mut Sessions,
        names: Option<BTreeSet<String>>,
    ) -> Result<(), ReplicaError> {
        // Query the roles instead of using the last reading, because the first role may just have
        // been created.
        if !has_ordinary_roles(session).await? {
            return Ok(());
        }
        let schemas = Schemas { names, ..self.latest_schemas().await? };
        self.migrate(session, &schemas, &Stage::Access).await?;
        Ok(self.check_exposure()?)
    }
}

/// Restricts access in transactions of its own, when no migration would do so before the next rows.
pub(crate) struct AccessGuard {
    follower: Option<Arc<Follower>>,
    connection: Arc<Connection>,
    migrator: Arc<Migrator>,
}

impl AccessGuard {
    pub(crate) fn new(
        shared: &Shared,
        connection: &Arc<Connection>,
        migrator: &Arc<Migrator>,
    ) -> Self {
        Self {
            follower: shared.follower.clone(),
            connection: Arc::clone(connection),
            migrator: Arc::clone(migrator),
        }
    }

    /// Restricts access after a poll, even if no rows arrive. If the server is busy or the attempt
    /// fails, the comparison stays due and runs before the next rows.
    pub(super) async fn guard_after_poll(&self, follower: &Follower, is_settled: bool) {
        let is_behind = !is_settled && follower.machine().notes.relies_on_polling();
        let version = follower.machine().version();
        follower.guard.lock().poll(version, is_behind);
        let is_due = follower.guard.lock().is_due;
        if is_due && let Ok(mut server) = self.connection.try_lock() {
            self.guard_if_due(&mut server).await.ok();
        }
    }

    /// Follows the roles once after a start, so that what was revoked while untorn was stopped
    /// takes effect before the backlog becomes visible.
    async fn start_guard(
        &self,
        follower: &Follower,
        server: &mut ServerState,
    ) -> Result<(), TabletError> {
        let mut session = self.connection.take_sessions(server).await?;
        let has_roles = has_ordinary_roles(&mut session).await;
        let has_roles = has_roles.map_err(|failure| session.tablet_error(&failure))?;
        server.session = Some(session);
        if has_roles {
            // A source that is down must not delay the others' rows.
            follower.read_catalogs(Freshness::Now).await.ok();
            follower.follow_roles().await.map_err(TabletError::Indeterminate)?;
            let is_polled = follower.machine().notes.relies_on_polling();
            follower.guard.lock().is_due |= is_polled;
        }
        follower.guard.lock().has_started = true;
        Ok(())
    }

    /// Restricts access in a transaction of its own, if polling has called for that or the last
    /// attempt has not been enough.
    pub(crate) async fn guard_if_due(&self, server: &mut ServerState) -> Result<(), TabletError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        // The transaction that makes the first rows visible compares anyway.
        if !server.progress.started {
            return Ok(());
        }
        if !follower.guard.lock().has_started {
            Box::pin(self.start_guard(follower, server)).await?;
        }

        // The transaction that ends a hold compares anyway.
        if server.is_held() {
            return Ok(());
        }
        let is_due = {
            let mut guard = follower.guard.lock();
            std::mem::take(&mut guard.is_due) || guard.is_exposed()
        };
        if !is_due || !follower.must_wait() {
            return Ok(());
        }

        // An announced change is compared at the end of its hold, so this need not wait for a
        // source.
        let schemas = Schemas::read(follower.machine().readings().clone());
        let restricted =
            Box::pin(self.migrator.migrate(follower, server, &schemas, &Stage::Access));
        if let Err(error) = restricted.await {
            follower.guard.lock().is_due = true;
            return Err(error);
        }
        follower.check_exposure()
    }
}
