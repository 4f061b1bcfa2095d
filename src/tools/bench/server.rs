//! PostgreSQL servers for benchmarks, each in a separate directory.

use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings that make a server a source, and keep background work from disturbing the measurement.
pub const PUBLISHER_SETTINGS: [&str; 6] = [
    "wal_level=logical",
    "max_replication_slots=20",
    "max_wal_senders=20",
    "max_prepared_transactions=20",
    "autovacuum=off",
    "max_wal_size=16GB",
];

/// A running server. Dropping it shuts it down.
pub struct BenchServer {
    port: u16,
    process: Child,
}

/// Prepares `command` to run as the server's user. PostgreSQL refuses to run as root, so root
/// switches to `postgres`.
pub(super) fn as_server_user(mut command: Command) -> io::Result<Command> {
    let id = |flag: &str, user: &[&str]| -> io::Result<u32> {
        let output = Command::new("id").arg(flag).args(user).output()?;
        String::from_utf8_lossy(&output.stdout).trim().parse().map_err(io::Error::other)
    };
    if id("-u", &[])? == 0 {
        command.uid(id("-u", &["postgres"])?).gid(id("-g", &["postgres"])?);
    }
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(command)
}

/// Creates a server's directory, and returns the path for its data.
fn prepare(dir: &Path) -> io::Result<PathBuf> {
    std::fs::create_dir_all(dir)?;
    Command::new("chown").arg("postgres").arg(dir).stderr(Stdio::null()).status().ok();
    Ok(dir.join("data"))
}

impl BenchServer {
    /// Creates a cluster in `dir` and starts it.
    ///
    /// # Errors
    /// Fails if a PostgreSQL program is missing or fails.
    pub async fn start(pg_bin: &Path, dir: &Path, settings: &[&str]) -> io::Result<Self> {
        Self::start_on(0, pg_bin, dir, settings).await
    }

    /// Like [`Self::start`], on this port, or on any if it is 0.
    pub(super) async fn start_on(
        port: u16,
        pg_bin: &Path,
        dir: &Path,
        settings: &[&str],
    ) -> io::Result<Self> {
        let data = prepare(dir)?;
        let mut initdb = as_server_user(Command::new(pg_bin.join("initdb")))?;
        initdb.arg("-D").arg(&data).args([
            "-U",
            "postgres",
            "-A",
            "trust",
            "-N",
            "-E",
            "UTF8",
            "--locale=C",
        ]);
        let status = initdb.status().map_err(|error| {
            io::Error::other(format!(
                "{}: {error}; specify the directory of the PostgreSQL programs with --pg-bin",
                pg_bin.display()
            ))
        })?;
        if !status.success() {
            return Err(io::Error::other(format!("initdb in {}: {status}", data.display())));
        }
        Self::launch(port, pg_bin, dir, settings).await
    }

    /// Replaces the cluster in `dir` with a standby of this server.
    pub(super) async fn copy_for_standby(&self, pg_bin: &Path, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir).ok();
        let mut backup = as_server_user(Command::new(pg_bin.join("pg_basebackup")))?;
        backup
            .args(["-R", "-N", "-c", "fast", "-d", &self.conninfo("postgres"), "-D"])
            .arg(prepare(dir)?);
        let status = tokio::process::Command::from(backup).status().await?;
        if !status.success() {
            return Err(io::Error::other(format!("pg_basebackup to {}: {status}", dir.display())));
        }
        Ok(())
    }

    /// Starts the existing cluster in `dir`.
    pub(super) async fn launch(
        port: u16,
        pg_bin: &Path,
        dir: &Path,
        settings: &[&str],
    ) -> io::Result<Self> {
        let port = TcpListener::bind(("127.0.0.1", port))?.local_addr()?.port();
        let data = dir.join("data");
        let mut command = as_server_user(Command::new(pg_bin.join("postgres")))?;
        command
            .arg("-D")
            .arg(&data)
            .args(["-p", &port.to_string(), "-h", "127.0.0.1", "-k"])
            .arg(dir);
        for setting in settings {
            command.args(["-c", setting]);
        }
        let server = Self { port, process: command.spawn()? };
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        while let Err(error) = server.connect("postgres").await {
            if tokio::time::Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "the server in {} did not start: {error}",
                    data.display()
                )));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(server)
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The URL of a database.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}?sslmode=disable", self.port)
    }

    /// The libpq keyword/value connection string of a database, for a subscription.
    #[must_use]
    pub fn conninfo(&self, database: &str) -> String {
        format!("host=127.0.0.1 port={} user=postgres dbname={database}", self.port)
    }

    /// Opens a session.
    pub async fn connect(&self, database: &str) -> io::Result<BenchSession> {
        let (client, connection) =
            tokio_postgres::connect(&self.url(database), NoTls).await.map_err(io::Error::other)?;
        let connection = tokio::spawn(async move { connection.await.ok() });
        Ok(BenchSession { client, connection })
    }
}

impl Drop for BenchServer {
    fn drop(&mut self) {
        // Request an immediate shutdown, which stops all of the server's processes. SIGKILL would
        // leave its children running.
        Command::new("kill").arg("-QUIT").arg(self.process.id().to_string()).status().ok();
        self.process.wait().ok();
    }
}

/// A session on a server.
pub struct BenchSession {
    client: Client,
    connection: tokio::task::JoinHandle<Option<()>>,
}

impl BenchSession {
    /// Runs statements and returns the first column of the last row.
    pub async fn run(&self, sql: &str) -> io::Result<Option<String>> {
        let messages = self.client.simple_query(sql).await.map_err(|error| {
            let reason = error.as_db_error().map_or_else(|| error.to_string(), ToString::to_string);
            io::Error::other(format!("{reason}: {}", sql.chars().take(200).collect::<String>()))
        })?;
        Ok(messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get(0).ok().flatten().map(str::to_owned),
            _ => None,
        }))
    }

    /// Returns the server's `server_version_num`.
    pub async fn version(&self) -> io::Result<u32> {
        let version = self.run("SHOW server_version_num").await?;
        version
            .and_then(|version| version.parse().ok())
            .ok_or_else(|| io::Error::other("the server did not return its version"))
    }
}

impl Drop for BenchSession {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// A directory that is removed recursively on drop.
pub struct ScratchDir {
    pub path: PathBuf,
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.path).ok();
    }
}
