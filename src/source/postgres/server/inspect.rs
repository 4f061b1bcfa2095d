//! Reads the state of a server and its slot, and checks whether a stream can be read from it.
//!
//! One call of `inspect` gathers the facts. The checks on its result need no further queries, and
//! serve slot creation, opening a stream, and `untorn check --connect`.

use super::managed::{self, ManagedService};
use crate::limits::{BLOCK_BYTES_MIN, FEEDBACK_INTERVAL};
use crate::postgres::error::transient;
use futures::future::join3;
use std::time::Duration;
use tokio_postgres::types::Type;
use untorn_api::source::SourceError;
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_core::problem::{Kind, Problem, Server};
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The oldest server version that can send prepared transactions to untorn.
pub const VERSION_MIN: i32 = 150_000;

/// The oldest server version that also supports logical decoding at `wal_level = replica`, once a
/// slot exists.
const REPLICA_IS_ENOUGH_FROM: i32 = 190_000;

/// The state of a server and its slot.
#[derive(Debug, Clone)]
pub struct ServerInfo {
    /// `server_version_num`.
    pub version: i32,
    /// Its `wal_level`.
    pub wal_level: String,
    /// The managed service that hosts the server, if any.
    pub service: Option<&'static ManagedService>,
    /// Whether it is a standby.
    pub is_standby: bool,
    /// Whether the publication exists.
    pub has_publication: bool,
    /// The WAL flush position. Zero on a standby.
    pub flushed: u64,
    /// How often to send a status update. At most a third of `wal_sender_timeout`.
    pub feedback_interval: Duration,
    /// Whether the slot sends only what the standbys in `synchronized_standby_slots` have received.
    /// A copy of the slot would not wait for them.
    pub waits_for_standbys: bool,
    /// The slot, if it exists.
    pub slot: Option<Slot>,
}

/// A slot that exists.
#[derive(Debug, Clone)]
pub struct Slot {
    /// Its output plugin; empty for a physical slot.
    pub plugin: String,
    /// The process that reads the slot or its copy.
    pub active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: String,
    /// Whether it decodes prepared transactions.
    pub two_phase: bool,
    /// The database that it decodes; empty for a physical slot.
    pub database: String,
    /// The position that its reader has confirmed. The server sends nothing before it.
    pub confirmed: u64,
    /// Why the slot was invalidated. Empty before PostgreSQL 17.
    pub invalidation_reason: String,
    /// Whether the slot was invalidated on a standby, as PostgreSQL 16 reports it.
    pub conflicting: bool,
    /// Whether any transaction was decoded from the slot, as far back as the server's statistics
    /// go.
    pub was_read: bool,
}

impl Slot {
    /// Whether the slot looks like one of untorn's. Patroni and others create theirs without
    /// two-phase decoding.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.plugin == "pgoutput" && self.two_phase
    }

    /// Returns why the slot was lost, and how to prevent that next time.
    #[must_use]
    pub fn loss_reason(&self) -> String {
        let why = match self.invalidation_reason.as_str() {
            "idle_timeout" => {
                "it was inactive for longer than idle_replication_slot_timeout; raise that setting"
            }
            "rows_removed" => {
                "catalog rows that it needs were removed while its server was a standby; \
                 set hot_standby_feedback = on on the standbys"
            }
            "wal_level_insufficient" => "wal_level was lowered temporarily; do not lower it",
            "" if self.conflicting => {
                "data that it needs was removed while its server was a standby; set \
                 hot_standby_feedback = on on the standbys, and do not lower wal_level"
            }
            "" | "wal_removed" => {
                "it retained more WAL than max_slot_wal_keep_size; raise that setting"
            }
            other => return format!("the server reports {other}"),
        };
        why.to_owned()
    }
}

/// Returns the SQL expression for the name of the temporary copy from which `stream::catch_up`
/// reads a slot. `slot` is an SQL expression too. While the copy exists, the slot counts as in use.
#[must_use]
pub fn copy_name(slot: &str) -> String {
    // Not md5, which a server in FIPS mode rejects.
    format!(
        "('untorn_behind_' || pg_catalog.to_hex(pg_catalog.hashtextextended({slot}::text, \
         0)))::name"
    )
}

/// Reads what a stream needs to know about a server.
pub async fn inspect(sql: &Sql, publication: &str, slot: &str) -> Result<ServerInfo, Failure> {
    let query = format!(
        "SELECT pg_catalog.current_setting('server_version_num'),
            pg_catalog.current_setting('wal_level'),
            CASE WHEN NOT pg_catalog.pg_is_in_recovery()
                THEN pg_catalog.pg_current_wal_flush_lsn() END,
            (SELECT setting FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'),
            (SELECT oid FROM pg_catalog.pg_publication WHERE pubname = {})",
        literal(publication)
    );
    let of_slot = include_str!("inspect_slot.sql").replace(":copy", &copy_name("$1"));

    // The three queries are pipelined to save round trips.
    let (settings, service, slots) = join3(
        sql.rows(&query),
        ManagedService::detect(sql),
        sql.query_typed(&of_slot, &[(&slot, Type::NAME)]),
    )
    .await;
    let row = settings?.pop().unwrap_or_default();
    let [Some(version), Some(wal_level), flushed, timeout, publication_id] = &row[..] else {
        return Err(Failure::connection("the server did not report its settings"));
    };
    let version = version.parse().unwrap_or_default();
    let service = service?;

    // A `wal_sender_timeout` of zero disables the timeout.
    let timeout = timeout
        .as_ref()
        .and_then(|text| text.parse().ok())
        .filter(|&timeout| timeout > 0)
        .map(Duration::from_millis);

    // The slot's query fails on an unsupported server, which lacks some columns. That error is
    // ignored, so that the caller can report the version instead.
    let found = if version < VERSION_MIN { None } else { slots?.pop() };
    let waits_for_standbys = found.as_ref().is_some_and(|row| row.get("waits_for_standbys"));
    let slot = found.map(|row| Slot {
        plugin: row.get("plugin"),
        active_pid: row.get("active_pid"),
        wal_status: row.get("wal_status"),
        two_phase: row.get("two_phase"),
        database: row.get("database"),
        confirmed: parse_lsn(row.get("confirmed")).unwrap_or_default(),
        invalidation_reason: row.get("invalidation_reason"),
        conflicting: row.get("conflicting"),
        was_read: row.get("was_read"),
    });

    Ok(ServerInfo {
        version,
        waits_for_standbys,
        wal_level: wal_level.clone(),
        service,
        is_standby: flushed.is_none(),
        has_publication: publication_id.is_some(),
        flushed: flushed.as_deref().and_then(parse_lsn).unwrap_or_default(),
        feedback_interval: timeout
            .map_or(FEEDBACK_INTERVAL, |timeout| FEEDBACK_INTERVAL.min(timeout / 3)),
        slot,
    })
}

impl ServerInfo {
    /// Whether enough WAL follows `after` to make reading in blocks worthwhile.
    #[must_use]
    pub fn is_far_ahead_of(&self, after: u64) -> bool {
        let confirmed = self.slot.as_ref().map_or(0, |slot| slot.confirmed);
        self.flushed.saturating_sub(after.max(confirmed)) >= BLOCK_BYTES_MIN
    }

    /// Whether reading a copy of the slot in blocks gives the same result as streaming the slot.
    #[must_use]
    pub fn supports_blocks(&self) -> bool {
        // Before these versions, advancing a slot without decoding allows catalog rows that it
        // still needs to be removed.
        let keeps_catalog = match self.version / 10_000 {
            15 => self.version >= 150_013,
            16 => self.version >= 160_009,
            17 => self.version >= 170_005,
            _ => true,
        };
        keeps_catalog && !self.waits_for_standbys
    }

    /// Returns the error message for a server that is older than [`VERSION_MIN`].
    #[must_use]
    pub fn unsupported_version(&self) -> String {
        format!(
            "server version {} is not supported; PostgreSQL 15 or newer is required",
            self.version
        )
    }

    /// Whether its WAL can be decoded.
    #[must_use]
    pub fn can_decode(&self) -> bool {
        self.wal_level == "logical"
            || self.wal_level == "replica" && self.version >= REPLICA_IS_ENOUGH_FROM
    }

    /// Checks that a stream can be read from this server at all.
    ///
    /// # Errors
    /// The first problem that must be fixed, with its remedy.
    pub fn check_usable(&self, server: &Server, publication: &str) -> Result<(), SourceError> {
        let error = |message: String| server.problem(Kind::SourceError, message);
        let problem = if self.version < VERSION_MIN {
            error(self.unsupported_version())
        } else if self.is_standby {
            error(STANDBY_MESSAGE.to_owned())
        } else if !self.can_decode() {
            let (hint, sql) = managed::how_to_set(self.service, "wal_level", "logical");
            let message = format!("wal_level is {}, not logical{hint}", self.wal_level);
            error(message).with_remedy("change it, and restart the server").with_sql(sql)
        } else if !self.has_publication {
            no_publication(server, publication)
        } else {
            return Ok(());
        };
        Err(SourceError::Stop(problem))
    }

    /// Checks that the slot still has everything after `after`.
    ///
    /// # Errors
    /// It does not. The error has the reason and a remedy.
    pub fn check_resumable(
        &self,
        server: &Server,
        name: &str,
        after: u64,
    ) -> Result<(), SourceError> {
        let lost = |message: String| server.problem(Kind::SlotLost, message);
        let problem = match &self.slot {
            None => lost(format!(
                "slot {name:?} no longer exists, and its unread changes are lost. {PATRONI_HINT}"
            )),
            Some(slot) if slot.wal_status == "lost" => lost(format!(
                "slot {name:?} is lost, along with its unread changes: {}",
                slot.loss_reason()
            )),
            Some(slot) if slot.plugin != "pgoutput" => {
                let message =
                    format!("slot {name:?} was not created by untorn (plugin {:?})", slot.plugin);
                server.problem(Kind::SlotForeign, message).with_remedy("choose another name")
            }
            Some(slot) if !slot.two_phase => lost(format!(
                "slot {name:?} was replaced by one without two-phase decoding, and the original's \
                 unread changes are lost. {PATRONI_HINT}"
            )),
            // The reader may be an earlier connection that has not exited yet, so this is retried.
            Some(Slot { active_pid: Some(pid), .. }) => {
                let message = format!("slot {name:?} is in use by process {pid}");
                return Err(transient(server, message));
            }
            Some(_) if self.flushed < after => server.problem(
                Kind::SourceRewound,
                format!(
                    "the server has flushed its WAL only up to {}, but {} was already read from \
                     it: it has lost transactions, or is a different server",
                    lsn(self.flushed),
                    lsn(after)
                ),
            ),
            // The server would silently start at the confirmed position, and leave a gap.
            Some(Slot { confirmed, .. }) if *confirmed > after => lost(format!(
                "slot {name:?} was confirmed up to {}, but this data directory has changes only \
                 up to {}. The directory is older than the slot, like a restored backup or a \
                 replica's standby that was behind (see replica.standby), and the server cannot \
                 resend the missing changes",
                lsn(*confirmed),
                lsn(after)
            ))
            .with_remedy("restore the newest data directory"),
            Some(_) => return Ok(()),
        };
        Err(SourceError::Stop(problem))
    }
}

/// The hint for a missing slot: Patroni drops slots that it does not know.
pub const PATRONI_HINT: &str = "If Patroni manages this server, it drops or replaces unknown \
                                slots: list this one in its ignore_slots or slots";

/// The error message for a server that is a standby.
pub const STANDBY_MESSAGE: &str = "the server is a standby; specify the primary in the URL, or \
    both: untorn reads from the one that accepts writes \
    (postgres://USER@PRIMARY,STANDBY/DATABASE)";

/// Returns the problem for a missing publication.
#[must_use]
pub fn no_publication(server: &Server, publication: &str) -> Problem {
    server
        .problem(Kind::PublicationMissing, format!("publication {publication:?} does not exist"))
        .with_remedy("recreate it with its previous definition, for example for all tables")
        .with_sql(format!("CREATE PUBLICATION {} FOR ALL TABLES;", quote(publication)))
}
