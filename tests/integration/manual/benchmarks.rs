//! The benchmarks of `untorn bench` run at a small size. Each fails by itself if rows differ. The
//! tests in `failover` run `takeover`.

use crate::tablets::cdc_source::output_text;
use serde_json::Value;
use untorn_support::daemon::{binary, json_lines};
use untorn_support::postgres::source_programs;

fn bench(arguments: &str) -> Vec<Value> {
    let mut command = binary();
    command.arg("bench").args(arguments.split(' ')).args(["--format", "json", "--pg-bin"]);
    let output = command.arg(source_programs()).output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    json_lines(&output)
}

#[test]
fn sessions_compares_with_a_single_one() {
    let lines = bench("sessions --sessions 1,2 --transactions 50 --turns 1");
    assert_eq!(lines[1]["sessions"], 2);
    assert!(lines[1]["speed"].as_f64().unwrap() > 0.0);
}

#[test]
fn application_compares_memory_and_a_slow_disk() {
    let lines = bench("application --servers 2 --rows 400 --transactions 200 --turns 1");
    let [memory, disk] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!(memory["untorn_reads"], 0, "{memory}");
    for field in ["speed", "untorn_wal_bytes", "untorn_reads", "subscriptions_concurrent_reads"] {
        assert!(disk[field].as_f64() > Some(0.0), "{field}: {disk}");
    }
}

#[test]
fn servers_compares_with_subscriptions() {
    let lines = bench(
        "servers --servers 2 --rows 100 --transfers 20 --turns 1 --workloads items --seconds 2",
    );
    assert_eq!(lines.len(), 12, "{lines:?}");
    let steady = lines.iter().find(|line| line["measure"] == "steady load").unwrap();
    for process in ["daemon", "replica", "log", "sources"] {
        assert!(steady["untorn_cpu_ms"][process].as_f64() > Some(0.0), "{steady}");
    }
    // A steady load is batched. The constant allows for the burst at its beginning.
    let seconds = steady["untorn_ms"].as_f64().unwrap() / 1e3;
    assert!(steady["untorn_commits"].as_f64().unwrap() <= 60.0 * seconds + 40.0, "{steady}");
    assert!(steady["subscriptions_commits"].as_u64() >= Some(1_000), "{steady}");
    assert!(lines.iter().all(|line| line["speed"].as_f64() > Some(0.0)), "{lines:?}");
}

#[test]
fn servers_drains_the_other_workloads() {
    let lines =
        bench("servers --servers 2 --rows 100 --transfers 20 --turns 1 --workloads tpcb,tables");
    assert_eq!(lines.len(), 4, "{lines:?}");
    assert!(lines.iter().all(|line| line["speed"].as_f64() > Some(0.0)), "{lines:?}");
}

#[test]
fn torn_finds_no_torn_read() {
    let untorn = &bench("torn --servers 2 --seconds 1")[1];
    assert!(untorn["reads"].as_u64() > Some(0) && untorn["torn_reads"] == 0, "{untorn}");
}
