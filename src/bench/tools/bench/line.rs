//! Simulates network latency between a server and its clients, for the `--distance` options.

use super::server::BenchServer;
use std::io;
use std::time::Duration;
use untorn_harness::proxy::{Fault, Proxy};

/// A network path to a server with a given round-trip time. Dropping it closes its connections.
pub struct Line {
    server_port: u16,
    /// There is no proxy if the round-trip time is zero, because a proxy itself adds latency.
    proxy: Option<Proxy>,
}

impl Line {
    pub async fn to(server: &BenchServer, round_trip: Duration) -> io::Result<Self> {
        let mut line = Self { server_port: server.port, proxy: None };
        if !round_trip.is_zero() {
            let proxy = Proxy::to(format!("127.0.0.1:{}", server.port)).await?;
            proxy.set_fault(Fault::Delay(round_trip / 2));
            line.proxy = Some(proxy);
        }
        Ok(line)
    }

    pub(super) fn port(&self) -> u16 {
        self.proxy.as_ref().map_or(self.server_port, |proxy| proxy.address.port())
    }

    /// Makes a configuration reach the server through this line.
    pub fn redirect(&self, configuration: &str) -> io::Result<String> {
        let direct = format!("127.0.0.1:{}/", self.server_port);
        if !configuration.contains(&direct) {
            return Err(io::Error::other(format!("the configuration does not name {direct}")));
        }
        Ok(configuration.replace(&direct, &format!("127.0.0.1:{}/", self.port())))
    }
}
