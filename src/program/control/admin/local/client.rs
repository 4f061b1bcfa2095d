//! The Rust client for LocalService, the gRPC API for local tables. Those are the tables that
//! clients write directly, rather than through replication.
//!
//! Values are passed in their text form. A key is the list of its columns' values.

use tonic::{Response, Status};
use untorn_api::access::{Address, Channel};
use untorn_api::proto::convert::local as wire;
use untorn_api::proto::convert::local::from_status;
use untorn_api::proto::local as pb;
use untorn_api::proto::local::local_service_client::LocalServiceClient;
use untorn_api::proto::local::operation::Operation;
use untorn_api::tablet::Trimmed;
use untorn_core::local::{LocalError, Reason, TransactionOutcome};
use untorn_core::record::{HybridTime, LocalColumn};
use untorn_store::limits::GRPC_ROWS_BYTES_MAX;

/// A row with one text value per column. `None` is NULL.
pub type TextRow = Vec<Option<String>>;

/// One operation of a batch. The first field is the table name.
#[derive(Clone, Copy, Debug)]
pub enum BatchOperation<'a> {
    /// Reads the row with this key.
    Get(&'a str, &'a [&'a str]),
    /// Writes this row, and replaces any row with the same key.
    Put(&'a str, &'a [Option<&'a str>]),
    /// Writes this row, or fails if its key exists.
    Insert(&'a str, &'a [Option<&'a str>]),
    /// Deletes the row with this key.
    Delete(&'a str, &'a [&'a str]),
}

/// A client for a daemon's local tables. It connects on first use and reconnects as needed. Clones
/// share the connection. All calls report failure as a [`LocalError`].
#[derive(Clone, Debug)]
pub struct LocalClient {
    client: LocalServiceClient<Channel>,
}

/// Converts the response to a call without durable effects. A missing response is reported as
/// `Unavailable`.
fn or_unavailable<T>(response: Result<Response<T>, Status>) -> Result<T, LocalError> {
    response.map(Response::into_inner).map_err(|status| from_status(&status, Reason::Unavailable))
}

/// Converts the response to a call that may have taken effect. A missing response is reported as
/// `OutcomeUnknown`.
fn or_outcome_unknown<T>(response: Result<Response<T>, Status>) -> Result<T, LocalError> {
    response
        .map(Response::into_inner)
        .map_err(|status| from_status(&status, Reason::OutcomeUnknown))
}

fn key(values: &[&str]) -> pb::Key {
    pb::Key { values: values.iter().map(|value| (*value).to_owned()).collect() }
}

fn row<T: AsRef<str>>(cells: &[Option<T>]) -> pb::Row {
    wire::row(cells.iter().map(|cell| cell.as_ref().map(|text| text.as_ref().as_bytes())))
}

impl LocalClient {
    /// Creates a client. Must be called within a tokio runtime.
    pub fn new(daemon: impl Into<Address>) -> Result<Self, LocalError> {
        let channel =
            daemon.into().channel().map_err(|error| Reason::BadRequest.error(error.to_string()))?;
        let client =
            LocalServiceClient::new(channel).max_decoding_message_size(GRPC_ROWS_BYTES_MAX);
        Ok(Self { client })
    }

    /// Creates a local table.
    pub async fn create_table(
        &self,
        name: &str,
        columns: Vec<LocalColumn>,
    ) -> Result<(), LocalError> {
        let request = pb::CreateTableRequest {
            name: name.into(),
            columns: columns.into_iter().map(Into::into).collect(),
        };
        or_outcome_unknown(self.client.clone().create_table(request).await)?;
        Ok(())
    }

    /// Drops a local table with all its rows.
    pub async fn drop_table(&self, name: &str) -> Result<(), LocalError> {
        let request = pb::DropTableRequest { name: name.into() };
        or_outcome_unknown(self.client.clone().drop_table(request).await)?;
        Ok(())
    }

    /// Returns the name and columns of each local table.
    pub async fn tables(&self) -> Result<Vec<(String, Vec<LocalColumn>)>, LocalError> {
        let tables =
            or_unavailable(self.client.clone().list_tables(pb::ListTablesRequest {}).await)?.tables;
        Ok(tables
            .into_iter()
            .map(|table| (table.name, table.columns.into_iter().map(Into::into).collect()))
            .collect())
    }

    /// Begins a transaction that can read and write.
    pub async fn begin(&self) -> Result<RemoteTransaction, LocalError> {
        self.begin_at(None).await
    }

    /// Begins a transaction. With `as_of`, it is read-only and reads at that time.
    pub async fn begin_at(
        &self,
        as_of: Option<HybridTime>,
    ) -> Result<RemoteTransaction, LocalError> {
        let request = pb::BeginRequest { as_of: as_of.map(HybridTime::to_u64) };
        let response = or_unavailable(self.client.clone().begin(request).await)?;
        Ok(self.transaction(response.transaction))
    }

    /// Returns a handle to the transaction with this ID. With an empty ID, each read uses its own
    /// snapshot.
    #[must_use]
    pub fn transaction(&self, id: impl Into<String>) -> RemoteTransaction {
        RemoteTransaction { client: self.client.clone(), id: id.into() }
    }

    /// Runs a batch. For each operation, returns the row that it read (if any) or its error.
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
        let response = or_outcome_unknown(self.client.clone().batch(request).await)?;
        let results = response.results.into_iter().map(|result| match result.error {
            Some(error) => Err(error.into()),
            None => result.row.map(wire::cells).transpose(),
        });
        Ok(results.collect())
    }

    /// Garbage-collects old row versions now.
    pub async fn trim(&self) -> Result<Trimmed, LocalError> {
        or_unavailable(self.client.clone().trim(pb::TrimRequest {}).await).map(Into::into)
    }
}

/// A handle to a transaction at the daemon. Dropping it leaves the transaction open until it times
/// out.
#[derive(Clone, Debug)]
pub struct RemoteTransaction {
    client: LocalServiceClient<Channel>,
    pub id: String,
}

impl RemoteTransaction {
    /// Returns the row whose key columns have these values, if there is one.
    pub async fn get(&self, table: &str, values: &[&str]) -> Result<Option<TextRow>, LocalError> {
        let request = pb::GetRequest {
            transaction: self.id.clone(),
            table: table.into(),
            key: Some(key(values)),
        };
        or_unavailable(self.client.clone().get(request).await)?.row.map(wire::cells).transpose()
    }

    /// Returns the rows from the key `from` (inclusive) to the key `below` (exclusive), in key
    /// order. An empty bound means unbounded, and a `limit` of 0 means no limit.
    pub async fn scan(
        &self,
        table: &str,
        from: &[&str],
        below: &[&str],
        limit: u64,
    ) -> Result<Vec<TextRow>, LocalError> {
        let from = Some(key(from));
        let below = Some(key(below));
        let request = pb::ScanRequest {
            transaction: self.id.clone(),
            table: table.into(),
            from,
            below,
            limit,
        };
        let mut pages = or_unavailable(self.client.clone().scan(request).await)?;
        let mut rows = Vec::new();
        while let Some(page) =
            pages.message().await.map_err(|status| from_status(&status, Reason::Unavailable))?
        {
            rows.extend(page.rows.into_iter().map(wire::cells));
        }
        rows.into_iter().collect()
    }

    /// Writes rows, and replaces any that have the same keys.
    pub async fn put<T: AsRef<str>>(
        &self,
        table: &str,
        rows: &[Vec<Option<T>>],
    ) -> Result<(), LocalError> {
        let request = self.put_request(table, rows);
        or_unavailable(self.client.clone().put(request).await)?;
        Ok(())
    }

    /// Like [`Self::put`], but fails if a key already exists.
    pub async fn insert<T: AsRef<str>>(
        &self,
        table: &str,
        rows: &[Vec<Option<T>>],
    ) -> Result<(), LocalError> {
        let request = pb::PutRequest { only_new: true, ..self.put_request(table, rows) };
        or_unavailable(self.client.clone().put(request).await)?;
        Ok(())
    }

    fn put_request<T: AsRef<str>>(&self, table: &str, rows: &[Vec<Option<T>>]) -> pb::PutRequest {
        pb::PutRequest {
            transaction: self.id.clone(),
            table: table.into(),
            rows: rows.iter().map(|cells| row(cells)).collect(),
            only_new: false,
        }
    }

    /// Deletes the row whose key columns have these values.
    pub async fn delete(&self, table: &str, values: &[&str]) -> Result<(), LocalError> {
        let request = pb::DeleteRequest {
            transaction: self.id.clone(),
            table: table.into(),
            keys: vec![key(values)],
        };
        or_unavailable(self.client.clone().delete(request).await)?;
        Ok(())
    }

    /// Commits the transaction, and returns its commit time. After [`Reason::OutcomeUnknown`], call
    /// [`Self::outcome`] to learn whether it committed.
    pub async fn commit(&self) -> Result<HybridTime, LocalError> {
        let request = pb::CommitRequest { transaction: self.id.clone() };
        let committed = or_outcome_unknown(self.client.clone().commit(request).await)?;
        Ok(HybridTime::from_u64(committed.hybrid_time))
    }

    /// Aborts the transaction. This also succeeds if it has already been aborted.
    pub async fn rollback(&self) -> Result<(), LocalError> {
        let request = pb::RollbackRequest { transaction: self.id.clone() };
        or_unavailable(self.client.clone().rollback(request).await)?;
        Ok(())
    }

    /// Asks whether the transaction has committed.
    pub async fn outcome(&self) -> Result<TransactionOutcome, LocalError> {
        let request = pb::GetOutcomeRequest { transaction: self.id.clone() };
        or_unavailable(self.client.clone().get_outcome(request).await).map(Into::into)
    }
}
