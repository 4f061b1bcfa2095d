//! The checks of `untorn check --connect`. They report all errors at once, each with the SQL that
//! fixes it, and change nothing on the server.
//!
//! `PostgresSource::check` examines one server. Its result also has the facts that the caller
//! compares between servers, such as their identities and their tables.

mod citus;
mod privileges;
mod settings;
mod slots;
mod tables;

pub use citus::CitusMember;

use super::source::PostgresSource;
use super::tables::published;
use crate::limits::SLOT_LOCK_TIMEOUT;
use crate::postgres::error::SourceFailure;
use crate::postgres::server::failover::ServerIdentity;
use crate::postgres::server::inspect::{self, VERSION_MIN};
use crate::postgres::server::session::SourceSessions;
use untorn_api::source::SourceError;
use untorn_core::problem::{Problem, Server, Severity};
use untorn_core::record::TableSchema;
use untorn_pg_client::{Failure, Sql, quote};

/// What `check` found on a server, for comparison with the others.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SourceCheck {
    /// The errors and warnings.
    pub findings: Vec<Problem>,
    /// A one-line description of the server and what it publishes.
    pub summary: String,
    /// The cluster's system identifier, or empty if it could not be read.
    pub system: String,
    pub database: String,
    /// When the server was started, in microseconds since 1970. Distinguishes cloned clusters,
    /// which share a system identifier.
    pub started_at: i64,
    /// The schemas that the replicated tables should have on the replica.
    pub tables: Vec<TableSchema>,
    /// Whether the slot does not exist.
    pub lacks_slot: bool,
    /// Whether the slot is being read. `None` unless it exists and is usable.
    pub slot_active: Option<bool>,
    /// The server's role in a Citus cluster whose distributed tables are replicated.
    pub citus: Option<CitusMember>,
}

impl PostgresSource {
    /// Checks whether the server's stream can be read, without changing anything.
    ///
    /// # Errors
    /// The server cannot be queried at all.
    pub async fn check(&self) -> Result<SourceCheck, SourceError> {
        let label = self.target.label();
        let mut sql = self.target.session().await?;
        let mut findings =
            Findings { server: label.clone(), all: Vec::new(), unreadable_tables: 0 };
        let mut checked =
            SourceCheck { database: self.target.database().to_owned(), ..SourceCheck::default() };
        let has_session = self.check_replication(&mut findings, &mut checked).await;
        let result = self.inspect(&mut sql, has_session, &mut findings, &mut checked).await;
        result.map_err(|failure| failure.to_source_error(&label))?;

        // A table without read privileges still has a schema, so the replica can be checked for it
        // in the same run.
        let errors = findings.all.iter().filter(|finding| finding.is_error()).count();
        if errors == findings.unreadable_tables {
            checked.tables = self.schemas(&mut sql).await?;
        }
        checked.findings = findings.all;
        Ok(checked)
    }

    /// Opens a replication session, which has its own rules in `pg_hba.conf`, and reads the system
    /// identifier. Returns false only if that fails and the user lacks the replication privilege.
    async fn check_replication(&self, findings: &mut Findings, checked: &mut SourceCheck) -> bool {
        let mut session = match self.target.replication(SLOT_LOCK_TIMEOUT).await {
            Ok(session) => session,
            // The missing privilege is reported later, with the statement that grants it.
            Err(_) if !self.may_replicate().await => return false,
            Err(error) => {
                findings.unlabeled_error(format!("{error} (on a replication connection)"));
                return true;
            }
        };
        match ServerIdentity::identify(&mut session).await {
            Ok(identity) => identity.system.clone_into(&mut checked.system),
            Err(failure) => {
                findings.unlabeled_error(failure.to_source_error(&self.target.label()).to_string())
            }
        }
        true
    }

    /// Whether the user has the replication attribute. Returns true if that cannot be determined.
    async fn may_replicate(&self) -> bool {
        let result = self.query(async |sql| privileges::has_replication_attribute(sql).await).await;
        result.unwrap_or(true)
    }

    /// Runs the checks that use an SQL session. `has_session` is the result of `check_replication`.
    async fn inspect(
        &self,
        sql: &mut Sql,
        has_session: bool,
        findings: &mut Findings,
        checked: &mut SourceCheck,
    ) -> Result<(), Failure> {
        let target = &self.target;
        let publication = &self.options.publication;
        let slot = &self.options.slot;
        let server = inspect::inspect(sql, publication, slot).await?;

        // The remaining checks assume a primary of a supported version.
        if server.version < VERSION_MIN {
            findings.error(server.unsupported_version(), "");
            return Ok(());
        }
        if server.is_standby {
            findings.error(inspect::STANDBY_MESSAGE, "");
            return Ok(());
        }

        let started = "SELECT (EXTRACT(EPOCH FROM pg_catalog.pg_postmaster_start_time()) * \
             1000000)::int8::text";
        checked.started_at =
            sql.text(started).await?.and_then(|text| text.parse().ok()).unwrap_or_default();
        settings::check(sql, &server, findings).await?;
        privileges::check(sql, target, &server, has_session, findings).await?;
        slots::check(sql, slot, target, &server, findings).await?;

        let published = if server.has_publication {
            tables::check_publication(sql, publication, findings).await?;
            let mut published = published::list(sql, publication, &self.options.tables).await?;
            tables::apply_rules(&mut published, &self.options.tables, findings);
            published
        } else {
            let create = format!("CREATE PUBLICATION {} FOR ALL TABLES;", quote(publication));
            findings.error(format!("publication {publication:?} does not exist"), create);
            Vec::new()
        };
        tables::check(sql, target, publication, &published, findings).await?;
        checked.citus = citus::check(sql, &self.options, &published, findings).await?;

        let version = sql.text("SHOW server_version").await?.unwrap_or_default();
        checked.lacks_slot = server.slot.is_none();
        checked.slot_active = slots::is_active(&server, target);
        let exists = if checked.lacks_slot { "does not exist yet" } else { "exists" };
        let names = tables::list(&published);
        checked.summary = format!(
            "{}: PostgreSQL {version}; publication {publication:?} publishes {names}; slot \
             {slot:?} {exists}",
            findings.server
        );
        Ok(())
    }
}

/// Collects the problems of one server.
struct Findings {
    server: Server,
    all: Vec<Problem>,
    /// How many of the findings are only a missing privilege to read a table.
    unreadable_tables: usize,
}

impl Findings {
    /// Adds an error. `sql` is the statement that fixes it, or empty if there is none.
    fn error(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.add(Severity::Error, text.as_ref(), sql.into());
    }

    fn warning(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.add(Severity::Warning, text.as_ref(), sql.into());
    }

    fn advice(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.add(Severity::Advice, text.as_ref(), sql.into());
    }

    fn add(&mut self, severity: Severity, text: &str, sql: String) {
        self.all.push(Problem::from(text).at(&self.server).with_sql(sql).with_severity(severity));
    }

    /// Adds an error whose text already names the server.
    fn unlabeled_error(&mut self, text: String) {
        self.all.push(text.into());
    }
}
