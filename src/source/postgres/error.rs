//! What a source server's errors mean for its stream.

use crate::postgres::Failure;
use crate::problem::{Kind, Server};
use crate::source::SourceError;
use crate::source::postgres::decoding::charset::{ENCODING_REMEDY, is_unencodable};
use crate::source::postgres::server::consistency::PASSED_OVER;

impl Failure {
    /// An error while the server decodes its WAL. It does so with the catalog of the time at which that was written: what
    /// was written while there was no publication can never be decoded, and one that is created later does not help.
    #[must_use]
    pub fn while_decoding(&self, server: &Server) -> SourceError {
        let message = match &*self.code {
            _ if is_unencodable(self) => format!("{}; {ENCODING_REMEDY}", self.message),
            PASSED_OVER => self.message.clone(),
            // The slot is there, so what is missing is the publication, in whatever language that is said.
            "42704" => format!(
                "the publication did not exist at the time of the next change, so PostgreSQL cannot decode that change ({}); \
                 create the publication if it is missing",
                self.message
            ),
            _ => return self.at(server),
        };
        SourceError::Stop(server.problem(Kind::SlotLost, message))
    }

    /// The error of one server, as the stream reports it.
    #[must_use]
    pub fn at(&self, server: &Server) -> SourceError {
        let message = &self.message;
        let unavailable = |message: String| server.problem(Kind::SourceUnavailable, message);
        let passing = unavailable(message.clone());
        match self.code.as_str() {
            "" => SourceError::Retry(unavailable(format!("no connection: {message}"))),
            "28P01" | "28000" => SourceError::Retry(
                unavailable(format!("the server rejected the login: {message}")).with_remedy(
                    "check the user, the password in the URL, password_file or PGPASSFILE, and pg_hba.conf",
                ),
            ),
            "3D000" => SourceError::Stop(
                passing.with_remedy("correct the URL (a database that was renamed continues under its new name)"),
            ),
            "42501" => SourceError::Stop(server.problem(Kind::SourcePrivilege, message).with_remedy(
                "the user needs REPLICATION (on Amazon RDS the role rds_replication), SELECT on the published tables, and \
                 BYPASSRLS where they have row security",
            )),
            "53300" => SourceError::Retry(passing.with_remedy("raise max_connections or max_wal_senders")),
            "53400" if self.origin.routine == "ReplicationSlotCreate" => SourceError::Retry(passing.with_remedy(
                "raise max_replication_slots, or drop a slot that nobody reads: SELECT slot_name FROM pg_replication_slots \
                 WHERE NOT active",
            )),
            "55006" => SourceError::Retry(unavailable(format!("the slot is in use: {message}"))),
            // Starting up, shutting down, killed, or a lock that was not to be had in time: all pass.
            "57P01" | "57P02" | "57P03" | "57014" | "55P03" | "40001" | "40P01" | "25P04" => SourceError::Retry(passing),
            code if ["08", "53", "58"].iter().any(|class| code.starts_with(class)) => SourceError::Retry(passing),
            code => SourceError::Stop(server.problem(Kind::SourceError, format!("{message} (SQLSTATE {code})"))),
        }
    }
}
