//! The log's word on releases, for replica tablets of this process.

use super::contract::LeaderError;
use super::handle::{LeaderCommand, LeaderHandle};
use crate::coordinator::ReleaseId;
use crate::record::{LogPosition, ReplicaTabletId};
use crate::tablet::{Releases, TabletError};
use async_trait::async_trait;

#[async_trait]
impl Releases for LeaderHandle {
    async fn last(&self, tablet: ReplicaTabletId) -> Result<Option<ReleaseId>, TabletError> {
        self.ask(|reply| LeaderCommand::LastRelease { tablet, reply }).await.map_err(unknown)
    }

    async fn decide(
        &self,
        tablet: ReplicaTabletId,
        release: ReleaseId,
        through: LogPosition,
    ) -> Result<(), TabletError> {
        self.ask(|reply| LeaderCommand::Prepared { tablet, release, through, reply }).await.map_err(unknown)
    }
}

/// Whether it was decided is known once the log is read again.
fn unknown(error: LeaderError) -> TabletError {
    TabletError::Indeterminate(format!("the decision on a release: {error}").into())
}
