//! What is wrong with a service, in words that name the stream, the place, the rule and the remedy.

use crate::coordinator::ways_on;
use crate::problem::{Kind, Problem};
use crate::proto::transport::describe;
use crate::proto::wire::Malformed;
use crate::record::{OpId, SourceTransactionId};
use crate::source::SourceError;
use std::fmt::Display;
use tonic::{Code, Status};

/// Why a record or a row is not taken.
pub(super) enum RecordFault {
    /// It breaks the rule of this name in `cdc.proto`.
    Breaks(&'static str, String),
    /// It is of a newer protocol.
    Unknown(&'static str),
    /// The catalog did not take its schema.
    Catalog(SourceError),
}

impl From<Malformed> for RecordFault {
    fn from(fault: Malformed) -> Self {
        Self::Breaks("", fault.to_string())
    }
}

/// Words for faults of one stream's service.
#[derive(Clone)]
pub struct ServiceFaults {
    pub name: String,
    pub url: String,
    pub tablet: String,
}

impl ServiceFaults {
    fn who(&self) -> String {
        format!("stream {}: tablet {:?} of the CDC service at {}", self.name, self.tablet, self.url)
    }

    /// The service broke the protocol in its answer to `call`: the stream stops by name.
    pub(super) fn stop(&self, call: &str, fault: impl Display) -> SourceError {
        self.refuse(call, RecordFault::Breaks("", fault.to_string()), None)
    }

    /// A record that cannot be taken, or its place. Its transaction can be given up, if one is named.
    pub(super) fn record(&self, at: OpId, fault: RecordFault, of: Option<&SourceTransactionId>) -> SourceError {
        self.refuse(&format!("GetCdcRecords at {at}"), fault, of)
    }

    pub(super) fn refuse(&self, call: &str, fault: RecordFault, of: Option<&SourceTransactionId>) -> SourceError {
        let (what, remedy) = match fault {
            RecordFault::Catalog(error) => return error,
            RecordFault::Unknown(what) => {
                (format!("sends {what} of no kind that this version of untorn knows in {call}"), "run a newer untorn")
            }
            RecordFault::Breaks(rule, fault) => {
                let rule = if rule.is_empty() { String::new() } else { format!(" (rule {rule:?})") };
                (format!("breaks the protocol in {call}: {fault}{rule}"), "fix the service and run `untorn retry`")
            }
        };
        let ways = of.map_or_else(String::new, |transaction| format!(", {}", ways_on(&self.name, transaction)));
        let problem = Problem::from(format!("{} {what}; nothing of that answer was taken", self.who()));
        let problem = of.into_iter().fold(problem, Problem::of_transaction);
        SourceError::Stop(problem.with_remedy(format!("{remedy}{ways}")))
    }

    /// An answer is of a history that lacks what the replica has.
    pub(super) fn history(&self, fault: &str) -> SourceError {
        let message = format!(
            "{} {fault} (rule \"history\"). It failed over to a server that was behind, was restored, or is another store; \
             nothing of that history was taken",
            self.who()
        );
        stop(message, format!("bring the former server back, or {}", self.recopy()))
    }

    /// A record names a tablet that cannot be read.
    pub(super) fn unread(&self, at: OpId, unread: &str, why: &str) -> SourceError {
        let message = format!(
            "{} names tablet {unread:?} at {at}, which no [[source.tablets]] entry reads and {why}; nothing of that answer was \
             taken",
            self.who()
        );
        let remedy =
            "let ListTablets name it, or add an entry for it and start again. If the name is wrong, correct the record";
        stop(message, format!("{remedy}, or {}", self.recopy()))
    }

    /// A tablet that was taken for a new one is older than the copy.
    pub(super) fn not_copied(&self) -> SourceError {
        let message =
            format!("{} was not listed when the source was copied, so the replica lacks its rows", self.who());
        stop(message, format!("name it in `all_tablets`, then {}", self.recopy()))
    }

    pub(super) fn no_copies(&self) -> SourceError {
        let remedy = "let it serve Subscribe and GetRows, or start over: stop untorn, empty data_dir and those of the tablet \
                      servers, and let the service send every row from 0.0 on";
        stop(format!("{} serves no copies", self.who()), remedy.to_owned())
    }

    fn recopy(&self) -> String {
        format!("copy the source again: `untorn recopy --server {}`", self.name)
    }

    /// A call that ended with a status.
    pub(super) fn status(&self, status: &Status, call: &str) -> SourceError {
        let Self { name, url, tablet } = self;
        let text = status.message();
        match status.code() {
            // What tonic says of an answer that it does not take has no code of its own.
            Code::OutOfRange if text.contains("message length too large") => {
                self.refuse(call, RecordFault::Breaks("limits", text.to_owned()), None)
            }
            Code::Internal if text.starts_with("failed to decode Protobuf message") => self.stop(call, text),
            Code::DataLoss => self.stop(call, text),
            Code::OutOfRange => {
                let gone = if call.starts_with("GetRows") { "the copy's time" } else { "the checkpoint" };
                let message = format!(
                    "stream {name}: {gone} is gone from tablet {tablet:?} of the CDC service at {url} ({call}: {text})"
                );
                SourceError::Stop(Problem::new(Kind::CheckpointLost, message).with_remedy(self.recopy()))
            }
            Code::NotFound => stop(
                format!(
                    "stream {name}: the CDC service at {url} has no tablet {tablet:?} ({text}), and no other address has"
                ),
                format!(
                    "add its server to `url` of a [[source.tablets]] entry, or correct `tablet`. If the tablet is gone, {}",
                    self.recopy()
                ),
            ),
            Code::FailedPrecondition => {
                SourceError::Stop(format!("stream {name}: the CDC service at {url} refuses: {text}").into())
            }
            Code::Unimplemented if call.starts_with("GetRows") => self.no_copies(),
            Code::InvalidArgument | Code::Unimplemented => stop(
                format!("stream {name}: the server at {url} refuses {call} ({})", describe(status)),
                "check that `url` is the address of a CDC service that knows this version of the protocol".to_owned(),
            ),
            _ => {
                let message =
                    format!("stream {name}: the CDC service at {url} does not answer {call} ({})", describe(status));
                SourceError::Retry(match is_certificate_error(status) {
                    true => Problem::new(Kind::SourceCertificate, message)
                        .with_remedy("check `tls.ca`, and that the server's certificate has the URL's host"),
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
        let wrapped = error.downcast_ref::<std::io::Error>().and_then(|error| error.get_ref()?.downcast_ref());
        matches!(
            wrapped.or_else(|| error.downcast_ref()),
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))
        )
    })
}
