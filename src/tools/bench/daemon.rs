//! Runs this executable as the daemon that a benchmark measures.

use super::server::BenchServer;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub(super) fn config_file(database: &str, dir: &Path) -> PathBuf {
    dir.join(format!("{database}.toml"))
}

/// Writes a configuration that replicates `sources` into `database` on `replica`. Each source's
/// slot is named after the database, with the source's index appended if there are several.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_config(
    database: &str,
    durable: bool,
    sources: &[BenchServer],
    replica: &BenchServer,
    dir: &Path,
) -> io::Result<()> {
    let to = replica.url(database);
    let replica = format!(
        "\"postgres\"\nsynchronous_commit = {durable}\n[[replica.tablets]]\nname = \"replica\"\n\
         url = {to:?}"
    );
    let urls: Vec<_> = sources.iter().map(|source| source.url("postgres")).collect();
    write(database, &urls, &replica, dir).map(|_| ())
}

/// Changes a configuration, before its first use, to one that needs no data directory.
pub(super) fn move_to_server(database: &str, replica: &BenchServer, dir: &Path) -> io::Result<()> {
    let (file, url) = (config_file(database, dir), replica.url("postgres"));
    let text =
        std::fs::read_to_string(&file)?.replace("[replica]\n", "[replica]\nstaging = 'log'\n");
    std::fs::write(
        file,
        format!("{text}[log]\nkind = 'postgres'\nurl = {url:?}\nname = '{database}'"),
    )
}

/// Writes a configuration that replicates `sources` into embedded tablets. Returns the admin
/// address.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_embedded_config(name: &str, sources: &[String], dir: &Path) -> io::Result<String> {
    write(name, sources, "\"embedded\"", dir)
}

/// Writes a configuration and returns its admin address. `replica` is the replica's kind, followed
/// by its other settings.
pub(super) fn write(
    database: &str,
    sources: &[String],
    replica: &str,
    dir: &Path,
) -> io::Result<String> {
    // Both ports are bound at the same time, or the OS could assign the same one twice.
    let ports = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
    let admin = ports[0].local_addr()?;
    let tablets = sources.iter().enumerate().map(|(index, source)| {
        let slot =
            if sources.len() > 1 { format!("{database}_{index}") } else { database.to_owned() };
        format!(
            "[[source.tablets]]\nname = \"source-{index}\"\nurl = {:?}\npublication = \
             \"untorn\"\nslot = {slot:?}\n",
            source
        )
    });
    let text = format!(
        "data_dir = {data:?}\n[source]\nkind = \"postgres\"\n{tablets}[replica]\nkind = \
         {replica}\n[admin]\nlisten = \"{admin}\"\n[metrics]\nlisten = \"127.0.0.1:{metrics}\"\n",
        data = dir.join(database),
        tablets = tablets.collect::<String>(),
        metrics = ports[1].local_addr()?.port(),
    );
    std::fs::write(config_file(database, dir), text)?;
    Ok(format!("http://{admin}"))
}

/// A running daemon. Dropping it kills it.
pub struct Daemon(Child);

impl Daemon {
    /// Starts the daemon that writes to `database`.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn start(database: &str, dir: &Path) -> io::Result<Self> {
        Self::start_as("run", database, dir)
    }

    /// Starts `subcommand` with the configuration called `name`.
    pub(super) fn start_as(subcommand: &str, name: &str, dir: &Path) -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(subcommand).arg("--config").arg(config_file(name, dir));
        let log =
            std::fs::File::options().create(true).append(true).open(dir.join("untorn.log"))?;
        Ok(Self(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?))
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(super) fn signal(&self, signal: &str) -> io::Result<()> {
        Command::new("kill")
            .arg(format!("-{signal}"))
            .arg(self.0.id().to_string())
            .status()
            .map(drop)
    }

    /// Shuts the daemon down gracefully and waits for it to exit.
    ///
    /// # Errors
    /// Fails if it exits unsuccessfully.
    pub fn stop(&mut self) -> io::Result<()> {
        self.signal("TERM")?;
        let status = self.0.wait()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("untorn: {status}"))) }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
