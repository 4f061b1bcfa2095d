//! Classifies a source server's errors as transient or fatal for its stream.

use crate::postgres::decoding::charset::{ENCODING_REMEDY, is_unencodable};
use crate::postgres::server::consistency::STREAM_GAP;
use untorn_api::source::SourceError;
use untorn_core::problem::{Kind, Server};
use untorn_pg_client::Failure;

/// How a source interprets a [`Failure`].
pub(super) trait SourceFailure {
    /// Converts an error that occurred while the server decoded its WAL. Decoding uses the catalog
    /// as of the time of each write, so changes written while the publication did not exist can
    /// never be decoded, even if it is created later.
    fn while_decoding(&self, server: &Server) -> SourceError;

    /// Converts the error into the one that this server's stream reports.
    fn to_source_error(&self, server: &Server) -> SourceError;
}

impl SourceFailure for Failure {
    fn while_decoding(&self, server: &Server) -> SourceError {
        let message = match &*self.code {
            _ if is_unencodable(self) => format!("{}; {ENCODING_REMEDY}", self.message),
            STREAM_GAP => self.message.clone(),
            // The slot exists, so the undefined object is the publication, whatever the language of
            // the message.
            "42704" => format!(
                "the publication did not exist at the time of the next change, so PostgreSQL \
                 cannot decode that change ({}); create the publication if it is missing",
                self.message
            ),
            _ => return self.to_source_error(server),
        };
        SourceError::Stop(server.problem(Kind::SlotLost, message))
    }

    fn to_source_error(&self, server: &Server) -> SourceError {
        let message = &self.message;
        let unavailable = |message: String| server.problem(Kind::SourceUnavailable, message);
        let transient = unavailable(message.clone());
        match self.code.as_str() {
            "" => SourceError::Retry(unavailable(format!("no connection: {message}"))),
            "28P01" | "28000" => SourceError::Retry(
                unavailable(format!("the server rejected the login: {message}")).with_remedy(
                    "check the user, the password in the URL, password_file or PGPASSFILE, and \
                     pg_hba.conf",
                ),
            ),
            "3D000" => SourceError::Stop(
                transient.with_remedy("correct the URL (if the database was renamed, specify its new name)"),
            ),
            "42501" => SourceError::Stop(server.problem(Kind::SourcePrivilege, message).with_remedy(
                "the user needs REPLICATION (on Amazon RDS the role rds_replication), SELECT on \
                 the published tables, and BYPASSRLS if they use row-level security",
            )),
            "53300" => SourceError::Retry(transient.with_remedy("raise max_connections or max_wal_senders")),
            "53400" if self.origin.routine == "ReplicationSlotCreate" => SourceError::Retry(transient.with_remedy(
                "raise max_replication_slots, or drop an unused slot: SELECT slot_name \
                 FROM pg_replication_slots WHERE NOT active",
            )),
            "55006" => SourceError::Retry(unavailable(format!("the slot is in use: {message}"))),
            // Startup, shutdown, termination and lock timeouts are all transient.
            "57P01" | "57P02" | "57P03" | "57014" | "55P03" | "40001" | "40P01" | "25P04" => SourceError::Retry(transient),
            code if ["08", "53", "58"].iter().any(|class| code.starts_with(class)) => SourceError::Retry(transient),
            code => SourceError::Stop(server.problem(Kind::SourceError, format!("{message} (SQLSTATE {code})"))),
        }
    }
}
