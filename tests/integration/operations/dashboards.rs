//! Every dashboard panel shows what it is meant to: a real Prometheus scrapes a real daemon, and
//! each panel's value changes under the injected fault that it should reveal. The same faults make
//! alerts fire.
//!
//! `UNTORN_PICTURES=1` also draws the dashboards, as they looked during the faults, for the
//! documentation.

mod failover;
mod outages;
mod states;

use regex::Regex;
use serde_json::Value;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use untorn_api::metrics::METRICS;
use untorn_support::authority::{TestCa, write_atomically};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, free_port, source_of, source_tablet};
use untorn_support::postgres::Postgres;
use untorn_support::prometheus::{Prometheus, Sample};

fn chart() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("helm")
}

/// Returns the path and JSON of every dashboard.
fn dashboards() -> Vec<(PathBuf, Value)> {
    let files =
        std::fs::read_dir(chart().join("dashboards")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.collect();
    files.sort();
    let read = |path: PathBuf| {
        let dashboard = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        (path, dashboard)
    };
    files.into_iter().map(read).collect()
}

/// Speeds up the time in alerts sixtyfold: a minute becomes a second.
fn accelerated(alerts: &str) -> String {
    Regex::new(r"\b(\d+)m\b").unwrap().replace_all(alerts, "${1}s").replace("* 60", "* 1")
}

fn accelerated_alerts() -> String {
    accelerated(&std::fs::read_to_string(chart().join("alerts.yaml")).unwrap())
}

/// The panels' queries by title, as Grafana would send them outside Kubernetes, with no filter selected.
struct Panels<'a> {
    prometheus: &'a Prometheus,
    queries: BTreeMap<String, Vec<String>>,
    /// The situations in which each panel was checked.
    checked_in: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Panels<'a> {
    fn new(prometheus: &'a Prometheus) -> Self {
        let mut queries = BTreeMap::new();
        for (path, dashboard) in dashboards() {
            for panel in dashboard["panels"].as_array().unwrap() {
                let title = panel["title"].as_str().unwrap().to_owned();
                let query = |target: &Value| {
                    let query = target["expr"].as_str().unwrap();
                    query
                        .replace("$namespace", "")
                        .replace("$release", "")
                        .replace("$stream", ".*")
                        .replace("$__rate_interval", "10s")
                };
                let targets = panel["targets"].as_array().unwrap().iter().map(query).collect();
                let twice = queries.insert(title.clone(), targets);
                assert!(twice.is_none(), "{}: two panels are called {title:?}", path.display());
            }
        }
        Self { prometheus, queries, checked_in: BTreeMap::new() }
    }

    /// Waits until a panel's samples satisfy `predicate`. `when` names the situation.
    async fn until_shows(
        &mut self,
        when: &str,
        title: &str,
        predicate: impl Fn(&[Sample]) -> bool,
    ) {
        let queries =
            self.queries.get(title).unwrap_or_else(|| panic!("no panel is called {title:?}"));
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let samples: Vec<_> =
                queries.iter().flat_map(|query| self.prometheus.query(query)).collect();
            if predicate(&samples) {
                break;
            }
            assert!(Instant::now() < deadline, "{when}, {title:?} shows {samples:#?}");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        self.checked_in.entry(title.to_owned()).or_default().insert(when.to_owned());
    }

    /// Waits until each panel's highest value exceeds its threshold.
    async fn until_above(&mut self, when: &str, panels: &[(&str, f64)]) {
        for (title, above) in panels {
            self.until_shows(when, title, |samples| highest(samples) > *above).await;
        }
    }

    /// Waits until no value of any of the panels exceeds its threshold.
    async fn until_at_most(&mut self, when: &str, panels: &[(&str, f64)]) {
        for (title, below) in panels {
            self.until_shows(when, title, |samples| highest(samples) <= *below).await;
        }
    }

    /// Asserts that every panel was checked in at least two situations, so that it is known to
    /// change.
    fn assert_all_changed(&self) {
        let unchanged = self.queries.keys().filter(|title| {
            self.checked_in.get(*title).is_none_or(|situations| situations.len() < 2)
        });
        let unchanged: Vec<_> = unchanged
            .filter(|title| {
                !states::PANELS.iter().chain(&failover::PANELS).any(|other| other == title)
            })
            .collect();
        assert!(unchanged.is_empty(), "this test never changes these panels: {unchanged:?}");
    }
}

/// Returns the highest value, or 0 if there is none.
fn highest(samples: &[Sample]) -> f64 {
    samples.iter().map(|sample| sample.value).filter(|value| !value.is_nan()).fold(0.0, f64::max)
}

fn of_stream(samples: &[Sample], stream: &str) -> Option<f64> {
    let found = samples
        .iter()
        .find(|sample| sample.labels.get("stream").is_some_and(|label| label == stream));
    found.map(|sample| sample.value)
}

/// Commits one two-phase transaction across all servers. Each server writes a different key.
async fn load(servers: &[Postgres], id: u32) {
    for (shard, server) in servers.iter().enumerate() {
        let key = id * 10 + u32::try_from(shard).unwrap();
        let write = format!("INSERT INTO t VALUES ({key}, 'x'); PREPARE TRANSACTION 'load-{id}'");
        server.execute(&format!("BEGIN; {write}")).await;
    }
    for server in servers {
        server.execute(&format!("COMMIT PREPARED 'load-{id}'")).await;
    }
}

/// Writes this many MiB of WAL that is not replicated.
async fn fill_wal(server: &Postgres, mebibytes: u32) {
    let message = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1 << 20))";
    server
        .execute(&format!("{message} FROM generate_series(1, {mebibytes}); SELECT pg_switch_wal()"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_panel_moves_under_the_fault_that_it_is_there_for() {
    let servers =
        [Postgres::start().await, Postgres::start_with(&["max_slot_wal_keep_size=512MB"]).await];
    let [a, b] = &servers;
    for (server, first) in servers.iter().zip([10_000_000, 20_000_000]) {
        server.execute("CREATE TABLE t (id int PRIMARY KEY, v text); CREATE PUBLICATION untorn FOR ALL TABLES").await;
        let early = format!(
            "INSERT INTO t SELECT i, 'early' FROM generate_series({first}, {}) i",
            first + 2000
        );
        server.execute(&early).await;
    }
    // A transaction manager died: its prepared branch blocks slot creation on one server.
    b.execute("BEGIN; INSERT INTO t VALUES (7, 'orphan'); PREPARE TRANSACTION 'orphan'").await;
    let (tablet, port) = Daemon::tablets(&["r0"]);
    let keys = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    write_atomically(&keys.path().join("ca.crt"), &ca.pem);
    ca.issue(keys.path(), "leader", &["127.0.0.1"], 2999);
    let file = |name: &str| keys.path().join(name);
    let leader = format!(
        "[leader]\nlisten = \"127.0.0.1:{}\"\n[leader.tls]\ncert = {:?}\nkey = {:?}\nclient_ca = \
         {:?}\n[[leader.access]]\nidentity = \"puller\"\nrole = \"admin\"\n",
        free_port(),
        file("leader.crt"),
        file("leader.key"),
        file("ca.crt")
    );
    let replica = format!(
        "memory_budget = \"32MiB\"\n{}[replica]\nkind = \"grpc\"\n\
         [[replica.tablets]]\nname = \"r0\"\nurl = \"http://127.0.0.1:{port}\"\n",
        source_of(&servers)
    );
    let mut daemon = Daemon::new(&format!("{replica}{leader}"));
    let prometheus = Prometheus::start(&[daemon.metrics_port()], &accelerated_alerts()).await;
    let started_at = SystemTime::now();
    let mut panels = Panels::new(&prometheus);

    let when = "before the daemon starts";
    panels.until_at_most(when, &[("Transaction log ownership", 0.0)]).await;
    prometheus.until_fires("UntornAbsent").await;
    daemon.start();

    let when = "before the first safe point";
    panels
        .until_shows(when, "Consistent state", |samples| {
            samples.iter().any(|sample| sample.value == 0.0)
        })
        .await;
    panels.until_shows(when, "State", |samples| of_stream(samples, "shard-b") == Some(3.0)).await;
    b.execute("ROLLBACK PREPARED 'orphan'").await;
    panels.until_above("during the copy", &[("Initial copy", 10.0)]).await;
    daemon.until_ready().await;

    let when = "when idle";
    panels
        .until_shows(when, "Consistent state", |samples| {
            samples.iter().all(|sample| sample.value == 1.0)
        })
        .await;
    panels.until_shows(when, "State", |samples| of_stream(samples, "shard-b") == Some(1.0)).await;
    panels
        .until_shows(when, "Time until certificates expire", |samples| {
            samples.iter().any(|sample| sample.value > 1e6)
        })
        .await;
    panels
        .until_shows(when, "Reconnects", |samples| of_stream(samples, "shard-a") == Some(0.0))
        .await;
    panels
        .until_shows(when, "WAL left until the slot is lost", |samples| {
            of_stream(samples, "shard-b").is_some_and(|left| left > 490e6)
        })
        .await;
    panels
        .until_shows(when, "Time until the slot is lost", |samples| {
            samples.iter().all(|sample| sample.value > 20e3)
        })
        .await;
    panels
        .until_at_most(
            when,
            &[
                ("Data age", 30.0),
                ("Safe time lag", 3.0),
                ("Safe time held back by", 1.0),
                ("Streams stopped", 0.0),
                ("Oldest undecided", 0.0),
                ("Safe time and stream lag", 3.0),
                ("Waiting transactions by cause", 0.0),
                ("Transactions made visible or discarded", 0.0),
                ("Commit to visible", 0.0),
                ("Commit to visible, p99", 0.0),
                ("Commit to visible, distribution", 0.0),
                ("Lag", 3.0),
                ("Records", 0.0),
                ("Bytes", 0.0),
                ("Records per batch", 0.0),
                ("Bytes in flight", 0.0),
                ("Initial copy", 0.0),
                ("WAL retained by the slot", 60e6),
                ("Oldest prepared transaction at the source", 0.0),
                ("Tracked transactions by status", 0.0),
                ("Log appends", 20.0),
                ("Append latency, including fsync", 600.0),
                ("Provisional records", 0.0),
                ("Bytes of provisional records", 0.0),
                ("Oldest provisional record", 0.0),
                ("Memory budget in use", 0.0),
            ],
        )
        .await;
    let epoch = highest(&prometheus.query("untorn_owner_epoch"));
    panels
        .until_shows(when, "Transaction log ownership", |samples| highest(samples) == epoch)
        .await;
    let mut firing = prometheus.firing();
    // This daemon is on the machine's disk, which may really be filling up.
    firing.remove("UntornDiskFillingUp");
    assert_eq!(firing, BTreeSet::new(), "an alert fires when idle");

    let when = "when a certificate was not renewed";
    ca.issue(keys.path(), "leader", &["127.0.0.1"], 2020);
    panels
        .until_shows(when, "Time until certificates expire", |samples| {
            samples.iter().any(|sample| sample.value < 0.0)
        })
        .await;
    prometheus.until_fires("UntornCertificateExpiring").await;
    ca.issue(keys.path(), "leader", &["127.0.0.1"], 2999);

    let when = "under load";
    // The rates cover the last few seconds, so the load continues until every panel has been
    // checked.
    let done = Cell::new(false);
    let writes = async {
        let mut id = 100_000;
        while !done.get() {
            load(&servers, id).await;
            id += 1;
        }
    };
    let checks = async {
        panels
            .until_above(
                when,
                &[
                    ("Transactions made visible or discarded", 0.1),
                    ("Commit to visible", 0.0),
                    ("Commit to visible, p99", 0.0),
                    ("Commit to visible, distribution", 0.0),
                    ("Records", 0.1),
                    ("Bytes", 1.0),
                    ("Records per batch", 0.1),
                    ("Log appends", 0.1),
                    ("Append latency, including fsync", 0.0),
                ],
            )
            .await;
        done.set(true);
    };
    tokio::join!(writes, checks);

    let when = "while a transaction manager is down";
    a.execute("BEGIN; INSERT INTO t VALUES (5000, 'held'); PREPARE TRANSACTION 'held'").await;
    daemon.until_waits_for("held", "commit", Some("shard-a")).await;
    panels.until_above(when, &[("Oldest prepared transaction at the source", 3.0)]).await;
    prometheus.until_fires("UntornPreparedOrphan").await;

    let when = "while a server is silent";
    b.signal_walsender("shard_b", "STOP").await;
    b.execute("INSERT INTO t VALUES (5001, 'unheard')").await;
    a.execute("COMMIT PREPARED 'held'").await;
    panels
        .until_shows(when, "Safe time held back by", |samples| {
            of_stream(samples, "shard-b") == Some(1.0)
        })
        .await;
    fill_wal(b, 80).await;
    panels
        .until_above(
            when,
            &[
                ("Data age", 4.0),
                ("Safe time lag", 4.0),
                ("Safe time and stream lag", 4.0),
                ("Lag", 4.0),
                ("Oldest undecided", 4.0),
                ("Waiting transactions by cause", 0.1),
                ("Tracked transactions by status", 0.0),
                ("Provisional records", 0.0),
                ("Bytes of provisional records", 0.0),
                ("Oldest provisional record", 3.0),
                ("WAL retained by the slot", 80e6),
            ],
        )
        .await;
    panels
        .until_shows(when, "WAL left until the slot is lost", |samples| {
            of_stream(samples, "shard-b").is_some_and(|left| left < 480e6)
        })
        .await;
    panels
        .until_shows(when, "Time until the slot is lost", |samples| {
            samples.iter().any(|sample| sample.value < 20e3)
        })
        .await;
    fill_wal(b, 80).await;
    for alert in [
        "UntornSourceWalRunningOut",
        "UntornSafeTimeStuck",
        "UntornLagGrowing",
        "UntornProvisionalRecordsAgeing",
    ] {
        prometheus.until_fires(alert).await;
    }
    b.signal_walsender("shard_b", "CONT").await;
    daemon.until_finished("held").await;

    let when = "while a tablet hangs";
    tablet.signal("STOP");
    // Use many transactions: a batch ends at a transaction boundary, and its memory returns to the
    // budget once it is durable.
    let insert =
        "INSERT INTO t SELECT i, string_agg(md5(i::text || j), '') FROM generate_series(1, 300) j";
    a.execute(&format!(
        "DO $$ BEGIN FOR i IN 10000..10600 LOOP {insert}; COMMIT; END LOOP; END $$"
    ))
    .await;
    panels.until_above(when, &[("Memory budget in use", 0.01), ("Bytes in flight", 1e5)]).await;
    tablet.signal("CONT");
    panels
        .until_at_most(
            "when the tablet resumes",
            &[("Memory budget in use", 0.0), ("Bytes in flight", 0.0)],
        )
        .await;

    let [mut a, b] = servers;
    a.stop();
    a.start_server().await;
    let opened_again =
        |samples: &[Sample]| of_stream(samples, "shard-a").is_some_and(|times| times > 0.5);
    panels.until_shows("when a server was restarted", "Reconnects", opened_again).await;
    b.execute("DROP PUBLICATION untorn; INSERT INTO t VALUES (9000, 'unpublished')").await;
    let when = "when a stream needs an operator";
    panels.until_above(when, &[("Streams stopped", 0.5)]).await;
    panels.until_shows(when, "State", |samples| of_stream(samples, "shard-b") == Some(4.0)).await;
    prometheus.until_fires("UntornStreamStopped").await;

    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !prometheus.firing().contains("UntornLogContended") {
        assert!(Instant::now() < deadline, "UntornLogContended never fired");
        let owner = highest(&prometheus.query("untorn_owner_epoch"));
        daemon.kill();
        daemon.start();
        panels
            .until_shows("after a crash", "Transaction log ownership", |samples| {
                highest(samples) > owner
            })
            .await;
    }
    panels.assert_all_changed();
    if std::env::var_os("UNTORN_PICTURES").is_some() {
        draw(&prometheus, started_at);
    }
}

/// Two streams never exhaust the budget, and a tablet that hangs soon loses its connections. This
/// therefore uses many streams and a tablet that is merely too slow.
#[tokio::test(flavor = "multi_thread")]
async fn many_streams_into_a_cpu_starved_tablet_exhaust_the_budget() {
    const STREAMS: u32 = 20;
    let server = Postgres::start_with(&[
        "max_connections=300",
        "max_wal_senders=50",
        "max_replication_slots=50",
    ])
    .await;
    let mut source = String::from("memory_budget = \"32MiB\"\n[source]\nkind = \"postgres\"\n");
    for stream in 0..STREAMS {
        let table = format!(
            "CREATE TABLE t{stream} (id serial PRIMARY KEY, v text);
             ALTER TABLE t{stream} ALTER v SET STORAGE EXTERNAL"
        );
        server.execute(&format!("{table}; CREATE PUBLICATION p{stream} FOR TABLE t{stream}")).await;
        let tablet = source_tablet(&format!("s{stream}"), &server.url("postgres"));
        source += &tablet.replace("\"untorn\"", &format!("\"p{stream}\""));
    }
    let (tablet, port) = Daemon::tablets(&["r0"]);
    let replica = "[replica]\nkind = \"grpc\"\n[[replica.tablets]]\nname = \"r0\"\n";
    let mut daemon = Daemon::new(&format!("{source}{replica}url = \"http://127.0.0.1:{port}\"\n"));
    daemon.start();
    daemon.until_ready().await;
    let prometheus = Prometheus::start(&[daemon.metrics_port()], &accelerated_alerts()).await;
    let free = "untorn_memory_budget_free_bytes";
    assert!(highest(&prometheus.query(free)) <= f64::from(16 << 20));

    // The budget runs out only if most streams have a backlog at once. So all get more rows whenever
    // some of it is free, however fast the machine is.
    let rows = format!("DO $$ BEGIN FOR i IN 0..{STREAMS} * 10 - 1 LOOP
             EXECUTE format('INSERT INTO t%s (v) VALUES (repeat(md5(random()::text), 3000))', i % {STREAMS});
             COMMIT;
         END LOOP; END $$");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let load = async {
        while !prometheus.firing().contains("UntornMemoryBudgetExhausted") {
            let lately = prometheus.query(&format!("max_over_time({free}[2s])"));
            assert!(Instant::now() < deadline, "the alert never fired: {lately:?}");
            if highest(&lately) > 0.0 {
                server.execute(&rows).await;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let tablet = std::sync::Arc::new(tablet);
    let starved = std::sync::Arc::clone(&tablet);
    let starve = tokio::spawn(async move {
        loop {
            starved.signal("STOP");
            tokio::time::sleep(Duration::from_secs(1)).await;
            // It runs several times per keepalive timeout, or it would lose its connections.
            starved.signal("CONT");
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    });
    load.await;
    starve.abort();
    assert!(starve.await.is_err_and(|error| error.is_cancelled()));
    tablet.signal("CONT");
    while prometheus.firing().contains("UntornMemoryBudgetExhausted") {
        assert!(Instant::now() < deadline + WAIT_TIMEOUT, "the alert did not clear");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Renders the panels as pictures for the documentation.
fn draw(prometheus: &Prometheus, started_at: SystemTime) {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_secs().to_string();
    for (path, _) in dashboards() {
        let picture =
            root.join("docs/pictures").join(path.with_extension("svg").file_name().unwrap());
        let mut draw = Command::new("python3");
        draw.arg(root.join("tests/helm/draw.py")).arg(path).arg(prometheus.url());
        draw.args([seconds(started_at), seconds(SystemTime::now())]).arg(picture);
        assert!(draw.status().unwrap().success());
    }
}

#[test]
fn dashboards_and_alerts_use_only_existing_metrics() {
    let known: BTreeSet<_> = METRICS.iter().map(|metric| metric.name.to_owned()).collect();
    let name = Regex::new(r"\buntorn_[a-z_]+").unwrap();
    let read = |path: PathBuf| (std::fs::read_to_string(&path).unwrap(), path);
    let files = dashboards()
        .into_iter()
        .map(|(path, _)| path)
        .chain([chart().join("alerts.yaml")])
        .map(read);
    for (text, path) in files {
        for found in name.find_iter(&text) {
            let metric =
                found.as_str().trim_end_matches("_bucket").trim_end_matches("_count").to_owned();
            assert!(
                known.contains(&metric),
                "{} queries {metric}, which the code does not record",
                path.display()
            );
        }
    }
}
