//! A source's server: the ways to it (`session`, `wire`), what it says of itself (`inspect`, `managed`, `citus`), whether a
//! stream may go on there after a failover or an upgrade (`failover`, `upgrade`, `read_servers`, `consistency`), and its slot (`slot`, `holders`).

mod burst_socket;
pub mod citus;
pub mod consistency;
pub mod failover;
pub mod history;
pub mod holders;
pub mod inspect;
pub mod managed;
pub mod read_servers;
mod session;
pub mod slot;
pub mod upgrade;
pub mod wire;
