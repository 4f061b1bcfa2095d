//! Lets the replica tablets of this process decide joint commits in the transaction log.

use super::handle::{LeaderCommand, LeaderHandle};
use async_trait::async_trait;
use untorn_api::leader::LeaderError;
use untorn_api::tablet::{JointCommitLog, TabletError};
use untorn_core::coordinator::JointCommitId;
use untorn_core::record::{LogPosition, ReplicaTabletId};

#[async_trait]
impl JointCommitLog for LeaderHandle {
    async fn last(&self, tablet: ReplicaTabletId) -> Result<Option<JointCommitId>, TabletError> {
        self.request(|reply| LeaderCommand::LastJointCommit { tablet, reply })
            .await
            .map_err(indeterminate)
    }

    async fn decide(
        &self,
        tablet: ReplicaTabletId,
        joint_commit: JointCommitId,
        through: LogPosition,
    ) -> Result<(), TabletError> {
        self.request(|reply| LeaderCommand::Prepared { tablet, joint_commit, through, reply })
            .await
            .map_err(indeterminate)
    }
}

/// Whether the joint commit was decided is known only after the transaction log is read again.
fn indeterminate(error: LeaderError) -> TabletError {
    TabletError::Indeterminate(format!("could not record a joint commit: {error}").into())
}
