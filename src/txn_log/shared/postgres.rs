//! The PostgreSQL engine: four tables in a dedicated schema.
//!
//! An append locks the head row within its statement (`FOR SHARE`), and a takeover updates that
//! row. An append therefore either commits before the takeover, or waits and then finds a different
//! manifest. Without the lock, it could compare against the old row and store an entry after the
//! next owner has read the log's end. Every statement runs in its own transaction.

use super::format::{Manifest, decode, encode, not_a_log};
use super::store::{CHECK_ADDRESS, LogStore, unavailable, with_timeout};
use crate::PostgresLogConfig;
use crate::limits::{LOG_LOCK_MS, LOG_RACE_ATTEMPTS, LOG_REQUEST_MS};
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::RangeInclusive;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, ToSql};
use tokio_postgres::{Row, Statement};
use untorn_api::txn_log::{LogError, LogWatch, WatchState};
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// `epoch` and `owner` duplicate the manifest's fields in human-readable form. Values live only for
/// minutes, so compression is not worthwhile.
const TABLES: &str = r#"
    CREATE TABLE head (id int PRIMARY KEY CHECK (id = 1), epoch bigint NOT NULL, owner text NOT NULL, manifest bytea NOT NULL);
    CREATE TABLE entry (position bigint PRIMARY KEY, value bytea NOT NULL);
    CREATE TABLE part (name text COLLATE "C" PRIMARY KEY, value bytea NOT NULL);
    CREATE UNLOGGED TABLE heartbeat (daemon text PRIMARY KEY, value bytea NOT NULL);
    ALTER TABLE entry ALTER value SET STORAGE EXTERNAL;
    ALTER TABLE part ALTER value SET STORAGE EXTERNAL"#;

/// Returns no row if the schema does not exist.
const FIND_TABLES: &str = "
    SELECT has_schema_privilege(n.oid, 'USAGE'),
           (SELECT count(*) FROM pg_class WHERE relnamespace = n.oid AND relname IN ('head', 'entry', 'part', 'heartbeat'))
    FROM pg_namespace n WHERE nspname = $1";

/// Requires the preceding entry to exist, because the server may have lost it in a failover.
const APPEND: &str = "
    INSERT INTO entry SELECT $1::bigint, $2 FROM (SELECT FROM head WHERE id = 1 AND manifest = $3 FOR SHARE) AS owned
    WHERE $1 - 1 = $4::bigint OR EXISTS (SELECT FROM entry WHERE position = $1 - 1)
    ON CONFLICT DO NOTHING RETURNING true";

/// Terminates stalled sessions. A statement keeps its locks until the last bytes of its request
/// arrive, which never happens if the owner is disconnected.
const TERMINATE_STALLED: &str = "
    SELECT pg_terminate_backend(pid) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
    WHERE l.relation = ANY ('{head,entry,part,heartbeat}'::regclass[]) AND l.mode <> 'AccessShareLock'
      AND a.datname = current_database() AND a.application_name = 'untorn' AND a.wait_event_type = 'Client'";

const FORCE_DURABLE_COMMIT: &str = "
    SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') IN ('off', 'local')";

const PRIVILEGES_REMEDY: &str =
    "make the user the owner of the schema: CREATE SCHEMA … AUTHORIZATION …";

type Arguments<'a> = &'a [&'a (dyn ToSql + Sync)];

pub(super) struct PostgresStore {
    target: Target,
    schema: String,
    /// Taken out for each request, so a failed or cancelled request drops the session.
    session: Option<LogSession>,
    has_tables: bool,
}

struct LogSession {
    sql: Sql,
    prepared: BTreeMap<&'static str, Statement>,
}

impl LogSession {
    /// Runs a statement. On a lock timeout, terminates other sessions of this log that are stalled
    /// with locks, and retries.
    async fn query_evicting_stalled(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, Failure> {
        for _ in 1..LOG_RACE_ATTEMPTS {
            match self.query(text, parameters).await {
                Err(failure) if failure.code == SqlState::LOCK_NOT_AVAILABLE.code() => {
                    self.query(TERMINATE_STALLED, &[]).await?
                }
                result => return result,
            };
        }
        self.query(text, parameters).await
    }

    async fn query(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, Failure> {
        let statement = match self.prepared.entry(text) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(new) => new.insert(self.sql.prepare(text).await?),
        };
        self.sql.query(statement, parameters).await
    }
}

impl PostgresStore {
    pub(super) fn new(config: &PostgresLogConfig) -> Result<Self, LogError> {
        let target = Target::parse("log", config.url.expose(), config.password_file.clone());
        let target = target.map_err(|message| LogError::Unusable(format!("log.url: {message}")))?;
        Ok(Self { target, schema: config.schema.clone(), session: None, has_tables: false })
    }

    async fn session(&mut self) -> Result<LogSession, LogError> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let (path, lock, statement) =
            (quote(&self.schema), LOG_LOCK_MS.to_string(), LOG_REQUEST_MS.to_string());
        let settings = [
            ("search_path", path.as_str()),
            ("lock_timeout", &lock),
            ("statement_timeout", &statement),
            // A plan created for a freshly trimmed table must also suit a full one.
            ("enable_seqscan", "off"),
            ("jit", "off"),
        ];
        let mut sql =
            with_timeout(Box::pin(self.target.sql_with(&settings))).await?.map_err(to_log_error)?;
        with_timeout(sql.text(FORCE_DURABLE_COMMIT)).await?.map_err(to_log_error)?;
        // A standby lags, so the log would appear to have gone backward.
        if with_timeout(sql.text("SELECT 1 WHERE pg_is_in_recovery()"))
            .await?
            .map_err(to_log_error)?
            .is_some()
        {
            return Err(unavailable(
                "the server is a standby; specify the primary, or all servers, in log.url",
            ));
        }
        Ok(LogSession { sql, prepared: BTreeMap::new() })
    }

    async fn query(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, LogError> {
        let mut session = self.session().await?;
        let result = with_timeout(session.query_evicting_stalled(text, parameters)).await?;
        self.session = result.is_ok().then_some(session);
        self.has_tables &= result.is_ok();
        result.map_err(to_log_error)
    }

    async fn has_tables(&mut self) -> Result<bool, LogError> {
        let schema = self.schema.clone();
        if !self.has_tables
            && let Some(row) = self.query(FIND_TABLES, &[&schema]).await?.first()
        {
            match (column::<bool>(row, 0)?, column::<i64>(row, 1)?) {
                (false, _) => {
                    return Err(unavailable(format!(
                        "permission denied for the schema; {PRIVILEGES_REMEDY}"
                    )));
                }
                (_, 0) => {}
                (_, 4) => self.has_tables = true,
                _ => return Err(not_a_log()),
            }
        }
        Ok(self.has_tables)
    }

    async fn create_tables(&mut self) -> Result<(), LogError> {
        if self.has_tables().await? {
            return Ok(());
        }
        // IF NOT EXISTS would require the privilege to create schemas even when this one exists.
        let schema = self.schema.clone();
        let exists = !self.query(FIND_TABLES, &[&schema]).await?.is_empty();
        let create =
            if exists { String::new() } else { format!("CREATE SCHEMA {};", quote(&schema)) };
        let script = format!("SET LOCAL lock_timeout = 0; {create} {TABLES}");
        let mut session = self.session().await?;
        let created = with_timeout(session.sql.text(&script)).await?;
        // Another daemon may have created the tables first.
        if self.has_tables().await? { Ok(()) } else { created.map(drop).map_err(to_log_error) }
    }
}

#[async_trait]
impl LogStore for PostgresStore {
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError> {
        if !self.has_tables().await? {
            return Ok((None, LogPosition(0)));
        }
        let load = "SELECT (SELECT manifest FROM head WHERE id = 1), \
                    coalesce((SELECT max(position) FROM entry), 0)";
        let row = self.query(load, &[]).await?.pop().ok_or_else(not_a_log)?;
        let manifest = column::<Option<&[u8]>>(&row, 0)?.map(decode).transpose()?;
        Ok((manifest, LogPosition(column::<i64>(&row, 1)?.cast_unsigned())))
    }

    async fn swap(&mut self, old: &Manifest, new: &Manifest) -> Result<bool, LogError> {
        let (epoch, before, after) = (new.epoch.0.cast_signed(), encode(old)?, encode(new)?);
        let rows = if old.is_empty() {
            self.create_tables().await?;
            let insert =
                "INSERT INTO head VALUES (1, $1, $2, $3) ON CONFLICT DO NOTHING RETURNING true";
            self.query(insert, &[&epoch, &new.owner, &&after[..]]).await?
        } else {
            let update = "UPDATE head SET epoch = $1, owner = $2, manifest = $3 \
                          WHERE id = 1 AND manifest = $4 RETURNING true";
            self.query(update, &[&epoch, &new.owner, &&after[..], &&before[..]]).await?
        };
        Ok(!rows.is_empty())
    }

    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError> {
        let (position, trimmed, owned) =
            (position.0.cast_signed(), manifest.trimmed.0.cast_signed(), encode(manifest)?);
        Ok(!self.query(APPEND, &[&position, &&value[..], &&owned[..], &trimmed]).await?.is_empty())
    }

    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError> {
        let select = "SELECT value FROM entry WHERE position BETWEEN $1 AND $2 ORDER BY position";
        let rows = self
            .query(select, &[&positions.start().cast_signed(), &positions.end().cast_signed()])
            .await?;
        rows.iter().map(value).collect()
    }

    async fn put_part(&mut self, name: &str, bytes: Bytes) -> Result<(), LogError> {
        self.create_tables().await?;
        self.query("INSERT INTO part VALUES ($1, $2) ON CONFLICT DO NOTHING", &[&name, &&bytes[..]])
            .await
            .map(drop)
    }

    async fn part(&mut self, name: &str) -> Result<Option<Bytes>, LogError> {
        self.query("SELECT value FROM part WHERE name = $1", &[&name])
            .await?
            .first()
            .map(value)
            .transpose()
    }

    async fn sweep(&mut self, manifest: &Manifest) -> Result<(), LogError> {
        self.query("DELETE FROM entry WHERE position <= $1", &[&manifest.trimmed.0.cast_signed()])
            .await?;
        for names in manifest.obsolete_parts() {
            self.query(
                "DELETE FROM part WHERE name >= $1 AND name < $2",
                &[&names.start, &names.end],
            )
            .await?;
        }
        // Autovacuum runs at most once a minute, so without this the tables would grow to a
        // minute's worth of appends.
        self.query("VACUUM (SKIP_LOCKED, TRUNCATE false) entry, part", &[]).await.map(drop)
    }
}

#[async_trait]
impl LogWatch for PostgresStore {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        let mut state = WatchState::default();
        if self.has_tables().await? {
            let both =
                "SELECT value, daemon FROM heartbeat UNION ALL SELECT manifest, NULL FROM head";
            for row in self.query(both, &[]).await? {
                match column(&row, 1)? {
                    Some(daemon) => drop(state.heartbeats.insert(daemon, value(&row)?)),
                    None => state.owner = Some(decode::<Manifest>(&value(&row)?)?.into_owner()),
                }
            }
        }
        Ok(state)
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        self.create_tables().await?;
        let upsert =
            "INSERT INTO heartbeat VALUES ($1, $2) ON CONFLICT (daemon) DO UPDATE SET value = $2";
        self.query(upsert, &[&daemon, &&heartbeat[..]]).await.map(drop)
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        if self.has_tables().await? {
            self.query("DELETE FROM heartbeat WHERE daemon = $1", &[&daemon]).await?;
        }
        Ok(())
    }
}

fn column<'a, T: FromSql<'a>>(row: &'a Row, index: usize) -> Result<T, LogError> {
    row.try_get(index).map_err(|_| not_a_log())
}

fn value(row: &Row) -> Result<Bytes, LogError> {
    column(row, 0).map(Bytes::copy_from_slice)
}

fn to_log_error(Failure { code, message, .. }: Failure) -> LogError {
    let remedy = match SqlState::from_code(&code) {
        _ if code.is_empty() => CHECK_ADDRESS,
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION | SqlState::INVALID_PASSWORD => {
            "check the user in log.url, log.password_file and the server's pg_hba.conf"
        }
        SqlState::INVALID_CATALOG_NAME => "create the database, or specify another in log.url",
        SqlState::INSUFFICIENT_PRIVILEGE => PRIVILEGES_REMEDY,
        SqlState::DISK_FULL => "free some space on the server",
        SqlState::READ_ONLY_SQL_TRANSACTION => "make the database writable",
        SqlState::LOCK_NOT_AVAILABLE => {
            "end the transaction that locks the log's tables (see pg_locks)"
        }
        SqlState::UNDEFINED_COLUMN => return not_a_log(),
        _ => return unavailable(message),
    };
    unavailable(format!("{message}; {remedy}"))
}
