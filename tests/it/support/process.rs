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

/// How long a process may take to end: no property, only a bound.
const PATIENCE: Duration = Duration::from_secs(60);

/// Below the ports that the kernel gives to outgoing connections: a client of a killed server must not be given its port.
const PORTS: Range<u16> = 12_000..32_000;
/// Ports are reserved in blocks, because each reservation takes a file descriptor.
const BLOCK: u16 = 50;

/// A port on 127.0.0.1 that nobody uses. Each is given once, among all test processes that run: whoever asked for it may
/// not listen yet, or be killed and started again.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// The first of so many consecutive ports, each as [`free_port`] gives it.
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

/// Reserves a block until this process ends. The lock is a UDP socket with the block's first number: it hinders no TCP
/// server, holds against processes of every user, and leaves no file behind.
fn reserve_block() -> Range<u16> {
    let mut blocks: Vec<u16> = PORTS.step_by(BLOCK.into()).collect();
    // Servers of a test process that was killed may still use the block that it had.
    blocks.shuffle(&mut rand::rng());
    let locked = blocks.into_iter().find_map(|first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?)));
    let (first, lock) = locked.expect("set-up failed: all blocks of ports are reserved");
    std::mem::forget(lock);
    first..first + BLOCK
}

/// The probe does not listen: a child that another thread forks holds a copy of it until `exec`, and would keep the port.
fn can_bind(port: u16) -> bool {
    let probe = TcpSocket::new_v4().unwrap();
    probe.set_reuseaddr(true).unwrap();
    probe.bind(([127, 0, 0, 1], port).into()).is_ok()
}

/// A process of the binary with a configuration and a data folder of its own, both kept when it is killed.
pub struct Process {
    pub name: String,
    command: &'static str,
    folder: PathBuf,
    running: Option<Child>,
}

impl Process {
    /// A process that runs `untorn COMMAND` with this configuration, to which its `data_dir` is added. It is started.
    pub fn new(home: &Path, name: &str, command: &'static str, config: &str) -> Self {
        let folder = home.join(name);
        std::fs::create_dir_all(&folder).unwrap();
        let data = folder.join("data");
        std::fs::write(folder.join("untorn.toml"), format!("data_dir = {data:?}\n{config}")).unwrap();
        let mut process = Self { name: name.to_owned(), command, folder, running: None };
        process.start();
        process
    }

    /// Starts it.
    pub fn start(&mut self) {
        let told = || OpenOptions::new().create(true).append(true).open(self.told_file()).unwrap();
        let mut command = Command::new(super::daemon::built());
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("UNTORN")) {
            command.env_remove(name);
        }
        command.args([self.command, "--config"]).arg(self.folder.join("untorn.toml"));
        command.stdin(Stdio::null()).stdout(told()).stderr(told());
        self.running = Some(command.spawn().unwrap());
    }

    /// `kill -9`, or its end by itself.
    pub fn kill(&mut self) {
        let mut child = self.running.take().expect("it runs");
        if let Some(status) = child.try_wait().unwrap() {
            panic!("{} has ended by itself: {status}\n{}", self.name, self.told());
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends it a signal by name.
    pub fn signal(&self, signal: &str) {
        let id = self.running.as_ref().expect("it runs").id().to_string();
        assert!(Command::new("kill").args([&format!("-{signal}"), &id]).status().unwrap().success());
    }

    /// Waits until it ends by itself.
    pub async fn ended(&mut self) -> ExitStatus {
        let deadline = Instant::now() + PATIENCE;
        let child = self.running.as_mut().expect("it runs");
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                self.running = None;
                return status;
            }
            assert!(Instant::now() < deadline, "{} does not end\n{}", self.name, self.told());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The last lines that it printed, over all of its lives.
    pub fn told(&self) -> String {
        let told = self.whole();
        let lines: Vec<_> = told.lines().collect();
        format!("--- {}\n{}\n", self.name, lines[lines.len().saturating_sub(25)..].join("\n"))
    }

    /// Everything that it printed, over all of its lives.
    pub fn whole(&self) -> String {
        std::fs::read_to_string(self.told_file()).unwrap_or_default()
    }

    fn told_file(&self) -> PathBuf {
        self.folder.join("told")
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
