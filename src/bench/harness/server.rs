//! Creates and runs temporary PostgreSQL servers for tests and benchmarks.
//!
//! Each server has its own directory, which holds the cluster in `data`, the file `log`, and the
//! Unix socket.

use crate::process::{Process, children, run, signal, without_user_settings};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;

/// How long a server may take to start. Only a broken server takes this long.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running server, which is shut down on drop.
pub struct Server(Process);

impl Server {
    /// Starts the cluster in `dir` with the programs in `pg_bin`, and these environment variables.
    /// Each setting is `name=value`.
    ///
    /// # Errors
    /// The kind is [`io::ErrorKind::AddrInUse`] if another program has the port.
    pub async fn start_with(
        variables: &[(&str, &OsStr)],
        pg_bin: &Path,
        dir: &Path,
        port: u16,
        settings: &[&str],
    ) -> io::Result<Self> {
        let data = dir.join("data");
        let mut command = as_server_user(Command::new(pg_bin.join("postgres")))?;
        command.arg("-D").arg(&data).arg("-k").arg(dir);
        command.args(["-h", "127.0.0.1", "-p", &port.to_string()]);
        // A server that connects to other servers looks for certificates in its home directory.
        command.env("HOME", dir);
        command.envs(variables.iter().copied());
        for setting in settings {
            command.args(["-c", setting]);
        }
        std::fs::write(dir.join("log"), "")?;
        let mut server = Self(Process::start(&mut command, &dir.join("log"))?);

        let deadline = Instant::now() + START_TIMEOUT;
        while server.0.try_wait()?.is_none() && Instant::now() < deadline {
            // Until this server has bound the port, a response on it comes from another server.
            if has_bound(&data, server.pid()) && accepts_logins(port).await {
                return Ok(server);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        // The server's messages are not translated: its cluster has the locale C.
        let log = log(dir);
        let kind = if log.contains("could not create any TCP/IP sockets") {
            io::ErrorKind::AddrInUse
        } else {
            io::ErrorKind::Other
        };
        Err(io::Error::new(kind, format!("the server in {} did not start\n{log}", dir.display())))
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.0.pid()
    }

    /// Shuts the server down cleanly, without waiting for its clients to disconnect.
    pub fn stop(mut self) -> io::Result<()> {
        self.0.end_with("INT").map(drop)
    }

    /// Suspends all of the server's processes, and returns their IDs.
    pub fn freeze(&self) -> io::Result<Vec<u32>> {
        // Stop the postmaster first, so that it cannot fork a child that the list would miss.
        self.0.signal("STOP")?;
        let mut pids = children(self.pid());
        signal("STOP", &pids)?;
        pids.push(self.pid());
        Ok(pids)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // An immediate shutdown ends all the server's processes, whereas SIGKILL would leave its
        // children running.
        self.0.end_with("QUIT").ok();
    }
}

/// Whether a server has finished starting. Only then does it check a password.
async fn accepts_logins(port: u16) -> bool {
    match tokio_postgres::connect(&format!("{}&password=none", url(port, "postgres")), NoTls).await
    {
        Ok(_) => true,
        Err(error) => error.code() == Some(&SqlState::INVALID_PASSWORD),
    }
}

/// Whether this postmaster listens on TCP: it then writes the address as the sixth line of its lock
/// file.
fn has_bound(data: &Path, postmaster: u32) -> bool {
    let lock = std::fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
    let line = |index| lock.lines().nth(index).unwrap_or_default().trim();
    line(0) == postmaster.to_string() && !line(5).is_empty()
}

/// Returns a database's URL for the superuser, without a password.
#[must_use]
pub fn url(port: u16, database: &str) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/{database}?sslmode=disable")
}

/// Returns the log of the server in `dir` since its last start.
#[must_use]
pub fn log(dir: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(dir.join("log")).unwrap_or_default()).into_owned()
}

/// Creates a cluster in `data`, whose parent must belong to the server's user.
pub fn initdb(pg_bin: &Path, data: &Path) -> io::Result<()> {
    run(initdb_command(pg_bin, data)?.args(["-A", "trust"])).map(drop)
}

/// Like [`initdb`], for a cluster whose roles need their passwords.
pub fn initdb_with_password(pg_bin: &Path, data: &Path, password: &str) -> io::Result<()> {
    let file = data.with_file_name("password");
    let mut written =
        std::fs::File::options().write(true).create_new(true).mode(0o600).open(&file)?;
    written.write_all(password.as_bytes())?;
    chown_to_server(&file)?;
    run(initdb_command(pg_bin, data)?.args(["-A", "scram-sha-256", "--pwfile"]).arg(file)).map(drop)
}

fn initdb_command(pg_bin: &Path, data: &Path) -> io::Result<Command> {
    let mut initdb = as_server_user(Command::new(pg_bin.join("initdb")))?;
    initdb.args(["-U", "postgres", "-N", "-E", "UTF8", "--locale=C", "-D"]).arg(data);
    Ok(initdb)
}

/// Returns the command that copies the cluster of the server at `port` into `data`.
pub fn base_backup(pg_bin: &Path, port: u16, data: &Path) -> io::Result<Command> {
    let mut backup = as_server_user(Command::new(pg_bin.join("pg_basebackup")))?;
    backup.args(["-h", "127.0.0.1", "-U", "postgres", "-N", "-c", "fast", "-p", &port.to_string()]);
    backup.arg("-D").arg(data);
    Ok(backup)
}

/// Makes a command run as the user `postgres` if this process runs as root, because PostgreSQL
/// refuses to run as root.
pub fn as_server_user(mut command: Command) -> io::Result<Command> {
    if let Some((user, group)) = server_user()? {
        command.uid(user).gid(group);
    }

    // The server's user may have no access to this process's working directory.
    command.current_dir("/");
    Ok(without_user_settings(command))
}

/// Makes the user `postgres` the owner of a path if this process is root's.
pub fn chown_to_server(path: &Path) -> io::Result<()> {
    let Some((user, group)) = server_user()? else { return Ok(()) };
    std::os::unix::fs::chown(path, Some(user), Some(group))
}

/// Returns the user and group IDs that servers run with, unless they are those of this process.
pub fn server_user() -> io::Result<Option<(u32, u32)>> {
    static USER: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    if let Some(user) = USER.get() {
        return Ok(*user);
    }
    let id = |arguments: &[&str]| -> io::Result<u32> {
        run(Command::new("id").args(arguments))?.trim().parse().map_err(io::Error::other)
    };
    let mut user = None;
    if id(&["-u"])? == 0 {
        // Only a distribution's package creates the user `postgres`.
        let name = if id(&["-u", "postgres"]).is_ok() { "postgres" } else { "nobody" };
        user = Some((id(&["-u", name])?, id(&["-g", name])?));
    }
    Ok(*USER.get_or_init(|| user))
}

/// Begins a transaction that keeps every copy from taking its snapshot, but blocks no migration.
///
/// The creation of a slot waits for the transaction's XID. A later copy looks for writers in
/// `pg_stat_activity`, and so waits for the transaction's lock on that view.
pub const DELAY_COPIES: &str = "BEGIN; ALTER VIEW pg_stat_activity RESET (security_barrier)";
