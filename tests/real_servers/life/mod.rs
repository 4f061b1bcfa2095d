//! `life`: applies administrators' actions to real servers, several at once, and also while untorn
//! is stopped or lagging.
//!
//! Whenever the status is green and the load is paused, source and replica must be equal. Whenever
//! it is not green, following the printed remedies must make it green. All the while, a reader
//! must see every transfer whole or not at all. A failure is shrunk and printed as a script.
//!
//! `--n` is the number of scenarios, `--only` selects a kind of event, `--plain` turns shrinking
//! off, and `--trace` prints every step. `UNTORN_PROGRAM` names another build of untorn to test.

mod actions;
mod checkpoint;
mod compare;
mod events;
mod failure;
mod load;
mod play;
mod schedule;
mod schema;
mod shrink;
mod source;
mod untorn;
mod world;

use super::trial::{Counts, count};
use super::variants::Variants;
use checkpoint::Timeouts;
use failure::Failure;
use schedule::{OPTIONS, Replica, Schedule};
use untorn_report::{Options, Report};
use untorn_support::installation::Variant;

/// By default, each variant runs one scenario.
const VARIANTS: [(&str, Replica); 5] = [
    ("init", Replica::Following(Variant::Init)),
    ("embedded", Replica::Embedded),
    ("manual", Replica::Postgres),
    ("creating", Replica::PostgresCreating),
    ("polling", Replica::Following(Variant::Polling)),
];
/// The number of failures that are shrunk. Further ones are mostly duplicates.
const MAX_SHRUNK: usize = 3;

/// Runs the campaign.
pub fn run(options: &Options) -> Report {
    let mut report = Report::default();
    let only = options.only.as_deref();
    if only.is_some_and(|only| !events::names().contains(&only)) {
        let names = events::names().join(", ");
        report
            .failures
            .push((format!("--only accepts one of: {names}"), "tests/prove life".to_owned()));
        return report;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut counts = Counts::new();
    let mut variants = Variants::new(options, &VARIANTS);
    for seed in (options.seed..).take(options.n.unwrap_or(variants.cycle()) as usize) {
        let (variant, replica) = variants.take(seed);
        let schedule = Schedule::draw(seed, replica, only);
        schedule.setup.options().for_each(|option| count(&mut counts, option));
        options.log(&format!("seed {seed}: {schedule}"));
        let outcome = runtime.block_on(play::play(&schedule, Timeouts::FULL, options.trace));
        report.n += 1;
        for (name, count) in &outcome.counts {
            *counts.entry(name).or_default() += count;
        }
        let Some(failure) = &outcome.failure else { continue };
        let message = format!("seed {seed}: {failure}");
        // Print the failure now, because shrinking takes minutes.
        options.log(&format!("{message}\n{}", script(&schedule, failure)));
        if !options.plain && report.failures.len() < MAX_SHRUNK {
            options.log(&match runtime.block_on(shrink::shrink(&schedule, failure)) {
                Some((short, failure)) => {
                    format!("seed {seed}, shrunk:\n{}", script(&short, &failure))
                }
                None => format!("seed {seed}: no shorter schedule fails reliably"),
            });
        }
        let only = only.map(|only| format!(" --only {only}")).unwrap_or_default();
        report.failures.push((
            message,
            format!("tests/prove life --n 1 --seed {seed} --variant {variant}{only}"),
        ));
    }
    for option in OPTIONS {
        if options.variant.is_none() && !options.partial && !counts.contains_key(option) {
            let message = format!("option {option} was never exercised; raise --n");
            report.failures.push((message, "tests/prove life".to_owned()));
        }
    }
    report.exercised =
        counts.into_iter().map(|(name, count)| (name.to_owned(), count.into())).collect();
    variants.report(options, &mut report);
    report
}

/// Formats the actions, the failure, and untorn's status and log at that point.
fn script(schedule: &Schedule, failure: &Failure) -> String {
    let text =
        format!("-- {schedule}\n{}\n=> {failure}\n{}", failure.script.join("\n"), failure.evidence);
    text.lines().map(|line| format!("    {line}\n")).collect()
}
