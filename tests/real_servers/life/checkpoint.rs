//! The oracle: a green status means that both sides are equal, and from any other status the
//! printed remedies lead to green.

use super::compare;
use super::failure::{Failure, Kind};
use super::schedule::{On, Publication};
use super::world::{REPLICA, World};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use untorn_support::remedy::is_actionable;

/// The maximum number of distinct remedies at one checkpoint.
const MAX_REMEDIES: usize = 40;
/// How often the same remedy may be followed at one checkpoint.
const MAX_REPEATS: u32 = 3;
/// How long an operator with no remedy to follow waits before trying `untorn retry`.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How long a problem may be reported after its cause is gone: a few table checks.
const STALE_FOR: Duration = Duration::from_secs(10);
/// How long a throttled copy takes for the rows that one round of the load writes.
const COPY_TIME_PER_ROUND: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(300);

/// Limits on waiting. They test only that progress happens at all.
#[derive(Clone, Copy)]
pub struct Timeouts {
    /// After this time, a difference under a green status counts as permanent. The scenario fails
    /// either way.
    difference: Duration,
    /// How long a problem may stay in the status after its remedy was followed.
    remedy: Duration,
    /// How long the status may be other than green without a remedy to follow.
    stuck: Duration,
}

impl Timeouts {
    pub const FULL: Self = Self::seconds(10, 20, 75);
    /// For shrinking. The result is replayed with the full timeouts.
    pub const SHORT: Self = Self::seconds(5, 6, 15);

    const fn seconds(difference: u64, remedy: u64, stuck: u64) -> Self {
        Self {
            difference: Duration::from_secs(difference),
            remedy: Duration::from_secs(remedy),
            stuck: Duration::from_secs(stuck),
        }
    }
}

pub struct Checkpoints {
    timeouts: Timeouts,
    /// The first transient difference under a green status. The scenario continues, because
    /// something worse may follow.
    pub green_too_early: Option<Failure>,
}

/// The remedies of one checkpoint: how often each was followed, and when it was last followed.
type Followed = BTreeMap<String, (u32, Instant)>;

impl Checkpoints {
    pub fn new(timeouts: Timeouts) -> Self {
        Self { timeouts, green_too_early: None }
    }

    /// Returns when the status is green and both sides are equal.
    pub async fn pass(&mut self, world: &mut World) -> Result<(), Failure> {
        world.note("checkpoint");
        world.count("checkpoints");
        let mut paused = None;
        let mut followed = Followed::new();
        let mut progress = Instant::now();
        let mut differs_since = None;
        // Read once, or the timeout would keep growing during a stall.
        let rounds = world.load.round() as u32;
        loop {
            world.require_sound()?;
            let mut replication = world.untorn.replication();
            let mut is_green = false;
            if replication["state"] == "running" {
                // Pause the load only now, so that recovery, copies and remedies happen under load.
                if paused.is_none() {
                    paused = Some(world.load.pause().await);
                }
                // The timeout grows while there is no progress, in case the machine is slow.
                let timeout = 2 + progress.elapsed().as_secs() / 3;
                let waited = world.untorn.run(&format!("status --wait --timeout {timeout}s"));
                replication = world.untorn.replication();
                is_green = waited.is_ok() && replication["state"] == "running";
            }
            if is_green {
                let Some(difference) = compare::difference(world).await else { return Ok(()) };
                if differs_since.get_or_insert_with(Instant::now).elapsed()
                    > self.timeouts.difference
                {
                    return Err(world.failure(Kind::Wrong, difference));
                }
                if self.green_too_early.is_none() {
                    self.green_too_early = Some(world.failure(Kind::GreenTooEarly, difference));
                }
            } else if let Some(problem) = self.next_problem(&replication, &followed) {
                follow(world, &problem, &mut followed).await?;
                (progress, differs_since) = (Instant::now(), None);
                continue;
            } else if progress.elapsed() > self.stuck_after(world, &replication, rounds) {
                let headline = replication["headline"].as_str().unwrap_or("no status").to_owned();
                return Err(world.failure(Kind::Stuck, headline));
            } else if progress.elapsed() > RETRY_AFTER {
                let _ = world.untorn.run("retry");
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// A throttled copy takes longer with each round of the load, and several may run in a row.
    fn stuck_after(&self, world: &World, replication: &Value, rounds: u32) -> Duration {
        // An interrupted copy is `degraded` until the others of its snapshot have finished.
        let is_throttled = world.setup.slow_copies
            && matches!(replication["state"].as_str(), Some("copying" | "degraded"));
        let stuck = self.timeouts.stuck;
        if is_throttled { stuck * 3 + COPY_TIME_PER_ROUND * rounds } else { stuck }
    }

    /// Returns the first problem with a remedy that was not followed recently.
    fn next_problem(&self, replication: &Value, followed: &Followed) -> Option<Value> {
        let is_due = |problem: &Value| {
            followed
                .get(&remedy(problem))
                .is_none_or(|(_, last)| last.elapsed() > self.timeouts.remedy)
        };
        let problems = replication["troubles"].as_array()?.iter().cloned();
        problems.filter(is_actionable).find(is_due)
    }
}

async fn follow(
    world: &mut World,
    problem: &Value,
    followed: &mut Followed,
) -> Result<(), Failure> {
    let remedy = remedy(problem);
    let times = followed.get(&remedy).map_or(0, |(times, _)| *times);
    if times == MAX_REPEATS || followed.len() == MAX_REMEDIES {
        return Err(world.failure(Kind::RemedyUseless, remedy));
    }
    let forgets = problem["offline"] == true || remedy.contains("recopy --all");
    if forgets && world.setup.publication == Publication::Listed {
        // A rebuilt or reinitialized untorn cannot know that a table used to be published.
        world.at_sources(On::All, "SELECT lab.publish_all()", false).await?;
    }
    world.note(format!(
        "  remedy for {}: {remedy}",
        problem["kind"].as_str().unwrap_or("a problem")
    ));
    world.count("remedies");
    let mut servers: Vec<_> =
        world.sources.iter().map(|source| (source.name.as_str(), &source.server)).collect();
    servers.extend(world.replica.iter().map(|replica| (REPLICA, replica)));
    let mut consented = problem.clone();
    for command in consented["commands"].as_array_mut().into_iter().flatten() {
        *command = world.consenting(command.as_str().unwrap_or_default()).into();
    }
    let outcome = world.untorn.follow(&servers, &consented).await;
    followed.insert(remedy, (times + 1, Instant::now()));
    let Err(error) = outcome else { return Ok(()) };
    // The last table check may predate the moment at which the schedule itself undid the cause.
    let started_at = Instant::now();
    let is_from_check = problem["streams"].as_array().is_some_and(Vec::is_empty);
    while is_from_check && started_at.elapsed() < STALE_FOR {
        if world.untorn.replication()["troubles"]
            .as_array()
            .is_some_and(|problems| problems.iter().all(|other| other["text"] != problem["text"]))
        {
            world.count("stale_remedies");
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    Err(world.failure(Kind::RemedyFailed, error))
}

/// Formats a problem's remedy as one line.
fn remedy(problem: &Value) -> String {
    let mut steps =
        Vec::from_iter((problem["offline"] == true).then(|| "with untorn stopped".to_owned()));
    if let Some(sql) = problem["sql"].as_str() {
        steps.push(format!(
            "{}: {}",
            problem["sql_server"].as_str().unwrap_or("?"),
            sql.replace('\n', " ")
        ));
    }
    steps.extend(
        problem["commands"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned),
    );
    steps.join(" | ")
}
