//! Sets up and runs the daemon that a benchmark measures.

use super::server::{BenchServer, password};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use untorn_harness::init::{Init, with_keys};
use untorn_harness::ports::free_port;
use untorn_harness::process::Process;

static CHOSEN_PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Names the program under test, for a process that is not untorn itself. The first call counts.
pub fn choose_program(path: PathBuf) {
    CHOSEN_PROGRAM.get_or_init(|| path);
}

/// Returns a command for the program under test: the chosen one, the one that `UNTORN_PROGRAM`
/// names, or else this one. It has the password for the URLs of [`BenchServer`].
pub fn program() -> io::Result<Command> {
    let named = || std::env::var_os("UNTORN_PROGRAM").map(PathBuf::from);
    let chosen = CHOSEN_PROGRAM.get().cloned().or_else(named);
    let mut command = Command::new(chosen.map_or_else(std::env::current_exe, Ok)?);
    command.env("PGPASSWORD", password());
    Ok(command)
}

pub fn config_file(database: &str, dir: &Path) -> PathBuf {
    dir.join(format!("{database}.toml"))
}

/// An installation that `untorn init` sets up.
pub struct Installation<'a> {
    /// The name of its configuration and of its new database on `replica`, and the prefix of its
    /// roles and slots.
    pub name: &'a str,
    pub sources: &'a [BenchServer],
    pub replica: &'a BenchServer,
    /// Options of `untorn init`.
    pub options: &'a [&'a str],
    /// Additional keys for `[replica]`.
    pub replica_keys: &'a str,
}

impl<'a> Installation<'a> {
    /// Returns the installation with all defaults.
    pub fn new(name: &'a str, sources: &'a [BenchServer], replica: &'a BenchServer) -> Self {
        Self { name, sources, replica, options: &[], replica_keys: "" }
    }

    /// Sets the servers up, and returns the sections of the configuration.
    pub async fn init(&self, dir: &Path) -> io::Result<String> {
        let create = format!("CREATE DATABASE {}", self.name);
        self.replica.connect("postgres").await?.run(&create).await?;
        let init = Init {
            program: program()?,
            pg_bin: &self.replica.pg_bin,
            sources: self.sources.iter().map(|source| source.url("postgres")).collect(),
            replica: Some(self.replica.url(self.name)),
            options: &[&["--prefix", self.name], self.options].concat(),
        };
        let sections = init.run(dir)?.checked()?;
        Ok(with_keys(&sections, "replica", self.replica_keys))
    }

    /// Sets the servers up, writes the configuration, and returns its admin address.
    pub async fn install(&self, dir: &Path) -> io::Result<String> {
        write_sections(self.name, &self.init(dir).await?, dir)
    }
}

/// Writes these sections with a data directory and free ports, and returns the admin address.
pub fn write_sections(name: &str, sections: &str, dir: &Path) -> io::Result<String> {
    write_with_metrics(name, sections, "127.0.0.1:0", dir)
}

/// Like [`write_sections`], with the address of the metrics.
pub fn write_with_metrics(
    name: &str,
    sections: &str,
    metrics: &str,
    dir: &Path,
) -> io::Result<String> {
    let admin = format!("127.0.0.1:{}", free_port()?);
    let text = format!(
        "data_dir = {:?}\nadmin.listen = '{admin}'\nmetrics.listen = '{metrics}'\n{sections}\n",
        dir.join(name)
    );
    std::fs::write(config_file(name, dir), text)?;
    Ok(format!("http://{admin}"))
}

/// A running daemon. Dropping it kills it.
pub struct Daemon(Process);

impl Daemon {
    /// Starts a daemon with the configuration `{database}.toml` in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub fn start(database: &str, dir: &Path) -> io::Result<Self> {
        Self::start_as("run", database, dir)
    }

    /// Starts `subcommand` with the configuration called `name`.
    pub(super) fn start_as(subcommand: &str, name: &str, dir: &Path) -> io::Result<Self> {
        let mut command = program()?;
        command.arg(subcommand).arg("--config").arg(config_file(name, dir));
        Process::start(&mut command, &dir.join("untorn.log")).map(Self)
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.0.pid()
    }

    pub(super) fn signal(&self, signal: &str) -> io::Result<()> {
        self.0.signal(signal)
    }

    /// Shuts the daemon down gracefully and waits for it to exit.
    ///
    /// # Errors
    /// Fails if it exits unsuccessfully.
    pub fn stop(&mut self) -> io::Result<()> {
        let status = self.0.end_with("TERM")?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("untorn: {status}"))) }
    }
}
