//! The checks of `untorn check --connect` on a replica server: privileges, untorn's own state, and
//! the tables. They change nothing on the server.

mod tables;

use super::citus;
use crate::error::{sql_state, tablet_error};
use crate::sessions::take_over::{FORMAT, PROMOTED_FORMAT, no_prepared_transactions, promoted};
use crate::tables::policy::MissingPolicy;
use crate::tables::types::{self, Types};
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_api::tablet::TabletError;
use untorn_core::problem::{Problem, Server, Severity};
use untorn_core::record::TableSchema;
use untorn_pg_client::own_schema::{self, Version};
use untorn_pg_client::settings::ACT_AS_REPLICA;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// The oldest supported version, as `server_version_num`. It introduced the privilege to set a
/// parameter.
const VERSION_MIN: u32 = 150_000;

/// The check releases its locks after this many tables, because a server has room for only a few
/// thousand.
const TABLES_LOCKED_MAX: usize = 100;

/// The result of checking a replica server.
pub struct ReplicaFindings {
    /// The errors and warnings.
    pub findings: Vec<Problem>,
    /// A one-line description of the server.
    pub summary: String,
    /// The source tablets whose transactions the server contains.
    pub source_tablets: Vec<String>,
}

/// Checks whether these tables can be written on a server. `types` are the sources' types.
///
/// # Errors
/// The server cannot be queried at all.
pub async fn check(
    target: &Target,
    tables: &[TableSchema],
    types: &Types,
    missing: MissingPolicy,
    has_several_servers: bool,
) -> Result<ReplicaFindings, TabletError> {
    let label = target.label();
    let failed = |failure: Failure| tablet_error(&failure, &label, target.user());
    let mut sql = target.sql().await.map_err(failed)?;
    let mut checker = ServerCheck {
        server: &label,
        role: target.user(),
        findings: Vec::new(),
        source_tablets: Vec::new(),
    };
    let summary = checker.check_server(&mut sql, tables, missing).await.map_err(failed)?;

    // A replica that follows the sources' schemas gets their types automatically.
    if !missing.follows {
        checker.check_types(tables, types, &types::read_types(&mut sql).await.map_err(failed)?);
    }

    // Several servers commit together with two-phase commit.
    if has_several_servers
        && sql.text("SHOW max_prepared_transactions").await.map_err(failed)?.as_deref() == Some("0")
    {
        checker.add(no_prepared_transactions(&label));
    }

    for finding in citus::findings(&mut sql, tables, has_several_servers).await.map_err(failed)? {
        checker.add(finding);
    }
    let ServerCheck { findings, source_tablets, .. } = checker;
    Ok(ReplicaFindings { findings, summary, source_tablets })
}

/// Collects the findings about one server.
struct ServerCheck<'a> {
    server: &'a Server,
    role: &'a str,
    findings: Vec<Problem>,
    source_tablets: Vec<String>,
}

impl ServerCheck<'_> {
    fn add(&mut self, finding: Problem) {
        self.findings.push(finding.at(self.server));
    }

    fn add_error(&mut self, text: impl Into<String>, sql: impl Into<String>) {
        self.add(Problem::from(text.into()).with_sql(sql));
    }

    fn add_warning(&mut self, text: String, sql: String) {
        self.add(Problem::from(text).with_sql(sql).with_severity(Severity::Warning));
    }

    /// Compares the enum labels and composite attributes of the types that these tables use.
    fn check_types(&mut self, tables: &[TableSchema], source: &Types, server: &Types) {
        let names: BTreeSet<&str> = tables
            .iter()
            .flat_map(|table| &table.columns)
            .map(|column| &*column.type_name)
            .collect();
        for finding in
            names.into_iter().filter_map(|name| types::missing_members(name, source, server))
        {
            self.add(finding);
        }
    }

    /// Checks the server's settings, untorn's progress and the tables. Returns a one-line summary.
    async fn check_server(
        &mut self,
        sql: &mut Sql,
        tables: &[TableSchema],
        missing: MissingPolicy,
    ) -> Result<String, Failure> {
        let version: u32 = sql
            .text("SHOW server_version_num")
            .await?
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        if version < VERSION_MIN {
            self.add_error("PostgreSQL 15 or newer is required", "");
            return Ok(format!("{}: a replica server of version {version}", self.server));
        }

        self.check_writable(sql).await?;
        self.check_replication_role(sql).await?;
        let progress = self.check_progress(sql, missing).await?;
        let is_new_replica = progress.is_none() && !missing.adopts_rows;

        // The table lookups below must not create anything.
        let begin = "BEGIN READ ONLY; SET LOCAL plan_cache_mode = force_generic_plan; \
            SET LOCAL enable_seqscan = off; SAVEPOINT unlocked";
        sql.text(begin).await?;
        let mut existing = 0;
        for (index, table) in tables.iter().enumerate() {
            if index % TABLES_LOCKED_MAX == 0 {
                // Rolling back to a savepoint releases the locks that were taken after it.
                sql.text("ROLLBACK TO unlocked").await?;
            }
            let exists = self.check_table(sql, table, tables, missing, is_new_replica).await?;
            if exists {
                existing += 1;
            }
        }
        sql.text("ROLLBACK").await?;

        let version = sql.text("SHOW server_version").await?.unwrap_or_default();
        let progress = progress.unwrap_or_else(|| "nothing has been replicated yet".into());
        Ok(format!(
            "{}: PostgreSQL {version}; {existing} of {} tables exist; {progress}",
            self.server,
            tables.len()
        ))
    }

    /// Checks that the server is neither a standby nor read-only for the role.
    async fn check_writable(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        if sql.text("SELECT pg_catalog.pg_is_in_recovery()").await?.as_deref() == Some("t") {
            self.add_error("the server is a standby; specify the primary in the URL", "");
        } else if sql.text("SHOW transaction_read_only").await?.as_deref() == Some("on") {
            // Fix it for this role only: a read-only database or server is meant to restrict the
            // other roles.
            let fix_query = include_str!("allow_writes.sql");
            let fix = sql.text(fix_query).await?.unwrap_or_default();
            self.add_error("the server is read-only", fix);
        }
        Ok(())
    }

    /// Checks that the role may set `session_replication_role`.
    async fn check_replication_role(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        // Try it instead of checking the privilege, because an extension may allow it without one.
        let set = sql.text(&format!("BEGIN; {ACT_AS_REPLICA}")).await;
        sql.text("ROLLBACK").await?;
        if let Err(failure) = set {
            if sql_state(&failure) != SqlState::INSUFFICIENT_PRIVILEGE {
                return Err(failure);
            }
            let grant =
                format!("GRANT SET ON PARAMETER session_replication_role TO {};", quote(self.role));
            self.add_error(
                "the role may not set session_replication_role: triggers would fire twice",
                grant,
            );
        }
        Ok(())
    }

    /// Checks untorn's own schema, and describes the server's progress if replication has started.
    async fn check_progress(
        &mut self,
        sql: &mut Sql,
        missing: MissingPolicy,
    ) -> Result<Option<String>, Failure> {
        // The role must be able to create tables in the schema, or to create the schema itself.
        let schema = "SELECT CASE WHEN pg_catalog.to_regnamespace('untorn') IS NOT NULL
            THEN pg_catalog.has_schema_privilege('untorn', 'USAGE')
                AND pg_catalog.has_schema_privilege('untorn', 'CREATE')
            ELSE pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') END";
        if sql.text(schema).await?.as_deref() == Some("f") {
            let exists = sql
                .text("SELECT pg_catalog.to_regnamespace('untorn') IS NOT NULL")
                .await?
                .as_deref()
                == Some("t");
            let role = quote(self.role);
            let fix = if exists {
                format!("ALTER SCHEMA untorn OWNER TO {role};")
            } else {
                format!("CREATE SCHEMA untorn AUTHORIZATION {role};")
            };
            self.add_error("the role may not store its progress in schema untorn", fix);
            return Ok(None);
        }

        if let Some(refusal) = Version::read(sql).await?.refusal() {
            self.add_error(refusal, "");
            return Ok(None);
        }
        if !own_schema::has_table(sql, "progress").await? {
            return Ok(None);
        }

        let query = "SELECT format, log_id, epoch, started, position,
                ARRAY(SELECT pg_catalog.jsonb_object_keys(streams)) AS source_tablets
            FROM untorn.progress";
        let rows = sql.query(query, &[]).await;
        let rows = match rows {
            Ok(rows) => rows,
            Err(failure) if sql_state(&failure) == SqlState::INSUFFICIENT_PRIVILEGE => {
                let owner = format!("ALTER TABLE untorn.progress OWNER TO {};", quote(self.role));
                self.add_error("the role may not read untorn.progress", owner);
                return Ok(None);
            }
            Err(failure) => return Err(failure),
        };
        let Some(row) = rows.first() else { return Ok(None) };
        let format: i32 = row.get("format");
        let log: String = row.get("log_id");
        let epoch: i64 = row.get("epoch");
        let started: bool = row.get("started");
        let position: i64 = row.get("position");

        // In a switchover, the server must not be an active replica. A progress row that an earlier
        // promotion has left is acceptable.
        if missing.adopts_rows {
            if format != PROMOTED_FORMAT {
                self.add_error(format!("it is a replica of transaction log {log}"), "");
            }
            return Ok(None);
        }

        self.source_tablets = row.get("source_tablets");
        if format == PROMOTED_FORMAT {
            self.add(promoted(self.server));
        } else if format != FORMAT {
            self.add_error(
                format!(
                    "untorn.progress has format {format}, but this version of untorn reads \
                     format {FORMAT}"
                ),
                "",
            );
        }

        let visibility = if started {
            format!("is at position {position}")
        } else {
            "has no visible data yet".into()
        };
        Ok(Some(format!("it belongs to transaction log {log}, epoch {epoch}, and {visibility}")))
    }
}
