//! What a server refuses, as one line that says what, where and how to mend it.

use crate::coordinator::START_OVER;
use crate::postgres::Failure;
use crate::source::SourceError;
use crate::source::postgres::decoding::charset::{MEND, is_unencodable};
use crate::source::postgres::server::consistency::PASSED_OVER;

/// What to do where a stream cannot go on from where it was.
#[must_use]
pub fn copy_again(tablet: &str) -> String {
    format!(
        "copy this source server again: untorn recopy --server {tablet} (with a PostgreSQL replica, start over: {START_OVER})"
    )
}

impl Failure {
    /// The failure of a server while it decodes its WAL. It does so with the catalog of the time at which that was written:
    /// what was written while there was no publication cannot be decoded ever, and one that is created later does not help.
    #[must_use]
    pub fn while_decoding(&self, server: &str, tablet: &str) -> SourceError {
        if is_unencodable(self) {
            return SourceError::Stop(format!("{server}: {}; {MEND}, and {}", self.message, copy_again(tablet)));
        }
        if self.code == PASSED_OVER {
            return SourceError::Stop(format!("{server}: {}; {}", self.message, copy_again(tablet)));
        }
        // The slot is there, so what is missing is the publication, in whatever language that is said.
        if self.code != "42704" {
            return self.at(server);
        }
        SourceError::Stop(format!(
            "{server}: {} at the time of the next change, so PostgreSQL cannot decode that change; create the publication \
             if it is missing, and {}",
            self.message,
            copy_again(tablet)
        ))
    }

    /// The failure of one server, as the stream reports it.
    #[must_use]
    pub fn at(&self, server: &str) -> SourceError {
        let message = &self.message;
        match self.code.as_str() {
            "" => SourceError::Retry(format!("{server}: no connection: {message}")),
            "28P01" | "28000" => SourceError::Retry(format!(
                "{server}: the server rejected the login: {message}; check the user, the password in the URL, \
                 password_file or PGPASSFILE, and pg_hba.conf"
            )),
            "3D000" => SourceError::Stop(format!(
                "{server}: {message}; correct the URL (a database that was renamed continues under its new name)"
            )),
            "42501" => SourceError::Stop(format!(
                "{server}: {message}; the user needs REPLICATION (on Amazon RDS the role rds_replication), SELECT on the published tables, and BYPASSRLS where \
                 they have row security"
            )),
            "53300" => SourceError::Retry(format!("{server}: {message}; raise max_connections or max_wal_senders")),
            // As of `temp_file_limit`, which is another matter.
            "53400" if !message.contains("max_replication_slots") => SourceError::Retry(format!("{server}: {message}")),
            "53400" => SourceError::Retry(format!(
                "{server}: {message}; raise max_replication_slots, or drop a slot that nobody reads: SELECT slot_name \
                 FROM pg_replication_slots WHERE NOT active"
            )),
            "55006" => SourceError::Retry(format!("{server}: the slot is in use: {message}")),
            // Starting up, shutting down, killed, or a lock that was not to be had in time: all pass.
            "57P01" | "57P02" | "57P03" | "57014" | "55P03" | "40001" | "40P01" | "25P04" => {
                SourceError::Retry(format!("{server}: {message}"))
            }
            code if code.starts_with("08") || code.starts_with("53") || code.starts_with("58") => {
                SourceError::Retry(format!("{server}: {message}"))
            }
            code => SourceError::Stop(format!("{server}: {message} (SQLSTATE {code})")),
        }
    }
}
