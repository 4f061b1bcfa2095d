//! Mutual TLS on every connection: who is authenticated, with which role, and that rotating
//! certificates drops no call.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::Code;
use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
use untorn_api::proto::cdc::{GetCdcRecordsRequest, ListTabletsRequest};
use untorn_api::proto::tablet::tablet_service_client::TabletServiceClient;
use untorn_api::proto::tablet::{ReadRequest, StatsRequest, SyncRequest};
use untorn_api::proto::transaction::transaction_service_client::TransactionServiceClient;
use untorn_api::proto::transaction::{GetTransactionRecordRequest, OpenStreamRequest};
use untorn_control::admin::client::AdminClient;
use untorn_control::admin::scan::ScanAt;
use untorn_control::status::Status;
use untorn_support::authority::{TestCa, address, files, write_atomically};
use untorn_support::process::{Process, free_port};
use untorn_support::upstream::{TABLE, TABLETS, TOTAL, Upstream, name};

/// How long a test waits for anything. This only guards against a hang.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The year at whose end this test's certificates expire.
const EXPIRY_YEAR: i32 = 2099;

/// One tablet server as the source, one as the replica, a leader and a puller, all connected over
/// TLS.
struct World {
    home: TempDir,
    authority: TestCa,
    source: u16,
    replica: u16,
    leader: u16,
    admin: u16,
    metrics: u16,
    processes: Vec<Process>,
    upstream: Upstream,
}

impl World {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let authority = TestCa::new();
        write_atomically(&dir.join("ca.crt"), &authority.pem);
        authority.issue(dir, "untorn", &["untorn.example", "127.0.0.1"], EXPIRY_YEAR);
        authority.issue(dir, "viewer", &["viewer.example"], EXPIRY_YEAR);
        authority.issue(dir, "reader", &["reader.example"], EXPIRY_YEAR);
        authority.issue(dir, "operator", &["operator.example"], EXPIRY_YEAR);
        authority.issue(dir, "stranger", &["stranger.example"], EXPIRY_YEAR);
        authority.issue(dir, "expired", &["untorn.example", "127.0.0.1"], 2001);
        TestCa::new().issue(dir, "other", &["untorn.example", "127.0.0.1"], EXPIRY_YEAR);

        let [source, replica, leader, admin, metrics] = [(); 5].map(|()| free_port());
        let file = |name: &str| dir.join(name);
        let connect = format!(
            "{{ ca = {:?}, cert = {:?}, key = {:?} }}",
            file("ca.crt"),
            file("untorn.crt"),
            file("untorn.key")
        );
        let listen = |section: &str, port: u16| {
            let cert = file("untorn.crt");
            let key = file("untorn.key");
            let ca = file("ca.crt");
            let mut text = format!(
                "[{section}]\nlisten = \"127.0.0.1:{port}\"\ntls = {{ cert = {cert:?}, key = \
                 {key:?}, client_ca = {ca:?} }}\n"
            );
            for (name, role) in [
                ("untorn", "admin"),
                ("operator", "operator"),
                ("reader", "reader"),
                ("viewer", "viewer"),
            ] {
                writeln!(
                    text,
                    "[[{section}.access]]\nidentity = \"{name}.example\"\nrole = \"{role}\""
                )
                .unwrap();
            }
            text
        };
        let tablets = |port, names: &[String]| {
            listen("tablet", port).replace("\ntls", &format!("\nnames = {names:?}\ntls"))
        };
        let names: Vec<String> = (0..TABLETS).map(name).collect();
        let urls = |port: u16| format!("url = \"https://127.0.0.1:{port}\"\ntls = {connect}\n");
        let mut ends = "[source]\nkind = \"cdc\"\npoll = POLL\n".to_owned();
        for number in 0..TABLETS {
            let tablet = format!("name = \"shard-{number}\"\ntablet = \"r{number}\"");
            writeln!(ends, "[[source.tablets]]\n{tablet}\n{}", urls(source)).unwrap();
        }
        writeln!(ends, "[replica]\nkind = \"grpc\"").unwrap();
        for number in 0..2 {
            // The DNS name that the certificate has in addition to its IP address.
            let named = urls(replica).replace(" }", ", server_name = \"untorn.example\" }");
            writeln!(ends, "[[replica.tablets]]\nname = \"replica-{number}\"\n{named}").unwrap();
        }
        let polls: Vec<_> = (0..TABLETS).map(|number| format!("shard-{number}")).collect();
        let puller =
            ends.replace("POLL", &format!("{polls:?}")) + &format!("[leader]\n{}", urls(leader));
        let puller = puller
            + &listen("admin", free_port())
            + &format!("[metrics]\nlisten = \"127.0.0.1:{}\"\n", free_port());
        let leading = ends.replace("POLL", "[]")
            + &listen("leader", leader)
            + &listen("admin", admin)
            + &listen("metrics", metrics);
        let replicas = ["replica-0".to_owned(), "replica-1".to_owned()];
        let processes = vec![
            Process::new(dir, "source", "tablet", &tablets(source, &names)),
            Process::new(dir, "replica", "tablet", &tablets(replica, &replicas)),
            Process::new(dir, "leader", "run", &leading),
            Process::new(dir, "puller", "run", &puller),
        ];
        let upstream = Upstream::start(vec![address(dir, "untorn", source); TABLETS]);
        Self { authority, source, replica, leader, admin, metrics, processes, upstream, home }
    }

    fn dir(&self) -> &Path {
        self.home.path()
    }

    fn logs(&self) -> String {
        self.processes.iter().map(Process::log_tail).collect()
    }

    async fn until(&self, what: &str, condition: impl Fn(&Status) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = match AdminClient::connect(address(self.dir(), "viewer", self.admin)).await
            {
                Ok(mut client) => client.status().await,
                Err(error) => Err(error),
            };
            if status.as_ref().is_ok_and(&condition) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for: {what}\n{status:?}\n{}",
                self.logs()
            );
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn caught_up(&self) {
        let end = self.upstream.history.end();
        self.until("caught up", |status| status.safe_time.is_some_and(|safe| safe >= end)).await;
    }

    /// Runs a command against the leader's admin listener as `name`.
    fn run_as(&self, name: &str, arguments: &[&str]) -> Output {
        let files = files(self.dir(), name);
        let mut command = Command::new(env!("CARGO_BIN_EXE_untorn"));
        command.args(arguments).args(["--admin", &format!("https://127.0.0.1:{}", self.admin)]);
        command
            .arg("--tls-ca")
            .arg(files.ca)
            .arg("--tls-cert")
            .arg(files.cert)
            .arg("--tls-key")
            .arg(files.key);
        tokio::task::block_in_place(|| command.output().unwrap())
    }
}

/// Returns a TLS client configuration that presents the certificate named `identity`, or none.
fn client(dir: &Path, identity: Option<&str>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(dir.join("ca.crt")).unwrap() {
        roots.add(authority.unwrap()).unwrap();
    }
    let provider = Arc::new(untorn_api::access::crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = builder.with_root_certificates(roots);
    Arc::new(match identity {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let certificate =
                CertificateDer::from_pem_file(dir.join(format!("{name}.crt"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    })
}

/// Sends a GET request over TLS, and returns the response and the server's certificate.
async fn get(
    port: u16,
    path: &str,
    client: Arc<ClientConfig>,
) -> io::Result<(String, CertificateDer<'static>)> {
    let tcp = TcpStream::connect(("127.0.0.1", port)).await?;
    let mut tls = TlsConnector::from(client).connect("127.0.0.1".try_into().unwrap(), tcp).await?;
    let certificate = tls.get_ref().1.peer_certificates().unwrap()[0].clone().into_owned();
    tls.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes(),
    )
    .await?;
    let mut response = Vec::new();
    tls.read_to_end(&mut response).await?;
    Ok((String::from_utf8_lossy(&response).into_owned(), certificate))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_authenticates_and_authorizes_its_caller() {
    let world = World::start();
    world.caught_up().await;
    let dir = world.dir();

    for port in [world.source, world.replica, world.leader, world.admin, world.metrics] {
        for identity in [None, Some("other"), Some("expired")] {
            let error = get(port, "/status", client(dir, identity))
                .await
                .expect_err("the connection should be rejected");
            assert!(error.to_string().contains("alert"), "{port}, {identity:?}: {error}");
        }
        let (response, _) = get(port, "/livez", client(dir, Some("stranger"))).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 403"), "{port}: {response}");
        let mut plain = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        plain.write_all(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        let _ = timeout(TIMEOUT, plain.read_to_end(&mut response)).await.unwrap();
        assert!(!response.starts_with(b"HTTP"), "{port} responds in plain text");
    }
    let (response, _) = get(world.admin, "/status", client(dir, Some("viewer"))).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("\"ready\":true"),
        "{response}"
    );
    let (response, _) = get(world.metrics, "/metrics", client(dir, Some("viewer"))).await.unwrap();
    for file in
        ["admin.tls.cert", "admin.tls.client_ca", "leader.tls.cert", "source.tablets[0].tls.ca"]
    {
        let line =
            format!("untorn_certificate_expiry_timestamp_seconds{{certificate=\"{file}\"}} ");
        assert!(response.contains(&line), "{line} in {response}");
    }

    check_roles(&world).await;

    // The client verifies the server's certificate too.
    let rogue = TestCa::new();
    let elsewhere = tempfile::tempdir().unwrap();
    write_atomically(&elsewhere.path().join("ca.crt"), &rogue.pem);
    world.authority.issue(elsewhere.path(), "viewer", &["viewer.example"], EXPIRY_YEAR);
    let error = AdminClient::connect(address(elsewhere.path(), "viewer", world.admin))
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("certificate"), "{error}");
    let status = world.run_as("viewer", &["status", "--format", "json"]);
    assert!(status.status.success() && status.stdout.starts_with(b"{"), "{status:?}");
    let refused = world.run_as("expired", &["status"]);
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("rejects this certificate"), "{stderr}");
    let none = Command::new(env!("CARGO_BIN_EXE_untorn"))
        .args(["status", "--admin", "https://127.0.0.1:1"])
        .output();
    assert!(String::from_utf8_lossy(&none.unwrap().stderr).contains("--tls-ca"));

    // A refused call is audited.
    let log = world.processes[2].log();
    let line = log
        .lines()
        .find(|line| line.contains("untorn::audit") && line.contains("viewer.example"))
        .expect("a line");
    assert!(line.contains("AdminService/Scan") && line.contains("requires reader"), "{line}");
}

/// Checks what each role may do in every service.
async fn check_roles(world: &World) {
    let dir = world.dir();
    let denied = |status: tonic::Status| {
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        assert!(status.message().contains("this call requires"), "{status}");
    };

    let output = world.run_as("viewer", &["scan", "--table", TABLE]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(1) && stderr.contains("viewer.example has viewer here"),
        "{stderr}"
    );
    let output = world.run_as("reader", &["scan", "--table", TABLE]);
    let rows = String::from_utf8(output.stdout).unwrap();
    let balance = |line: &str| {
        serde_json::from_str::<serde_json::Value>(line).unwrap()["balance"].as_i64().unwrap()
    };
    assert_eq!(rows.lines().map(balance).sum::<i64>(), TOTAL);
    for (name, arguments, needed) in [
        ("viewer", &["verify"][..], Some("operator")),
        ("viewer", &["retry"], Some("operator")),
        ("viewer", &["log-level"], Some("operator")),
        ("viewer", &["recopy", "--tablet", "nobody"], Some("operator")),
        ("reader", &["retry"], Some("operator")),
        ("operator", &["scan", "--table", TABLE], None),
        ("operator", &["skip", "nobody"], Some("admin")),
        ("operator", &["retry"], None),
        ("operator", &["log-level"], None),
    ] {
        let output = world.run_as(name, arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        let refused = needed.map(|role| format!("this call requires {role}"));
        assert_eq!(output.status.success(), refused.is_none(), "{name} {arguments:?}: {stderr}");
        assert!(
            refused.is_none_or(|refused| stderr.contains(&refused)),
            "{name} {arguments:?}: {stderr}"
        );
    }
    let mut stranger = AdminClient::connect(address(dir, "stranger", world.admin)).await.unwrap();
    let error = stranger.scan(TABLE, ScanAt::Safe).await.err().unwrap().to_string();
    assert!(error.contains("stranger.example has no role here"), "{error}");

    let channel = |name, port| address(dir, name, port).channel().unwrap();
    let read = || ReadRequest { tablet: "nowhere".into(), ..ReadRequest::default() };
    let mut viewer = TabletServiceClient::new(channel("viewer", world.replica));
    viewer.stats(StatsRequest { tablet: "replica-0".into() }).await.unwrap();
    denied(viewer.read(read()).await.unwrap_err());
    let mut operator = TabletServiceClient::new(channel("operator", world.replica));
    assert_ne!(operator.read(read()).await.unwrap_err().code(), Code::PermissionDenied);
    denied(operator.sync(SyncRequest { tablet: "replica-0".into() }).await.unwrap_err());

    let mut viewer = CdcServiceClient::new(channel("viewer", world.source));
    assert_eq!(
        viewer.list_tablets(ListTabletsRequest {}).await.unwrap().into_inner().tablets.len(),
        TABLETS
    );
    denied(viewer.get_cdc_records(GetCdcRecordsRequest::default()).await.unwrap_err());
    let mut operator = CdcServiceClient::new(channel("operator", world.source));
    let error = operator.get_cdc_records(GetCdcRecordsRequest::default()).await.unwrap_err();
    assert_eq!(
        error.code(),
        Code::InvalidArgument,
        "the call should be authorized, and fail only for lack of a reader name"
    );

    let mut viewer = TransactionServiceClient::new(channel("viewer", world.leader));
    let nobody = GetTransactionRecordRequest { transaction_id: u64::MAX };
    assert_eq!(viewer.get_transaction_record(nobody).await.unwrap_err().code(), Code::NotFound);
    denied(viewer.open_stream(OpenStreamRequest::default()).await.unwrap_err());
    let mut operator = TransactionServiceClient::new(channel("operator", world.leader));
    denied(operator.open_stream(OpenStreamRequest::default()).await.unwrap_err());
}

/// Calls the tablet repeatedly until `stop` is set, over one connection or, with `reconnect`, a new
/// one each time. Every call must succeed.
async fn call(
    tablet: untorn_api::access::Address,
    reconnect: bool,
    stop: Arc<AtomicBool>,
    calls: Arc<AtomicU64>,
) {
    let mut client = TabletServiceClient::new(tablet.channel().unwrap());
    while !stop.load(Ordering::Relaxed) {
        if reconnect {
            client = TabletServiceClient::new(tablet.channel().unwrap());
        }
        let response = client.stats(StatsRequest { tablet: "replica-0".into() }).await;
        response.unwrap_or_else(|status| {
            panic!("a call was dropped: {}", untorn_api::proto::transport::describe(&status))
        });
        calls.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(1)).await;
    }
}

/// Waits until every caller has received another response, however busy the machine is. Panics with
/// a caller's error if it exited.
async fn until_all_progress(load: &mut JoinSet<()>, calls: &[Arc<AtomicU64>; 2]) {
    let counts = || calls.each_ref().map(|calls| calls.load(Ordering::Relaxed));
    let before = counts();
    while counts().iter().zip(before).any(|(now, before)| *now == before) {
        if let Some(result) = load.try_join_next() {
            panic!("a caller exited: {:?}", result.map_err(|error| error.to_string()));
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_cas_are_rotated_and_no_call_is_dropped() {
    rotate(20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "sustained load: tests/prove long"]
async fn a_hundred_rotations_drop_no_call() {
    rotate(100).await;
}

async fn rotate(rotations: usize) {
    let world = World::start();
    let dir = world.dir();
    world.caught_up().await;
    let stop = Arc::new(AtomicBool::new(false));
    let calls = [0, 0].map(|n| Arc::new(AtomicU64::new(n)));
    let mut load = JoinSet::new();
    for (reconnect, calls) in [false, true].into_iter().zip(&calls) {
        load.spawn(call(
            address(dir, "untorn", world.replica),
            reconnect,
            Arc::clone(&stop),
            Arc::clone(calls),
        ));
    }
    until_all_progress(&mut load, &calls).await;
    let mut authority = TestCa::new();
    let mut ca_bundle = format!("{}{}", world.authority.pem, authority.pem);
    write_atomically(&dir.join("ca.crt"), &ca_bundle);
    let mut seen = Vec::new();
    for rotation in 0..rotations {
        if rotation % 10 == 9 {
            // Add a new CA alongside the old ones, on which existing connections rely. It issues
            // the certificates below.
            authority = TestCa::new();
            ca_bundle += &authority.pem;
            write_atomically(&dir.join("ca.crt"), &ca_bundle);
        }
        authority.issue(dir, "untorn", &["untorn.example", "127.0.0.1"], EXPIRY_YEAR);
        authority.issue(dir, "viewer", &["viewer.example"], EXPIRY_YEAR);
        let ports = [world.source, world.replica, world.leader, world.admin, world.metrics];
        let (_, certificate) =
            get(ports[rotation % 5], "/livez", client(dir, Some("viewer"))).await.unwrap();
        assert!(!seen.contains(&certificate), "rotation {rotation} is not in use");
        seen.push(certificate);
        until_all_progress(&mut load, &calls).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(result) = load.join_next().await {
        result.unwrap();
    }
    assert!(calls.iter().all(|calls| calls.load(Ordering::Relaxed) > rotations as u64));
    // The new certificates also work for new connections between the processes.
    let log = world.logs();
    assert!(!log.contains("cannot be pulled"), "{log}");
    world.caught_up().await;
    let (metrics, _) = get(world.metrics, "/metrics", client(dir, Some("viewer"))).await.unwrap();
    let reopened =
        |line: &&str| line.starts_with("untorn_stream_reconnects_total{") && !line.ends_with(" 0");
    assert_eq!(metrics.lines().find(reopened), None, "a stream was reopened");

    // The old CAs are removed. A peer whose connection relies on one of them is disconnected,
    // reconnects, and continues.
    write_atomically(&dir.join("ca.crt"), &authority.pem);
    let deadline = Instant::now() + TIMEOUT;
    while !world.logs().contains("closing a connection: its peer is no longer trusted") {
        assert!(Instant::now() < deadline, "connections outlive their CA\n{}", world.logs());
        sleep(Duration::from_millis(50)).await;
    }
    world.caught_up().await;
}
