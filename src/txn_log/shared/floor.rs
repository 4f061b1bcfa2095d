//! The baseline of `untorn bench log`: an engine's raw requests, without the log logic around them.

use super::format::{Blob, BlobOwner, Manifest};
use super::store::{LogStore, contended};
use crate::SharedConfig;
use bytes::Bytes;
use untorn_api::txn_log::LogError;
use untorn_core::record::LogPosition;

/// Writes raw bytes that are not valid entries. The log is unusable afterward.
pub struct Floor {
    store: Box<dyn LogStore>,
    manifest: Manifest,
    /// The number of plain writes so far, which gives each one a new name.
    parts: usize,
}

impl Floor {
    pub fn new(config: &SharedConfig) -> Result<Self, LogError> {
        Ok(Self { store: super::store(config)?, manifest: Manifest::empty(), parts: 0 })
    }

    /// Loads the current state, so that no timed request has to.
    pub async fn catch_up(&mut self) -> Result<(), LogError> {
        let (manifest, _) = self.store.load().await?;
        self.manifest = manifest.ok_or_else(contended)?;
        Ok(())
    }

    /// Sends the requests that a fenced append needs.
    pub async fn fenced_write(
        &mut self,
        position: LogPosition,
        bytes: Bytes,
    ) -> Result<(), LogError> {
        let is_stored = self.store.append(&self.manifest, position, bytes).await?;
        if is_stored { Ok(()) } else { Err(contended()) }
    }

    /// Performs one unconditional durable write, which the next trim removes.
    pub async fn plain_write(&mut self, bytes: Bytes) -> Result<(), LogError> {
        self.parts += 1;
        let blob = Blob { owner: BlobOwner::Entry(0), digest: 0, parts: self.parts };
        self.store.put_part(&blob.part_name(self.parts), bytes).await
    }
}
