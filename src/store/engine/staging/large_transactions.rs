//! Support for writing a transaction to the server before it has ended: reading its chunks as they
//! arrive, and checking whether anything that they depend on is still unapplied.

use super::StagedWrites;
use crate::engine::handle::Engine;
use crate::engine::parts::chunks::StreamedTransaction;
use crate::engine::worker::ReplyWhen;
use crate::format::{Chunk, ProvisionalRecord, decode};
use crate::keys;
use crate::store::{Read, Space, Store};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::Result;
use untorn_core::record::{BranchId, OpId, SourceTabletId};

/// How many chunks of a transaction have been read, and up to which number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WrittenChunks {
    /// The last chunk number that was looked up.
    pub through: u64,
    /// How many of those chunks existed.
    pub count: usize,
}

impl<S: Store> Engine<S> {
    /// Passes to `visit` the writes of a transaction's next chunks, up to and including number
    /// `newest` and not much more than `max_bytes`. Also returns the progress so far. Discarded
    /// chunks are skipped.
    ///
    /// # Errors
    /// [`untorn_api::tablet::TabletError::Poisoned`], or the error of `visit`.
    pub async fn next_chunks<T: Send + 'static>(
        &self,
        transaction: StreamedTransaction,
        before: WrittenChunks,
        newest: u64,
        max_bytes: usize,
        visit: impl FnOnce(&[StagedWrites<'_>]) -> Result<T> + Send + 'static,
    ) -> Result<(T, WrittenChunks)> {
        let shared = Arc::clone(&self.shared);
        let (stream, connection, xid) = transaction;
        self.queue
            .read(move || {
                let key = |number| keys::chunk(stream, connection, xid, number);
                let mut values = Vec::new();
                let mut bytes = 0;
                let mut progress = before;
                for number in before.through + 1..=newest {
                    progress.through = number;
                    if let Some(value) = shared.store.get(Space::Undecided, &key(number))? {
                        bytes += value.as_ref().len();
                        values.push(value);
                    }
                    if bytes >= max_bytes {
                        break;
                    }
                }
                progress.count += values.len();
                let staged = |value| {
                    let Chunk { writes, .. } = decode("a chunk", value)?;
                    let mut staged = StagedWrites { decision: 0, stream, writes };
                    staged.forget_delete_versions();
                    Ok(staged)
                };
                let staged = values.iter().map(|value| staged(value.as_ref()));
                Ok((visit(&staged.collect::<Result<Vec<_>>>()?)?, progress))
            })
            .await
    }

    /// Whether a stream has been stored up to `upto`, and has no staged branches up to there except
    /// the `expected` ones.
    pub async fn has_only(
        &self,
        stream: SourceTabletId,
        upto: OpId,
        expected: BTreeSet<BranchId>,
    ) -> Result<bool> {
        self.call(ReplyWhen::Now, move |state| {
            let is_stored = state.fencing.watermark(stream).stored >= upto;
            Ok(is_stored
                && state.branches.up_to(stream, upto).all(|branch| expected.contains(&branch)))
        })
        .await
    }

    /// Whether a branch starts with exactly these chunks: all of them up to the last one, and no
    /// others.
    pub async fn begins_with(
        &self,
        branch: BranchId,
        transaction: StreamedTransaction,
        chunks: WrittenChunks,
    ) -> Result<bool> {
        let shared = Arc::clone(&self.shared);
        self.queue
            .read(move || {
                let Some(record) = shared.probe_record(branch, 0)? else { return Ok(false) };
                let ProvisionalRecord::Adopted { connection, xid, chunks: adopted } =
                    record.read()?
                else {
                    return Ok(false);
                };
                let written = adopted.iter().filter(|number| **number <= chunks.through).count();
                Ok((branch.stream, connection, xid) == transaction && written == chunks.count)
            })
            .await
    }
}
