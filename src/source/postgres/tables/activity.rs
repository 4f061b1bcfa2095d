//! How far a server has come, before and after a reading of its publication.
//!
//! `publication_watch` uses this to skip a reading if nothing was written, and to relate a reading
//! to the stream's position.

use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::catalog_changes::WAL;
use untorn_pg_client::{Failure, Sql};

/// A server's transactions and WAL positions at one moment.
#[derive(Clone)]
pub struct Activity {
    /// See [`WAL`].
    pub fingerprint: String,
    pub snapshot: XidSnapshot,
    /// The oldest running transaction, with its epoch. All changes of earlier ones precede
    /// `wal_end`.
    pub xmin: u64,
    /// The WAL insert position, which may be ahead of `flushed`.
    pub wal_end: u64,
    pub flushed: u64,
    /// `synchronous_standby_names`, whose changes the server does not report.
    pub standby_names: String,
}

impl Activity {
    /// The query is not prepared, so that it keeps its place in a pipeline.
    pub async fn read(sql: &Sql) -> Result<Self, Failure> {
        let query = format!(
            "{WAL}, pg_catalog.pg_current_snapshot(),
                pg_catalog.pg_current_wal_insert_lsn(), pg_catalog.pg_current_wal_flush_lsn(),
                pg_catalog.current_setting('synchronous_standby_names')"
        );
        let parsed = sql.rows(&query).await?.first().and_then(|row| Self::parse(row));
        parsed.ok_or_else(|| Failure::connection("the server did not report its WAL position"))
    }

    fn parse(row: &[Option<String>]) -> Option<Self> {
        let [Some(fingerprint), Some(snapshot), Some(wal_end), Some(flushed), standby_names] = row
        else {
            return None;
        };

        // A snapshot's text form is `xmin:xmax:running`.
        Some(Self {
            fingerprint: fingerprint.clone(),
            snapshot: XidSnapshot::parse(snapshot)?,
            xmin: snapshot.split(':').next()?.parse().ok()?,
            wal_end: parse_lsn(wal_end)?,
            flushed: parse_lsn(flushed)?,
            standby_names: standby_names.clone().unwrap_or_default(),
        })
    }
}
