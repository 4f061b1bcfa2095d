//! Polls a server's catalog for changes.
//!
//! Computing the fingerprints reads every catalog row, which takes about 80 ms with 3,000 tables.
//! So all readers of a server share one [`Watcher`]. Whoever polls makes an [`Observation`], and
//! the others describe their objects again only if that differs from what they have.

use super::{FINGERPRINTS, Fingerprints, HAS_RELIABLE_NOTES, ROLES_FINGERPRINT, WAL};
use crate::pipelined::try_join;
use crate::{Failure, Sql, literal};
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;

static WITH_ROLES: LazyLock<String> = LazyLock::new(|| query(ROLES_FINGERPRINT));
static WITHOUT_ROLES: LazyLock<String> = LazyLock::new(|| query("NULL::text"));

/// Builds the query for an observation. `roles` is the SQL that computes the roles' fingerprint.
fn query(roles: &str) -> String {
    format!(
        include_str!("observe.sql"),
        activity = WAL,
        has_notes = HAS_RELIABLE_NOTES,
        roles = roles,
        fingerprints =
            FINGERPRINTS.replace("$1", "pg_catalog.current_setting('untorn.known_total')::int8"),
    )
}

/// A server's catalog in one snapshot.
pub struct Observation {
    /// The snapshot was taken after this time.
    pub began_at: Instant,
    /// See [`WAL`].
    pub activity: String,
    pub snapshot: XidSnapshot,
    /// Every transaction that the snapshot sees ends at or before this position.
    pub wal_end: u64,
    /// See [`HAS_RELIABLE_NOTES`].
    pub has_notes: bool,
    /// A fingerprint of the roles, if the watcher [includes them](Watcher::include_roles).
    pub roles: Option<String>,
    pub fingerprints: Fingerprints,
    /// Identifies the server and the transactions that had ended. While this value is unchanged,
    /// the next observation does not compute the fingerprints.
    commits: String,
}

/// The latest observation of a server's catalog, which clones share.
///
/// All watchers compare as equal, so that a watcher does not affect the comparison of the
/// configurations that contain it.
#[derive(Clone, Default)]
pub struct Watcher(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    last: Option<Arc<Observation>>,
    /// When the last observation was made, or found to be still valid.
    confirmed_at: Option<Instant>,
    includes_roles: bool,
}

impl PartialEq for Watcher {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Watcher {}

impl fmt::Debug for Watcher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Watcher")
    }
}

impl Watcher {
    /// Makes later observations cover the roles. This is optional, because it reads catalogs on
    /// which an administrator may have revoked access.
    pub fn include_roles(&self) {
        self.0.lock().includes_roles = true;
    }

    /// Begins a transaction and observes the catalog in its snapshot, in one round trip. The caller
    /// describes the changed objects in that transaction, and ends it.
    pub async fn begin(&self, sql: &Sql) -> Result<Arc<Observation>, Failure> {
        let began_at = Instant::now();
        let last = self.0.lock().last.clone();
        let query = if self.0.lock().includes_roles { &WITH_ROLES } else { &WITHOUT_ROLES };
        let known = last.as_ref().map(|last| last.fingerprints.clone()).unwrap_or_default();

        // The known values are passed as settings. With parameters, the server would plan the query
        // again for each of its first five executions.
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ;
             SET LOCAL untorn.known_total = '{}'; SET LOCAL untorn.known_commits = {}",
            known.total().unwrap_or(i64::MIN),
            literal(last.as_ref().map_or("", |last| &last.commits)),
        );
        let result = try_join(sql.shared_text(&begin), sql.query_cached(query, &[])).await;
        let (_, rows) = result.inspect_err(|failure| {
            // Stop observing the roles, so that readers who do not need them can continue. The
            // others then read the roles themselves.
            if failure.code == SqlState::INSUFFICIENT_PRIVILEGE.code() {
                self.0.lock().includes_roles = false;
            }
        })?;

        let invalid =
            || Failure::connection("the server did not report its snapshot and WAL position");
        let row = rows.first().ok_or_else(invalid)?;
        let observation = Arc::new(Observation {
            began_at,
            activity: row.try_get("activity")?,
            snapshot: XidSnapshot::parse(row.try_get("snapshot")?).ok_or_else(invalid)?,
            wal_end: parse_lsn(row.try_get("wal_end")?).ok_or_else(invalid)?,
            has_notes: row.try_get("has_notes")?,
            roles: row.try_get("roles")?,
            fingerprints: Fingerprints::from_row(row)?.unwrap_or(known),
            commits: row.try_get("commits")?,
        });

        let mut state = self.0.lock();
        // Another reader may have made a later observation meanwhile.
        if state.last.as_ref().is_none_or(|last| last.began_at <= began_at) {
            state.last = Some(Arc::clone(&observation));
            state.confirmed_at = Some(Instant::now());
        }
        Ok(observation)
    }

    /// Marks the last observation as still valid if it matches `activity`, which is a current
    /// result of [`WAL`].
    pub fn confirm(&self, activity: &str) {
        let mut state = self.0.lock();
        if state.last.as_ref().is_some_and(|last| last.activity == activity) {
            state.confirmed_at = Some(Instant::now());
        }
    }

    /// Returns the last observation, if it was made or confirmed at most `age` ago.
    #[must_use]
    pub fn recent(&self, age: Duration) -> Option<Arc<Observation>> {
        let state = self.0.lock();
        if state.confirmed_at?.elapsed() > age {
            return None;
        }
        state.last.clone()
    }
}
