//! `upgrade`: an older version is killed while money is transferred; then this version takes over
//! its directories and is killed too. For each kind of replica and log, no read may be torn or go
//! back in time, and in the end the replica must equal the source.

mod excluded;
mod own_schema;
mod rolling;

use super::oracle::Oracle;
use super::trial::{self, Counts, count};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::time::sleep;
use untorn_report::{Options, Report};
use untorn_support::bank::{Tellers, bank};
use untorn_support::daemon::{Daemon, binary_path};
use untorn_support::installation::{Installation, Variant, init_of, run_init};
use untorn_support::postgres::Postgres;
use untorn_support::schema::definitions;

/// The environment variable in which `tests/compatibility/upgrade` passes the path of the older
/// program.
const OLD: &str = "UNTORN_OLD";
/// The number of filler rows, in addition to the accounts.
const FILLER: u32 = 5_000;
/// The number of kills of each version.
const KILLS: u64 = 3;
/// The maximum time between two kills.
const RUNNING_MS: u64 = 1_500;

/// A released build of untorn, and what it could do.
struct OldProgram {
    path: PathBuf,
    has_init: bool,
    excludes_columns: bool,
    /// Whether this version relies on the notes of its event triggers.
    has_usable_triggers: bool,
}

impl OldProgram {
    fn from_environment() -> Self {
        let path = std::env::var_os(OLD)
            .expect("run this campaign with tests/compatibility/upgrade OLD_PROGRAM");
        let printed = untorn_harness::process::run(Command::new(&path).arg("--version")).unwrap();
        let mut numbers = printed.split([' ', '.']).filter_map(|word| word.parse::<u32>().ok());
        let version = numbers.next().zip(numbers.next()).expect("a version number");
        Self {
            path: path.into(),
            has_init: version >= (0, 2),
            excludes_columns: version >= (0, 4),
            has_usable_triggers: version >= (0, 5),
        }
    }
}

/// Runs the campaign. `--n` is the number of upgrades, by default one of each variant.
pub fn run(options: &Options) -> Report {
    let old = OldProgram::from_environment();
    let mut variants = vec![Variant::Embedded, Variant::Sqlite, Variant::Tablets, Variant::Manual];
    if old.has_init {
        variants.insert(0, Variant::Init);
    }
    let n = options.n.unwrap_or(variants.len() as u64);
    trial::run_all(options, &variants, n, 1, async |seed, variant, _, counts| {
        run_seed(seed, variant, &old, counts).await;
        if variant == Variant::Init {
            own_schema::init_first(&old).await;
            for hold in [true, false] {
                rolling::run(&old, hold).await;
                count(counts, "rolling_migrations");
            }
            if old.excludes_columns {
                excluded::run(&old).await;
                count(counts, "renamed_secrets");
            }
        }
    })
}

async fn run_seed(seed: u64, variant: Variant, old: &OldProgram, counts: &mut Counts) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let bank = bank(2, FILLER).await;
    let Installation { mut daemon, replica, mut tablets } =
        Installation::of_program(&old.path, variant, &bank).await;
    if variant == Variant::Manual {
        daemon.add_keys("log", "kind = 'sqlite'");
    }
    let mut let_run = async |daemon: &Daemon| {
        // With the log on a server, a daemon does nothing until its predecessor counts as dead.
        if variant == Variant::Init {
            daemon.until_ready().await;
        }
        sleep(Duration::from_millis(rng.random_range(0..RUNNING_MS))).await;
    };
    let tellers = Tellers::start(&bank, 2);
    let mut oracle = Oracle::new(&bank, replica.as_ref());

    daemon.start();
    daemon.until_ready().await;
    assert!(variant != Variant::Init || daemon.copied_rows() > 0, "copies are not counted");
    oracle.check(&daemon, bank.len(), counts);
    for _ in 0..KILLS {
        let_run(&daemon).await;
        daemon.kill();
        daemon.start();
        count(counts, "kills_of_the_older");
    }
    let_run(&daemon).await;
    daemon.kill();
    // As docs/guides/operations.md says, upgrade the tablet servers before the applier.
    if let Some((server, _)) = &mut tablets {
        server.kill();
        server.set_program(&binary_path());
        server.start();
    }
    daemon.set_program(&binary_path());
    daemon.start();
    if variant == Variant::Init {
        daemon.until_green();
        assert_eq!(daemon.copied_rows(), 0, "the upgrade has copied rows");
    }
    for _ in 0..KILLS {
        let_run(&daemon).await;
        daemon.kill();
        daemon.start();
        count(counts, "kills_of_the_newer");
    }
    daemon.until_ready().await;
    oracle.check(&daemon, bank.len(), counts);
    *counts.entry("transfers").or_default() += tellers.stop().await;
    oracle.finish(&daemon, &bank, counts).await;
    if let (Variant::Init, Some(replica)) = (variant, &replica) {
        own_schema::assert_is_latest(replica).await;
        let is_announced = follows_migration(&daemon, &bank, replica, "with_older_triggers").await;
        let is_outdated =
            |status: &serde_json::Value| status["warnings"].to_string().contains("event triggers");
        if old.has_usable_triggers {
            assert!(is_announced, "the older triggers' notes were ignored");
            assert!(!is_outdated(&daemon.status().unwrap()));
        } else {
            daemon.until_status("a warning of outdated triggers", is_outdated).await;
        }
        run_init_again(&mut daemon, &bank, replica);
        assert_eq!(daemon.copied_rows(), 0, "running init again has copied rows");
        assert!(follows_migration(&daemon, &bank, replica, "after_another_init").await);
        assert!(!is_outdated(&daemon.status().unwrap()), "the triggers were kept");
        bank[0].execute("CREATE TABLE keyless (n int); DELETE FROM keyless").await;
    }
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
}

/// Runs this version's `untorn init`, and restarts the daemon with its former configuration.
fn run_init_again(daemon: &mut Daemon, sources: &[Postgres], replica: &Postgres) {
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
    let sections = daemon.sections();
    assert_eq!(run_init(daemon, init_of(daemon, sources, replica)).errors, None);
    daemon.reconfigure(&sections);
    daemon.start();
    daemon.until_green();
}

/// Adds a column and an index, and waits until the replica has them. Returns whether the event
/// triggers have announced them.
async fn follows_migration(
    daemon: &Daemon,
    bank: &[Postgres],
    replica: &Postgres,
    column: &str,
) -> bool {
    daemon.until_green();
    let log_start = daemon.log().len();
    for source in bank {
        source
            .execute(&format!("ALTER TABLE legs ADD {column} int; CREATE INDEX ON legs ({column})"))
            .await;
    }
    daemon.until_green();
    let expected = definitions(&bank[0]);
    daemon.until("equal schemas", || (definitions(replica) == expected).then_some(())).await;
    daemon.log()[log_start..].contains("a transaction changed the schema")
}
