//! Connections behave like libpq's, against common server setups.

use std::fmt::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use untorn_pg_client::Target;
use untorn_source::postgres::SourceSessions;
use untorn_support::daemon::{Daemon, isolate_in, source_of};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::process::free_port;

/// The timeout of every wait. It only bounds the test and is not a property under test.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens an SQL session and a replication session, and returns the first error.
async fn connect(url: &str) -> Result<(), String> {
    let target = Target::parse("a", url, None).map_err(|error| error.to_string())?;
    target.sql().await.map_err(|failure| failure.message)?;
    target.replication(TIMEOUT).await.map_err(|error| error.to_string())?;
    Ok(())
}

/// The server sends its messages at once, and must get neither the password nor a query.
#[tokio::test]
async fn a_server_cannot_leave_the_required_authentication_method() {
    const SCRAM: &[u8] = b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0";
    const CLEARTEXT: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
    const ACCEPTED: &[u8] = b"R\0\0\0\x08\0\0\0\0";
    const NOTICE: &[u8] = b"N\0\0\0\x09Mhi\0\0";
    const READY: &[u8] = b"Z\0\0\0\x05I";
    let scripts = [
        [SCRAM, CLEARTEXT].concat(),
        [NOTICE, CLEARTEXT].concat(),
        [SCRAM, ACCEPTED, READY].concat(),
        READY.to_vec(),
    ];
    for script in scripts {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!(
            "postgres://reader:secret@{address}/app?sslmode=disable&require_auth=scram-sha-256"
        );
        let target = Target::parse("a", &url, None).unwrap();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.write_all(&script).await.unwrap();
            socket.shutdown().await.unwrap();
            let mut received = Vec::new();
            socket.read_to_end(&mut received).await.ok();
            String::from_utf8_lossy(&received).into_owned()
        };
        let client = async { target.replication(TIMEOUT).await.is_ok() };
        let (received, is_open) = tokio::join!(server, client);
        assert!(received.contains("reader") && !is_open, "{received:?}");
        assert!(!received.contains("secret") && !received.contains("SELECT"), "{received:?}");
    }
}

/// A PgBouncer in front of a server. It is killed on drop.
pub(super) struct Pooler {
    process: Child,
    port: u16,
    _dir: TempDir,
}

impl Pooler {
    pub(super) async fn start(server: &Postgres, mode: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let users = dir.path().join("users");
        std::fs::write(&users, "\"postgres\" \"\"\n").unwrap();
        let text = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nauth_type = trust\nauth_file = {}\npool_mode = {mode}\n\
             unix_socket_dir =\nignore_startup_parameters = options,extra_float_digits\n",
            server.port(),
            users.display()
        );
        let config = dir.path().join("pool.ini");
        std::fs::write(&config, text).unwrap();
        // It refuses to run as root.
        let mut command = Command::new("setpriv");
        command.args(["--reuid", "nobody", "--regid", "nogroup", "--clear-groups", "pgbouncer"]);
        if std::fs::metadata("/proc/self")
            .map(|metadata| std::os::unix::fs::MetadataExt::uid(&metadata))
            .unwrap()
            != 0
        {
            command = Command::new("pgbouncer");
        }
        let process = command.arg(&config).stderr(Stdio::null()).spawn();
        let process = process.expect("pgbouncer is not installed; run: apt-get install pgbouncer");
        let pooler = Self { process, port, _dir: dir };
        let deadline = Instant::now() + TIMEOUT;
        while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            assert!(Instant::now() < deadline, "the pooler did not start");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        pooler
    }

    pub(super) fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres?sslmode=disable", self.port)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// untorn's session settings must not leak to a pooler's other clients: their foreign keys and
/// triggers would be disabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pooler_that_shares_sessions_is_refused_with_an_explicit_error() {
    let source = [Postgres::start().await];
    let replica = Postgres::start().await;
    let tables =
        "CREATE TABLE events (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES";
    source[0].execute(&format!("{tables}; INSERT INTO events VALUES (1)")).await;
    replica.execute(tables).await;
    let into = |pooler: &Pooler| {
        let replica =
            format!("[[replica.tablets]]\nname = \"reports\"\nurl = \"{}\"\n", pooler.url());
        format!("{}[replica]\nkind = \"postgres\"\n{replica}", source_of(&source))
    };
    for mode in ["transaction", "statement"] {
        let pooler = Pooler::start(&replica, mode).await;
        let mut daemon = Daemon::new(&into(&pooler).replace("shard_a", mode));
        let checked = daemon.config_command(&["check", "--connect"]);
        let stderr = String::from_utf8_lossy(&checked.stderr);
        assert!(!checked.status.success() && stderr.contains("connection pooler"), "{stderr}");
        daemon.start();
        let named = |status: &serde_json::Value| status.to_string().contains("connection pooler");
        daemon.until_status("the status names the pooler", named).await;
        let (other_client, connection) =
            tokio_postgres::connect(&pooler.url(), tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let set = execute(&other_client, "SHOW session_replication_role").await;
        assert_eq!(set, ["origin"], "untorn's settings leak into other sessions");
    }
    let pooler = Pooler::start(&replica, "session").await;
    let mut daemon = Daemon::new(&into(&pooler).replace("shard_a", "another"));
    daemon.start();
    daemon.until_ready().await;
    assert_eq!(replica.execute("TABLE events").await, ["1"]);

    let source = Pooler::start(&source[0], "transaction").await;
    let error = connect(&source.url()).await.unwrap_err();
    assert!(error.contains("connection pooler"), "{error}");
    let target = Target::parse("a", &source.url(), None).unwrap();
    for error in
        [target.session().await.err().unwrap(), target.replication(TIMEOUT).await.err().unwrap()]
    {
        assert!(error.to_string().contains("specify the server's address"), "{error}");
    }
}

/// Certificates created with openssl as in PostgreSQL's manual, in a temporary directory.
struct Certificates(TempDir);

impl Certificates {
    fn new() -> Self {
        let certs = Self(tempfile::tempdir().unwrap());
        // A self-signed certificate.
        certs.openssl(
            "req -new -x509 -days 3650 -nodes -out self.crt -keyout self.key -subj /CN=localhost",
        );
        certs.openssl(
            "req -new -x509 -days 3650 -nodes -out root.crt -keyout root.key -subj /CN=root",
        );
        certs.openssl("req -new -nodes -out between.csr -keyout between.key -subj /CN=between");
        std::fs::write(
            certs.file("ca.cnf"),
            "basicConstraints = critical, CA:true\nkeyUsage = keyCertSign\n",
        )
        .unwrap();
        certs.openssl(
            "x509 -req -in between.csr -days 3650 -extfile ca.cnf -CA root.crt -CAkey root.key \
             -CAcreateserial -out between.crt",
        );
        // Certificates without extensions are X.509 version 1.
        for (name, common_name, issuer) in [
            ("old", "localhost", "root"),
            ("below", "localhost", "between"),
            ("other", "db.example", "root"),
        ] {
            certs.openssl(&format!(
                "req -new -nodes -out {name}.csr -keyout {name}.key -subj /CN={common_name}"
            ));
            certs.openssl(&format!(
                "x509 -req -in {name}.csr -days 3650 -CA {issuer}.crt -CAkey {issuer}.key \
                 -CAcreateserial -out {name}.crt"
            ));
        }
        certs
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, names: &[&str]) -> String {
        names.iter().map(|name| std::fs::read_to_string(self.file(name)).unwrap()).collect()
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(self.0.path()).stderr(Stdio::null());
        assert!(command.status().expect("could not run openssl").success(), "openssl {arguments}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_that_libpq_trusts_are_trusted() {
    let certs = Certificates::new();
    let server = Postgres::start().await;
    let port = server.port();
    let url =
        |host: &str, params: &str| format!("postgres://postgres@{host}:{port}/postgres?{params}");
    let root = |name: &str| format!("&sslrootcert={}", certs.file(name).display());
    for (chain, key, trusted) in [
        (&["self.crt"][..], "self.key", "self.crt"),
        (&["old.crt"], "old.key", "root.crt"),
        (&["below.crt", "between.crt"], "below.key", "root.crt"),
    ] {
        server.offer_tls(&certs.text(chain), &certs.text(&[key])).await;
        // The server reloads its certificate asynchronously.
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) =
            connect(&url("localhost", &format!("sslmode=verify-full{}", root(trusted)))).await
        {
            assert!(Instant::now() < deadline, "{chain:?}: {error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for (host, params) in [
            ("localhost", String::new()),
            ("localhost", "sslmode=require&channel_binding=require".to_owned()),
            (
                "127.0.0.1",
                format!("sslmode=verify-ca{}&ssl_max_protocol_version=TLSv1.2", root(trusted)),
            ),
        ] {
            // Channel binding requires password authentication.
            let connected = connect(&url(host, &params)).await;
            assert_eq!(
                connected.is_ok(),
                !params.contains("channel_binding"),
                "{chain:?} {params}: {connected:?}"
            );
        }
        let wrong_ca =
            connect(&url("localhost", &format!("sslmode=verify-ca{}", root("other.crt")))).await;
        assert!(wrong_ca.is_err(), "{chain:?} should not verify against the wrong CA");
        let name = connect(&url("127.0.0.1", &format!("sslmode=verify-full{}", root(trusted))))
            .await
            .unwrap_err();
        assert!(name.contains("not valid for name"), "{chain:?}: {name}");
    }

    // Channel binding also works with a version 1 certificate.
    server.execute("CREATE ROLE reader LOGIN REPLICATION PASSWORD 'x y'").await;
    server.require_passwords().await;
    let bound = |password: &str| {
        format!(
            "postgres://reader:{password}@localhost:{port}/postgres?sslmode=require&channel_binding=require"
        )
    };
    connect(&bound("x%20y")).await.unwrap();
    assert!(connect(&bound("xy")).await.unwrap_err().contains("password authentication failed"));
}

/// Replaces `pg_hba.conf` and waits for the server to reload it.
async fn set_hba_rules(server: &Postgres, rules: &str) {
    let file = server.socket_dir().join("data/pg_hba.conf");
    std::fs::write(file, format!("local all postgres trust\nhost all postgres all trust\n{rules}"))
        .unwrap();
    server.execute("SELECT pg_reload_conf()").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_is_found_where_libpq_finds_it() {
    let certs = Certificates::new();
    let server = Postgres::start().await;
    let standby = server.standby().await;
    server.offer_tls(&certs.text(&["self.crt"]), &certs.text(&["self.key"])).await;
    let password = "a:b\\c ?#%/@&=+'\"é";
    server
        .execute(&format!(
            "CREATE ROLE reader LOGIN REPLICATION PASSWORD '{}'; CREATE ROLE plain LOGIN REPLICATION;
             ALTER ROLE plain SET default_transaction_read_only = on",
            password.replace('\'', "''")
        ))
        .await;
    let hba = "hostssl all plain all reject\nhost all plain all trust\nhostssl replication plain all \
         reject\nhost replication plain all trust\nlocal all all scram-sha-256\nhost all all all \
         scram-sha-256\nhost replication all all scram-sha-256\nlocal replication all \
         scram-sha-256\n";
    set_hba_rules(&server, hba).await;
    let port = server.port();

    // The password once fully percent-encoded, and once encoded only where necessary.
    let encoded = password.bytes().fold(String::new(), |mut out, byte| {
        write!(out, "%{byte:02X}").unwrap();
        out
    });
    connect(&format!("postgres://reader:{encoded}@127.0.0.1:{port}/postgres")).await.unwrap();
    connect(&format!("postgres://reader:a:b\\c ?#%25%2F%40&=+'\"é@127.0.0.1:{port}/postgres"))
        .await
        .unwrap();

    // `prefer` falls back to plaintext if `pg_hba.conf` rejects TLS connections.
    connect(&format!("postgres://plain@127.0.0.1:{port}/postgres")).await.unwrap();
    connect(&format!("postgres://plain@127.0.0.1:{port}/postgres?sslmode=allow")).await.unwrap();
    let error = connect(&format!("postgres://plain@127.0.0.1:{port}/postgres?sslmode=require"))
        .await
        .unwrap_err();
    assert!(error.contains("pg_hba.conf"), "{error}");

    // Among several hosts the primary is chosen, even if the role is read-only by default.
    let hosts = format!("127.0.0.1:{},127.0.0.1:{port}", standby.port());
    connect(&format!("postgres://plain@{hosts}/postgres?target_session_attrs=primary"))
        .await
        .unwrap();
    let both = format!("127.0.0.1:{0},127.0.0.1:{0}", standby.port());
    let error = connect(&format!("postgres://postgres@{both}/postgres")).await.unwrap_err();
    assert!(error.contains("no host accepts writes") && error.contains("a standby"), "{error}");

    // The password file is searched for each host, and for a socket by its directory.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pass");
    let line = |host: &str| {
        format!("{host}:{port}:*:reader:{}\n", password.replace('\\', "\\\\").replace(':', "\\:"))
    };
    let socket = server.socket_dir().to_str().unwrap().to_owned();
    let write = |mode: u32| {
        std::fs::write(&file, line("127.0.0.1") + &line(&socket)).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    write(0o600);
    let passfile = format!("passfile={}", file.display());
    connect(&format!("postgres://reader@127.0.0.1:1,127.0.0.1:{port}/postgres?{passfile}"))
        .await
        .unwrap();
    connect(&format!("postgres://reader@/postgres?host={socket}&port={port}&{passfile}"))
        .await
        .unwrap();
    write(0o644);
    let error = connect(&format!("postgres://reader@127.0.0.1:{port}/postgres?{passfile}"))
        .await
        .unwrap_err();
    assert!(error.contains("chmod 600"), "{error}");

    // The environment supplies the other parameters, and the password never appears in the output.
    let services = dir.path().join("services");
    std::fs::write(&services, format!("[shop]\nhost=127.0.0.1\nport={port}\ndbname=postgres\n"))
        .unwrap();
    server.execute("CREATE PUBLICATION untorn").await;
    let checked = |password: &str| {
        let text = "data_dir = \"d\"\n[source]\nkind = \"postgres\"\n[[source.tablets]]\nname = \"a\"\n\
             url = \"postgres://reader@/?service=shop\"\npublication = \"untorn\"\nslot = \"a\"\n\
             ";
        let config = dir.path().join("untorn.toml");
        std::fs::write(&config, text).unwrap();
        check(&config, &services, password)
    };
    let output = checked(password);
    assert!(output.contains("no faults"), "{output}");
    let output = checked("wr0ng");
    assert!(
        output.contains("password authentication failed") && !output.contains("wr0ng"),
        "{output}"
    );
}

fn check(config: &Path, services: &Path, password: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_untorn"));
    isolate_in(
        command.args(["check", "--connect", "--config"]).arg(config),
        config.parent().unwrap(),
    );
    command.env("PGSERVICEFILE", services).env("PGPASSWORD", password);
    let output = tokio::task::block_in_place(|| command.output().unwrap());
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Role and database defaults affect neither the text format of values nor a session's behavior.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_default_reaches_a_session() {
    let server = Postgres::start().await;
    server.execute("CREATE ROLE strange LOGIN REPLICATION").await;
    let strange = [
        ("datestyle", "SQL, DMY", "ISO, MDY"),
        ("intervalstyle", "iso_8601", "postgres"),
        ("timezone", "Asia/Kolkata", "UTC"),
        ("bytea_output", "escape", "hex"),
        ("extra_float_digits", "-5", "3"),
        ("array_nulls", "off", "on"),
        ("xmloption", "document", "content"),
        ("standard_conforming_strings", "off", "on"),
        ("transform_null_equals", "on", "off"),
        ("quote_all_identifiers", "on", "off"),
        ("default_transaction_isolation", "serializable", "read committed"),
        ("default_transaction_deferrable", "on", "off"),
        ("client_min_messages", "error", "notice"),
        ("exit_on_error", "on", "off"),
        ("statement_timeout", "1min", "0"),
        ("lock_timeout", "1ms", "0"),
        ("idle_session_timeout", "1min", "0"),
        ("idle_in_transaction_session_timeout", "1min", "0"),
    ];
    for (name, value, _) in strange {
        server
            .execute(&format!(
                "ALTER ROLE strange SET {name} = {}",
                value.split(", ").map(|one| format!("'{one}'")).collect::<Vec<_>>().join(", ")
            ))
            .await;
    }
    server.execute("ALTER DATABASE postgres SET search_path = nowhere").await;
    let url = server.url("postgres").replace("postgres@", "strange@");
    let target = Target::parse("a", &url, None).unwrap();
    let mut sql = target.sql().await.unwrap();
    let mut source = target.session().await.unwrap();
    let mut replication = target.replication(TIMEOUT).await.unwrap();
    for (name, _, expected) in strange {
        let show = format!("SHOW {name}");
        assert_eq!(sql.text(&show).await.unwrap().as_deref(), Some(expected), "{name}");
        let streamed = replication.command(&show).await.unwrap();
        let expected = if name == "lock_timeout" { "1min" } else { expected };
        assert_eq!(streamed, [Some(expected.to_owned())], "{name}");
    }
    // A replica's triggers and indexes may need the role's `search_path`. Names from a source are
    // always schema-qualified.
    assert_eq!(sql.text("SHOW search_path").await.unwrap().as_deref(), Some("nowhere"));
    assert_eq!(source.text("SHOW search_path").await.unwrap().as_deref(), Some(""));
    assert_eq!(replication.command("SHOW search_path").await.unwrap(), [Some(String::new())]);
}
