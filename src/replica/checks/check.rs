//! The checks of `untorn check --connect` on a replica server: privileges, untorn's own state, and
//! the tables. They change nothing on the server.

use super::{citus, onward_publication, remedy};
use crate::error::{sql_state, tablet_error};
use crate::sessions::take_over::{FORMAT, PROMOTED_FORMAT, no_prepared_transactions, promoted};
use crate::tables::catalog::{CatalogTable, read_table};
use crate::tables::find::{Lineage, TableLookupError, TypeMismatch, find, mismatched_types};
use crate::tables::names::alter_type;
use crate::tables::policy::{LookupPolicy, MissingPolicy};
use crate::tables::types::Types;
use crate::tables::{create, names, partitions, types};
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::TableSchema;
use untorn_pg_client::settings::ACT_AS_REPLICA;
use untorn_pg_client::{Failure, Finding, Sql, Target, quote};
use untorn_schema::{Outline, Runner};

/// The oldest supported version, as `server_version_num`. It introduced the privilege to set a
/// parameter.
const VERSION_MIN: u32 = 150_000;

/// The check releases its locks after this many tables, because a server has room for only a few thousand.
const TABLES_LOCKED_MAX: usize = 100;

/// The result of checking a replica server.
pub struct ReplicaFindings {
    /// The errors and warnings.
    pub findings: Vec<Finding>,
    /// A one-line description of the server.
    pub summary: String,
    /// The source tablets whose transactions the server contains.
    pub source_tablets: Vec<String>,
}

/// Checks whether these tables can be written on a server. `types` are the sources' types.
///
/// # Errors
/// A human-readable message if the server cannot be queried at all.
pub async fn check(
    target: &Target,
    tables: &[TableSchema],
    types: &Types,
    missing: MissingPolicy,
    has_several_servers: bool,
) -> Result<ReplicaFindings, String> {
    let label = target.label();
    let failed = |failure: Failure| tablet_error(&failure, &label, target.user()).to_string();
    let mut sql = target.sql().await.map_err(failed)?;
    let mut checker = ServerCheck {
        server: &label,
        role: target.user(),
        findings: Vec::new(),
        source_tablets: Vec::new(),
    };
    let summary = checker.check_server(&mut sql, tables, missing).await.map_err(failed)?;
    if !missing.follows {
        checker.check_types(tables, types, &types::read_types(&mut sql).await.map_err(failed)?);
    }
    if has_several_servers
        && sql.text("SHOW max_prepared_transactions").await.map_err(failed)?.as_deref() == Some("0")
    {
        checker.add_problem(&no_prepared_transactions(&label));
    }
    for finding in citus::findings(&mut sql, tables, has_several_servers).await.map_err(failed)? {
        checker.add(finding);
    }
    let ServerCheck { findings, source_tablets, .. } = checker;
    Ok(ReplicaFindings { findings, summary, source_tablets })
}

struct ServerCheck<'a> {
    server: &'a str,
    role: &'a str,
    findings: Vec<Finding>,
    source_tablets: Vec<String>,
}

impl ServerCheck<'_> {
    /// Adds a finding, prefixed with the server's label.
    fn add(&mut self, finding: Finding) {
        let text = format!("{}: {}", self.server, finding.text);
        self.findings.push(Finding { text, ..finding });
    }

    fn add_error(&mut self, text: impl Into<String>, sql: impl Into<String>) {
        self.add(Finding { is_error: true, text: text.into(), sql: sql.into() });
    }

    fn add_warning(&mut self, text: String, sql: String) {
        self.add(Finding { is_error: false, text, sql });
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

    /// Adds the problem that startup would report for a table as an error, with its SQL.
    fn add_problem(&mut self, problem: &Problem) {
        let text = problem.remedy.as_ref().map_or_else(
            || problem.message.clone(),
            |remedy| format!("{}; {remedy}", problem.message),
        );
        self.add_error(text, problem.sql.clone().unwrap_or_default());
    }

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
        if sql.text("SELECT pg_catalog.pg_is_in_recovery()").await?.as_deref() == Some("t") {
            self.add_error("the server is a standby; specify the primary in the URL", "");
        } else if sql.text("SHOW transaction_read_only").await?.as_deref() == Some("on") {
            // Fix it for this role only: a read-only database or server is meant to restrict the
            // other roles.
            let fix_query = "SELECT pg_catalog.format(
                    CASE source WHEN 'user' THEN 'ALTER ROLE %1$I RESET default_transaction_read_only;'
                                WHEN 'database user' THEN 'ALTER ROLE %1$I IN DATABASE %2$I RESET default_transaction_read_only;'
                                ELSE 'BEGIN READ WRITE; ALTER ROLE %1$I IN DATABASE %2$I SET default_transaction_read_only = off; COMMIT;' END,
                    session_user, current_database())
                FROM pg_catalog.pg_settings WHERE name = 'default_transaction_read_only'";
            let fix = sql.text(fix_query).await?.unwrap_or_default();
            self.add_error("the server is read-only", fix);
        }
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
        let progress = self.check_progress(sql, missing).await?;
        let mut existing = 0;
        // The table lookups below must not create anything.
        sql.text("BEGIN READ ONLY; SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_seqscan = off; SAVEPOINT unlocked").await?;
        for (index, table) in tables.iter().enumerate() {
            if index % TABLES_LOCKED_MAX == 0 {
                sql.text("ROLLBACK TO unlocked").await?;
            }
            existing += usize::from(
                self.check_table(
                    sql,
                    table,
                    tables,
                    missing,
                    progress.is_none() && !missing.adopts_rows,
                )
                .await?,
            );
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

    /// Checks untorn's own schema, and describes the server's progress if replication has started.
    async fn check_progress(
        &mut self,
        sql: &mut Sql,
        missing: MissingPolicy,
    ) -> Result<Option<String>, Failure> {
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
        if sql.text("SELECT pg_catalog.to_regclass('untorn.progress') IS NULL").await?.as_deref()
            == Some("t")
        {
            return Ok(None);
        }
        let query = "SELECT format, log_id, epoch, started, position,
                           ARRAY(SELECT pg_catalog.jsonb_object_keys(streams)) FROM untorn.progress";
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
        let format: i32 = row.get(0);
        let log: String = row.get(1);
        let epoch: i64 = row.get(2);
        let started: bool = row.get(3);
        let position: i64 = row.get(4);
        if missing.adopts_rows {
            if format != PROMOTED_FORMAT {
                self.add_error(format!("it is a replica of transaction log {log}"), "");
            }
            return Ok(None);
        }
        self.source_tablets = row.get(5);
        if format == PROMOTED_FORMAT {
            self.add_problem(&promoted(&Server::named(self.server)));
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

    /// Checks one table, and returns whether it exists.
    async fn check_table(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        all: &[TableSchema],
        missing: MissingPolicy,
        is_new_replica: bool,
    ) -> Result<bool, Failure> {
        let quoted = names::quoted(&table.name);
        let (namespace, _) = names::parts(&table.name);
        let lacks_usage = "SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1 AND NOT \
             pg_catalog.has_schema_privilege(oid, 'USAGE')";
        if !sql.query_cached(lacks_usage, &[&&*namespace]).await?.is_empty() {
            let schema = quote(&namespace);
            let role = quote(self.role);
            self.add_error(
                format!("the role may not use schema {schema}"),
                format!("GRANT USAGE ON SCHEMA {schema} TO {role};"),
            );
            return Ok(true);
        }
        let exists_query = "SELECT FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1)";
        let exists = !sql.query_cached(exists_query, &[&quoted]).await?.is_empty();
        if !exists {
            if !missing.follows {
                self.check_required_types(sql, table, &quoted).await?;
            }
            if missing.create_tables {
                self.check_table_to_create(sql, table, &namespace, &quoted).await?;
                return Ok(false);
            }
        }
        let Some(relation) = self.resolve_table(sql, table, all, missing, &quoted).await? else {
            return Ok(exists);
        };
        let found = read_table(sql, &quoted).await?;
        if let Some(found) = &found {
            self.check_columns(&quoted, table, found);
        }
        let names: Vec<&str> = table.columns.iter().map(|column| &*column.name).collect();
        self.check_privileges(sql, &quoted, &relation, &names, is_new_replica).await?;
        if found.is_some_and(|found| found.columns.keys().any(|name| !names.contains(&&**name))) {
            self.check_sequences(sql, &quoted, &names).await?;
        }
        if let Some(finding) = onward_publication::check(sql, table, &quoted, &relation).await? {
            self.add(finding);
        }
        Ok(true)
    }

    /// Reports the types that a missing table needs and the server lacks.
    async fn check_required_types(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        quoted: &str,
    ) -> Result<(), Failure> {
        let types = create::resolve_types(sql, &table.columns.iter().collect::<Vec<_>>()).await?;
        let types = types
            .into_iter()
            .filter(|(_, found)| found.is_none())
            .map(|(name, _)| quote(&name))
            .collect::<Vec<_>>()
            .join(", ");
        if !types.is_empty() {
            let text = format!("table {quoted} needs types {types}: create them as at the source");
            self.add_error(text, "");
        }
        Ok(())
    }

    /// Checks a missing table that would be created at startup.
    async fn check_table_to_create(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        namespace: &str,
        quoted: &str,
    ) -> Result<(), Failure> {
        self.check_can_create(sql, namespace, quoted).await?;
        if let Some(parent) = partitions::find_possible_parent(sql, table).await? {
            let text = format!(
                "table {quoted} will be created as a standalone table; {}",
                partitions::partition_hint(quoted, &parent)
            );
            self.add_warning(text, String::new());
        }
        Ok(())
    }

    /// Returns the table as DML statements name it, or `None` if startup would refuse it or alter
    /// it first.
    async fn resolve_table(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        all: &[TableSchema],
        missing: MissingPolicy,
        quoted: &str,
    ) -> Result<Option<String>, Failure> {
        match find(sql, table, LookupPolicy::create_nothing(), &Lineage::default()).await {
            Ok(info) => {
                if let Err(problem) = info.check_not_partition_of(all.iter()) {
                    self.add_problem(&problem);
                }
                return Ok(Some(info.relation_expr));
            }
            Err(TableLookupError::Server(failure)) => return Err(failure),
            Err(TableLookupError::Mismatch(problem))
                if missing.add_columns && problem.kind == Kind::ColumnMissing =>
            {
                self.check_ownership(sql, quoted).await?;
            }
            Err(TableLookupError::Mismatch(problem)) => self.add_problem(&problem),
        }
        Ok(None)
    }

    /// Checks that the role can read and write the table and sees all rows. On a new replica the
    /// table must be empty.
    async fn check_privileges(
        &mut self,
        sql: &mut Sql,
        quoted: &str,
        relation: &str,
        names: &[&str],
        is_new_replica: bool,
    ) -> Result<(), Failure> {
        let missing_query = "SELECT pg_catalog.string_agg(p, ', ')
                     FROM pg_catalog.unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) p
                     WHERE NOT pg_catalog.has_table_privilege($1, p)
                       AND (p = 'DELETE' OR EXISTS (SELECT FROM pg_catalog.unnest($2::text[]) c
                                                    WHERE NOT pg_catalog.has_column_privilege($1, c, p)))";
        let missing: Option<String> = sql
            .query_cached(missing_query, &[&quoted, &names])
            .await?
            .first()
            .and_then(|row| row.get(0));
        let row_security =
            "SELECT FROM pg_catalog.row_security_active($1::text) is_active WHERE is_active";
        if let Some(missing) = missing {
            let grant = format!("GRANT {missing} ON {quoted} TO {};", quote(self.role));
            self.add_error(format!("the role lacks {missing} on table {quoted}"), grant);
        } else if !sql.query_cached(row_security, &[&quoted]).await?.is_empty() {
            let text =
                format!("table {quoted} has row security, which would hide rows from the role");
            self.add_error(text, format!("ALTER ROLE {} BYPASSRLS;", quote(self.role)));
        } else if is_new_replica
            && !sql.query(&format!("SELECT FROM {relation} LIMIT 1"), &[]).await?.is_empty()
            && !remedy::has_only_extension_rows(sql, quoted, relation).await?
        {
            self.add_problem(&remedy::not_empty(sql, quoted, relation).await?);
        }
        Ok(())
    }

    /// Checks an existing table for anything that may refuse or alter values, or lose rows in a
    /// crash.
    fn check_columns(&mut self, quoted: &str, table: &TableSchema, found: &CatalogTable) {
        for TypeMismatch { column: name, replica_type, source_type } in
            mismatched_types(table, found)
        {
            let sql_type = quote(&source_type);
            self.add_warning(
                format!(
                    "column {name} of table {quoted} is {replica_type} here and {source_type} at \
                     the source: values may be changed or rejected"
                ),
                alter_type(quoted, (&name, &replica_type), &sql_type),
            );
        }
        let is_sent = |name: &str| table.columns.iter().any(|column| column.name == name);
        // A trigger may supply a value for a required column.
        let mut required: Vec<String> = found
            .columns
            .iter()
            .filter(|(name, column)| column.is_required && !is_sent(name))
            .map(|(name, _)| quote(name))
            .collect();
        required.sort_unstable();
        for name in required.iter().filter(|_| !found.may_suppress_rows) {
            let mut outline = Outline::new(quoted);
            outline.add_not_null(name);
            self.add_error(
                format!(
                    "table {quoted} rejects rows without a value for column {name}, which the \
                     source does not have"
                ),
                Outline::new(quoted).alter(&outline, Runner::Administrator).concat(),
            );
        }
        for name in found.not_valid.iter().map(|name| quote(name)) {
            let text = format!(
                "constraint {name} of table {quoted} is NOT VALID: old rows of the source may \
                 violate it and stop the copy"
            );
            self.add_warning(text, format!("ALTER TABLE {quoted} DROP CONSTRAINT {name};"));
        }
        if found.unlogged {
            let text = format!(
                "table {quoted} is UNLOGGED: a crash of this server empties it, and it is then \
                 copied again"
            );
            self.add_warning(text, format!("ALTER TABLE {quoted} SET LOGGED;"));
        }
    }

    /// Checks that the role can use the sequences of columns that exist only on the replica.
    async fn check_sequences(
        &mut self,
        sql: &mut Sql,
        quoted: &str,
        sent: &[&str],
    ) -> Result<(), Failure> {
        let unusable = "SELECT DISTINCT s.oid::regclass::text
                      FROM pg_catalog.pg_attrdef d
                      JOIN pg_catalog.pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
                      JOIN pg_catalog.pg_depend p ON p.classid = 'pg_catalog.pg_attrdef'::regclass AND p.objid = d.oid
                           AND p.refclassid = 'pg_catalog.pg_class'::regclass
                      JOIN pg_catalog.pg_class s ON s.oid = p.refobjid
                      WHERE d.adrelid = pg_catalog.to_regclass($1) AND a.attname <> ALL ($2)
                        AND CASE WHEN s.relkind = 'S' THEN NOT pg_catalog.has_sequence_privilege(s.oid, 'USAGE, UPDATE') END";
        for row in sql.query_cached(unusable, &[&quoted, &sent]).await? {
            let sequence: String = row.get(0);
            let grant = format!("GRANT USAGE ON SEQUENCE {sequence} TO {};", quote(self.role));
            self.add_error(
                format!(
                    "the role may not use sequence {sequence}, which generates values for table \
                     {quoted}"
                ),
                grant,
            );
        }
        Ok(())
    }

    /// Checks that the role can create a missing table.
    async fn check_can_create(
        &mut self,
        sql: &mut Sql,
        namespace: &str,
        quoted: &str,
    ) -> Result<(), Failure> {
        let namespace = quote(namespace);
        let can_create = "SELECT pg_catalog.has_schema_privilege(oid, 'CREATE') FROM pg_catalog.pg_namespace
                   WHERE oid = pg_catalog.to_regnamespace($1)
                   UNION ALL SELECT pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') LIMIT 1";
        if sql
            .query(can_create, &[&namespace])
            .await?
            .first()
            .is_some_and(|row| row.get::<_, Option<bool>>(0) == Some(false))
        {
            let role = quote(self.role);
            let fix = format!(
                "CREATE SCHEMA IF NOT EXISTS {namespace};\nGRANT USAGE, CREATE ON SCHEMA \
                 {namespace} TO {role};"
            );
            let text = format!("the role may not create the missing table {quoted}");
            self.add_error(text, fix);
        }
        Ok(())
    }

    /// Checks that the role owns a table, so that it can add missing columns.
    async fn check_ownership(&mut self, sql: &mut Sql, quoted: &str) -> Result<(), Failure> {
        let owns = "SELECT FROM pg_catalog.pg_class
                    WHERE oid = pg_catalog.to_regclass($1) AND pg_catalog.pg_has_role(relowner, 'USAGE')";
        if sql.query(owns, &[&quoted]).await?.is_empty() {
            let fix = format!("ALTER TABLE {quoted} OWNER TO {};", quote(self.role));
            self.add_error(
                format!("table {quoted} lacks columns, and only its owner may add them"),
                fix,
            );
        }
        Ok(())
    }
}
