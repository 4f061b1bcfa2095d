//! A client of LocalService.

use super::wire::{self, from_status};
use crate::access::Address;
use crate::applier::local::TransactionOutcome;
use crate::limits::GRPC_ROWS_BYTES_MAX;
use crate::local::{LocalError, Reason};
use crate::proto::local as pb;
use crate::proto::local::local_service_client::LocalServiceClient;
use crate::proto::local::operation::Operation;
use crate::record::{HybridTime, LocalColumn};
use crate::tablet::Trimmed;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// One text a column; `None` is NULL.
pub type TextRow = Vec<Option<String>>;

/// Each names its table first.
#[derive(Clone, Copy, Debug)]
pub enum BatchOperation<'a> {
    Get(&'a str, &'a [&'a str]),
    Put(&'a str, &'a [Option<&'a str>]),
    Insert(&'a str, &'a [Option<&'a str>]),
    Delete(&'a str, &'a [&'a str]),
}

/// The tables of one's own at a daemon. It connects when it is first called, and again whenever it must. Clones share the
/// connection. Every call fails with a [`LocalError`].
#[derive(Clone, Debug)]
pub struct LocalClient(LocalServiceClient<Channel>);

/// What a call answered that changes nothing for good.
fn answer<T>(answer: Result<Response<T>, Status>) -> Result<T, LocalError> {
    answer.map(Response::into_inner).map_err(|status| from_status(&status, Reason::Unavailable))
}

/// What a call answered that may have happened without an answer.
fn decision<T>(answer: Result<Response<T>, Status>) -> Result<T, LocalError> {
    answer.map(Response::into_inner).map_err(|status| from_status(&status, Reason::OutcomeUnknown))
}

fn key(values: &[&str]) -> pb::Key {
    pb::Key { values: values.iter().map(|value| (*value).to_owned()).collect() }
}

fn row<T: AsRef<str>>(cells: &[Option<T>]) -> pb::Row {
    wire::row(cells.iter().map(|cell| cell.as_ref().map(|text| text.as_ref().as_bytes())))
}

impl LocalClient {
    /// To be called within a tokio runtime.
    pub fn new(daemon: impl Into<Address>) -> Result<Self, LocalError> {
        let channel = daemon.into().channel().map_err(|error| Reason::BadRequest.error(error.to_string()))?;
        Ok(Self(LocalServiceClient::new(channel).max_decoding_message_size(GRPC_ROWS_BYTES_MAX)))
    }

    pub async fn create_table(&self, name: &str, columns: Vec<LocalColumn>) -> Result<(), LocalError> {
        let request =
            pb::CreateTableRequest { name: name.into(), columns: columns.into_iter().map(Into::into).collect() };
        decision(self.0.clone().create_table(request).await).map(drop)
    }

    pub async fn drop_table(&self, name: &str) -> Result<(), LocalError> {
        decision(self.0.clone().drop_table(pb::DropTableRequest { name: name.into() }).await).map(drop)
    }

    /// Each with its columns.
    pub async fn tables(&self) -> Result<Vec<(String, Vec<LocalColumn>)>, LocalError> {
        let tables = answer(self.0.clone().list_tables(pb::ListTablesRequest {}).await)?.tables;
        Ok(tables.into_iter().map(|table| (table.name, table.columns.into_iter().map(Into::into).collect())).collect())
    }

    pub async fn begin(&self) -> Result<RemoteTransaction, LocalError> {
        self.begin_at(None).await
    }

    /// At a time it only reads.
    pub async fn begin_at(&self, as_of: Option<HybridTime>) -> Result<RemoteTransaction, LocalError> {
        let begun = answer(self.0.clone().begin(pb::BeginRequest { as_of: as_of.map(HybridTime::to_u64) }).await)?;
        Ok(self.transaction(begun.transaction))
    }

    /// The transaction of this id. With an empty one, each read has a snapshot of its own.
    #[must_use]
    pub fn transaction(&self, id: impl Into<String>) -> RemoteTransaction {
        RemoteTransaction { client: self.0.clone(), id: id.into() }
    }

    /// For each operation the row that it has read, or its error.
    pub async fn batch(
        &self,
        operations: &[BatchOperation<'_>],
    ) -> Result<Vec<Result<Option<TextRow>, LocalError>>, LocalError> {
        let operation = |operation: &BatchOperation<'_>| {
            let (table, operation) = match *operation {
                BatchOperation::Get(table, values) => (table, Operation::Get(key(values))),
                BatchOperation::Put(table, cells) => (table, Operation::Put(row(cells))),
                BatchOperation::Insert(table, cells) => (table, Operation::Insert(row(cells))),
                BatchOperation::Delete(table, values) => (table, Operation::Delete(key(values))),
            };
            pb::Operation { table: table.into(), operation: Some(operation) }
        };
        let request = pb::BatchRequest { operations: operations.iter().map(operation).collect() };
        let result = |result: pb::OperationResult| {
            result.error.map_or_else(|| result.row.map(wire::cells).transpose(), |error| Err(error.into()))
        };
        Ok(decision(self.0.clone().batch(request).await)?.results.into_iter().map(result).collect())
    }

    pub async fn trim(&self) -> Result<Trimmed, LocalError> {
        answer(self.0.clone().trim(pb::TrimRequest {}).await).map(Into::into)
    }
}

/// One that is dropped stays open until its time is over.
#[derive(Clone, Debug)]
pub struct RemoteTransaction {
    client: LocalServiceClient<Channel>,
    pub id: String,
}

impl RemoteTransaction {
    pub async fn get(&self, table: &str, values: &[&str]) -> Result<Option<TextRow>, LocalError> {
        let request = pb::GetRequest { transaction: self.id.clone(), table: table.into(), key: Some(key(values)) };
        answer(self.client.clone().get(request).await)?.row.map(wire::cells).transpose()
    }

    /// The rows from one key on and below another, in key order. An empty bound is none, and so is the limit 0.
    pub async fn scan(
        &self,
        table: &str,
        from: &[&str],
        below: &[&str],
        limit: u64,
    ) -> Result<Vec<TextRow>, LocalError> {
        let (from, below) = (Some(key(from)), Some(key(below)));
        let request = pb::ScanRequest { transaction: self.id.clone(), table: table.into(), from, below, limit };
        let (mut pages, mut rows) = (answer(self.client.clone().scan(request).await)?, Vec::new());
        while let Some(page) = pages.message().await.map_err(|status| from_status(&status, Reason::Unavailable))? {
            rows.extend(page.rows.into_iter().map(wire::cells));
        }
        rows.into_iter().collect()
    }

    pub async fn put<T: AsRef<str>>(&self, table: &str, rows: &[Vec<Option<T>>]) -> Result<(), LocalError> {
        self.write(table, rows.iter().map(|cells| row(cells)).collect(), false).await
    }

    /// As [`Self::put`], for keys that have no rows.
    pub async fn insert<T: AsRef<str>>(&self, table: &str, rows: &[Vec<Option<T>>]) -> Result<(), LocalError> {
        self.write(table, rows.iter().map(|cells| row(cells)).collect(), true).await
    }

    async fn write(&self, table: &str, rows: Vec<pb::Row>, only_new: bool) -> Result<(), LocalError> {
        let request = pb::PutRequest { transaction: self.id.clone(), table: table.into(), rows, only_new };
        answer(self.client.clone().put(request).await).map(drop)
    }

    pub async fn delete(&self, table: &str, values: &[&str]) -> Result<(), LocalError> {
        let request = pb::DeleteRequest { transaction: self.id.clone(), table: table.into(), keys: vec![key(values)] };
        answer(self.client.clone().delete(request).await).map(drop)
    }

    /// After [`Reason::OutcomeUnknown`], ask [`Self::outcome`].
    pub async fn commit(&self) -> Result<HybridTime, LocalError> {
        let committed = decision(self.client.clone().commit(pb::CommitRequest { transaction: self.id.clone() }).await)?;
        Ok(HybridTime::from_u64(committed.hybrid_time))
    }

    pub async fn rollback(&self) -> Result<(), LocalError> {
        answer(self.client.clone().rollback(pb::RollbackRequest { transaction: self.id.clone() }).await).map(drop)
    }

    pub async fn outcome(&self) -> Result<TransactionOutcome, LocalError> {
        answer(self.client.clone().get_outcome(pb::GetOutcomeRequest { transaction: self.id.clone() }).await)
            .map(Into::into)
    }
}
