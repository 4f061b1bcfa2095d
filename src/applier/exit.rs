//! Why a running applier, or one of its tasks, exited.
//!
//! Pullers, copiers and executors work in attempts, called *sessions*. A failed session returns a
//! `SessionError`, and is usually followed by another. An `ExitReason` ends the whole applier. The
//! conversions here decide which treatment an error of a source, the leader, a tablet or the
//! transaction log gets.

use untorn_api::leader::LeaderError;
use untorn_api::source::SourceError;
use untorn_api::tablet::TabletError;
use untorn_api::txn_log::LogError;
use untorn_core::problem::Problem;
use untorn_core::record::TableId;

/// Why the applier exited.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExitReason {
    /// A drain was requested, and all work in flight completed.
    #[error("drained")]
    Drained,
    /// A drain was requested, and some work in flight did not complete in time. It is resumed at
    /// the next start.
    #[error("stopped with work still in flight: {0}")]
    NotDrained(String),
    /// Another process owns the transaction log now, so any further write by this one would be
    /// rejected.
    #[error("another process has taken over: {0}")]
    Fenced(String),
    /// The transaction log, or a tablet in this process, failed permanently
    /// (rule "failed barrier"). Only a restart may read what is on disk.
    #[error("{0}")]
    Failed(String),
}

impl ExitReason {
    /// Returns the exit reason for a transaction log error, or `None` if the error may be
    /// transient.
    pub(super) fn from_log_error(error: &LogError) -> Option<Self> {
        match error {
            // Another owner has written to the log, or has opened it under a higher epoch.
            LogError::Conflict { .. } | LogError::Fenced { .. } => {
                Some(Self::Fenced(error.to_string()))
            }
            LogError::Damaged(_) | LogError::Poisoned(_) | LogError::Unusable(_) => {
                Some(Self::Failed(error.to_string()))
            }
            LogError::Indeterminate(_) | LogError::Unavailable(_) => None,
        }
    }
}

/// Why an attempt of a puller, a copier or an executor ended. The variant says what happens next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SessionError {
    /// A transient error: the session is retried.
    Retry(Problem),
    /// An operator must fix the cause. The stream stops with an explicit error.
    Stop(Problem),
    /// The leader has blocked the stream with an explicit error, and knows when it may resume.
    Blocked(Problem),
    /// Another puller owns the stream. This process does not take the stream back while that puller
    /// sends heartbeats.
    Fenced(Problem),
    /// A replica tablet lacks a row of this table, so the table must be copied again.
    LacksRow(TableId, Problem),
    /// The whole applier must exit.
    Exit(ExitReason),
}

impl SessionError {
    /// Returns the problem to report.
    ///
    /// # Errors
    /// The whole applier must exit.
    pub(super) fn into_cause(self) -> Result<Problem, ExitReason> {
        match self {
            Self::Retry(cause)
            | Self::Stop(cause)
            | Self::Blocked(cause)
            | Self::Fenced(cause)
            | Self::LacksRow(_, cause) => Ok(cause),
            Self::Exit(exit) => Err(exit),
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

impl From<LeaderError> for SessionError {
    fn from(error: LeaderError) -> Self {
        match error {
            LeaderError::Stop(cause) => Self::Stop(cause),
            LeaderError::Refused(cause) => Self::Blocked(cause),
            LeaderError::Fenced(cause) => Self::Fenced(cause.into()),
            other => Self::Retry(other.to_string().into()),
        }
    }
}

impl SessionError {
    /// Converts a tablet's error for the stream that encountered it. `in_process` is whether the
    /// tablet runs in this process.
    pub(super) fn from_tablet_error(name: &str, in_process: bool, error: &TabletError) -> Self {
        let cause = error.problem(name);
        match error {
            TabletError::Refused(_)
            | TabletError::RefusedWrite(_)
            | TabletError::RefusedCopies(_)
            | TabletError::WrittenTwice { .. } => Self::Stop(cause),
            TabletError::MissingRow { table, .. } => Self::LacksRow(*table, cause),
            // The tablet's storage has failed, so the process that contains it must restart
            // (rule "failed barrier"). For a tablet server, it is enough to wait for that restart.
            TabletError::Poisoned(_) if in_process => {
                Self::Exit(ExitReason::Failed(cause.to_string()))
            }
            _ => Self::Retry(cause),
        }
    }
}
