//! Runs the built binary as a daemon, and runs its commands as a user would.

use super::postgres::Postgres;
pub use super::process::free_port;
use serde_json::Value;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use untorn_harness::process::{Process, without_user_settings};

/// The timeout of every wait. It only bounds the test and is not a property under test.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// An untorn process with its own temporary directory. The process is killed on drop.
pub struct Daemon {
    dir: TempDir,
    admin: u16,
    /// The `[admin]` and `[metrics]` sections, which `reconfigure` keeps.
    listeners: String,
    metrics: u16,
    /// The subcommand: `run` or `tablet`.
    command: &'static str,
    program: PathBuf,
    process: Option<Process>,
    forbids_warnings: bool,
    expected_warnings: Mutex<Vec<String>>,
}

/// Returns a source tablet's configuration section. The slot has the tablet's name, with
/// underscores for hyphens.
pub fn source_tablet(name: &str, url: &str) -> String {
    let slot = name.replace('-', "_");
    format!(
        "[[source.tablets]]\nname = \"{name}\"\nurl = \"{url}\"\npublication = \"untorn\"\nslot \
         = \"{slot}\"\n"
    )
}

/// Returns a `[source]` section for these servers, which are named `shard-a`, `shard-b`, …
pub fn source_of(servers: &[Postgres]) -> String {
    let shards = servers.iter().zip('a'..).map(|(server, letter)| {
        let url = server.url("postgres");
        source_tablet(&format!("shard-{letter}"), &url)
    });
    format!("[source]\nkind = \"postgres\"\n{}", shards.collect::<String>())
}

/// Returns the body of `[replica]` for a PostgreSQL server on which untorn creates the tables.
pub fn postgres_replica(server: &Postgres) -> String {
    format!(
        "kind = 'postgres'\nmissing_tables = 'create'\n[[replica.servers]]\nname = 'r'\nurl = \
         '{}'\n",
        server.url("postgres")
    )
}

impl Daemon {
    /// Configures `untorn run` with these sections plus `data_dir` and the listeners, without
    /// starting it.
    pub fn new(sections: &str) -> Self {
        let admin = free_port();
        let metrics = free_port();
        let listeners = format!(
            "[admin]\nlisten = \"127.0.0.1:{admin}\"\n[metrics]\nlisten = \
             \"127.0.0.1:{metrics}\"\n"
        );
        let mut daemon = Self::of("run", admin, metrics, &format!("{sections}{listeners}"));
        daemon.listeners = listeners;
        daemon
    }

    /// Configures another daemon with the same data directory and its own listeners, without
    /// starting it.
    pub fn with_same_data_dir(&self, sections: &str) -> Self {
        let other = Self::new(sections);
        let text = format!("data_dir = {:?}\n{sections}{}", self.data(), other.listeners);
        std::fs::write(other.config(), text).expect("could not write the configuration");
        other
    }

    /// Starts `untorn tablet` for these tablets, and returns it with its port.
    pub fn tablets(names: &[&str]) -> (Self, u16) {
        Self::tablets_of(&binary_path(), names)
    }

    /// Like [`Daemon::tablets`], with another build of the program.
    pub fn tablets_of(program: &Path, names: &[&str]) -> (Self, u16) {
        let port = free_port();
        let metrics = free_port();
        let mut server = Self::of(
            "tablet",
            0,
            metrics,
            &format!(
                "[tablet]\nlisten = \"127.0.0.1:{port}\"\nnames = {names:?}\n\
                 [metrics]\nlisten = \"127.0.0.1:{metrics}\"\n"
            ),
        );
        server.set_program(program);
        server.start();
        (server, port)
    }

    fn of(command: &'static str, admin: u16, metrics: u16, sections: &str) -> Self {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        let daemon = Self {
            dir,
            admin,
            listeners: String::new(),
            metrics,
            command,
            program: binary_path(),
            process: None,
            forbids_warnings: false,
            expected_warnings: Mutex::default(),
        };
        daemon.configure(sections);
        daemon
    }

    /// Replaces the configuration sections of an `untorn run` for its next start.
    pub fn reconfigure(&self, sections: &str) {
        self.configure(&format!("{sections}{}", self.listeners));
    }

    /// Overwrites the configuration file.
    fn configure(&self, sections: &str) {
        let text = format!("data_dir = {:?}\n{sections}", self.data());
        std::fs::write(self.config(), text).expect("could not write the configuration");
    }

    /// Returns the data directory, which the daemon creates when it starts.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the exit status if the process has exited by itself.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self
            .process
            .as_mut()
            .and_then(|process| process.try_wait().expect("could not check the process's status"));
        self.process.take_if(|_| status.is_some());
        status
    }

    /// Waits until the process exits by itself.
    pub async fn until_exit(&mut self) -> ExitStatus {
        assert!(self.process.is_some(), "the daemon is not running");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.try_wait() {
                return status;
            }
            assert!(Instant::now() < deadline, "the daemon did not exit\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Selects another build of the program for `untorn init`, for remedies, and for the next
    /// start.
    pub fn set_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Returns a command for the build that `set_program` selected, by default the current one.
    pub fn program(&self) -> Command {
        without_user_settings(Command::new(&self.program))
    }

    /// Returns the directory of the configuration and the password files.
    pub fn directory(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the sections that [`Self::new`] or [`Self::reconfigure`] was given.
    pub fn sections(&self) -> String {
        let text = std::fs::read_to_string(self.config()).unwrap();
        let (_data_dir, rest) = text.split_once('\n').unwrap();
        rest.strip_suffix(&self.listeners).unwrap().to_owned()
    }

    /// Adds keys to a section for the next start.
    pub fn add_keys(&self, section: &str, keys: &str) {
        self.reconfigure(&untorn_harness::init::with_keys(&self.sections(), section, keys));
    }

    pub fn config(&self) -> PathBuf {
        self.dir.path().join("untorn.toml")
    }

    /// Starts the process. Its standard error is appended to its log.
    pub fn start(&mut self) {
        self.start_under(&[]);
    }

    /// Starts the process through a wrapper program, which gets the command line as its last
    /// arguments.
    pub fn start_under(&mut self, wrapper: &[String]) {
        assert!(self.process.is_none(), "the daemon is already running");
        let mut command = match wrapper {
            [] => self.program(),
            [program, arguments @ ..] => {
                let mut command = without_user_settings(Command::new(program));
                command.args(arguments).arg(&self.program);
                command
            }
        };
        command.arg(self.command).arg("--config").arg(self.config());
        self.process = Some(Process::start(&mut command, &self.dir.path().join("log")).unwrap());
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        drop(self.process.take().expect("the daemon should be running"));
    }

    /// Sends a signal.
    pub fn signal(&self, signal: &str) {
        self.process.as_ref().expect("the daemon should be running").signal(signal).unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.process.take().expect("the daemon should be running").end_with("TERM").unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the daemon should be running").pid()
    }

    /// Returns how many rows the process has read in copies since its start.
    pub fn copied_rows(&self) -> u64 {
        let metrics = self.metrics();
        let lines =
            metrics.lines().filter(|line| line.starts_with("untorn_stream_copied_rows_total{"));
        lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    }

    /// Returns the process's resident memory in bytes, without the pages of its program. The kernel
    /// can evict those, and a debug build has 80 MiB of them.
    pub fn resident(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .expect("could not read the process's status");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"))
            .expect("the status should include memory usage");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
        kib << 10
    }

    /// The names of its threads.
    pub fn threads(&self) -> Vec<String> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid()))
            .expect("could not list the threads")
            .flatten();
        let names =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok());
        names.map(|name| name.trim_end().to_owned()).collect()
    }

    /// Returns the disk usage of the data directory in bytes.
    pub fn on_disk(&self) -> u64 {
        let output =
            Command::new("du").arg("-sB1").arg(self.data()).output().expect("could not run du");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).expect("a number")
    }

    /// Returns what the process has logged so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Makes the test fail if the log has an unexpected warning or error when this is dropped. It
    /// must be dropped before its servers, because it would warn of their end.
    pub fn forbid_warnings(&mut self) {
        self.forbids_warnings = true;
    }

    /// Allows the warnings and errors that contain this phrase, in the whole log. The empty phrase
    /// allows all.
    pub fn expect_warning(&self, phrase: &str) {
        self.expected_warnings.lock().unwrap().push(phrase.to_owned());
    }

    /// Returns the warnings and errors that have been logged so far, except the expected ones.
    pub fn unexpected_warnings(&self) -> Vec<String> {
        let log = self.log();
        let expected = self.expected_warnings.lock().unwrap();
        crate::warnings::unexpected(&log, &expected).into_iter().map(str::to_owned).collect()
    }

    pub fn admin_port(&self) -> u16 {
        self.admin
    }

    pub fn admin_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.admin)
    }

    /// Runs an untorn command against the daemon's admin address.
    pub fn admin_command(&self, arguments: &[&str]) -> Output {
        let mut command = binary();
        command.args(arguments).arg("--admin").arg(self.admin_url());
        tokio::task::block_in_place(|| command.output().expect("could not run untorn"))
    }

    /// Runs an untorn command with the daemon's configuration file.
    pub fn config_command(&self, arguments: &[&str]) -> Output {
        let mut command = binary();
        command.args(arguments).arg("--config").arg(self.config());
        tokio::task::block_in_place(|| command.output().expect("could not run untorn"))
    }

    /// Returns the port of the metrics listener on 127.0.0.1.
    pub fn metrics_port(&self) -> u16 {
        self.metrics
    }

    /// Returns the Prometheus metrics, or an empty string while the daemon is not listening.
    pub fn metrics(&self) -> String {
        http_get(self.metrics, "/metrics").unwrap_or_default()
    }

    /// Returns what `untorn status --format json` prints, or `None` if the daemon does not respond.
    /// It uses HTTP, because tests poll, and starting the program costs more than the status.
    pub fn status(&self) -> Option<Value> {
        status_at(self.admin)
    }

    /// Runs `untorn status --wait`, which must succeed.
    pub fn until_green(&self) {
        let timeout = format!("--timeout={}s", WAIT_TIMEOUT.as_secs());
        let waited = self.admin_command(&["status", "--wait", &timeout]);
        assert!(waited.status.success(), "{}", String::from_utf8_lossy(&waited.stderr));
    }

    /// Returns the safe time in the format that `scan --at` accepts.
    pub fn safe_time(&self) -> String {
        let status = self.status().expect("the daemon should respond");
        status["safe_time"].as_str().expect("there should be a safe time").to_owned()
    }

    /// Runs `untorn explain` and returns every matching transaction, or none if the name is
    /// unknown.
    pub fn explain(&self, transaction: &str) -> Vec<Value> {
        json_lines(&self.admin_command(&["explain", transaction, "--format", "json"]))
    }

    /// Runs `untorn scan` and returns its standard output, or its standard error if it fails.
    pub fn scan(&self, table: &str, at: &str, format: &str) -> Result<String, String> {
        let output =
            self.admin_command(&["scan", "--table", table, "--at", at, "--format", format]);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("UTF-8");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Waits until the status satisfies `predicate`, and returns it.
    pub async fn until_status(&self, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        self.until(what, || self.status().filter(&predicate)).await
    }

    /// Waits until the daemon is ready and every copy is done.
    pub async fn until_ready(&self) {
        self.until_status("ready", |status| {
            let streams = status["streams"].as_array().expect("streams");
            status["ready"] == true
                && streams.iter().all(|stream| stream["copy"]["state"] == "done")
        })
        .await;
    }

    /// Waits until a transaction of this name waits for `cause`, and returns its explanation.
    pub async fn until_waits_for(
        &self,
        transaction: &str,
        cause: &str,
        tablet: Option<&str>,
    ) -> Value {
        let what = format!("{transaction} waits for {cause} {tablet:?}");
        let is_match = |found: &Value| {
            found["waits_for"]["cause"] == cause
                && tablet.is_none_or(|tablet| found["waits_for"]["tablet"] == tablet)
        };
        self.until(&what, || self.explain(transaction).into_iter().find(is_match)).await
    }

    /// Waits until no transaction of this name waits for anything: each is applied, and perhaps
    /// garbage-collected.
    pub async fn until_finished(&self, transaction: &str) {
        let what = format!("{transaction} has finished");
        self.until(&what, || {
            self.explain(transaction).iter().all(|found| found["waits_for"].is_null()).then_some(())
        })
        .await;
    }

    /// Polls until `probe` returns `Some`.
    pub async fn until<T>(&self, what: &str, probe: impl Fn() -> Option<T>) -> T {
        let started_at = Instant::now();
        loop {
            let polled_at = Instant::now();
            if let Some(value) = probe() {
                return value;
            }
            if started_at.elapsed() > WAIT_TIMEOUT {
                let status = self.admin_command(&["status"]);
                panic!(
                    "timed out waiting for: {what}\n{}\n{}",
                    String::from_utf8_lossy(&status.stdout),
                    self.log()
                );
            }
            super::pace::back_off(started_at, polled_at).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.kill();
        }
        if std::thread::panicking() {
            // The log is deleted with the directory, so a failing test prints it now.
            eprintln!("untorn {}:\n{}", self.command, self.log());
        } else if self.forbids_warnings {
            let warnings = self.unexpected_warnings().join("\n");
            assert!(warnings.is_empty(), "unexpected warnings:\n{warnings}\n\n{}", self.log());
        }
    }
}

/// Like [`Daemon::status`], for a task that does not have the daemon.
pub fn status_at(admin_port: u16) -> Option<Value> {
    let response = http_get(admin_port, "/status").ok()?;
    serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
}

/// Returns a response with its header.
fn http_get(port: u16, path: &str) -> std::io::Result<String> {
    tokio::task::block_in_place(|| {
        let mut connection = std::net::TcpStream::connect(("127.0.0.1", port))?;
        // A frozen daemon accepts connections, but never responds.
        connection.set_read_timeout(Some(Duration::from_secs(30)))?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n");
        connection.write_all(request.as_bytes())?;
        let mut text = String::new();
        connection.read_to_string(&mut text)?;
        Ok(text)
    })
}

/// Returns a command for the binary, without the developer's `UNTORN*` and `PG*` environment
/// variables.
pub fn binary() -> Command {
    without_user_settings(Command::new(binary_path()))
}

/// Makes a command store its data in `dir` and listen on free ports, because the default
/// directories and ports may be in use.
pub fn isolate_in(command: &mut Command, dir: &Path) {
    command.env("UNTORN__DATA_DIR", dir.join("data"));
    for key in ["UNTORN__ADMIN__LISTEN", "UNTORN__METRICS__LISTEN"] {
        command.env(key, "127.0.0.1:0");
    }
}

/// Returns the path of the `untorn` binary in the running program's target directory, unless
/// `UNTORN_TEST_PROGRAM` has the absolute path of another build. Its file name must be `untorn`.
pub fn binary_path() -> PathBuf {
    if let Some(program) = std::env::var_os("UNTORN_TEST_PROGRAM") {
        return program.into();
    }
    // Tests are in `target/PROFILE/deps`, and the laboratory is in `target/PROFILE/examples`.
    let program = std::env::current_exe().expect("could not find the test program's path");
    program.ancestors().nth(2).expect("the target directory").join("untorn")
}

/// Parses standard output as one JSON value per line.
pub fn json_lines(output: &Output) -> Vec<Value> {
    let lines = output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines
        .map(|line| serde_json::from_slice(line).expect("standard output should contain only JSON"))
        .collect()
}
