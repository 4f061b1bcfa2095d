//! The program under test: its daemon, and its commands.

use serde_json::Value;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use untorn_support::daemon::{Daemon, binary_path};
use untorn_support::postgres::Postgres;
use untorn_support::remedy;

/// The environment variable that names a build to test instead of the campaign's own.
const PROGRAM: &str = "UNTORN_PROGRAM";
/// The timeout for a command that hangs.
const COMMAND_TIMEOUT: &str = "60s";
/// The number of log lines that are printed with a failure.
const LOG_LINES: usize = 15;

#[derive(Clone, Copy, PartialEq)]
pub enum State {
    Down,
    Running,
    Frozen,
}

pub struct Untorn {
    program: PathBuf,
    daemon: Daemon,
    state: State,
    /// The length of the daemon's log at its last start.
    log_start: usize,
}

impl Untorn {
    /// Configures the daemon without starting it.
    pub fn new(sections: &str) -> Self {
        let program = std::env::var_os(PROGRAM).map_or_else(binary_path, PathBuf::from);
        let mut daemon = Daemon::new(sections);
        daemon.set_program(&program);
        Self { program, daemon, state: State::Down, log_start: 0 }
    }

    pub fn daemon(&self) -> &Daemon {
        &self.daemon
    }

    pub fn state(&self) -> State {
        self.state
    }

    pub fn reconfigure(&self, sections: &str) {
        self.daemon.reconfigure(sections);
    }

    pub fn remove_source(&mut self, name: &str) {
        self.daemon.remove_source(name);
    }

    /// Starts the daemon, or resumes it if it is frozen.
    pub fn resume(&mut self) {
        match std::mem::replace(&mut self.state, State::Running) {
            State::Down => {
                self.log_start = self.daemon.log().len();
                self.daemon.start();
            }
            State::Frozen => self.daemon.signal("CONT"),
            State::Running => {}
        }
    }

    /// Whether a daemon with a transaction log on a server has not taken that over yet.
    pub fn awaits_takeover(&self) -> bool {
        self.state != State::Down
            && self.daemon.sections().contains("[log]")
            && !self.daemon.log()[self.log_start..].contains("this daemon is now the leader")
    }

    pub fn freeze(&mut self) {
        if self.state == State::Running {
            self.daemon.signal("STOP");
            self.state = State::Frozen;
        }
    }

    pub fn stop(&mut self) {
        if self.state != State::Down {
            self.resume();
            self.daemon.terminate();
            self.state = State::Down;
        }
    }

    pub fn kill(&mut self) {
        if std::mem::replace(&mut self.state, State::Down) != State::Down {
            self.daemon.kill();
        }
    }

    /// Returns the exit status if the daemon has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.daemon.try_wait().inspect(|_| self.state = State::Down)
    }

    /// Runs a command, with `FILE` replaced by the configuration file. Returns its standard output,
    /// or its standard error if it fails.
    pub fn run(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new("timeout");
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
            .env("UNTORN_ADMIN", self.daemon.admin_url())
            .arg(COMMAND_TIMEOUT)
            .arg(&self.program);
        command.args(
            line.split(' ')
                .map(|word| if word == "FILE" { self.daemon.config() } else { word.into() }),
        );
        let output =
            tokio::task::block_in_place(|| command.output().expect("could not run untorn"));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Returns the `replication` field of the status, or null if the daemon does not respond.
    pub fn replication(&self) -> Value {
        self.daemon.status().map(|mut status| status["replication"].take()).unwrap_or_default()
    }

    pub async fn follow(
        &mut self,
        servers: &[(&str, &Postgres)],
        problem: &Value,
    ) -> Result<(), String> {
        remedy::follow(&mut self.daemon, servers, problem).await
    }

    /// Returns the daemon's status and the end of its log.
    pub fn evidence(&self) -> String {
        let log = self.daemon.log();
        let lines: Vec<&str> =
            log.lines().filter(|line| !line.contains(r#"what="retry""#)).collect();
        let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        format!("-- status\n{}\n-- log\n{end}", self.run("status").unwrap_or_else(|error| error))
    }
}
