//! The limits of this crate, with their units and reasons.

use untorn_api::limits::APPLY_BATCH_DECISIONS;

/// Maximum transactions that are grouped into one transaction on a PostgreSQL replica (more if one
/// log entry decides more): all that it is sent at once.
pub const REPLICA_GROUP_DECISIONS: usize = 2 * APPLY_BATCH_DECISIONS;
/// Target number of rows changed by one transaction on a PostgreSQL replica, estimated from the
/// previous ones. It is a tenth of a second of work, so that readers do not lag much, and few
/// enough that most updates find space on their own page.
pub const REPLICA_GROUP_ROWS: usize = 1 << 13;
/// Bytes of writes that are prepared for a PostgreSQL replica at once. Two such runs are in memory,
/// each in staged form, as text and as the server's values, plus two more while a large transaction
/// is written before its end.
pub const REPLICA_RUN_BYTES: usize = 4 << 20;
