//! Sessions on the servers: one per server ([`session`]), and the set of all ([`all_servers`]).
//!
//! [`take_over`] makes this process a server's owner, [`joint_commit`] commits on several servers
//! atomically, and [`advance`] records the position of each commit. [`positions`] serves
//! readers that wait for their own writes. [`citus`] has the additions for a Citus coordinator.

pub mod advance;
pub mod all_servers;
pub mod allowance;
pub mod assistants;
pub mod citus;
mod citus_locks;
pub mod joint_commit;
pub mod positions;
pub mod records;
pub mod session;
pub(crate) mod source_settings;
pub mod statement_cache;
pub mod take_over;
