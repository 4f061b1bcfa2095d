//! The transaction leader's gRPC service.
//!
//! The daemon serves it at `leader.listen` for pullers in other processes, which call it through
//! `client`. Each method decodes its request, and calls this process's `TransactionLeader`, where
//! the calls are documented.

use super::error::{malformed, to_status};
use super::order::ReportOrder;
use std::sync::Arc;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use untorn_api::leader::{
    CopyFinished, CreatedSlot, LeaderError, LeftOut, OpenStreamRequest, PullerId, TransactionLeader,
};
use untorn_api::limits::GRPC_MESSAGE_BYTES_MAX;
use untorn_api::proto::convert::leader::{decoded, encoded};
use untorn_api::proto::convert::{op_id, required};
use untorn_api::proto::tablet::TableSchema;
use untorn_api::proto::transaction as pb;
use untorn_api::proto::transaction::transaction_service_server::{
    TransactionService, TransactionServiceServer,
};
use untorn_core::coordinator::{PublishedColumn, PublishedTable, RelationInfo};
use untorn_core::record::{Column, Epoch, HybridTime, SourceTabletId, TableId, TransactionId};

/// A process's transaction leader; `None` while the process is a standby.
pub type CurrentLeader = watch::Receiver<Option<Arc<dyn TransactionLeader>>>;

/// Creates the service for this leader.
#[must_use]
pub fn transaction_service(
    leader: Arc<dyn TransactionLeader>,
) -> TransactionServiceServer<impl TransactionService> {
    // The leader never changes, and a receiver keeps its value after the sender is dropped.
    let (_, current) = watch::channel(Some(leader));
    current_leader_service(current)
}

/// Creates the service for a process that alternates between leader and standby.
#[must_use]
pub fn current_leader_service(
    leader: CurrentLeader,
) -> TransactionServiceServer<impl TransactionService> {
    TransactionServiceServer::new(Service { leader, order: ReportOrder::default() })
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

struct Service {
    leader: CurrentLeader,
    order: ReportOrder,
}

impl Service {
    /// Returns this process's leader. A standby returns "unavailable", which makes the client
    /// search the other addresses.
    fn leader(&self) -> Result<Arc<dyn TransactionLeader>, Status> {
        let standby = || {
            LeaderError::Unavailable(
                "it is a standby; list every daemon that shares the transaction log in leader.url"
                    .into(),
            )
        };
        self.leader.borrow().clone().ok_or_else(|| to_status(standby()))
    }
}

/// Converts the leader's result to a gRPC response.
fn respond<T, U: From<T>>(result: Result<T, LeaderError>) -> Result<Response<U>, Status> {
    result.map(|value| Response::new(value.into())).map_err(to_status)
}

fn puller(stream: u32, epoch: u64) -> PullerId {
    PullerId { stream: SourceTabletId(stream), epoch: Epoch(epoch) }
}

fn published_tables(tables: Vec<pb::PublishedTable>) -> Result<Vec<PublishedTable>, Status> {
    tables.into_iter().map(|table| table.try_into().map_err(malformed)).collect()
}

#[tonic::async_trait]
impl TransactionService for Service {
    async fn open_stream(
        &self,
        request: Request<pb::OpenStreamRequest>,
    ) -> Result<Response<pb::OpenStreamResponse>, Status> {
        let pb::OpenStreamRequest { name, puller, held, found, unknown } = request.into_inner();
        let open_request = OpenStreamRequest {
            puller,
            previous_epoch: held.map(Epoch),
            // `unknown` is set if the puller could not ask its source whether a slot exists.
            existing_slot: match unknown {
                Some(cause) => Err(cause.into()),
                None => Ok(found),
            },
        };
        let opened = self.leader()?.open_stream(&name, open_request).await.map_err(to_status)?;

        // This must precede the response, after which the puller may send reports.
        self.order.opened(opened.stream, opened.puller, opened.resume.after);
        Ok(Response::new(opened.into()))
    }

    async fn report(
        &self,
        request: Request<pb::ReportRequest>,
    ) -> Result<Response<pb::ReportResponse>, Status> {
        let report = decoded("report", &request.into_inner().report).map_err(malformed)?;

        // Calls are handled concurrently, so a report may have overtaken its predecessor.
        respond(self.order.submit(&*self.leader()?, report).await)
    }

    async fn table(
        &self,
        request: Request<pb::TableRequest>,
    ) -> Result<Response<TableSchema>, Status> {
        let request = request.into_inner();
        let columns = request.columns.into_iter().map(Column::from).collect();
        let content: Result<_, _> =
            request.content.into_iter().map(PublishedColumn::try_from).collect();
        let content = content.map_err(malformed)?;
        let relation_info = request.relation.map(|relation| RelationInfo::new(relation, content));
        respond(
            self.leader()?
                .table(SourceTabletId(request.stream), &request.name, columns, relation_info)
                .await,
        )
    }

    async fn slot(
        &self,
        request: Request<pb::SlotRequest>,
    ) -> Result<Response<pb::SlotResponse>, Status> {
        let request = request.into_inner();
        let slot = CreatedSlot {
            start: op_id("start", request.start).map_err(malformed)?,
            identity: request.identity,
            tables: published_tables(request.tables)?,
        };
        let base = self
            .leader()?
            .slot(puller(request.stream, request.puller), slot)
            .await
            .map_err(to_status)?;
        Ok(Response::new(pb::SlotResponse { base: base.to_u64() }))
    }

    async fn published(
        &self,
        request: Request<pb::PublishedRequest>,
    ) -> Result<Response<pb::PublishedResponse>, Status> {
        let request = request.into_inner();
        let flushed = op_id("flushed", request.flushed).map_err(malformed)?;
        let puller = puller(request.stream, request.puller);
        let tables = published_tables(request.tables)?;
        let tables = self.leader()?.published(puller, flushed, tables).await.map_err(to_status)?;
        Ok(Response::new(pb::PublishedResponse { tables }))
    }

    async fn copy_begun(
        &self,
        request: Request<pb::CopyBegunRequest>,
    ) -> Result<Response<pb::CopyBegunResponse>, Status> {
        let pb::CopyBegunRequest { stream, puller: epoch, tables } = request.into_inner();
        let base =
            self.leader()?.copy_begun(puller(stream, epoch), tables).await.map_err(to_status)?;
        Ok(Response::new(pb::CopyBegunResponse { base: base.to_u64() }))
    }

    async fn copied(
        &self,
        request: Request<pb::CopiedRequest>,
    ) -> Result<Response<pb::CopiedResponse>, Status> {
        let request = request.into_inner();
        let copied = CopyFinished {
            table: request.table,
            base: HybridTime::from_u64(request.base),
            snapshot: op_id("snapshot", request.snapshot).map_err(malformed)?,
            rows: request.rows,
        };
        self.leader()?
            .copied(puller(request.stream, request.puller), copied)
            .await
            .map_err(to_status)?;
        Ok(Response::new(pb::CopiedResponse {}))
    }

    async fn leave_out(
        &self,
        request: Request<pb::LeaveOutRequest>,
    ) -> Result<Response<pb::LeaveOutResponse>, Status> {
        let pb::LeaveOutRequest { stream, puller: epoch, table, end, cause, asks } =
            request.into_inner();
        let left_out =
            LeftOut { table, end: end.map(Into::into), cause: cause.into(), requests_copy: asks };
        self.leader()?.leave_out(puller(stream, epoch), left_out).await.map_err(to_status)?;
        Ok(Response::new(pb::LeaveOutResponse {}))
    }

    async fn lacks_row(
        &self,
        request: Request<pb::LacksRowRequest>,
    ) -> Result<Response<pb::LacksRowResponse>, Status> {
        let pb::LacksRowRequest { stream, table } = request.into_inner();
        self.leader()?
            .lacks_row(SourceTabletId(stream), TableId(table))
            .await
            .map_err(to_status)?;
        Ok(Response::new(pb::LacksRowResponse {}))
    }

    async fn notify(
        &self,
        request: Request<pb::NotifyRequest>,
    ) -> Result<Response<pb::NotifyResponse>, Status> {
        let pb::NotifyRequest { stream, puller: epoch, notice } = request.into_inner();
        let notice = decoded("notice", &notice).map_err(malformed)?;
        let result =
            self.leader()?.notify(puller(stream, epoch), notice).await.map_err(to_status)?;
        let answer = encoded(&result).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::NotifyResponse { answer }))
    }

    async fn set_stream_state(
        &self,
        request: Request<pb::StreamStateRequest>,
    ) -> Result<Response<pb::StreamStateResponse>, Status> {
        let request = request.into_inner();
        let stream = SourceTabletId(request.stream);
        let puller = Epoch(request.puller);
        let state =
            required("state", request.state).and_then(TryInto::try_into).map_err(malformed)?;
        let directives =
            self.leader()?.stream_state(stream, puller, state).await.map_err(to_status)?;
        Ok(Response::new(directives.into()))
    }

    async fn get_transaction_record(
        &self,
        request: Request<pb::GetTransactionRecordRequest>,
    ) -> Result<Response<pb::TransactionRecord>, Status> {
        let transaction = TransactionId(request.into_inner().transaction_id);
        let record = self.leader()?.transaction_record(transaction).await.map_err(to_status)?;

        // Clients also rely on this status to recognize a leader; see `addresses`.
        let not_found = || {
            Status::not_found(format!(
                "transaction {transaction} is unknown or was garbage-collected"
            ))
        };
        record.map(Response::new).ok_or_else(not_found)
    }
}
