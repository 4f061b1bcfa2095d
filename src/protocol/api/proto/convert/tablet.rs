//! Conversions for the calls of `tablet.proto` that apply decisions, read rows, or return a
//! tablet's state.
//!
//! The tablet server and its client, in `replica/tablets/grpc/`, use them. The client fills in the
//! tablet's name. Some names differ in the protocol: a table switch is a `turn`, a watermark is a
//! `mark`, and the received log position is `heard`.

use crate::proto::convert::{Malformed, into_all, op_id, required, try_all};
use crate::proto::{cdc, tablet as pb};
use crate::tablet::{
    Announced, Applied, ApplyBatch, Decided, LogBinding, ReadPage, ReadPoint, ReadRequest,
    StreamWatermark, TableSwitch, TabletStats, VersionedRow, Work,
};
use untorn_core::record::{
    BranchId, Epoch, HybridTime, Key, LogPosition, ReplicaTabletId, Row, SourceTabletId, TableId,
    TransactionId,
};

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
                // The message has no field for the kind of switch; see `table_switch`.
                let (base, time) = match switch {
                    TableSwitch::Started { base } | TableSwitch::Sent { base } => {
                        (Some(base.to_u64()), None)
                    }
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
                    is_sent: matches!(switch, TableSwitch::Sent { .. }),
                })
            }
            Work::Left { stream, retained } => {
                pb::decided::Work::Left(pb::LeftWork { stream: stream.0, kept: into_all(retained) })
            }
            Work::Local(item) => item.into(),
            // Holds and schema changes are sent only to a PostgreSQL replica, never to a tablet
            // server. An empty discard has no effect.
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
            pb::decided::Work::Turn(turn) => Work::TableSwitch {
                stream: SourceTabletId(turn.stream),
                table: TableId(turn.table),
                switch: table_switch(&turn)?,
            },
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

/// Determines the kind of a switch from which of its two times are present.
fn table_switch(turn: &pb::TurnWork) -> Result<TableSwitch, Malformed> {
    let base = turn.base.map(HybridTime::from_u64);
    let time = turn.time.map(HybridTime::from_u64);
    match (base, time) {
        (Some(base), None) if turn.is_sent => Ok(TableSwitch::Sent { base }),
        (Some(base), None) => Ok(TableSwitch::Started { base }),
        (Some(base), Some(time)) => Ok(TableSwitch::Visible { base, time }),
        (None, Some(time)) => Ok(TableSwitch::Hidden { time }),
        (None, None) => Err(Malformed::new("work.turn", "has neither a base nor a time")),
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
            held: batch.is_held,
            awaited: batch
                .awaited
                .iter()
                .map(|(table, stream)| pb::TablePart { table: table.0, stream: stream.0 })
                .collect(),
        }
    }
}

impl TryFrom<pb::ApplyRequest> for ApplyBatch {
    type Error = Malformed;

    fn try_from(request: pb::ApplyRequest) -> Result<Self, Malformed> {
        // A batch without a safe read point is sent with a time of zero.
        let safe = match request.safe_time {
            0 => None,
            time => Some(ReadPoint {
                position: LogPosition(request.safe_position),
                time: HybridTime::from_u64(time),
            }),
        };
        Ok(Self {
            owner: Epoch(request.owner),
            follows: LogPosition(request.follows),
            through: LogPosition(request.through),
            safe,
            one_writer: request.one_writer,
            is_held: request.held,
            awaited: request
                .awaited
                .iter()
                .map(|part| (TableId(part.table), SourceTabletId(part.stream)))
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
        // A response without a log ID means that the tablet is not bound yet.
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
            differing_keys,
        } = stats;
        let keys = differing_keys.into_iter().map(|(table, key)| pb::DifferingKey { table, key });
        let differing_keys = keys.collect();
        Self {
            provisional_branches,
            provisional_records,
            provisional_bytes,
            disk_bytes,
            differing_keys,
        }
    }
}

impl From<pb::StatsResponse> for TabletStats {
    fn from(stats: pb::StatsResponse) -> Self {
        let pb::StatsResponse {
            provisional_branches,
            provisional_records,
            provisional_bytes,
            disk_bytes,
            differing_keys,
        } = stats;
        let differing_keys = differing_keys.into_iter().map(|it| (it.table, it.key)).collect();
        Self {
            provisional_branches,
            provisional_records,
            provisional_bytes,
            disk_bytes,
            differing_keys,
        }
    }
}
