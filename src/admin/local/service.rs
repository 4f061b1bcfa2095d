//! The gRPC handlers of LocalService.

use super::registry::Registry;
use super::{batch, wire};
use crate::access::{Peer, audit};
use crate::admin::Inspect;
use crate::applier::ScanAt;
use crate::applier::local::{
    AnyTable, LocalChange, LocalTables, LocalTransaction, TransactionOutcome,
};
use crate::limits::{GRPC_MESSAGE_BYTES_MAX, GRPC_ROWS_BYTES_MAX};
use crate::local::{LocalError, Reason};
use crate::proto::local as pb;
use crate::proto::local::local_service_server::{LocalService, LocalServiceServer};
use crate::record::{HybridTime, Key};
use crate::tablet::KeyRange;
use futures::stream::{BoxStream, StreamExt, try_unfold};
use std::sync::Arc;
use tonic::{Request, Response, Status};

type RpcResult<T> = Result<Response<T>, Status>;

pub(in crate::admin) fn local_service(
    inspect: Arc<dyn Inspect>,
    registry: Arc<Registry>,
) -> LocalServiceServer<impl LocalService> {
    LocalServiceServer::new(LocalHandler { inspect, registry })
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(GRPC_ROWS_BYTES_MAX)
}

struct LocalHandler {
    inspect: Arc<dyn Inspect>,
    registry: Arc<Registry>,
}

impl LocalHandler {
    fn tables(&self) -> Result<LocalTables, LocalError> {
        self.inspect.local_tables()
    }

    async fn transaction(&self, id: &str) -> Result<Arc<LocalTransaction>, LocalError> {
        self.registry.find(&self.tables()?, id).await
    }

    /// Returns the transaction and the table for a read. With an empty ID, starts a snapshot for
    /// this call alone.
    async fn open_for_read(
        &self,
        id: &str,
        table: &str,
    ) -> Result<(Arc<LocalTransaction>, AnyTable), LocalError> {
        let transaction = if id.is_empty() {
            self.tables()?.begin(ScanAt::Safe)?
        } else {
            self.transaction(id).await?
        };
        let table = transaction.table(table)?;
        Ok((transaction, table))
    }

    async fn write(
        &self,
        id: &str,
        table: &str,
        changes: Vec<LocalChange>,
    ) -> Result<(), LocalError> {
        let transaction = self.transaction(id).await?;
        let written = transaction.write(&transaction.table(table)?, &changes).await;
        written.inspect_err(|error| {
            if error.reason == Reason::Conflict {
                self.registry.remove(id, Some(error.clone()));
            }
        })
    }
}

#[tonic::async_trait]
impl LocalService for LocalHandler {
    async fn create_table(&self, request: Request<pb::CreateTableRequest>) -> RpcResult<pb::Table> {
        let (_, extensions, pb::CreateTableRequest { name, columns }) = request.into_parts();
        let created =
            self.tables()?.create_table(&name, columns.into_iter().map(Into::into).collect()).await;
        audit(extensions.get::<Peer>(), "create-table", &name, &created);
        Ok(Response::new((&created?.table).into()))
    }

    async fn drop_table(
        &self,
        request: Request<pb::DropTableRequest>,
    ) -> RpcResult<pb::DropTableResponse> {
        let name = &request.get_ref().name;
        let dropped = self.tables()?.drop_table(name).await;
        audit(request.extensions().get::<Peer>(), "drop-table", name, &dropped);
        Ok(dropped.map(|()| Response::new(pb::DropTableResponse {}))?)
    }

    async fn list_tables(
        &self,
        _: Request<pb::ListTablesRequest>,
    ) -> RpcResult<pb::ListTablesResponse> {
        Ok(Response::new(pb::ListTablesResponse {
            tables: self.tables()?.all_local().iter().map(|local| (&local.table).into()).collect(),
        }))
    }

    async fn begin(&self, request: Request<pb::BeginRequest>) -> RpcResult<pb::BeginResponse> {
        let (tables, as_of) = (self.tables()?, request.get_ref().as_of.map(HybridTime::from_u64));
        let transaction = tables.begin(as_of.map_or(ScanAt::Safe, ScanAt::Time))?;
        let (id, snapshot) = (transaction.id().await?, transaction.snapshot().to_u64());
        self.registry.add(id.clone(), transaction);
        let duration_ms = u64::try_from(tables.settings().max_transaction_duration.as_millis())
            .unwrap_or(u64::MAX);
        Ok(Response::new(pb::BeginResponse { transaction: id, snapshot, duration_ms }))
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> RpcResult<pb::GetResponse> {
        let request = request.into_inner();
        let (transaction, table) = self.open_for_read(&request.transaction, &request.table).await?;
        let row = transaction
            .get(&table, &table.key(&wire::key(request.key.unwrap_or_default()))?)
            .await?;
        Ok(Response::new(pb::GetResponse { row: row.map(|row| wire::row(table.cells(&row))) }))
    }

    type ScanStream = BoxStream<'static, Result<pb::ScanResponse, Status>>;

    async fn scan(&self, request: Request<pb::ScanRequest>) -> RpcResult<Self::ScanStream> {
        let request = request.into_inner();
        let (transaction, table) = self.open_for_read(&request.transaction, &request.table).await?;
        let bound = |key: Option<pb::Key>| {
            let columns = key.map(wire::key).filter(|columns| !columns.is_empty());
            let bound = columns.map(|columns| match &table {
                AnyTable::Local(local) => local.bound(&columns),
                AnyTable::Replicated(_) => {
                    Ok(Key::from_columns(columns.iter().map(|text| &text[..])))
                }
            });
            bound.transpose()
        };
        let range = KeyRange {
            from: bound(request.from)?.unwrap_or_default(),
            after: None,
            below: bound(request.below)?,
        };
        let scan = transaction.scan(
            &table,
            range,
            usize::try_from(request.limit).ok().filter(|limit| *limit > 0),
        )?;
        let pages = try_unfold((scan, table), |(mut scan, table)| async move {
            let Some(page) = scan.next().await? else { return Ok(None) };
            let rows = page.iter().map(|row| wire::row(table.cells(row.row))).collect();
            Ok(Some((pb::ScanResponse { rows }, (scan, table))))
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        let pb::PutRequest { transaction, table, rows, only_new } = request.into_inner();
        let change = if only_new { LocalChange::Insert } else { LocalChange::Put };
        let changes =
            rows.into_iter().map(|row| wire::values(row).map(change)).collect::<Result<_, _>>()?;
        self.write(&transaction, &table, changes).await?;
        Ok(Response::new(pb::PutResponse {}))
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> RpcResult<pb::DeleteResponse> {
        let pb::DeleteRequest { transaction, table, keys } = request.into_inner();
        self.write(
            &transaction,
            &table,
            keys.into_iter().map(wire::key).map(LocalChange::Delete).collect(),
        )
        .await?;
        Ok(Response::new(pb::DeleteResponse {}))
    }

    async fn commit(&self, request: Request<pb::CommitRequest>) -> RpcResult<pb::CommitResponse> {
        let id = &request.get_ref().transaction;
        let transaction = self.transaction(id).await?;
        let committed = transaction.commit().await;
        let is_in_log = committed.as_ref().is_ok_and(|time| *time > transaction.snapshot());
        self.registry.remove(id, transaction.check_open().err().filter(|_| !is_in_log));
        Ok(Response::new(pb::CommitResponse { hybrid_time: committed?.to_u64() }))
    }

    async fn rollback(
        &self,
        request: Request<pb::RollbackRequest>,
    ) -> RpcResult<pb::RollbackResponse> {
        let id = &request.get_ref().transaction;
        // A commit may have started in the meantime, so the actual outcome determines the response.
        let outcome = self.transaction(id).await.and_then(|transaction| {
            transaction.rollback();
            transaction
                .check_open()
                .inspect_err(|error| self.registry.remove(id, Some(error.clone())))
        });
        match outcome {
            Err(error)
                if !matches!(
                    error.reason,
                    Reason::Aborted | Reason::Conflict | Reason::Expired
                ) =>
            {
                Err(error.into())
            }
            _ => Ok(Response::new(pb::RollbackResponse {})),
        }
    }

    async fn get_outcome(
        &self,
        request: Request<pb::GetOutcomeRequest>,
    ) -> RpcResult<pb::GetOutcomeResponse> {
        let id = &request.get_ref().transaction;
        let outcome = match self.tables()?.outcome(id).await? {
            TransactionOutcome::Aborted if self.registry.committed_read_only(id) => {
                TransactionOutcome::Committed(HybridTime::MIN)
            }
            outcome => outcome,
        };
        Ok(Response::new(outcome.into()))
    }

    async fn batch(&self, request: Request<pb::BatchRequest>) -> RpcResult<pb::BatchResponse> {
        let results = batch::run(&self.tables()?, request.into_inner().operations).await?;
        Ok(Response::new(pb::BatchResponse { results }))
    }

    async fn trim(&self, request: Request<pb::TrimRequest>) -> RpcResult<pb::TrimResponse> {
        let trimmed = self.tables()?.trim().await;
        audit(request.extensions().get::<Peer>(), "trim", "tables of one's own", &trimmed);
        Ok(Response::new(trimmed?.into()))
    }
}
