//! The faults of a server as a whole, as opposed to the errors of a single statement.

use crate::Failure;
use crate::login::NO_RESPONSE;
use tokio_postgres::error::SqlState;
use untorn_core::problem::ServerState;

/// Returns what a failed login says about its server. An error in the configuration, such as a
/// missing database, says nothing. Whoever needs the session reports that, with its own remedy.
pub(super) fn of_login(failure: &Failure) -> ServerState {
    match SqlState::from_code(&failure.code) {
        _ if failure.code.is_empty() && failure.message == NO_RESPONSE => ServerState::Silent,
        _ if ends_session(failure) => ServerState::Down,
        SqlState::INVALID_PASSWORD | SqlState::INVALID_AUTHORIZATION_SPECIFICATION => {
            ServerState::LoginRejected
        }
        SqlState::TOO_MANY_CONNECTIONS => ServerState::TooManyConnections,
        SqlState::DISK_FULL => ServerState::DiskFull,
        _ => ServerState::Ok,
    }
}

/// Returns what a failed statement says about its server.
pub(super) fn of_statement(failure: &Failure) -> ServerState {
    match SqlState::from_code(&failure.code) {
        SqlState::DISK_FULL => ServerState::DiskFull,
        // A trigger can raise the same code for a single table.
        SqlState::READ_ONLY_SQL_TRANSACTION if failure.origin.routine != "exec_stmt_raise" => {
            ServerState::ReadOnly
        }
        _ => ServerState::Ok,
    }
}

/// Whether the connection is lost. Only a new login can tell whether the server is, too.
pub(super) fn ends_session(failure: &Failure) -> bool {
    failure.code.is_empty()
        || [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN, SqlState::CANNOT_CONNECT_NOW]
            .contains(&SqlState::from_code(&failure.code))
}
