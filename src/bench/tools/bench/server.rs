//! PostgreSQL servers for benchmarks, each in a separate directory.

use rand::RngExt;
use rand::rngs::StdRng;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};
use untorn_harness::ports::free_port;
use untorn_harness::process::run;
use untorn_harness::server::{self, Server};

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
    pub port: u16,
    pub(super) pg_bin: PathBuf,
    pub(super) process: Server,
}

/// Returns the superuser's password on all servers of this process. Whoever has it can run programs
/// as the servers' user, so pass it in `PGPASSWORD`, and never on a command line.
#[must_use]
pub fn password() -> &'static str {
    static PASSWORD: LazyLock<String> =
        LazyLock::new(|| format!("{:032x}", rand::make_rng::<StdRng>().random::<u128>()));
    &PASSWORD
}

/// Returns the connection string of a database at this port, for a session or a subscription.
pub(super) fn conninfo(port: u16, database: &str) -> String {
    format!("host=127.0.0.1 port={port} user=postgres dbname={database} password={}", password())
}

/// Creates a server's directory, and returns the path for its data.
fn prepare(dir: &Path) -> io::Result<PathBuf> {
    std::fs::create_dir_all(dir)?;
    server::chown_to_server(dir)?;
    Ok(dir.join("data"))
}

impl BenchServer {
    /// Creates a cluster in `dir` and starts it.
    ///
    /// # Errors
    /// Fails if a PostgreSQL program is missing or fails.
    pub async fn start(pg_bin: &Path, dir: &Path, settings: &[&str]) -> io::Result<Self> {
        Self::start_on(free_port()?, pg_bin, dir, settings).await
    }

    /// Like [`Self::start`], on this port.
    pub(super) async fn start_on(
        port: u16,
        pg_bin: &Path,
        dir: &Path,
        settings: &[&str],
    ) -> io::Result<Self> {
        let created = server::initdb_with_password(pg_bin, &prepare(dir)?, password());
        created.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(format!(
                "{error}; specify the directory of the PostgreSQL programs with --pg-bin"
            )),
            _ => error,
        })?;
        Self::launch(port, pg_bin, dir, settings).await
    }

    /// Replaces the cluster in `dir` with a standby of this server.
    pub(super) async fn copy_for_standby(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir).ok();
        let data = prepare(dir)?;
        let pg_bin = self.pg_bin.clone();
        let port = self.port;
        // The backup runs on another thread, so that the benchmark's load continues.
        let copy = move || {
            let mut backup = server::base_backup(&pg_bin, port, &data)?;
            run(backup.arg("-R").env("PGPASSWORD", password())).map(drop)
        };
        tokio::task::spawn_blocking(copy).await?
    }

    /// Starts the existing cluster in `dir`.
    pub(super) async fn launch(
        port: u16,
        pg_bin: &Path,
        dir: &Path,
        settings: &[&str],
    ) -> io::Result<Self> {
        // A standby logs in at its primary.
        let variables = [("PGPASSWORD", OsStr::new(password()))];
        let process = Server::start_with(&variables, pg_bin, dir, port, settings).await?;
        Ok(Self { port, pg_bin: pg_bin.to_owned(), process })
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The URL of a database, without the password.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        server::url(self.port, database)
    }

    /// The libpq keyword/value connection string of a database, for a subscription.
    #[must_use]
    pub fn conninfo(&self, database: &str) -> String {
        conninfo(self.port, database)
    }

    /// Opens a session.
    pub async fn connect(&self, database: &str) -> io::Result<BenchSession> {
        let (client, connection) = tokio_postgres::connect(&self.conninfo(database), NoTls)
            .await
            .map_err(io::Error::other)?;
        let connection = tokio::spawn(async move { connection.await.ok() });
        Ok(BenchSession { client, connection })
    }
}

/// A session on a server.
pub struct BenchSession {
    client: Client,
    connection: tokio::task::JoinHandle<Option<()>>,
}

impl BenchSession {
    /// Runs statements, and returns the last value in the first column that is not NULL.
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
