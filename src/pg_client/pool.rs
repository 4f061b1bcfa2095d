//! Detects connection poolers between untorn and a server.
//!
//! A pooler in session mode is harmless. One that hands the server session to another client after
//! each transaction is rejected before anything is set. Otherwise other applications would inherit
//! untorn's settings, and write with their foreign keys and triggers disabled.

use super::connect::Target;
use super::error::{Failure, Rejection};
use super::login::Session;
use super::sql::Sql;
use tokio_postgres::error::SqlState;

/// How many times the backend process IDs of two sessions are compared. An idle pool hands out the
/// most or the least recently returned connection, so two probes expose it. A busy pool is exposed
/// by any probe during which another client takes the backend.
const PROBES: usize = 6;

const REJECTION_MESSAGE: &str = "the URL points to a connection pooler (PgBouncer, Supavisor, \
    pgcat, RDS Proxy or the like) that shares the session with other clients between transactions. \
    They would write with foreign keys and triggers disabled, as untorn does; specify the server's \
    own address, or that of a pool with pool_mode = session";

/// Rejects a pooler that shares this session with other clients.
///
/// # Errors
/// The URL leads to such a pooler, or the check itself failed.
pub async fn reject_transaction_pooler(target: &Target, sql: &mut Sql) -> Result<(), Failure> {
    // In session mode, this session keeps its backend, and a second session never gets it.
    let (mut other, _) = target.open::<Sql>(None).await.map_err(|failure| Failure {
        message: format!(
            "{} (from a connection pooler, which must allow several sessions)",
            failure.message
        ),
        ..failure
    })?;
    let pid_query = "SELECT pg_catalog.pg_backend_pid()";
    let own_pid = sql.query_value(pid_query).await?;
    for _ in 0..PROBES {
        // Twice per session: a round-robin pool would always give two alternating clients the same
        // backend each.
        for _ in 0..2 {
            if other.query_value(pid_query).await? == own_pid {
                return Err(rejection());
            }
        }
        for _ in 0..2 {
            if sql.query_value(pid_query).await? != own_pid {
                return Err(rejection());
            }
        }
    }
    Ok(())
}

/// Whether `failure` is the rejection of a transaction pooler.
#[must_use]
pub fn is_pooler_rejection(failure: &Failure) -> bool {
    failure.origin.rejection == Some(Rejection::Pooler)
}

fn rejection() -> Failure {
    Failure::new(SqlState::PROTOCOL_VIOLATION.code(), REJECTION_MESSAGE)
        .with_rejection(Rejection::Pooler)
}
