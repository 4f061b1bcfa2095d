//! Marks in a server's WAL, and its archive.

use super::PostgresSource;
use super::decoding::frame::{lsn, parse_lsn};
use super::server::failover::ServerIdentity;
use crate::limits::{ARCHIVE_LOOK_EVERY, ARCHIVE_SWITCH_AGAIN};
use crate::postgres::{Failure, Sql, quote};
use crate::problem::Kind;
use crate::source::SourceError;
use crate::source::wal::{Wal, WalMark};
use async_trait::async_trait;
use tokio::time::{Instant, sleep};

/// An empty message, which its commit flushes. A standby that does not answer must not hold it up.
pub(super) const MARK: &str = "BEGIN; SET LOCAL synchronous_commit = local;
    SELECT pg_catalog.pg_logical_emit_message(true, 'untorn', ''); COMMIT";
const MAY_SWITCH: &str = "pg_catalog.has_function_privilege('pg_catalog.pg_switch_wal()', 'EXECUTE')";

#[async_trait]
impl Wal for PostgresSource {
    async fn mark(&self) -> Result<WalMark, SourceError> {
        let mark = self.ask_followed(async |sql| mark(sql).await).await?;
        self.positions().request(mark.position);
        Ok(mark)
    }

    async fn flush(&self) -> Result<u64, SourceError> {
        let end = self.ask_followed(async |sql| flush(sql).await).await?;
        self.positions().request(end);
        Ok(end)
    }

    async fn check_archiving(&self) -> Result<(), SourceError> {
        let question = format!(
            "SELECT pg_catalog.current_setting('archive_mode') <> 'off',
                pg_catalog.current_setting('archive_timeout') <> '0' OR {MAY_SWITCH}"
        );
        let rows = self.ask_followed(async |sql| sql.query(question.as_str(), &[]).await).await?;
        let fault = match rows.first().map(|row| (row.get(0), row.get(1))) {
            Some((false, _)) => "archive_mode is off, so a backup cannot be recovered to a cut. Set archive_mode and \
                 archive_command; or use --no-archive-wait if another program, such as pg_receivewal, keeps the WAL"
                .to_owned(),
            Some((_, false)) => format!(
                "the role may not switch WAL files, so an idle server would never archive the cut. Set archive_timeout, or \
                 run in that database:\nGRANT EXECUTE ON FUNCTION pg_catalog.pg_switch_wal() TO {};",
                quote(self.target.user())
            ),
            _ => return Ok(()),
        };
        Err(SourceError::Stop(self.target.label().problem(Kind::SourceError, fault)))
    }

    async fn archive(&self, mark: &WalMark, deadline: Instant) -> Result<(), SourceError> {
        let failed = |what: String| SourceError::Retry(self.target.label().problem(Kind::SourceUnavailable, what));
        let mut switched: Option<Instant> = None;
        loop {
            let Archiver { needed, last, failing } =
                self.ask_followed(async |sql| archiver(sql, mark.position).await).await?;
            if !needed.starts_with(&format!("{:08X}", mark.timeline)) {
                return Err(failed("a standby took over while the cut was taken; run the command again".into()));
            }
            // Segments are archived in the order of their names. A backup's label or a timeline's history hides the last one.
            let is_segment = last.len() == needed.len();
            if is_segment && last >= needed {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let cause = failing.map_or_else(
                    || "check archive_command, or raise --timeout".to_owned(),
                    |file| format!("archiving fails at {file}, and the server's log says why"),
                );
                return Err(failed(format!("WAL file {needed} was not archived in time; {cause}")));
            }
            let is_hidden = !is_segment && !last.is_empty() && failing.is_none();
            if switched.is_none_or(|at| is_hidden && at.elapsed() > ARCHIVE_SWITCH_AGAIN) {
                self.ask_followed(async |sql| switch(sql).await).await?;
                switched = Some(Instant::now());
            }
            sleep(ARCHIVE_LOOK_EVERY).await;
        }
    }
}

async fn mark(sql: &mut Sql) -> Result<WalMark, Failure> {
    let position = sql.text(MARK).await?.as_deref().and_then(parse_lsn);
    let ServerIdentity { system, timeline, database, database_id, .. } = ServerIdentity::of(sql).await?;
    // Shards that were cloned from one backup have one system identifier.
    let started = sql.text("SELECT pg_catalog.pg_postmaster_start_time()").await?.unwrap_or_default();
    let (position, system_identifier) = position.zip(system.parse().ok()).ok_or_else(unanswered)?;
    Ok(WalMark {
        position,
        system_identifier,
        timeline,
        database,
        database_oid: database_id,
        cluster: system + &started,
    })
}

async fn flush(sql: &mut Sql) -> Result<u64, Failure> {
    let flushed_end =
        "SELECT at FROM pg_catalog.pg_current_wal_insert_lsn() at WHERE at <= pg_catalog.pg_current_wal_flush_lsn()";
    let end = match sql.text(flushed_end).await? {
        None => sql.text(MARK).await?,
        end => end,
    };
    end.as_deref().and_then(parse_lsn).ok_or_else(unanswered)
}

/// Ends the current WAL file, if the role may; else `archive_timeout` does. Neither ends an empty one.
async fn switch(sql: &mut Sql) -> Result<(), Failure> {
    if sql.text(&format!("{MARK}; SELECT {MAY_SWITCH}")).await?.as_deref() == Some("t") {
        sql.text("SELECT pg_catalog.pg_switch_wal()").await?;
    }
    Ok(())
}

/// Names of WAL files.
struct Archiver {
    needed: String,
    /// Empty before the first one is archived.
    last: String,
    failing: Option<String>,
}

async fn archiver(sql: &mut Sql, position: u64) -> Result<Archiver, Failure> {
    let question = "SELECT pg_catalog.pg_walfile_name($1::text::pg_lsn), coalesce(last_archived_wal, ''),
            CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END
         FROM pg_catalog.pg_stat_archiver";
    let rows = sql.query(question, &[&lsn(position)]).await?;
    let row = rows.first().ok_or_else(unanswered)?;
    Ok(Archiver { needed: row.get(0), last: row.get(1), failing: row.get(2) })
}

fn unanswered() -> Failure {
    Failure::lost("the server does not say where its WAL is")
}
