//! What a tablet knows, each part with a type of its own. None knows the tablet as a whole: it borrows the other parts that it needs.
//!
//! | what | files |
//! |---|---|
//! | who may write, and up to where each stream is stored | `fencing` |
//! | undecided branches, their records, and who wrote the same keys | `branch`, `branches`, `runs`, `chunks`, `conflicts` |
//! | tables, and which streams write to them | `schemas`, `writers` |
//! | copies on their way | `copies`, `load`, `abandoned_copies` |
//! | earlier rows, cells that are filled from them, rows without a key | `lookup`, `fill`, `removals` |
//! | reads; old versions that nobody sees any more | `shared`, `read`, `read_history`; `collect` |
//! | the same for tables of one's own | `local_read`; `local_collect` |
//! | what readers find in memory | `page_cache`, `watched`; `row_cache` |
//! | what the tablet applied, for a next replica | `wal`, `wal_readers`, `histories` |
//! | what is written atomically; keys | `step`; `keyspace` |

pub(super) mod abandoned_copies;
pub(super) mod branch;
pub(super) mod branches;
pub(super) mod chunks;
pub(super) mod collect;
pub(super) mod conflicts;
pub(super) mod copies;
pub(super) mod fencing;
pub(super) mod fill;
pub(super) mod histories;
pub(super) mod keyspace;
pub(super) mod load;
pub(super) mod local_collect;
pub(super) mod local_read;
pub(super) mod lookup;
pub(super) mod page_cache;
pub(super) mod read;
pub(super) mod read_history;
pub(super) mod removals;
pub(super) mod row_cache;
pub(super) mod runs;
pub(super) mod schemas;
pub(super) mod shared;
pub(super) mod step;
pub(super) mod wal;
pub(super) mod wal_readers;
pub(super) mod watched;
pub(super) mod writers;
