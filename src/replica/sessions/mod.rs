//! Sessions on the servers: one per server ([`session`]), and the set of all ([`all_servers`]).
//!
//! [`take_over`] makes this process a server's owner, [`joint_commit`] commits on several servers
//! atomically, and [`method_trial`] tracks the best way to write each table. [`positions`] serves
//! readers that wait for their own writes. [`citus`] has the additions for a Citus coordinator.

pub mod all_servers;
pub mod citus;
pub mod joint_commit;
pub mod method_trial;
pub mod positions;
pub mod session;
pub mod take_over;
