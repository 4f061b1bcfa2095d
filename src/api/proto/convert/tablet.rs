//! Conversions between the messages of `tablet.proto` and the tablet interface's types.

use crate::proto::convert::{Malformed, op_id, required};
use crate::proto::{cdc, tablet as pb};
use crate::tablet::{
    Adopt, Announced, Applied, ApplyBatch, BranchWrites, ChunkBatch, Conflict, CopyBatch, Decided,
    DropChunks, FillRequest, LogBinding, ProvisionalBatch, ReadPage, ReadPoint, ReadRequest,
    Stored, StreamWatermark, TableSwitch, TabletStats, VersionedRow, Work,
};
use untorn_core::record::{
    BranchId, DroppedChunks, Epoch, HybridTime, Key, LogPosition, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp, XidSnapshot,
};

fn into_all<T, U: From<T>>(values: Vec<T>) -> Vec<U> {
    values.into_iter().map(U::from).collect()
}

/// Converts every element, and fails at the first malformed one.
fn try_all<T, U: TryFrom<T, Error = Malformed>>(values: Vec<T>) -> Result<Vec<U>, Malformed> {
    values.into_iter().map(U::try_from).collect()
}

impl From<BranchId> for pb::BranchId {
    fn from(branch: BranchId) -> Self {
        Self { stream: branch.stream.0, opened: Some(branch.opened.into()) }
    }
}

impl TryFrom<pb::BranchId> for BranchId {
    type Error = Malformed;

    fn try_from(branch: pb::BranchId) -> Result<Self, Malformed> {
        Ok(Self {
            stream: SourceTabletId(branch.stream),
            opened: op_id("branch.opened", branch.opened)?,
        })
    }
}

impl From<TableSchema> for pb::TableSchema {
    fn from(schema: TableSchema) -> Self {
        let TableSchema { table, name, version, columns } = schema;
        Self { table: table.0, name, version, columns: into_all(columns) }
    }
}

impl From<pb::TableSchema> for TableSchema {
    fn from(schema: pb::TableSchema) -> Self {
        let pb::TableSchema { table, name, version, columns } = schema;
        Self { table: TableId(table), name, version, columns: into_all(columns) }
    }
}

impl From<Write> for pb::Write {
    fn from(write: Write) -> Self {
        let operation = match write.op {
            WriteOp::Put { row, fill_from, .. } => pb::write::Operation::Put(pb::Put {
                row: Some(row.into()),
                fill_from: fill_from.map(|key| key.0),
            }),
            WriteOp::Delete => pb::write::Operation::Delete(cdc::Delete {}),
            WriteOp::Truncate => pb::write::Operation::Truncate(cdc::Truncate {}),
            WriteOp::Remove(row) => pb::write::Operation::Remove(row.into()),
        };
        Self {
            at: Some(write.at.into()),
            table: write.table.0,
            key: write.key.0,
            operation: Some(operation),
        }
    }
}

impl TryFrom<pb::Write> for Write {
    type Error = Malformed;

    fn try_from(write: pb::Write) -> Result<Self, Malformed> {
        let op = match required("write.operation", write.operation)? {
            pb::write::Operation::Put(put) => WriteOp::Put {
                row: required("put.row", put.row)?.try_into()?,
                fill_from: put.fill_from.map(Key),
                is_insert: false,
            },
            pb::write::Operation::Delete(cdc::Delete {}) => WriteOp::Delete,
            pb::write::Operation::Truncate(cdc::Truncate {}) => WriteOp::Truncate,
            pb::write::Operation::Remove(row) => WriteOp::Remove(row.try_into()?),
        };
        Ok(Self {
            at: op_id("write.at", write.at)?,
            table: TableId(write.table),
            key: Key(write.key),
            op,
        })
    }
}

impl From<Adopt> for pb::Adopt {
    fn from(adopt: Adopt) -> Self {
        let Adopt { connection, xid, rolled_back, last_chunk } = adopt;
        Self { connection, xid, rolled_back, last_chunk }
    }
}

impl From<pb::Adopt> for Adopt {
    fn from(adopt: pb::Adopt) -> Self {
        let pb::Adopt { connection, xid, rolled_back, last_chunk } = adopt;
        Self { connection, xid, rolled_back, last_chunk }
    }
}

impl From<BranchWrites> for pb::BranchWrites {
    fn from(branch: BranchWrites) -> Self {
        Self {
            branch: Some(branch.branch.into()),
            writes: into_all(branch.writes),
            adopt: branch.adopt.map(pb::Adopt::from),
            number: branch.xid,
        }
    }
}

impl TryFrom<pb::BranchWrites> for BranchWrites {
    type Error = Malformed;

    fn try_from(branch: pb::BranchWrites) -> Result<Self, Malformed> {
        Ok(Self {
            branch: required("branches.branch", branch.branch)?.try_into()?,
            xid: branch.number,
            writes: try_all(branch.writes)?,
            adopt: branch.adopt.map(Adopt::from),
        })
    }
}

impl From<ProvisionalBatch> for pb::WriteProvisionalRequest {
    /// Leaves the tablet name empty.
    fn from(batch: ProvisionalBatch) -> Self {
        Self {
            tablet: String::new(),
            stream: batch.stream.0,
            owner: batch.owner.0,
            puller: batch.puller.0,
            follows: Some(batch.follows.into()),
            upto: Some(batch.upto.into()),
            schemas: into_all(batch.schemas),
            branches: into_all(batch.branches),
            report_conflicts: batch.report_conflicts,
            rolled_back: into_all(batch.rolled_back),
        }
    }
}

impl TryFrom<pb::WriteProvisionalRequest> for ProvisionalBatch {
    type Error = Malformed;

    fn try_from(request: pb::WriteProvisionalRequest) -> Result<Self, Malformed> {
        Ok(Self {
            stream: SourceTabletId(request.stream),
            owner: Epoch(request.owner),
            puller: Epoch(request.puller),
            follows: op_id("follows", request.follows)?,
            upto: op_id("upto", request.upto)?,
            schemas: into_all(request.schemas),
            branches: try_all(request.branches)?,
            rolled_back: into_all(request.rolled_back),
            report_conflicts: request.report_conflicts,
        })
    }
}

impl From<Stored> for pb::WriteProvisionalResponse {
    fn from(stored: Stored) -> Self {
        let conflict = |(branch, after): Conflict| pb::Conflict {
            branch: Some(branch.into()),
            after: into_all(after),
        };
        Self {
            mark: Some(stored.watermark.into()),
            conflicts: stored.conflicts.into_iter().map(conflict).collect(),
        }
    }
}

impl TryFrom<pb::WriteProvisionalResponse> for Stored {
    type Error = Malformed;

    fn try_from(response: pb::WriteProvisionalResponse) -> Result<Self, Malformed> {
        let conflict = |conflict: pb::Conflict| -> Result<Conflict, Malformed> {
            Ok((
                required("conflicts.branch", conflict.branch)?.try_into()?,
                try_all(conflict.after)?,
            ))
        };
        Ok(Self {
            watermark: op_id("mark", response.mark)?,
            conflicts: response.conflicts.into_iter().map(conflict).collect::<Result<_, _>>()?,
        })
    }
}

impl From<ChunkBatch> for pb::StageChunkRequest {
    /// Leaves the tablet name empty.
    fn from(chunk: ChunkBatch) -> Self {
        Self {
            tablet: String::new(),
            stream: chunk.stream.0,
            owner: chunk.owner.0,
            puller: chunk.puller.0,
            connection: chunk.connection,
            xid: chunk.xid,
            sub_xid: chunk.sub_xid,
            number: chunk.number,
            follows: chunk.follows.map(Into::into),
            schemas: into_all(chunk.schemas),
            writes: into_all(chunk.writes),
        }
    }
}

impl TryFrom<pb::StageChunkRequest> for ChunkBatch {
    type Error = Malformed;

    fn try_from(request: pb::StageChunkRequest) -> Result<Self, Malformed> {
        Ok(Self {
            stream: SourceTabletId(request.stream),
            owner: Epoch(request.owner),
            puller: Epoch(request.puller),
            connection: request.connection,
            xid: request.xid,
            sub_xid: request.sub_xid,
            number: request.number,
            follows: request.follows.map(Into::into),
            schemas: into_all(request.schemas),
            writes: try_all(request.writes)?,
        })
    }
}

impl From<DropChunks> for pb::DropChunksRequest {
    /// Leaves the tablet name empty.
    fn from(drop: DropChunks) -> Self {
        let DroppedChunks { connection, xid, sub_xid } = drop.dropped;
        Self {
            tablet: String::new(),
            stream: drop.stream.0,
            owner: drop.owner.0,
            puller: drop.puller.0,
            connection,
            xid,
            sub_xid,
        }
    }
}

impl From<pb::DropChunksRequest> for DropChunks {
    fn from(request: pb::DropChunksRequest) -> Self {
        let pb::DropChunksRequest { connection, xid, sub_xid, .. } = request;
        Self {
            stream: SourceTabletId(request.stream),
            owner: Epoch(request.owner),
            puller: Epoch(request.puller),
            dropped: DroppedChunks { connection, xid, sub_xid },
        }
    }
}

impl From<FillRequest> for pb::FillRequest {
    /// Leaves the tablet name empty.
    fn from(request: FillRequest) -> Self {
        Self {
            tablet: String::new(),
            stream: request.stream.0,
            owner: request.owner.0,
            puller: request.puller.0,
            connection: request.connection,
            xid: request.xid,
            rolled_back: request.rolled_back,
            upto: Some(request.upto.into()),
            schemas: into_all(request.schemas),
            table: request.table.0,
            from: request.from.0,
            row: Some(request.row.into()),
        }
    }
}

impl TryFrom<pb::FillRequest> for FillRequest {
    type Error = Malformed;

    fn try_from(request: pb::FillRequest) -> Result<Self, Malformed> {
        Ok(Self {
            stream: SourceTabletId(request.stream),
            owner: Epoch(request.owner),
            puller: Epoch(request.puller),
            connection: request.connection,
            xid: request.xid,
            rolled_back: request.rolled_back,
            upto: op_id("upto", request.upto)?,
            schemas: into_all(request.schemas),
            table: TableId(request.table),
            from: Key(request.from),
            row: required("row", request.row)?.try_into()?,
        })
    }
}

impl From<Row> for pb::FillResponse {
    fn from(row: Row) -> Self {
        Self { row: Some(row.into()) }
    }
}

impl TryFrom<pb::FillResponse> for Row {
    type Error = Malformed;

    fn try_from(response: pb::FillResponse) -> Result<Self, Malformed> {
        required("row", response.row)?.try_into()
    }
}

impl From<XidSnapshot> for pb::Seen {
    fn from(seen: XidSnapshot) -> Self {
        let XidSnapshot { xmin: ended_below, xmax: begun_below, running } = seen;
        Self { ended_below, begun_below, running }
    }
}

impl From<pb::Seen> for XidSnapshot {
    fn from(seen: pb::Seen) -> Self {
        let pb::Seen { ended_below, begun_below, running } = seen;
        Self { xmin: ended_below, xmax: begun_below, running }
    }
}

impl From<CopyBatch> for pb::CopyRowsRequest {
    /// Leaves the tablet name empty.
    fn from(batch: CopyBatch) -> Self {
        let row = |(key, row): (Key, Row)| pb::CopiedRow { key: key.0, row: Some(row.into()) };
        Self {
            tablet: String::new(),
            stream: batch.stream.0,
            owner: batch.owner.0,
            base: batch.base.to_u64(),
            at_source_time: batch.at_source_time,
            last: batch.last,
            follows: batch.follows,
            seen: Some(batch.seen.into()),
            schema: Some(batch.schema.into()),
            rows: batch.rows.into_iter().map(row).collect(),
        }
    }
}

impl TryFrom<pb::CopyRowsRequest> for CopyBatch {
    type Error = Malformed;

    fn try_from(request: pb::CopyRowsRequest) -> Result<Self, Malformed> {
        let row = |copied: pb::CopiedRow| -> Result<(Key, Row), Malformed> {
            Ok((Key(copied.key), required("rows.row", copied.row)?.try_into()?))
        };
        Ok(Self {
            stream: SourceTabletId(request.stream),
            owner: Epoch(request.owner),
            base: HybridTime::from_u64(request.base),
            at_source_time: request.at_source_time,
            last: request.last,
            follows: request.follows,
            seen: request.seen.map(XidSnapshot::from).unwrap_or_default(),
            schema: required("schema", request.schema)?.into(),
            rows: request.rows.into_iter().map(row).collect::<Result<_, _>>()?,
        })
    }
}

impl From<Decided> for pb::Decided {
    fn from(decided: Decided) -> Self {
        let work = match decided.work {
            Work::Commit { transaction, time, branches, tablets } => {
                pb::decided::Work::Commit(pb::CommitWork {
                    transaction_id: transaction.0,
                    commit_hybrid_time: time.to_u64(),
                    branches: into_all(branches),
                    tablets: tablets.into_iter().map(|tablet| tablet.0).collect(),
                })
            }
            Work::Discard { branches } => {
                pb::decided::Work::Discard(pb::DiscardWork { branches: into_all(branches) })
            }
            Work::TableSwitch { stream, table, switch } => {
                let (base, time) = match switch {
                    TableSwitch::Started { base } => (Some(base.to_u64()), None),
                    TableSwitch::Visible { base, time } => {
                        (Some(base.to_u64()), Some(time.to_u64()))
                    }
                    TableSwitch::Hidden { time } => (None, Some(time.to_u64())),
                };
                pb::decided::Work::Turn(pb::TurnWork {
                    stream: stream.0,
                    table: table.0,
                    base,
                    time,
                })
            }
            Work::Left { stream, retained } => {
                pb::decided::Work::Left(pb::LeftWork { stream: stream.0, kept: into_all(retained) })
            }
            Work::Local(item) => item.into(),
            // A tablet server has no readers that bypass untorn, and is never sent this.
            Work::Hold(_) | Work::Alter(_) => pb::decided::Work::Discard(Default::default()),
        };
        Self { position: decided.position.0, work: Some(work) }
    }
}

impl TryFrom<pb::Decided> for Decided {
    type Error = Malformed;

    fn try_from(decided: pb::Decided) -> Result<Self, Malformed> {
        let work = match required("work.work", decided.work)? {
            pb::decided::Work::Commit(commit) => Work::Commit {
                transaction: TransactionId(commit.transaction_id),
                time: HybridTime::from_u64(commit.commit_hybrid_time),
                branches: try_all(commit.branches)?,
                tablets: commit.tablets.into_iter().map(ReplicaTabletId).collect(),
            },
            pb::decided::Work::Discard(discard) => {
                Work::Discard { branches: try_all(discard.branches)? }
            }
            pb::decided::Work::Turn(pb::TurnWork { stream, table, base, time }) => {
                Work::TableSwitch {
                    stream: SourceTabletId(stream),
                    table: TableId(table),
                    switch: match (base.map(HybridTime::from_u64), time.map(HybridTime::from_u64)) {
                        (Some(base), None) => TableSwitch::Started { base },
                        (Some(base), Some(time)) => TableSwitch::Visible { base, time },
                        (None, Some(time)) => TableSwitch::Hidden { time },
                        (None, None) => {
                            return Err(Malformed::new(
                                "work.turn",
                                "has neither a base nor a time",
                            ));
                        }
                    },
                }
            }
            pb::decided::Work::Left(left) => {
                let mut retained: Vec<BranchId> = try_all(left.kept)?;
                retained.sort_unstable();
                Work::Left { stream: SourceTabletId(left.stream), retained }
            }
            pb::decided::Work::LocalCreated(item) => Work::Local(item.try_into()?),
            pb::decided::Work::LocalDropped(item) => Work::Local(item.try_into()?),
            pb::decided::Work::LocalCommitted(item) => Work::Local(item.try_into()?),
            pb::decided::Work::LocalHorizon(item) => Work::Local(item.try_into()?),
        };
        Ok(Self { position: LogPosition(decided.position), work })
    }
}

impl From<ApplyBatch> for pb::ApplyRequest {
    /// Leaves the tablet name empty.
    fn from(batch: ApplyBatch) -> Self {
        Self {
            tablet: String::new(),
            owner: batch.owner.0,
            follows: batch.follows.0,
            through: batch.through.0,
            safe_time: batch.safe.map_or(0, |safe| safe.time.to_u64()),
            safe_position: batch.safe.map_or(0, |safe| safe.position.0),
            work: into_all(batch.work),
            one_writer: batch.one_writer,
            awaited: batch
                .awaited
                .iter()
                .map(|(t, s)| pb::TablePart { table: t.0, stream: s.0 })
                .collect(),
        }
    }
}

impl TryFrom<pb::ApplyRequest> for ApplyBatch {
    type Error = Malformed;

    fn try_from(request: pb::ApplyRequest) -> Result<Self, Malformed> {
        let safe = |time| ReadPoint {
            position: LogPosition(request.safe_position),
            time: HybridTime::from_u64(time),
        };
        Ok(Self {
            owner: Epoch(request.owner),
            follows: LogPosition(request.follows),
            through: LogPosition(request.through),
            safe: Some(request.safe_time).filter(|time| *time > 0).map(safe),
            one_writer: request.one_writer,
            awaited: request
                .awaited
                .iter()
                .map(|p| (TableId(p.table), SourceTabletId(p.stream)))
                .collect(),
            work: try_all(request.work)?,
        })
    }
}

impl From<Applied> for pb::Applied {
    fn from(applied: Applied) -> Self {
        Self { heard: applied.received.0, applied: applied.applied.0 }
    }
}

impl From<pb::Applied> for Applied {
    fn from(applied: pb::Applied) -> Self {
        Self { received: LogPosition(applied.heard), applied: LogPosition(applied.applied) }
    }
}

impl From<StreamWatermark> for pb::StreamMark {
    fn from(watermark: StreamWatermark) -> Self {
        Self {
            stream: watermark.stream.0,
            stored: Some(watermark.stored.into()),
            puller: watermark.puller.0,
        }
    }
}

impl TryFrom<pb::StreamMark> for StreamWatermark {
    type Error = Malformed;

    fn try_from(watermark: pb::StreamMark) -> Result<Self, Malformed> {
        let stored = op_id("stored", watermark.stored)?;
        Ok(Self {
            stream: SourceTabletId(watermark.stream),
            stored,
            puller: Epoch(watermark.puller),
        })
    }
}

impl From<Announced> for pb::AnnounceResponse {
    fn from(announced: Announced) -> Self {
        Self {
            marks: into_all(announced.watermarks),
            heard: announced.received.0,
            applied: announced.applied.0,
        }
    }
}

impl TryFrom<pb::AnnounceResponse> for Announced {
    type Error = Malformed;

    fn try_from(response: pb::AnnounceResponse) -> Result<Self, Malformed> {
        Ok(Self {
            watermarks: try_all(response.marks)?,
            received: LogPosition(response.heard),
            applied: LogPosition(response.applied),
        })
    }
}

impl From<ReadRequest> for pb::ReadRequest {
    /// Leaves the tablet name empty.
    fn from(request: ReadRequest) -> Self {
        Self {
            tablet: String::new(),
            table: request.table.0,
            position: request.at.position.0,
            hybrid_time: request.at.time.to_u64(),
            key: request.key.map(|key| key.0),
            after: request.after.map(|key| key.0),
            history: request.history,
            max_bytes: request.max_bytes as u64,
        }
    }
}

impl From<pb::ReadRequest> for ReadRequest {
    fn from(request: pb::ReadRequest) -> Self {
        Self {
            table: TableId(request.table),
            at: ReadPoint {
                position: LogPosition(request.position),
                time: HybridTime::from_u64(request.hybrid_time),
            },
            key: request.key.map(Key),
            after: request.after.map(Key),
            history: request.history,
            max_bytes: usize::try_from(request.max_bytes).unwrap_or(usize::MAX),
        }
    }
}

impl From<ReadPage> for pb::ReadResponse {
    fn from(page: ReadPage) -> Self {
        let row = |row: VersionedRow| pb::VersionedRow {
            key: row.key.0,
            row: row.row.map(cdc::Row::from),
            hybrid_time: row.time.to_u64(),
            position: row.position.0,
            stream: row.stream.0,
        };
        Self {
            rows: page.rows.into_iter().map(row).collect(),
            more_after: page.more_after.map(|key| key.0),
        }
    }
}

impl TryFrom<pb::ReadResponse> for ReadPage {
    type Error = Malformed;

    fn try_from(response: pb::ReadResponse) -> Result<Self, Malformed> {
        let row = |row: pb::VersionedRow| -> Result<VersionedRow, Malformed> {
            Ok(VersionedRow {
                key: Key(row.key),
                row: row.row.map(Row::try_from).transpose()?,
                time: HybridTime::from_u64(row.hybrid_time),
                position: LogPosition(row.position),
                stream: SourceTabletId(row.stream),
            })
        };
        Ok(Self {
            rows: response.rows.into_iter().map(row).collect::<Result<_, _>>()?,
            more_after: response.more_after.map(Key),
        })
    }
}

impl From<Option<LogBinding>> for pb::BindingResponse {
    fn from(binding: Option<LogBinding>) -> Self {
        let Some(LogBinding { log_id, owner, received }) = binding else {
            return Self::default();
        };
        Self { log_id: Some(log_id), owner: owner.0, heard: received.0 }
    }
}

impl From<pb::BindingResponse> for Option<LogBinding> {
    fn from(pb::BindingResponse { log_id, owner, heard }: pb::BindingResponse) -> Self {
        Some(LogBinding { log_id: log_id?, owner: Epoch(owner), received: LogPosition(heard) })
    }
}

impl From<TabletStats> for pb::StatsResponse {
    fn from(stats: TabletStats) -> Self {
        let TabletStats {
            provisional_branches,
            provisional_records,
            provisional_bytes,
            disk_bytes,
        } = stats;
        Self { provisional_branches, provisional_records, provisional_bytes, disk_bytes }
    }
}

impl From<pb::StatsResponse> for TabletStats {
    fn from(stats: pb::StatsResponse) -> Self {
        let pb::StatsResponse {
            provisional_branches,
            provisional_records,
            provisional_bytes,
            disk_bytes,
        } = stats;
        Self { provisional_branches, provisional_records, provisional_bytes, disk_bytes }
    }
}

impl From<pb::StageChunkResponse> for () {
    fn from(_: pb::StageChunkResponse) -> Self {}
}

impl From<pb::DropChunksResponse> for () {
    fn from(_: pb::DropChunksResponse) -> Self {}
}

impl From<pb::CopyRowsResponse> for () {
    fn from(_: pb::CopyRowsResponse) -> Self {}
}
