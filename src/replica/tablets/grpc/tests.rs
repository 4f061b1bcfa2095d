//! Tests that messages round-trip unchanged, and that malformed ones are rejected safely.
//!
//! The file begins with a proptest strategy for each type that is sent. Their values need not make
//! sense to a tablet, because they are only converted. The later tests connect a client to a real
//! server, to check how errors and large messages travel.

use super::error::{from_status, to_status};
use super::{GrpcTablet, ServedTablets};
use crate::limits::GRPC_ROWS_BYTES_MAX;
use crate::server::serve;
use async_trait::async_trait;
use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use prost::Message;
use std::sync::Arc;
use tokio::net::TcpListener;
use tonic::{Code, Status};
use untorn_api::limits::GRPC_MESSAGE_BYTES_MAX;
use untorn_api::proto::convert::Malformed;
use untorn_api::proto::tablet as pb;
use untorn_api::tablet::{
    Adopt, Announced, Applied, ApplyBatch, BranchWrites, ChunkBatch, CopyBatch, Decided,
    DropChunks, FillRequest, ProvisionalBatch, ReadPage, ReadPoint, ReadRequest, Stored,
    StreamWatermark, TabletError, TabletLeader, TabletStats, VersionedRow, Work,
};
use untorn_core::record::{
    BranchId, Cell, Column, DroppedChunks, Epoch, HybridTime, Key, LogPosition, OpId,
    ReplicaTabletId, Row, SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp,
    XidSnapshot,
};

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..5).prop_map(Bytes::from)
}

fn key() -> impl Strategy<Value = Key> {
    bytes().prop_map(Key)
}

fn op_id() -> impl Strategy<Value = OpId> {
    any::<(u64, u64)>().prop_map(|(term, index)| OpId { term, index })
}

fn branch() -> impl Strategy<Value = BranchId> {
    (any::<u32>(), op_id())
        .prop_map(|(stream, opened)| BranchId { stream: SourceTabletId(stream), opened })
}

fn row() -> impl Strategy<Value = Row> {
    let cell = prop_oneof![Just(Cell::Null), Just(Cell::Unchanged), bytes().prop_map(Cell::Text)];
    (any::<u32>(), vec(cell, 0..5))
        .prop_map(|(schema_version, cells)| Row { schema_version, cells })
}

fn schema() -> impl Strategy<Value = TableSchema> {
    let column = any::<(String, String, bool)>().prop_map(|(name, type_name, key)| Column {
        name,
        type_name,
        key,
    });
    (any::<(u32, String, u32)>(), vec(column, 0..3)).prop_map(
        |((table, name, version), columns)| TableSchema {
            table: TableId(table),
            name,
            version,
            columns,
        },
    )
}

fn write() -> impl Strategy<Value = Write> {
    let op = prop_oneof![
        (row(), option::of(key())).prop_map(|(row, fill_from)| WriteOp::Put {
            row: row.into(),
            fill_from,
            is_insert: false
        }),
        Just(WriteOp::Delete),
        Just(WriteOp::Truncate),
    ];
    (op_id(), any::<u32>(), key(), op).prop_map(|(at, table, key, op)| Write {
        at,
        table: TableId(table),
        key,
        op,
    })
}

fn branch_writes() -> impl Strategy<Value = BranchWrites> {
    let adopt = any::<(u64, u32, Vec<u32>, u64)>();
    let adopt = adopt.prop_map(|(connection, xid, rolled_back, last_chunk)| Adopt {
        connection,
        xid,
        rolled_back,
        last_chunk,
    });
    (branch(), any::<u32>(), vec(write(), 0..4), option::of(adopt))
        .prop_map(|(branch, xid, writes, adopt)| BranchWrites { branch, xid, writes, adopt })
}

fn provisional() -> impl Strategy<Value = ProvisionalBatch> {
    let numbers = any::<(u32, u64, u64, bool)>();
    (numbers, op_id(), op_id(), vec(schema(), 0..2), vec(branch_writes(), 0..3), vec(op_id(), 0..2))
        .prop_map(
            |(
                (stream, owner, puller, report_conflicts),
                follows,
                upto,
                schemas,
                branches,
                rolled_back,
            )| ProvisionalBatch {
                stream: SourceTabletId(stream),
                owner: Epoch(owner),
                puller: Epoch(puller),
                follows,
                upto,
                schemas,
                branches,
                rolled_back,
                report_conflicts,
            },
        )
}

fn dropped() -> impl Strategy<Value = DropChunks> {
    any::<(u32, u64, u64, u64, u32, Option<u32>)>().prop_map(
        |(stream, owner, puller, connection, xid, sub_xid)| {
            let dropped = DroppedChunks { connection, xid, sub_xid };
            DropChunks {
                stream: SourceTabletId(stream),
                owner: Epoch(owner),
                puller: Epoch(puller),
                dropped,
            }
        },
    )
}

fn chunk() -> impl Strategy<Value = ChunkBatch> {
    let numbers = any::<(u32, u64, u64, u64, u32, u32, u64)>();
    (numbers, option::of(op_id()), vec(schema(), 0..2), vec(write(), 0..4)).prop_map(
        |((stream, owner, puller, connection, xid, sub_xid, number), follows, schemas, writes)| {
            ChunkBatch {
                stream: SourceTabletId(stream),
                owner: Epoch(owner),
                puller: Epoch(puller),
                connection,
                xid,
                sub_xid,
                number,
                follows,
                schemas,
                writes,
            }
        },
    )
}

fn fill() -> impl Strategy<Value = FillRequest> {
    let numbers = any::<(u32, u64, u64, u64, u32, Vec<u32>, u32)>();
    (numbers, op_id(), vec(schema(), 0..2), key(), row()).prop_map(
        |(
            (stream, owner, puller, connection, xid, rolled_back, table),
            upto,
            schemas,
            from,
            row,
        )| FillRequest {
            stream: SourceTabletId(stream),
            owner: Epoch(owner),
            puller: Epoch(puller),
            connection,
            xid,
            rolled_back,
            upto,
            schemas,
            table: TableId(table),
            from,
            row,
        },
    )
}

fn copy() -> impl Strategy<Value = CopyBatch> {
    let seen = any::<(u32, u32, Vec<u32>)>();
    let seen = seen.prop_map(|(xmin, xmax, running)| XidSnapshot { xmin, xmax, running });
    (any::<(u32, u64, u64, bool, Option<u64>)>(), seen, schema(), vec((key(), row()), 0..4))
        .prop_map(|((stream, owner, base, last, follows), seen, schema, rows)| CopyBatch {
            stream: SourceTabletId(stream),
            owner: Epoch(owner),
            base: HybridTime::from_u64(base),
            at_source_time: false,
            last,
            follows,
            seen,
            schema,
            rows,
        })
}

fn apply() -> impl Strategy<Value = ApplyBatch> {
    let commit = (any::<(u64, u64, Vec<u32>)>(), vec(branch(), 0..3)).prop_map(
        |((transaction, time, tablets), branches)| Work::Commit {
            transaction: TransactionId(transaction),
            time: HybridTime::from_u64(time),
            branches,
            tablets: tablets.into_iter().map(ReplicaTabletId).collect(),
        },
    );
    let left = (any::<u32>(), vec(branch(), 0..3));
    let left = left.prop_map(|(stream, mut retained)| {
        retained.sort_unstable();
        Work::Left { stream: SourceTabletId(stream), retained }
    });
    let work = prop_oneof![
        commit,
        vec(branch(), 0..3).prop_map(|branches| Work::Discard { branches }),
        left
    ];
    let decided = (any::<u64>(), work)
        .prop_map(|(position, work)| Decided { position: LogPosition(position), work });
    let numbers = any::<(u64, u64, u64, u64, bool)>();
    (numbers, vec(decided, 0..3)).prop_map(
        |((owner, follows, through, safe_time, one_writer), work)| ApplyBatch {
            awaited: vec![(TableId(3), SourceTabletId(4))],
            owner: Epoch(owner),
            follows: LogPosition(follows),
            through: LogPosition(through),
            safe: Some(safe_time).filter(|time| *time > 0).map(|time| ReadPoint {
                position: LogPosition(through),
                time: HybridTime::from_u64(time),
            }),
            one_writer,
            is_held: owner % 2 == 0,
            work,
        },
    )
}

fn read() -> impl Strategy<Value = ReadRequest> {
    (any::<(u32, u64, u64, bool, usize)>(), option::of(key()), option::of(key())).prop_map(
        |((table, position, time, history, max_bytes), key, after)| ReadRequest {
            table: TableId(table),
            at: ReadPoint { position: LogPosition(position), time: HybridTime::from_u64(time) },
            key,
            after,
            history,
            max_bytes,
        },
    )
}

fn page() -> impl Strategy<Value = ReadPage> {
    let row = (key(), option::of(row()), any::<(u64, u64, u32)>()).prop_map(
        |(key, row, (time, position, stream))| VersionedRow {
            key,
            row,
            time: HybridTime::from_u64(time),
            position: LogPosition(position),
            stream: SourceTabletId(stream),
        },
    );
    (vec(row, 0..4), option::of(key())).prop_map(|(rows, more_after)| ReadPage { rows, more_after })
}

fn error() -> impl Strategy<Value = TabletError> {
    prop_oneof![
        (op_id(), op_id())
            .prop_map(|(stored, follows)| TabletError::OutOfOrder { stored, follows }),
        any::<(u64, u64)>().prop_map(|(received, follows)| TabletError::ApplyOutOfOrder {
            received: LogPosition(received),
            follows: LogPosition(follows)
        }),
        any::<u64>().prop_map(|epoch| TabletError::Fenced { epoch: Epoch(epoch) }),
        any::<String>().prop_map(TabletError::ChunksLost),
        any::<String>().prop_map(|reason| TabletError::Refused(reason.into())),
        any::<(String, String, u32)>().prop_map(|(table, key, first)| TabletError::WrittenTwice {
            table,
            key,
            first: SourceTabletId(first)
        }),
        any::<(u32, u32, String)>().prop_map(|(stream, table, key)| TabletError::MissingRow {
            stream: SourceTabletId(stream),
            table: TableId(table),
            key
        }),
        any::<(String, String)>()
            .prop_map(|(requested, oldest)| TabletError::TooOld { requested, oldest }),
        any::<String>().prop_map(|reason| TabletError::Indeterminate(reason.into())),
        any::<String>().prop_map(TabletError::Poisoned),
    ]
}

/// Round-trips a value through its encoded message.
fn round_trip<T, M>(value: T) -> T
where
    M: Message + Default + From<T>,
    T: TryFrom<M>,
    T::Error: std::fmt::Debug,
{
    M::decode(M::from(value).encode_to_vec().as_slice()).unwrap().try_into().unwrap()
}

/// Tries to decode bytes as message `M` and convert it to `T`, ignoring errors.
fn read_as<M: Message + Default, T: TryFrom<M>>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let _ = T::try_from(message);
    }
}

proptest! {
    #[test]
    fn messages_round_trip(
        (provisional, chunk, dropped, fill, copy, apply) in
            (provisional(), chunk(), dropped(), fill(), copy(), apply()),
        (read, page, error) in (read(), page(), error()),
        (watermark, conflicts) in (op_id(), vec((branch(), vec(branch(), 0..3)), 0..3)),
        (received, applied, stats) in (any::<u64>(), any::<u64>(), any::<[u64; 4]>()),
    ) {
        let decoded = round_trip::<_, pb::WriteProvisionalRequest>(provisional.clone());
        prop_assert_eq!(decoded, provisional);
        prop_assert_eq!(round_trip::<_, pb::StageChunkRequest>(chunk.clone()), chunk);
        prop_assert_eq!(round_trip::<_, pb::DropChunksRequest>(dropped), dropped);
        prop_assert_eq!(round_trip::<_, pb::FillResponse>(fill.row.clone()), fill.row.clone());
        prop_assert_eq!(round_trip::<_, pb::FillRequest>(fill.clone()), fill);
        prop_assert_eq!(round_trip::<_, pb::CopyRowsRequest>(copy.clone()), copy);
        prop_assert_eq!(round_trip::<_, pb::ApplyRequest>(apply.clone()), apply);
        prop_assert_eq!(round_trip::<_, pb::ReadRequest>(read.clone()), read);
        prop_assert_eq!(round_trip::<_, pb::ReadResponse>(page.clone()), page);

        let stored = Stored { watermark, conflicts };
        prop_assert_eq!(round_trip::<_, pb::WriteProvisionalResponse>(stored.clone()), stored);

        let received = LogPosition(received);
        let applied = LogPosition(applied);
        let stream = SourceTabletId(1);
        let watermarks = vec![StreamWatermark { stream, stored: watermark, puller: Epoch(2) }];
        let announced = Announced { watermarks, received, applied };
        prop_assert_eq!(round_trip::<_, pb::AnnounceResponse>(announced.clone()), announced);
        let decoded = round_trip::<_, pb::Applied>(Applied { received, applied });
        prop_assert_eq!(decoded, Applied { received, applied });

        let [provisional_branches, provisional_records, provisional_bytes, disk_bytes] = stats;
        let stats = TabletStats {
            provisional_branches, provisional_records, provisional_bytes, disk_bytes,
            differing_keys: vec![("public.t".to_owned(), "(1)".to_owned())],
        };
        prop_assert_eq!(round_trip::<_, pb::StatsResponse>(stats.clone()), stats);

        // An error travels as a gRPC status instead of a message.
        prop_assert_eq!(from_status(&to_status(error.clone())), error);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(
        noise in vec(any::<u8>(), 0..64),
        batch in provisional(),
        flip: proptest::sample::Index,
        byte: u8,
    ) {
        // Noise rarely decodes. A valid message with one changed byte gets further.
        let mut damaged = pb::WriteProvisionalRequest::from(batch).encode_to_vec();
        if !damaged.is_empty() {
            let index = flip.index(damaged.len());
            damaged[index] = byte;
        }

        for bytes in [noise, damaged] {
            read_as::<pb::WriteProvisionalRequest, ProvisionalBatch>(&bytes);
            read_as::<pb::StageChunkRequest, ChunkBatch>(&bytes);
            read_as::<pb::DropChunksRequest, DropChunks>(&bytes);
            read_as::<pb::FillRequest, FillRequest>(&bytes);
            read_as::<pb::CopyRowsRequest, CopyBatch>(&bytes);
            read_as::<pb::ApplyRequest, ApplyBatch>(&bytes);
            read_as::<pb::ReadRequest, ReadRequest>(&bytes);
            read_as::<pb::ReadResponse, ReadPage>(&bytes);
            read_as::<pb::WriteProvisionalResponse, Stored>(&bytes);
            read_as::<pb::AnnounceResponse, Announced>(&bytes);
            from_status(&Status::with_details(Code::Aborted, "", bytes.into()));
        }
    }
}

#[test]
fn a_conversion_error_names_its_field() {
    // Returns the error for a request from which `change` has removed a field. The request's write
    // always lacks its operation, which is reported if nothing else is missing.
    let without = |change: fn(&mut pb::WriteProvisionalRequest)| {
        let write = pb::Write { at: None, operation: None, ..pb::Write::default() };
        let branch = BranchId { stream: SourceTabletId(1), opened: OpId::new(1, 1) };
        let branch = pb::BranchWrites {
            branch: Some(branch.into()),
            writes: vec![write],
            ..pb::BranchWrites::default()
        };
        let at = Some(OpId::new(1, 1).into());
        let mut request = pb::WriteProvisionalRequest {
            follows: at,
            upto: at,
            branches: vec![branch],
            ..pb::WriteProvisionalRequest::default()
        };
        change(&mut request);
        ProvisionalBatch::try_from(request).unwrap_err()
    };

    let missing = |field| Malformed::new(field, "is missing");
    assert_eq!(without(|request| request.follows = None), missing("follows"));
    assert_eq!(without(|request| request.upto = None), missing("upto"));
    assert_eq!(without(|request| request.branches[0].branch = None), missing("branches.branch"));
    assert_eq!(without(|_| ()), missing("write.operation"));
}

/// A tablet that fails every call with this error.
struct Refusing(TabletError);

#[async_trait]
impl TabletLeader for Refusing {
    async fn announce(
        &self,
        _: &str,
        _: ReplicaTabletId,
        _: Epoch,
    ) -> Result<Announced, TabletError> {
        Err(self.0.clone())
    }

    async fn announce_puller(
        &self,
        _: SourceTabletId,
        _: Epoch,
        _: Epoch,
    ) -> Result<StreamWatermark, TabletError> {
        Err(self.0.clone())
    }

    async fn write_provisional(&self, _: ProvisionalBatch) -> Result<Stored, TabletError> {
        Err(self.0.clone())
    }

    async fn stage_chunk(&self, _: ChunkBatch) -> Result<(), TabletError> {
        Err(self.0.clone())
    }

    async fn drop_chunks(&self, _: DropChunks) -> Result<(), TabletError> {
        Err(self.0.clone())
    }

    async fn fill(&self, _: FillRequest) -> Result<Row, TabletError> {
        Err(self.0.clone())
    }

    async fn copy_rows(&self, _: CopyBatch) -> Result<(), TabletError> {
        Err(self.0.clone())
    }

    async fn apply(&self, _: ApplyBatch) -> Result<Applied, TabletError> {
        Err(self.0.clone())
    }

    async fn read(&self, _: ReadRequest) -> Result<ReadPage, TabletError> {
        Err(self.0.clone())
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        Err(self.0.clone())
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        Err(self.0.clone())
    }
}

/// Listens on a free local port, and returns the listener with its URL.
async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Starts a server with one tablet, "r0", that fails every call with this error. Returns its
/// address.
async fn refusing(error: TabletError) -> String {
    let (listener, url) = listen().await;
    let tablets = ServedTablets::from([(
        "r0".to_owned(),
        Arc::new(Refusing(error)) as Arc<dyn TabletLeader>,
    )]);
    tokio::spawn(serve(listener, tablets, None, std::future::pending()));
    url
}

#[tokio::test]
async fn every_call_returns_the_tablets_error() {
    let error = TabletError::OutOfOrder { stored: OpId::new(1, 2), follows: OpId::new(3, 4) };
    let tablet = GrpcTablet::new(&refusing(error.clone()).await, "r0").unwrap();
    let stream = SourceTabletId(1);
    let epoch = Epoch(1);

    // The tablet ignores the requests' contents, so any generated value will do.
    let mut any = proptest::test_runner::TestRunner::deterministic();
    assert_eq!(tablet.announce("log", ReplicaTabletId(0), epoch).await, Err(error.clone()));
    assert_eq!(tablet.announce_puller(stream, epoch, epoch).await, Err(error.clone()));
    let batch = provisional().new_tree(&mut any).unwrap().current();
    assert_eq!(tablet.write_provisional(batch).await, Err(error.clone()));
    assert_eq!(
        tablet.stage_chunk(chunk().new_tree(&mut any).unwrap().current()).await,
        Err(error.clone())
    );
    assert_eq!(
        tablet.drop_chunks(dropped().new_tree(&mut any).unwrap().current()).await,
        Err(error.clone())
    );
    assert_eq!(tablet.fill(fill().new_tree(&mut any).unwrap().current()).await, Err(error.clone()));
    assert_eq!(
        tablet.copy_rows(copy().new_tree(&mut any).unwrap().current()).await,
        Err(error.clone())
    );
    assert_eq!(
        tablet.apply(apply().new_tree(&mut any).unwrap().current()).await,
        Err(error.clone())
    );
    assert_eq!(tablet.read(read().new_tree(&mut any).unwrap().current()).await, Err(error.clone()));
    assert_eq!(tablet.sync().await, Err(error.clone()));
    assert_eq!(tablet.stats().await, Err(error));
}

#[tokio::test]
async fn an_unknown_tablet_error_lists_the_known_names() {
    let url = refusing(TabletError::Fenced { epoch: Epoch(1) }).await;
    let error = GrpcTablet::new(&url, "r7").unwrap().sync().await.unwrap_err();
    assert_eq!(
        error,
        TabletError::Refused(
            "tablet \"r7\" does not exist on this server, which has r0".to_owned().into()
        )
    );
}

#[tokio::test]
async fn an_unreachable_server_is_indeterminate() {
    let (listener, url) = listen().await;

    // Nothing listens on the port any more.
    drop(listener);
    let error = GrpcTablet::new(&url, "r0").unwrap().sync().await.unwrap_err();
    assert!(
        matches!(&error, TabletError::Indeterminate(reason) if reason.message.contains(&url)),
        "{error}"
    );
}

/// Returns a copy batch with one row, whose key has this many bytes.
fn copied_row(bytes: usize) -> CopyBatch {
    CopyBatch {
        stream: SourceTabletId(1),
        owner: Epoch(1),
        base: HybridTime::from_u64(1),
        at_source_time: false,
        last: true,
        follows: None,
        seen: XidSnapshot::default(),
        schema: TableSchema {
            table: TableId(1),
            name: "public.a".to_owned(),
            version: 1,
            columns: Vec::new(),
        },
        rows: vec![(Key(vec![0; bytes].into()), Row::default())],
    }
}

#[tokio::test]
async fn a_row_larger_than_the_usual_message_limit_arrives() {
    let fenced = TabletError::Fenced { epoch: Epoch(1) };
    let tablet = GrpcTablet::new(&refusing(fenced.clone()).await, "r0").unwrap();

    // Only the tablet returns this error, which proves that the row reached it.
    assert_eq!(tablet.copy_rows(copied_row(GRPC_MESSAGE_BYTES_MAX + 1)).await, Err(fenced));
}

#[tokio::test]
async fn an_oversized_batch_is_rejected_before_it_is_sent() {
    let url = refusing(TabletError::Fenced { epoch: Epoch(1) }).await;

    // If the batch reached the tablet, the error would be `Fenced`.
    let error = GrpcTablet::new(&url, "r0")
        .unwrap()
        .copy_rows(copied_row(GRPC_ROWS_BYTES_MAX))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, TabletError::Refused(reason) if reason.message.contains(
            "exceeds the limit of 1140850688")),
        "{error}"
    );
}

#[tokio::test]
async fn an_invalid_address_is_rejected_immediately() {
    for url in ["https://10.0.0.1:7000", "http://10.0.0.1", "no address"] {
        let error = GrpcTablet::new(url, "r0").unwrap_err().to_string();
        assert!(error.contains(url) && error.contains("http://HOST:PORT"), "{error}");
    }
    assert!(GrpcTablet::new("10.0.0.1:7000", "r0").is_ok(), "an address without a scheme");
}

/// A tablet behind the service and its client must pass the conformance suite.
mod conformance {
    use super::*;
    use crate::conformance::{Rig, tablet_conformance};
    use crate::engine::TabletOptions;
    use crate::memory::{self, MemoryStore};
    use std::time::Duration;

    /// Runs a server on its own thread and runtime, for as long as the client exists.
    fn rig() -> Rig {
        let store = MemoryStore::default();
        Rig::new(move || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let client = Arc::new(GrpcTablet::new(&url, "r0").unwrap());
            let used = Arc::downgrade(&client);

            let (engine, workers) = memory::open(store.clone(), TabletOptions::default()).unwrap();
            let tablets =
                ServedTablets::from([("r0".to_owned(), Arc::new(engine) as Arc<dyn TabletLeader>)]);
            let unused = async move {
                while used.strong_count() > 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };

            // The client's runtime blocks on this thread, so its connection would not close during
            // a graceful shutdown.
            let server = async move {
                let listener = TcpListener::from_std(listener).unwrap();
                tokio::select! {
                    result = serve(listener, tablets, None, std::future::pending()) => {
                        result.unwrap();
                    }
                    () = unused => (),
                }
            };

            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let mut threads = vec![std::thread::spawn(move || runtime.block_on(server))];
            threads.extend(workers.into_iter().map(|worker| std::thread::spawn(|| worker.run())));
            (client, threads)
        })
    }

    tablet_conformance!(rig);
}
