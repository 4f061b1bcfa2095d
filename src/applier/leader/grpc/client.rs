//! The client: a [`TransactionLeader`] that lives in another process.

use super::super::contract::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId, Reported, StreamOpened,
    StreamState, TransactionLeader,
};
use super::addresses::LeaderAddresses;
use super::convert::{decoded, encoded};
use super::error::from_status;
use crate::access::{Address, BadAddress};
use crate::coordinator::{Noted, Notice, PublishedTable, Report, Spoken};
use crate::limits::CALL_MS;
use crate::proto::transaction as pb;
use crate::proto::transaction::transaction_service_client::TransactionServiceClient;
use crate::proto::transport::whole;
use crate::record::{Column, Epoch, HybridTime, OpId, SourceTabletId, TableId, TableSchema, TransactionId};
use async_trait::async_trait;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// The transaction leader at one of some addresses. It connects when it is first called, and again whenever it must; every call
/// has a deadline of [`CALL_MS`].
#[derive(Clone, Debug)]
pub struct GrpcLeader {
    addresses: Arc<LeaderAddresses>,
}

impl GrpcLeader {
    /// The leader at this address. To be called within a tokio runtime.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn new(server: impl Into<Address>) -> Result<Self, BadAddress> {
        Self::among(server.into(), Vec::new())
    }

    /// Whichever of these daemons leads.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn among(first: Address, others: Vec<Address>) -> Result<Self, BadAddress> {
        Ok(Self { addresses: Arc::new(LeaderAddresses::new(first, others)?) })
    }

    fn client(&self) -> TransactionServiceClient<Channel> {
        self.addresses.current().client.clone()
    }

    /// Who did not answer, and why.
    fn unavailable(&self, why: impl Display) -> LeaderError {
        LeaderError::Unavailable(format!("{}: {why}", self.addresses.current().url))
    }

    /// What the leader answered. A call is never repeated at a successor: its caller opens the stream again.
    async fn answer<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, LeaderError> {
        let called = self.addresses.current();
        let answer = tokio::select! {
            biased;
            answer = whole(call) => answer.map(Response::into_inner).map_err(|status| from_status(&status)),
            () = self.addresses.replaced(called) => return Err(self.unavailable("it has just taken over")),
        };
        let Err(LeaderError::Unavailable(why)) = answer else { return answer };
        self.addresses.failed().await;
        Err(LeaderError::Unavailable(format!("{}: {why}", called.url)))
    }
}

/// The request with its deadline.
fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_millis(CALL_MS));
    request
}

// Cloning a generated client is cheap, and its calls want it mutable: each call has its own.
#[async_trait]
impl TransactionLeader for GrpcLeader {
    async fn open_stream(&self, name: &str, taker: OpenStreamRequest) -> Result<StreamOpened, LeaderError> {
        let OpenStreamRequest { puller, held, found } = taker;
        let (name, held) = (name.to_owned(), held.map(|epoch| epoch.0));
        let (found, unknown) = found.map_or_else(|unknown| (None, Some(unknown)), |found| (found, None));
        let unknown = unknown.map(|problem| problem.to_string());
        let message = pb::OpenStreamRequest { name, puller, held, found, unknown };
        let opened = self.answer(self.client().open_stream(request(message))).await?;
        opened.try_into().map_err(|fault| self.unavailable(fault))
    }

    async fn report(&self, report: Report) -> Result<Reported, LeaderError> {
        let bytes = encoded(&report).map_err(|fault| LeaderError::Stop(fault.to_string().into()))?;
        let message = pb::ReportRequest { report: bytes };
        let reported = self.answer(self.client().report(request(message))).await?;
        reported.try_into().map_err(|fault| self.unavailable(fault))
    }

    async fn table(
        &self,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        spoken: Option<Spoken>,
    ) -> Result<TableSchema, LeaderError> {
        let columns = columns.into_iter().map(Into::into).collect();
        let relation = spoken.as_ref().map(|spoken| spoken.relation);
        let content = spoken.into_iter().flat_map(|spoken| spoken.content).map(Into::into).collect();
        let message = pb::TableRequest { stream: stream.0, name: name.to_owned(), columns, relation, content };
        Ok(self.answer(self.client().table(request(message))).await?.into())
    }

    async fn slot(&self, puller: PullerId, slot: CreatedSlot) -> Result<HybridTime, LeaderError> {
        let message = pb::SlotRequest {
            stream: puller.stream.0,
            puller: puller.epoch.0,
            start: Some(slot.start.into()),
            identity: slot.identity,
            tables: slot.tables.into_iter().map(Into::into).collect(),
        };
        let pb::SlotResponse { base } = self.answer(self.client().slot(request(message))).await?;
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
        Ok(self.answer(self.client().published(request(message))).await?.tables)
    }

    async fn copy_begun(&self, puller: PullerId, tables: Vec<String>) -> Result<HybridTime, LeaderError> {
        let message = pb::CopyBegunRequest { stream: puller.stream.0, puller: puller.epoch.0, tables };
        let pb::CopyBegunResponse { base } = self.answer(self.client().copy_begun(request(message))).await?;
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
        let pb::CopiedResponse {} = self.answer(self.client().copied(request(message))).await?;
        Ok(())
    }

    async fn leave_out(&self, puller: PullerId, left_out: LeftOut) -> Result<(), LeaderError> {
        let LeftOut { table, end, cause, asks } = left_out;
        let (stream, puller) = (puller.stream.0, puller.epoch.0);
        let message =
            pb::LeaveOutRequest { stream, puller, table, end: end.map(Into::into), cause: cause.to_string(), asks };
        let pb::LeaveOutResponse {} = self.answer(self.client().leave_out(request(message))).await?;
        Ok(())
    }

    async fn lacks_row(&self, stream: SourceTabletId, table: TableId) -> Result<(), LeaderError> {
        let message = pb::LacksRowRequest { stream: stream.0, table: table.0 };
        let pb::LacksRowResponse {} = self.answer(self.client().lacks_row(request(message))).await?;
        Ok(())
    }

    async fn notify(&self, puller: PullerId, notice: Notice) -> Result<Noted, LeaderError> {
        let notice = encoded(&notice).map_err(|fault| LeaderError::Stop(fault.to_string().into()))?;
        let message = pb::NotifyRequest { stream: puller.stream.0, puller: puller.epoch.0, notice };
        let noted = self.answer(self.client().notify(request(message))).await?;
        decoded("answer", &noted.answer).map_err(|fault| self.unavailable(fault))
    }

    async fn stream_state(
        &self,
        stream: SourceTabletId,
        puller: Epoch,
        state: StreamState,
    ) -> Result<Directives, LeaderError> {
        let message = pb::StreamStateRequest { stream: stream.0, puller: puller.0, state: Some(state.into()) };
        let wanted = self.answer(self.client().set_stream_state(request(message))).await?;
        wanted.try_into().map_err(|fault| self.unavailable(fault))
    }

    async fn transaction_record(
        &self,
        transaction: TransactionId,
    ) -> Result<Option<pb::TransactionRecord>, LeaderError> {
        let message = pb::GetTransactionRecordRequest { transaction_id: transaction.0 };
        match whole(self.client().get_transaction_record(request(message))).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            answered => self.answer(async { answered }).await.map(Some),
        }
    }
}
