//! Conversions between the messages of `transaction.proto` and the types of the transaction
//! leader's trait.
//!
//! The leader's gRPC client and service use them when a puller runs in another process. Reports,
//! notices and stream terms have no messages of their own. They are sent as bytes in the
//! transaction log's encoding, so both processes must have the same format version.

use crate::leader::{Directives, Reported, StreamOpened, StreamState};
use crate::proto::convert::{Malformed, op_id, required};
use crate::proto::transaction as pb;
use crate::source::{OpenBranch, Resume};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use untorn_core::coordinator::{
    CommitOrder, FORMAT_VERSION, MappedTablet, PublishedColumn, PublishedTable, TabletMap,
    TransactionStatus,
};
use untorn_core::record::{Epoch, OpId, ReplicaTabletId, SourceTabletId, codec};

/// Encodes a report or a notice with the transaction log's codec and format version.
pub fn encoded(value: &impl Serialize) -> Result<Bytes, codec::CodecError> {
    codec::encode(FORMAT_VERSION, value).map(Bytes::from)
}

/// Decodes the output of `encoded`. `field` names the message's field in an error.
pub fn decoded<T: DeserializeOwned>(field: &'static str, bytes: &[u8]) -> Result<T, Malformed> {
    codec::decode(FORMAT_VERSION, bytes).map_err(|error| Malformed::new(field, error.to_string()))
}

impl From<PublishedColumn> for pb::PublishedColumn {
    fn from(column: PublishedColumn) -> Self {
        let PublishedColumn { number, name, type_id, filled } = column;
        Self { number: number.into(), name, type_id, filled }
    }
}

impl TryFrom<pb::PublishedColumn> for PublishedColumn {
    type Error = Malformed;

    fn try_from(column: pb::PublishedColumn) -> Result<Self, Malformed> {
        let pb::PublishedColumn { number, name, type_id, filled } = column;
        let number = i16::try_from(number)
            .map_err(|_| Malformed::new("columns.number", "is out of range"))?;
        Ok(Self { number, name, type_id, filled })
    }
}

impl From<PublishedTable> for pb::PublishedTable {
    fn from(table: PublishedTable) -> Self {
        // The message has no field for `details`, so the receiver gets `None`.
        let PublishedTable { name, relation, columns, scope, is_new, rows: _, details: _ } = table;
        Self {
            name,
            relation,
            columns: columns.into_iter().map(Into::into).collect(),
            scope: super::scope::to_text(&scope),
            is_new,
        }
    }
}

impl TryFrom<pb::PublishedTable> for PublishedTable {
    type Error = Malformed;

    fn try_from(table: pb::PublishedTable) -> Result<Self, Malformed> {
        let pb::PublishedTable { name, relation, columns, scope, is_new } = table;
        let columns =
            columns.into_iter().map(PublishedColumn::try_from).collect::<Result<_, _>>()?;
        Ok(Self {
            name,
            relation,
            columns,
            scope: Arc::new(scope.as_str().into()),
            is_new,
            rows: 0,
            details: None,
        })
    }
}

impl From<StreamState> for pb::StreamState {
    fn from(state: StreamState) -> Self {
        let problem = match &state {
            StreamState::Waiting { cause } | StreamState::Stopped { cause } => {
                Some(cause.clone().into())
            }
            _ => None,
        };
        let state = match state {
            StreamState::NotPolled => pb::stream_state::State::NotPolled(pb::NotPolled {}),
            StreamState::Copying { rows, total } => {
                pb::stream_state::State::Copying(pb::Copying { rows, total })
            }
            StreamState::Running => pb::stream_state::State::Running(pb::Running {}),
            StreamState::Waiting { cause } => pb::stream_state::State::Waiting(cause.to_string()),
            StreamState::BackPressure { tablet } => pb::stream_state::State::BackPressure(tablet),
            StreamState::Stopped { cause } => pb::stream_state::State::Stopped(cause.to_string()),
        };
        Self { state: Some(state), problem }
    }
}

impl TryFrom<pb::StreamState> for StreamState {
    type Error = Malformed;

    fn try_from(state: pb::StreamState) -> Result<Self, Malformed> {
        Ok(match required("stream_state.state", state.state)? {
            pb::stream_state::State::NotPolled(pb::NotPolled {}) => Self::NotPolled,
            pb::stream_state::State::Copying(pb::Copying { rows, total }) => {
                Self::Copying { rows, total }
            }
            pb::stream_state::State::Running(pb::Running {}) => Self::Running,
            pb::stream_state::State::Waiting(_) => {
                Self::Waiting { cause: required("stream_state.problem", state.problem)?.into() }
            }
            pb::stream_state::State::BackPressure(tablet) => Self::BackPressure { tablet },
            pb::stream_state::State::Stopped(_) => {
                Self::Stopped { cause: required("stream_state.problem", state.problem)?.into() }
            }
        })
    }
}

impl From<Directives> for pb::StreamStateResponse {
    fn from(directives: Directives) -> Self {
        let check_running = directives.check_running.iter().map(Into::into).collect();
        Self {
            pause_for: directives.pause_for,
            check_running,
            terms: encoded(&directives.terms).unwrap_or_default(),
        }
    }
}

impl TryFrom<pb::StreamStateResponse> for Directives {
    type Error = Malformed;

    fn try_from(response: pb::StreamStateResponse) -> Result<Self, Malformed> {
        let check_running = response.check_running.into_iter().map(Into::into).collect();
        Ok(Self {
            pause_for: response.pause_for,
            check_running,
            terms: decoded("terms", &response.terms)?,
        })
    }
}

impl From<Reported> for pb::ReportResponse {
    fn from(reported: Reported) -> Self {
        Self {
            checkpoint: Some(reported.checkpoint.into()),
            acknowledge: Some(reported.acknowledge.into()),
        }
    }
}

impl TryFrom<pb::ReportResponse> for Reported {
    type Error = Malformed;

    fn try_from(response: pb::ReportResponse) -> Result<Self, Malformed> {
        Ok(Self {
            checkpoint: op_id("checkpoint", response.checkpoint)?,
            acknowledge: op_id("acknowledge", response.acknowledge)?,
        })
    }
}

/// Converts a commit order. The protocol names it after the setting `replica.release`.
fn commit_order_to_pb(commit_order: CommitOrder) -> pb::Release {
    match commit_order {
        CommitOrder::CommonClock => pb::Release::CommonClock,
        CommitOrder::Ordered => pb::Release::Ordered,
        CommitOrder::Atomic => pb::Release::Atomic,
    }
}

fn commit_order_from_pb(release: i32) -> Result<CommitOrder, Malformed> {
    match pb::Release::try_from(release) {
        Ok(pb::Release::CommonClock) => Ok(CommitOrder::CommonClock),
        Ok(pb::Release::Ordered) => Ok(CommitOrder::Ordered),
        Ok(pb::Release::Atomic) => Ok(CommitOrder::Atomic),
        Ok(pb::Release::Unspecified) | Err(_) => {
            Err(Malformed::new("release", "has an unknown value"))
        }
    }
}

impl From<TabletMap> for pb::TabletMap {
    fn from(map: TabletMap) -> Self {
        let tablet = |tablet: MappedTablet| {
            let MappedTablet { id, name, from_key } = tablet;
            pb::MappedTablet { id: id.0, name, from_key: from_key.map(Into::into) }
        };
        Self { version: map.version, tablets: map.tablets.into_iter().map(tablet).collect() }
    }
}

impl From<pb::TabletMap> for TabletMap {
    fn from(map: pb::TabletMap) -> Self {
        let tablet = |tablet: pb::MappedTablet| {
            let pb::MappedTablet { id, name, from_key } = tablet;
            MappedTablet { id: ReplicaTabletId(id), name, from_key: from_key.map(Into::into) }
        };
        Self { version: map.version, tablets: map.tablets.into_iter().map(tablet).collect() }
    }
}

impl From<OpenBranch> for pb::OpenBranch {
    fn from(branch: OpenBranch) -> Self {
        let OpenBranch { transaction, label, opened, records, applying } = branch;
        Self {
            transaction: Some((&transaction).into()),
            label,
            opened: Some(opened.into()),
            records,
            applying,
        }
    }
}

impl TryFrom<pb::OpenBranch> for OpenBranch {
    type Error = Malformed;

    fn try_from(branch: pb::OpenBranch) -> Result<Self, Malformed> {
        Ok(Self {
            transaction: required("open_branches.transaction", branch.transaction)?.into(),
            label: branch.label,
            opened: op_id("open_branches.opened", branch.opened)?,
            records: branch.records,
            applying: branch.applying,
        })
    }
}

fn resume_to_pb(resume: Resume) -> pb::Resume {
    let last_commit = resume.last_commit.and_then(|commit| encoded(&commit).ok());
    pb::Resume {
        last_commit: last_commit.unwrap_or_default(),
        identity: resume.identity,
        after: Some(resume.after.into()),
        relied_on: Some(resume.relied_on.into()),
        open_branches: resume.open_branches.into_iter().map(Into::into).collect(),
        terms: encoded(&resume.terms).unwrap_or_default(),
    }
}

/// Converts the message. It does not carry `stored` and `streams`, which get their defaults.
fn resume_from_pb(stream: SourceTabletId, resume: pb::Resume) -> Result<Resume, Malformed> {
    let open_branches = resume.open_branches.into_iter().map(OpenBranch::try_from);
    Ok(Resume {
        stream,
        identity: resume.identity,
        after: op_id("resume.after", resume.after)?,
        relied_on: resume.relied_on.map(Into::into).unwrap_or_default(),
        open_branches: open_branches.collect::<Result<_, _>>()?,
        terms: decoded("resume.terms", &resume.terms)?,
        last_commit: if resume.last_commit.is_empty() {
            None
        } else {
            Some(decoded("last_commit", &resume.last_commit)?)
        },
        ..Resume::default()
    })
}

impl From<StreamOpened> for pb::OpenStreamResponse {
    fn from(opened: StreamOpened) -> Self {
        let resume = resume_to_pb(opened.resume);
        let stored = |(tablet, stored): (ReplicaTabletId, OpId)| pb::StoredMark {
            tablet: tablet.0,
            stored: Some(stored.into()),
        };
        Self {
            stream: opened.stream.0,
            puller: opened.puller.0,
            owner: opened.owner.0,
            log_id: opened.log_id,
            map: Some(opened.map.into()),
            streams: opened
                .streams
                .into_iter()
                .map(|(name, stream)| pb::NamedStream { name, stream: stream.0 })
                .collect(),
            release: commit_order_to_pb(opened.commit_order).into(),
            slot_stands: opened.slot_exists,
            resume: Some(resume),
            stored: opened.stored.into_iter().map(stored).collect(),
        }
    }
}

impl TryFrom<pb::OpenStreamResponse> for StreamOpened {
    type Error = Malformed;

    fn try_from(response: pb::OpenStreamResponse) -> Result<Self, Malformed> {
        let stream = SourceTabletId(response.stream);
        let resume = resume_from_pb(stream, required("resume", response.resume)?)?;
        let stored = |watermark: pb::StoredMark| -> Result<(ReplicaTabletId, OpId), Malformed> {
            Ok((ReplicaTabletId(watermark.tablet), op_id("stored.stored", watermark.stored)?))
        };
        Ok(Self {
            stream,
            puller: Epoch(response.puller),
            owner: Epoch(response.owner),
            log_id: response.log_id,
            map: required("map", response.map)?.into(),
            streams: response
                .streams
                .into_iter()
                .map(|named| (named.name, SourceTabletId(named.stream)))
                .collect(),
            commit_order: commit_order_from_pb(response.release)?,
            slot_exists: response.slot_stands,
            resume,
            stored: response.stored.into_iter().map(stored).collect::<Result<_, _>>()?,
        })
    }
}

impl From<TransactionStatus> for pb::TransactionStatus {
    fn from(status: TransactionStatus) -> Self {
        match status {
            TransactionStatus::Created => Self::Created,
            TransactionStatus::Pending => Self::Pending,
            TransactionStatus::WaitingToCommit => Self::WaitingToCommit,
            TransactionStatus::Committed => Self::Committed,
            TransactionStatus::Applied => Self::Applied,
            TransactionStatus::Aborted => Self::Aborted,
        }
    }
}
