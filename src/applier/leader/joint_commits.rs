//! Lets the replica tablets of this process decide joint commits in the transaction log.
//!
//! A *joint commit* is a two-phase commit on several PostgreSQL replica servers. The replica calls
//! `decide` once all servers have prepared. After a failure, `last` tells it whether a transaction
//! that is still prepared was decided.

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

/// Converts a leader's error to an unknown outcome. The decision may have been logged although no
/// reply arrived (rule "known outcome").
fn indeterminate(error: LeaderError) -> TabletError {
    TabletError::Indeterminate(format!("could not record a joint commit: {error}").into())
}
