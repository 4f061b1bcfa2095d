//! The client: a [`TransactionLeader`] that runs in another process.
//!
//! A process that only pulls streams uses this client in place of a `LeaderHandle`. Each method
//! converts its arguments to protobuf, and makes one call to `service`.

use super::addresses::LeaderAddresses;
use super::error::from_status;
use async_trait::async_trait;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};
use untorn_api::access::{Address, BadAddress, Channel};
use untorn_api::leader::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId,
    Reported, StreamOpened, StreamState, TransactionLeader,
};
use untorn_api::limits::CALL_MS;
use untorn_api::proto::convert::leader::{decoded, encoded};
use untorn_api::proto::transaction as pb;
use untorn_api::proto::transaction::transaction_service_client::TransactionServiceClient;
use untorn_api::proto::transport::complete_response;
use untorn_core::coordinator::{Notice, NoticeResult, PublishedTable, RelationInfo, Report};
use untorn_core::record::{
    Column, Epoch, HybridTime, OpId, SourceTabletId, TableId, TableSchema, TransactionId,
};

/// A client of the transaction leader at one of several addresses. It connects on the first call
/// and reconnects as needed. Every call has a deadline of [`CALL_MS`].
#[derive(Clone, Debug)]
pub struct GrpcLeader {
    addresses: Arc<LeaderAddresses>,
}

impl GrpcLeader {
    /// Creates a client of the leader at this address. Must be called within a tokio runtime.
    pub fn new(server: impl Into<Address>) -> Result<Self, BadAddress> {
        Self::among(server.into(), Vec::new())
    }

    /// Creates a client of whichever of these daemons leads.
    pub fn among(first: Address, others: Vec<Address>) -> Result<Self, BadAddress> {
        Ok(Self { addresses: Arc::new(LeaderAddresses::new(first, others)?) })
    }

    fn client(&self) -> TransactionServiceClient<Channel> {
        self.addresses.current().client.clone()
    }

    /// Builds an error that names the current address and the cause.
    fn unavailable(&self, cause: impl Display) -> LeaderError {
        LeaderError::Unavailable(format!("{}: {cause}", self.addresses.current().url))
    }

    /// Waits for the leader's response. A call is never repeated at a successor; the caller reopens
    /// the stream instead.
    async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, LeaderError> {
        let called = self.addresses.current();
        let result = tokio::select! {
            biased;
            result = complete_response(call) => {
                result.map(Response::into_inner).map_err(|status| from_status(&status))
            }
            () = self.addresses.wait_until_replaced(called) => {
                // The current address is now that of the new leader, which the error names.
                return Err(self.unavailable("it has just taken over"));
            }
        };

        // Any other error is a leader's answer, so there is no need to look for another leader.
        let Err(LeaderError::Unavailable(cause)) = result else { return result };
        self.addresses.wait_for_successor().await;
        Err(LeaderError::Unavailable(format!("{}: {cause}", called.url)))
    }
}

/// Builds a request with its deadline.
fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_millis(CALL_MS));
    request
}

// The generated client's calls take `&mut self` and cloning it is cheap, so each call uses its own
// clone.
#[async_trait]
impl TransactionLeader for GrpcLeader {
    async fn open_stream(
        &self,
        name: &str,
        open_request: OpenStreamRequest,
    ) -> Result<StreamOpened, LeaderError> {
        let OpenStreamRequest { puller, previous_epoch, existing_slot } = open_request;
        let name = name.to_owned();
        let held = previous_epoch.map(|epoch| epoch.0);

        // `found` describes an existing slot. `unknown` says why the source could not be asked.
        let (found, unknown) = match existing_slot {
            Ok(found) => (found, None),
            Err(problem) => (None, Some(problem.to_string())),
        };
        let message = pb::OpenStreamRequest { name, puller, held, found, unknown };
        let opened = self.await_response(self.client().open_stream(request(message))).await?;
        opened.try_into().map_err(|error| self.unavailable(error))
    }

    async fn report(&self, report: Report) -> Result<Reported, LeaderError> {
        let bytes =
            encoded(&report).map_err(|error| LeaderError::Stop(error.to_string().into()))?;
        let message = pb::ReportRequest { report: bytes };
        let reported = self.await_response(self.client().report(request(message))).await?;
        reported.try_into().map_err(|error| self.unavailable(error))
    }

    async fn table(
        &self,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        relation_info: Option<RelationInfo>,
    ) -> Result<TableSchema, LeaderError> {
        let columns = columns.into_iter().map(Into::into).collect();
        let relation = relation_info.as_ref().map(|info| info.relation);
        let content =
            relation_info.into_iter().flat_map(|info| info.content).map(Into::into).collect();
        let message = pb::TableRequest {
            stream: stream.0,
            name: name.to_owned(),
            columns,
            relation,
            content,
        };
        Ok(self.await_response(self.client().table(request(message))).await?.into())
    }

    async fn slot(&self, puller: PullerId, slot: CreatedSlot) -> Result<HybridTime, LeaderError> {
        let message = pb::SlotRequest {
            stream: puller.stream.0,
            puller: puller.epoch.0,
            start: Some(slot.start.into()),
            identity: slot.identity,
            tables: slot.tables.into_iter().map(Into::into).collect(),
        };
        let pb::SlotResponse { base } =
            self.await_response(self.client().slot(request(message))).await?;
        Ok(HybridTime::from_u64(base))
    }

    async fn published(
        &self,
        puller: PullerId,
        flushed: OpId,
        tables: Vec<PublishedTable>,
    ) -> Result<Vec<String>, LeaderError> {
        let message = pb::PublishedRequest {
            stream: puller.stream.0,
            puller: puller.epoch.0,
            flushed: Some(flushed.into()),
            tables: tables.into_iter().map(Into::into).collect(),
        };
        Ok(self.await_response(self.client().published(request(message))).await?.tables)
    }

    async fn copy_begun(
        &self,
        puller: PullerId,
        tables: Vec<String>,
    ) -> Result<HybridTime, LeaderError> {
        let message =
            pb::CopyBegunRequest { stream: puller.stream.0, puller: puller.epoch.0, tables };
        let pb::CopyBegunResponse { base } =
            self.await_response(self.client().copy_begun(request(message))).await?;
        Ok(HybridTime::from_u64(base))
    }

    async fn copied(&self, puller: PullerId, copied: CopyFinished) -> Result<(), LeaderError> {
        let message = pb::CopiedRequest {
            stream: puller.stream.0,
            puller: puller.epoch.0,
            table: copied.table,
            base: copied.base.to_u64(),
            snapshot: Some(copied.snapshot.into()),
            rows: copied.rows,
        };
        let pb::CopiedResponse {} =
            self.await_response(self.client().copied(request(message))).await?;
        Ok(())
    }

    async fn leave_out(&self, puller: PullerId, left_out: LeftOut) -> Result<(), LeaderError> {
        let LeftOut { table, end, cause, requests_copy } = left_out;
        let stream = puller.stream.0;
        let puller = puller.epoch.0;
        let message = pb::LeaveOutRequest {
            stream,
            puller,
            table,
            end: end.map(Into::into),
            cause: cause.to_string(),
            asks: requests_copy,
        };
        let pb::LeaveOutResponse {} =
            self.await_response(self.client().leave_out(request(message))).await?;
        Ok(())
    }

    async fn lacks_row(&self, stream: SourceTabletId, table: TableId) -> Result<(), LeaderError> {
        let message = pb::LacksRowRequest { stream: stream.0, table: table.0 };
        let pb::LacksRowResponse {} =
            self.await_response(self.client().lacks_row(request(message))).await?;
        Ok(())
    }

    async fn notify(&self, puller: PullerId, notice: Notice) -> Result<NoticeResult, LeaderError> {
        let notice =
            encoded(&notice).map_err(|error| LeaderError::Stop(error.to_string().into()))?;
        let message = pb::NotifyRequest { stream: puller.stream.0, puller: puller.epoch.0, notice };
        let response = self.await_response(self.client().notify(request(message))).await?;
        decoded("answer", &response.answer).map_err(|error| self.unavailable(error))
    }

    async fn stream_state(
        &self,
        stream: SourceTabletId,
        puller: Epoch,
        state: StreamState,
    ) -> Result<Directives, LeaderError> {
        let message = pb::StreamStateRequest {
            stream: stream.0,
            puller: puller.0,
            state: Some(state.into()),
        };
        let directives =
            self.await_response(self.client().set_stream_state(request(message))).await?;
        directives.try_into().map_err(|error| self.unavailable(error))
    }

    async fn transaction_record(
        &self,
        transaction: TransactionId,
    ) -> Result<Option<pb::TransactionRecord>, LeaderError> {
        let message = pb::GetTransactionRecordRequest { transaction_id: transaction.0 };

        // "Not found" is a normal answer here, but `await_response` would take it for an
        // unavailable leader.
        match complete_response(self.client().get_transaction_record(request(message))).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            result => self.await_response(async { result }).await.map(Some),
        }
    }
}
