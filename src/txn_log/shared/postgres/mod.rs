//! The PostgreSQL engine: four tables in a dedicated schema.
//!
//! An append locks the head row within its statement (`FOR SHARE`), and a takeover updates that
//! row. An append therefore either commits before the takeover, or waits and then finds a different
//! manifest. Without the lock, it could compare against the old row and store an entry after the
//! next owner has read the log's end. Every statement runs in its own transaction.
//!
//! The only row of `head` has the manifest, which names the owner and the snapshot. `entry` has the
//! entries, `part` the pieces of snapshots and of large entries, and `heartbeat` one row per
//! daemon.

mod hazards;
mod session;

use super::connection::Connection;
use super::format::{Manifest, decode, encode, not_a_log};
use super::store::{LogStore, unavailable};
use crate::{Hazard, PostgresLogConfig, SharedConfig};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use session::{Arguments, Hosts, PRIVILEGES_REMEDY};
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use tokio_postgres::Row;
use tokio_postgres::types::FromSql;
use untorn_api::txn_log::{LogError, LogWatch, WatchState};
use untorn_core::record::LogPosition;
use untorn_pg_client::catalog_changes::{TRANSACTION, ignore_commit};
use untorn_pg_client::{Target, literal, quote, row_security};

/// Creates the tables. `epoch` and `owner` duplicate the manifest's fields in human-readable form.
/// Values live only for minutes, so compression is not worthwhile.
const TABLES: &str = r#"
    CREATE TABLE head (id int PRIMARY KEY CHECK (id = 1), epoch bigint NOT NULL,
                       owner text NOT NULL, manifest bytea NOT NULL);
    CREATE TABLE entry (position bigint PRIMARY KEY, value bytea NOT NULL);
    CREATE TABLE part (name text COLLATE "C" PRIMARY KEY, value bytea NOT NULL);
    CREATE UNLOGGED TABLE heartbeat (daemon text PRIMARY KEY, value bytea NOT NULL);
    ALTER TABLE entry ALTER value SET STORAGE EXTERNAL;
    ALTER TABLE part ALTER value SET STORAGE EXTERNAL"#;

/// Counts the log's tables in a schema. Returns no row if the schema does not exist.
const FIND_TABLES: &str = "
    SELECT has_schema_privilege(n.oid, 'USAGE') AS may_use_schema,
           (SELECT count(*) FROM pg_class
            WHERE relnamespace = n.oid
              AND relname IN ('head', 'entry', 'part', 'heartbeat')) AS table_count,
           EXISTS (SELECT FROM pg_class
                   WHERE relnamespace = n.oid AND relname IN ('entry', 'part')
                     AND NOT relrowsecurity) AS lacks_row_security
    FROM pg_namespace n WHERE nspname = $1";

/// Reads the manifest and the last position in one statement, and therefore from one snapshot.
const LOAD: &str = "
    SELECT (SELECT manifest FROM head WHERE id = 1) AS manifest,
           coalesce((SELECT max(position) FROM entry), 0) AS last_position";

/// Stores the value `$2` at position `$1`, if `$3` is the current manifest. The preceding entry
/// must exist or be the last trimmed one (`$4`), because the server may have lost it in a failover.
static APPEND: LazyLock<String> = LazyLock::new(|| {
    format!(
        "INSERT INTO entry SELECT $1::bigint, $2
         FROM (SELECT FROM head WHERE id = 1 AND manifest = $3 FOR SHARE) AS owned
         WHERE $1 - 1 = $4::bigint OR EXISTS (SELECT FROM entry WHERE position = $1 - 1)
         ON CONFLICT DO NOTHING RETURNING {TRANSACTION}"
    )
});

/// Returns the heartbeats, and the manifest in a row without a daemon.
const WATCH: &str = "SELECT value, daemon FROM heartbeat UNION ALL SELECT manifest, NULL FROM head";

/// Stores the heartbeat `$2` of the daemon `$1`. Returns it, and the other rows of [`WATCH`].
static BEAT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "WITH own AS (INSERT INTO heartbeat VALUES ($1, $2)
             ON CONFLICT (daemon) DO UPDATE SET value = $2 RETURNING value, daemon)
         SELECT value, daemon, {TRANSACTION} FROM (
             TABLE own UNION ALL SELECT * FROM ({WATCH}) AS stored WHERE daemon IS DISTINCT FROM $1
         ) AS watched"
    )
});

/// Returns the SQL that enables row security. It is needed because entries contain the keys of
/// replicated rows, and those of a staging journal contain whole rows.
fn hide_rows_sql() -> String {
    row_security::enable_sql(&["entry", "part"])
}

pub(super) struct PostgresStore {
    connection: Connection<Hosts>,
    schema: String,
    has_several_hosts: bool,
    /// Whether the sources retain what an asynchronous standby of this server lacks.
    survives_failover: bool,
    /// Whether the tables are known to exist. After a failed request they are looked up again.
    has_tables: bool,
    /// Whether the tables were found without row security, as version 0.2.0 created them.
    lacks_row_security: bool,
    /// Whether the last conditional write was not confirmed. One of its attempts may then be
    /// visible on the primary before the synchronous standby has it.
    is_in_doubt: bool,
}

impl PostgresStore {
    pub(super) fn new(log: &PostgresLogConfig, config: &SharedConfig) -> Result<Self, LogError> {
        let target = Target::parse("log", log.url.expose(), log.password_file.clone());
        let target = target.map_err(|message| LogError::Unusable(format!("log.url: {message}")))?;
        let targets = Vec::from_iter(target.each_host());
        let schema = log.schema.clone();
        let has_several_hosts = targets.len() > 1;
        let hosts = Hosts { targets, schema: schema.clone(), observed: config.observed.clone() };
        let connection = Connection::new(hosts, config);
        Ok(Self {
            connection,
            schema,
            has_several_hosts,
            survives_failover: config.observed.survives_failover(),
            has_tables: false,
            lacks_row_security: false,
            is_in_doubt: false,
        })
    }

    async fn query(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, LogError> {
        let result = self
            .connection
            .request(parameters, |session, parameters| session.query(text, parameters).boxed())
            .await;
        if result.is_err() {
            self.has_tables = false;
        }
        result
    }

    /// Runs a conditional write, and returns whether it took effect. The statement must return a
    /// row only in that case.
    async fn write(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<bool, LogError> {
        // The flag is set first, so that it stays set if the request fails or is cancelled.
        self.is_in_doubt = true;
        let result = self
            .connection
            .request(parameters, |session, parameters| session.write(text, parameters).boxed())
            .await;
        if result.is_err() {
            self.has_tables = false;
        }
        let rows = result?;
        if let Some(row) = rows.first() {
            ignore_commit(row);
        }
        let took_effect = !rows.is_empty();

        // A rejected write stays in doubt, because its own earlier attempt may have caused the
        // rejection.
        self.is_in_doubt = !took_effect;
        Ok(took_effect)
    }

    async fn query_row(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Row, LogError> {
        self.query(text, parameters).await?.pop().ok_or_else(not_a_log)
    }

    /// Returns whether the log's tables exist. Fails if only some of them do.
    async fn has_tables(&mut self) -> Result<bool, LogError> {
        if self.has_tables {
            return Ok(true);
        }

        let schema = self.schema.clone();
        let rows = self.query(FIND_TABLES, &[&schema]).await?;
        let Some(row) = rows.first() else { return Ok(false) };
        if !column::<bool>(row, "may_use_schema")? {
            return Err(unavailable(format!(
                "permission denied for the schema; {PRIVILEGES_REMEDY}"
            )));
        }
        // The four tables are created in one transaction, so a log has all of them.
        self.has_tables = match column::<i64>(row, "table_count")? {
            0 => false,
            4 => true,
            _ => return Err(not_a_log()),
        };
        self.lacks_row_security = column(row, "lacks_row_security")?;
        Ok(self.has_tables)
    }

    /// Enables row security. A backup's lock must not delay a takeover, so locked tables are left to
    /// the next takeover.
    async fn hide_rows(&mut self) -> Result<(), LogError> {
        let block =
            format!("BEGIN {}; EXCEPTION WHEN lock_not_available THEN NULL; END", hide_rows_sql());
        let script = format!("SET LOCAL lock_timeout = '200ms'; DO {}", literal(&block));
        self.connection.request(&script, |session, script| session.run_script(script).boxed()).await
    }

    /// Creates the schema and the tables, unless they exist.
    async fn create_tables(&mut self) -> Result<(), LogError> {
        if self.has_tables().await? {
            return Ok(());
        }
        // IF NOT EXISTS would require the privilege to create schemas even when this one exists.
        let schema = self.schema.clone();
        let exists = !self.query(FIND_TABLES, &[&schema]).await?.is_empty();
        let create =
            if exists { String::new() } else { format!("CREATE SCHEMA {};", quote(&schema)) };
        let script = format!("SET LOCAL lock_timeout = 0; {create} {TABLES}; {}", hide_rows_sql());
        let created = self
            .connection
            .request(&script, |session, script| session.run_script(script).boxed())
            .await;
        // Another daemon may have created the tables first.
        if self.has_tables().await? { Ok(()) } else { created }
    }
}

#[async_trait]
impl LogStore for PostgresStore {
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError> {
        if !self.has_tables().await? {
            return Ok((None, LogPosition(0)));
        }
        let row = self.query_row(LOAD, &[]).await?;

        // The caller may conclude from this result that its write succeeded. What was just read
        // must therefore reach the standby first, or a failover could lose an acknowledged entry.
        if self.is_in_doubt {
            // The flag stays set, because an abandoned attempt may still arrive later.
            let request =
                self.connection.request(&(), |session, ()| session.await_standby().boxed());
            request.await.inspect_err(|_| self.has_tables = false)?;
        }
        let manifest = column::<Option<&[u8]>>(&row, "manifest")?.map(decode).transpose()?;
        let last: i64 = column(&row, "last_position")?;
        Ok((manifest, LogPosition(last.cast_unsigned())))
    }

    async fn swap(&mut self, old: &Manifest, new: &Manifest) -> Result<bool, LogError> {
        let epoch = new.epoch.0.cast_signed();
        let before = encode(old)?;
        let after = encode(new)?;

        // If two daemons create the log at once, the primary key lets only one of them insert the
        // head.
        if old.is_empty() {
            self.create_tables().await?;
            let insert =
                "INSERT INTO head VALUES (1, $1, $2, $3) ON CONFLICT DO NOTHING RETURNING true";
            self.write(insert, &[&epoch, &new.owner, &&after[..]]).await
        } else {
            if new.epoch != old.epoch && self.lacks_row_security {
                self.hide_rows().await?;
            }
            let update = "UPDATE head SET epoch = $1, owner = $2, manifest = $3 \
                          WHERE id = 1 AND manifest = $4 RETURNING true";
            self.write(update, &[&epoch, &new.owner, &&after[..], &&before[..]]).await
        }
    }

    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError> {
        let position = position.0.cast_signed();
        let trimmed = manifest.trimmed.0.cast_signed();
        let owned = encode(manifest)?;
        self.write(&APPEND, &[&position, &&value[..], &&owned[..], &trimmed]).await
    }

    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError> {
        let select = "SELECT value FROM entry WHERE position BETWEEN $1 AND $2 ORDER BY position";
        let rows = self
            .query(select, &[&positions.start().cast_signed(), &positions.end().cast_signed()])
            .await?;
        rows.iter().map(value).collect()
    }

    async fn put_part(&mut self, name: &str, bytes: Bytes) -> Result<(), LogError> {
        // A restore stores its snapshot's parts before the first manifest, so the tables may be
        // missing.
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

    async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        self.find_hazards().await
    }

    fn repeats(&self) -> u64 {
        self.connection.repeats
    }
}

#[async_trait]
impl LogWatch for PostgresStore {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        if !self.has_tables().await? {
            return Ok(WatchState::default());
        }
        watch_state(&self.query(WATCH, &[]).await?)
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        self.beat(daemon, heartbeat).await.map(drop)
    }

    async fn beat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<WatchState, LogError> {
        self.create_tables().await?;
        let rows = self.query(&BEAT, &[&daemon, &&heartbeat[..]]).await?;
        if let Some(row) = rows.first() {
            ignore_commit(row);
        }
        watch_state(&rows)
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        if self.has_tables().await? {
            self.query("DELETE FROM heartbeat WHERE daemon = $1", &[&daemon]).await?;
        }
        Ok(())
    }
}

/// Reads the rows of [`WATCH`].
fn watch_state(rows: &[Row]) -> Result<WatchState, LogError> {
    let mut state = WatchState::default();
    for row in rows {
        match column(row, "daemon")? {
            Some(daemon) => {
                state.heartbeats.insert(daemon, value(row)?);
            }
            None => state.owner = Some(decode::<Manifest>(&value(row)?)?.into_owner()),
        }
    }
    Ok(state)
}

/// Reads a column. An unexpected type means that the tables belong to something other than a log.
fn column<'a, T: FromSql<'a>>(row: &'a Row, name: &str) -> Result<T, LogError> {
    row.try_get(name).map_err(|_| not_a_log())
}

fn value(row: &Row) -> Result<Bytes, LogError> {
    column(row, "value").map(Bytes::copy_from_slice)
}
