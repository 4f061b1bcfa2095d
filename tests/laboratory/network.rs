//! `network`: the daemon reaches its source servers and replica tablets through proxies, which fail
//! while money is transferred. Processes at either end are also paused (SIGSTOP). No read may be
//! torn, and once the fault is healed the replica must catch up by itself.

use super::oracle::Oracle;
use super::proxy::{Fault, Proxy};
use super::trial::{self, Counts, count};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use untorn_report::{Options, Report};
use untorn_support::bank::{Tellers, bank};
use untorn_support::daemon::{Daemon, source_tablet};
use untorn_support::tables::until_equal;

/// The kinds of faults.
const KINDS: [&str; 8] = [
    "cut_at_byte",
    "reset",
    "blackhole",
    "bandwidth",
    "delay",
    "daemon_stopped",
    "walsender_stopped",
    "half_open",
];
/// The number of faults of each kind in CI.
const PER_KIND: u64 = 2;

/// Runs the campaign. `--n` is the number of faults.
pub fn run(options: &Options) -> Report {
    let kinds = KINDS.len() as u64;
    trial::run_all(options, options.n.unwrap_or(kinds * PER_KIND), kinds, run_seed)
}

async fn run_seed(seed: u64, faults: u64, counts: &mut Counts) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let bank = bank(2, 500).await;
    let (_tablets, tablets_port) = Daemon::tablets(&["r1", "r2"]);
    let mut links = Vec::new();
    for port in [bank[0].port(), bank[1].port(), tablets_port] {
        links.push(Arc::new(Proxy::to(port).await));
    }
    let mut sections = "[source]\nkind = \"postgres\"\n".to_owned();
    for (link, name) in links.iter().zip(["shard-a", "shard-b"]) {
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres?sslmode=disable", link.port);
        sections += &source_tablet(name, &url);
    }
    sections += "[replica]\nkind = \"grpc\"\n";
    for name in ["r1", "r2"] {
        let url = format!("http://127.0.0.1:{}", links[2].port);
        write!(sections, "[[replica.tablets]]\nname = {name:?}\nurl = {url:?}\n").unwrap();
    }
    let mut daemon = Daemon::new(&sections);
    let tellers = Tellers::start(&bank, 2);
    daemon.start();
    daemon.until_ready().await;
    let mut oracle = Oracle::default();
    for number in 0..faults {
        let kind = KINDS[(number % KINDS.len() as u64) as usize];
        // A half-open connection takes a minute to detect, so the first seeds try it once on each
        // kind of link.
        let link = if kind == "half_open" {
            seed as usize % links.len()
        } else {
            rng.random_range(0..links.len())
        };
        eprintln!("{kind} on link {link}");
        let fault = match kind {
            "cut_at_byte" => Fault::CutAt(rng.random_range(1..20_000)),
            "reset" => Fault::Reset,
            "blackhole" => Fault::Blackhole,
            "bandwidth" => Fault::Bandwidth(rng.random_range(200..20_000)),
            "delay" => Fault::Delay(Duration::from_millis(rng.random_range(20..400))),
            "half_open" => Fault::HalfOpen,
            _ => Fault::None,
        };
        let slot = ["shard_a", "shard_b"][link % 2];
        let duration = Duration::from_millis(rng.random_range(500..2_500));
        match kind {
            "daemon_stopped" => {
                daemon.signal("STOP");
                sleep(duration).await;
                daemon.signal("CONT");
            }
            "walsender_stopped" => {
                bank[link % 2].signal_walsender(slot, "STOP").await;
                sleep(duration).await;
                bank[link % 2].signal_walsender(slot, "CONT").await;
            }
            _ => {
                links[link].set_fault(fault);
                // A read may block until the fault is healed, so heal it in another task.
                let link = Arc::clone(&links[link]);
                let healed = tokio::spawn(async move {
                    sleep(duration).await;
                    link.set_fault(Fault::None);
                });
                oracle.check(&daemon, bank.len(), counts);
                healed.await.unwrap();
            }
        }
        // What the servers contain now must arrive, even though the load continues.
        let fence = format!("after fault {number}");
        for (server, postgres) in bank.iter().enumerate() {
            postgres
                .execute(&format!("INSERT INTO legs VALUES ('{fence} on {server}', {server}, 1)"))
                .await;
        }
        let arrived = |rows: &String| rows.matches(&fence).count() == bank.len();
        daemon
            .until(&fence, || daemon.scan("public.legs", "safe", "csv").ok().filter(arrived))
            .await;
        oracle.check(&daemon, bank.len(), counts);
        count(counts, kind);
    }
    *counts.entry("transfers").or_default() += tellers.stop().await;
    for table in ["public.accounts", "public.legs", "public.filler"] {
        until_equal(&daemon, &bank, table).await;
    }
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
}
