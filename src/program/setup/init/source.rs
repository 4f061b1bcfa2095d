//! Prepares a source: untorn's role, the event triggers and the publication.
//!
//! `untorn init` calls `set_up` first as a rehearsal, which is rolled back, and then to commit.
//! What the administrator may not do is recorded in the report, as an obstacle or a warning.

use super::citus_source::{lacks_metadata_sql, publish_metadata};
use super::context::Context;
use super::publication::{Publication, Publishing};
use super::report::{Report, listed};
use super::script::{Mode, Script};
use crate::administrator::Administrator;
use crate::error::SetupError;
use untorn_capture::excluded_columns::ColumnPolicy;
use untorn_capture::triggers::{PREFIX, Triggers};
use untorn_pg_client::literal;
use untorn_pg_client::{Failure, Sql};
use untorn_schema::Selection;
use untorn_schema::roles::SetupStep;
use untorn_source::postgres::how_to_set;

const TABLES_WITH_ROW_SECURITY: &str = "
    SELECT nspname::text AS schema, c.oid::regclass::text AS name
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relrowsecurity AND nspname <> 'untorn' ORDER BY name";

/// Sets a database up as a source, or rehearses that.
pub(super) async fn set_up(
    server: &mut Administrator,
    publishing: Publishing<'_>,
    context: &Context<'_>,
    mode: Mode,
) -> Result<Report, SetupError> {
    let role = &format!("{}_reader", publishing.name);
    if server.is_citus_worker() {
        let mut report =
            check_worker(&mut server.sql, role).await.map_err(|it| server.error(&it.message))?;
        add_citus_metadata(server, publishing.name, mode, &mut report).await?;
        return Ok(report);
    }
    let in_transaction = async {
        server.sql.adapt_to_citus().await?;
        let mut publication =
            Publication::plan(&mut server.sql, publishing, role, context.options).await?;
        let mut script = Script::begin(&mut server.sql, role).await?;
        require_logical_decoding(&mut script).await?;
        if script.create_role(context, &context.reader).await? {
            allow_replication(&mut script).await?;
            allow_plpgsql(&mut script).await?;
            allow_reading(&mut script, &context.schemas).await?;
            bypass_row_security(&mut script, &context.schemas).await?;
            script.describe(format!(
                "set up role {role}, which can read all tables and their changes"
            ));
            if context.options.new_signing_key
                || Triggers::read(script.sql, role).await?.has_exposed_key()
            {
                script.replace_signing_key(context).await?;
            }
            publication.prepare(&mut script).await?;
            check_history(&mut script, &context.naming.columns).await?;
        }
        Ok::<_, Failure>((script.end(mode).await?, publication))
    };
    let (mut report, publication) = in_transaction.await.map_err(|failure| {
        server.error(&format!(
            "{}; this server is unchanged, so fix that and run the command again",
            failure.message
        ))
    })?;

    // Setting the replica identities locks tables, so it is neither rehearsed nor part of the
    // transaction.
    if mode == Mode::Commit {
        publication.apply(&mut server.sql, context.user).await.map_err(|failure| {
            server.error(&format!("{}; run the command again to finish", failure.message))
        })?;
    }
    add_citus_metadata(server, publishing.name, mode, &mut report).await?;
    Ok(report)
}

/// Warns if exclusions make this server withhold its new columns, because polling can miss the name
/// that a pattern matches.
async fn check_history(script: &mut Script<'_>, columns: &ColumnPolicy) -> Result<(), Failure> {
    if columns.excluded.is_empty() || columns.withholds_new {
        return Ok(());
    }
    // The triggers sign their notes with a key that is derived from this catalog.
    let can_sign = format!(
        "SELECT true FROM pg_proc WHERE proname = 'columns' AND pronamespace = to_regnamespace({})
            AND has_table_privilege(proowner, 'pg_authid', 'SELECT')",
        literal(&format!("{PREFIX}{}", script.role))
    );
    if script.sql.text(&can_sign).await?.is_none() {
        script.report.warnings.push(
            "without a superuser's event triggers, this server records no history of its columns. \
             A new column may have had an excluded name, so new columns and tables are withheld \
             until you list them in source.admit_columns"
                .to_owned(),
        );
    }
    Ok(())
}

/// Checks the parameters of a Citus worker, which gets everything else from its coordinator.
async fn check_worker(sql: &mut Sql, role: &str) -> Result<Report, Failure> {
    let mut script = Script::begin(sql, role).await?;
    require_logical_decoding(&mut script).await?;
    script.end(Mode::Rehearsal).await
}

async fn add_citus_metadata(
    server: &mut Administrator,
    publication: &str,
    mode: Mode,
    report: &mut Report,
) -> Result<(), SetupError> {
    if server.citus_node.is_some() && server.holds(&lacks_metadata_sql(publication)).await? {
        report.changes.push("publish Citus's placements and transactions".to_owned());
        if mode == Mode::Commit {
            let published = publish_metadata(&mut server.sql, publication).await;
            published.map_err(|failure| server.error(&failure.message))?;
        }
    }
    Ok(())
}

/// A server parameter that logical replication depends on.
struct Requirement {
    parameter: &'static str,
    /// The SQL comparison that is true for an insufficient value.
    is_lacking: &'static str,
    suggested_value: &'static str,
    problem: &'static str,
}

const REQUIREMENTS: [Requirement; 3] = [
    Requirement {
        parameter: "wal_level",
        is_lacking: "<> 'logical'",
        suggested_value: "logical",
        problem: "logical decoding is off",
    },
    Requirement {
        parameter: "max_replication_slots",
        is_lacking: "= '0'",
        suggested_value: "10",
        problem: "the server allows no replication slots",
    },
    Requirement {
        parameter: "max_wal_senders",
        is_lacking: "= '0'",
        suggested_value: "10",
        problem: "the server allows no replication connections",
    },
];

async fn require_logical_decoding(script: &mut Script<'_>) -> Result<(), Failure> {
    for Requirement { parameter, is_lacking, suggested_value, problem } in REQUIREMENTS {
        let query = format!("SELECT true WHERE current_setting('{parameter}') {is_lacking}");
        if script.sql.text(&query).await?.is_some() {
            let (hint, statement) = how_to_set(script.service, parameter, suggested_value);
            script.report.obstacles.push(if statement.is_empty() {
                format!("{problem}{hint}")
            } else {
                format!("{problem}; run this, and restart the server:\n{statement}")
            });
        }
    }
    Ok(())
}

/// Lets the role use PL/pgSQL. The daemon runs a `DO` block to cancel a copy that blocks the
/// application.
async fn allow_plpgsql(script: &mut Script<'_>) -> Result<(), Failure> {
    let grant = format!("GRANT USAGE ON LANGUAGE plpgsql TO {};", script.role);
    let may_use = "has_language_privilege(oid, 'plpgsql', 'USAGE')";
    if let Err(reason) = script.ensure(may_use, std::slice::from_ref(&grant)).await? {
        script.report.obstacles.push(format!("have a superuser run {grant} ({reason})"));
    }
    Ok(())
}

/// Lets the role open replication connections. Some hosted services grant that through a group.
async fn allow_replication(script: &mut Script<'_>) -> Result<(), Failure> {
    let role = script.role;
    let (condition, grant) = match script.service.and_then(|service| service.replication_role) {
        Some(group) => (
            format!("rolreplication OR pg_has_role(oid, to_regrole('{group}'), 'MEMBER')"),
            format!("GRANT {group} TO {role};"),
        ),
        None => ("rolreplication".to_owned(), format!("ALTER ROLE {role} REPLICATION;")),
    };
    if let Err(reason) = script.ensure(&condition, std::slice::from_ref(&grant)).await? {
        script.report.obstacles.push(format!(
            "this user may not let {role} replicate ({reason}); put a password in \
             {role}.password, and have a superuser or the service's console run:\nCREATE ROLE \
             {role} LOGIN PASSWORD '…'; {grant}"
        ));
    }
    Ok(())
}

/// A privilege that the role lacks.
struct Grant {
    /// A table that cannot be read without it.
    table: Option<String>,
    statement: String,
}

async fn missing_grants(
    script: &mut Script<'_>,
    schemas: &Selection,
) -> Result<Vec<Grant>, Failure> {
    let mut grants = Vec::new();
    for row in script.sql.query(include_str!("source_grants.sql"), &[&script.role]).await? {
        if row.try_get::<_, Option<&str>>("schema")?.is_none_or(|schema| schemas.has(schema)) {
            grants.push(Grant {
                table: row.try_get("object")?,
                statement: row.try_get("statement")?,
            });
        }
    }
    Ok(grants)
}

async fn allow_reading(script: &mut Script<'_>, schemas: &Selection) -> Result<(), Failure> {
    let role = script.role;
    // This membership covers future tables, and reveals nothing that a replication connection does
    // not.
    let reads_all = "pg_has_role(oid, 'pg_read_all_data', 'USAGE')";
    if script.ensure(reads_all, &[format!("GRANT pg_read_all_data TO {role};")]).await?.is_ok() {
        return Ok(());
    }

    // Fall back to a grant on each schema and table.
    let step = |Grant { statement, .. }| SetupStep::new(format!("`{statement}`"), statement);
    let steps: Vec<SetupStep> =
        missing_grants(script, schemas).await?.into_iter().map(step).collect();
    script.steps(&steps).await?;
    script.report.warnings.push(format!(
        "this user may not grant pg_read_all_data, so {role} gets a privilege on each table, \
         which dumps then contain. The tables of a new owner cannot be copied until you run this \
         command again"
    ));

    // A `GRANT` without effect only warns, so check what is still missing.
    let missing = missing_grants(script, schemas).await?;
    let mut tables: Vec<String> = missing.into_iter().filter_map(|grant| grant.table).collect();
    tables.sort_unstable();
    tables.dedup();
    if !tables.is_empty() {
        script.report.obstacles.push(format!(
            "this user may not let {role} read {}; become a member of their owners, or omit their \
             schemas with --exclude",
            listed(&tables)
        ));
    }
    Ok(())
}

/// Gives the role BYPASSRLS. A refusal is an obstacle only if a replicated table has row security.
async fn bypass_row_security(script: &mut Script<'_>, schemas: &Selection) -> Result<(), Failure> {
    let role = script.role;
    let Err(reason) =
        script.ensure("rolbypassrls", &[format!("ALTER ROLE {role} BYPASSRLS;")]).await?
    else {
        return Ok(());
    };

    let mut tables: Vec<String> = Vec::new();
    for row in script.sql.query(TABLES_WITH_ROW_SECURITY, &[]).await? {
        if schemas.has(row.try_get("schema")?) {
            tables.push(row.try_get("name")?);
        }
    }

    let lacking = format!("this user may not give {role} BYPASSRLS ({reason})");
    if tables.is_empty() {
        script
            .report
            .warnings
            .push(format!("{lacking}, so a table with row security could not be copied"));
    } else {
        script.report.obstacles.push(format!(
            "{lacking}, which it needs to copy {}; have a superuser or the service grant that, or \
             omit their schemas with --exclude",
            listed(&tables)
        ));
    }
    Ok(())
}
