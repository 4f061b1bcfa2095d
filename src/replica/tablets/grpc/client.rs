//! The client: a [`TabletLeader`] whose tablet runs in another process.
//!
//! Each method is one call to the tablet server (`service.rs`), and is not retried here. If no
//! response arrives, the call may still have taken effect, so it fails with
//! `TabletError::Indeterminate` (rule "known outcome").

use super::changes::GrpcChanges;
use super::error::from_status;
use crate::limits::GRPC_ROWS_BYTES_MAX;
use async_trait::async_trait;
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};
use untorn_api::access::{Address, BadAddress, Channel};
use untorn_api::limits::CALL_MS;
use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
use untorn_api::proto::convert::Malformed;
use untorn_api::proto::tablet as pb;
use untorn_api::proto::tablet::tablet_service_client::TabletServiceClient;
use untorn_api::proto::transport::complete_response;
use untorn_api::tablet::change_log::ChangeLog;
use untorn_api::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, LocalRead,
    LogBinding, ProvisionalBatch, ReadPage, ReadRequest, Stored, StreamWatermark, TabletError,
    TabletLeader, TabletStats, TrimStep, Trimmed,
};
use untorn_core::record::{Epoch, LocalBatch, PackedRows, ReplicaTabletId, Row, SourceTabletId};

/// A tablet on a tablet server. The client connects on its first call and reconnects as needed.
/// Every call has a deadline of [`CALL_MS`].
#[derive(Clone, Debug)]
pub struct GrpcTablet {
    client: TabletServiceClient<Channel>,
    changes: CdcServiceClient<Channel>,
    /// The server's address, for error messages.
    url: String,
    /// The tablet's name on that server, which every request includes.
    tablet: String,
}

impl GrpcTablet {
    /// Creates a client for the named tablet on the server at this address. Must be called within a
    /// tokio runtime.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn new(server: impl Into<Address>, tablet: &str) -> Result<Self, BadAddress> {
        let server = server.into();
        let channel = server.channel()?;
        let changes =
            CdcServiceClient::new(channel.clone()).max_decoding_message_size(GRPC_ROWS_BYTES_MAX);
        let client = TabletServiceClient::new(channel)
            .max_decoding_message_size(GRPC_ROWS_BYTES_MAX)
            .max_encoding_message_size(GRPC_ROWS_BYTES_MAX);
        Ok(Self { client, changes, url: server.to_string(), tablet: tablet.to_owned() })
    }

    /// Wraps a message in a request with a deadline. An oversized message is rejected here, where
    /// the call is known not to have happened.
    fn request<T: Message>(&self, message: T) -> Result<Request<T>, TabletError> {
        let bytes = message.encoded_len();
        if bytes > GRPC_ROWS_BYTES_MAX {
            let message = format!(
                "a message of {bytes} bytes for tablet {} exceeds the limit of \
                 {GRPC_ROWS_BYTES_MAX}",
                self.tablet
            );
            return Err(TabletError::Refused(message.into()));
        }
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_millis(CALL_MS));
        Ok(request)
    }

    /// Awaits and converts the tablet's response. A malformed response leaves the outcome
    /// indeterminate.
    async fn await_response<T, U>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<U, TabletError>
    where
        U: TryFrom<T>,
        Malformed: From<U::Error>,
    {
        let response =
            complete_response(call).await.map_err(|status| match from_status(&status) {
                TabletError::Indeterminate(reason) => TabletError::Indeterminate(
                    format!("tablet {} at {}: {reason}", self.tablet, self.url).into(),
                ),
                error => error,
            })?;
        response.into_inner().try_into().map_err(|cause| {
            let malformed = Malformed::from(cause);
            TabletError::Indeterminate(
                format!("tablet {} at {} returned a {malformed}", self.tablet, self.url).into(),
            )
        })
    }
}

// The generated client's methods need `&mut self` and cloning it is cheap, so each call uses its
// own clone.
#[async_trait]
impl TabletLeader for GrpcTablet {
    async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced, TabletError> {
        let request = self.request(pb::AnnounceRequest {
            tablet: self.tablet.clone(),
            log_id: log_id.to_owned(),
            tablet_id: tablet.0,
            owner: owner.0,
        })?;
        self.await_response(self.client.clone().announce(request)).await
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark, TabletError> {
        let request = self.request(pb::AnnouncePullerRequest {
            tablet: self.tablet.clone(),
            stream: stream.0,
            owner: owner.0,
            puller: puller.0,
        })?;
        self.await_response(self.client.clone().announce_puller(request)).await
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError> {
        let request = pb::WriteProvisionalRequest { tablet: self.tablet.clone(), ..batch.into() };
        self.await_response(self.client.clone().write_provisional(self.request(request)?)).await
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError> {
        let request = pb::StageChunkRequest { tablet: self.tablet.clone(), ..chunk.into() };
        self.await_response(self.client.clone().stage_chunk(self.request(request)?)).await
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError> {
        let request = pb::DropChunksRequest { tablet: self.tablet.clone(), ..drop.into() };
        self.await_response(self.client.clone().drop_chunks(self.request(request)?)).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError> {
        let request = pb::FillRequest { tablet: self.tablet.clone(), ..request.into() };
        self.await_response(self.client.clone().fill(self.request(request)?)).await
    }

    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError> {
        let request = pb::CopyRowsRequest { tablet: self.tablet.clone(), ..batch.into() };
        self.await_response(self.client.clone().copy_rows(self.request(request)?)).await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError> {
        let request = pb::ApplyRequest { tablet: self.tablet.clone(), ..batch.into() };
        self.await_response(self.client.clone().apply(self.request(request)?)).await
    }

    async fn read(&self, request: ReadRequest) -> Result<ReadPage, TabletError> {
        let request = pb::ReadRequest { tablet: self.tablet.clone(), ..request.into() };
        self.await_response(self.client.clone().read(self.request(request)?)).await
    }

    async fn store_local(&self, batch: LocalBatch) -> Result<(), TabletError> {
        let request = pb::StoreLocalRequest { tablet: self.tablet.clone(), ..batch.into() };
        self.await_response(self.client.clone().store_local(self.request(request)?)).await
    }

    async fn read_local(&self, request: LocalRead) -> Result<PackedRows, TabletError> {
        let request = pb::ReadLocalRequest { tablet: self.tablet.clone(), ..request.into() };
        let request = self.request(request)?;
        let page: ReadPage = self.await_response(self.client.clone().read_local(request)).await?;
        Ok(PackedRows::from(page))
    }

    async fn trim_local(&self, step: TrimStep) -> Result<(Trimmed, Option<Bytes>), TabletError> {
        let request = pb::TrimLocalRequest {
            tablet: self.tablet.clone(),
            heard: step.wait_for.0,
            from: step.from,
        };
        self.await_response(self.client.clone().trim_local(self.request(request)?)).await
    }

    fn change_log(&self) -> Option<Arc<dyn ChangeLog>> {
        Some(Arc::new(GrpcChanges(self.changes.clone())))
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        let request = self.request(pb::SyncRequest { tablet: self.tablet.clone() })?;
        self.await_response(self.client.clone().sync(request)).await
    }

    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        let request = self.request(pb::BindingRequest { tablet: self.tablet.clone() })?;
        self.await_response(self.client.clone().binding(request)).await
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        let request = self.request(pb::StatsRequest { tablet: self.tablet.clone() })?;
        self.await_response(self.client.clone().stats(request)).await
    }
}
