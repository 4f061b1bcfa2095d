//! `life`: what administrators do to real servers, several things at once and also while untorn is stopped or behind.
//!
//! Whenever the status is green and the load pauses, both sides must be equal. Whenever it is not, following the printed
//! remedies must lead back to green. A failure is shrunk, and printed as a script.
//!
//! `--n` is the number of lives, `--only` a kind of event, `--plain` turns shrinking off, and `--trace` prints every step.
//! `UNTORN_PROGRAM` names another build of untorn to test.

mod actions;
mod checkpoint;
mod compare;
mod events;
mod failure;
mod load;
mod play;
mod released;
mod schedule;
mod schema;
mod shrink;
mod source;
mod untorn;
mod world;

use super::report::{Options, Report};
use super::trial::Counts;
use checkpoint::Timeouts;
use failure::Failure;
use schedule::Schedule;

/// Lives in CI: one for each kind of replica.
const LIVES: u64 = 3;
/// Failures that are shrunk. More of them are mostly the same one again.
const SHRUNK: usize = 3;

/// Runs it.
pub fn run(options: &Options) -> Report {
    let mut report = Report::default();
    let only = options.only.as_deref();
    if only.is_some_and(|only| !events::names().contains(&only)) {
        let names = events::names().join(", ");
        report.failures.push((format!("--only takes one of: {names}"), "tests/prove life".to_owned()));
        return report;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut counts = Counts::new();
    for seed in (options.seed..).take(options.n.unwrap_or(LIVES) as usize) {
        let schedule = Schedule::draw(seed, only);
        options.say(&format!("seed {seed}: {schedule}"));
        let outcome = runtime.block_on(play::play(&schedule, Timeouts::FULL, options.trace));
        report.n += 1;
        for (what, count) in &outcome.counts {
            *counts.entry(what).or_default() += count;
        }
        let Some(failure) = &outcome.failure else { continue };
        let what = format!("seed {seed}: {failure}");
        // At once, because shrinking takes minutes.
        options.say(&format!("{what}\n{}", script(&schedule, failure)));
        if !options.plain && report.failures.len() < SHRUNK {
            options.say(&match runtime.block_on(shrink::shrink(&schedule, failure)) {
                Some((short, failure)) => format!("seed {seed}, shrunk:\n{}", script(&short, &failure)),
                None => format!("seed {seed}: no shorter schedule fails reliably"),
            });
        }
        let only = only.map(|only| format!(" --only {only}")).unwrap_or_default();
        report.failures.push((what, format!("tests/prove life --n 1 --seed {seed}{only}")));
    }
    report.exercised = counts.into_iter().map(|(what, count)| (what.to_owned(), count.into())).collect();
    report
}

/// What was done, what came of it, and what untorn said then.
fn script(schedule: &Schedule, failure: &Failure) -> String {
    let text = format!("-- {schedule}\n{}\n=> {failure}\n{}", failure.script.join("\n"), failure.evidence);
    text.lines().map(|line| format!("    {line}\n")).collect()
}
