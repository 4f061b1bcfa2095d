//! `network`: the daemon reaches its source servers and its replica through proxies, which fail
//! while money is transferred. Processes at either end are also paused (SIGSTOP). No read may be
//! torn, and once the fault is healed the replica must catch up by itself.

use super::oracle::Oracle;
use super::trial::{self, Counts, count};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use untorn_harness::proxy::{Fault, Proxy};
use untorn_report::{Options, Report};
use untorn_support::bank::{Tellers, bank};
use untorn_support::installation::{Installation, Variant};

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
/// By default, each variant meets each kind of fault once.
const VARIANTS: [Variant; 2] = [Variant::Init, Variant::Tablets];

/// Runs the campaign. `--n` is the number of faults.
pub fn run(options: &Options) -> Report {
    let kinds = KINDS.len() as u64;
    trial::run_all(
        options,
        &VARIANTS,
        options.n.unwrap_or(kinds * VARIANTS.len() as u64),
        kinds,
        run_seed,
    )
}

async fn run_seed(seed: u64, variant: Variant, faults: u64, counts: &mut Counts) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let bank = bank(2, 500).await;
    let Installation { mut daemon, replica, tablets } = Installation::new(variant, &bank).await;
    let mut ports: Vec<u16> = bank.iter().chain(&replica).map(|server| server.port()).collect();
    ports.extend(tablets.iter().map(|(_, port)| port));
    let mut links = Vec::new();
    for port in ports {
        let address = format!("127.0.0.1:{port}");
        let link = Proxy::to(address.clone()).await.unwrap();
        daemon.reconfigure(&daemon.sections().replace(&address, &link.address.to_string()));
        untorn_support::daemon::share_token(port, link.address.port());
        links.push(Arc::new(link));
    }
    let tellers = Tellers::start(&bank, 2);
    daemon.start();
    daemon.until_ready().await;
    let mut oracle = Oracle::new(&bank, replica.as_ref());
    for number in 0..faults {
        let kind = KINDS[(number % KINDS.len() as u64) as usize];
        // A half-open connection takes a minute to detect, so the first seeds try it once on each
        // kind of link.
        let link = match kind {
            // A session at a PostgreSQL replica relies on TCP keepalives, which the proxy answers. It
            // would wait forever: see docs/reference/limitations.md.
            "half_open" if replica.is_some() => seed as usize % bank.len(),
            "half_open" => seed as usize % links.len(),
            _ => rng.random_range(0..links.len()),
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
        let slot = &bank[link % 2].slot().await;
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
    oracle.finish(&daemon, &bank, counts).await;
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
}
