//! The admin API client that the command line uses.
//!
//! It wraps the generated gRPC client, converts responses to the daemon's own types, and turns gRPC
//! statuses into messages for the user.

use super::scan::{ScanAt, ScanRow};
use super::wire::BadMessage;
use crate::status::Status;
use crate::status::explain::Explanation;
use crate::verify;
use std::time::Duration;
use tonic::Streaming;
use untorn_api::access::{Address, Channel, PAGE_KEY_HEADER};
use untorn_api::proto::admin as proto;
use untorn_api::proto::admin::admin_service_client::AdminServiceClient;
use untorn_core::record::Column;
use untorn_store::limits::GRPC_ROWS_BYTES_MAX;

/// Why an admin call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(
        "could not connect to the daemon at {url} ({error}); is it running, and is --config \
         or --admin correct? It does not respond during recovery"
    )]
    Unreachable { url: String, error: String },
    /// The daemon rejected the request, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// This user cannot read the daemon's token.
    #[error(
        "permission denied: the daemon requires the token in its data_dir; run the command as \
         the daemon's user and with its --config, as in `sudo -u untorn untorn status`, or give \
         it --token-file"
    )]
    Unauthenticated,
    /// The daemon is not the one that the configuration describes.
    #[error("{0}")]
    OtherInstallation(String),
    /// The response ended before it was complete.
    #[error("the response is incomplete: {0}")]
    Truncated(String),
    /// The connection closed during a call. This is also the first sign that the peer rejects the
    /// certificate.
    #[error(
        "the connection was lost: {0}. Check that the daemon runs, and try again. If every call \
         fails, either the daemon rejects this \
         certificate (its log says why) or only one side uses TLS"
    )]
    Broken(String),
    /// The response could not be written to the output.
    #[error("could not write the output: {0}")]
    Output(std::io::Error),
    /// The response could not be decoded.
    #[error(transparent)]
    Malformed(#[from] BadMessage),
}

/// A connection to a daemon.
pub struct AdminClient {
    service: AdminServiceClient<Channel>,
}

impl AdminClient {
    /// Connects to a daemon.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`].
    pub async fn connect(daemon: impl Into<Address>) -> Result<Self, ClientError> {
        let daemon = daemon.into();
        let unreachable = |error| ClientError::Unreachable { url: daemon.to_string(), error };
        let channel = daemon.connect().await.map_err(|error| unreachable(error.to_string()))?;
        let service =
            AdminServiceClient::new(channel).max_decoding_message_size(GRPC_ROWS_BYTES_MAX);
        Ok(Self { service })
    }

    /// Returns the installation that the daemon belongs to.
    pub async fn identify(&mut self) -> Result<proto::Installation, ClientError> {
        let response = self.service.identify(proto::IdentifyRequest {}).await;
        Ok(response.map_err(client_error)?.into_inner())
    }

    /// Returns the daemon's current status.
    pub async fn status(&mut self) -> Result<Status, ClientError> {
        self.status_with(proto::StatusRequest::default()).await
    }

    /// Like [`Self::status`], with the request's options.
    pub async fn status_with(
        &mut self,
        request: proto::StatusRequest,
    ) -> Result<Status, ClientError> {
        let response = self.service.status(request).await.map_err(client_error)?;
        Ok(response.into_inner().try_into()?)
    }

    /// Returns the link that opens the status page, given the daemon's address.
    pub async fn page_link(&mut self, daemon: &Address) -> Result<String, ClientError> {
        let response = self.service.identify(proto::IdentifyRequest {}).await;
        let response = response.map_err(client_error)?;
        let key = response.metadata().get(PAGE_KEY_HEADER).and_then(|key| key.to_str().ok());
        let url = daemon.to_string();
        let url = url.trim_end_matches('/');
        // A browser keeps a fragment out of its requests, and so out of a proxy's log.
        Ok(key.map_or_else(|| format!("{url}/"), |key| format!("{url}/#{key}")))
    }

    /// Explains every transaction that matches. The result is never empty.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if none matches.
    pub async fn explain(&mut self, transaction: &str) -> Result<Vec<Explanation>, ClientError> {
        let request = proto::ExplainRequest { transaction: transaction.to_owned() };
        let response = self.service.explain(request).await.map_err(client_error)?;
        let explanations = response.into_inner().explanations;
        Ok(explanations.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
    }

    /// Skips a transaction that the replica rejects. The response lists it and the later
    /// transactions that wrote the same rows, each with untorn's ID and the source's ID.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the replica is not rejecting that transaction.
    pub async fn skip(
        &mut self,
        request: proto::SkipRequest,
    ) -> Result<proto::SkipResponse, ClientError> {
        Ok(self.service.skip(request).await.map_err(client_error)?.into_inner())
    }

    /// Immediately retries everything that is waiting or stopped, and returns the names. Retried
    /// copies are described in the list of streams.
    pub async fn retry(&mut self) -> Result<proto::RetryResponse, ClientError> {
        let mut retried =
            self.service.retry(proto::RetryRequest {}).await.map_err(client_error)?.into_inner();
        let copies = std::mem::take(&mut retried.copies);
        retried.streams.extend(copies.into_iter().map(|copy| format!("the copy of {copy}")));
        Ok(retried)
    }

    /// Returns the transactions that have waited longest to commit, oldest first.
    pub async fn waiting(&mut self) -> Result<Vec<Explanation>, ClientError> {
        let response =
            self.service.waiting(proto::WaitingRequest {}).await.map_err(client_error)?;
        let explanations = response.into_inner().explanations;
        Ok(explanations.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
    }

    /// Sets the daemon's log filter if one is given, and returns the filter in effect.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the filter is invalid.
    pub async fn log_filter(&mut self, filter: Option<&str>) -> Result<String, ClientError> {
        let request = proto::LogFilterRequest { filter: filter.map(str::to_owned) };
        Ok(self.service.log_filter(request).await.map_err(client_error)?.into_inner().filter)
    }

    /// Requests a recopy of a source tablet, of a table, or of one table on one source tablet.
    /// With neither, it requests a rebuild. Returns the requested copies as (source tablet, table)
    /// pairs.
    pub async fn recopy(
        &mut self,
        tablet: Option<&str>,
        table: Option<&str>,
    ) -> Result<Vec<(String, String)>, ClientError> {
        let request = proto::RecopyRequest {
            tablet: tablet.map(str::to_owned),
            table: table.map(str::to_owned),
            all: tablet.is_none() && table.is_none(),
            delete_removed_rows: false,
        };
        self.request_copies(request).await
    }

    /// Like [`Self::recopy`], with all options.
    pub async fn request_copies(
        &mut self,
        request: proto::RecopyRequest,
    ) -> Result<Vec<(String, String)>, ClientError> {
        let response = self.service.recopy(request).await.map_err(client_error)?;
        Ok(response.into_inner().tables.into_iter().map(|copy| (copy.tablet, copy.table)).collect())
    }

    /// Takes a consistent cut for backups.
    ///
    /// # Errors
    /// [`ClientError::Refused`], including on timeout.
    pub async fn cut(
        &mut self,
        no_archive_wait: bool,
        timeout: Duration,
    ) -> Result<proto::CutResponse, ClientError> {
        let request = proto::CutRequest { no_archive_wait, timeout_ms: millis(timeout) };
        Ok(self.service.cut(request).await.map_err(client_error)?.into_inner())
    }

    /// Promotes the replica, or reports what that would lose.
    ///
    /// # Errors
    /// [`ClientError::Refused`], including on timeout.
    pub async fn promote(
        &mut self,
        action: proto::PromoteAction,
        timeout: Duration,
    ) -> Result<proto::PromoteResponse, ClientError> {
        let request = proto::PromoteRequest { action: action.into(), ..Default::default() };
        self.promote_with(request, timeout).await
    }

    /// Like [`Self::promote`], with the request's options.
    pub async fn promote_with(
        &mut self,
        request: proto::PromoteRequest,
        timeout: Duration,
    ) -> Result<proto::PromoteResponse, ClientError> {
        let request = proto::PromoteRequest { timeout_ms: millis(timeout), ..request };
        Ok(self.service.promote(request).await.map_err(client_error)?.into_inner())
    }

    /// Waits until scans see everything that the source servers committed up to these positions.
    ///
    /// # Errors
    /// [`ClientError::Refused`], including on timeout.
    pub async fn wait_for(
        &mut self,
        positions: &[proto::ServerPosition],
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let request =
            proto::WaitForRequest { positions: positions.to_vec(), timeout_ms: millis(timeout) };
        self.service.wait_for(request).await.map_err(client_error)?;
        Ok(())
    }

    /// Returns the tables that can be compared with their sources.
    ///
    /// # Errors
    /// [`ClientError::Refused`], with `not ready: …` before the first safe point.
    pub async fn verify_tables(&mut self) -> Result<Vec<String>, ClientError> {
        let request = proto::VerifyTablesRequest {};
        let response = self.service.verify_tables(request).await.map_err(client_error)?;
        Ok(response.into_inner().tables)
    }

    /// Compares a table with its sources.
    ///
    /// # Errors
    /// [`ClientError::Refused`], including while another verification is running.
    pub async fn verify(&mut self, table: &str) -> Result<Verification, ClientError> {
        let request = proto::VerifyRequest { table: table.to_owned() };
        let response = self.service.verify(request).await.map_err(client_error)?;
        Ok(Verification { events: response.into_inner() })
    }

    /// Scans all rows of a table.
    ///
    /// # Errors
    /// [`ClientError::Refused`], with `not ready: …` before the first safe point.
    pub async fn scan(&mut self, table: &str, at: ScanAt) -> Result<Rows, ClientError> {
        let at = match at {
            ScanAt::Safe => proto::scan_request::At::Safe(proto::Safe {}),
            ScanAt::Latest => proto::scan_request::At::Latest(proto::Latest {}),
            ScanAt::Time(time) => proto::scan_request::At::HybridTime(time.to_u64()),
        };
        let request = proto::ScanRequest { table: table.to_owned(), at: Some(at) };
        let mut parts = self.service.scan(request).await.map_err(client_error)?.into_inner();
        match next_part(&mut parts).await? {
            proto::scan_response::Part::Header(header) => Ok(Rows {
                columns: header.columns.into_iter().map(Into::into).collect(),
                parts,
                received: 0,
            }),
            _ => Err(ClientError::Truncated("it does not begin with a header".into())),
        }
    }
}

/// The event stream of a running verification.
pub struct Verification {
    events: Streaming<proto::VerifyResponse>,
}

impl Verification {
    /// Returns the next event. The last event of a verification is its result.
    ///
    /// # Errors
    /// [`ClientError::Refused`], or [`ClientError::Truncated`] if the stream ends without a result.
    pub async fn next(&mut self) -> Result<verify::Event, ClientError> {
        let Some(message) = self.events.message().await.map_err(client_error)? else {
            return Err(ClientError::Truncated("the stream ended without a result".into()));
        };
        Ok(message.try_into()?)
    }
}

/// The row stream of a scan.
pub struct Rows {
    /// The columns of every row.
    pub columns: Vec<Column>,
    parts: Streaming<proto::ScanResponse>,
    /// The number of rows received so far, which must match the count in the end marker.
    received: u64,
}

impl Rows {
    /// Returns the next batch of rows, or `None` only once every row has arrived.
    ///
    /// # Errors
    /// [`ClientError::Refused`] or [`ClientError::Truncated`]. The rows received so far are then
    /// incomplete.
    pub async fn next(&mut self) -> Result<Option<Vec<ScanRow>>, ClientError> {
        match next_part(&mut self.parts).await? {
            proto::scan_response::Part::Rows(rows) => {
                self.received += rows.rows.len() as u64;
                Ok(Some(rows.rows.into_iter().map(Into::into).collect()))
            }
            proto::scan_response::Part::End(end) if end.rows == self.received => Ok(None),
            proto::scan_response::Part::End(end) => Err(ClientError::Truncated(format!(
                "{} rows were sent, but {} were received",
                end.rows, self.received
            ))),
            proto::scan_response::Part::Header(_) => {
                Err(ClientError::Truncated("it contains a second header".into()))
            }
        }
    }
}

/// Returns a scan's next message. A complete scan finishes with an end marker, so reaching the end
/// of the stream is an error.
async fn next_part(
    parts: &mut Streaming<proto::ScanResponse>,
) -> Result<proto::scan_response::Part, ClientError> {
    let part = parts.message().await.map_err(client_error)?.and_then(|response| response.part);
    part.ok_or_else(|| ClientError::Truncated("the end marker is missing".into()))
}

/// Converts a request timeout to milliseconds. Returns at least 1, because 0 means the maximum.
fn millis(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Tells a broken connection from a refusal by the daemon.
fn client_error(status: tonic::Status) -> ClientError {
    match status.code() {
        tonic::Code::Cancelled | tonic::Code::Unknown | tonic::Code::Internal => {
            ClientError::Broken(status.message().to_owned())
        }
        tonic::Code::Unauthenticated => ClientError::Unauthenticated,
        // gRPC also reports a plain HTTP server's 404 as `Unimplemented`. The content type tells
        // the two cases apart.
        tonic::Code::Unimplemented => {
            let content_type = status.metadata().get("content-type");
            let is_grpc = content_type.is_some_and(|kind| kind == "application/grpc");
            let message = if is_grpc {
                "the daemon does not support this call; upgrade it, or check --admin"
            } else {
                "this is not untorn's admin address; set --admin to the address of admin.listen, \
                 not metrics.listen"
            };
            ClientError::Refused(message.into())
        }
        _ => ClientError::Refused(status.message().to_owned()),
    }
}
