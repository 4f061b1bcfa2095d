//! Checks that the user may replicate, and has no more privileges than necessary.

use super::Findings;
use crate::postgres::server::inspect::ServerInfo;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// Whether the user has the role attribute that a stock server requires for replication. A managed
/// service may allow replication without it.
pub(super) async fn has_replication_attribute(sql: &mut Sql) -> Result<bool, Failure> {
    let query =
        "SELECT rolreplication OR rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user";
    Ok(sql.text(query).await?.as_deref() == Some("t"))
}

/// Checks the replication privilege. `has_session` says that a replication session has already
/// proved it. Table privileges are checked separately.
pub(super) async fn check(
    sql: &mut Sql,
    target: &Target,
    server: &ServerInfo,
    has_session: bool,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let user = target.user();
    if !has_session && !has_replication_attribute(sql).await? {
        let grant = match server.service.and_then(|service| service.replication_role) {
            Some(role) => format!("GRANT {} TO {};", quote(role), quote(user)),
            None => format!("ALTER ROLE {} REPLICATION;", quote(user)),
        };
        findings.error(format!("user {user:?} lacks the replication privilege"), grant);
    }

    let superuser = "SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user";
    if sql.text(superuser).await?.as_deref() == Some("t") {
        findings.warning(
            format!(
                "user {user:?} is a superuser; REPLICATION and SELECT on the published tables are \
                 sufficient"
            ),
            "",
        );
    }
    Ok(())
}
