//! What is needed to write a transaction at the server before it has ended: its chunks as they come, and whether
//! anything that they rest on is still to be applied.

use super::StagedWrites;
use crate::record::{BranchId, OpId, SourceTabletId};
use crate::tablet::engine::handle::Engine;
use crate::tablet::engine::parts::chunks::StreamedTransaction;
use crate::tablet::engine::worker::AnswerWhen;
use crate::tablet::format::{Chunk, ProvisionalRecord, decode};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, keys};
use std::collections::BTreeSet;
use std::sync::Arc;

/// How many chunks of a transaction were handed over, and up to which number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WrittenChunks {
    /// The number of the last one that was looked for.
    pub through: u64,
    /// How many there were.
    pub count: usize,
}

impl<S: Store> Engine<S> {
    /// Hands the writes of a transaction's next chunks to `with`, not many more than `max_bytes`, up to and including number
    /// `newest`, and says how many it handed over by now. Those that were thrown away are passed over.
    ///
    /// # Errors
    /// [`crate::tablet::TabletError::Poisoned`], and what `with` answers.
    pub async fn next_chunks<T: Send + 'static>(
        &self,
        of: StreamedTransaction,
        before: WrittenChunks,
        newest: u64,
        max_bytes: usize,
        with: impl FnOnce(&[StagedWrites<'_>]) -> Result<T> + Send + 'static,
    ) -> Result<(T, WrittenChunks)> {
        let shared = Arc::clone(&self.shared);
        let (stream, connection, xid) = of;
        self.queue
            .read(move || {
                let key = |number| keys::chunk(stream, connection, xid, number);
                let (mut values, mut bytes, mut now) = (Vec::new(), 0, before);
                for number in before.through + 1..=newest {
                    now.through = number;
                    if let Some(value) = shared.store.get(Space::Undecided, &key(number))? {
                        bytes += value.as_ref().len();
                        values.push(value);
                    }
                    if bytes >= max_bytes {
                        break;
                    }
                }
                now.count += values.len();
                let staged = |value| {
                    let Chunk { writes, .. } = decode("a chunk", value)?;
                    Ok(StagedWrites { decision: 0, stream, writes })
                };
                let staged = values.iter().map(|value| staged(value.as_ref()));
                Ok((with(&staged.collect::<Result<Vec<_>>>()?)?, now))
            })
            .await
    }

    /// Whether all that a stream brings up to a position has come, and none of its branches is staged but these.
    pub async fn holds_only(&self, stream: SourceTabletId, upto: OpId, these: BTreeSet<BranchId>) -> Result<bool> {
        self.call(AnswerWhen::Now, move |state| {
            let is_stored = state.fencing.mark(stream).stored >= upto;
            Ok(is_stored && state.branches.up_to(stream, upto).all(|branch| these.contains(&branch)))
        })
        .await
    }

    /// Whether these are the chunks that a branch begins with, all of them up to the last and no others.
    pub async fn begins_with(&self, branch: BranchId, of: StreamedTransaction, chunks: WrittenChunks) -> Result<bool> {
        let shared = Arc::clone(&self.shared);
        self.queue
            .read(move || {
                let Some(record) = shared.record_after(branch, 0)? else { return Ok(false) };
                let ProvisionalRecord::Adopted { connection, xid, chunks: adopted } = record.read()? else {
                    return Ok(false);
                };
                let written = adopted.iter().filter(|number| **number <= chunks.through).count();
                Ok((branch.stream, connection, xid) == of && written == chunks.count)
            })
            .await
    }
}
