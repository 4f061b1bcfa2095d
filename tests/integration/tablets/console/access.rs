//! Authentication, and what each role may do.

use super::http::{Socket, post};
use super::{Console, code};
use postgres_protocol::password::scram_sha_256;
use serde_json::json;
use std::io::Read;
use std::path::Path;
use untorn_console::limits::CONSOLE_LOGINS_MAX;
use untorn_support::authority::{TestCa, write_atomically};
use untorn_support::daemon::Daemon;

/// One user for each role, with the same initial. `nora`, whom some tests use, has no role.
const ACCESS: &str =
    "access = [{ identity = 'vera', role = 'viewer' }, { identity = 'otto', role = 'operator' },
                                { identity = 'ada', role = 'admin' },
                                { identity = 'rita', role = 'reader' }]\n";

/// Writes a users file in which each password is the user's name repeated twice, and returns its
/// configuration line.
fn users(dir: &Path, names: &[&str]) -> String {
    let line =
        |name: &&str| format!("\"{name}\" \"{}\"\n", scram_sha_256(name.repeat(2).as_bytes()));
    write_atomically(&dir.join("users"), &names.iter().map(line).collect::<String>());
    format!("users_file = {:?}\n", dir.join("users"))
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_the_password_is_the_token() {
    let console = Console::spawn_with_keys("");
    console.daemon.until_ready().await;
    let token = console.daemon.config_command(&["token"]).stdout;
    let token = String::from_utf8(token).unwrap().trim().to_owned();
    let query = json!({ "query": "SHOW TABLETS" }).to_string();

    assert!(console.psql("", &["SHOW TABLETS"]).contains("no password supplied"));
    assert!(console.psql("password=x", &["SHOW TABLETS"]).contains("password authentication"));
    // The second has ada:x.
    for headers in ["", "Authorization: Basic YWRhOng=\r\n"] {
        assert_eq!(post(console.http, headers, &query).0, 401);
    }
    let mut socket = Socket::open(console.http, "").unwrap();
    socket.send(&json!({ "query": "SHOW TABLETS" }));
    assert_eq!(socket.next().1["code"], "28P01");

    assert_eq!(console.psql(&format!("password={token}"), &["SHOW is_superuser"]), "on\n");
    let mut socket = Socket::open(console.http, "").unwrap();
    assert_eq!(socket.request(&json!({ "user": "ada", "password": token })), json!(["I"]));
    assert!(!console.daemon.log().contains(&token));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_gives_its_users_role() {
    let dir = tempfile::tempdir().unwrap();
    let console =
        Console::start_with(&(users(dir.path(), &["vera", "otto", "nora"]) + ACCESS)).await;

    // A wrong password and an unknown user get the same error. A user without a role gets another.
    for (keys, expected) in [
        ("vera password=x", "28P01"),
        ("ada password=adaada", "28P01"),
        ("nora password=noranora", "28000"),
    ] {
        assert_eq!(code(console.connect(&format!("user={keys}")).await), expected, "{keys}");
    }

    // A role may run only its own commands. The audit log also records the refusals.
    let viewer = console.connect("user=vera password=veravera").await.unwrap();
    assert_eq!(viewer.query("SHOW TABLETS", &[]).await.unwrap().len(), 3);
    for statement in ["RETRY", "SUBSCRIBE t", "BEGIN; TRIM"] {
        assert_eq!(code(viewer.batch_execute(statement).await), "42501", "{statement}");
    }
    let operator = console.connect("user=otto password=ottootto").await.unwrap();
    operator.batch_execute("RETRY").await.unwrap();
    assert_eq!(code(operator.batch_execute("SKIP 'x1'").await), "42501");
    assert!(
        console.audited(&["otto at 127.0.0.1", "retry", "done"])
            && console.audited(&["vera", "RETRY", "failed"])
    );
    assert!(console.audited(&["login", "vera", "failed"]));

    // A new users file takes effect without a restart, also for HTTP.
    users(dir.path(), &["ada"]);
    assert_eq!(console.psql("password=adaada", &["SHOW is_superuser"]), "on\n");
    let status_of =
        |headers: &str| post(console.http, headers, &json!({ "query": "SELECT 1" }).to_string()).0;
    // ada:adaada and ada:x.
    let statuses =
        ["Authorization: Basic YWRhOmFkYWFkYQ==\r\n", "Authorization: Basic YWRhOng=\r\n", ""]
            .map(status_of);
    assert_eq!(statuses, [200, 401, 401]);
    assert!(console.daemon.metrics().contains("untorn_console_refused_logins_total 4"));
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_reads_rows_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let console =
        Console::start_with(&(users(dir.path(), &["ada", "rita", "vera"]) + ACCESS)).await;
    let setup = ["CREATE TABLE t (id serial PRIMARY KEY)", "INSERT INTO t DEFAULT VALUES"];
    assert_eq!(console.psql("password=adaada", &setup), "CREATE TABLE\nINSERT 0 1\n");
    let reader = console.connect("user=rita password=ritarita").await.unwrap();

    for statement in [
        "INSERT INTO t VALUES (7)",
        "UPDATE t SET id = 7",
        "DELETE FROM untorn_sequences",
        "TRUNCATE t",
        "COPY t FROM STDIN",
        "SELECT nextval('t_id_seq')",
        "SELECT setval('t_id_seq', 1)",
        "CREATE TABLE u (a int)",
        "DROP TABLE t",
        "TRIM",
        "RETRY",
        "RECOPY TABLE t",
        "SKIP 'x1'",
    ] {
        assert_eq!(code(reader.batch_execute(statement).await), "42501", "{statement}");
    }

    let query = "SELECT id, has_table_privilege('t', 'insert') FROM t";
    let row = reader.query_one(query, &[]).await.unwrap();
    assert_eq!((row.get(0), row.get(1)), (1, false));
    reader.batch_execute("BEGIN; DECLARE c CURSOR FOR SUBSCRIBE t; FETCH 1 c").await.unwrap();

    let viewer = console.connect("user=vera password=veravera").await.unwrap();
    assert_eq!(code(viewer.batch_execute("TABLE t").await), "42501");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_do_not_log_in_make_room_for_one_that_does() {
    let dir = tempfile::tempdir().unwrap();
    let console = Console::start_with(&(users(dir.path(), &["ada"]) + ACCESS)).await;

    // Fill all places for logins with connections that send nothing.
    let silent = |_| std::net::TcpStream::connect(("127.0.0.1", console.port)).unwrap();
    let silent: Vec<_> = (0..CONSOLE_LOGINS_MAX).map(silent).collect();
    let first = console.connect("user=ada password=adaada").await.unwrap();
    // The login had to wait until one of them was closed.
    assert!(silent.iter().any(|mut tcp| {
        tcp.set_nonblocking(true).unwrap();
        tcp.read(&mut [0]).is_ok_and(|bytes| bytes == 0)
    }));

    // Sessions do not count against the limit.
    let mut sessions = vec![first];
    for _ in 0..CONSOLE_LOGINS_MAX {
        sessions.push(console.connect("user=ada password=adaada").await.unwrap());
    }
    for session in sessions {
        session.batch_execute("SHOW TABLETS").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_a_certificate_or_a_password_authenticates_and_plaintext_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    let home = dir.path().display();
    write_atomically(&dir.path().join("ca.crt"), &ca.pem);
    for (name, known_as) in [("server", "127.0.0.1"), ("otto", "otto"), ("nora", "nora")] {
        ca.issue(dir.path(), name, &[known_as], 2100);
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(dir.path().join(format!("{name}.key")), private).unwrap();
    }

    let tls = |more: &str| {
        format!("tls = {{ cert = '{home}/server.crt', key = '{home}/server.key'{more} }}\n{ACCESS}")
    };
    let client_ca = format!(", client_ca = '{home}/ca.crt'");
    let users = users(dir.path(), &["ada"]);
    let verified = format!("sslmode=verify-ca sslrootcert={home}/ca.crt");
    let certified =
        |name: &str| format!("{verified} sslcert={home}/{name}.crt sslkey={home}/{name}.key");

    // Each case has the console's settings, and what each of the three callers gets. `off` means a
    // login as the operator, and `on` as the admin.
    let callers = [certified("otto"), certified("nora"), format!("{verified} password=adaada")];
    let cases = [
        (tls(&client_ca), ["off\n", "has not been granted a role", "certificate required"]),
        (tls(&client_ca) + &users, ["off\n", "no password supplied", "on\n"]),
        (tls("") + &users, ["no password supplied", "no password supplied", "on\n"]),
    ];
    for (keys, expected) in cases {
        let console = Console::start_with(&keys).await;
        for (caller, expected) in callers.iter().zip(expected) {
            let output = console.psql(caller, &["SHOW is_superuser"]);
            // The TLS alert may be lost if the connection is reset right after it.
            let is_reset = expected == "certificate required" && output.starts_with("psql: error");
            assert!(
                output == expected || (expected.len() > 4 && output.contains(expected)) || is_reset,
                "{keys}{caller}: {output}"
            );
        }
        // This client does not use TLS.
        assert_eq!(code(console.connect("user=ada password=adaada").await), "28000");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_what_is_wrong_with_the_section() {
    let dir = tempfile::tempdir().unwrap();
    write_atomically(&dir.path().join("users"), "\"ada\" \"hunter2\"\n");
    let errors_for = |keys: &str| {
        let output = Daemon::new(&format!("[console]\n{keys}\n")).config_command(&["check"]);
        assert_eq!(output.status.code(), Some(64));
        String::from_utf8(output.stderr).unwrap()
    };

    let errors = errors_for(&format!(
        "http = '0.0.0.0:1'\nusers_file = {:?}\nquery_memory = '1MiB'",
        dir.path().join("users")
    ));
    for key in [
        "http: is a non-loopback address",
        "users_file: line 1 of",
        "access: is missing",
        "query_memory: must be at least",
    ] {
        assert!(errors.contains(&format!("console.{key}")), "{errors}");
    }
    assert!(!errors.contains("hunter2"), "{errors}");

    let port = untorn_support::daemon::free_port();
    let errors = errors_for(&format!("listen = '127.0.0.1:{port}'\nhttp = '127.0.0.1:{port}'"));
    assert!(errors.contains("is also used by console.listen"), "{errors}");
}
