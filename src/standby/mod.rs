//! Several daemons on one shared log: one leads, the others stand by.
//!
//! # Safety does not depend on this module
//!
//! Opening the log raises its epoch, and the log and the tablets refuse lower ones (rule "fencing"). This module decides only *when* a
//! daemon opens the log. A wrong decision costs a pause. No daemon compares its clock with another's.
//!
//! # Who leads
//!
//! Every daemon makes **rounds**, several a second: it stores its heartbeat beside the log, then looks at the log's owner and at
//! everybody's heartbeats. Rounds have a thread and a connection of their own, so a long snapshot delays none.
//!
//! 1. A daemon is **silent** once its heartbeat has not changed for [`TAKE_OVER_AFTER`]. Only time between two answered rounds of
//!    the observer counts, and little of a long gap. So neither an outage of the log nor one's own pause looks like a death.
//! 2. The log is **vacant** if nobody owns it, or its owner is silent, or says that it has resigned.
//! 3. A standby is **eligible** if it reads the log, and misses no more source servers than the owner last did. The second
//!    condition ends [`FORGET_AFTER`] after the owner's last heartbeat, because a server may have died with the owner. It does
//!    not bind the owner's own restart.
//! 4. The **successor** is the first eligible standby: the oldest program, so that all can read what it writes; then the one
//!    that misses fewest servers; then one that has not just resigned; then by name.
//! 5. The successor takes a vacant log, if its epoch is still the one that it saw. Of two who believe to be first, one gets it.
//! 6. A leader **resigns** when it sees another owner, when the log has not answered for [`LOG_LOST_AFTER`], or when its
//!    successor has reached more servers for [`HAND_OVER_AFTER`]. It drops its applier, and so its slots, and stands by.
//!
//! # Files
//!
//! | what | file |
//! |---|---|
//! | these rules, without clock or I/O | `election` |
//! | what a daemon tells the others, and people | `heartbeat`, `roster` |
//! | rounds, and which source servers answer | `rounds` |
//! | a standby's fold of the log, and whether log and tablets belong together | `follower`, `mismatch` |
//! | the loop: watch, lead, resign | `candidate` |
//!
//! [`TAKE_OVER_AFTER`]: crate::limits::TAKE_OVER_AFTER
//! [`FORGET_AFTER`]: crate::limits::FORGET_AFTER
//! [`LOG_LOST_AFTER`]: crate::limits::LOG_LOST_AFTER
//! [`HAND_OVER_AFTER`]: crate::limits::HAND_OVER_AFTER

mod candidate;
mod election;
mod follower;
mod heartbeat;
mod mismatch;
mod roster;
mod rounds;

pub use candidate::{Candidacy, Candidate, CandidateView};
#[cfg(feature = "surfaces")]
pub(crate) use follower::{FollowError, Follower};
pub use heartbeat::Profile;
#[cfg(feature = "surfaces")]
pub(crate) use mismatch::Mismatch;
pub use roster::{Member, Roster};
#[cfg(feature = "surfaces")]
pub(crate) use rounds::living_daemons;
