//! What the Helm chart asks of the program, apart from slots.

use crate::install::slot_ownership::{assert_prints, on_tablet_server, servers, until_state};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;
use untorn_control::config::{Configuration, Vars};
use untorn_support::authority::TestCa;
use untorn_support::daemon::{Daemon, binary, free_port, source_of};
use untorn_support::log_server::{LogKind, LogServer};
use untorn_support::postgres::Postgres;

fn start_with(daemon: &mut Daemon, variables: &str) {
    let words = ["env"].into_iter().chain(variables.split(' '));
    daemon.start_under(&words.map(str::to_owned).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_from_another_pod_reports_the_daemon_s_state() {
    let shards: [_; 1] = servers().await;
    let (_tablets, port) = Daemon::tablets(&["r0"]);
    let mut daemon = Daemon::new(&format!("{}{}", source_of(&shards), on_tablet_server(port)));
    // Its volume is empty, and the sidecar's replica is not on its loopback interface.
    let pod = Daemon::new(&format!("{}{}", source_of(&shards), on_tablet_server(free_port())));
    let check = format!("check --connect --daemon http://127.0.0.1:{}", daemon.metrics_port());
    assert_prints(&pod, &format!("{check} --timeout 1s"), 64, "no daemon responds");
    daemon.start();
    until_state(&daemon, "running").await;
    let text = assert_prints(&pod, &check, 0, "the daemon reports: replication runs");
    assert!(!text.contains("source drop"), "{text}");

    daemon.kill();
    shards[0].drop_slot("shard_a").await;
    daemon.start();
    until_state(&daemon, "stopped").await;
    assert_prints(&pod, &format!("{check} --timeout 1s"), 64, "stopped; slot-lost at shard-a");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_applier_starts_after_its_tablet_servers_are_upgraded() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let is_upgraded = Arc::new(AtomicBool::new(false));
    let is_current = Arc::clone(&is_upgraded);
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            BufReader::new(&connection).lines().map_while(Result::ok).find(String::is_empty);
            let version =
                if is_current.load(Ordering::SeqCst) { env!("CARGO_PKG_VERSION") } else { "0.5.0" };
            let summary = format!(r#"{{"version":"{version}","headline":"ready","problems":[]}}"#);
            write!(connection, "HTTP/1.0 200 OK\r\n\r\n{summary}").ok();
        }
    });
    let mut daemon = Daemon::new("");
    start_with(&mut daemon, &format!("UNTORN_AFTER_TABLETS=http://{address}"));
    daemon
        .until("it waits", || daemon.log().contains("until the tablet servers").then_some(()))
        .await;
    assert!(!daemon.log().contains("untorn is running"));
    is_upgraded.store(true, Ordering::SeqCst);
    daemon.until_ready().await;
}

/// Starts a mock of the Kubernetes API. Returns the service account's directory, and the port.
pub fn start_api(token: &str) -> (TempDir, u16, Child) {
    let account = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    let port = free_port();
    ca.issue(account.path(), "api", &["127.0.0.1"], 2999);
    for (name, text) in [("ca.crt", &*ca.pem), ("namespace", "n"), ("token", token)] {
        std::fs::write(account.path().join(name), text).unwrap();
    }
    let mut api = Command::new("python3");
    api.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/helm/mock_api.py"));
    // It exits when its standard input is closed.
    api.arg(port.to_string()).current_dir(account.path()).stdin(Stdio::piped());
    let api = api.spawn().unwrap();
    (account, port, api)
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_keep_the_files_of_init_in_a_secret() {
    let (account, api_port, mut api) = start_api("valid");
    let (a, b) = tokio::join!(Postgres::start(), Postgres::start());
    for source in [&a, &b] {
        source.require_passwords().await;
        source.execute("CREATE TABLE t (a int)").await;
    }
    let mut daemon = Daemon::new("");
    daemon.until("the API listens", || TcpStream::connect(("127.0.0.1", api_port)).ok()).await;
    // Each job has a new pod.
    let job = |command: &str, sources: &[&Postgres]| {
        let pod = tempfile::tempdir().unwrap();
        let mut job = binary();
        job.args([command, "--yes", "--secret", "files", "--service-account"]).arg(account.path());
        job.args(sources.iter().map(|source| source.url("postgres")));
        job.arg("--config").arg(pod.path().join("untorn.toml"));
        job.env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
        job.env("KUBERNETES_SERVICE_PORT", api_port.to_string());
        job.env("UNTORN_RUNS_ELSEWHERE", "true");
        (pod, job)
    };
    let finish = |(_pod, mut job): (TempDir, Command)| {
        let output = job.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let stored = account.path().join("secret/untorn.toml");
    let role = "SELECT rolname FROM pg_roles WHERE rolname = 'untorn_reader'";

    // The first job is killed after it has created the role.
    let reader = a.connect().await;
    reader.batch_execute("BEGIN; TABLE t").await.unwrap();
    let (_pod, mut first) = job("init", &[&a]);
    let mut first = first.stdout(Stdio::null()).spawn().unwrap();
    a.until_rows(role).await;
    first.kill().unwrap();
    first.wait().unwrap();
    reader.batch_execute("COMMIT").await.unwrap();
    finish(job("uninstall", &[&a]));
    assert!(!stored.exists() && a.execute(role).await.len() == 1);

    // A sidecar starts before the job.
    std::fs::remove_file(daemon.config()).unwrap();
    let variables = format!(
        "UNTORN_AWAIT_CONFIG=true UNTORN__DATA_DIR={} UNTORN__ADMIN__LISTEN=127.0.0.1:{} \
         UNTORN__METRICS__LISTEN=127.0.0.1:{}",
        daemon.data().display(),
        daemon.admin_port(),
        daemon.metrics_port()
    );
    start_with(&mut daemon, &variables);
    daemon
        .until("it waits", || daemon.log().contains("waiting for `untorn init`").then_some(()))
        .await;
    finish(job("init", &[&a]));
    for file in ["untorn_reader.password", "untorn.toml"] {
        let mounted =
            if file == "untorn.toml" { daemon.config() } else { daemon.directory().join(file) };
        std::os::unix::fs::symlink(stored.with_file_name(file), mounted).unwrap();
    }
    until_state(&daemon, "running").await;

    finish(job("init", &[&a, &b]));
    daemon.terminate();
    start_with(&mut daemon, &variables);
    b.until_rows("SELECT FROM pg_replication_slots WHERE active").await;
    daemon.terminate();
    let (pod, mut last) = job("uninstall", &[&a, &b]);
    last.args(["--timeout", "5m"]);
    finish((pod, last));
    assert!(
        !stored.exists() && a.execute(role).await.is_empty() && b.execute(role).await.is_empty()
    );
    api.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_points_the_service_at_its_pod() {
    let (account, api_port, mut api) = start_api("expired");
    let mut log = LogServer::start(LogKind::Etcd).await;
    let (_tablets, port) = Daemon::tablets(&["r0"]);
    let config = format!("{}{}", on_tablet_server(port), log.fresh().await);
    let start = |pod: &str| {
        let mut daemon = Daemon::new(&config);
        let variables = format!(
            "KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT={api_port} UNTORN_POD={pod} \
             UNTORN_LEADER_SERVICE=leader UNTORN_SERVICE_ACCOUNT={}",
            account.path().display()
        );
        start_with(&mut daemon, &variables);
        daemon
    };
    let selects = |pod: &str| {
        let selected = std::fs::read_to_string(account.path().join("selected"));
        selected.is_ok_and(|selected| selected == pod).then_some(())
    };
    let mut one = start("one");
    let is_refused = |status: &serde_json::Value| status["replication"].to_string().contains("401");
    one.until_status("the refusal is reported", is_refused).await;
    std::fs::write(account.path().join("token"), "valid").unwrap();
    one.until("it is selected", || selects("one")).await;
    until_state(&one, "running").await;
    let two = start("two");
    until_state(&two, "standby").await;
    assert!(selects("one").is_some());
    one.kill();
    two.until("the successor is selected", || selects("two")).await;
    api.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgresql_client_certificate_s_expiry_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    ca.issue(dir.path(), "client", &["client"], 2040);
    let files = dir.path().join("client").display().to_string();
    let url =
        format!("postgres://u@127.0.0.1:{}/d?sslcert={files}.crt&sslkey={files}.key", free_port());
    let source = untorn_support::daemon::source_tablet("a", &url);
    let mut daemon = Daemon::new(&format!("[source]\nkind = 'postgres'\n{source}"));
    daemon.start();
    let series = "timestamp_seconds{certificate=\"source.tablets[0].sslcert\"} 22";
    daemon.until("the series exists", || daemon.metrics().contains(series).then_some(())).await;
}

#[test]
fn the_default_budgets_fit_the_default_memory_limit() {
    let local_memory = |text: &str, limit: u64| {
        let vars = Vars::from([("UNTORN_MEMORY_LIMIT".into(), limit.to_string())]);
        let config = Configuration::parse(&format!("data_dir = 'd'\n{text}"), &vars);
        let config = config.unwrap().daemon().unwrap();
        (config.local.memory as u64, config.memory_budget + config.read_cache)
    };
    let (local, others) = local_memory("", 2 << 30);
    // The manual's sizing allows 300 MB besides the budgets.
    assert!(local + others + untorn_control::limits::CONSOLE_QUERY_MEMORY + 300_000_000 < 2 << 30);
    assert_eq!(local_memory("", 64 << 30).0, 2 << 30);
    assert_eq!(local_memory("local.memory = '1GiB'", 2 << 30).0, 1 << 30);
}
