//! The components of a tablet's state, each with its own type. None has access to the whole tablet:
//! each borrows the components that it needs.
//!
//! | what | files |
//! |---|---|
//! | who may write, and how far each stream is stored | `fencing` |
//! | undecided branches and their conflicts | `branch`, `branches`, `conflicts` |
//! | their records | `runs`, `chunks` |
//! | table schemas, and which streams write to each table | `schemas`, `writers` |
//! | keys under which several streams have a row | `duplicates` |
//! | copies in progress | `copies`, `load`, `abandoned_copies` |
//! | looking up earlier rows, filling cells from them | `lookup`, `fill` |
//! | rows without a key | `removals` |
//! | reads; garbage collection | `shared`, `read`, `read_history`; `gc` |
//! | the same for local tables | `local_read`; `local_gc` |
//! | read caches | `page_cache`, `watched`; `row_cache` |
//! | the change stream for downstream replicas | `wal`, `wal_readers`, `histories` |
//! | atomic write steps; key helpers | `step`; `keyspace` |

pub(super) mod abandoned_copies;
pub(super) mod alterations;
pub(super) mod branch;
pub(super) mod branches;
pub(super) mod chunks;
pub(super) mod conflicts;
pub(super) mod copies;
pub(super) mod duplicates;
pub(super) mod fencing;
pub(super) mod fill;
pub(super) mod gc;
pub(super) mod histories;
pub(super) mod keyspace;
pub(super) mod load;
pub(super) mod local_gc;
pub(super) mod local_read;
pub(super) mod lookup;
pub(super) mod page_cache;
pub mod placeholder;
pub(super) mod read;
pub(super) mod read_history;
pub(super) mod removals;
pub(super) mod row_cache;
pub(super) mod runs;
pub(super) mod schemas;
pub(super) mod shared;
pub(super) mod step;
pub(super) mod volatile;
pub(super) mod wal;
pub(super) mod wal_readers;
pub(super) mod watched;
pub(super) mod writers;
