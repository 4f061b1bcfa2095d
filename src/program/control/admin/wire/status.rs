//! Conversions between the status model and its protobuf messages.
//!
//! The daemon encodes a status, and the command line decodes it. The two may be different versions
//! of untorn. A stream's problem is sent both as text (`cause`) and as structured fields
//! (`problem`), and the text is used if the fields are missing.

use super::error::BadMessage;
use crate::status::{
    CheckStatus, CopyPhase, CopyStatus, DaemonRole, FailoverStatus, HoldStatus, Member, Position,
    Roster, ServerRole, ServerStatus, Status, StreamHealth, StreamStatus, TableState, TableStatus,
    TransactionCounts,
};
use untorn_api::admin_enum_conversions;
use untorn_api::proto::admin as proto;
use untorn_core::problem::ServerState;
use untorn_core::record::{Epoch, HybridTime};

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
            servers: status.servers.into_iter().map(Into::into).collect(),
            data_age_seconds: status.data_age_seconds,
            continuous_check: status.continuous_check.map(|check| proto::ContinuousCheck {
                oldest_seconds: check.oldest_seconds,
                omitted_tables: check.omitted_tables,
            }),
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
            servers: status.servers.into_iter().map(Into::into).collect(),
            data_age_seconds: status.data_age_seconds,
            continuous_check: status.continuous_check.map(|check| CheckStatus {
                oldest_seconds: check.oldest_seconds,
                omitted_tables: check.omitted_tables,
            }),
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

impl From<Member> for proto::Member {
    fn from(member: Member) -> Self {
        let Member { name, admin, version, obstacle } = member;
        Self { name, admin, version, obstacle }
    }
}

impl From<proto::Member> for Member {
    fn from(member: proto::Member) -> Self {
        let proto::Member { name, admin, version, obstacle } = member;
        Self { name, admin, version, obstacle }
    }
}

impl From<Roster> for proto::Roster {
    fn from(roster: Roster) -> Self {
        Self {
            name: roster.name,
            leader: roster.leader.map(Into::into),
            since_micros: roster.since_micros,
            standbys: roster.standbys.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<proto::Roster> for Roster {
    fn from(roster: proto::Roster) -> Self {
        Self {
            name: roster.name,
            leader: roster.leader.map(Into::into),
            since_micros: roster.since_micros,
            standbys: roster.standbys.into_iter().map(Into::into).collect(),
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
            cause: stream.problem.map(Into::into),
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
                cause: stream.copy_problem.map(Into::into),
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
        // A newer daemon may report a state that this build does not know.
        let known = TableState::ALL.into_iter().find(|known| known.to_string() == state);
        Self { name, state: known.unwrap_or(TableState::Unchecked), copy_reason }
    }
}

impl From<ServerStatus> for proto::ServerStatus {
    fn from(ServerStatus { name, role, state }: ServerStatus) -> Self {
        Self { name, role: role.as_str().to_owned(), state: state.name().to_owned() }
    }
}

impl From<proto::ServerStatus> for ServerStatus {
    fn from(proto::ServerStatus { name, role, state }: proto::ServerStatus) -> Self {
        let role = match &*role {
            "source" => ServerRole::Source,
            "replica" => ServerRole::Replica,
            _ => ServerRole::Log,
        };
        Self { name, role, state: ServerState::named(&state) }
    }
}
