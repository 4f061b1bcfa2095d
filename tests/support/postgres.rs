//! Real PostgreSQL servers in temporary directories.
//!
//! They have version 15, unless `UNTORN_TEST_PG` names the directory of other programs.
//! `UNTORN_TEST_PG_REPLICA` does the same for replicas only.

use super::daemon::WAIT_TIMEOUT;
use super::process::free_port;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};
use untorn_harness::process::{self, signal};
use untorn_harness::server::{self, Server};

/// How many ports a new server tries.
const PORT_ATTEMPTS: u32 = 5;

/// A database cluster and its server. Dropping it kills the server and removes the directory.
pub struct Postgres {
    // Declared first, so that it is shut down before its directory is removed.
    server: Option<Server>,
    dir: TempDir,
    port: u16,
    settings: Vec<String>,
    /// The directory of its programs.
    pg_bin: PathBuf,
}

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
        server::log(self.dir.path())
    }

    /// Starts a server that is set up as a source: logical WAL, prepared transactions, no fsync.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a server with additional settings, each `name=value`, which override the usual ones.
    pub async fn start_with(settings: &[&str]) -> Self {
        Self::start_from(source_programs(), settings).await
    }

    /// Like [`Self::start`], with the version that replicas have.
    pub async fn start_replica() -> Self {
        Self::start_replica_with(&[]).await
    }

    /// Like [`Self::start_with`], with the version that replicas have.
    pub async fn start_replica_with(settings: &[&str]) -> Self {
        Self::start_from(replica_programs(), settings).await
    }

    /// Like [`Self::start_with`], with the programs in `pg_bin`.
    pub async fn start_from(pg_bin: PathBuf, settings: &[&str]) -> Self {
        Self::start_copy(template(&pg_bin), pg_bin, settings).await
    }

    /// Like [`Self::start_from`], with a cluster of version 15 that has run `sql` and then gone
    /// through pg_upgrade. Its OID counter has also wrapped around, so that new objects get the
    /// OIDs that older ones have in other catalogs.
    pub async fn start_upgraded(pg_bin: PathBuf, sql: &str, settings: &[&str]) -> Self {
        let name = format!("upgraded{}", pg_bin.to_string_lossy().replace('/', "-"));
        let version = format!("{} {sql}", programs_version(&pg_bin));
        let upgrade = async |cache: &Path| {
            let mut server = Self::start_from(default_programs(), &[]).await;
            server.execute(sql).await;
            server.remove_column_versions().await;
            server.stop();
            server.upgrade_to(pg_bin.clone());
            let data = server.dir.path().join("data");
            let mut reset = as_server(Command::new(pg_bin.join("pg_resetwal")));
            run(reset.arg("--next-oid=16384").arg(&data));
            copy_directory(&data, cache);
        };
        let runtime = tokio::runtime::Handle::current();
        let data = tokio::task::block_in_place(|| {
            crate::cache::cached(&name, &version, |cache| runtime.block_on(upgrade(cache)))
        });
        Self::start_copy(data, pg_bin, settings).await
    }

    /// Like [`Self::start_from`], with a copy of the data directory `data`.
    pub(crate) async fn start_copy(data: PathBuf, pg_bin: PathBuf, settings: &[&str]) -> Self {
        let usual = [
            "wal_level=logical",
            "max_prepared_transactions=20",
            "fsync=off",
            "max_connections=40",
        ];
        Self::start_in(copy_cluster(&data), pg_bin, &[&usual, settings].concat()).await
    }

    /// Starts a server with only these settings. They are passed on the command line, which
    /// `ALTER SYSTEM` does not override.
    pub async fn start_plain(settings: &[&str]) -> Self {
        let pg_bin = source_programs();
        Self::start_in(copy_cluster(&template(&pg_bin)), pg_bin, settings).await
    }

    async fn start_in(dir: TempDir, pg_bin: PathBuf, settings: &[&str]) -> Self {
        let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let mut postgres = Self { dir, port: 0, settings, server: None, pg_bin };
        // Another program may take the port before the server binds it.
        for _ in 0..PORT_ATTEMPTS {
            postgres.port = free_port();
            match postgres.try_start().await {
                Ok(()) => return postgres,
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                    eprintln!("set-up: port {} is in use", postgres.port);
                }
                Err(error) => panic!("set-up failed: {error}"),
            }
        }
        panic!("set-up failed: {PORT_ATTEMPTS} ports were in use\n{}", postgres.log());
    }

    /// Starts the server again after [`Self::stop`] or [`Self::kill`].
    pub async fn start_server(&mut self) {
        self.try_start().await.unwrap_or_else(|error| panic!("set-up failed: {error}"));
    }

    async fn try_start(&mut self) -> std::io::Result<()> {
        let server =
            Server::start(&self.pg_bin, self.dir.path(), self.port, &self.settings()).await?;
        self.server = Some(server);
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        self.settings.iter().map(String::as_str).collect()
    }

    /// Starts a standby of this server, which streams from it.
    pub async fn standby(&self) -> Self {
        Self::start_in(self.backup(&["-R"]), self.pg_bin.clone(), &self.settings()).await
    }

    /// Takes a base backup without WAL.
    pub fn base_backup(&self) -> TempDir {
        self.backup(&["-X", "none"])
    }

    fn backup(&self, options: &[&str]) -> TempDir {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        chown_to_server(dir.path());
        server::base_backup(&self.pg_bin, self.port, &dir.path().join("data"), options).unwrap();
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
        // Without `hot_standby`, the server accepts connections only once it is promoted.
        Self::start_in(
            dir,
            source_programs(),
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
    pub fn upgrade(&mut self) {
        self.upgrade_to(self.pg_bin.clone());
    }

    /// Like [`Self::upgrade`], to the version of the programs in `pg_bin`.
    pub fn upgrade_to(&mut self, pg_bin: PathBuf) {
        assert!(self.server.is_none(), "the server must be shut down");
        let old = self.dir.path().join("data");
        let new = self.dir.path().join("new");
        server::initdb(&pg_bin, &new).unwrap();
        // Version 18 enables checksums by default, and both clusters must have the same setting.
        if major_version(&self.pg_bin) < 18 && major_version(&pg_bin) >= 18 {
            let mut checksums = as_server(Command::new(pg_bin.join("pg_checksums")));
            run(checksums.args(["--disable", "--no-sync"]).arg(&new));
        }
        let mut upgrade = as_server(Command::new(pg_bin.join("pg_upgrade")));
        upgrade.arg("-b").arg(&self.pg_bin).arg("-B").arg(&pg_bin).args([
            "-U",
            "postgres",
            "--no-sync",
        ]);
        upgrade.arg("-d").arg(&old).arg("-D").arg(&new).arg("-s").arg(self.dir.path());
        let settings: Vec<String> =
            self.settings.iter().map(|setting| format!("-c {setting}")).collect();
        upgrade.arg("-o").arg(settings.join(" "));
        let output = upgrade.current_dir(self.dir.path()).output().unwrap();
        if !output.status.success() {
            // The cause is only in log files, which are removed with the directory.
            let mut errors = Command::new("grep");
            errors.args(["-rh", "-A5", "ERROR"]).arg(new.join("pg_upgrade_output.d"));
            panic!("pg_upgrade: {output:?}\n{}", process::run(&mut errors).unwrap_or_default());
        }
        self.pg_bin = pg_bin;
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
        let deadline = Instant::now() + WAIT_TIMEOUT;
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
        self.server.take().expect("the server should be running").stop().unwrap();
    }

    /// Removes an option that PostgreSQL 15.20 gives columns by itself, and on which `pg_upgrade`
    /// to 18.6 fails.
    pub async fn remove_column_versions(&self) {
        let remove =
            "UPDATE pg_attribute SET attoptions = NULL WHERE attoptions::text ~ 'pg_attver'";
        for database in self.execute("SELECT datname FROM pg_database WHERE datallowconn").await {
            execute(&self.connect_to(&database).await, remove).await;
        }
    }

    /// Like [`Self::stop`], but fails instead of hanging if a session prevents the shutdown.
    pub fn stop_or_fail(&mut self) {
        let mut pg_ctl = as_server(Command::new(self.pg_bin.join("pg_ctl")));
        pg_ctl.args(["stop", "--mode=fast", &format!("--timeout={}", WAIT_TIMEOUT.as_secs())]);
        run(pg_ctl.arg("-D").arg(self.dir.path().join("data")));
        self.stop();
    }

    /// Shuts the server down, and copies its data directory for [`Self::start_copy`].
    pub(crate) fn save(mut self, to: &Path) {
        self.stop();
        copy_directory(&self.dir.path().join("data"), to);
    }

    /// Suspends all of the server's processes, as if its machine hung but still acknowledged
    /// packets.
    pub fn freeze(&self) -> Frozen {
        Frozen(self.server.as_ref().expect("the server should be running").freeze().unwrap())
    }

    /// Simulates a crash by killing the server and all its processes. None is left when this
    /// returns: one that still wrote concurrently with the next server would corrupt the cluster.
    pub fn kill(&mut self) {
        let server = self.server.take().expect("the server should be running");
        // Frozen processes cannot start new ones, so the list stays complete.
        let pids = server.freeze().unwrap();
        signal("KILL", &pids).unwrap();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while pids.iter().any(|pid| is_running(*pid)) {
            assert!(Instant::now() < deadline, "a server process did not exit");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the directory of the programs of this server's version.
    pub fn programs(&self) -> &Path {
        &self.pg_bin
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
        server::url(self.port, database)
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

    /// Fails with advice unless this extension is installed.
    pub async fn require_extension(&self, name: &str) {
        let query = format!("SELECT 1 FROM pg_available_extensions WHERE name = '{name}'");
        let is_installed = !self.execute(&query).await.is_empty();
        assert!(is_installed, "this test needs {name}; install it with: tests/install all");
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

    /// Keeps copies from taking their snapshots, until the session is dropped.
    pub async fn delay_copies(&self) -> Client {
        let session = self.connect().await;
        execute(&session, untorn_harness::server::DELAY_COPIES).await;
        session
    }

    /// Returns the name of the server's only permanent slot, which depends on the variant.
    pub async fn slot(&self) -> String {
        self.until_rows("SELECT slot_name FROM pg_replication_slots WHERE NOT temporary")
            .await
            .concat()
    }

    /// Sends a signal to the walsender of a slot, once it has one.
    pub async fn signal_walsender(&self, slot: &str, signal: &str) {
        let pid = format!(
            "SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{slot}' AND active"
        );
        process::signal(signal, &[self.until_rows(&pid).await[0].parse().unwrap()]).unwrap();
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
        let session = self.connect().await;
        loop {
            let rows = execute(&session, sql).await;
            if !rows.is_empty() {
                return rows;
            }
            assert!(Instant::now() < deadline, "timed out waiting for a row: {sql}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The processes of a frozen server. They continue when this is dropped.
pub struct Frozen(Vec<u32>);

impl Drop for Frozen {
    fn drop(&mut self) {
        signal("CONT", &self.0).ok();
    }
}

/// Whether a process is still running. A zombie is not.
fn is_running(pid: u32) -> bool {
    process::stat(pid).is_some_and(|fields| fields[0] != "Z" && fields[0] != "X")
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

/// Returns a temporary directory with a copy of a database cluster in `data`.
fn copy_cluster(data: &Path) -> TempDir {
    let dir = tempfile::tempdir().expect("could not create a temporary directory");
    copy_directory(data, &dir.path().join("data"));
    chown_to_server(dir.path());
    dir
}

/// Much of a cluster is the unused end of its WAL, which a sparse copy does not write.
fn copy_directory(from: &Path, to: &Path) {
    run(Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to));
}

/// Returns a text that changes whenever the cached clusters of these programs become unusable.
pub(crate) fn programs_version(pg_bin: &Path) -> String {
    let server = pg_bin.join("postgres");
    let installed_at = server.metadata().and_then(|file| file.modified()).unwrap();
    format!("{server:?} {installed_at:?} {:?}", server::server_user().unwrap())
}

/// Returns a cluster to copy from, because `initdb` takes seconds.
fn template(pg_bin: &Path) -> PathBuf {
    let version = programs_version(pg_bin);
    let name = format!("initdb{}", pg_bin.to_string_lossy().replace('/', "-"));
    crate::cache::cached(&name, &version, |template| {
        // The server's user may have no access to the repository.
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        chown_to_server(dir.path());
        server::initdb(pg_bin, &dir.path().join("data")).unwrap();
        copy_directory(&dir.path().join("data"), template);
    })
}

/// Returns the directory of the programs that sources run, and all servers that are not replicas.
pub fn source_programs() -> PathBuf {
    std::env::var_os("UNTORN_TEST_PG").map_or_else(default_programs, PathBuf::from)
}

/// Returns the directory of the programs of version 15, whichever versions are being tested.
pub fn default_programs() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let debian = PathBuf::from("/usr/lib/postgresql/15/bin");
    let mut dirs = std::iter::once(debian).chain(std::env::split_paths(&path));
    dirs.find(|dir| dir.join("initdb").exists())
        .expect("this test needs PostgreSQL 15; install it with tests/install")
}

pub fn replica_programs() -> PathBuf {
    std::env::var_os("UNTORN_TEST_PG_REPLICA").map_or_else(source_programs, PathBuf::from)
}

fn major_version(pg_bin: &Path) -> u32 {
    std::fs::read_to_string(template(pg_bin).join("PG_VERSION")).unwrap().trim().parse().unwrap()
}

/// Returns the directory of the newest client programs, which work with sources and replicas.
pub fn client_programs() -> &'static Path {
    static NEWEST: OnceLock<PathBuf> = OnceLock::new();
    NEWEST.get_or_init(|| {
        std::cmp::max_by_key(source_programs(), replica_programs(), |dir| major_version(dir))
    })
}

/// Returns the path of a client program.
pub fn program(name: &str) -> PathBuf {
    client_programs().join(name)
}

/// See [`server::as_server_user`].
pub fn as_server(command: Command) -> Command {
    server::as_server_user(command).unwrap()
}

/// See [`server::chown_to_server`].
pub fn chown_to_server(path: &Path) {
    server::chown_to_server(path).unwrap();
}

fn run(command: &mut Command) {
    process::run(command).unwrap_or_else(|error| panic!("{error}"));
}
