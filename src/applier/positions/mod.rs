//! Read-your-writes: readers wait until a source server's WAL is visible on the replica up to a
//! position. They ask either the daemon (`wait`) or a PostgreSQL replica, to which the daemon
//! writes the positions (`publish`). The status relies on the same wait (`prove`).

mod prove;
mod publish;
mod wait;

pub(super) use prove::prove_visible;
pub(super) use publish::publish;
pub use wait::WaitError;

use super::leader::LeaderHandle;
use crate::limits::{POSITIONS_PAUSE_PER_UNDECIDED, POSITIONS_POLL_INTERVAL};
use std::time::Duration;
use untorn_api::leader::LeaderError;
use untorn_core::coordinator::{ReadPoint, SourcePositions};

/// How far each source server's WAL is visible at a read point.
#[derive(Clone)]
struct PositionsAt {
    point: ReadPoint,
    positions: SourcePositions,
}

/// Returns the leader's source positions, and how long to wait before polling again.
///
/// The positions are `None` while the leader has no read point for them.
async fn poll_positions(
    leader: &LeaderHandle,
) -> Result<(Option<PositionsAt>, Duration), LeaderError> {
    let query = leader.query(|coordinator, _| {
        (coordinator.source_positions(), coordinator.state().commits.undecided.len())
    });
    let (positions, undecided) = query.await?;
    let positions = positions.map(|(point, positions)| PositionsAt { point, positions });

    // A poll makes the leader visit every undecided commit, so polls get rarer as those pile up.
    let undecided = u32::try_from(undecided).unwrap_or(u32::MAX);
    let pause = POSITIONS_POLL_INTERVAL + POSITIONS_PAUSE_PER_UNDECIDED * undecided;
    Ok((positions, pause))
}
