//! Snapshots: the serialized state, which replaces the log up to its position.

use super::State;
use crate::planted::{Bug, planted};
use crate::record::LogPosition;
use crate::record::codec::{self, CodecError};

/// The version byte of snapshots.
pub const SNAPSHOT_VERSION: u8 = 11;

/// The version of snapshots without [`super::Incidents`].
const LOCAL_VERSION: u8 = 10;

/// The version of snapshots without local tables, and without a CDC service's later column
/// versions.
const REPLICATED_VERSION: u8 = 9;

/// The version of snapshots without markers or any state from a [`crate::coordinator::CdcItem`].
/// Older builds can read these too.
const PLAIN_VERSION: u8 = 8;

impl State {
    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are corrupt, newer than this build, or older than it supports.
    pub(crate) fn restore(position: LogPosition, bytes: &[u8]) -> Result<Self, CodecError> {
        let (older, incidents) = match bytes.first() {
            Some(..=PLAIN_VERSION) => {
                let plain = (codec::decode(PLAIN_VERSION, bytes)?, Default::default());
                ((plain, Default::default()), Default::default())
            }
            Some(&REPLICATED_VERSION) => (
                (codec::decode(REPLICATED_VERSION, bytes)?, Default::default()),
                Default::default(),
            ),
            Some(&LOCAL_VERSION) => (codec::decode(LOCAL_VERSION, bytes)?, Default::default()),
            _ => codec::decode(SNAPSHOT_VERSION, bytes)?,
        };
        let ((core, (generation, adopted, disputes, markers)), (local, source_versions)) = older;
        let (mut state, joint_commits, absences, open_names, scopes, returned): (
            Self,
            _,
            _,
            _,
            _,
            _,
        ) = core;
        state = Self {
            joint_commits,
            absences,
            open_names,
            scopes,
            generation,
            adopted,
            disputes,
            markers,
            local,
            ..state
        };
        state.incidents = incidents;
        (state.tables.reverted, state.tables.source_versions) = (returned, source_versions);
        if planted(Bug::SnapshotWithoutUndecided) {
            state.streams.iter_mut().for_each(|stream| stream.cut_queue.clear());
            state.undecided.clear();
        }
        if planted(Bug::SnapshotWithoutUnproved) {
            state.discovery.unproved.clear();
        }
        if state.position != position {
            let found = state.position;
            return Err(CodecError::Damaged(format!(
                "the snapshot at {position} holds the state at {found}"
            )));
        }
        Ok(state)
    }

    pub(crate) fn snapshot(&self) -> Result<Vec<u8>, CodecError> {
        let core = (
            self,
            &self.joint_commits,
            &self.absences,
            &self.open_names,
            &self.scopes,
            &self.tables.reverted,
        );
        let more = (&self.generation, &self.adopted, &self.disputes, &self.markers);
        let new = Self::default();
        let newest = (&self.local, &self.tables.source_versions);
        if self.incidents != new.incidents {
            codec::encode(SNAPSHOT_VERSION, &(((core, more), newest), &self.incidents))
        } else if newest != (&new.local, &new.tables.source_versions) {
            codec::encode(LOCAL_VERSION, &((core, more), newest))
        } else if more == (&new.generation, &new.adopted, &new.disputes, &new.markers) {
            codec::encode(PLAIN_VERSION, &core)
        } else {
            codec::encode(REPLICATED_VERSION, &(core, more))
        }
    }
}
