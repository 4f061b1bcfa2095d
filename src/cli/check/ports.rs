//! Whether the addresses that a configuration listens on can be had.

use crate::cli::data_dir::Holder;
use crate::cli::run;
use crate::config::{Configuration, ConsoleConfig, Faults, LeaderConfig};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use tokio::net::TcpSocket;

/// What listens, by its key.
fn listeners(config: &Configuration) -> Vec<(&'static str, SocketAddr)> {
    match config {
        Configuration::Daemon(config) => {
            let mut all = vec![("admin.listen", config.admin.address), ("metrics.listen", config.metrics.address)];
            if let LeaderConfig::Here { listen: Some(listen), .. } = &config.leader {
                all.push(("leader.listen", listen.address));
            }
            all.extend(config.console.iter().flat_map(ConsoleConfig::addresses));
            all
        }
        Configuration::TabletServer(config) => {
            let metrics = config.metrics.iter().map(|listen| ("metrics.listen", listen.address));
            [("tablet.listen", config.listen.address)].into_iter().chain(metrics).collect()
        }
    }
}

/// Tries every address, without listening there. `holder` is who uses the data folder: what it listens on is no fault.
/// Answers whether it listens on one of them, and so has this configuration.
pub(super) fn look(config: &Configuration, holder: Option<&Holder>, faults: &mut Faults) -> bool {
    let all = listeners(config);
    let mut is_known = false;
    for (i, &(key, listen)) in all.iter().enumerate() {
        let is_same = |(_, other): &&(&str, SocketAddr)| *other == listen && other.port() != 0;
        if let Some((other, _)) = all[..i].iter().find(is_same) {
            faults.push(key, format!("{listen} is {other}'s address, too"), "give each a port of its own");
            continue;
        }
        match bind(listen) {
            Ok(()) => {}
            Err(error)
                if error.kind() == ErrorKind::AddrInUse
                    && holder.is_some_and(|holder| holder.listens(listen.port())) =>
            {
                is_known = true;
            }
            Err(error) => faults.push(key, run::cannot_listen(listen, &error), run::FREE_THE_PORT),
        }
    }
    is_known
}

/// As a listener does it, which two processes that only look may do at once.
fn bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
