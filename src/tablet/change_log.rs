//! What a CDC service serves: the change records of tablets, by name and by position.
//!
//! A [`ChangeLog`] is a tablet's own WAL (so that a replica can be a source) or the demo's source universe. Its records
//! are the protocol's own messages, in names instead of a log's numbers: whoever holds records keeps them in the form
//! in which they are sent, and the service adds nothing to the way.

use crate::proto::cdc::{CdcRecord, GetRowsRequest, GetRowsResponse, Schema, SubscribeResponse};
use crate::record::{OpId, SourceTransactionId};
use async_trait::async_trait;
use std::time::Duration;

/// What the name of a reader begins with that does not come back after a pause or a restart: a subscription of the console's.
pub const PASSING_READER: &str = "subscription ";

/// Which records to read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadChanges {
    pub tablet: String,
    /// Who reads: what is above this reader's acknowledged position is kept for it.
    pub reader: String,
    /// Records strictly after this position.
    pub after: OpId,
    /// Everything at or below is durable at the reader and may be forgotten on its behalf; `None` says nothing new. It
    /// only rises: a lower one than before is ignored.
    pub acknowledged: Option<OpId>,
    /// About how many encoded bytes to answer at most; at least one record if there is one.
    pub max_bytes: usize,
    /// How long to wait for a record when there is none.
    pub wait: Duration,
    /// Whether to fill [`ChangePage::schemas`].
    pub need_schemas: bool,
    /// The reader only takes a look: nothing is kept for it.
    pub peek: bool,
    /// The reader names a history: it has subscribed, and takes a copy when it is told to.
    pub has_subscribed: bool,
}

/// A run of one tablet's records.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ChangePage {
    /// The records; positions are set, rise, and lie above [`ReadChanges::after`]. A table's Schema record comes before
    /// the first Write record that uses it, unless it is in `schemas`.
    pub records: Vec<CdcRecord>,
    /// The position to resume after: at or above the last record's, and at or above [`ReadChanges::after`].
    pub upto: OpId,
    /// When asked for: every shape that a record above [`ReadChanges::after`] may use and that no Schema record above it
    /// brings. All shapes ever used are a right answer.
    pub schemas: Vec<Schema>,
}

/// Which transactions a tablet does not know as running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotRunning {
    /// Those of the asked ones that are not running: committed, aborted, or never heard of.
    pub transactions: Vec<SourceTransactionId>,
    /// How far the tablet's records went when that was so: whoever has read up to here without a Commit record of one
    /// of them will never read one.
    pub as_of: OpId,
}

/// Why records could not be read.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum ChangeLogError {
    /// There is no tablet of this name here.
    #[error("no tablet is named {0:?} here")]
    NotFound(String),
    /// The records after the asked position were forgotten: the reader needs a new copy.
    #[error("records after {after} are gone, the oldest that can be asked for are those after {oldest}")]
    Gone {
        /// What was asked for.
        after: OpId,
        /// The lowest position that can be asked for.
        oldest: OpId,
    },
    /// The tablet holds rows that its records do not carry.
    #[error(
        "tablet {0:?} has rows that were copied from its source's tables, and its WAL carries only what changed since: its reader \
         must begin with a copy; run a newer untorn there"
    )]
    Copied(String),
    /// The rows of that time are gone.
    #[error("{0}")]
    TooOld(String),
    #[error("this source serves no copies")]
    NoCopies,
    /// It may work again after a while: the tablet is starting, or its storage failed and its process is ending.
    #[error("{0}")]
    Unavailable(String),
}

/// The change records of one or more tablets. Calls come from many tasks at once.
#[async_trait]
pub trait ChangeLog: Send + Sync {
    /// The names of the tablets.
    async fn tablets(&self) -> Result<Vec<String>, ChangeLogError>;

    /// Whether there are no others, at other servers.
    fn has_all_tablets(&self) -> bool {
        false
    }

    /// A page of records; empty when none came within [`ReadChanges::wait`]. Only records that are durable here are
    /// shown (rule "durable first"). Cancel-safe: a call that is dropped leaves nothing behind but its acknowledgement.
    async fn read(&self, request: ReadChanges) -> Result<ChangePage, ChangeLogError>;

    /// The name of the tablet's history, if it has one, and up to where it has the records of an earlier one.
    fn history(&self, _tablet: &str, _earlier: &str) -> Result<(String, Option<OpId>), ChangeLogError> {
        Ok((String::new(), None))
    }

    /// Where a reader begins. Records are kept for it from there on, if it has a name.
    async fn subscribe(&self, _tablet: &str, _reader: Option<String>) -> Result<SubscribeResponse, ChangeLogError> {
        Err(ChangeLogError::NoCopies)
    }

    /// A page of a table's rows at a time.
    async fn rows(&self, _request: GetRowsRequest) -> Result<GetRowsResponse, ChangeLogError> {
        Err(ChangeLogError::NoCopies)
    }

    /// Which of these transactions `tablet` does not know as running. The running ones are looked at *before* the
    /// position is taken, so that a Commit record in between lies at or below `as_of`.
    async fn check_transactions(
        &self,
        tablet: &str,
        transactions: Vec<SourceTransactionId>,
    ) -> Result<NotRunning, ChangeLogError>;
}
