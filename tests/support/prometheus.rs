//! A real Prometheus that scrapes processes of the binary.

use super::daemon::{WAIT_TIMEOUT, free_port};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// One series in the result of an instant query.
#[derive(Debug)]
pub struct Sample {
    pub labels: BTreeMap<String, String>,
    pub value: f64,
}

/// A Prometheus server with its own temporary directory. It is killed on drop.
pub struct Prometheus {
    process: Child,
    port: u16,
    _dir: TempDir,
}

impl Prometheus {
    /// Starts a server that scrapes these ports on 127.0.0.1 and evaluates these rules, once a
    /// second.
    pub async fn start(targets: &[u16], rules: &str) -> Self {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        let file = |name: &str| dir.path().join(name);
        std::fs::write(file("rules.yaml"), rules).expect("could not write the rules");
        let targets: Vec<_> = targets.iter().map(|port| format!("'127.0.0.1:{port}'")).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s }}\n\
             rule_files: [{:?}]\n\
             scrape_configs: [{{ job_name: untorn, static_configs: [{{ targets: [{}] }}] }}]\n",
            file("rules.yaml"),
            targets.join(", ")
        );
        std::fs::write(file("prometheus.yaml"), config).expect("could not write the configuration");
        let port = free_port();
        let log = std::fs::File::create(file("log")).expect("could not open the log file");
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", file("prometheus.yaml").display()));
        command.arg(format!("--storage.tsdb.path={}", file("data").display()));
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let process =
            command.spawn().expect("this test needs Prometheus; run: apt-get install prometheus");
        let server = Self { process, port, _dir: dir };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !server.run_query("up").status.success() {
            assert!(Instant::now() < deadline, "Prometheus did not start");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        server
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    fn run_query(&self, query: &str) -> Output {
        let mut command = promtool();
        command.args(["query", "instant", "--format", "json", &self.url(), query]);
        tokio::task::block_in_place(|| command.output().expect("could not run promtool"))
    }

    /// Runs an instant query, and panics if Prometheus rejects it.
    pub fn query(&self, query: &str) -> Vec<Sample> {
        let output = self.run_query(query);
        assert!(output.status.success(), "{query}: {}", String::from_utf8_lossy(&output.stderr));
        let result: Value =
            serde_json::from_slice(&output.stdout).expect("promtool should print JSON");
        let series = result.as_array().expect("a vector of series");
        let sample = |series: &Value| Sample {
            labels: serde_json::from_value(series["metric"].clone()).expect("labels"),
            value: series["value"][1]
                .as_str()
                .and_then(|value| value.parse().ok())
                .expect("a value"),
        };
        series.iter().map(sample).collect()
    }

    /// The alerts that fire.
    pub fn firing(&self) -> BTreeSet<String> {
        let alerts = self.query("ALERTS{alertstate=\"firing\"}");
        alerts.into_iter().filter_map(|mut alert| alert.labels.remove("alertname")).collect()
    }

    /// Waits until an alert fires.
    pub async fn until_fires(&self, alert: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.firing().contains(alert) {
            assert!(Instant::now() < deadline, "{alert} never fired: {:?}", self.query("ALERTS"));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// `promtool`, which comes with Prometheus.
pub fn promtool() -> Command {
    assert!(
        Path::new("/usr/bin/promtool").exists()
            || Command::new("promtool").arg("--version").output().is_ok(),
        "this test needs promtool; run: apt-get install prometheus"
    );
    Command::new("promtool")
}
