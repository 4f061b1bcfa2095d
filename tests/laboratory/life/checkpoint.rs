//! The oracle: green means equal, and from anything else the printed remedies lead to green.

use super::super::support::remedy::is_actionable;
use super::failure::{Failure, Kind};
use super::schedule::{On, Publication};
use super::world::{REPLICA, World};
use super::{compare, released};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The most remedies of one checkpoint.
const MAX_REMEDIES: usize = 40;
/// How often the same remedy is followed at one checkpoint.
const MAX_REPEATS: u32 = 3;
/// When an operator with nothing else to do tries `untorn retry`.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How long a trouble may outlive its cause: a few checks of the tables.
const STALE_FOR: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(300);

/// Bounds on waiting. No property depends on them but that something happens at all.
#[derive(Clone, Copy)]
pub struct Timeouts {
    /// After this a difference under green counts as lasting. It fails the life either way.
    difference: Duration,
    /// How long a trouble may stay in the status after its remedy.
    remedy: Duration,
    /// How long the status may be other than green with nothing to follow.
    stuck: Duration,
}

impl Timeouts {
    pub const FULL: Self = Self::seconds(10, 20, 75);
    /// For shrinking: the result is played again with the full ones.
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
    /// The first difference under green that did not last. The life goes on, because something worse may follow.
    pub green_too_early: Option<Failure>,
}

/// The remedies of one checkpoint: how often each was followed, and when last.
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
        loop {
            world.require_alive()?;
            let mut replication = world.untorn.replication();
            let mut is_green = false;
            if replication["state"] == "running" {
                // Not earlier, so that recovery, copies and remedies happen under load.
                if paused.is_none() {
                    paused = Some(world.load.pause().await);
                }
                // The longer nothing happens, the slower the machine may be.
                let timeout = 2 + progress.elapsed().as_secs() / 3;
                let waited = world.untorn.ask(&format!("status --wait --timeout {timeout}s"));
                replication = world.untorn.replication();
                is_green = waited.is_ok() && replication["state"] == "running";
            }
            if is_green {
                let Some(difference) = compare::difference(world).await else { return Ok(()) };
                if differs_since.get_or_insert_with(Instant::now).elapsed() > self.timeouts.difference {
                    return Err(world.failure(Kind::Wrong, difference));
                }
                if self.green_too_early.is_none() {
                    self.green_too_early = Some(world.failure(Kind::GreenTooEarly, difference));
                }
            } else if let Some(trouble) = self.next_trouble(&replication, &followed) {
                follow(world, &trouble, &mut followed).await?;
                (progress, differs_since) = (Instant::now(), None);
                continue;
            } else if progress.elapsed() > self.timeouts.stuck {
                let what = replication["headline"].as_str().unwrap_or("no status").to_owned();
                return Err(world.failure(Kind::Stuck, what));
            } else if progress.elapsed() > RETRY_AFTER {
                let _ = world.untorn.ask("retry");
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The first trouble with a remedy that was not followed just now.
    fn next_trouble(&self, replication: &Value, followed: &Followed) -> Option<Value> {
        let is_due = |trouble: &Value| {
            followed.get(&remedy(trouble)).is_none_or(|(_, last)| last.elapsed() > self.timeouts.remedy)
        };
        let troubles = replication["troubles"].as_array()?.iter().map(released::complete);
        troubles.filter(is_actionable).find(is_due)
    }
}

async fn follow(world: &mut World, trouble: &Value, followed: &mut Followed) -> Result<(), Failure> {
    let remedy = remedy(trouble);
    let times = followed.get(&remedy).map_or(0, |(times, _)| *times);
    if times == MAX_REPEATS || followed.len() == MAX_REMEDIES {
        return Err(world.failure(Kind::RemedyUseless, remedy));
    }
    if trouble["offline"] == true && world.setup.publication == Publication::Listed {
        // An untorn that starts over cannot know that a table used to be published.
        world.at_sources(On::All, "SELECT lab.publish_all()", false).await?;
    }
    world.note(format!("  remedy for {}: {remedy}", trouble["kind"].as_str().unwrap_or("a trouble")));
    world.count("remedies");
    let mut servers: Vec<_> = world.sources.iter().map(|source| (source.name.as_str(), &source.server)).collect();
    servers.extend(world.replica.iter().map(|replica| (REPLICA, replica)));
    let outcome = world.untorn.follow(&servers, trouble).await;
    followed.insert(remedy, (times + 1, Instant::now()));
    let Err(error) = outcome else { return Ok(()) };
    // The last check of the tables may be from before the schedule itself undid the cause.
    let (begun, is_from_check) = (Instant::now(), trouble["streams"].as_array().is_some_and(Vec::is_empty));
    while is_from_check && begun.elapsed() < STALE_FOR {
        if world.untorn.replication()["troubles"]
            .as_array()
            .is_some_and(|troubles| troubles.iter().all(|other| other["text"] != trouble["text"]))
        {
            world.count("stale_remedies");
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    Err(world.failure(Kind::RemedyFailed, error))
}

/// A trouble's remedy in one line.
fn remedy(trouble: &Value) -> String {
    let mut steps = Vec::from_iter((trouble["offline"] == true).then(|| "with untorn stopped".to_owned()));
    if let Some(sql) = trouble["sql"].as_str() {
        steps.push(format!("{}: {}", trouble["sql_server"].as_str().unwrap_or("?"), sql.replace('\n', " ")));
    }
    steps.extend(trouble["commands"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned));
    steps.join(" | ")
}
