//! A PostgreSQL source's published tables, as the applier asks for them.
//!
//! `read` queries the catalog, and gives the resulting *reading* to `tables::reporter`, which also
//! gets the notes that event triggers write into the stream. The applier takes *reports* from it,
//! and passes them to the transaction leader (rule "published tables").

use super::error::fatal;
use super::server::inspect;
use super::source::{PostgresSource, SourceOptions};
use super::tables::activity::Activity;
use super::tables::note::{Reading, ReadingDetails};
use super::tables::publication_watch::{self, Poll, PublicationError};
use super::tables::reporter::ReadTables;
use super::tables::unpublished;
use super::wal::EMIT_MESSAGE;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::source::publication::{Publication, RecordChanges, Report};
use untorn_api::source::tables::{Absence, SourceTables};
use untorn_api::source::{Probe, SourceError};
use untorn_core::coordinator::PublishedTable;
use untorn_core::definition::TableDefinition;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{HybridTime, XidSnapshot};
use untorn_pg_client::quote;

/// A successful [`Poll`].
struct Polled {
    publication: publication_watch::Publication,
    /// The identity of the server that answered.
    server: String,
    seen: XidSnapshot,
    after: Activity,
}

impl PostgresSource {
    /// Reads the publication on the cached session. `has_news` says that the stream has seen a
    /// schema change, so the cached result is probably outdated.
    async fn poll_publication(&self, has_news: bool) -> Result<Polled, SourceError> {
        let SourceOptions { publication, tables: rules, .. } = &self.options;
        // The identity check also captures which server the session is connected to.
        let server = parking_lot::Mutex::new(String::new());
        let is_followed = |identity: &super::server::failover::ServerIdentity| {
            *server.lock() = identity.to_string();
            self.check_followed(identity)
        };
        let stored = self.reports.reporter().read.clone();
        let Poll { result, seen, after } = self
            .query_checked(is_followed, async |sql| {
                let read = self.publication_watch.read(
                    sql,
                    &self.target,
                    publication,
                    rules,
                    has_news,
                    stored,
                );
                Box::pin(read).await
            })
            .await?;

        let label = self.target.label();
        let publication = result.map_err(|unusable| match unusable {
            PublicationError::Missing => {
                SourceError::Retry(inspect::no_publication(&label, publication))
            }
            PublicationError::NameClash(clash) => fatal(&label, clash.to_string()),
        })?;
        Ok(Polled { publication, server: server.into_inner(), seen, after })
    }

    /// Fails while a prepared transaction has a table that the catalog does not show.
    async fn check_prepared_creator(&self) -> Result<(), SourceError> {
        let new_tables = &self.reports.new_tables;
        let creator =
            self.query_followed(async |sql| new_tables.prepared_creator(sql).await).await?;
        let Some(gid) = creator else { return Ok(()) };
        let cause =
            format!("prepared transaction {gid:?} creates or renames a table that it writes to");
        let problem = self.target.label().problem(Kind::SourceError, cause);
        Err(SourceError::Retry(problem.with_remedy("commit it or roll it back")))
    }
}

#[async_trait]
impl Publication for PostgresSource {
    async fn read(&self, now: HybridTime) -> Result<(), SourceError> {
        self.check_prepared_creator().await?;
        // The connection's number is taken first, in case the stream is reopened during the
        // reading.
        let connection = self.reports.reporter().connection();
        let positions = Arc::clone(&self.positions());
        let has_news = positions.visibility.take_news();
        // The WAL may be flushed up to the middle of a record, which the stream cannot reach until
        // the rest is flushed. Writing a message flushes it. A stream with news needs no such help,
        // because it is only waiting for this reading.
        if !has_news && self.lag() > Duration::ZERO && positions.has_newly_stalled() {
            self.nudge().await.ok();
        }

        // The columns are taken first, so that the poll's position follows their migrations.
        let excluded = self.options.tables.excluded_columns.as_ref();
        let unexamined = excluded.map(|excluded| excluded.unexamined());
        if let Some(excluded) = excluded {
            excluded.forget_dropped(positions.logged());
            let withheld = excluded.withhold_overdue(positions.reached()).await;
            withheld.map_err(|failure| self.source_error(&failure))?;
        }
        let Polled { publication, server, seen, after } = self.poll_publication(has_news).await?;
        if let Some((excluded, unexamined)) = excluded.zip(unexamined) {
            excluded.await_notes(unexamined, after.wal_end.max(after.flushed));
        }
        let publication_watch::Publication { tables, rules, has_notes, version } = publication;
        self.reports.reporter().read =
            version.map(|version| ReadTables { version, tables: Arc::clone(&tables) });

        // The watch returns the same `Arc` while the catalog is unchanged.
        let before = self.last_read.lock().replace(Arc::clone(&tables));
        let is_changed = before.is_some_and(|before| !Arc::ptr_eq(&before, &tables));
        self.server_tracker.observe_xmin(after.xmin, after.wal_end);
        let mut flushed = after.flushed;

        // The position that is reported must follow a migration that committed asynchronously.
        if is_changed && flushed < after.wal_end {
            let flush = format!("{EMIT_MESSAGE}; SELECT pg_catalog.pg_current_wal_flush_lsn()");
            if let Ok(Some(text)) = self.query_followed(async |sql| sql.text(&flush).await).await {
                flushed = parse_lsn(&text).unwrap_or(flushed);
            }
        }

        self.note_flushed(flushed);
        positions.observe_standbys(after.flushed, &after.standby_names);
        let reading = Reading {
            definitions: tables,
            snapshot: seen,
            position: flushed,
            wal_end: after.wal_end,
            has_notes,
            details: ReadingDetails { rules, began_at: now, connection },
        };
        self.reports.add_reading(&server, reading);
        Ok(())
    }

    fn take_reading(&self, is_required: bool) -> Option<Report> {
        let positions = Arc::clone(&self.positions());
        let mut reporter = self.reports.reporter();
        let due = reporter.take_reading(positions.reached(), is_required, &self.options.tables)?;

        // A reading from before the current connection says nothing about its XIDs, because a crash
        // or a failover may reuse them.
        if let Some(reading) =
            due.reading.as_ref().filter(|read| read.details.connection == reporter.connection())
        {
            positions.visibility.on_read(reading.snapshot.clone());
        }
        drop(reporter);
        Some(self.reports.make(due))
    }

    fn has_noted(&self) -> bool {
        self.reports.reporter().has_unreported()
    }

    fn take_noted(&self) -> Option<Report> {
        let due = self.reports.reporter().take_noted()?;
        Some(self.reports.make(due))
    }

    fn on_reported(&self) {
        self.positions().visibility.on_reported();
        self.reports.reporter().on_reported();
    }

    fn is_reported(&self, xid: u32, end: u64) -> bool {
        if self.positions().visibility.is_reported(xid) {
            return true;
        }
        let reporter = self.reports.reporter();
        reporter.reported().is_some() && reporter.includes(xid, end)
    }

    fn is_current(&self) -> bool {
        self.reports.reporter().reported().is_some()
    }

    fn restore(&self, records: &BTreeMap<u64, Bytes>) -> Option<Vec<PublishedTable>> {
        let tables = self.reports.reporter().restore(records, &self.options.tables)?;
        Some(tables.published())
    }

    fn forget(&self) {
        self.reports.reporter().forget();
    }

    fn distrust_notes(&self) {
        self.reports.reporter().distrust_notes();
    }

    fn unsaved(&self) -> Option<RecordChanges> {
        self.reports.unsaved()
    }

    fn on_saved(&self) {
        self.reports.on_saved();
    }
}

#[async_trait]
impl SourceTables for PostgresSource {
    fn publication(&self) -> &dyn Publication {
        self
    }

    async fn definitions(&self) -> Result<Arc<[TableDefinition]>, SourceError> {
        // While notes keep the tables current, no query is needed.
        let is_current = self.reports.reporter().is_current();
        match self.reports.last_definitions() {
            Some(reported) if is_current => Ok(reported),
            _ => Ok(self.poll_publication(false).await?.publication.tables.definitions()),
        }
    }

    fn last_definitions(&self) -> Option<Arc<[TableDefinition]>> {
        self.reports.last_definitions()
    }

    fn without_identity(&self) -> usize {
        self.publication_watch.hazards.lock().rejected.len()
    }

    fn altered_ago(&self) -> Option<Duration> {
        self.reports.columns.altered_ago()
    }

    async fn absences(
        &self,
        tables: &[(String, u32)],
    ) -> Result<BTreeMap<String, Absence>, SourceError> {
        let SourceOptions { publication, tables: rules, .. } = &self.options;
        let server = self.target.label();
        self.query_followed(async |sql| {
            unpublished::absences(sql, &server, publication, rules, tables).await
        })
        .await
    }

    fn was_dropped(&self, name: &str) -> bool {
        self.reports.reporter().is_dropped(name)
    }

    fn restricted_problem(&self) -> Problem {
        let publication = &self.options.publication;
        let message =
            format!("publication {publication:?} has stopped sending some kinds of changes");
        self.target
            .label()
            .problem(Kind::PublicationRestricted, message)
            .with_remedy(
                "if that is intended, confirm it with `untorn skip --table '*'`; otherwise \
                 publish them again",
            )
            .with_sql(format!(
                "ALTER PUBLICATION {} SET (publish = 'insert, update, delete, truncate');",
                quote(publication)
            ))
    }
}
