//! Real PostgreSQL 15 servers in temporary directories.

use super::daemon::WAIT_TIMEOUT;
use super::process::free_port;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// How long a server may take to start. Only a broken server takes this long.
const START_DEADLINE: Duration = Duration::from_secs(60);
/// How many ports a new server tries.
const PORT_ATTEMPTS: u32 = 5;

/// A database cluster and its server. Dropping it kills the server and removes the directory.
pub struct Postgres {
    dir: TempDir,
    port: u16,
    settings: Vec<String>,
    server: Option<Child>,
    /// The path of the `postgres` binary.
    program: PathBuf,
}

/// The only startup failure that is retried.
struct PortInUse;

/// A child process that is killed on drop.
pub struct Running(Child);

impl Running {
    /// Waits for the process to exit, and asserts that it succeeded.
    pub fn wait(mut self) {
        assert!(self.0.wait().expect("could not check the process's status").success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Postgres {
    /// Returns the server's log since its last start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Starts a server that is set up as a source: logical WAL, prepared transactions, no fsync.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a server with additional settings, each `name=value`, which override the usual ones.
    pub async fn start_with(settings: &[&str]) -> Self {
        Self::start_program(program("postgres"), settings).await
    }

    /// Like `start_with`, but with the `postgres` binary of any version 15 installation.
    pub async fn start_program(program: PathBuf, settings: &[&str]) -> Self {
        let usual = [
            "wal_level=logical",
            "max_prepared_transactions=20",
            "fsync=off",
            "max_connections=40",
        ];
        Self::start_in(new_cluster(), program, &[&usual, settings].concat()).await
    }

    /// Starts a server with only these settings. They are passed on the command line, which
    /// `ALTER SYSTEM` does not override.
    pub async fn start_plain(settings: &[&str]) -> Self {
        Self::start_in(new_cluster(), program("postgres"), settings).await
    }

    async fn start_in(dir: TempDir, program: PathBuf, settings: &[&str]) -> Self {
        let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let mut postgres = Self { dir, port: 0, settings, server: None, program };
        // Another program may take the port before the server binds it.
        for _ in 0..PORT_ATTEMPTS {
            postgres.port = free_port();
            if postgres.try_start().await.is_ok() {
                return postgres;
            }
            eprintln!("set-up: port {} is in use", postgres.port);
        }
        panic!("set-up failed: {PORT_ATTEMPTS} ports were in use\n{}", postgres.log());
    }

    /// Starts the server again after [`Self::stop`] or [`Self::kill`].
    pub async fn start_server(&mut self) {
        let started = self.try_start().await;
        assert!(started.is_ok(), "set-up failed: port {} is in use\n{}", self.port, self.log());
    }

    async fn try_start(&mut self) -> Result<(), PortInUse> {
        let data = self.dir.path().join("data");
        let mut command = as_server(Command::new(&self.program));
        command.arg("-D").arg(&data).arg("-p").arg(self.port.to_string());
        command.arg("-k").arg(self.dir.path()).arg("-h").arg("127.0.0.1");
        // A server that connects to other servers looks for certificates in its home directory.
        command.env("HOME", self.dir.path());
        for setting in &self.settings {
            command.arg("-c").arg(setting);
        }
        let log = std::fs::File::create(self.dir.path().join("log"))
            .expect("could not open the log file");
        command.stdout(Stdio::null()).stderr(log).stdin(Stdio::null());
        let process = self.server.insert(command.spawn().expect("could not start postgres")).id();
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            if let Some(status) = self
                .server
                .as_mut()
                .and_then(|server| server.try_wait().expect("could not check the server's status"))
            {
                self.server = None;
                // The server's messages are not translated: its cluster has the locale C.
                let log = self.log();
                assert!(
                    log.contains("could not create any TCP/IP sockets"),
                    "the server exited: {status}\n{log}"
                );
                return Err(PortInUse);
            }
            // Until this server has bound the port, a response on that port comes from another
            // server.
            if has_bound(&data, process)
                && tokio_postgres::connect(&self.url("postgres"), NoTls).await.is_ok()
            {
                return Ok(());
            }
            assert!(
                Instant::now() < deadline,
                "set-up failed: the server did not start\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Starts a standby of this server, which streams from it.
    pub async fn standby(&self) -> Self {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        chown_to_server(dir.path());
        let mut backup = as_server(Command::new(program("pg_basebackup")));
        backup.args([
            "-h",
            "127.0.0.1",
            "-U",
            "postgres",
            "-R",
            "-X",
            "stream",
            "-c",
            "fast",
            "-p",
        ]);
        backup.arg(self.port.to_string()).arg("-D").arg(dir.path().join("data"));
        run(&mut backup);
        let settings: Vec<&str> = self.settings.iter().map(String::as_str).collect();
        Self::start_in(dir, self.program.clone(), &settings).await
    }

    /// Takes a base backup without WAL.
    pub fn base_backup(&self) -> TempDir {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        chown_to_server(dir.path());
        let mut backup = as_server(Command::new(program("pg_basebackup")));
        backup.args(["-h", "127.0.0.1", "-U", "postgres", "-N", "-X", "none", "-c", "fast", "-p"]);
        run(backup
            .arg(self.port.to_string())
            .arg("-D")
            .arg(dir.path().join("data"))
            .stderr(Stdio::null()));
        dir
    }

    /// Recovers a copy of a base backup from an archive, with the settings in a file, and waits
    /// until it is promoted.
    pub async fn recover(backup: &Path, archive: &Path, settings: &Path) -> Self {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        let data = dir.path().join("data");
        run(Command::new("cp").arg("-a").arg(backup.join("data")).arg(&data));
        chown_to_server(dir.path());
        let settings = std::fs::read(settings).expect("could not read the settings");
        for (name, text) in [("postgresql.auto.conf", settings), ("recovery.signal", Vec::new())] {
            std::fs::write(data.join(name), text).expect("could not write the settings");
            chown_to_server(&data.join(name));
        }
        let restore = format!("restore_command=cp {}/%f %p", archive.display());
        Self::start_in(
            dir,
            program("postgres"),
            &[&restore, "hot_standby=off", "max_prepared_transactions=20", "fsync=off"],
        )
        .await
    }

    /// Runs a script with psql. The error is psql's standard error.
    pub fn psql(&self, database: &str, script: &Path) -> Result<(), String> {
        let output = Command::new(program("psql"))
            .arg("-Xf")
            .arg(script)
            .arg(self.url(database))
            .output()
            .expect("could not run psql");
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    /// Copies a slot from another server, as the tools do that maintain failover slots for versions
    /// without them. Both servers must be shut down.
    pub fn take_over_slot(&self, from: &Self, slot: &str) {
        self.take_over_bare_slot(from, slot);
        let logical_dir = |of: &Self| of.dir.path().join("data/pg_logical");
        run(Command::new("cp")
            .arg("-a")
            .arg(logical_dir(from).join("snapshots"))
            .arg(logical_dir(self)));
    }

    /// Like `take_over_slot`, but without the snapshots from which the slot's decoding starts.
    pub fn take_over_bare_slot(&self, from: &Self, slot: &str) {
        assert!(self.server.is_none(), "the server must be shut down");
        let slots_dir = |of: &Self| of.dir.path().join("data/pg_replslot");
        run(Command::new("cp").arg("-a").arg(slots_dir(from).join(slot)).arg(slots_dir(self)));
    }

    /// Replaces this cluster, which must be shut down, with the result of pg_upgrade. In version 15
    /// the slots are lost.
    pub fn upgrade(&self) {
        assert!(self.server.is_none(), "the server must be shut down");
        let (old, new) = (self.dir.path().join("data"), self.dir.path().join("new"));
        initdb(&new);
        let mut upgrade = as_server(Command::new(program("pg_upgrade")));
        let programs = program("postgres").parent().expect("a directory").to_owned();
        upgrade.arg("-b").arg(&programs).arg("-B").arg(&programs).args([
            "-U",
            "postgres",
            "--no-sync",
        ]);
        upgrade.arg("-d").arg(&old).arg("-D").arg(&new).arg("-s").arg(self.dir.path());
        let settings: Vec<String> =
            self.settings.iter().map(|setting| format!("-c {setting}")).collect();
        upgrade.arg("-o").arg(settings.join(" "));
        run(upgrade.current_dir(self.dir.path()).stdout(Stdio::null()));
        std::fs::remove_dir_all(&old)
            .and_then(|()| std::fs::rename(&new, &old))
            .expect("could not replace the old directory");
    }

    /// Starts pgbench against the server.
    pub fn pgbench(&self, arguments: &[&str]) -> Running {
        let mut pgbench = Command::new(program("pgbench"));
        pgbench
            .args(["-h", "127.0.0.1", "-U", "postgres", "-p"])
            .arg(self.port.to_string())
            .args(arguments);
        pgbench.arg("postgres").stdout(Stdio::null()).stderr(Stdio::null());
        Running(pgbench.spawn().expect("could not start pgbench"))
    }

    /// Shuts the server down and starts it again.
    pub async fn restart(&mut self) {
        self.stop();
        self.start_server().await;
    }

    /// Changes a setting, `name=value`, for the next start.
    pub fn set(&mut self, setting: &str) {
        self.settings.push(setting.to_owned());
    }

    /// Terminates a slot's current reader and starts pg_recvlogical on the slot.
    pub async fn take_slot(&self, slot: &str) -> Child {
        let slots = format!("FROM pg_replication_slots WHERE slot_name = '{slot}'");
        let before = self
            .execute(&format!("SELECT active_pid, pg_terminate_backend(active_pid) {slots}"))
            .await;
        let deadline = Instant::now() + START_DEADLINE;
        let until = async |what: &str| {
            while self.execute(&format!("SELECT active {slots}")).await != [what] {
                assert!(
                    Instant::now() < deadline,
                    "slot {slot} was not taken over from {before:?}"
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        until("f").await;
        let mut command = Command::new(program("pg_recvlogical"));
        command.args([
            "-h",
            "127.0.0.1",
            "-U",
            "postgres",
            "-d",
            "postgres",
            "--start",
            "-f",
            "/dev/null",
        ]);
        command.args(["-p", &self.port.to_string(), "-S", slot]);
        command
            .args(["-o", "proto_version=3", "-o", "publication_names=untorn"])
            .stderr(Stdio::null());
        let taker = command.spawn().expect("could not start pg_recvlogical");
        until("t").await;
        taker
    }

    /// Shuts the server down, its sessions with it.
    pub fn stop(&mut self) {
        self.signal("INT");
        self.wait();
    }

    /// Suspends all of the server's processes, as if its machine hung but still acknowledged
    /// packets.
    pub fn freeze(&self) -> Frozen {
        // A stopped postmaster forks no more children.
        self.signal("STOP");
        let server = self.server.as_ref().expect("the server should be running").id();
        let frozen = Frozen([children(server), vec![server]].concat());
        frozen.signal("-STOP");
        frozen
    }

    /// Simulates a crash by killing the server and all its processes. None is left when this
    /// returns: one that still wrote concurrently with the next server would corrupt the cluster.
    pub fn kill(&mut self) {
        let server = self.server.as_ref().expect("the server should be running").id();
        // A stopped postmaster forks no more children.
        self.signal("STOP");
        let children = children(server);
        self.signal("KILL");
        for child in &children {
            let _ = Command::new("kill")
                .arg("-KILL")
                .arg(child.to_string())
                .stderr(Stdio::null())
                .status();
        }
        self.wait();
        let deadline = Instant::now() + START_DEADLINE;
        while children.iter().any(|child| is_running(*child)) {
            assert!(Instant::now() < deadline, "a server process did not exit");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory that contains the server's Unix socket.
    pub fn socket_dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a database's URL for the superuser, who needs no password.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}?sslmode=disable", self.port)
    }

    /// Opens a new session in the database `postgres`.
    pub async fn connect(&self) -> Client {
        self.connect_to("postgres").await
    }

    /// Opens a new session in this database.
    pub async fn connect_to(&self, database: &str) -> Client {
        let (client, connection) =
            tokio_postgres::connect(&self.url(database), NoTls).await.expect("a session");
        tokio::spawn(connection);
        client
    }

    /// Runs statements in a new session and returns the rows of the last query, with columns joined
    /// by `|`.
    pub async fn execute(&self, sql: &str) -> Vec<String> {
        execute(&self.connect().await, sql).await
    }

    /// Requires a password from every user except the superuser.
    pub async fn require_passwords(&self) {
        let rules = "local all postgres trust\nhost all postgres all trust\nlocal all all scram-sha-256\n\
             host all all all scram-sha-256\nlocal replication all scram-sha-256\nhost \
             replication all all scram-sha-256\n";
        std::fs::write(self.dir.path().join("data/pg_hba.conf"), rules)
            .expect("could not write the rules");
        self.execute("SELECT pg_reload_conf()").await;
    }

    /// Requires every user except the superuser to present a certificate in the user's name from
    /// this CA (PEM). The server must offer TLS.
    pub async fn require_certificates(&self, ca: &str) {
        let data = self.dir.path().join("data");
        std::fs::write(data.join("clients.crt"), ca).expect("could not write the CA certificate");
        chown_to_server(&data.join("clients.crt"));
        let rules = "local all postgres trust\nhost all postgres all trust\nhostssl all all all cert\n\
             hostssl replication all all cert\n";
        std::fs::write(data.join("pg_hba.conf"), rules).expect("could not write the rules");
        self.execute("ALTER SYSTEM SET ssl_ca_file = 'clients.crt'").await;
        self.execute("SELECT pg_reload_conf()").await;
    }

    /// Enables TLS with this certificate and key, both PEM.
    pub async fn offer_tls(&self, certificate: &str, key: &str) {
        for (name, text) in [("server.crt", certificate), ("server.key", key)] {
            let path = self.dir.path().join("data").join(name);
            std::fs::write(&path, text).expect("could not write the certificate");
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
                .expect("could not restrict the key's permissions");
            chown_to_server(&path);
        }
        self.execute("ALTER SYSTEM SET ssl = on").await;
        self.execute("SELECT pg_reload_conf()").await;
    }

    /// Sends a signal to the walsender of a slot, once it has one.
    pub async fn signal_walsender(&self, slot: &str, signal: &str) {
        let pid = format!(
            "SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{slot}' AND active"
        );
        run(Command::new("kill").arg(format!("-{signal}")).arg(&self.until_rows(&pid).await[0]));
    }

    /// Drops a slot once it is inactive: a walsender briefly outlives its client.
    pub async fn drop_slot(&self, slot: &str) {
        let inactive =
            format!("FROM pg_replication_slots WHERE slot_name = '{slot}' AND NOT active");
        self.until_rows(&format!("SELECT pg_drop_replication_slot(slot_name) {inactive}")).await;
    }

    /// Repeats a query until it returns rows.
    pub async fn until_rows(&self, sql: &str) -> Vec<String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let rows = self.execute(sql).await;
            if !rows.is_empty() {
                return rows;
            }
            assert!(Instant::now() < deadline, "timed out waiting for a row: {sql}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn signal(&self, signal: &str) {
        let server = self.server.as_ref().expect("the server should be running");
        run(Command::new("kill").arg(format!("-{signal}")).arg(server.id().to_string()));
    }

    fn wait(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.wait().expect("could not wait for the server");
        }
    }
}

/// The processes of a frozen server. They continue when this is dropped.
pub struct Frozen(Vec<u32>);

impl Frozen {
    fn signal(&self, signal: &str) {
        let pids = self.0.iter().map(u32::to_string);
        let _ = Command::new("kill").arg(signal).args(pids).stderr(Stdio::null()).status();
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.signal("-CONT");
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(mut server) = self.server.take() {
            // Immediate shutdown ends all the server's processes, whereas SIGKILL would leave its
            // children running.
            let _ = Command::new("kill").arg("-QUIT").arg(server.id().to_string()).status();
            let _ = server.wait();
        }
    }
}

/// Whether this postmaster listens on TCP: it then writes the address as the sixth line of its lock
/// file.
fn has_bound(data: &Path, postmaster: u32) -> bool {
    let lock = std::fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
    let line = |index| lock.lines().nth(index).unwrap_or_default().trim();
    line(0) == postmaster.to_string() && !line(5).is_empty()
}

/// Returns a process's state and parent ID, if the process exists.
fn state_and_parent(process: u32) -> Option<(String, u32)> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name before these fields is in parentheses and may contain any character.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().map(str::to_owned);
    Some((fields.next()?, fields.next()?.parse().ok()?))
}

fn children(of: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").expect("could not list processes").flatten();
    let processes = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    processes
        .filter(|process| state_and_parent(*process).is_some_and(|(_, parent)| parent == of))
        .collect()
}

/// Whether a process is still running. A zombie is not.
fn is_running(process: u32) -> bool {
    state_and_parent(process).is_some_and(|(state, _)| state != "Z" && state != "X")
}

/// Runs statements in a session, like [`Postgres::execute`].
pub async fn execute(client: &Client, sql: &str) -> Vec<String> {
    let messages = client.simple_query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    let mut rows = Vec::new();
    for message in messages {
        match message {
            SimpleQueryMessage::Row(row) => {
                let cells: Vec<_> =
                    (0..row.len()).map(|column| row.get(column).unwrap_or("NULL")).collect();
                rows.push(cells.join("|"));
            }
            SimpleQueryMessage::RowDescription(_) => rows.clear(),
            _ => {}
        }
    }
    rows
}

fn new_cluster() -> TempDir {
    let dir = tempfile::tempdir().expect("could not create a temporary directory");
    run(Command::new("cp").arg("-a").arg(template()).arg(dir.path().join("data")));
    chown_to_server(dir.path());
    dir
}

/// Returns a cluster to copy from, because `initdb` takes seconds.
fn template() -> PathBuf {
    let server = program("postgres");
    let installed_at = server.metadata().and_then(|file| file.modified()).unwrap();
    let version = format!("{server:?} {installed_at:?} {:?}", server_user());
    crate::cache::cached("initdb", &version, |template| {
        // The server's user may have no access to the repository.
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        chown_to_server(dir.path());
        initdb(&dir.path().join("data"));
        run(Command::new("cp").arg("-a").arg(dir.path().join("data")).arg(template));
    })
}

fn initdb(data: &Path) {
    let mut initdb = as_server(Command::new(program("initdb")));
    initdb.arg("-D").arg(data);
    initdb
        .args(["-U", "postgres", "-A", "trust", "-N", "-E", "UTF8", "--locale=C"])
        .stdout(Stdio::null());
    run(&mut initdb);
}

/// Returns the path of a PostgreSQL 15 program.
pub fn program(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let debian = PathBuf::from("/usr/lib/postgresql/15/bin");
    let found =
        std::iter::once(debian).chain(std::env::split_paths(&path)).map(|dir| dir.join(name));
    found.into_iter().find(|path| path.exists()).unwrap_or_else(|| {
        panic!("{name} of PostgreSQL 15 is not installed; run: apt-get install postgresql-15")
    })
}

/// Makes a command run as the user `postgres` if the tests run as root, because PostgreSQL refuses
/// to run as root.
pub fn as_server(mut command: Command) -> Command {
    if let Some((user, group)) = server_user() {
        command.uid(user).gid(group);
    }
    command.current_dir("/");
    command
}

/// Makes the user `postgres` the owner of a path if the tests run as root.
pub fn chown_to_server(path: &Path) {
    if let Some((user, group)) = server_user() {
        std::os::unix::fs::chown(path, Some(user), Some(group))
            .expect("could not change the directory's owner");
    }
}

fn server_user() -> Option<(u32, u32)> {
    static USER: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    let id = |arguments: &[&str]| {
        let output = Command::new("id").args(arguments).output().expect("could not run id");
        String::from_utf8_lossy(&output.stdout).trim().parse::<u32>().ok()
    };
    *USER.get_or_init(|| {
        if id(&["-u"]) != Some(0) {
            return None;
        }
        let user = id(&["-u", "postgres"]).zip(id(&["-g", "postgres"]));
        Some(user.expect("root needs the user `postgres`; run: apt-get install postgresql-15"))
    })
}

fn run(command: &mut Command) {
    let status = command.status().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(status.success(), "{command:?}: {status}");
}
