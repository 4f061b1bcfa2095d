//! Processes of the built binary, which a test kills and starts again.

use rand::seq::SliceRandom;
use std::fs::OpenOptions;
use std::net::UdpSocket;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::time::Instant;

/// How long a process may take to exit. It only bounds the test.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Below the kernel's ephemeral port range, so that a client of a killed server is never assigned
/// that server's port.
const PORTS: Range<u16> = 12_000..32_000;
/// Ports are reserved in blocks, because each reservation takes a file descriptor.
const BLOCK: u16 = 50;

/// Returns an unused port on 127.0.0.1. Each port is handed out only once among all running test
/// processes, because its owner may not be listening yet, or may be restarting.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Returns the first of `count` consecutive ports, each with the guarantees of [`free_port`].
pub fn free_ports(count: u16) -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    assert!(count <= BLOCK);
    let mut unused = UNUSED.lock().unwrap();
    loop {
        if unused.len() < count.into() {
            *unused = reserve_block();
        }
        let ports = unused.start..unused.start + count;
        unused.start = ports.end;
        if ports.clone().all(can_bind) {
            return ports.start;
        }
    }
}

/// Reserves a block of ports until this process exits. The lock is a UDP socket on the block's
/// first port: it does not block TCP servers, works across users, and leaves no file behind.
fn reserve_block() -> Range<u16> {
    let mut blocks: Vec<u16> = PORTS.step_by(BLOCK.into()).collect();
    // Choose at random, because the servers of a killed test process may still use its block.
    blocks.shuffle(&mut rand::rng());
    let locked = blocks
        .into_iter()
        .find_map(|first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?)));
    let (first, lock) = locked.expect("set-up failed: all blocks of ports are reserved");
    std::mem::forget(lock);
    first..first + BLOCK
}

/// Whether a port is free. The probe does not listen: a child forked by another thread has a copy
/// of it until `exec`, and would keep the port occupied.
fn can_bind(port: u16) -> bool {
    let probe = TcpSocket::new_v4().unwrap();
    probe.set_reuseaddr(true).unwrap();
    probe.bind(([127, 0, 0, 1], port).into()).is_ok()
}

/// An untorn process with its own configuration and data directory, both of which survive a kill.
pub struct Process {
    pub name: String,
    command: &'static str,
    dir: PathBuf,
    running: Option<Child>,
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
        let open_log =
            || OpenOptions::new().create(true).append(true).open(self.log_file()).unwrap();
        let mut command = Command::new(super::daemon::binary_path());
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("UNTORN")) {
            command.env_remove(name);
        }
        command.args([self.command, "--config"]).arg(self.dir.join("untorn.toml"));
        command.stdin(Stdio::null()).stdout(open_log()).stderr(open_log());
        self.running = Some(command.spawn().unwrap());
    }

    /// Kills the process with SIGKILL. Panics if it has already exited by itself.
    pub fn kill(&mut self) {
        let mut child = self.running.take().expect("the process should be running");
        if let Some(status) = child.try_wait().unwrap() {
            panic!("{} exited unexpectedly: {status}\n{}", self.name, self.log_tail());
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends the named signal to the process.
    pub fn signal(&self, signal: &str) {
        let id = self.running.as_ref().expect("the process should be running").id().to_string();
        assert!(
            Command::new("kill").args([&format!("-{signal}"), &id]).status().unwrap().success()
        );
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

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.running.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
