//! `local`: clients of tables of one's own under every fault, judged by their history; then each rule's planted bug.

use super::report::{Options, Report, on_all_cores};
use super::universe::local::{Verdict, run as live};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Mutex;
use untorn::planted::{Bug, plant};

const SEEDS: u64 = 500;
/// Seeds that a bug may hide behind.
const MOST_SEEDS: u64 = 1_000;

/// Runs it; with `--only`, that bug alone is looked for.
pub fn run(options: &Options) -> Report {
    let (report, reached) = (Mutex::new(Report::default()), Mutex::new(BTreeMap::<_, u64>::new()));
    let seeds = if options.only.is_some() { 0 } else { options.n.unwrap_or(SEEDS) };
    on_all_cores(seeds, |number| {
        let seed = options.seed + number;
        let Verdict { broken, reached: met, lines } = live(seed, options.trace);
        met.into_iter().for_each(|(what, count)| *reached.lock().unwrap().entry(what).or_default() += count);
        if let Some(first) = broken.first() {
            lines.iter().for_each(|line| options.say(line));
            let replay = format!("tests/prove local --n 1 --seed {seed} --plain --trace");
            report.lock().unwrap().failures.push((format!("seed {seed}: {first}"), replay));
        }
    });
    let is_wanted = |bug: &&Bug| !options.plain && options.only.as_ref().is_none_or(|only| format!("{bug:?}") == *only);
    let (bugs, found): (Vec<_>, _) = (Bug::LOCAL.iter().filter(is_wanted).collect(), Mutex::new(BTreeMap::new()));
    on_all_cores(bugs.len() as u64, |number| {
        let bug = *bugs[number as usize];
        let fails = |seed: u64, bug| {
            plant(bug);
            let verdict = live(options.seed + seed, false);
            plant(None);
            verdict.broken.into_iter().next()
        };
        // What fails without the bug, too, proves nothing.
        match (0..MOST_SEEDS)
            .find_map(|seed| Some((seed, fails(seed, Some(bug))?)).filter(|_| fails(seed, None).is_none()))
        {
            Some((seed, what)) => {
                options.say(&format!("{bug:?}: found at seed {}: {what}", seed + 1));
                found.lock().unwrap().insert(format!("{bug:?}"), seed + 1);
            }
            None => {
                let replay = format!("tests/prove local --only {bug:?} --seed {}", options.seed);
                report.lock().unwrap().failures.push((format!("{bug:?} was not found in {MOST_SEEDS} seeds"), replay));
            }
        }
    });
    let mut report = Report { n: seeds, ..report.into_inner().unwrap() };
    report.exercised.insert("reached".into(), json!(reached.into_inner().unwrap()));
    report.exercised.insert("seeds_to_detection".into(), json!(found.into_inner().unwrap()));
    report
}
