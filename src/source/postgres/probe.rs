//! Answers questions about a PostgreSQL server that its stream cannot: how far it has written,
//! which transactions are open or prepared, and why its changes are delayed.

use super::error::held_for_standby;
use super::server::session::SourceSessions;
use super::source::PostgresSource;
use super::tables::withheld;
use super::wal::EMIT_MESSAGE;
use async_trait::async_trait;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use untorn_api::ranges::RangeAccess;
use untorn_api::source::tables::SourceTables;
use untorn_api::source::wal::Wal;
use untorn_api::source::{CopyReader, Prepared, Probe, SourceError};
use untorn_core::flow::Retention;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, Key, OpId, SourceTransactionId};
use untorn_pg_client::{Failure, Sql};

/// Returns the flush position, a space, and `synchronous_standby_names`.
///
/// A Citus node first flushes its WAL. It commits its own part of a transaction before the prepared
/// parts at other nodes, but with `synchronous_commit = off` that part may be flushed after them.
async fn flush_position(sql: &mut Sql) -> Result<Option<String>, Failure> {
    // The publication's polls read this setting too, but they pause during a backlog.
    let query = "SELECT pg_catalog.pg_current_wal_flush_lsn() || ' '
        || pg_catalog.current_setting('synchronous_standby_names')";
    let needs_no_flush = "pg_catalog.to_regclass('pg_catalog.pg_dist_transaction') IS NULL
        OR pg_catalog.pg_current_wal_insert_lsn() <= pg_catalog.pg_current_wal_flush_lsn()";
    match sql.text(&format!("{query} WHERE {needs_no_flush}")).await? {
        None => sql.text(&format!("{EMIT_MESSAGE}; {query}")).await,
        text => Ok(text),
    }
}

#[async_trait]
impl Probe for PostgresSource {
    fn wal(&self) -> Option<&dyn Wal> {
        Some(self)
    }

    fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    async fn ping(&self) -> Result<(), SourceError> {
        if self.applier_response.is_recent() {
            return Ok(());
        }
        // A long query of the applier must not make the server seem unreachable.
        if self.sql.try_lock().is_err() {
            return self.target.session().await.map(drop);
        }
        self.flushed().await.map(drop)
    }

    fn tables(&self) -> Option<&dyn SourceTables> {
        Some(self)
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.publication_watch.hazards.lock().warnings(&self.target);
        warnings.extend(withheld::warning(&self.target, &self.options.tables));
        warnings.extend(self.guards.warnings());
        warnings.extend(self.replica_standby.as_ref().and_then(|standby| standby.warning()));
        warnings
    }

    fn lag(&self) -> Duration {
        let reached = self.positions().reached();
        self.flushes.lock().lag(reached, Instant::now())
    }

    fn stall_reason(&self) -> Option<Problem> {
        if let Some(problem) = self.positions().visibility.problem(&self.target) {
            return Some(problem);
        }

        // The server's warning matters only while it has changes that the stream lacks.
        if self.lag().is_zero() {
            return None;
        }
        let warning = self.positions().standby_warning()?;
        Some(held_for_standby(&self.target.label(), &warning))
    }

    async fn flushed(&self) -> Result<Option<OpId>, SourceError> {
        // A stream that opens meanwhile may be on another server.
        let positions = Arc::clone(&self.positions());
        let text = self.query_followed(async |sql| flush_position(sql).await).await?;
        let (position, standbys) =
            text.as_deref().and_then(|text| text.split_once(' ')).unwrap_or_default();
        let position = parse_lsn(position).unwrap_or_default();
        positions.observe_standbys(position, standbys);
        self.note_flushed(position);
        Ok(Some(OpId::end_of_term(position)))
    }

    async fn prepared(&self) -> Result<Vec<Prepared>, SourceError> {
        let query = "SELECT gid, (EXTRACT(EPOCH FROM prepared) * 1000000)::int8 AS prepared_micros
            FROM pg_catalog.pg_prepared_xacts
            WHERE database = pg_catalog.current_database() ORDER BY prepared";
        let rows = self.query_followed(async |sql| sql.query_typed(query, &[]).await).await?;
        let to_prepared = |row: &tokio_postgres::Row| {
            let gid: String = row.get("gid");
            let micros: i64 = row.get("prepared_micros");
            let transaction =
                SourceTransactionId::first(self.options.gids.transaction(&gid).as_bytes());
            let since = HybridTime::from_micros(u64::try_from(micros).unwrap_or_default());
            Prepared { gid, transaction, since }
        };
        Ok(rows.iter().map(to_prepared).collect())
    }

    /// A PostgreSQL stream carries the end of each of its branches, so there is never anything to
    /// query.
    async fn not_running(
        &self,
        _transactions: Vec<SourceTransactionId>,
    ) -> Result<(Vec<SourceTransactionId>, OpId), SourceError> {
        Ok((Vec::new(), OpId::ZERO))
    }

    async fn retention(&self) -> Result<Option<Retention>, SourceError> {
        // While tables are being copied, nothing else samples the flush position.
        if self.positions().reached() > 0 {
            self.flushed().await.ok();
            self.release_commits().await.ok();
        }
        self.slot_retention().await
    }

    async fn published_tables(&self) -> Result<Option<Vec<String>>, SourceError> {
        self.published_names().await.map(Some)
    }

    async fn withheld_tables(&self) -> Result<Vec<String>, SourceError> {
        self.withheld_names().await
    }

    async fn rows(
        &self,
        table: &str,
        keys: Option<&[Key]>,
        generated: &[String],
    ) -> Result<Option<Box<dyn CopyReader>>, SourceError> {
        self.table_rows(table, keys, generated).await
    }

    async fn open_range(
        &self,
        table: &str,
        generated: &[String],
    ) -> Result<RangeAccess, SourceError> {
        self.range_of(table, generated).await
    }

    async fn open_transactions(&self) -> Result<(u64, u64), SourceError> {
        self.open_xid_range().await
    }

    async fn nudge(&self) -> Result<(), SourceError> {
        self.query(async |sql| sql.text(EMIT_MESSAGE).await).await?;
        Ok(())
    }
}
