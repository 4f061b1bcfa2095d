//! Changes the replica's roles as far as the daemon's role may.

use super::ledger::RoleLedger;
use super::lock_out::{self, LockOut};
use super::plan::Planner;
use super::{Change, Fact, RoleState, Roles};
use crate::migrate::is_transient;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::info;
use untorn_pg_client::{Failure, Sql};

const ADMINISTRATORS_ONLY: &str = "only an administrator may change that";

impl Planner {
    pub(super) async fn read(
        sql: &mut Sql,
        sources: &[Arc<Roles>],
        writer: &str,
    ) -> Result<Self, Failure> {
        let replica = Roles::read(sql).await?;
        let lock_out = LockOut::read(sql).await?;
        Ok(Self { lock_out, ..Self::new(sources, replica, RoleLedger::load(sql).await?, writer) })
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

/// The inner error is the reason why the change was not made.
async fn attempt(
    sql: &mut Sql,
    change: &Change,
    replica: &Roles,
) -> Result<Result<(), String>, Failure> {
    let statement = match change {
        _ if change.fact().is_some_and(Fact::is_left_to_init) => {
            return Ok(Err(ADMINISTRATORS_ONLY.to_owned()));
        }
        _ if replica.function.is_some() => change.call_sql(),
        // Nothing would check that the change affects only this database.
        Change::Grant(fact) if !fact.admits() => {
            return Ok(Err("untorn.change_role is not installed".to_owned()));
        }
        _ => change.plain_sql(replica),
    };
    match sql.attempt(&statement).await? {
        Err(failure) if is_transient(&failure) => Err(failure),
        Err(failure) if failure.code == SqlState::INSUFFICIENT_PRIVILEGE.code() => {
            Ok(Err(ADMINISTRATORS_ONLY.to_owned()))
        }
        result => Ok(result.map_err(|failure| failure.message)),
    }
}

/// Changes the roles in the open transaction. A source that could not be read is `None`.
pub async fn follow(
    sql: &mut Sql,
    sources: &[Option<Arc<Roles>>],
    writer: &str,
) -> Result<RoleState, Failure> {
    let read: Vec<_> = sources.iter().flatten().cloned().collect();
    let mut planner = Planner::read(sql, &read, writer).await?;
    planner.is_partial = read.len() < sources.len();
    let changes = planner.changes();
    let mut failures = BTreeMap::new();
    for change in &changes {
        if let Err(reason) = attempt(sql, change, &planner.replica).await? {
            failures.insert(change.clone(), reason);
        }
    }
    if !changes.is_empty() {
        // GRANT and REVOKE only warn if they have no effect.
        planner.observe(Roles::read(sql).await?);
        for change in changes.difference(&planner.changes()) {
            info!(parent: None, statement = change.plain_sql(&planner.replica), "changed a role at the replica");
        }
    }
    planner.forget_dropped();
    planner.forget_arrived();
    planner.ledger.save(sql).await?;
    lock_out::follow(sql, &planner).await?;
    Ok(planner.state(&failures))
}

/// Gives back the logins and CONNECT privileges that the sources have revoked within the last hour, in
/// the open transaction. That is how an application is kept out before a promotion. Returns warnings.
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
