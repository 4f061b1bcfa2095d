//! Conversions between the admin model and its protobuf messages.

use super::explain::{Explanation, InvolvedSourceTablet, WaitsFor};
use super::scan::ScanRow;
use super::status::{
    BadPosition, CopyPhase, CopyStatus, DaemonRole, Position, Status, StreamHealth, StreamStatus,
    TableState, TableStatus, TransactionCounts,
};
use super::status::{FailoverStatus, HoldStatus};
use crate::standby::{Member, Roster};
use bytes::Bytes;
use untorn_api::admin_enum_conversions;
use untorn_api::proto::admin as proto;
use untorn_api::proto::convert::admin::UnknownValue;
use untorn_api::proto::convert::problem::received;
use untorn_core::record::{Epoch, HybridTime};

/// A message that this build does not understand.
#[derive(Debug, thiserror::Error)]
pub enum BadMessage {
    #[error(transparent)]
    Unknown(#[from] UnknownValue),
    #[error(transparent)]
    Position(#[from] BadPosition),
}

admin_enum_conversions!(DaemonRole, Role, "role": Leader, Standby);
admin_enum_conversions!(
    StreamHealth, StreamState, "stream state": Copying, Running, Stopped, Waiting
);
admin_enum_conversions!(CopyPhase, CopyState, "copy state": Pending, Running, Done);

impl From<Status> for proto::StatusResponse {
    fn from(status: Status) -> Self {
        let counts = status.transactions;
        Self {
            ready: status.ready,
            role: proto::Role::from(status.role).into(),
            epoch: status.epoch.0,
            safe_time: status.safe_time.map(HybridTime::to_u64),
            safe_time_lag_seconds: status.safe_time_lag_seconds,
            held_by: status.held_by,
            warnings: status.warnings,
            log_warnings: status.log_warnings,
            problems: status.problems.into_iter().map(Into::into).collect(),
            failover: status
                .failover
                .map(|FailoverStatus { gap_count, gaps }| proto::Failover { gap_count, gaps }),
            hold: status.hold.map(|HoldStatus { seconds, is_held, awaited }| proto::Hold {
                seconds,
                is_held,
                awaited,
            }),
            leadership: status.leadership.map(Into::into),
            streams: status.streams.into_iter().map(Into::into).collect(),
            transactions: Some(proto::TransactionCounts {
                pending: counts.pending,
                waiting_to_commit: counts.waiting_to_commit,
                committed_not_applied: counts.committed_not_applied,
                oldest_waiting_seconds: counts.oldest_waiting_seconds,
                committed_total: counts.committed_total,
                aborted_total: counts.aborted_total,
            }),
        }
    }
}

impl TryFrom<proto::StatusResponse> for Status {
    type Error = BadMessage;

    fn try_from(status: proto::StatusResponse) -> Result<Self, BadMessage> {
        let counts = status.transactions.unwrap_or_default();
        Ok(Self {
            ready: status.ready,
            role: status.role().try_into()?,
            epoch: Epoch(status.epoch),
            safe_time: status.safe_time.map(HybridTime::from_u64),
            safe_time_lag_seconds: status.safe_time_lag_seconds,
            held_by: status.held_by,
            warnings: status.warnings,
            log_warnings: status.log_warnings,
            problems: status.problems.into_iter().map(Into::into).collect(),
            failover: status
                .failover
                .map(|proto::Failover { gap_count, gaps }| FailoverStatus { gap_count, gaps }),
            hold: status.hold.map(|proto::Hold { seconds, is_held, awaited }| HoldStatus {
                seconds,
                is_held,
                awaited,
            }),
            leadership: status.leadership.map(Into::into),
            streams: status.streams.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            transactions: TransactionCounts {
                pending: counts.pending,
                waiting_to_commit: counts.waiting_to_commit,
                committed_not_applied: counts.committed_not_applied,
                oldest_waiting_seconds: counts.oldest_waiting_seconds,
                committed_total: counts.committed_total,
                aborted_total: counts.aborted_total,
            },
        })
    }
}

impl From<Roster> for proto::Roster {
    fn from(Roster { name, leader, since_micros, standbys }: Roster) -> Self {
        let member = |Member { name, admin, version, obstacle }| proto::Member {
            name,
            admin,
            version,
            obstacle,
        };
        Self {
            name,
            leader: leader.map(member),
            since_micros,
            standbys: standbys.into_iter().map(member).collect(),
        }
    }
}

impl From<proto::Roster> for Roster {
    fn from(proto::Roster { name, leader, since_micros, standbys }: proto::Roster) -> Self {
        let member = |proto::Member { name, admin, version, obstacle }| Member {
            name,
            admin,
            version,
            obstacle,
        };
        Self {
            name,
            leader: leader.map(member),
            since_micros,
            standbys: standbys.into_iter().map(member).collect(),
        }
    }
}

impl From<StreamStatus> for proto::StreamStatus {
    fn from(stream: StreamStatus) -> Self {
        Self {
            name: stream.name,
            state: proto::StreamState::from(stream.state).into(),
            cause: stream.cause.as_ref().map(ToString::to_string),
            problem: stream.cause.map(Into::into),
            copy_problem: stream.copy.cause.clone().map(Into::into),
            tables: stream.tables.into_iter().map(Into::into).collect(),
            tables_checked_seconds: stream.tables_checked_seconds,
            visible_as_of_seconds: stream.visible_as_of_seconds,
            received: stream.received.to_string(),
            durable: stream.durable.to_string(),
            checkpointed: stream.checkpointed.to_string(),
            lag_seconds: stream.lag_seconds,
            backlog_bytes: stream.backlog_bytes,
            records_total: stream.records_total,
            copy: Some(proto::CopyStatus {
                state: proto::CopyState::from(stream.copy.state).into(),
                rows: stream.copy.rows,
                total: stream.copy.total,
                tables_done: stream.copy.tables_done,
                tables: stream.copy.tables,
                rows_per_second: stream.copy.rows_per_second,
                eta_seconds: stream.copy.eta_seconds,
                cause: stream.copy.cause.as_ref().map(ToString::to_string),
            }),
        }
    }
}

impl TryFrom<proto::StreamStatus> for StreamStatus {
    type Error = BadMessage;

    fn try_from(stream: proto::StreamStatus) -> Result<Self, BadMessage> {
        let state = stream.state().try_into()?;
        let copy = stream.copy.unwrap_or_default();
        Ok(Self {
            state,
            name: stream.name,
            cause: stream.cause.map(|text| received(stream.problem, text)),
            tables: stream.tables.into_iter().map(Into::into).collect(),
            tables_checked_seconds: stream.tables_checked_seconds,
            visible_as_of_seconds: stream.visible_as_of_seconds,
            received: stream.received.parse::<Position>()?,
            durable: stream.durable.parse::<Position>()?,
            checkpointed: stream.checkpointed.parse::<Position>()?,
            lag_seconds: stream.lag_seconds,
            backlog_bytes: stream.backlog_bytes,
            records_total: stream.records_total,
            copy: CopyStatus {
                state: copy.state().try_into()?,
                rows: copy.rows,
                total: copy.total,
                tables_done: copy.tables_done,
                tables: copy.tables,
                rows_per_second: copy.rows_per_second,
                eta_seconds: copy.eta_seconds,
                cause: copy.cause.map(|text| received(stream.copy_problem, text)),
            },
        })
    }
}

impl From<TableStatus> for proto::TableStatus {
    fn from(TableStatus { name, state, copy_reason }: TableStatus) -> Self {
        Self { name, state: state.to_string(), copy_reason }
    }
}

impl From<proto::TableStatus> for TableStatus {
    fn from(proto::TableStatus { name, state, copy_reason }: proto::TableStatus) -> Self {
        let known = TableState::ALL.into_iter().find(|known| known.to_string() == state);
        Self { name, state: known.unwrap_or(TableState::Unchecked), copy_reason }
    }
}

impl From<Explanation> for proto::Explanation {
    fn from(explanation: Explanation) -> Self {
        let involved = |involved: InvolvedSourceTablet| proto::Involved {
            tablet: involved.tablet,
            applying: involved.applying,
            records: involved.records,
            expected: involved.expected,
            position: involved.position.to_string(),
            lag_seconds: involved.lag_seconds,
        };
        Self {
            transaction: explanation.transaction,
            source_id: explanation.source_id,
            status: proto::TransactionStatus::from(explanation.status).into(),
            since_seconds: explanation.since_seconds,
            commit_known: explanation.commit_known,
            involved: explanation.involved.into_iter().map(involved).collect(),
            waits_for: explanation.waits_for.map(|waits| proto::WaitsFor {
                cause: proto::Cause::from(waits.cause).into(),
                tablet: waits.tablet,
                text: waits.text,
            }),
            behind_it: explanation.behind_it,
        }
    }
}

impl TryFrom<proto::Explanation> for Explanation {
    type Error = BadMessage;

    fn try_from(explanation: proto::Explanation) -> Result<Self, BadMessage> {
        let involved = |involved: proto::Involved| {
            Ok(InvolvedSourceTablet {
                tablet: involved.tablet,
                applying: involved.applying,
                records: involved.records,
                expected: involved.expected,
                position: involved.position.parse()?,
                lag_seconds: involved.lag_seconds,
            })
        };
        let waits = |waits: proto::WaitsFor| {
            Ok::<_, BadMessage>(WaitsFor {
                cause: waits.cause().try_into()?,
                tablet: waits.tablet,
                text: waits.text,
            })
        };
        Ok(Self {
            status: explanation.status().try_into()?,
            transaction: explanation.transaction,
            source_id: explanation.source_id,
            since_seconds: explanation.since_seconds,
            commit_known: explanation.commit_known,
            involved: explanation
                .involved
                .into_iter()
                .map(involved)
                .collect::<Result<_, BadMessage>>()?,
            waits_for: explanation.waits_for.map(waits).transpose()?,
            behind_it: explanation.behind_it,
        })
    }
}

impl From<ScanRow> for proto::ScanRow {
    fn from(row: ScanRow) -> Self {
        // A row has far fewer than `u32::MAX` columns.
        let nulls =
            row.cells.iter().zip(0_u32..).filter(|(cell, _)| cell.is_none()).map(|(_, i)| i);
        Self {
            null_columns: nulls.collect(),
            values: row.cells.into_iter().map(Option::unwrap_or_default).collect(),
            hybrid_time: row.time.to_u64(),
        }
    }
}

impl From<proto::ScanRow> for ScanRow {
    fn from(row: proto::ScanRow) -> Self {
        let mut cells: Vec<Option<Bytes>> = row.values.into_iter().map(Some).collect();
        for i in row.null_columns {
            if let Some(cell) = cells.get_mut(i as usize) {
                *cell = None;
            }
        }
        Self { cells, time: HybridTime::from_u64(row.hybrid_time) }
    }
}
