//! Plans what `untorn uninstall` removes from a PostgreSQL replica, promoted or not: the
//! transaction log, the schema `untorn`, and the writing role. The replicated tables and roles
//! stay.

use super::log;
use super::plan::{Plan, Step, abbreviate};
use super::role::Role;
use super::server::Server;
use untorn_pg_client::own_schema::{has_rows, has_table};
use untorn_pg_client::{Failure, Sql};

/// Lists the tables that untorn has closed to readers (rule "fail closed").
const CLOSED_TABLES: &str = "
    SELECT polrelid::regclass::text AS name FROM pg_policy
    WHERE polname = 'untorn_deny_all' ORDER BY name";

pub(super) async fn plan(server: &Server) -> Result<Plan, Failure> {
    let mut plan = Plan::default();
    let mut role = Role::read(server).await?;
    let has_schema = examine_schema(server, &mut plan).await?;
    if role.is_none() && !has_schema && server.configured_log.is_none() {
        return Ok(plan);
    }
    let mut dropped_schemas = log::plan(server, role.as_mut(), &mut plan).await?;
    dropped_schemas.push("untorn".to_owned());

    // One query generates the statements, and labels each with its stage.
    let query = include_str!("replica_steps.sql");
    let rows = server.sql.query_cached(query, &[&server.role, &dropped_schemas]).await?;
    let steps = |stage: &str| -> Result<Vec<Step>, Failure> {
        let mut steps = Vec::new();
        for row in &rows {
            if row.try_get::<_, &str>("stage")? == stage {
                steps.push(Step { sql: row.try_get("sql")?, table: row.try_get("locked")? });
            }
        }
        Ok(steps)
    };

    if has_schema {
        plan.add(steps("drop")?);
        plan.add(steps("schema")?);
        keep_missing_changes(&server.sql, &mut plan).await?;
        plan.add(["DROP SCHEMA untorn CASCADE;".to_owned()]);
    }
    if let Some(role) = &mut role {
        let query = include_str!("kept_owner.sql");
        let names = server.sql.query_cached(query, &[&server.role, &dropped_schemas]).await?;
        role.kept_as = names.first().map(|row| row.try_get("name")).transpose()?;
    }
    if role.as_ref().is_none_or(|role| role.kept_as.is_none()) {
        plan.add(steps("owner")?);
    }
    plan.add(steps("comment")?);
    plan.add(steps("membership")?);
    if let Some(role) = role {
        role.plan(&mut plan)?;
    }
    Ok(plan)
}

/// Moves the changes that failovers have lost to a schema that stays. They may exist nowhere else.
async fn keep_missing_changes(sql: &Sql, plan: &mut Plan) -> Result<(), Failure> {
    for row in sql.query_cached(include_str!("keep_missing.sql"), &[]).await? {
        let schema: &str = row.try_get("schema")?;
        plan.add([row.try_get::<_, String>("sql")?]);
        plan.notes.push(format!(
            "the changes that a failover has lost stay in the schema {schema}; drop it once you \
             have reviewed them"
        ));
    }
    Ok(())
}

/// Returns whether the schema `untorn` exists. Fails if it is another installation's, or cannot be
/// dropped without other objects.
async fn examine_schema(server: &Server, plan: &mut Plan) -> Result<bool, Failure> {
    let rows = server.sql.query_cached(include_str!("replica_state.sql"), &[]).await?;
    let Some(row) = rows.first() else { return Ok(false) };
    let owner: &str = row.try_get("owner")?;
    if owner != server.role {
        if server.configured_user.as_deref() != Some(owner) {
            return Err(Failure::connection(format!(
                "schema untorn belongs to {owner}, not to {}; give that installation's --prefix \
                 or --config",
                server.role
            )));
        }
        if !row.try_get::<_, bool>("may_drop")? {
            return Err(Failure::connection(format!(
                "this user may not drop schema untorn; use a login that has the privileges of its \
                 owner {owner}"
            )));
        }
    }

    let dependents: Vec<String> = row.try_get("dependents")?;
    if !dependents.is_empty() {
        return Err(Failure::connection(format!(
            "these objects depend on schema untorn; drop or change them first: {}",
            abbreviate(&dependents)
        )));
    }

    note_consequences(server, plan).await?;
    Ok(true)
}

/// Whether replication has started, other than into a schema for each source. An administrator who
/// has not joined untorn's role cannot see that.
async fn may_need_promotion(sql: &Sql) -> Result<bool, Failure> {
    let may_read = "SELECT true FROM pg_namespace
        WHERE nspname = 'untorn' AND pg_has_role(nspowner, 'USAGE')";
    if sql.shared_text(may_read).await?.is_none() {
        return has_table(sql, "progress").await;
    }
    Ok(has_rows(sql, "progress").await? && !has_rows(sql, "source_schemas").await?)
}

/// Notes what is lost with the schema `untorn`, and what stays behind.
async fn note_consequences(server: &Server, plan: &mut Plan) -> Result<(), Failure> {
    let sql = &server.sql;
    if !has_table(sql, "promotion").await? && may_need_promotion(sql).await? {
        plan.notes.push(
            "this replica is not promoted, so its sequences may be behind its rows. If \
             applications will write here, run `untorn promote` first"
                .to_owned(),
        );
    }
    if has_rows(sql, "locked_out").await? {
        plan.notes.push(
            "the application stays locked out; to end that, run `untorn switchover --unlock` first"
                .to_owned(),
        );
    }
    if has_table(sql, "cron_job").await? {
        plan.notes.push("the sources' pg_cron jobs in untorn.cron_job are dropped".to_owned());
    }

    let closed = server.sql.query_cached(CLOSED_TABLES, &[]).await?;
    let closed: Vec<String> =
        closed.iter().map(|row| row.try_get("name")).collect::<Result<_, _>>()?;
    if !closed.is_empty() {
        plan.notes.push(format!(
            "these tables keep the policy untorn_deny_all, because they lack their sources' row \
             security: {}",
            abbreviate(&closed)
        ));
    }
    Ok(())
}
