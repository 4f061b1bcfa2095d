//! Converts [`LeaderError`] to a gRPC status and back. The error itself is carried in the status's
//! binary details.

use prost::Message;
use tonic::{Code, Status};
use untorn_api::leader::LeaderError;
use untorn_api::proto::convert::Malformed;
use untorn_api::proto::transaction as pb;
use untorn_api::proto::transaction::leader_error::Error;
use untorn_api::proto::transport::describe;

/// Returns the status that carries this error. Its code is for clients that do not decode the
/// details.
pub fn to_status(error: LeaderError) -> Status {
    let code = match &error {
        LeaderError::OutOfOrder { .. } => Code::FailedPrecondition,
        LeaderError::Fenced(_) => Code::Aborted,
        LeaderError::Stop(_) => Code::InvalidArgument,
        LeaderError::Refused(_) => Code::FailedPrecondition,
        LeaderError::Unavailable(_) => Code::Unavailable,
    };
    let text = error.to_string();
    let error = match error {
        LeaderError::OutOfOrder { held, follows } => Error::OutOfOrder(pb::OutOfOrder {
            held: Some(held.into()),
            follows: Some(follows.into()),
        }),
        LeaderError::Fenced(cause) => Error::Fenced(cause),
        LeaderError::Stop(cause) => Error::Stop(cause.to_string()),
        LeaderError::Refused(cause) => Error::Refused(cause.to_string()),
        LeaderError::Unavailable(cause) => Error::Unavailable(cause),
    };
    Status::with_details(code, text, pb::LeaderError { error: Some(error) }.encode_to_vec().into())
}

/// Returns the status for a malformed request.
pub fn malformed(error: Malformed) -> Status {
    to_status(LeaderError::Stop(error.to_string().into()))
}

/// Returns the error that a status carries. A status without details did not come from a leader.
pub fn from_status(status: &Status) -> LeaderError {
    let details = pb::LeaderError::decode(status.details()).unwrap_or_default();
    let error = details.error.and_then(from_details);
    error.unwrap_or_else(|| LeaderError::Unavailable(describe(status)))
}

/// Converts the details of a status, or returns `None` if a required field is missing.
fn from_details(error: Error) -> Option<LeaderError> {
    Some(match error {
        Error::OutOfOrder(error) => {
            LeaderError::OutOfOrder { held: error.held?.into(), follows: error.follows?.into() }
        }
        Error::Fenced(cause) => LeaderError::Fenced(cause),
        Error::Stop(cause) => LeaderError::Stop(cause.into()),
        Error::Refused(cause) => LeaderError::Refused(cause.into()),
        Error::Unavailable(cause) => LeaderError::Unavailable(cause),
    })
}
