//! Implements the trait `Wal`, which cuts, promotions and switchovers use.
//!
//! A *point* is the position of an empty logical message that untorn writes into the WAL. A backup
//! can be recovered to a point once the WAL file that contains it has been archived.

use super::PostgresSource;
use super::server::failover::ServerIdentity;
use crate::limits::{ARCHIVE_POLL_INTERVAL, ARCHIVE_SWITCH_AGAIN};
use crate::postgres::error::{fatal, transient};
use async_trait::async_trait;
use tokio::time::{Instant, sleep};
use tokio_postgres::Row;
use untorn_api::promotion::{SequenceValue, UnsentData};
use untorn_api::source::SourceError;
use untorn_api::source::wal::{Wal, WalPoint};
use untorn_capture::triggers::{ADMINISTRATORS, PREFIX};
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_pg_client::lock_guard::NAME_PREFIX;
use untorn_pg_client::settings::SWITCHOVER_NAME;
use untorn_pg_client::{Failure, Sql, citus_version, quote};

/// Writes an empty message, which its commit flushes. An unresponsive standby must not block it.
pub(super) const EMIT_MESSAGE: &str = "BEGIN; SET LOCAL synchronous_commit = local;
    SELECT pg_catalog.pg_logical_emit_message(true, 'untorn', ''); COMMIT";
/// An SQL expression for whether the user may switch to a new WAL file.
const MAY_SWITCH: &str =
    "pg_catalog.has_function_privilege('pg_catalog.pg_switch_wal()', 'EXECUTE')";

async fn unsent_data(sql: &Sql) -> Result<Vec<Row>, Failure> {
    let mut query = include_str!("unsent_data.sql").to_owned();
    if citus_version(sql).await?.is_some() {
        query += include_str!("unsent_on_citus.sql");
    }
    sql.query_cached(&query, &[]).await
}

#[async_trait]
impl Wal for PostgresSource {
    async fn write_point(&self) -> Result<WalPoint, SourceError> {
        let point = self.query_followed(async |sql| write_point(sql).await).await?;
        self.positions().request(point.position);
        Ok(point)
    }

    async fn flush(&self) -> Result<u64, SourceError> {
        let end = self.query_followed(async |sql| flush(sql).await).await?;
        self.positions().request(end);
        Ok(end)
    }

    async fn sequences(&self) -> Result<Vec<SequenceValue>, SourceError> {
        self.read_sequences().await
    }

    async fn unsent(&self) -> Result<UnsentData, SourceError> {
        let rows = self.query_followed(async |sql| unsent_data(sql).await).await?;
        let mut unlogged_tables = Vec::new();
        for row in &rows {
            let schemas: Vec<&str> = row.get("schemas");
            let tables: Vec<&str> = row.get("tables");
            for (schema, table) in schemas.into_iter().zip(tables) {
                unlogged_tables.extend(self.options.tables.name_of(schema, table));
            }
        }
        Ok(UnsentData {
            server: self.target.name().to_owned(),
            unlogged_tables,
            has_large_objects: rows.iter().any(|row| row.get("has_large_objects")),
        })
    }

    async fn unpublished(&self) -> Result<Vec<String>, SourceError> {
        let query = include_str!("unpublished_data.sql");
        let rows = self
            .query_followed(async |sql| sql.query(query, &[&self.options.publication]).await)
            .await?;
        let mut found: Vec<String> = rows.iter().map(|row| row.get("description")).collect();
        let rules = &self.options.tables;
        if !rules.include.is_empty() || !rules.exclude.is_empty() {
            found.push("the tables that source.include or source.exclude omits".to_owned());
        }
        Ok(found)
    }

    async fn other_clients(&self) -> Result<Vec<String>, SourceError> {
        self.query_followed(async |sql| other_clients(sql, self.target.user()).await).await
    }

    async fn check_archiving(&self) -> Result<(), SourceError> {
        let query = format!(
            "SELECT pg_catalog.current_setting('archive_mode') <> 'off' AS is_archiving,
                pg_catalog.current_setting('archive_timeout') <> '0' OR {MAY_SWITCH} AS can_switch"
        );
        let rows = self.query_followed(async |sql| sql.query(query.as_str(), &[]).await).await?;
        let message = match rows.first().map(|row| (row.get("is_archiving"), row.get("can_switch")))
        {
            Some((false, _)) => {
                "archive_mode is off, so a backup cannot be recovered to a cut. Set archive_mode \
                 and archive_command; or use --no-archive-wait if another program, such as \
                 pg_receivewal, archives the WAL"
                    .to_owned()
            }
            Some((_, false)) => format!(
                "the user lacks the privilege to switch WAL files, so an idle server would never \
                 archive the cut. Set archive_timeout, or run in that database:\nGRANT EXECUTE ON \
                 FUNCTION pg_catalog.pg_switch_wal() TO {};",
                quote(self.target.user())
            ),
            _ => return Ok(()),
        };
        Err(fatal(&self.target.label(), message))
    }

    async fn wait_for_archive(
        &self,
        point: &WalPoint,
        deadline: Instant,
    ) -> Result<(), SourceError> {
        let failed = |what: String| transient(&self.target.label(), what);
        let mut switched: Option<Instant> = None;
        loop {
            let ArchiverStatus { needed, last, failing } =
                self.query_followed(async |sql| archiver_status(sql, point.position).await).await?;

            // A WAL file's name begins with its timeline, in eight hexadecimal digits.
            if !needed.starts_with(&format!("{:08X}", point.timeline)) {
                return Err(failed(
                    "a standby took over while the cut was taken; run the command again".into(),
                ));
            }

            // Segments are archived in name order. A backup label or timeline history file hides
            // which segment was archived last.
            let is_segment = last.len() == needed.len();
            if is_segment && last >= needed {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let cause = failing.map_or_else(
                    || "check archive_command, or raise --timeout".to_owned(),
                    |file| format!("archiving {file} failed; see the server's log"),
                );
                return Err(failed(format!("WAL file {needed} was not archived in time; {cause}")));
            }

            // Only complete files are archived, so switch to a new one. Switch again if the last
            // segment stays hidden, to make the archiver report another.
            let is_hidden = !is_segment && !last.is_empty() && failing.is_none();
            if switched.is_none_or(|at| is_hidden && at.elapsed() > ARCHIVE_SWITCH_AGAIN) {
                self.query_followed(async |sql| switch(sql).await).await?;
                switched = Some(Instant::now());
            }
            sleep(ARCHIVE_POLL_INTERVAL).await;
        }
    }
}

/// Returns the roles of the database's clients other than untorn.
async fn other_clients(sql: &mut Sql, role: &str) -> Result<Vec<String>, Failure> {
    let schema = format!("{PREFIX}{role}");
    // Use the helper function only if an administrator owns its schema. Anybody else's function
    // could run code in this session.
    let is_installed = format!(
        "SELECT FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
         WHERE proname = 'backend_type' AND nspname = $1 AND nspowner IN ({ADMINISTRATORS})"
    );
    let backend_type = if sql.query_cached(&is_installed, &[&schema]).await?.is_empty() {
        "backend_type".to_owned()
    } else {
        format!("{}.backend_type(pid)", quote(&schema))
    };
    let query = include_str!("clients.sql").replace(":backend_type", &backend_type);
    let rows = sql.query_cached(&query, &[&NAME_PREFIX, &SWITCHOVER_NAME]).await?;
    Ok(rows.iter().map(|row| row.try_get("role")).collect::<Result<_, _>>()?)
}

async fn write_point(sql: &mut Sql) -> Result<WalPoint, Failure> {
    let position = sql.text(EMIT_MESSAGE).await?.as_deref().and_then(parse_lsn);
    let ServerIdentity { system, timeline, database, database_oid, .. } =
        ServerIdentity::query(sql).await?;
    // Servers that were cloned from one backup share a system identifier. Their start times tell
    // them apart.
    let started =
        sql.text("SELECT pg_catalog.pg_postmaster_start_time()").await?.unwrap_or_default();
    let position = position.ok_or_else(no_wal_position)?;
    let system_identifier = system.parse().map_err(|_| no_wal_position())?;
    Ok(WalPoint {
        position,
        system_identifier,
        timeline,
        database,
        database_oid,
        cluster: system + &started,
    })
}

/// Returns a flushed position that follows everything written so far. It writes to the WAL only if
/// some of that is not flushed yet.
pub(super) async fn flush(sql: &mut Sql) -> Result<u64, Failure> {
    let flushed_end = "SELECT at FROM pg_catalog.pg_current_wal_insert_lsn() at WHERE at <= \
         pg_catalog.pg_current_wal_flush_lsn()";
    let end = match sql.text(flushed_end).await? {
        None => sql.text(EMIT_MESSAGE).await?,
        end => end,
    };
    end.as_deref().and_then(parse_lsn).ok_or_else(no_wal_position)
}

/// Switches to a new WAL file if the role may do so. Otherwise `archive_timeout` causes the switch.
/// A message is written first, because the server never switches away from an empty file.
async fn switch(sql: &mut Sql) -> Result<(), Failure> {
    if sql.text(&format!("{EMIT_MESSAGE}; SELECT {MAY_SWITCH}")).await?.as_deref() == Some("t") {
        sql.text("SELECT pg_catalog.pg_switch_wal()").await?;
    }
    Ok(())
}

/// The archiver's state, as WAL file names.
struct ArchiverStatus {
    /// The file that contains the awaited position.
    needed: String,
    /// The file that was archived last. Empty until the first file is archived.
    last: String,
    /// The file of the latest attempt, if that attempt failed.
    failing: Option<String>,
}

async fn archiver_status(sql: &mut Sql, position: u64) -> Result<ArchiverStatus, Failure> {
    let query = "SELECT pg_catalog.pg_walfile_name($1::text::pg_lsn) AS needed,
            coalesce(last_archived_wal, '') AS last,
            CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
                THEN last_failed_wal END AS failing
        FROM pg_catalog.pg_stat_archiver";
    let rows = sql.query(query, &[&lsn(position)]).await?;
    let row = rows.first().ok_or_else(no_wal_position)?;
    Ok(ArchiverStatus {
        needed: row.get("needed"),
        last: row.get("last"),
        failing: row.get("failing"),
    })
}

fn no_wal_position() -> Failure {
    Failure::connection("the server did not report its WAL position")
}
