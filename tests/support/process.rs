//! Processes of the built binary, which a test kills and starts again.

use crate::daemon::binary;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::Instant;
use untorn_harness::{ports, process};

/// How long a process may take to exit. It only bounds the test.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// See [`ports::free_port`].
pub fn free_port() -> u16 {
    free_ports(1)
}

/// See [`ports::free_ports`].
pub fn free_ports(count: u16) -> u16 {
    ports::free_ports(count).expect("set-up failed")
}

/// An untorn process with its own configuration and data directory, both of which survive a kill.
pub struct Process {
    pub name: String,
    command: &'static str,
    dir: PathBuf,
    running: Option<process::Process>,
}

impl Process {
    /// Starts `untorn COMMAND` with this configuration plus its own `data_dir`.
    pub fn new(home: &Path, name: &str, command: &'static str, config: &str) -> Self {
        let dir = home.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let data = dir.join("data");
        std::fs::write(dir.join("untorn.toml"), format!("data_dir = {data:?}\n{config}")).unwrap();
        let mut process = Self { name: name.to_owned(), command, dir, running: None };
        process.start();
        process
    }

    pub fn start(&mut self) {
        let mut command = binary();
        command.args([self.command, "--config"]).arg(self.dir.join("untorn.toml"));
        self.running = Some(process::Process::start(&mut command, &self.log_file()).unwrap());
    }

    /// Kills the process with SIGKILL. Panics if it has already exited by itself.
    pub fn kill(&mut self) {
        let mut child = self.running.take().expect("the process should be running");
        if let Some(status) = child.try_wait().unwrap() {
            panic!("{} exited unexpectedly: {status}\n{}", self.name, self.log_tail());
        }
    }

    /// Sends the named signal to the process.
    pub fn signal(&self, signal: &str) {
        self.running.as_ref().expect("the process should be running").signal(signal).unwrap();
    }

    /// Waits until the process exits by itself.
    pub async fn ended(&mut self) -> ExitStatus {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        let child = self.running.as_mut().expect("the process should be running");
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                self.running = None;
                return status;
            }
            assert!(Instant::now() < deadline, "{} did not exit\n{}", self.name, self.log_tail());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the last lines of the process's output, across restarts.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<_> = text.lines().collect();
        format!("--- {}\n{}\n", self.name, lines[lines.len().saturating_sub(25)..].join("\n"))
    }

    /// Returns all of the process's output, across restarts.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.dir.join("output.log")
    }
}
