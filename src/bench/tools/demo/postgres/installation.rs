//! Runs untorn's commands for the demo, as a user would.

use crate::bench::contest::{Contest, UNTORN};
use crate::bench::daemon::{config_file, write_sections};
use std::io;
use std::path::Path;
use std::process::Command;
use untorn_harness::init::Init;
use untorn_harness::process::{Process, without_user_settings};

const LOG_FILE: &str = "untorn.log";

/// The configuration that `untorn init` has written.
pub(super) struct Installation<'a> {
    dir: &'a Path,
}

impl<'a> Installation<'a> {
    pub(super) fn init(contest: &Contest, pg_bin: &Path, dir: &'a Path) -> io::Result<Self> {
        let mut program = program()?;
        program.env("PGPASSWORD", crate::bench::server::password());
        let init = Init {
            program,
            pg_bin,
            sources: contest.sources.iter().map(|shard| shard.url("postgres")).collect(),
            replica: Some(contest.replica.url(UNTORN)),
            options: &[],
        };
        write_sections(UNTORN, &init.run(dir)?.checked()?, dir)?;
        Ok(Self { dir })
    }

    pub(super) fn start_daemon(&self) -> io::Result<Process> {
        Process::start(&mut self.command(&["run"])?, &self.dir.join(LOG_FILE))
    }

    /// Waits until the replica has everything that the shards have committed so far.
    pub(super) async fn catch_up(&self) -> io::Result<()> {
        self.run(&["status", "--wait", &format!("--timeout={}s", super::TIMEOUT.as_secs())]).await
    }

    pub(super) async fn verify(&self) -> io::Result<()> {
        self.run(&["verify"]).await?;
        self.run(&["verify", "--schema"]).await
    }

    fn command(&self, arguments: &[&str]) -> io::Result<Command> {
        let mut command = program()?;
        command.args(arguments).arg("--config").arg(config_file(UNTORN, self.dir));
        Ok(command)
    }

    /// Runs a command that must succeed, without blocking the transfers.
    async fn run(&self, arguments: &[&str]) -> io::Result<()> {
        let mut command = tokio::process::Command::from(self.command(arguments)?);
        let output = command.kill_on_drop(true).output().await?;
        if output.status.success() {
            return Ok(());
        }
        // The log is about to be removed with the directory.
        let log = std::fs::read_to_string(self.dir.join(LOG_FILE)).unwrap_or_default();
        Err(io::Error::other(format!(
            "`untorn {}` failed:\n{}{}\nThe daemon's log:\n{log}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        )))
    }
}

fn program() -> io::Result<Command> {
    Ok(without_user_settings(Command::new(std::env::current_exe()?)))
}
