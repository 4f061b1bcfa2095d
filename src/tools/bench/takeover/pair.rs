//! Two daemons that share a transaction log and a replica. Each reaches the log through a
//! separate proxy.

use super::link::{Link, free_ports};
use crate::bench::daemon::{Daemon, config_file};
use crate::bench::server::{BenchServer, BenchSession};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::admin::scan::ScanAt;
use untorn_daemon::admin::status::{DaemonRole, Status};

pub(super) const NAMES: [&str; 2] = ["first", "second"];
/// Needed because a frozen daemon accepts connections but never responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Pair {
    admins: Vec<String>,
    /// Each daemon's proxies. Empty if the log's server is not on this machine, or is Kafka.
    pub(super) links: [Vec<Link>; 2],
    replica: Option<BenchSession>,
    _tablets: Option<Daemon>,
}

impl Pair {
    /// Sets up the replica, and writes the daemons' configurations.
    pub(super) async fn prepare(
        sources: &[BenchServer],
        postgres: Option<&BenchServer>,
        log: &str,
        dir: &Path,
    ) -> io::Result<Self> {
        let mut ports = free_ports();
        let mut address = || format!("127.0.0.1:{}", ports.next().unwrap_or_default());
        let write = |name: &str, text: String| {
            let text =
                format!("data_dir = {:?}\nmetrics.listen = '127.0.0.1:0'\n{text}", dir.join(name));
            std::fs::write(config_file(name, dir), text)
        };
        let tablets = address();
        write("tablets", format!("[tablet]\nlisten = '{tablets}'\nnames = ['r0', 'r1']"))?;
        let source = |(index, source): (usize, &BenchServer)| {
            format!(
                "[[source.servers]]\nname = 's{index}'\nurl = {:?}\npublication = 'untorn'\nslot \
                 = 'untorn'\n",
                source.url("postgres")
            )
        };
        let sources: String = sources.iter().enumerate().map(source).collect();
        let replica = ["r0", "r1"]
            .map(|name| format!("[[replica.tablets]]\nname = '{name}'\nurl = 'http://{tablets}'\n"))
            .concat();
        let (mut replica, mut session) = (format!("kind = 'grpc'\n{replica}"), None);
        if let Some(server) = postgres {
            server.connect("postgres").await?.run("CREATE DATABASE replica").await?;
            session = Some(server.connect("replica").await?);
            replica = format!(
                "kind = 'postgres'\nstaging = 'log'\nmissing_tables = 'create'\n\
                 [[replica.servers]]\nname = 'r'\nurl = {:?}\n",
                server.url("replica")
            );
        }
        let server =
            regex::Regex::new(r"(127\.0\.0\.1|localhost):[0-9]+").map_err(io::Error::other)?;
        // A Kafka broker advertises its own address, so clients would bypass the proxy.
        let servers = Vec::from_iter(server.find_iter(log).filter(|_| !log.contains("kafka://")));
        let mut pair = Self {
            admins: Vec::new(),
            links: Default::default(),
            replica: session,
            _tablets: postgres
                .is_none()
                .then(|| Daemon::start_as("tablet", "tablets", dir))
                .transpose()?,
        };
        for (index, name) in NAMES.into_iter().enumerate() {
            let (admin, mut log) = (address(), log.to_owned());
            for server in servers.iter().rev() {
                let link = Link::to(server.as_str().to_owned()).await?;
                log.replace_range(server.range(), &link.address.to_string());
                pair.links[index].push(link);
            }
            write(
                name,
                format!(
                    "admin.listen = '{admin}'\n[source]\nkind = 'postgres'\n{sources}[replica]\n\
                     {replica}{log}"
                ),
            )?;
            pair.admins.push(format!("http://{admin}"));
        }
        Ok(pair)
    }

    pub(super) async fn status(&self, daemon: usize) -> Option<Status> {
        let request =
            async { AdminClient::connect(self.admins[daemon].as_str()).await?.status().await };
        timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()
    }

    /// Returns the leader's index, once it is ready and the other daemon could take over.
    pub(super) async fn leader(&self) -> Option<usize> {
        let both = [self.status(0).await?, self.status(1).await?];
        let leader =
            both.iter().position(|status| status.role == DaemonRole::Leader && status.ready)?;
        let roster = both[1 - leader]
            .leadership
            .as_ref()
            .filter(|_| both[1 - leader].role == DaemonRole::Standby)?;
        (roster.other_leads() && roster.own_obstacle().is_none()).then_some(leader)
    }

    /// The sum of a table's second column, if this daemon serves it.
    pub(super) async fn sum(&self, daemon: usize, table: &str) -> Option<i64> {
        if let Some(replica) = &self.replica {
            return replica
                .run(&format!("SELECT sum(value) FROM {table} AS t (id, value)"))
                .await
                .ok()??
                .parse()
                .ok();
        }
        let scanned = async {
            let mut rows = AdminClient::connect(self.admins[daemon].as_str())
                .await
                .ok()?
                .scan(table, ScanAt::Safe)
                .await
                .ok()?;
            let mut sum = 0;
            while let Some(page) = rows.next().await.ok()? {
                for row in page {
                    sum += std::str::from_utf8(row.cells.get(1)?.as_ref()?)
                        .ok()?
                        .parse::<i64>()
                        .ok()?;
                }
            }
            Some(sum)
        };
        timeout(RESPONSE_TIMEOUT, scanned).await.ok()?
    }
}
