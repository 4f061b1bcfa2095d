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
/// How long untorn waits for a lock if other sessions would queue behind its request.
pub const BRIEF_LOCK_TIMEOUT_MS: u64 = 100;
/// How long untorn requests a lock that blocks only VACUUM and DDL. The server cancels an
/// autovacuum that is in the way after `deadlock_timeout`, which is one second by default.
pub const AUTOVACUUM_LOCK_TIMEOUT: &str = "1500ms";
/// How long a catalog read runs before its locks are guarded. Most end sooner, and so need no
/// second session.
pub const UNGUARDED_READ: Duration = Duration::from_millis(200);
/// How long a user's statement may be blocked by a catalog read before the read is terminated.
/// Without this delay, frequent DDL would keep the read from ever finishing.
pub const CATALOG_READ_GRACE: Duration = Duration::from_millis(400);

/// How long a session waits for a silent server before it looks for its own backend, and between two
/// such checks. Each check takes a login, so this exceeds nearly every statement.
pub const BACKEND_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How many checks in a row must find that a backend waits for the session that waits for it.
pub const BACKEND_CHECKS_UNTIL_LOST: u32 = 3;

/// How often a server checks during a statement whether its client is gone. A user's statement, or a
/// migration, may be waiting for the locks of an abandoned one.
pub const CONNECTION_CHECK_INTERVAL: &str = "100ms";
/// How long untorn tries to cancel an abandoned statement. The next attempt and the program's exit
/// wait for that, so a silent server delays them by this much.
pub const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a canceled session may take to end before the request is repeated. Each request costs
/// the server a process.
pub const CANCEL_REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// How long a server's state may be in doubt before a login is made only to find it out.
pub const PROBE_AFTER: Duration = Duration::from_secs(1);
/// The pause after a failed login. It doubles up to the maximum.
pub const LOGIN_PAUSE_FIRST: Duration = Duration::from_millis(250);
pub const LOGIN_PAUSE_MAX: Duration = Duration::from_secs(4);
/// The pause between logins at a server that has repeatedly had no free connection, or is starting.
pub const LOGIN_PAUSE_BUSY: Duration = Duration::from_secs(1);
/// How long a server counts as full or read-only after a write has failed. This exceeds the longest
/// pause before such a write is repeated.
pub const WRITE_FAULT_EXPIRES: Duration = Duration::from_secs(7);

/// How long an unused session is kept for the next request of a series.
pub const IDLE_SESSION: Duration = Duration::from_secs(3);

/// The upper bound of a timeout that grows with each failed attempt, so that a reported cause is
/// never older than this.
pub const GROWING_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
