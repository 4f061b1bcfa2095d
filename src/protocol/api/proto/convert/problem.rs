//! Converts a [`Problem`] to its protobuf message and back.
//!
//! The kind is sent by name, so a receiver that does not know it reads it as `Kind::Other`.

use crate::proto::admin as pb;
use untorn_core::problem::{Details, Kind, Problem, Server, Severity};

impl From<Problem> for pb::Problem {
    fn from(problem: Problem) -> Self {
        let Details {
            severity: _,
            kind,
            server,
            table,
            transaction,
            message,
            remedy,
            sql,
            sql_server,
            commands,
            offline,
            is_lock_conflict: _,
        } = problem.into_details();
        let (server, label) = server.map(|Server { name, label }| (name, label)).unzip();
        let kind = kind.name().to_owned();
        let server_label = label.unwrap_or_default();
        Self {
            kind,
            server,
            server_label,
            table,
            transaction,
            message,
            remedy,
            sql,
            sql_server,
            commands,
            offline,
        }
    }
}

impl From<pb::Problem> for Problem {
    fn from(problem: pb::Problem) -> Self {
        let pb::Problem {
            kind,
            server,
            server_label,
            table,
            transaction,
            message,
            remedy,
            sql,
            sql_server,
            commands,
            offline,
        } = problem;
        let kind = Kind::named(&kind);
        let server = server.map(|name| Server { name, label: server_label });
        Details {
            kind,
            server,
            table,
            transaction,
            message,
            remedy,
            sql,
            sql_server,
            commands,
            offline,
            is_lock_conflict: false,
            severity: Severity::Error,
        }
        .into()
    }
}
