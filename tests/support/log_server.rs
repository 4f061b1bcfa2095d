//! The servers that store a shared transaction log. Kafka is librdkafka's mock cluster, unless
//! `UNTORN_TEST_KAFKA` names a broker as `host:port`. S3 is MinIO where micromamba can install it,
//! and otherwise the mock server moto.

use super::cache::cached;
use super::daemon::WAIT_TIMEOUT;
use super::postgres::Postgres;
use super::process::free_port;
use super::python::python;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use untorn_daemon::config::{Configuration, LeaderConfig, Vars};
use untorn_txn_log::{EngineConfig, engine};

const PASSWORD: &str = "only-for-this-test";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogKind {
    Postgres,
    Etcd,
    S3,
    Directory,
    Kafka,
}

/// A server for one kind of transaction log. It is killed on drop.
pub struct LogServer {
    pub kind: LogKind,
    pub address: String,
    pub dir: TempDir,
    pub postgres: Option<Postgres>,
    /// The command that starts etcd or MinIO, kept for restarts. `None` for other servers.
    command: Option<Command>,
    process: Option<Child>,
}

/// Parses a `[log]` section into its engine configuration.
pub fn log_config(section: &str) -> EngineConfig {
    let config =
        Configuration::parse(&format!("data_dir = 'unused'\n{section}"), &Vars::new()).unwrap();
    let LeaderConfig::InProcess { log, .. } = config.daemon().unwrap().leader else {
        unreachable!()
    };
    log
}

impl LogServer {
    pub async fn start(kind: LogKind) -> Self {
        Self::start_with(kind, &[]).await
    }

    /// Starts `tests/kafka/broker.py`, which [`Self::ask_mock`] configures.
    pub fn start_broker() -> Self {
        let kind = LogKind::Kafka;
        let address = String::new();
        let dir = tempfile::tempdir().unwrap();
        let mut server = Self { kind, address, dir, postgres: None, command: None, process: None };
        server.start_mock(&python("kafka").join("python"), "tests/kafka/broker.py");
        server
    }

    /// Starts a server. `arguments` are additional arguments for etcd.
    pub async fn start_with(kind: LogKind, arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        std::fs::write(dir.path().join("password"), PASSWORD).unwrap();
        let data = dir.path().join("data");
        let mut server = Self { kind, address, dir, postgres: None, command: None, process: None };
        match kind {
            LogKind::Postgres => {
                server.address =
                    format!("127.0.0.1:{}", server.postgres.insert(Postgres::start().await).port())
            }
            LogKind::Etcd => server.command = Some(etcd(&server.address, &data, arguments)),
            LogKind::S3 => match installed_minio() {
                Some(program) => server.command = Some(minio(&program, &server.address, &data)),
                None => server.start_mock(&python("s3").join("python"), "tests/s3/mock_server.py"),
            },
            LogKind::Directory => {}
            LogKind::Kafka => match std::env::var("UNTORN_TEST_KAFKA") {
                Ok(address) => server.address = address,
                Err(_) => server.start_mock(Path::new("python3"), "tests/kafka/mock_cluster.py"),
            },
        }
        server.spawn().await;
        server
    }

    /// Runs a script that prints its server's address, and then answers requests line by line.
    fn start_mock(&mut self, python: &Path, script: &str) {
        let mut command = Command::new(python);
        command.arg(crate::repository().join(script));
        self.process = Some(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        self.address = self.read_mock_line();
    }

    fn read_mock_line(&mut self) -> String {
        let line =
            BufReader::new(self.process.as_mut().unwrap().stdout.as_mut().unwrap()).lines().next();
        line.expect("the mock server exited; for Kafka, run: apt-get install librdkafka1").unwrap()
    }

    pub fn is_mock(&self) -> bool {
        self.command.is_none() && self.process.is_some()
    }

    /// Returns the number of S3 objects in a directory of the bucket.
    pub fn count_objects(&mut self, directory: &str) -> usize {
        if !self.is_mock() {
            let path = self.dir.path().join("data/logs").join(directory);
            return std::fs::read_dir(path).map_or(0, Iterator::count);
        }
        self.ask_mock(directory).parse().unwrap()
    }

    /// Sends a line to the mock server's script, and returns the line that it answers.
    pub fn ask_mock(&mut self, request: &str) -> String {
        writeln!(self.process.as_ref().unwrap().stdin.as_ref().unwrap(), "{request}").unwrap();
        self.read_mock_line()
    }

    /// Runs `command`, if there is one, and waits until the server answers.
    async fn spawn(&mut self) {
        let Some(command) = &mut self.command else { return };
        let spawned = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.process = Some(spawned.expect("this test needs etcd: apt-get install etcd-server"));
        let started_at = Instant::now();
        while let Err(error) = engine(log_config(&self.section("none"))).unwrap().inspect().await {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Kills the server and restarts it on the same data. Does nothing for a directory, which has
    /// no server, or a mock server, which has no durable data.
    pub async fn restart(&mut self) {
        if let Some(postgres) = &mut self.postgres {
            postgres.kill();
            postgres.start_server().await;
        } else if self.command.is_some() {
            self.kill();
            self.spawn().await;
        }
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().and_then(|()| process.wait()).ok();
        }
    }

    /// Returns the `[log]` section for the log `name` on this server.
    pub fn section(&self, name: &str) -> String {
        let address = &self.address;
        let dir = self.dir.path().display();
        let location = match self.kind {
            LogKind::Postgres => format!(
                "'postgres'\nurl = 'postgres://postgres@{address}/postgres?sslmode=disable'"
            ),
            LogKind::Etcd => format!("'etcd'\nurl = 'http://{address}'"),
            LogKind::S3 => format!(
                "'object-store'\nurl = 's3://logs'\nendpoint = 'http://{address}'\nuser = \
                 'untorn'\npassword_file = '{dir}/password'"
            ),
            LogKind::Directory => format!("'object-store'\nurl = 'file://{dir}/data'"),
            LogKind::Kafka => format!("'kafka'\nurl = 'kafka://{address}'"),
        };
        format!("[log]\nname = '{name}'\nkind = {location}\n")
    }

    /// Returns the `[log]` section for a new, empty log.
    pub async fn fresh(&mut self) -> String {
        let name = format!("log{}", rand::random::<u32>());
        if self.kind == LogKind::Kafka {
            self.create_topic(&name, 1).await;
            self.create_topic(&format!("{name}_heartbeats"), 1).await;
        }
        self.section(&name)
    }

    pub async fn create_topic(&mut self, name: &str, partitions: i32) {
        if self.is_mock() {
            return assert_eq!(self.ask_mock(&format!("{name} {partitions}")), "0");
        }
        let client =
            rskafka::client::ClientBuilder::new(vec![self.address.clone()]).build().await.unwrap();
        client
            .controller_client()
            .unwrap()
            .create_topic(name, partitions, 1, 10_000)
            .await
            .unwrap();
    }
}

impl Drop for LogServer {
    fn drop(&mut self) {
        self.kill();
    }
}

fn etcd(address: &str, data: &Path, arguments: &[&str]) -> Command {
    let client = format!("http://{address}");
    let peer = format!("http://127.0.0.1:{}", free_port());
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(data).args([
        "--listen-client-urls",
        &client,
        "--advertise-client-urls",
        &client,
    ]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("default={peer}")]).args(arguments);
    command
}

fn minio(program: &Path, address: &str, data: &Path) -> Command {
    // MinIO treats this directory as the bucket `logs`.
    std::fs::create_dir_all(data.join("logs")).unwrap();
    let mut command = Command::new(program);
    command
        .args(["server", "--quiet", "--address", address])
        .arg(data)
        .env("HOME", data.parent().unwrap());
    command.envs([
        ("MINIO_ROOT_USER", "untorn"),
        ("MINIO_ROOT_PASSWORD", PASSWORD),
        ("MINIO_BROWSER", "off"),
        ("MINIO_UPDATE", "off"),
    ]);
    command
}

/// Installs MinIO from conda-forge, and returns its path. Returns `None` without micromamba.
fn installed_minio() -> Option<PathBuf> {
    Command::new("micromamba").arg("--version").output().ok()?;
    let home = cached("minio", "", |home| {
        let output = Command::new("micromamba")
            .args(["create", "-y", "-q", "-c", "conda-forge", "minio-server", "-p"])
            .arg(home)
            .output()
            .unwrap();
        assert!(output.status.success(), "micromamba: {}", String::from_utf8_lossy(&output.stderr));
    });
    Some(home.join("bin/minio"))
}
