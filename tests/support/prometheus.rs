//! A real Prometheus that scrapes processes of the binary.

use super::daemon::{WAIT_TIMEOUT, free_port};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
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
        let targets: Vec<_> = targets.iter().map(|port| (*port, "", "")).collect();
        Self::start_with_releases(&targets, rules).await
    }

    /// Like [`Prometheus::start`], with each port's labels `namespace` and `release`.
    pub async fn start_with_releases(targets: &[(u16, &str, &str)], rules: &str) -> Self {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        let file = |name: &str| dir.path().join(name);
        std::fs::write(file("rules.yaml"), rules).expect("could not write the rules");
        let target = |(port, namespace, release): &(u16, &str, &str)| {
            let labels = format!("namespace: '{namespace}', release: '{release}'");
            format!("{{ targets: ['127.0.0.1:{port}'], labels: {{ {labels} }} }}")
        };
        let targets: Vec<_> = targets.iter().map(target).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s }}\n\
             rule_files: [{:?}]\n\
             scrape_configs: [{{ job_name: untorn, static_configs: [{}] }}]\n",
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
        while server.run_query("up").is_none() {
            assert!(Instant::now() < deadline, "Prometheus did not start");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        server
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the response, if there is one. Tests poll, and promtool takes long to start.
    fn run_query(&self, query: &str) -> Option<Value> {
        let query: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let request = format!("GET /api/v1/query?query={query} HTTP/1.0\r\n\r\n");
        tokio::task::block_in_place(|| {
            let mut connection = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
            connection.write_all(request.as_bytes()).ok()?;
            let response = std::io::read_to_string(connection).ok()?;
            serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
        })
    }

    /// Runs an instant query, and panics if Prometheus rejects it.
    pub fn query(&self, query: &str) -> Vec<Sample> {
        let response = self.run_query(query).expect("Prometheus should respond");
        let series = response["data"]["result"].as_array();
        let series = series.unwrap_or_else(|| panic!("{query}: {response}"));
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
