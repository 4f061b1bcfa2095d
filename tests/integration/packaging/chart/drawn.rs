//! Draws sequences of upgrades, rollbacks and accidents. After each step, what is replicated equals
//! the live values, or the status says what differs. `UNTORN_TEST_SEEDS=FROM..TO` selects other seeds.

use super::release::Manifests;
use super::{Site, Values};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use untorn_support::daemon::WAIT_TIMEOUT;

const STEPS: usize = 10;

/// The reasons for which a drawn change may be refused.
const REFUSALS: [&str; 5] = [
    "init.sources lacks the source",
    "cannot be deleted without those of",
    "are deleted, and cannot be kept",
    "none of these is a source",
    "finish that removal first",
];

struct Run {
    site: Site,
    random: StdRng,
    /// Every revision that has been applied. The last one is live.
    revisions: Vec<(Values, Manifests)>,
    /// Whether the last complete job had the live values, and its Secret still exists.
    is_reconciled: bool,
    /// Whether `untorn skip` has made untorn forget rows that were kept.
    has_skipped: bool,
}

impl Run {
    fn live(&self) -> Values {
        self.revisions.last().unwrap().0.clone()
    }

    fn changed_values(&mut self) -> Values {
        let mut values = self.live();
        let random = &mut self.random;
        for _ in 0..random.random_range(1..=2) {
            let shard = random.random_range(0..3);
            match random.random_range(0..8) {
                0 => values.excludes_table ^= true,
                1 => values.excludes_column ^= true,
                2 => values.removed.clear(),
                3 if values.sources.len() > 1 => drop(values.sources.remove(&shard)),
                _ if !values.sources.contains(&shard) => {
                    values.removed.remove(&shard);
                    values.sources.insert(shard);
                }
                _ if values.sources.len() > 1 => {
                    let rows = ["keep", "delete"].choose(random).unwrap();
                    values.remove(shard, rows, random.random_bool(0.7));
                }
                _ => {}
            }
        }
        values
    }

    fn deploy(&mut self, values: Values, manifests: Manifests, operation: &str) {
        let pod = self.site.release.pod_id();
        let outcome = self.site.release.deploy(&manifests, operation);
        let (Ok(log) | Err(log)) = &outcome;
        println!("{operation} to {values:?}:\n{log}");
        match outcome {
            Ok(_) => {
                self.revisions.push((values, manifests));
                self.is_reconciled = true;
            }
            Err(log) => {
                assert!(REFUSALS.iter().any(|reason| log.contains(reason)), "{log}");
                assert_eq!(self.site.release.pod_id(), pod);
            }
        }
    }

    fn step(&mut self) {
        let values = self.changed_values();
        let manifests = self.site.release.render(&values.json());
        match self.random.random_range(0..12) {
            0 => {
                println!("an upgrade without hooks to {values:?}");
                self.site.release.apply(&manifests);
                self.revisions.push((values, manifests));
                self.is_reconciled = false;
            }
            1 | 2 => {
                let (values, manifests) = self.revisions.choose(&mut self.random).unwrap().clone();
                self.deploy(values, manifests, "rollback");
            }
            3 => {
                println!("the Secret is lost");
                self.site.release.lose_secret();
                self.is_reconciled = false;
            }
            4 | 5 => {
                let after = Duration::from_millis(self.random.random_range(0..2_000));
                println!("a job for {values:?} is killed after {after:?}");
                self.site.release.kill_job(&manifests, after);
                self.is_reconciled = false;
                if self.random.random() {
                    self.deploy(values, manifests, "upgrade");
                }
            }
            6 => {
                println!("the release is uninstalled without hooks");
                self.site.release.delete_pod();
                self.deploy(values, manifests, "install");
                if self.site.release.pod_id().is_none() {
                    self.site.release.replace_pod();
                }
            }
            7 => {
                let shard = (0..3).choose(&mut self.random).unwrap();
                println!("s{shard} gets another address");
                let url = self.site.shards[shard].url("postgres").replace("127.0.0.1", "localhost");
                self.site.release.set_secret(&format!("s{shard}"), "url", &url);
                self.deploy(values, manifests, "upgrade");
            }
            _ => self.deploy(values, manifests, "upgrade"),
        }
    }

    /// Does what a report about a slot says.
    async fn drop_reported_slots(&self, report: &str) {
        for (index, shard) in self.site.shards.iter().enumerate() {
            if report.contains(&format!("pg_drop_replication_slot('untorn_s{index}')"))
                && self.site.shards_with_slots().await.contains(&index)
            {
                shard.drop_slot(&format!("untorn_s{index}")).await;
            }
        }
    }

    async fn check(&mut self) {
        self.site.write_probes().await;
        let release = &self.site.release;
        let has = |kind| !release.problems(kind).is_empty();
        let mut is_green = false;
        release.until("the status is green, or says what differs", || {
            if !self.is_reconciled && (has("configuration-outdated") || has("halted")) {
                return true;
            }
            // A new copy of a table waits if it would delete the rows that were kept.
            let problems = release.problems("server-removal");
            if let Some((_, rest)) = problems.iter().find_map(|it| it.split_once("skip --table ")) {
                let table = rest.split(['"', '`']).next().unwrap();
                release.exec(&["skip", "--table", table, "--yes"]);
                self.has_skipped = true;
            }
            // A rebuild forgets an excluded table, whose old rows then look like somebody else's.
            if has("table-not-empty") {
                let truncate = self.site.replica.tamper("TRUNCATE cards");
                tokio::task::block_in_place(|| Handle::current().block_on(truncate));
                release.exec(&["retry"]);
            }
            is_green = release.is_green();
            is_green || has("slot-left")
        });
        if !is_green {
            return;
        }

        let values = self.live();
        self.site.assert_probes(&values).await;
        if !self.is_reconciled {
            return;
        }

        // The daemon drops slots and deletes rows in the background, soon after its start.
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let mut undeleted = self.site.shards_in("t", "true").await;
            undeleted
                .retain(|shard| values.removed.get(shard).is_some_and(|it| it.rows == "delete"));
            let slots = self.site.shards_with_slots().await;
            let is_done = slots == values.sources && (undeleted.is_empty() || self.has_skipped);
            if is_done || has("slot-left") {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "slots: {slots:?}, rows: {undeleted:?}\n{}",
                release.log()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

async fn run(seed: u64) {
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let values = Values { is_diskless: random.random(), ..Values::of(&[0, 1]) };
    let site = Site::start().await;
    let manifests = site.release.render(&values.json());
    let mut run =
        Run { site, random, revisions: Vec::new(), is_reconciled: false, has_skipped: false };
    run.deploy(values, manifests, "install");
    run.check().await;
    for _ in 0..STEPS {
        run.step();
        run.check().await;
    }

    // If a slot cannot be dropped, the job must fail, and print the statement that drops it.
    if let Err(log) = run.site.release.uninstall() {
        assert!(log.contains("may remain, and retain WAL"), "{log}");
        run.drop_reported_slots(&log).await;
    }
    assert_eq!(run.site.shards_with_slots().await, BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_replicated_equals_the_values_or_the_status_says_why() {
    let seeds = std::env::var("UNTORN_TEST_SEEDS").unwrap_or_else(|_| "0..1".into());
    let (from, to) = seeds.split_once("..").unwrap();
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        Box::pin(run(seed)).await;
    }
}
