//! Errors of a CDC service. Their messages name the stream, the position, the rule and the remedy.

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
    /// It violates the named rule in `cdc.proto`.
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
    pub name: String,
    pub url: String,
    pub tablet: String,
}

impl ServiceErrors {
    fn subject(&self) -> String {
        format!("stream {}: tablet {:?} of the CDC service at {}", self.name, self.tablet, self.url)
    }

    /// The service violated the protocol in its response to `call`, which stops the stream.
    pub(super) fn violation(&self, call: &str, error: impl Display) -> SourceError {
        self.reject(call, RecordError::Violation("", error.to_string()), None)
    }

    /// A record or its position is invalid. If its transaction is given, the remedy offers to skip
    /// it.
    pub(super) fn record(
        &self,
        at: OpId,
        error: RecordError,
        of: Option<&SourceTransactionId>,
    ) -> SourceError {
        self.reject(&format!("GetCdcRecords at {at}"), error, of)
    }

    pub(super) fn reject(
        &self,
        call: &str,
        cause: RecordError,
        of: Option<&SourceTransactionId>,
    ) -> SourceError {
        let (what, remedy) = match cause {
            RecordError::Catalog(error) => return error,
            RecordError::Unknown(what) => (
                format!("sends {what} of no kind that this version of untorn knows in {call}"),
                "run a newer untorn",
            ),
            RecordError::Violation(rule, cause) => {
                let rule =
                    if rule.is_empty() { String::new() } else { format!(" (rule {rule:?})") };
                (
                    format!("breaks the protocol in {call}: {cause}{rule}"),
                    "fix the service and run `untorn retry`",
                )
            }
        };
        let remedies = of.map_or_else(String::new, |transaction| {
            format!(", {}", dispute_remedies(&self.name, transaction))
        });
        let problem =
            Problem::from(format!("{} {what}; nothing of that answer was taken", self.subject()));
        let problem = of.into_iter().fold(problem, Problem::with_transaction);
        SourceError::Stop(problem.with_remedy(format!("{remedy}{remedies}")))
    }

    /// A response belongs to a history that lacks records which the replica has.
    pub(super) fn history_mismatch(&self, error: &str) -> SourceError {
        let message = format!(
            "{} {error} (rule \"history\"). It failed over to a server that was behind, was \
             restored, or is another store; nothing of that history was taken",
            self.subject()
        );
        stop(message, format!("bring the former server back, or {}", self.recopy_remedy()))
    }

    /// A record names a tablet that cannot be read.
    pub(super) fn unreadable_tablet(&self, at: OpId, unread: &str, why: &str) -> SourceError {
        let message = format!(
            "{} names tablet {unread:?} at {at}, which no [[source.tablets]] entry reads and \
             {why}; nothing of that answer was taken",
            self.subject()
        );
        let remedy = "let ListTablets name it, or add an entry for it and start again. If the name is \
             wrong, correct the record";
        stop(message, format!("{remedy}, or {}", self.recopy_remedy()))
    }

    /// A tablet that was adopted as new is older than the copy.
    pub(super) fn not_copied(&self) -> SourceError {
        let message = format!(
            "{} was not listed when the source was copied, so the replica lacks its rows",
            self.subject()
        );
        stop(message, format!("name it in `all_tablets`, then {}", self.recopy_remedy()))
    }

    pub(super) fn no_copies(&self) -> SourceError {
        let remedy = "let it serve Subscribe and GetRows, or start over: stop untorn, empty data_dir and \
             those of the tablet servers, and let the service send every row from 0.0 on";
        stop(format!("{} serves no copies", self.subject()), remedy.to_owned())
    }

    fn recopy_remedy(&self) -> String {
        format!("copy the source again: `untorn recopy --server {}`", self.name)
    }

    /// A call failed with a gRPC status.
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
                    "stream {name}: {lost} is gone from tablet {tablet:?} of the CDC service at \
                     {url} ({call}: {text})"
                );
                SourceError::Stop(
                    Problem::new(Kind::CheckpointLost, message).with_remedy(self.recopy_remedy()),
                )
            }
            Code::NotFound => stop(
                format!(
                    "stream {name}: the CDC service at {url} has no tablet {tablet:?} ({text}), \
                     and no other address has"
                ),
                format!(
                    "add its server to `url` of a [[source.tablets]] entry, or correct `tablet`. \
                     If the tablet is gone, {}",
                    self.recopy_remedy()
                ),
            ),
            Code::FailedPrecondition => SourceError::Stop(
                format!("stream {name}: the CDC service at {url} refuses: {text}").into(),
            ),
            Code::Unimplemented if call.starts_with("GetRows") => self.no_copies(),
            Code::InvalidArgument | Code::Unimplemented => stop(
                format!("stream {name}: the server at {url} refuses {call} ({})", describe(status)),
                "check that `url` is the address of a CDC service that knows this version of the \
                 protocol"
                    .to_owned(),
            ),
            _ => {
                let message = format!(
                    "stream {name}: the CDC service at {url} does not answer {call} ({})",
                    describe(status)
                );
                SourceError::Retry(match is_certificate_error(status) {
                    true => Problem::new(Kind::SourceCertificate, message).with_remedy(
                        "check `tls.ca`, and that the server's certificate has the URL's host",
                    ),
                    false => Problem::new(Kind::SourceUnavailable, message),
                })
            }
        }
    }
}

fn stop(message: String, remedy: String) -> SourceError {
    SourceError::Stop(Problem::from(message).with_remedy(remedy))
}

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
