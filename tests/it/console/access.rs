//! Authentication, and what each role may do.

use super::http::post;
use super::{Console, code};
use postgres_protocol::password::scram_sha_256;
use serde_json::json;
use std::path::Path;
use untorn_support::authority::{TestCa, write_atomically};
use untorn_support::daemon::Daemon;

const ACCESS: &str =
    "access = [{ identity = 'vera', role = 'viewer' }, { identity = 'otto', role = 'operator' },
                                { identity = 'ada', role = 'admin' }]\n";

/// Writes a users file in which each password is the user's name repeated twice, and returns its
/// configuration line.
fn users(dir: &Path, names: &[&str]) -> String {
    let line =
        |name: &&str| format!("\"{name}\" \"{}\"\n", scram_sha_256(name.repeat(2).as_bytes()));
    write_atomically(&dir.join("users"), &names.iter().map(line).collect::<String>());
    format!("users_file = {:?}\n", dir.join("users"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_gives_its_users_role() {
    let dir = tempfile::tempdir().unwrap();
    let console =
        Console::start_with(&(users(dir.path(), &["vera", "otto", "nora"]) + ACCESS)).await;
    for (keys, expected) in [
        ("vera password=x", "28P01"),
        ("ada password=adaada", "28P01"),
        ("nora password=noranora", "28000"),
    ] {
        assert_eq!(code(console.connect(&format!("user={keys}")).await), expected, "{keys}");
    }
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

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_a_certificate_or_a_password_authenticates_and_plaintext_is_refused() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), TestCa::new());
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
    let (client_ca, users) =
        (format!(", client_ca = '{home}/ca.crt'"), users(dir.path(), &["ada"]));
    let verified = format!("sslmode=verify-ca sslrootcert={home}/ca.crt");
    let certified =
        |name: &str| format!("{verified} sslcert={home}/{name}.crt sslkey={home}/{name}.key");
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
