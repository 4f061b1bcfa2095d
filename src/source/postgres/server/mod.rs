//! A source server: connections to it (`session`, `stream_session`, `wire`, `last_response`), its
//! properties (`inspect`, `managed`, `citus`, `standbys`), whether a stream may continue after a
//! failover or an upgrade (`failover`, `upgrade`, `tracker`, `consistency`), and its slot (`slot`,
//! `slot_sessions`).

mod burst_socket;
pub mod catalog_session;
pub mod citus;
pub mod consistency;
pub mod failover;
pub mod history;
pub mod inspect;
pub mod managed;
pub mod session;
pub mod slot;
pub mod slot_sessions;
pub(crate) mod standbys;
pub mod stream_session;
pub mod tracker;
pub mod upgrade;
pub mod wire;
