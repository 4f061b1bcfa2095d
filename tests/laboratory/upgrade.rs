//! `upgrade`: an older version is killed while money is transferred; then this version takes over
//! its directories and is killed too. For each kind of replica and log, no read may be torn or go
//! back in time, and in the end the replica must equal the source.

use super::oracle::Oracle;
use super::trial::{self, Counts, count};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::time::Duration;
use tokio::time::sleep;
use untorn_report::{Options, Report};
use untorn_support::bank::{ACCOUNTS, Tellers, bank};
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::replica::{Auditor, empty_bank, into};
use untorn_support::tables::until_equal;

/// The environment variable in which `tests/upgrade` passes the path of the older program.
const OLD: &str = "UNTORN_OLD";
/// The number of filler rows, in addition to the accounts.
const FILLER: u32 = 5_000;
/// The number of kills of each version.
const KILLS: u64 = 3;
/// The maximum time between two kills.
const RUNNING_MS: u64 = 1_500;

/// The kind of replica.
#[derive(Clone, Copy, Debug)]
enum Replica {
    Embedded,
    TabletServers,
    Postgres,
}

/// The installations that are tested, which cover each kind of replica and of log.
const KINDS: [(Replica, &str); 4] = [
    (Replica::Embedded, "sled"),
    (Replica::Embedded, "sqlite"),
    (Replica::TabletServers, "sled"),
    (Replica::Postgres, "sqlite"),
];

/// Runs the campaign. `--n` is the number of upgrades, by default one of each kind.
pub fn run(options: &Options) -> Report {
    let old = std::env::var(OLD).expect("run this campaign with tests/upgrade OLD_PROGRAM");
    // A wrapper that runs the older program in place of the current one.
    let old = ["sh", "-c", "old=$1; shift 2; exec \"$old\" \"$@\"", "sh", &old].map(str::to_owned);
    let one = async |seed: u64, _: u64, counts: &mut Counts| {
        let kind = KINDS[seed as usize % KINDS.len()];
        options.log(&format!("seed {seed}: {kind:?}"));
        run_seed(seed, kind, &old, counts).await;
    };
    trial::run_all(options, options.n.unwrap_or(KINDS.len() as u64), 1, one)
}

async fn run_seed(seed: u64, (replica, log): (Replica, &str), old: &[String], counts: &mut Counts) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let bank = bank(2, FILLER).await;
    let log = format!("[log]\nkind = \"{log}\"\n");
    let (mut tablets, mut postgres, mut auditor) = (None, None, None);
    let sections = match replica {
        Replica::Embedded => source_of(&bank),
        Replica::TabletServers => {
            let (server, port) = Daemon::tablets_under(&["r0", "r1"], old);
            tablets = Some(server);
            let entry = |name| {
                format!(
                    "[[replica.tablets]]\nname = \"{name}\"\nurl = \"http://127.0.0.1:{port}\"\n"
                )
            };
            format!(
                "{}[replica]\nkind = \"grpc\"\n{}{}",
                source_of(&bank),
                entry("r0"),
                entry("r1")
            )
        }
        Replica::Postgres => {
            let server = empty_bank(&[]).await;
            auditor = Some(Auditor::start(server.url("postgres"), ACCOUNTS * 2));
            into(postgres.insert(server), &bank, "")
        }
    };
    let tellers = Tellers::start(&bank, 2);
    let mut daemon = Daemon::new(&(sections + &log));
    let mut oracle = Oracle::default();

    daemon.start_under(old);
    daemon.until_ready().await;
    oracle.check(&daemon, bank.len(), counts);
    for _ in 0..KILLS {
        sleep(Duration::from_millis(rng.random_range(0..RUNNING_MS))).await;
        daemon.kill();
        daemon.start_under(old);
        count(counts, "kills_of_the_older");
    }
    sleep(Duration::from_millis(rng.random_range(0..RUNNING_MS))).await;
    daemon.kill();
    // As docs/operations.md says, upgrade the tablet servers before the applier.
    if let Some(server) = &mut tablets {
        server.kill();
        server.start();
    }
    daemon.start();
    for _ in 0..KILLS {
        sleep(Duration::from_millis(rng.random_range(0..RUNNING_MS))).await;
        daemon.kill();
        daemon.start();
        count(counts, "kills_of_the_newer");
    }
    daemon.until_ready().await;
    oracle.check(&daemon, bank.len(), counts);
    *counts.entry("transfers").or_default() += tellers.stop().await;
    for table in ["public.accounts", "public.legs", "public.filler"] {
        until_equal(&daemon, &bank, table).await;
    }
    if let Some(auditor) = auditor {
        *counts.entry("scans").or_default() += auditor.stop().await;
    }
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
}
