//! Prepares the workers of a Citus replica. Citus passes on neither passwords nor all privileges,
//! so every run probes the workers as untorn's role, and repairs what is missing. It also keeps
//! the functions that run as the administrator away from the workers.

use super::context::Context;
use super::report::Report;
use super::script::{Mode, Script};
use super::secret;
use untorn_pg_client::{Failure, Sql, literal};
use untorn_replica::{WorkerFault, worker_faults};
use untorn_schema::roles::SetupStep;

/// Takes untorn's privileged functions out of Citus's management, whether this run or an earlier one
/// has created them. Citus would create them on a new worker without their `REVOKE`.
pub(super) async fn confine_functions(script: &mut Script<'_>) -> Result<(), Failure> {
    let mut steps = Vec::new();
    for row in script.sql.query(include_str!("citus_functions.sql"), &[]).await? {
        let name: String = row.try_get("name")?;
        let subject = format!("the removal of {name} from the Citus workers");
        steps.push(SetupStep::new(subject, row.try_get("statements")?));
    }
    script.steps(&steps).await?;
    script.describe("keep the functions that run as the administrator only at the coordinator");
    Ok(())
}

async fn faults_of(sql: &mut Sql, role: &str) -> Result<Vec<WorkerFault>, Failure> {
    sql.text(&format!("SET ROLE {role}")).await?;
    let faults = worker_faults(sql).await;
    sql.text("RESET ROLE").await?;
    faults
}

/// Lets the coordinator log in to the workers with the role's password.
async fn store_password(sql: &mut Sql, role: &str, password: &str) -> Result<(), Failure> {
    let escaped = password.replace('\\', r"\\").replace('\'', r"\'");
    // An outdated password is replaced. An entry with other settings is an administrator's.
    let insert = format!(
        "INSERT INTO pg_dist_authinfo AS stored VALUES (0, '{role}', {})
         ON CONFLICT (rolename, nodeid) DO UPDATE SET authinfo = excluded.authinfo
         WHERE stored.authinfo ~ '^password=[^ ]*$'",
        literal(&format!("password='{escaped}'"))
    );
    sql.text("BEGIN").await?;
    secret::attempt(sql, &insert).await?.ok();
    sql.text("COMMIT").await.map(drop)
}

/// The workers must already know the role. The check that ends `untorn init` reports whatever this
/// user cannot repair.
pub(super) async fn prepare_workers(
    sql: &mut Sql,
    context: &Context<'_>,
    mode: Mode,
    report: &mut Report,
) -> Result<(), Failure> {
    let role = &context.writer;
    let mut faults = faults_of(sql, role).await?;
    if faults.iter().any(WorkerFault::may_need_password) {
        report.changes.push(format!("store the password of {role} in pg_dist_authinfo"));
        if mode == Mode::Commit {
            store_password(sql, role, context.passwords.of(role)).await?;
            faults = faults_of(sql, role).await?;
        }
    }
    if mode == Mode::Commit {
        // The daemon checks that the application's roles have a password too, but cannot read any.
        sql.text(&format!("GRANT SELECT (rolename) ON pg_dist_authinfo TO {role}")).await.ok();
    }
    for fault in faults {
        let Some(grant) = fault.grant_sql() else { continue };
        if mode == Mode::Commit {
            sql.text(&grant).await.ok();
        }
        report.changes.push(format!("let {role} create and write shards on {}", fault.worker));
        report.statements.push(grant);
    }
    Ok(())
}
