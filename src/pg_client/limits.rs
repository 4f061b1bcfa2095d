//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// How long sent data may stay unacknowledged by the peer's kernel before the connection counts as
/// dead.
pub const CONNECTION_DEAD_AFTER: Duration = Duration::from_secs(60);
