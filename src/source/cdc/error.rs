//! Errors of a CDC service. Their messages name the stream, the position, the rule and the remedy.
//!
//! This module also decides which errors stop a stream until an operator acts (`Stop`), and which
//! are retried automatically (`Retry`).

use std::fmt::Display;
use tonic::{Code, Status};
use untorn_api::proto::convert::Malformed;
use untorn_api::proto::transport::describe;
use untorn_api::source::SourceError;
use untorn_core::coordinator::dispute_remedies;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{OpId, SourceTransactionId};

/// Why a record or a row is rejected.
pub(super) enum RecordError {
    /// It violates `cdc.proto`. The fields are the rule's name, which may be empty, and the cause.
    Violation(&'static str, String),
    /// It belongs to a newer version of the protocol.
    Unknown(&'static str),
    /// The catalog rejected its schema.
    Catalog(SourceError),
}

impl From<Malformed> for RecordError {
    fn from(error: Malformed) -> Self {
        Self::Violation("", error.to_string())
    }
}

/// Builds the errors for one stream's service.
#[derive(Clone)]
pub struct ServiceErrors {
    /// The stream's name.
    pub name: String,
    pub url: String,
    /// The tablet's name at the service.
    pub tablet: String,
}

impl ServiceErrors {
    fn subject(&self) -> String {
        format!("stream {}: tablet {:?} of the CDC service at {}", self.name, self.tablet, self.url)
    }

    /// Returns the error for a response to `call` that violates the protocol.
    pub(super) fn violation(&self, call: &str, error: impl Display) -> SourceError {
        self.reject(call, RecordError::Violation("", error.to_string()), None)
    }

    /// Returns the error for an invalid record or position. If `of` names the record's transaction,
    /// the remedy offers to skip that transaction.
    pub(super) fn record(
        &self,
        at: OpId,
        error: RecordError,
        of: Option<&SourceTransactionId>,
    ) -> SourceError {
        self.reject(&format!("GetCdcRecords at {at}"), error, of)
    }

    /// Like `record`, for the response to any call.
    pub(super) fn reject(
        &self,
        call: &str,
        cause: RecordError,
        of: Option<&SourceTransactionId>,
    ) -> SourceError {
        let (what, remedy) = match cause {
            RecordError::Catalog(error) => return error,
            RecordError::Unknown(what) => {
                (format!("sent {what} of an unknown kind in {call}"), "upgrade untorn")
            }
            RecordError::Violation(rule, cause) => {
                let rule =
                    if rule.is_empty() { String::new() } else { format!(" (rule {rule:?})") };
                (
                    format!("violated the protocol in {call}: {cause}{rule}"),
                    "fix the service and run `untorn retry`",
                )
            }
        };

        let problem =
            Problem::from(format!("{} {what}; the response was discarded", self.subject()));
        let Some(transaction) = of else { return SourceError::Stop(problem.with_remedy(remedy)) };
        let remedy = format!("{remedy}, {}", dispute_remedies(&self.name, transaction));
        SourceError::Stop(problem.with_transaction(transaction).with_remedy(remedy))
    }

    /// Returns the error for a response whose history lacks records that the replica has.
    pub(super) fn history_mismatch(&self, error: &str) -> SourceError {
        let message = format!(
            "{} {error} (rule \"history\"). It failed over to a server that was behind, was \
             restored, or is another store; nothing from that history was accepted",
            self.subject()
        );
        stop(message, format!("restore the previous server, or {}", self.recopy_remedy()))
    }

    /// Returns the error for a record that names a tablet which cannot be read.
    pub(super) fn unreadable_tablet(&self, at: OpId, unread: &str, why: &str) -> SourceError {
        let message = format!(
            "{} refers to tablet {unread:?} at {at}, but that tablet has no [[source.tablets]] \
             entry, and {why}; the response was discarded",
            self.subject()
        );
        let remedy = "make ListTablets return it, or add an entry for it and restart untorn. If \
                      the name is wrong, correct the record";
        stop(message, format!("{remedy}, or {}", self.recopy_remedy()))
    }

    /// Returns the error for a tablet that was adopted as new, but is older than the copy.
    pub(super) fn not_copied(&self) -> SourceError {
        let message = format!(
            "{} was not listed when the source was copied, so the replica lacks its rows",
            self.subject()
        );
        stop(message, format!("list it in `all_tablets`, then {}", self.recopy_remedy()))
    }

    pub(super) fn no_copies(&self) -> SourceError {
        let remedy = "implement Subscribe and GetRows in the service, or reinitialize: stop \
                      untorn, empty data_dir and the tablet servers' data directories, and have \
                      the service send every row from position 0.0";
        stop(format!("{} does not support copying", self.subject()), remedy.to_owned())
    }

    fn recopy_remedy(&self) -> String {
        format!("recopy the source: `untorn recopy --server {}`", self.name)
    }

    /// Converts the gRPC status of a failed call.
    pub(super) fn status(&self, status: &Status, call: &str) -> SourceError {
        let Self { name, url, tablet } = self;
        let text = status.message();
        match status.code() {
            // tonic has no dedicated status code for a response that it rejects.
            Code::OutOfRange if text.contains("message length too large") => {
                self.reject(call, RecordError::Violation("limits", text.to_owned()), None)
            }
            Code::Internal if text.starts_with("failed to decode Protobuf message") => {
                self.violation(call, text)
            }
            Code::DataLoss => self.violation(call, text),
            Code::OutOfRange => {
                let lost =
                    if call.starts_with("GetRows") { "the copy's time" } else { "the checkpoint" };
                let message = format!(
                    "stream {name}: {lost} is no longer available in tablet {tablet:?} of the CDC \
                     service at {url} ({call}: {text})"
                );
                SourceError::Stop(
                    Problem::new(Kind::CheckpointLost, message).with_remedy(self.recopy_remedy()),
                )
            }
            // The client has already searched the other servers for the tablet.
            Code::NotFound => stop(
                format!(
                    "stream {name}: the CDC service at {url} has no tablet {tablet:?} ({text}), \
                     nor does any other address"
                ),
                format!(
                    "add its server to `url` of a [[source.tablets]] entry, or correct `tablet`. \
                     If the tablet no longer exists, {}",
                    self.recopy_remedy()
                ),
            ),
            Code::FailedPrecondition => SourceError::Stop(
                format!("stream {name}: the CDC service at {url} rejected the request: {text}")
                    .into(),
            ),
            Code::Unimplemented if call.starts_with("GetRows") => self.no_copies(),
            Code::InvalidArgument | Code::Unimplemented => stop(
                format!(
                    "stream {name}: the server at {url} rejected {call} ({})",
                    describe(status)
                ),
                "check that `url` is the address of a CDC service that supports this version of \
                 the protocol"
                    .to_owned(),
            ),
            // Any other status is treated as an outage, and retried.
            _ => {
                let message = format!(
                    "stream {name}: the CDC service at {url} does not respond to {call} ({})",
                    describe(status)
                );
                let problem = if is_certificate_error(status) {
                    Problem::new(Kind::SourceCertificate, message).with_remedy(
                        "check `tls.ca`, and that the server's certificate matches the URL's host",
                    )
                } else {
                    Problem::new(Kind::SourceUnavailable, message)
                };
                SourceError::Retry(problem)
            }
        }
    }
}

fn stop(message: String, remedy: String) -> SourceError {
    SourceError::Stop(Problem::from(message).with_remedy(remedy))
}

/// Whether the call failed because of an invalid certificate or a TLS alert from the server.
fn is_certificate_error(status: &Status) -> bool {
    std::iter::successors(std::error::Error::source(status), |error| error.source()).any(|error| {
        // An I/O error does not list the error that it wraps as its source.
        let wrapped = error
            .downcast_ref::<std::io::Error>()
            .and_then(|error| error.get_ref()?.downcast_ref());
        matches!(
            wrapped.or_else(|| error.downcast_ref()),
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))
        )
    })
}
