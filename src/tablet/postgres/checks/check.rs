//! What `untorn check --connect` asks a replica server: rights, what untorn keeps there, and the tables. Nothing is changed
//! there.

use super::{citus, onward_publication, remedy};
use crate::postgres::{Failure, Finding, Sql, Target, quote};
use crate::problem::{Kind, Problem};
use crate::record::TableSchema;
use crate::tablet::postgres::error::tablet_error;
use crate::tablet::postgres::sessions::take_over::{FORMAT, no_prepared_transactions};
use crate::tablet::postgres::tables::catalogue::{CatalogTable, catalogued};
use crate::tablet::postgres::tables::find::{Lineage, MissingPolicy, ShapeError, find, other_types};
use crate::tablet::postgres::tables::names::alter_type;
use crate::tablet::postgres::tables::types::Types;
use crate::tablet::postgres::tables::{create, names, partitions, types};
use std::collections::BTreeSet;

/// The oldest version, as `server_version_num` says it: rights to set a parameter came with it.
const VERSION_MIN: u32 = 150_000;

/// What was learned of a replica server.
pub struct ReplicaFindings {
    /// What is the matter with it.
    pub findings: Vec<Finding>,
    /// What it is, one line.
    pub summary: String,
    /// The source tablets that it shows transactions of.
    pub shows: Vec<String>,
}

/// Asks a server, one of several or the only one, whether these tables can be written to. `types` are the sources'.
///
/// # Errors
/// The server cannot be asked at all, for people.
pub async fn check(
    target: &Target,
    tables: &[TableSchema],
    types: &Types,
    missing: MissingPolicy,
    several: bool,
) -> Result<ReplicaFindings, String> {
    let label = target.label();
    let failed = |failure: Failure| tablet_error(&failure, &label, target.user()).to_string();
    let mut sql = target.sql().await.map_err(failed)?;
    let mut checking = ServerCheck { server: &label, role: target.user(), findings: Vec::new(), shows: Vec::new() };
    let summary = checking.ask(&mut sql, tables, missing).await.map_err(failed)?;
    checking.types(tables, types, &types::made(&mut sql).await.map_err(failed)?);
    if several && sql.text("SHOW max_prepared_transactions").await.map_err(failed)?.as_deref() == Some("0") {
        checking.lacks(&no_prepared_transactions(&label));
    }
    for (fault, text, mend) in citus::findings(&mut sql, tables, several).await.map_err(failed)? {
        checking.found(fault, &text, mend);
    }
    let ServerCheck { findings, shows, .. } = checking;
    Ok(ReplicaFindings { findings, summary, shows })
}

struct ServerCheck<'a> {
    server: &'a str,
    role: &'a str,
    findings: Vec<Finding>,
    shows: Vec<String>,
}

impl ServerCheck<'_> {
    fn found(&mut self, fault: bool, text: &str, sql: String) {
        self.findings.push(Finding { fault, text: format!("{}: {text}", self.server), sql });
    }

    fn fault(&mut self, text: impl AsRef<str>, sql: impl Into<String>) {
        self.found(true, text.as_ref(), sql.into());
    }

    /// Compares what the types of these tables are made of.
    fn types(&mut self, tables: &[TableSchema], source: &Types, server: &Types) {
        let names: BTreeSet<&str> =
            tables.iter().flat_map(|table| &table.columns).map(|column| &*column.type_name).collect();
        for (text, sql, fault) in names.into_iter().filter_map(|name| types::lacks(name, source, server)) {
            self.found(fault, &text, sql);
        }
    }

    /// What the start would say of a table, with its SQL behind it.
    fn lacks(&mut self, problem: &Problem) {
        let text = problem
            .remedy
            .as_ref()
            .map_or_else(|| problem.message.clone(), |remedy| format!("{}; {remedy}", problem.message));
        self.fault(text, problem.sql.clone().unwrap_or_default());
    }

    async fn ask(&mut self, sql: &mut Sql, tables: &[TableSchema], missing: MissingPolicy) -> Result<String, Failure> {
        let version: u32 =
            sql.text("SHOW server_version_num").await?.and_then(|text| text.parse().ok()).unwrap_or_default();
        if version < VERSION_MIN {
            self.fault("PostgreSQL 15 or newer is needed", "");
            return Ok(format!("{}: a replica server of version {version}", self.server));
        }
        if sql.text("SELECT pg_catalog.pg_is_in_recovery()").await?.as_deref() == Some("t") {
            self.fault("the server is a standby; name the primary in the URL", "");
        } else if sql.text("SHOW transaction_read_only").await?.as_deref() == Some("on") {
            // For the role alone: whoever closed the database or the server meant the others.
            let mend = "SELECT pg_catalog.format(
                    CASE source WHEN 'user' THEN 'ALTER ROLE %1$I RESET default_transaction_read_only;'
                                WHEN 'database user' THEN 'ALTER ROLE %1$I IN DATABASE %2$I RESET default_transaction_read_only;'
                                ELSE 'BEGIN READ WRITE; ALTER ROLE %1$I IN DATABASE %2$I SET default_transaction_read_only = off; COMMIT;' END,
                    session_user, current_database())
                FROM pg_catalog.pg_settings WHERE name = 'default_transaction_read_only'";
            let mend = sql.text(mend).await?.unwrap_or_default();
            self.fault("the server is read-only", mend);
        }
        // Where an extension lets the role do it, the privilege says nothing of that.
        let set = sql.text("BEGIN; SET LOCAL session_replication_role = replica").await;
        sql.text("ROLLBACK").await?;
        if let Err(failure) = set {
            if failure.code != "42501" {
                return Err(failure);
            }
            let grant = format!("GRANT SET ON PARAMETER session_replication_role TO {};", quote(self.role));
            self.fault("the role may not set session_replication_role: triggers would act twice", grant);
        }
        let progress = self.progress(sql).await?;
        let mut there = 0;
        // What is asked of the catalog here must not make anything.
        sql.text("BEGIN READ ONLY").await?;
        for table in tables {
            there += usize::from(self.table(sql, table, tables, missing, progress.is_none()).await?);
        }
        sql.text("ROLLBACK").await?;
        let version = sql.text("SHOW server_version").await?.unwrap_or_default();
        let progress = progress.unwrap_or_else(|| "nothing was replicated here yet".into());
        Ok(format!("{}: PostgreSQL {version}; {there} of {} tables exist; {progress}", self.server, tables.len()))
    }

    /// What untorn keeps there: how far the server is, where it has begun.
    async fn progress(&mut self, sql: &mut Sql) -> Result<Option<String>, Failure> {
        let schema = "SELECT CASE WHEN pg_catalog.to_regnamespace('untorn') IS NOT NULL
                                  THEN pg_catalog.has_schema_privilege('untorn', 'USAGE')
                                       AND pg_catalog.has_schema_privilege('untorn', 'CREATE')
                                  ELSE pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') END";
        if sql.text(schema).await?.as_deref() == Some("f") {
            let stands =
                sql.text("SELECT pg_catalog.to_regnamespace('untorn') IS NOT NULL").await?.as_deref() == Some("t");
            let role = quote(self.role);
            let mend = if stands {
                format!("ALTER SCHEMA untorn OWNER TO {role};")
            } else {
                format!("CREATE SCHEMA untorn AUTHORIZATION {role};")
            };
            self.fault("the role may not keep its progress in schema untorn", mend);
            return Ok(None);
        }
        if sql.text("SELECT pg_catalog.to_regclass('untorn.progress') IS NULL").await?.as_deref() == Some("t") {
            return Ok(None);
        }
        let held = "SELECT format, log_id, epoch, started, position,
                           ARRAY(SELECT pg_catalog.jsonb_object_keys(streams)) FROM untorn.progress";
        let rows = sql.query(held, &[]).await;
        let rows = match rows {
            Ok(rows) => rows,
            Err(failure) if failure.code == "42501" => {
                let owner = format!("ALTER TABLE untorn.progress OWNER TO {};", quote(self.role));
                self.fault("the role may not read untorn.progress", owner);
                return Ok(None);
            }
            Err(failure) => return Err(failure),
        };
        let Some(row) = rows.first() else { return Ok(None) };
        let (format, log, epoch): (i32, String, i64) = (row.get(0), row.get(1), row.get(2));
        let (started, position): (bool, i64) = (row.get(3), row.get(4));
        self.shows = row.get(5);
        if format != FORMAT {
            self.fault(format!("untorn.progress is of format {format}, and this untorn reads {FORMAT}"), "");
        }
        let shown = if started { format!("shows it up to {position}") } else { "shows nothing of it yet".into() };
        Ok(Some(format!("it belongs to log {log}, epoch {epoch}, and {shown}")))
    }

    /// Looks at one table; whether it is there.
    async fn table(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        all: &[TableSchema],
        missing: MissingPolicy,
        new: bool,
    ) -> Result<bool, Failure> {
        let quoted = names::quoted(&table.name);
        let (namespace, _) = names::parts(&table.name);
        let closed = "SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1 AND NOT pg_catalog.has_schema_privilege(oid, 'USAGE')";
        if !sql.query(closed, &[&&*namespace]).await?.is_empty() {
            let (schema, role) = (quote(&namespace), quote(self.role));
            self.fault(
                format!("the role may not use schema {schema}"),
                format!("GRANT USAGE ON SCHEMA {schema} TO {role};"),
            );
            return Ok(true);
        }
        let stands = "SELECT FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1)";
        let stands = !sql.query(stands, &[&quoted]).await?.is_empty();
        if !stands {
            self.needs_types(sql, table, &quoted).await?;
            if missing.create_tables {
                self.will_be_created(sql, table, &namespace, &quoted).await?;
                return Ok(false);
            }
        }
        let Some(rows) = self.rows_of(sql, table, all, missing, &quoted).await? else { return Ok(stands) };
        if let Some(found) = catalogued(sql, &quoted).await? {
            self.columns(&quoted, table, &found);
        }
        let names: Vec<&str> = table.columns.iter().map(|column| &*column.name).collect();
        self.rights(sql, (&quoted, &rows), &names, new).await?;
        self.sequences(sql, &quoted, &names).await?;
        if let Some((fault, text, mend)) = onward_publication::refuses(sql, table, &quoted, &rows).await? {
            self.found(fault, &text, mend);
        }
        Ok(true)
    }

    /// Names the types that a missing table needs and the server lacks.
    async fn needs_types(&mut self, sql: &mut Sql, table: &TableSchema, quoted: &str) -> Result<(), Failure> {
        let types = create::types(sql, &table.columns.iter().collect::<Vec<_>>()).await?;
        let types = types
            .into_iter()
            .filter(|(_, found)| found.is_none())
            .map(|(name, _)| quote(&name))
            .collect::<Vec<_>>()
            .join(", ");
        if !types.is_empty() {
            let text = format!("table {quoted} needs types {types}: create them as at the source");
            self.fault(text, "");
        }
        Ok(())
    }

    /// Looks at a missing table that the start would create.
    async fn will_be_created(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        namespace: &str,
        quoted: &str,
    ) -> Result<(), Failure> {
        self.creates(sql, namespace, quoted).await?;
        if let Some(whole) = partitions::alike(sql, table).await? {
            let text =
                format!("table {quoted} will be created as one of its own; {}", partitions::maybe(quoted, &whole));
            self.found(false, &text, String::new());
        }
        Ok(())
    }

    /// The table as a statement over its rows takes it; `None` where the start would refuse it, or change it first.
    async fn rows_of(
        &mut self,
        sql: &mut Sql,
        table: &TableSchema,
        all: &[TableSchema],
        missing: MissingPolicy,
        quoted: &str,
    ) -> Result<Option<String>, Failure> {
        match find(sql, table, MissingPolicy::default(), &Lineage::default()).await {
            Ok(shape) => {
                if let Err(what) = shape.check_apart(all.iter()) {
                    self.lacks(&what);
                }
                return Ok(Some(shape.rows));
            }
            Err(ShapeError::Server(failure)) => return Err(failure),
            Err(ShapeError::Lacks(what)) if missing.add_columns && what.kind == Kind::ColumnMissing => {
                self.owns(sql, quoted).await?;
            }
            Err(ShapeError::Lacks(what)) => self.lacks(&what),
        }
        Ok(None)
    }

    /// Whether the role may read and write the rows and sees all of them; a `new` replica's table is to be empty.
    async fn rights(
        &mut self,
        sql: &mut Sql,
        (quoted, rows): (&str, &str),
        names: &[&str],
        new: bool,
    ) -> Result<(), Failure> {
        let lacks = "SELECT pg_catalog.string_agg(p, ', ')
                     FROM pg_catalog.unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) p
                     WHERE NOT pg_catalog.has_table_privilege($1, p)
                       AND (p = 'DELETE' OR EXISTS (SELECT FROM pg_catalog.unnest($2::text[]) c
                                                    WHERE NOT pg_catalog.has_column_privilege($1, c, p)))";
        let lacks: Option<String> = sql.query(lacks, &[&quoted, &names]).await?.first().and_then(|row| row.get(0));
        let hidden = "SELECT FROM pg_catalog.row_security_active($1::text) is_active WHERE is_active";
        if let Some(lacks) = lacks {
            let grant = format!("GRANT {lacks} ON {quoted} TO {};", quote(self.role));
            self.fault(format!("the role lacks {lacks} on table {quoted}"), grant);
        } else if !sql.query(hidden, &[&quoted]).await?.is_empty() {
            let text = format!("table {quoted} has row security, which would hide rows from the role");
            self.fault(text, format!("ALTER ROLE {} BYPASSRLS;", quote(self.role)));
        } else if new && !sql.query(&format!("SELECT FROM {rows} LIMIT 1"), &[]).await?.is_empty() {
            self.lacks(&remedy::not_empty(sql, quoted, rows).await?);
        }
        Ok(())
    }

    /// Looks at what may be refused or changed of a table that is there, or lost with the server.
    fn columns(&mut self, quoted: &str, table: &TableSchema, found: &CatalogTable) {
        for (name, held, wanted) in other_types(table, found) {
            let sql_type = quote(&wanted);
            self.found(
                false,
                &format!("column {name} of table {quoted} is {held} here and {wanted} at the source: values may be changed or refused"),
                alter_type(quoted, (&name, &held), &sql_type),
            );
        }
        let is_sent = |name: &str| table.columns.iter().any(|column| column.name == name);
        // A trigger may give it one.
        let mut demanded: Vec<String> = found
            .columns
            .iter()
            .filter(|(name, column)| column.demanded && !is_sent(name))
            .map(|(name, _)| quote(name))
            .collect();
        demanded.sort_unstable();
        for name in demanded.iter().filter(|_| !found.leaves_out) {
            self.fault(
                format!(
                    "table {quoted} refuses rows without a value for column {name}, which the source does not have"
                ),
                format!("ALTER TABLE {quoted} ALTER COLUMN {name} DROP NOT NULL;"),
            );
        }
        for name in found.not_valid.iter().map(|name| quote(name)) {
            let text = format!(
                "constraint {name} of table {quoted} is NOT VALID: old rows of the source may violate it, and stop the copy"
            );
            self.found(false, &text, format!("ALTER TABLE {quoted} DROP CONSTRAINT {name};"));
        }
        if found.unlogged {
            let text =
                format!("table {quoted} is UNLOGGED: a crash of this server empties it, and it is copied again then");
            self.found(false, &text, format!("ALTER TABLE {quoted} SET LOGGED;"));
        }
    }

    /// Whether the role may take numbers for the columns that only the server has.
    async fn sequences(&mut self, sql: &mut Sql, quoted: &str, sent: &[&str]) -> Result<(), Failure> {
        let closed = "SELECT DISTINCT s.oid::regclass::text
                      FROM pg_catalog.pg_attrdef d
                      JOIN pg_catalog.pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
                      JOIN pg_catalog.pg_depend p ON p.classid = 'pg_catalog.pg_attrdef'::regclass AND p.objid = d.oid
                           AND p.refclassid = 'pg_catalog.pg_class'::regclass
                      JOIN pg_catalog.pg_class s ON s.oid = p.refobjid
                      WHERE d.adrelid = pg_catalog.to_regclass($1) AND a.attname <> ALL ($2)
                        AND CASE WHEN s.relkind = 'S' THEN NOT pg_catalog.has_sequence_privilege(s.oid, 'USAGE, UPDATE') END";
        for row in sql.query(closed, &[&quoted, &sent]).await? {
            let sequence: String = row.get(0);
            let grant = format!("GRANT USAGE ON SEQUENCE {sequence} TO {};", quote(self.role));
            self.fault(
                format!("the role may not use sequence {sequence}, which numbers rows of table {quoted}"),
                grant,
            );
        }
        Ok(())
    }

    /// Whether a table that is missing can be made.
    async fn creates(&mut self, sql: &mut Sql, namespace: &str, quoted: &str) -> Result<(), Failure> {
        let namespace = quote(namespace);
        let may = "SELECT pg_catalog.has_schema_privilege(oid, 'CREATE') FROM pg_catalog.pg_namespace
                   WHERE oid = pg_catalog.to_regnamespace($1)
                   UNION ALL SELECT pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') LIMIT 1";
        if sql.query(may, &[&namespace]).await?.first().is_some_and(|row| !row.get::<_, bool>(0)) {
            let role = quote(self.role);
            let mend = format!(
                "CREATE SCHEMA IF NOT EXISTS {namespace};\nGRANT USAGE, CREATE ON SCHEMA {namespace} TO {role};"
            );
            let text = format!("the role may not create table {quoted}, which is missing");
            self.fault(text, mend);
        }
        Ok(())
    }

    /// Whether columns that a table lacks can be added.
    async fn owns(&mut self, sql: &mut Sql, quoted: &str) -> Result<(), Failure> {
        let owns = "SELECT FROM pg_catalog.pg_class
                    WHERE oid = pg_catalog.to_regclass($1) AND pg_catalog.pg_has_role(relowner, 'USAGE')";
        if sql.query(owns, &[&quoted]).await?.is_empty() {
            let mend = format!("ALTER TABLE {quoted} OWNER TO {};", quote(self.role));
            self.fault(format!("table {quoted} lacks columns, and only its owner may add them"), mend);
        }
        Ok(())
    }
}
