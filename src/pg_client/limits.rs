//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// How long sent data may stay unacknowledged by the peer's kernel before the connection counts as
/// dead.
pub const CONNECTION_DEAD_AFTER: Duration = Duration::from_secs(60);
/// How long a host may stay silent before the URL's next host is tried as well: longer than a
/// login across a continent.
pub const NEXT_HOST_AFTER: Duration = Duration::from_secs(1);
/// How long a session waits for a silent server before it looks for a promoted one, and between two
/// such searches. Each search takes a login.
pub const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
