//! A deployment of one leader, two pullers, four source tablets and three replica tablets, each in
//! its own process.

use super::process::{Process, free_port};
use super::upstream::{self, Upstream};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use untorn_api::access::Address;
use untorn_core::record::HybridTime;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::status::{Status, StreamHealth};

/// The timeout of every wait. It only bounds the test and is not a property under test.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The processes' ports on 127.0.0.1.
pub struct Addresses {
    pub sources: Vec<u16>,
    pub replicas: Vec<u16>,
    pub leader: u16,
    pub admin: u16,
    /// The admin port of the second replica, whose sources are the first replica's tablets.
    pub chained_admin: u16,
}

impl Addresses {
    pub fn new() -> Self {
        let ports = |count: usize| (0..count).map(|_| free_port()).collect();
        Self {
            sources: ports(upstream::TABLETS),
            replicas: ports(3),
            leader: free_port(),
            admin: free_port(),
            chained_admin: free_port(),
        }
    }

    /// Returns new addresses for another leader over the same tablets.
    pub fn other_leader(&self) -> Self {
        Self { sources: self.sources.clone(), replicas: self.replicas.clone(), ..Self::new() }
    }

    /// Returns the configuration of a daemon that polls the streams `polls`. `leadership` has its
    /// `[leader]` and `[log]` sections.
    pub fn daemon(&self, polls: &[usize], leadership: &str, admin: u16) -> String {
        let poll: Vec<_> = polls.iter().map(|stream| format!("shard-{stream}")).collect();
        let mut config = format!(
            "{leadership}\n[admin]\nlisten = \"127.0.0.1:{admin}\"\n[metrics]\nlisten = \
             \"127.0.0.1:{}\"\n[source]\nkind = \"cdc\"\npoll = {poll:?}\n",
            free_port()
        );
        for (index, port) in self.sources.iter().enumerate() {
            // A tablet's WAL is named after the tablet's ID in the source's transaction log.
            let tablet = format!(
                "name = \"shard-{index}\"\nurl = \"http://127.0.0.1:{port}\"\ntablet = \
                 \"r{index}\""
            );
            writeln!(config, "[[source.tablets]]\n{tablet}").unwrap();
        }
        config.push_str("[replica]\nkind = \"grpc\"\n");
        for (index, port) in self.replicas.iter().enumerate() {
            let tablet = format!("name = \"replica-{index}\"\nurl = \"http://127.0.0.1:{port}\"");
            writeln!(config, "[[replica.tablets]]\n{tablet}").unwrap();
        }
        config
    }

    /// Returns the configuration of a leader whose transaction log is this SQLite file.
    pub fn leading(&self, log: &std::path::Path) -> String {
        let leadership = format!(
            "[leader]\nlisten = \"127.0.0.1:{}\"\n[log]\nkind = \"sqlite\"\npath = {log:?}",
            self.leader
        );
        self.daemon(&[], &leadership, self.admin)
    }

    /// The configuration of a puller.
    pub fn polling(&self, polls: &[usize]) -> String {
        let leadership = format!("[leader]\nurl = \"http://127.0.0.1:{}\"", self.leader);
        self.daemon(polls, &leadership, free_port())
    }

    /// Returns the configuration of a single-process second replica that replicates the first.
    pub fn chained(&self) -> String {
        let mut config = format!(
            "[admin]\nlisten = \"127.0.0.1:{}\"\n[metrics]\nlisten = \"127.0.0.1:{}\"\n[source]\n\
             kind = \"cdc\"\n[replica]\ntablet_count = 2\n",
            self.chained_admin,
            free_port()
        );
        for (index, port) in self.replicas.iter().enumerate() {
            let tablet = format!(
                "name = \"part-{index}\"\nurl = \"http://127.0.0.1:{port}\"\ntablet = \"r{index}\""
            );
            writeln!(config, "[[source.tablets]]\n{tablet}").unwrap();
        }
        config
    }

    pub fn admin_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.admin)
    }

    pub fn chained_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.chained_admin)
    }
}

/// The running deployment. `processes` has the leader first, then the pullers, the source tablets
/// and the replica tablets.
pub struct Deployment {
    pub home: TempDir,
    pub at: Addresses,
    pub processes: Vec<Process>,
    pub upstream: Upstream,
}

impl Deployment {
    pub fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let at = Addresses::new();
        let tablet = |name: String, port: u16| {
            let config = format!("[tablet]\nlisten = \"127.0.0.1:{port}\"\nnames = [{name:?}]\n");
            Process::new(home.path(), &name, "tablet", &config)
        };
        let log = home.path().join("log.sqlite");
        let mut processes = vec![
            Process::new(home.path(), "leader", "run", &at.leading(&log)),
            Process::new(home.path(), "puller-0", "run", &at.polling(&[0, 1])),
            Process::new(home.path(), "puller-1", "run", &at.polling(&[2, 3])),
        ];
        processes.extend(
            at.sources
                .iter()
                .enumerate()
                .map(|(number, port)| tablet(upstream::name(number), *port)),
        );
        processes.extend(
            at.replicas
                .iter()
                .enumerate()
                .map(|(number, port)| tablet(format!("replica-{number}"), *port)),
        );
        let source = |port: &u16| Address::from(&format!("http://127.0.0.1:{port}"));
        let addresses = at.sources.iter().map(source).collect();
        Self { upstream: Upstream::start(addresses), home, at, processes }
    }

    /// Adds a second replica, whose source is the first one.
    pub fn chain(&mut self) {
        self.processes.push(Process::new(self.home.path(), "chained", "run", &self.at.chained()));
    }

    /// Returns the last lines of every process's output.
    pub fn log_tails(&self) -> String {
        self.processes.iter().map(Process::log_tail).collect()
    }

    /// Waits until a daemon's status satisfies `predicate`.
    pub async fn status(
        &self,
        url: &str,
        what: &str,
        predicate: impl Fn(&Status) -> bool,
    ) -> Status {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = match AdminClient::connect(url).await {
                Ok(mut client) => client.status().await,
                Err(error) => Err(error),
            };
            if let Ok(status) = &status
                && predicate(status)
            {
                return status.clone();
            }
            if Instant::now() > deadline {
                let status =
                    status.map_or_else(|error| error.to_string(), |status| status.to_string());
                panic!(
                    "timed out after {TIMEOUT:?} waiting for: {what}\n{status}\n{}",
                    self.log_tails()
                );
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until a replica's safe time has reached the source's last commit.
    pub async fn caught_up(&self, url: &str) {
        let end = self.upstream.history.end();
        self.status(url, "the replica catches up", |status| {
            status.safe_time.is_some_and(|safe| safe >= end)
        })
        .await;
    }

    /// Waits until every stream of a daemon runs.
    pub async fn all_run(&self, url: &str) {
        let all = |status: &Status| {
            !status.streams.is_empty()
                && status.streams.iter().all(|stream| stream.state == StreamHealth::Running)
        };
        self.status(url, "every stream runs", all).await;
    }

    /// Returns every row version that the replica tablets store.
    pub async fn replicated(&self) -> BTreeMap<(usize, HybridTime), i64> {
        use untorn_api::tablet::{ReadPoint, TabletLeader};
        use untorn_core::record::{LogPosition, TableId};
        use untorn_store::grpc::GrpcTablet;
        let mut versions = BTreeMap::new();
        for (index, port) in self.at.replicas.iter().enumerate() {
            let tablet =
                GrpcTablet::new(&format!("http://127.0.0.1:{port}"), &format!("replica-{index}"))
                    .unwrap();
            let position: LogPosition = tablet.sync().await.unwrap().received;
            let at = ReadPoint { position, time: HybridTime::MAX };
            // Table 0 is the first table that the transaction log registered.
            for (account, time, balance) in upstream::history_of(&tablet, TableId(0), at).await {
                assert_eq!(
                    versions.insert((account, time), balance),
                    None,
                    "a version appears twice"
                );
            }
        }
        versions
    }
}
