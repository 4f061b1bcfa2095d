//! Connection poolers between untorn and a server.
//!
//! One that keeps a server's session for as long as ours lasts is as good as none. One that gives it to another client after every
//! transaction is refused before anything is set: what a session sets there, other applications would write with, without their
//! foreign keys and triggers.

use super::connect::Target;
use super::error::Failure;
use super::login::Session;
use super::sql::Sql;

/// How often two sessions are asked who serves them. A pool gives what was returned last, or longest ago, so that two questions
/// are enough while nobody else uses it, and any that somebody comes between.
const QUESTIONS: usize = 6;

const REFUSED: &str = "the URL leads to a connection pooler (PgBouncer, Supavisor, pgcat, RDS Proxy or the like) that gives the \
                       session to other clients between transactions. They would write without foreign keys and triggers, as \
                       untorn does; write the server's own address, or that of a pool with pool_mode = session";

/// Refuses a pooler that gives this session away. `process` serves it now; a server's own session says the same at login.
///
/// # Errors
/// It is such a pooler, or that cannot be told.
pub async fn refuse(target: &Target, sql: &mut Sql, process: i32) -> Result<(), Failure> {
    if sql.process() == process {
        return Ok(());
    }
    let (mut other, _) = target.open::<Sql>().await.map_err(|failure| Failure {
        message: format!("{} (of a connection pooler, which must have room for several sessions)", failure.message),
        ..failure
    })?;
    let who = "SELECT pg_catalog.pg_backend_pid()";
    let mine = sql.ask(who).await?;
    for _ in 0..QUESTIONS {
        // Twice each: a pool that takes turns would answer two who take turns always alike.
        for _ in 0..2 {
            if other.ask(who).await? == mine {
                return Err(refused());
            }
        }
        for _ in 0..2 {
            if sql.ask(who).await? != mine {
                return Err(refused());
            }
        }
    }
    Ok(())
}

/// Whether that is what a session was refused for.
#[must_use]
pub fn is_refused(failure: &Failure) -> bool {
    failure.message == REFUSED
}

fn refused() -> Failure {
    Failure::new("08P01", REFUSED)
}
