//! Tracks the last transaction end that a stream has received.
//!
//! `server::history` later decodes the same WAL again, and expects to find the same end. So only
//! ends that the server is certain to send again are recorded.

use super::frame::time;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{HashMap, VecDeque};
use untorn_core::record::LastCommit;

/// Returns the end of a transaction, if the message is one. A COMMIT message has no XID, so
/// `begin_xid` is used.
#[must_use]
pub fn end_of(message: &Message, begin_xid: u32) -> Option<LastCommit> {
    let (end, xid, at) = match *message {
        Message::Commit { end_lsn, timestamp, .. } => (end_lsn, begin_xid, timestamp),
        Message::StreamCommit { end_lsn, xid, timestamp, .. }
        | Message::Prepare { end_lsn, xid, timestamp, .. }
        | Message::StreamPrepare { end_lsn, xid, timestamp, .. }
        | Message::CommitPrepared { end_lsn, xid, timestamp, .. } => (end_lsn, xid, timestamp),
        Message::RollbackPrepared { rollback_end_lsn, xid, rollback_timestamp, .. } => {
            (rollback_end_lsn, xid, rollback_timestamp)
        }
        _ => return None,
    };
    Some(LastCommit { end, xid, time: time(at) })
}

/// Finds the last transaction end of each batch. The transaction log stores it, so that a later
/// connection can check that the server still has the same history.
pub struct CommitWatch {
    /// Transactions that end at or before this position were already seen.
    position: u64,
    /// The XID of the transaction that is being sent.
    current: u32,
    /// For each streamed transaction, the subtransactions that have sent changes. If none remain at
    /// its commit, the server sends the transaction only if it happens to stream it.
    streamed: HashMap<u32, Vec<u32>>,
    /// Ends that no batch has covered yet, in order.
    ends: VecDeque<LastCommit>,
}

impl CommitWatch {
    /// Creates the watch for a stream that resumes after `position`. `logged` is the last commit in
    /// the transaction log.
    #[must_use]
    pub fn new(position: u64, logged: Option<LastCommit>) -> Self {
        let mut ends = VecDeque::new();
        // Record that nothing is known up to here, so that an earlier commit is not mistaken for a
        // sign of another history.
        if logged.is_none() {
            ends.push_back(LastCommit::unknown_upto(position));
        }
        Self { position, current: 0, streamed: HashMap::new(), ends }
    }

    /// Records the stream's next message. `sub_xid` is zero outside of a streamed block.
    pub fn observe(&mut self, message: &Message, sub_xid: u32) {
        match *message {
            Message::Insert { .. }
            | Message::Update { .. }
            | Message::Delete { .. }
            | Message::Truncate { .. }
            | Message::Message { .. } => {
                if sub_xid != 0 {
                    let senders = self.streamed.entry(self.current).or_default();
                    if senders.last() != Some(&sub_xid) {
                        senders.push(sub_xid);
                    }
                }
                return;
            }
            Message::Begin { xid, .. } | Message::StreamStart { xid, .. } => self.current = xid,
            Message::StreamAbort { xid, subtransaction_xid, .. } if xid != subtransaction_xid => {
                // Everything since a subtransaction began is rolled back with it.
                let senders = self.streamed.entry(xid).or_default();
                // XIDs wrap around, so they are compared by the sign of their difference.
                let is_rolled_back =
                    |sender: &u32| sender.wrapping_sub(subtransaction_xid).cast_signed() >= 0;
                while senders.last().is_some_and(is_rolled_back) {
                    senders.pop();
                }
            }
            Message::StreamAbort { xid, .. } | Message::StreamPrepare { xid, .. } => {
                self.streamed.remove(&xid);
            }
            Message::StreamCommit { xid, .. } => {
                let senders = self.streamed.remove(&xid).unwrap_or_default();
                // Decoding without streaming would skip this empty transaction.
                if senders.is_empty() {
                    return;
                }
            }
            _ => {}
        }

        // Duplicates and late PREPAREs have old positions, and are not recorded.
        if let Some(ended) = end_of(message, self.current).filter(|ended| ended.end > self.position)
        {
            self.position = ended.end;
            self.ends.push_back(ended);
        }
    }

    /// Returns the last end at or before `position`, unless an earlier call returned it.
    pub fn take_upto(&mut self, position: u64) -> Option<LastCommit> {
        let covered = self.ends.partition_point(|ended| ended.end <= position);
        self.ends.drain(..covered).next_back()
    }
}
