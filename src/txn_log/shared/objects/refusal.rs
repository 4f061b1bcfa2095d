//! An object store's error responses. The library reduces most of them to text, so the HTTP client
//! turns them into a typed error before the library sees them.

use crate::shared::connection::AttemptError;
use crate::shared::store::{connection_error, find_cause, unavailable};
use object_store::Error;
use std::{fmt, io};
use untorn_api::proto::transport::with_causes;
use untorn_api::txn_log::LogError;

pub(super) const NO_CONDITIONAL_PUT: &str = "the store does not support conditional put \
    (If-None-Match), so two daemons could both commit; use one that does, or another log.kind";

pub(super) const ALLOW_REMEDY: &str =
    "allow untorn to list, read, write and delete in that directory";

/// An error response. S3, Google and Azure all describe an error in XML with a code and a message.
/// Only these are kept, because the rest may include the request's signature.
#[derive(Debug)]
pub(super) struct Refusal {
    status: u16,
    code: String,
    message: String,
}

/// The reason for a failure, independent of the provider's status and error codes.
#[derive(PartialEq)]
enum Cause {
    Unsupported,
    NoBucket,
    WrongKey,
    Denied,
    Full,
    RateLimit,
    /// A conditional put overlapped another request. The object need not exist.
    Conflict,
    Other,
}

impl Refusal {
    /// Parses a response. Returns `None` if the library should handle it: a success, or a report
    /// that the object is missing or already exists.
    pub(super) fn of(status: u16, body: &[u8]) -> Option<Self> {
        let body = String::from_utf8_lossy(body);
        let code = element_text(&body, "<Code>").unwrap_or_default().to_owned();
        let message = element_text(&body, "<Message>").unwrap_or_default().to_owned();
        let refusal = Self { status, code, message };

        // The status alone is not enough. For example, 404 can also mean that the bucket is
        // missing.
        let is_expected_status = matches!(status, ..400 | 404 | 409 | 412);
        if is_expected_status && refusal.cause() == Cause::Other { None } else { Some(refusal) }
    }

    fn cause(&self) -> Cause {
        match (self.status, &*self.code) {
            (501, _) | (_, "NotImplemented") => Cause::Unsupported,
            (_, "NoSuchBucket" | "ContainerNotFound") => Cause::NoBucket,
            (401, _) | (_, "SignatureDoesNotMatch" | "InvalidAccessKeyId") => Cause::WrongKey,
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => Cause::Full,
            // The response to a batch of deletions has status 200, and a code for each object.
            (403, _) | (_, "AccessDenied") => Cause::Denied,
            (429, _) | (_, "SlowDown" | "ServerBusy") => Cause::RateLimit,
            (409, "ConditionalRequestConflict" | "OperationAborted") => Cause::Conflict,
            _ => Cause::Other,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HTTP status {}", self.status)?;
        for part in [&self.code, &self.message] {
            if !part.is_empty() {
                write!(f, ": {part}")?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for Refusal {}

/// Returns the text of the first XML element with this opening tag.
fn element_text<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(tag)?;
    let (text, _) = rest.split_once("</")?;
    Some(text)
}

/// Finds the reason for a library error. A store in a local directory fails with I/O errors instead
/// of HTTP responses.
fn cause(error: &Error) -> Cause {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, StorageFull};
    match (error, find_cause::<io::Error>(error).map(io::Error::kind)) {
        (Error::NotImplemented { .. }, _) => Cause::Unsupported,
        (Error::PermissionDenied { .. }, _) | (_, Some(PermissionDenied)) => Cause::Denied,
        (_, Some(StorageFull | QuotaExceeded)) => Cause::Full,
        _ => find_cause(error).map_or(Cause::Other, Refusal::cause),
    }
}

/// Turns a lack of permission into `None`.
pub(super) fn if_allowed<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if cause(&error) == Cause::Denied => Ok(None),
        Err(error) => Err(error),
    }
}

/// Decides whether a failed request is worth repeating, and adds the remedy to its message.
pub(super) fn classify(error: &Error) -> AttemptError {
    let refusal = find_cause::<Refusal>(error).map(Refusal::to_string);
    let with_remedy = |remedy| {
        let full_text = || with_causes(error.to_string(), std::error::Error::source(error));
        format!("{}; {remedy}", refusal.clone().unwrap_or_else(full_text))
    };
    match cause(error) {
        Cause::Unsupported => LogError::Unusable(NO_CONDITIONAL_PUT.into()).into(),
        Cause::NoBucket => unavailable(with_remedy("create the bucket, or correct log.url")).into(),
        Cause::WrongKey => unavailable(with_remedy("check log.user and log.password_file")).into(),
        Cause::Denied => unavailable(with_remedy(ALLOW_REMEDY)).into(),
        Cause::Full => unavailable(with_remedy("free some space in the store")).into(),
        Cause::RateLimit => AttemptError::Transient(with_remedy("raise log.heartbeat_interval")),
        Cause::Conflict | Cause::Other => {
            AttemptError::Transient(refusal.unwrap_or_else(|| connection_error(error)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_judged_by_its_status_and_code_and_not_by_its_message() {
        let cause = |status, code: &str| {
            let body = format!("<Code>{code}</Code><Message>Forbidden Quota SlowDown</Message>");
            Refusal::of(status, body.as_bytes()).map(|refusal| refusal.cause())
        };
        assert!(cause(404, "NoSuchKey").is_none() && cause(412, "PreconditionFailed").is_none());
        assert!(cause(404, "NoSuchBucket") == Some(Cause::NoBucket));
        assert!(cause(200, "AccessDenied") == Some(Cause::Denied));
        assert!(cause(403, "SignatureDoesNotMatch") == Some(Cause::WrongKey));
        assert!(cause(409, "BlobAlreadyExists").is_none());
        assert!(cause(409, "ConditionalRequestConflict") == Some(Cause::Conflict));
        assert!(cause(500, "InternalError") == Some(Cause::Other));
    }
}
