//! Picks the ends of transactions out of a stream's messages, exactly those that the server would send again.

use super::frame::time;
use crate::record::LastCommit;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{HashMap, VecDeque};

/// The end of a transaction, if that is what the message is. The COMMIT message lacks the XID: it is that of `begun`.
#[must_use]
pub fn end_of(message: &Message, begun: u32) -> Option<LastCommit> {
    let (end, xid, at) = match *message {
        Message::Commit { end_lsn, timestamp, .. } => (end_lsn, begun, timestamp),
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

pub struct CommitWatch {
    /// What ends at or below this position was seen before.
    position: u64,
    /// The transaction that is being sent.
    current: u32,
    /// For each streamed transaction, its subtransactions that have sent something. If none is left at its commit, the
    /// server sends it only when it happens to stream it.
    streamed: HashMap<u32, Vec<u32>>,
    /// Ends that no batch has covered yet, in order.
    ends: VecDeque<LastCommit>,
}

impl CommitWatch {
    /// For a stream that resumes after `position`, with the last commit that the log has.
    #[must_use]
    pub fn new(position: u64, logged: Option<LastCommit>) -> Self {
        let ends = logged.is_none().then_some(LastCommit::unknown_upto(position)).into_iter().collect();
        Self { position, current: 0, streamed: HashMap::new(), ends }
    }

    /// `sub_xid` is zero outside of a streamed block.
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
                while senders.pop_if(|sender| sender.wrapping_sub(subtransaction_xid).cast_signed() >= 0).is_some() {}
            }
            Message::StreamAbort { xid, .. } | Message::StreamPrepare { xid, .. } => drop(self.streamed.remove(&xid)),
            Message::StreamCommit { xid, .. } => {
                let senders = self.streamed.remove(&xid).unwrap_or_default();
                if senders.is_empty() {
                    return;
                }
            }
            _ => {}
        }
        if let Some(ended) = end_of(message, self.current).filter(|ended| ended.end > self.position) {
            self.position = ended.end;
            self.ends.push_back(ended);
        }
    }

    /// The last end at or below a position, unless an earlier call has returned it.
    pub fn take_upto(&mut self, position: u64) -> Option<LastCommit> {
        let covered = self.ends.partition_point(|ended| ended.end <= position);
        self.ends.drain(..covered).next_back()
    }
}
