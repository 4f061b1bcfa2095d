//! The coordinator's scenario scripts: `tests/scenarios/*.txt`.
//!
//! A script is a list of commands, one per line, each followed by its trace in indented lines; `#`
//! begins a comment. The trace lists what was appended to the transaction log, what the tablets and
//! sources are asked to do, what was refused, the transactions' states, and the available read
//! points. `UPDATE_SCRIPTS=1` regenerates the traces: check every changed line against the
//! contracts before you accept it. The commands are listed in `command.rs`.
//!
//! `SCRIPT=TEXT` runs only the scripts whose path contains that text.

mod command;
mod trace;
mod world;

use std::fmt::Write;
use std::path::{Path, PathBuf};

fn scripts() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let files = std::fs::read_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    files
}

/// Runs a script and returns its text with the actual traces.
fn run(text: &str) -> Result<String, String> {
    let mut world = world::World::default();
    let mut out = String::new();
    for (number, line) in text.lines().enumerate() {
        // Indented lines are the expected trace, which is generated anew.
        if line.starts_with(' ') {
            continue;
        }
        writeln!(out, "{line}").unwrap();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let at = |e: String| format!("line {}, `{line}`: {e}", number + 1);
        for traced in command::run(&mut world, line).map_err(at)? {
            writeln!(out, "    {traced}").unwrap();
        }
        world.check().map_err(at)?;
    }
    world.check_end()?;
    Ok(out)
}

#[test]
fn every_script_gives_its_trace() {
    let update = std::env::var_os("UPDATE_SCRIPTS").is_some();
    let only = std::env::var("SCRIPT").unwrap_or_default();
    let mut failures = Vec::new();
    let files = scripts();
    for path in files.iter().filter(|path| path.to_string_lossy().contains(&only)) {
        let name = path.file_stem().unwrap().to_string_lossy();
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.starts_with("# "), "{name} does not start with a comment");
        match run(&text) {
            Err(e) => failures.push(format!("{name}: {e}")),
            Ok(traced) if traced == text => {}
            Ok(traced) if update => std::fs::write(path, traced).unwrap(),
            Ok(traced) => failures.push(format!("{name}: {}", first_difference(&text, &traced))),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(!only.is_empty() || files.len() >= 55, "only {} scripts were found", files.len());
}

/// The server `c` is copied throughout. A transaction that begins long after its slot was created
/// cannot have a part in that copy (rule "markers").
#[test]
fn a_joining_server_excuses_only_the_parts_that_its_copy_may_contain() {
    let mut world = world::World::default();
    let mut run_and_wait = |lines: &[&str], round: &str| {
        let mut trace = Vec::new();
        for line in lines.iter().chain(&["tick 1000ms"; 8]).chain(&["problems"]) {
            trace.extend(command::run(&mut world, line).unwrap());
            if line.starts_with("tick") && world.round_begun_after.is_some() {
                trace.extend(command::run(&mut world, round).unwrap());
            }
            world.check().unwrap();
        }
        trace.join("\n")
    };

    let joining = [
        "open ordered: streams a b, tablets r0, started, parts-within 1",
        "a: marked X 1/2 X1 1 r0 at 10",
        "restart with a b c",
        "slot c 10 of t",
    ];
    let trace = run_and_wait(&joining, "round a=1 b=0");
    let (before, _) = trace.split_once("COMMIT X1").expect(&trace);
    assert!(before.contains("Awaits(Server(\"c\"))"), "{trace}");

    let trace = run_and_wait(&["a: marked Y 1/2 Y1 1 r0 at 20"], "round a=2 b=0");
    assert!(trace.contains("untorn skip Y") && !trace.contains("COMMIT Y1"), "{trace}");
}

fn first_difference(expected: &str, found: &str) -> String {
    let mut pairs = expected.lines().zip(found.lines()).enumerate();
    match pairs.find(|(_, (expected, found))| expected != found) {
        Some((number, (expected, found))) => {
            format!(
                "line {}:\n  expected {}\n  found    {}",
                number + 1,
                expected.trim(),
                found.trim()
            )
        }
        None => {
            format!("{} lines expected, {} found", expected.lines().count(), found.lines().count())
        }
    }
}
