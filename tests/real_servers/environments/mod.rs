//! `environments`: runs drawn histories of writes and migrations in drawn environments, and
//! compares what readers see at the sources and at the replica.
//!
//! A seed selects both. `--sql FILE` runs a history that a failure has printed, perhaps shortened,
//! in the seed's environment. `--trace` prints each step, and always the daemon's log.

mod covering;
mod divergence;
mod draw;
mod environment;
mod history;
mod invariants;
mod operations;
mod partitions;
mod play;
mod readers;
mod servers;
mod table;
mod watcher;
mod writer;

use crate::trial::Counts;
use crate::twin::usage_error;
use environment::{CYCLE, Environment};
use history::Step;
use play::{Failure, Run};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use untorn_report::{Options, Report, on_all_cores};

/// Runs the campaign.
pub fn run(options: &Options) -> Report {
    if servers::programs_18().is_none() {
        return usage_error("UNTORN_PG18 must name the directory of version 18's programs".into());
    }
    let given = options.sql.as_deref().map(|path| read(path).unwrap_or_else(usage_error));
    let n = options.n.unwrap_or(if given.is_some() { 1 } else { CYCLE });
    let results = Mutex::new((Vec::new(), Counts::new()));
    on_all_cores(n, |index| {
        let seed = options.seed + index;
        let environment = Environment::of_seed(seed);
        let steps = given.clone().unwrap_or_else(|| draw::history(environment, seed));
        let outcome = play(environment, &steps, options);

        let (failures, counts) = &mut *results.lock().unwrap();
        for (what, count) in outcome.counts {
            *counts.entry(what).or_default() += count;
        }
        let Some(Failure { check, what }) = outcome.failure else {
            return options.log(&format!("seed {seed}: passed"));
        };
        let history = Vec::from_iter(steps[..outcome.steps].iter().map(Step::to_string)).join("\n");
        options.log(&format!("{history}\nseed {seed}: {environment:?}\n{check}: {what}"));
        let file = options.sql.as_ref().map(|path| format!(" --sql {path}")).unwrap_or_default();
        let replay = format!("tests/prove environments --n 1 --seed {seed}{file} --trace");
        failures.push((format!("seed {seed}: {check}"), replay));
    });
    let (failures, counts) = results.into_inner().unwrap();
    let exercised = counts.into_iter().map(|(what, count)| (what.to_owned(), count.into()));
    Report { n, failures, exercised: exercised.collect() }
}

fn read(path: &str) -> Result<Vec<Step>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
    let parse = |line| Step::parse(line).ok_or_else(|| format!("{path}: not a step: {line}"));
    text.lines().filter(|line| !line.is_empty()).map(parse).collect()
}

#[derive(Default)]
struct Outcome {
    /// How many steps have begun.
    steps: usize,
    failure: Option<Failure>,
    counts: Counts,
}

fn play(environment: Environment, steps: &[Step], options: &Options) -> Outcome {
    let mut outcome = Outcome::default();
    let take_steps = async {
        let mut run = Run::start(environment, options.only.clone()).await;
        for step in steps {
            if options.trace {
                eprintln!("{step}");
            }
            outcome.steps += 1;
            outcome.failure = run.take(step).await.err();
            if outcome.failure.is_some() {
                break;
            }
        }
        // A failure may depend on timing, so its replay need not show it again.
        if options.trace || outcome.failure.is_some() {
            eprintln!("{}", run.daemon.log());
        }
        outcome.counts = std::mem::take(&mut run.counts);
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    if catch_unwind(AssertUnwindSafe(|| runtime.block_on(take_steps))).is_err() {
        outcome.failure = Some(Failure { check: "panic", what: "see the message above".into() });
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_history_can_be_read_again() {
        for seed in 0..CYCLE * 4 {
            for step in draw::history(Environment::of_seed(seed), seed) {
                let text = step.to_string();
                assert!(!text.contains('\n'), "{text}");
                assert_eq!(Step::parse(&text), Some(step));
            }
        }
    }
}
