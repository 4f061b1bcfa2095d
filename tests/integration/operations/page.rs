//! The status page in a real browser.

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use untorn_api::access::{Address, Listener, Token};
use untorn_control::admin::client::AdminClient;
use untorn_control::admin::health::Health;
use untorn_control::admin::scan::{Scan, ScanAt, ScanError};
use untorn_control::admin::{Inspect, server};
use untorn_control::status::explain::{
    Cause, Explanation, InvolvedSourceTablet, TransactionStatus, WaitsFor,
};
use untorn_control::status::{
    CopyPhase, CopyStatus, DaemonRole, Position, Status, StreamHealth, StreamStatus,
    TransactionCounts,
};
use untorn_control::verify::{Event, VerifyError};
use untorn_core::problem::Problem;
use untorn_core::record::{Epoch, HybridTime};

/// How long the browser may take. This only guards against a hang.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(120);
/// A gid that would run a script if the page treated it as markup.
const GID: &str = "<img src=x onerror=\"document.title='torn'\">";

/// The same, in an error message that a server might send.
const CAUSE: &str = "<img src=x onerror=\"document.title='torn'\"> is missing";

/// A fake daemon with a running, a stopped and a copying stream, and one waiting transaction.
struct FakeDaemon {
    polls: AtomicU64,
    ready: bool,
}

fn problem(message: &str) -> Problem {
    Problem::from(message).with_sql("SELECT '<b>';")
}

fn stream(
    name: &str,
    state: StreamHealth,
    cause: Option<&str>,
    copy: CopyStatus,
    records_total: u64,
) -> StreamStatus {
    let position = Position::Lsn(0x1_6B37_4D28);
    let lag_seconds = if cause.is_some() { 190.0 } else { 0.042 };
    StreamStatus {
        name: name.into(),
        state,
        cause: cause.map(problem),
        tables: Vec::new(),
        tables_checked_seconds: None,
        visible_as_of_seconds: None,
        received: position,
        durable: position,
        checkpointed: position,
        lag_seconds,
        backlog_bytes: None,
        records_total,
        copy,
    }
}

#[async_trait]
impl Inspect for FakeDaemon {
    async fn status(&self) -> Status {
        let polls = self.polls.fetch_add(1, Ordering::Relaxed);
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
        let done = CopyStatus {
            state: CopyPhase::Done,
            rows: 1_200_000,
            total: Some(1_200_000),
            ..CopyStatus::default()
        };
        let running = CopyStatus {
            state: CopyPhase::Running,
            rows: 400_000,
            total: Some(1_600_000),
            ..CopyStatus::default()
        };
        Status {
            problems: Vec::new(),
            leadership: None,
            hold: None,
            warnings: Vec::new(),
            log_warnings: Vec::new(),
            servers: Vec::new(),
            data_age_seconds: None,
            continuous_check: None,
            failover: None,
            ready: self.ready,
            role: DaemonRole::Leader,
            epoch: Epoch(3),
            safe_time: self.ready.then(|| HybridTime::from_micros(micros)),
            safe_time_lag_seconds: 190.0,
            held_by: self.ready.then(|| "shard-b".into()),
            streams: vec![
                stream("shard-a", StreamHealth::Running, None, done.clone(), polls * 9_000),
                stream("shard-b", StreamHealth::Stopped, Some(CAUSE), done, 5),
                stream("shard-c", StreamHealth::Copying, None, running, 0),
            ],
            transactions: TransactionCounts {
                pending: 3,
                waiting_to_commit: 7,
                committed_not_applied: 12,
                oldest_waiting_seconds: 61.0,
                committed_total: polls * 2_400,
                aborted_total: 0,
            },
        }
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        Ok(Vec::new())
    }

    fn verify(&self, _: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        futures::stream::empty().boxed()
    }

    async fn explain(&self, _: &str) -> Vec<Explanation> {
        Vec::new()
    }

    async fn waiting(&self) -> Vec<Explanation> {
        let involved = |tablet: &str, applying| InvolvedSourceTablet {
            tablet: tablet.into(),
            applying,
            records: 3,
            expected: None,
            position: Position::Lsn(7),
            lag_seconds: 0.1,
        };
        vec![Explanation {
            transaction: "x12".into(),
            source_id: GID.into(),
            status: TransactionStatus::WaitingToCommit,
            since_seconds: 61.0,
            commit_known: true,
            involved: vec![involved("shard-a", true), involved("shard-b", false)],
            waits_for: Some(WaitsFor {
                cause: Cause::StoppedStream,
                tablet: Some("shard-b".into()),
                text: format!(
                    "shard-b has not sent all of it; shard-b has stopped: {}",
                    problem(CAUSE)
                ),
            }),
            behind_it: 6,
        }]
    }

    async fn scan(&self, table: &str, _: ScanAt) -> Result<Scan, ScanError> {
        Err(ScanError::UnknownTable(table.to_owned()))
    }
}

/// Serves the page, and returns the link that `untorn status` would print.
async fn serve(ready: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let daemon = Arc::new(FakeDaemon { polls: AtomicU64::new(0), ready });
    let dir = tempfile::tempdir().unwrap();
    tokio::spawn(server::admin(
        Listener::with_token(listener, Token::open(dir.path()).unwrap()),
        daemon,
        Health::default(),
        Default::default(),
        Box::pin(std::future::pending()),
    ));
    let address = Address::from(&format!("http://{address}"));
    let address = address.with_token_file(Token::file_in(dir.path()));
    AdminClient::connect(address.clone()).await.unwrap().page_link(&address).await.unwrap()
}

/// Runs the browser with `arguments`, and returns its output after the page has polled a few times.
async fn browse(arguments: &[&str], url: &str) -> Output {
    let profile = tempfile::tempdir().unwrap();
    let mut command = Command::new("chromium");
    command.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--hide-scrollbars",
    ]);
    command.args(["--virtual-time-budget=4000", "--window-size=1100,1000"]).args(arguments);
    command.arg(format!("--user-data-dir={}", profile.path().display())).arg(url);
    command.stdin(Stdio::null());
    let run = tokio::task::spawn_blocking(move || command.output());
    let output = tokio::time::timeout(BROWSER_TIMEOUT, run)
        .await
        .expect("could not wait for the browser")
        .unwrap();
    output.expect("could not start chromium; install it with: apt-get install chromium")
}

fn is_picture(file: &Path) -> bool {
    std::fs::read(file).is_ok_and(|bytes| bytes.starts_with(b"\x89PNG") && bytes.len() > 20_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_what_the_daemon_reports() {
    let url = serve(true).await;
    let output = browse(&["--dump-dom"], &url).await;
    let page = String::from_utf8_lossy(&output.stdout).into_owned();
    let expected = [
        "<title>untorn · replication stopped: 1 of 3 streams stopped</title>",
        "class=\"pill stop\" id=\"state\"",
        "ready · leader · epoch 3",
        "190 s behind",
        "shard-b is stopped: &lt;img src=x onerror=",
        "<pre class=\"\">SELECT '&lt;b&gt;';</pre>",
        ": shard-b stopped</p>",
        "aria-label=\"streams not running: now 1, peak 1\"",
        "shard-b has stopped: see above",
        "Readers see everything that was committed up to ",
        "held by shard-b",
        "1,200,000 rows",
        "400,000 of 1,600,000",
        "1/6B374D28",
        "&lt;img src=x onerror=",
        "✓ shard-a · 3 records",
        "shard-b is missing",
        "for 61 s · 6 blocked by it",
        "and 6 newer transactions",
    ];
    for part in expected {
        assert!(
            page.contains(part),
            "{part:?} is not on the page:\n{page}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    assert!(!page.contains(">Nothing is waiting"), "{page}");
    // A rate is computed from two polls.
    assert!(!page.contains("<b id=\"rate\">–</b>"), "{page}");
    assert!(!page.contains("<img"), "names from a source must be escaped");

    let dir = tempfile::tempdir().unwrap();
    for (theme, scheme) in [("light", 1), ("dark", 0)] {
        let file = dir.path().join(format!("{theme}.png"));
        let shot = format!("--screenshot={}", file.display());
        browse(&[&shot, &format!("--blink-settings=preferredColorScheme={scheme}")], &url).await;
        assert!(is_picture(&file), "{theme}");
    }
    let pictures = ["light", "dark"]
        .map(|theme| std::fs::read(dir.path().join(format!("{theme}.png"))).unwrap());
    assert!(pictures[0] != pictures[1], "light and dark look the same");
    if let Ok(output_dir) = std::env::var("UNTORN_PICTURES") {
        for (theme, picture) in ["light", "dark"].iter().zip(pictures) {
            std::fs::write(Path::new(&output_dir).join(format!("page-{theme}.png")), picture)
                .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_says_that_nothing_may_be_read_yet() {
    let page = browse(&["--dump-dom"], &serve(false).await).await;
    let page = String::from_utf8_lossy(&page.stdout).into_owned();
    for part in ["not ready · leader", "not yet", "There is no safe point yet"] {
        assert!(page.contains(part), "{part:?} is not on the page:\n{page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_its_key_the_page_shows_only_how_to_get_one() {
    let link = serve(true).await;
    let page = browse(&["--dump-dom"], link.split_once('#').unwrap().0).await;
    let page = String::from_utf8_lossy(&page.stdout).into_owned();
    assert!(page.contains("this page requires a key") && !page.contains("shard-b"), "{page}");
}
