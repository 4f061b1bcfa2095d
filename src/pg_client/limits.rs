//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// How long sent data may stay unacknowledged by the peer's kernel before the connection counts as
/// dead.
pub const CONNECTION_DEAD_AFTER: Duration = Duration::from_secs(60);
/// How long a host may stay silent before the URL's next host is tried as well: longer than a
/// login across a continent.
pub const NEXT_HOST_AFTER: Duration = Duration::from_secs(1);
