//! The gRPC service through which downstream replicas read a [`ChangeLog`].
//!
//! It validates and limits requests, checks that a reader's position belongs to the tablet's
//! history, and tracks the long polls in progress.
//!
//! A *poll* is a request for records that waits if there are none yet. A *history* names one
//! sequence of a tablet's records. A tablet that is restored from a backup reuses positions for
//! other records, so a position has a meaning only together with its history.

use crate::limits::{CDC_POLLS_MAX, CDC_READER_BYTES_MAX, LONG_POLL_MS_MAX};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status};
use untorn_api::limits::{BATCH_BYTES, CHECK_TRANSACTIONS_MAX, GRPC_MESSAGE_BYTES_MAX};
use untorn_api::proto::cdc as pb;
use untorn_api::proto::cdc::cdc_service_server::{CdcService, CdcServiceServer};
use untorn_api::tablet::change_log::{ChangeLog, ChangeLogError, ReadChanges};
use untorn_core::record::OpId;

/// Creates a service for the change log's tablets. Only a reader's newest poll of a tablet stays in
/// progress: it ends the previous one with ABORTED, so that a poll left behind by a lost connection
/// ties up no resources.
#[must_use]
pub fn cdc_service(log: Arc<dyn ChangeLog>) -> CdcServiceServer<impl CdcService> {
    CdcServiceServer::new(CdcHandler { log, polls: Polls::default() })
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

struct CdcHandler {
    log: Arc<dyn ChangeLog>,
    polls: Polls,
}

#[tonic::async_trait]
impl CdcService for CdcHandler {
    async fn list_tablets(
        &self,
        _: Request<pb::ListTabletsRequest>,
    ) -> Result<Response<pb::ListTabletsResponse>, Status> {
        let tablets = self.log.tablets().await.map_err(status)?;
        let all_tablets = if self.log.has_all_tablets() { tablets.clone() } else { Vec::new() };
        Ok(Response::new(pb::ListTabletsResponse { tablets, all_tablets, ..Default::default() }))
    }

    async fn get_cdc_records(
        &self,
        request: Request<pb::GetCdcRecordsRequest>,
    ) -> Result<Response<pb::GetCdcRecordsResponse>, Status> {
        let request = request.into_inner();
        check_reader(&request.reader)?;
        let (history, shared_end) =
            self.log.history(&request.tablet, &request.history).map_err(status)?;
        let after = request.after.map(OpId::from).unwrap_or_default();

        // A reader of an earlier history may continue as long as it has read only records that the
        // current history shares. A reader that names no history is not checked.
        let is_same_history = request.history.is_empty()
            || request.history == history
            || shared_end.is_some_and(|end| after <= end);
        let shared_upto = shared_end.map(Into::into);
        let sent_at_micros = micros_now();
        let empty = pb::GetCdcRecordsResponse {
            history,
            shared_upto,
            upto: Some(after.into()),
            sent_at_micros,
            ..Default::default()
        };
        if !is_same_history {
            // The reader's positions belong to another history, so they are meaningless here,
            // including the acknowledged one.
            return Ok(Response::new(empty));
        }

        // `_poll` keeps this poll registered until the call returns or is canceled.
        let (_poll, superseded) = self.polls.begin(&request.tablet, &request.reader)?;
        let read = self.log.read(ReadChanges {
            tablet: request.tablet,
            reader: request.reader,
            after,
            peek: request.peek,
            has_subscribed: !request.history.is_empty(),
            acknowledged: request.acknowledged.map(OpId::from),
            max_bytes: usize::try_from(request.max_bytes)
                .unwrap_or(BATCH_BYTES)
                .clamp(1, GRPC_MESSAGE_BYTES_MAX / 4),
            wait: Duration::from_millis(request.wait_ms.min(LONG_POLL_MS_MAX)),
            need_schemas: request.need_schemas,
        });
        let page = tokio::select! {
            page = read => page.map_err(status)?,
            _ = superseded => return Err(Status::aborted(
                "superseded by a newer poll from the same reader")),
        };

        let response = pb::GetCdcRecordsResponse {
            records: page.records,
            upto: Some(page.upto.into()),
            sent_at_micros: micros_now(),
            schemas: page.schemas,
            ..empty
        };
        check_size(&response)?;
        Ok(Response::new(response))
    }

    async fn check_transactions(
        &self,
        request: Request<pb::CheckTransactionsRequest>,
    ) -> Result<Response<pb::CheckTransactionsResponse>, Status> {
        let request = request.into_inner();
        if request.transactions.len() > CHECK_TRANSACTIONS_MAX {
            return Err(Status::invalid_argument(format!(
                "`transactions` has {} entries, which exceeds the limit of \
                 {CHECK_TRANSACTIONS_MAX}",
                request.transactions.len()
            )));
        }

        let transactions = request.transactions.into_iter().map(Into::into).collect();
        let result =
            self.log.check_transactions(&request.tablet, transactions).await.map_err(status)?;
        Ok(Response::new(pb::CheckTransactionsResponse {
            not_running: result.transactions.iter().map(Into::into).collect(),
            as_of: Some(result.as_of.into()),
            history: self.log.history(&request.tablet, "").map_err(status)?.0,
        }))
    }

    async fn subscribe(
        &self,
        request: Request<pb::SubscribeRequest>,
    ) -> Result<Response<pb::SubscribeResponse>, Status> {
        let pb::SubscribeRequest { tablet, reader, peek } = request.into_inner();
        check_reader(&reader)?;
        // A reader that only peeks is not registered, so no records are retained for it.
        let reader = if peek { None } else { Some(reader) };
        self.log.subscribe(&tablet, reader).await.map(Response::new).map_err(status)
    }

    async fn get_rows(
        &self,
        request: Request<pb::GetRowsRequest>,
    ) -> Result<Response<pb::GetRowsResponse>, Status> {
        let mut request = request.into_inner();
        request.max_bytes = request.max_bytes.clamp(1, BATCH_BYTES as u64);
        self.log.rows(request).await.map(Response::new).map_err(status)
    }
}

/// Rejects a response that is too large to send, naming the position of its first record.
fn check_size(response: &pb::GetCdcRecordsResponse) -> Result<(), Status> {
    let bytes = response.encoded_len();
    if bytes <= GRPC_MESSAGE_BYTES_MAX {
        return Ok(());
    }

    let first_position = response.records.first().and_then(|record| record.at);
    let from = first_position.map(OpId::from).unwrap_or_default();
    Err(Status::data_loss(format!(
        "the records from {from} take {bytes} bytes, which exceeds the message size limit of \
         {GRPC_MESSAGE_BYTES_MAX}"
    )))
}

fn check_reader(reader: &str) -> Result<(), Status> {
    if reader.is_empty() || reader.len() > CDC_READER_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "`reader` must have 1 to {CDC_READER_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

fn status(error: ChangeLogError) -> Status {
    let code = match error {
        ChangeLogError::NotFound(_) => Code::NotFound,
        ChangeLogError::Trimmed { .. } | ChangeLogError::TooOld(_) => Code::OutOfRange,
        ChangeLogError::CopiesUnsupported => Code::Unimplemented,
        ChangeLogError::NeedsCopy(_) => Code::FailedPrecondition,
        ChangeLogError::Unavailable(_) => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

fn micros_now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// A tablet name and a reader name.
type PollKey = (String, String);

/// The polls in progress: the newest one for each reader and tablet.
#[derive(Clone, Default)]
struct Polls(Arc<Mutex<PollTable>>);

#[derive(Default)]
struct PollTable {
    /// The number of polls ever started, which gives each a unique ID.
    started: u64,
    /// Each poll's ID, and a sender that cancels the poll when dropped.
    newest: BTreeMap<PollKey, (u64, oneshot::Sender<()>)>,
}

/// A poll in progress. Dropping it removes it from the table.
struct Poll {
    polls: Polls,
    key: PollKey,
    id: u64,
}

impl Polls {
    fn lock(&self) -> MutexGuard<'_, PollTable> {
        // No code that holds the lock can leave the table partially updated.
        self.0.lock()
    }

    /// Registers a poll and cancels the one that it supersedes. The receiver completes when this
    /// poll is superseded in turn.
    fn begin(&self, tablet: &str, reader: &str) -> Result<(Poll, oneshot::Receiver<()>), Status> {
        let key = (tablet.to_owned(), reader.to_owned());
        let (cancel, superseded) = oneshot::channel();
        let mut table = self.lock();

        // A poll that replaces an older one does not grow the table, so the limit does not apply.
        if table.newest.len() >= CDC_POLLS_MAX && !table.newest.contains_key(&key) {
            return Err(Status::resource_exhausted(format!(
                "{CDC_POLLS_MAX} polls are already in progress; try again later"
            )));
        }
        table.started += 1;
        let id = table.started;

        // Replacing an entry drops its sender, which cancels the older poll.
        table.newest.insert(key.clone(), (id, cancel));
        drop(table);
        Ok((Poll { polls: self.clone(), key, id }, superseded))
    }
}

impl Drop for Poll {
    fn drop(&mut self) {
        let mut table = self.polls.lock();
        // If this poll was superseded, the entry belongs to the newer one.
        if table.newest.get(&self.key).is_some_and(|(id, _)| *id == self.id) {
            table.newest.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::ServedTablets;
    use crate::server::serve;
    use async_trait::async_trait;
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use untorn_api::access::{Address, Channel};
    use untorn_api::proto::cdc::cdc_record::Record;
    use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
    use untorn_api::tablet::change_log::{ChangePage, NotRunning};
    use untorn_core::record::SourceTransactionId;

    /// A change log with one tablet, "t1", whose records are numbered up to `written`. Records up
    /// to 3 have been trimmed.
    struct Numbers {
        written: watch::Sender<u64>,
        acknowledged: Mutex<Option<OpId>>,
    }

    fn record(index: u64) -> pb::CdcRecord {
        let safe_time = pb::SafeTime { hybrid_time: index };
        pb::CdcRecord {
            at: Some(pb::OpId { term: 1, index }),
            record: Some(Record::SafeTime(safe_time)),
        }
    }

    #[async_trait]
    impl ChangeLog for Numbers {
        async fn tablets(&self) -> Result<Vec<String>, ChangeLogError> {
            Ok(vec!["t1".to_owned()])
        }

        async fn read(&self, request: ReadChanges) -> Result<ChangePage, ChangeLogError> {
            if request.tablet != "t1" {
                return Err(ChangeLogError::NotFound(request.tablet));
            }
            if request.after < OpId::new(1, 3) {
                return Err(ChangeLogError::Trimmed {
                    after: request.after,
                    oldest: OpId::new(1, 3),
                });
            }
            if request.acknowledged.is_some() {
                *self.acknowledged.lock() = request.acknowledged;
            }
            let mut written = self.written.subscribe();
            let more = written.wait_for(|written| *written > request.after.index);
            let written = tokio::time::timeout(request.wait, more).await;
            let last = written.map_or(request.after.index, |written| *written.unwrap());
            let records = (request.after.index + 1..=last).map(record).collect();
            let schemas =
                if request.need_schemas { vec![pb::Schema::default()] } else { Vec::new() };
            Ok(ChangePage { records, upto: OpId::new(1, last), schemas })
        }

        async fn check_transactions(
            &self,
            tablet: &str,
            transactions: Vec<SourceTransactionId>,
        ) -> Result<NotRunning, ChangeLogError> {
            assert_eq!(tablet, "t1");
            Ok(NotRunning { transactions, as_of: OpId::new(1, *self.written.borrow()) })
        }
    }

    /// Returns a change log with `written` records, and a client of its service. Dropping the
    /// sender shuts the server down.
    async fn start_server(
        written: u64,
    ) -> (Arc<Numbers>, CdcServiceClient<Channel>, oneshot::Sender<()>) {
        let log = Arc::new(Numbers {
            written: watch::Sender::new(written),
            acknowledged: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (shut_down, shutdown_signal) = oneshot::channel();
        tokio::spawn(serve(listener, ServedTablets::new(), Some(log.clone()), async {
            drop(shutdown_signal.await)
        }));
        (log, CdcServiceClient::new(Address::from(&url).channel().unwrap()), shut_down)
    }

    fn after(index: u64) -> pb::GetCdcRecordsRequest {
        pb::GetCdcRecordsRequest {
            tablet: "t1".to_owned(),
            reader: "replica-1".to_owned(),
            after: Some(pb::OpId { term: 1, index }),
            wait_ms: LONG_POLL_MS_MAX,
            ..pb::GetCdcRecordsRequest::default()
        }
    }

    #[tokio::test]
    async fn records_are_served_as_stored() {
        let (log, mut client, _shutdown) = start_server(5).await;
        let request = pb::GetCdcRecordsRequest {
            acknowledged: Some(pb::OpId { term: 1, index: 2 }),
            need_schemas: true,
            ..after(3)
        };
        let page = client.get_cdc_records(request).await.unwrap().into_inner();
        assert_eq!(page.records, [record(4), record(5)]);
        assert_eq!((page.upto, page.schemas.len()), (Some(pb::OpId { term: 1, index: 5 }), 1));
        assert!(page.sent_at_micros > 0);
        assert_eq!(*log.acknowledged.lock(), Some(OpId::new(1, 2)));
        let tablets =
            client.list_tablets(pb::ListTabletsRequest {}).await.unwrap().into_inner().tablets;
        assert_eq!(tablets, ["t1"]);
    }

    #[tokio::test]
    async fn a_poll_waits_for_a_record() {
        let (log, mut client, _shutdown) = start_server(5).await;
        let poll = client.get_cdc_records(after(5));
        let write = async {
            while log.written.receiver_count() == 0 {
                tokio::task::yield_now().await;
            }
            log.written.send_replace(6);
        };
        let (page, ()) = tokio::join!(poll, write);
        assert_eq!(page.unwrap().into_inner().records, [record(6)]);
        let no_wait = pb::GetCdcRecordsRequest { wait_ms: 0, ..after(6) };
        let page = client.get_cdc_records(no_wait).await.unwrap().into_inner();
        assert_eq!((page.records.len(), page.upto), (0, Some(pb::OpId { term: 1, index: 6 })));
    }

    #[tokio::test]
    async fn a_newer_poll_of_a_reader_ends_the_older() {
        let (log, client, _shutdown) = start_server(5).await;
        let mut older = client.clone();
        let mut other = client.clone();
        let mut newer = client;
        let polling = |readers: usize| {
            let log = log.clone();
            async move {
                while log.written.receiver_count() < readers {
                    tokio::task::yield_now().await;
                }
            }
        };
        let another = pb::GetCdcRecordsRequest { reader: "replica-2".to_owned(), ..after(5) };
        let newest = async {
            polling(2).await;
            newer.get_cdc_records(after(4)).await
        };
        let (first, another, newest) = tokio::join!(
            async {
                let result = older.get_cdc_records(after(5)).await;
                log.written.send_replace(6);
                result
            },
            other.get_cdc_records(another),
            newest
        );
        assert_eq!(first.unwrap_err().code(), Code::Aborted);
        assert_eq!(
            another.unwrap().into_inner().records,
            [record(6)],
            "another reader's poll continues"
        );
        assert!(newest.unwrap().into_inner().records.starts_with(&[record(5)]));
    }

    #[tokio::test]
    async fn errors_map_to_status_codes() {
        let (_log, mut client, _shutdown) = start_server(5).await;
        let trimmed = client.get_cdc_records(after(2)).await.unwrap_err();
        assert_eq!(trimmed.code(), Code::OutOfRange);
        assert!(
            trimmed.message().contains("1.2") && trimmed.message().contains("1.3"),
            "{trimmed}"
        );
        let unknown_tablet = pb::GetCdcRecordsRequest { tablet: "t9".to_owned(), ..after(5) };
        assert_eq!(
            client.get_cdc_records(unknown_tablet).await.unwrap_err().code(),
            Code::NotFound
        );
        for reader in [String::new(), "r".repeat(CDC_READER_BYTES_MAX + 1)] {
            let invalid_reader = pb::GetCdcRecordsRequest { reader, ..after(5) };
            assert_eq!(
                client.get_cdc_records(invalid_reader).await.unwrap_err().code(),
                Code::InvalidArgument
            );
        }
        let transactions = vec![pb::SourceTransactionId::default(); CHECK_TRANSACTIONS_MAX + 1];
        let many = pb::CheckTransactionsRequest { tablet: "t1".to_owned(), transactions };
        assert_eq!(
            client.check_transactions(many).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }

    #[tokio::test]
    async fn transactions_are_checked_at_a_position() {
        let (_log, mut client, _shutdown) = start_server(5).await;
        let transaction = pb::SourceTransactionId { id: "x1".into(), incarnation: 2 };
        let request = pb::CheckTransactionsRequest {
            tablet: "t1".to_owned(),
            transactions: vec![transaction.clone()],
        };
        let response = client.check_transactions(request).await.unwrap().into_inner();
        assert_eq!(response.not_running, [transaction]);
        assert_eq!(response.as_of, Some(pb::OpId { term: 1, index: 5 }));
    }

    #[tokio::test]
    async fn shutdown_lets_calls_in_progress_finish() {
        let (log, mut client, shutdown_sender) = start_server(5).await;
        let poll = client.get_cdc_records(after(5));
        let shut_down = async {
            while log.written.receiver_count() == 0 {
                tokio::task::yield_now().await;
            }
            drop(shutdown_sender);
            tokio::task::yield_now().await;
            log.written.send_replace(6);
        };
        let (page, ()) = tokio::join!(poll, shut_down);
        assert_eq!(page.unwrap().into_inner().records, [record(6)]);
        client.list_tablets(pb::ListTabletsRequest {}).await.unwrap_err();
    }

    #[test]
    fn a_finished_poll_is_unregistered() {
        let polls = Polls::default();
        let (first, mut first_ends) = polls.begin("t1", "replica-1").unwrap();
        let (second, _second_ends) = polls.begin("t1", "replica-1").unwrap();
        assert!(
            first_ends.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Closed)
        );
        drop(first);
        assert_eq!(polls.lock().newest.len(), 1, "the older one does not remove the newer");
        drop(second);
        assert!(polls.lock().newest.is_empty());
    }
}
