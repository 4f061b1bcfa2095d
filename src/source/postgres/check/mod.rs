//! What `untorn check --connect` asks a server: every fault at once, each with the SQL that mends it. Nothing is changed
//! there.

mod citus;
mod clock;
mod rights;
mod settings;
mod slots;
mod tables;

pub use citus::CitusMember;
pub use clock::ServerClock;

use super::source::PostgresSource;
use super::tables::relation;
use crate::limits::SLOT_LOCK_TIMEOUT;
use crate::postgres::{Failure, Finding, Sql, quote};
use crate::record::TableSchema;
use crate::source::SourceError;
use crate::source::postgres::server::failover::ServerIdentity;
use crate::source::postgres::server::inspect::{self, VERSION_MIN};
use std::time::Duration;

/// How often a server is asked what is prepared there.
const GID_LOOKS: usize = 20;
const BETWEEN_GID_LOOKS: Duration = Duration::from_millis(10);

/// What `check` learned of a server, for comparison with the others.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Checked {
    /// What is the matter with it.
    pub findings: Vec<Finding>,
    /// What it is and what it publishes, one line.
    pub summary: String,
    /// The cluster's system identifier; empty where it was not told.
    pub system: String,
    pub database: String,
    /// When the server was started: clusters that were cloned from each other have one system identifier, but this
    /// differs. Microseconds since the epoch.
    pub started: i64,
    /// Its clock against ours.
    pub clock: Option<ServerClock>,
    /// The tables that are replicated, as the replica is to have them.
    pub tables: Vec<TableSchema>,
    /// Its slot does not exist.
    pub slotless: bool,
    /// Its slot stands and can be read from; whether somebody reads it now.
    pub slot_read: Option<bool>,
    /// Its place in a Citus cluster whose distributed tables are replicated.
    pub citus: Option<CitusMember>,
}

impl PostgresSource {
    /// Asks the server whether its stream can be read, and changes nothing there.
    ///
    /// # Errors
    /// The server cannot be asked at all.
    pub async fn check(&self) -> Result<Checked, SourceError> {
        let label = self.target.label();
        let mut sql = self.target.session().await?;
        let mut findings = Findings { server: label.to_string(), all: Vec::new(), unreadable_tables: 0 };
        let mut checked = Checked { database: self.target.database().to_owned(), ..Checked::default() };
        let has_session = self.replicates(&mut findings, &mut checked).await;
        let asked = self.inspect(&mut sql, has_session, &mut findings, &mut checked).await;
        asked.map_err(|failure| failure.at(&label))?;
        // A table that may not be read has its shape all the same, so the replica is asked for it in the same round.
        if findings.all.iter().filter(|finding| finding.fault).count() == findings.unreadable_tables {
            checked.tables = self.shapes(&mut sql).await?;
        }
        checked.findings = findings.all;
        Ok(checked)
    }

    /// A replication session is let in by rules of its own (`pg_hba.conf`), and tells which cluster this is. Whether there is one.
    async fn replicates(&self, findings: &mut Findings, checked: &mut Checked) -> bool {
        let mut session = match self.target.replication(SLOT_LOCK_TIMEOUT).await {
            Ok(session) => session,
            // Without the right to replicate there is no such session, and that is told below with what grants it.
            Err(_) if !self.may_replicate().await => return false,
            Err(error) => {
                findings.unlabelled(format!("{error} (a replication connection)"));
                return true;
            }
        };
        match ServerIdentity::ask(&mut session).await {
            Ok(identity) => identity.system.clone_into(&mut checked.system),
            Err(failure) => findings.unlabelled(failure.at(&self.target.label()).to_string()),
        }
        true
    }

    async fn may_replicate(&self) -> bool {
        let asked = self.ask(async |sql| rights::replicates(sql).await).await;
        asked.unwrap_or(true)
    }

    /// Looks for a moment at what is prepared: branches mostly stand for milliseconds.
    async fn watch_gids(&self, sql: &mut Sql) -> Result<(), Failure> {
        let prepared = "SELECT gid FROM pg_catalog.pg_prepared_xacts WHERE database = pg_catalog.current_database()
             ORDER BY prepared DESC LIMIT 20";
        let mut sightings = std::collections::BTreeMap::<String, usize>::new();
        for _ in 0..GID_LOOKS {
            for row in sql.query(prepared, &[]).await? {
                *sightings.entry(row.get(0)).or_default() += 1;
            }
            tokio::time::sleep(BETWEEN_GID_LOOKS).await;
        }
        // One gid that came and went says nothing: its other branch may have been missed, and its number may be a counter.
        if sightings.len() > 1 || sightings.values().all(|times| *times == GID_LOOKS) {
            sightings.keys().for_each(|gid| self.options.gid_watch.saw(&self.options.gids, self.target.name(), gid));
        }
        Ok(())
    }

    async fn inspect(
        &self,
        sql: &mut Sql,
        has_session: bool,
        findings: &mut Findings,
        checked: &mut Checked,
    ) -> Result<(), Failure> {
        let (target, publication, slot) = (&self.target, &self.options.publication, &self.options.slot);
        let server = inspect::inspect(sql, publication, slot).await?;
        if server.version < VERSION_MIN {
            findings.fault(format!("the server's version is {}; PostgreSQL 15 or newer is needed", server.version), "");
            return Ok(());
        }
        if server.standby {
            findings.fault(inspect::STANDBY, "");
            return Ok(());
        }
        checked.clock = Some(ServerClock::ask(sql).await?);
        let started = "SELECT (EXTRACT(EPOCH FROM pg_catalog.pg_postmaster_start_time()) * 1000000)::int8::text";
        checked.started = sql.text(started).await?.and_then(|text| text.parse().ok()).unwrap_or_default();
        settings::check(sql, &server, findings).await?;
        rights::check(sql, target, &server, has_session, findings).await?;
        slots::check(sql, slot, target, &server, findings).await?;
        let published = if server.publication {
            tables::publication(sql, publication, findings).await?;
            let mut published = relation::published(sql, publication).await?;
            tables::rules(&mut published, &self.options.tables, findings);
            published
        } else {
            let create = format!("CREATE PUBLICATION {} FOR ALL TABLES;", quote(publication));
            findings.fault(format!("publication {publication:?} does not exist"), create);
            Vec::new()
        };
        tables::check(sql, target, publication, &published, findings).await?;
        checked.citus = citus::check(sql, &self.options, &published, findings).await?;
        self.watch_gids(sql).await?;
        let version = sql.text("SHOW server_version").await?.unwrap_or_default();
        checked.slotless = server.slot.is_none();
        checked.slot_read = slots::readable(&server, target);
        let exists = if checked.slotless { "does not exist yet" } else { "exists" };
        let names = tables::list(&published);
        checked.summary = format!(
            "{}: PostgreSQL {version}; publication {publication:?} publishes {names}; slot {slot:?} {exists}",
            findings.server
        );
        Ok(())
    }
}

/// What is found, each under the server's name.
struct Findings {
    server: String,
    all: Vec<Finding>,
    /// How many of them are only a missing privilege to read a table.
    unreadable_tables: usize,
}

impl Findings {
    fn fault(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.all.push(Finding { fault: true, text: format!("{}: {}", self.server, text.as_ref()), sql: sql.into() });
    }

    fn mention(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.all.push(Finding { fault: false, text: format!("{}: {}", self.server, text.as_ref()), sql: sql.into() });
    }

    /// A fault whose text names the server already.
    fn unlabelled(&mut self, text: String) {
        self.all.push(Finding { fault: true, text, sql: String::new() });
    }
}
