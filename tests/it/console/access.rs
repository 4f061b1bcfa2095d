//! Who comes in, and what each role may do.

use super::http::post;
use super::{Console, code};
use crate::support::authority::{Authority, put};
use crate::support::daemon::Daemon;
use postgres_protocol::password::scram_sha_256;
use serde_json::json;
use std::path::Path;

const ACCESS: &str = "access = [{ identity = 'vera', role = 'viewer' }, { identity = 'otto', role = 'operator' },
                                { identity = 'ada', role = 'admin' }]\n";

/// Each one's password is his name, twice.
fn users(folder: &Path, names: &[&str]) -> String {
    let line = |name: &&str| format!("\"{name}\" \"{}\"\n", scram_sha_256(name.repeat(2).as_bytes()));
    put(&folder.join("users"), &names.iter().map(line).collect::<String>());
    format!("users_file = {:?}\n", folder.join("users"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_gives_its_users_role() {
    let folder = tempfile::tempdir().unwrap();
    let console = Console::start_with(&(users(folder.path(), &["vera", "otto", "nora"]) + ACCESS)).await;
    for (keys, expected) in
        [("vera password=x", "28P01"), ("ada password=adaada", "28P01"), ("nora password=noranora", "28000")]
    {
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
    assert!(console.audited(&["otto at 127.0.0.1", "retry", "done"]) && console.audited(&["vera", "RETRY", "failed"]));
    assert!(console.audited(&["login", "vera", "failed"]));

    users(folder.path(), &["ada"]);
    assert_eq!(console.psql("password=adaada", &["SHOW is_superuser"]), "on\n");
    let ask = |headers: &str| post(console.http, headers, &json!({ "query": "SELECT 1" }).to_string()).0;
    // ada:adaada and ada:x.
    let statuses = ["Authorization: Basic YWRhOmFkYWFkYQ==\r\n", "Authorization: Basic YWRhOng=\r\n", ""].map(ask);
    assert_eq!(statuses, [200, 401, 401]);
    assert!(console.daemon.metrics().contains("untorn_console_refused_logins_total 4"));
}

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_a_certificate_or_a_password_lets_in_and_nothing_is_plain() {
    let (folder, authority) = (tempfile::tempdir().unwrap(), Authority::new());
    let home = folder.path().display();
    put(&folder.path().join("ca.crt"), &authority.pem);
    for (name, known_as) in [("server", "127.0.0.1"), ("otto", "otto"), ("nora", "nora")] {
        authority.give(folder.path(), name, &[known_as], 2100);
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(folder.path().join(format!("{name}.key")), private).unwrap();
    }
    let tls = |more: &str| format!("tls = {{ cert = '{home}/server.crt', key = '{home}/server.key'{more} }}\n{ACCESS}");
    let (client_ca, users) = (format!(", client_ca = '{home}/ca.crt'"), users(folder.path(), &["ada"]));
    let verified = format!("sslmode=verify-ca sslrootcert={home}/ca.crt");
    let certified = |name: &str| format!("{verified} sslcert={home}/{name}.crt sslkey={home}/{name}.key");
    let callers = [certified("otto"), certified("nora"), format!("{verified} password=adaada")];
    let cases = [
        (tls(&client_ca), ["off\n", "has no role here", "certificate required"]),
        (tls(&client_ca) + &users, ["off\n", "no password supplied", "on\n"]),
        (tls("") + &users, ["no password supplied", "no password supplied", "on\n"]),
    ];
    for (keys, expected) in cases {
        let console = Console::start_with(&keys).await;
        for (caller, expected) in callers.iter().zip(expected) {
            let told = console.psql(caller, &["SHOW is_superuser"]);
            // The alert may be lost when the connection is reset behind it.
            let is_cut_off = expected == "certificate required" && told.starts_with("psql: error");
            assert!(
                told == expected || (expected.len() > 4 && told.contains(expected)) || is_cut_off,
                "{keys}{caller}: {told}"
            );
        }
        assert_eq!(code(console.connect("user=ada password=adaada").await), "28000");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_what_is_wrong_with_the_section() {
    let folder = tempfile::tempdir().unwrap();
    put(&folder.path().join("users"), "\"ada\" \"hunter2\"\n");
    let faults = |keys: &str| {
        let output = Daemon::new(&format!("[console]\n{keys}\n")).configured(&["check"]);
        assert_eq!(output.status.code(), Some(64));
        String::from_utf8(output.stderr).unwrap()
    };
    let told =
        faults(&format!("http = '0.0.0.0:1'\nusers_file = {:?}\nquery_memory = '1MiB'", folder.path().join("users")));
    for key in
        ["http: is reached beyond loopback", "users_file: line 1 of", "access: is missing", "query_memory: is below"]
    {
        assert!(told.contains(&format!("console.{key}")), "{told}");
    }
    assert!(!told.contains("hunter2"), "{told}");
    let port = crate::support::daemon::free_port();
    let told = faults(&format!("listen = '127.0.0.1:{port}'\nhttp = '127.0.0.1:{port}'"));
    assert!(told.contains("is console.listen's address, too"), "{told}");
}
