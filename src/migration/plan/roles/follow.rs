//! Changes the replica's roles as far as the daemon's role may.
//!
//! `plan` chooses the changes, and this module runs them. A refused change is no error. It is
//! reported in the resulting `RoleState`. Throughout, `writer` is the unquoted name of untorn's
//! role at the replica.

use super::ledger::RoleLedger;
use super::lock_out::{self, LockOut};
use super::plan::{LockOuts, Planner};
use super::settings::with_server_wide;
use super::{Change, Fact, RoleState, Roles, passwords};
use crate::migrate::is_transient;
use crate::settings::Settings;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::info;
use untorn_pg_client::{Failure, Sql};

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("only an administrator may change that")]
    AdministratorsOnly,
    #[error("untorn.change_role is not installed")]
    FunctionMissing,
    #[error("{}", .0.message)]
    Server(Failure),
}

impl Planner {
    /// Creates a planner from the replica's current roles, ledger and lock-out.
    pub(super) async fn read(
        sql: &mut Sql,
        sources: &[Arc<Roles>],
        writer: &str,
    ) -> Result<Self, Failure> {
        let replica = Roles::read(sql).await?;
        let lock_out = LockOut::read(sql).await?;
        let replica_settings = Settings::read(sql).await?;
        let extend = |source| with_server_wide(source, &replica, &replica_settings);
        let sources = Vec::from_iter(sources.iter().map(extend));
        let planner = Self::new(&sources, replica, RoleLedger::load(sql).await?, writer);
        Ok(Self { lock_out, replica_settings, ..planner })
    }
}

/// Compares the roles without changing them.
pub(crate) async fn compare(
    sql: &mut Sql,
    sources: &[Arc<Roles>],
    writer: &str,
) -> Result<RoleState, Failure> {
    Ok(Planner::read(sql, sources, writer).await?.state(&BTreeMap::new()))
}

/// Tries to make a change. The inner error is a refusal, which the transaction survives. The outer
/// error is transient, such as a lost connection.
async fn attempt(
    sql: &mut Sql,
    change: &Change,
    replica: &Roles,
) -> Result<Result<(), Refusal>, Failure> {
    if change.fact().is_some_and(Fact::is_left_to_init) {
        return Ok(Err(Refusal::AdministratorsOnly));
    }
    let statement = if replica.function.is_some() {
        change.call_sql()
    } else if matches!(change, Change::Grant(fact) if !fact.admits()) {
        // Only `untorn.change_role` checks that a grant affects no other database.
        return Ok(Err(Refusal::FunctionMissing));
    } else {
        change.plain_sql(replica)
    };

    judge(sql.attempt(&statement).await?)
}

/// Like [`attempt`], for a request to `untorn.change_role` that contains a secret. It is sent as a
/// parameter, which the server does not log with an error.
pub(super) async fn attempt_request(
    sql: &mut Sql,
    request: &str,
    role: &str,
) -> Result<Result<(), Refusal>, Failure> {
    sql.text("SAVEPOINT request").await?;
    let call = "SELECT untorn.change_role($1, $2, NULL, NULL, NULL)";
    let result = sql.query(call, &[&request, &role]).await.map(drop);
    if result.is_err() {
        sql.text("ROLLBACK TO request").await?;
    }
    sql.text("RELEASE request").await?;
    judge(result)
}

/// Tells a refusal from a transient error.
fn judge(result: Result<(), Failure>) -> Result<Result<(), Refusal>, Failure> {
    match result {
        Err(failure) if is_transient(&failure) => Err(failure),
        Err(failure) if failure.code == SqlState::INSUFFICIENT_PRIVILEGE.code() => {
            Ok(Err(Refusal::AdministratorsOnly))
        }
        result => Ok(result.map_err(Refusal::Server)),
    }
}

/// Changes the roles in the open transaction. A source that could not be read is `None`.
pub async fn follow(
    sql: &mut Sql,
    sources: &[Option<Arc<Roles>>],
    writer: &str,
    lock_outs: LockOuts,
) -> Result<RoleState, Failure> {
    let read: Vec<_> = sources.iter().flatten().cloned().collect();
    let mut planner = Planner::read(sql, &read, writer).await?;
    planner.is_partial = read.len() < sources.len();
    planner.lock_outs = lock_outs;

    let changes = planner.changes();
    let mut failures = BTreeMap::new();
    for change in &changes {
        let result = match planner.setting_request(change) {
            Some(request) if planner.replica.function.is_some() => {
                attempt_request(sql, &request, change.role()).await?
            }
            _ => attempt(sql, change, &planner.replica).await?,
        };
        if let Err(reason) = result {
            failures.insert(change.clone(), reason);
        }
    }

    // `untorn init` copies the first source's passwords.
    if let Some(Some(first)) = sources.first()
        && planner.replica.function.is_some()
        && !planner.shares_roles()
    {
        passwords::follow(sql, &first.passwords).await?;
    }

    if !changes.is_empty() {
        // GRANT and REVOKE only warn if they have no effect, so the roles are read again.
        planner.observe(Roles::read(sql).await?);

        // The changes that are no longer planned have taken effect.
        for change in changes.difference(&planner.changes()) {
            let statement = change.plain_sql(&planner.replica);
            info!(parent: None, statement, "changed a role at the replica");
        }
    }

    planner.forget_dropped();
    planner.forget_arrived();
    planner.ledger.save(sql).await?;
    lock_out::follow(sql, &planner).await?;
    Ok(planner.state(&failures))
}

/// Gives back the logins and CONNECT privileges that the sources have revoked within the last hour,
/// in the open transaction. Operators revoke these to keep an application out of the old primary
/// before a promotion, and the replica has followed. Returns a warning for each.
pub async fn undo_lock_out(sql: &mut Sql) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    let recent = RoleLedger::load(sql).await?.recent;
    if recent.is_empty() {
        return Ok(warnings);
    }

    let replica = Roles::read(sql).await?;
    for change in recent.into_iter().map(Change::Grant) {
        warnings.push(match attempt(sql, &change, &replica).await? {
            Ok(()) => format!("restored {change}, which a source revoked within the last hour"),
            Err(reason) => {
                format!("could not restore {change}: {reason}; run {}", change.plain_sql(&replica))
            }
        });
    }
    Ok(warnings)
}
