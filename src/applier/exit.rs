//! Why a running applier, or one of its tasks, came to its end.

use crate::problem::Problem;
use crate::record::TableId;
use crate::source::SourceError;
use crate::tablet::TabletError;
use crate::txn_log::LogError;

/// Why the applier ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExitReason {
    /// It was asked to, and everything that was on its way has arrived.
    #[error("drained")]
    Drained,
    /// It was asked to, and something that was on its way did not arrive in time; it is resumed at the next start.
    #[error("stopped before everything on its way had arrived: {0}")]
    NotDrained(String),
    /// Another process owns the log now: whatever this one still did would be refused.
    #[error("another process has taken over: {0}")]
    Fenced(String),
    /// The log, or a tablet in this process, failed for good (rule "failed barrier"): only a new start may read what is on disk.
    #[error("{0}")]
    Failed(String),
}

impl ExitReason {
    /// The end that a log's error means; `None` for those that may pass.
    pub(super) fn of_log(error: &LogError) -> Option<Self> {
        match error {
            LogError::Conflict { .. } | LogError::Fenced { .. } => Some(Self::Fenced(error.to_string())),
            LogError::Damaged(_) | LogError::Poisoned(_) | LogError::Unfit(_) => Some(Self::Failed(error.to_string())),
            LogError::Indeterminate(_) | LogError::Unavailable(_) => None,
        }
    }
}

/// Why a stream's session came to its end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SessionError {
    /// It may work again after a while.
    Retry(Problem),
    /// Somebody must mend it; the stream stops by name.
    Stop(Problem),
    /// The leader has the stream stand still by name, and knows when that is over.
    StandStill(Problem),
    /// Another puller has the stream: this one leaves it alone while that one lives.
    Fenced(Problem),
    /// A replica tablet lacks a row of this table, which is to be copied again.
    LacksRow(TableId, Problem),
    /// The whole applier must end.
    Ended(ExitReason),
}

impl SessionError {
    /// Why, for people; `None` where that is said elsewhere.
    pub(super) fn cause(&self) -> Option<Problem> {
        match self {
            Self::Retry(cause) | Self::Stop(cause) | Self::StandStill(cause) | Self::Fenced(cause) => {
                Some(cause.clone())
            }
            Self::LacksRow(_, cause) => Some(cause.clone()),
            Self::Ended(_) => None,
        }
    }
}

impl From<SourceError> for SessionError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Retry(_) => Self::Retry(error.into_problem()),
            SourceError::Stop(_) => Self::Stop(error.into_problem()),
        }
    }
}

impl From<super::leader::LeaderError> for SessionError {
    fn from(error: super::leader::LeaderError) -> Self {
        match error {
            super::leader::LeaderError::Stop(cause) => Self::Stop(cause),
            super::leader::LeaderError::Refused(cause) => Self::StandStill(cause),
            super::leader::LeaderError::Fenced(cause) => Self::Fenced(cause.into()),
            other => Self::Retry(other.to_string().into()),
        }
    }
}

impl SessionError {
    /// What a tablet's error means for the stream that met it. `here` says whether the tablet lives in this process.
    pub(super) fn of_tablet(name: &str, here: bool, error: &TabletError) -> Self {
        let cause = error.problem(name);
        match error {
            TabletError::Refused(_)
            | TabletError::RefusedWrite(_)
            | TabletError::RefusedCopies(_)
            | TabletError::WrittenTwice { .. } => Self::Stop(cause),
            TabletError::LacksRow { table, .. } => Self::LacksRow(*table, cause),
            TabletError::Poisoned(_) if here => Self::Ended(ExitReason::Failed(cause.to_string())),
            _ => Self::Retry(cause),
        }
    }
}
