//! The checks that cover the mutants that survive the simulator.

use serde_json::Value;
use std::process::{Command, Stdio};

/// Functions whose mutants the simulator is not expected to kill, because their results affect
/// nothing that it observes, each with what covers them instead. `cargo mutants` gives a mutant a
/// name that ends with `in FUNCTION` or names the function as being replaced.
const EXEMPT_FUNCTIONS: [(&str, &str); 42] = [
    ("State::fence_laggard", "words of explain: unit tests and tests/it/postgres_waits.rs"),
    ("OpenFence::laggard", "words of explain: unit tests and tests/it/postgres_waits.rs"),
    ("Transaction::status", "words of status: the scripts, which show every status"),
    ("State::unreadable", "refuses a scan by name: tests/it/postgres_copies.rs"),
    ("history", "histories are read by verify alone: tests/it/damaged_rows.rs"),
    (
        "TabletState<S>::stats",
        "figures of the metrics, by which the simulator sees what is left: tests/it/dashboards.rs",
    ),
    ("<impl PartialEq for Transactions>::eq", "used by tests alone"),
    ("<impl Hash for Transactions>::hash", "used by the model alone"),
    ("<impl fmt::Debug for Transactions>::fmt", "words for whoever debugs"),
    ("Transactions::is_empty", "used by the model alone"),
    ("Coordinator::overfull", "an invariant that always holds: without it nobody looks"),
    ("check_key", "refuses what no source sends: the conformance suite"),
    ("check_keys", "refuses what no source sends: the conformance suite"),
    ("State::check_fact", "refuses what no puller says: the scripts"),
    ("State::check_counts", "refuses what no source says: the scripts"),
    ("State::check_rolled_back", "refuses what no source says: the scripts"),
    ("State::check_branch", "refuses what no source sends: the scripts"),
    ("State::check_branch_commit", "refuses what no source says: the scripts"),
    ("State::check_split", "refuses what no source says: the scripts"),
    ("State::check_commit", "refuses what no source says: the scripts"),
    ("State::covers", "refuses what no source says: the scripts"),
    ("check_positions", "refuses what no coordinator sends: unit tests of tablets in memory"),
    ("State::absent", "refuses a scan by name: tests/it/postgres_copies.rs"),
    ("State::awaited_stream", "words of explain: the scripts"),
    ("Missing::stream", "words of explain: the scripts"),
    ("Delivery::refusal", "words of explain: the scripts"),
    ("Coordinator::is_read_directly", "words of a message"),
    ("Window::positions", "figures of status: unit tests"),
    ("<impl fmt::Display for TransactionStatus>::fmt", "words of status: the scripts"),
    (
        "Truncations::switched_since",
        "of PostgreSQL replicas alone: unit tests of `engine::staging`",
    ),
    ("Shared<S>::probe_record", "of PostgreSQL replicas alone: tests/it/replica_postgres.rs"),
    ("Runs::is_continued", "of PostgreSQL replicas alone: tests/it/replica_postgres.rs"),
    ("Runs::mark_continued", "of PostgreSQL replicas alone: tests/it/replica_postgres.rs"),
    ("StoredRecord<T>::len", "of PostgreSQL replicas alone: tests/it/replica_postgres.rs"),
    ("Discovery::thin_out", "a bound on memory, which unit tests look at"),
    ("hash", "a worse hash is only slower"),
    ("Window::is_ordered", "an assertion that always holds"),
    ("Removals::check", "refuses what follows lost rows: unit tests of removals"),
    ("RunBuilder::try_add", "which records stand in a run: unit tests of runs"),
    ("RunBuilder::write", "how large runs are: unit tests of runs"),
    (
        "Runs::evict",
        "when runs leave memory, and how much of one that is dissolved: unit tests of runs",
    ),
    ("Runs::finish_removal", "when memory is given back, and how much"),
];

/// Individual mutants that change nothing that the simulator observes; most affect only
/// performance. Each was reviewed by hand.
const EXEMPT_MUTANTS: [(&str, &str); 25] = [
    ("replace Runs::has -> bool with false", "a key that is not there is deleted, too"),
    ("replace Runs::keep_in_memory with ()", "runs are read from disk"),
    ("replace >= with < in Removals::standing", "what is remembered is looked for again"),
    ("replace Truncations::is_empty -> bool with false", "a longer way to the same answer"),
    ("replace Truncations::remove with ()", "memory until the next start"),
    (
        "replace Carried::is_nothing -> bool with false",
        "whether a stream stops or its transaction waits where its writes were lost: the scripts",
    ),
    (
        "replace && with || in TabletState<S>::apply_write",
        "a row is looked for that nothing is filled from",
    ),
    (
        "replace && with || in TabletState<S>::undo_writes",
        "an ordinary key is looked for as a content, and is all that is found",
    ),
    (
        "replace && with || in Truncations::is_in_copy",
        "what lies below a copy's base is replaced anyway",
    ),
    (
        "replace < with <= in Truncations::removed",
        "no commit has the time at which a copy is shown",
    ),
    (
        "replace Round::covers -> bool with false",
        "a commit waits for the next round, which proves it because it was heard: unit tests of \
         rounds",
    ),
    (
        "replace == with != in Coordinator::show_copies",
        "which copies a PostgreSQL replica shows at once: the scripts",
    ),
    (
        "replace CopyRequests<'_>::ask_for_others with ()",
        "of PostgreSQL replicas alone: the scripts",
    ),
    (
        "replace State::carrier -> Option<SourceTabletId> with None",
        "whom to ask about orphans: without it all are asked, and the answer is the same",
    ),
    (
        "delete ! in State::carrier",
        "whom to ask about orphans: all are asked, and the answer is the same",
    ),
    (
        "replace State::earlier_use -> Option<&Transaction> with None",
        "waits for what no server that keeps to two-phase commit can change any more: the scripts",
    ),
    ("replace Window::may_store -> bool with true", "a bound on memory, which unit tests look at"),
    ("replace && with || in Window::may_store", "a bound on memory, which unit tests look at"),
    ("replace < with <= in Window::may_store", "a bound on memory, which unit tests look at"),
    ("replace Window::acknowledged with ()", "a figure of status"),
    (
        "replace State::may_be_forgotten_in_part -> bool with true",
        "refuses less of what no source says",
    ),
    ("replace Branch::is_miscounted -> bool with false", "refuses less of what no source says"),
    (
        "replace Delivery::held_back -> Option<ReplicaTabletId> with None",
        "streams do not pause for a tablet that is away: tests/it/pullers.rs",
    ),
    (
        "replace > with < in TabletState<S>::write_provisional",
        "whether small records stand together in a run: unit tests of runs",
    ),
    (
        "replace && with || in State::fold_left",
        "discards what a stream that left wrote, which nobody sees",
    ),
];

/// If the simulator is not expected to kill a mutant, returns what covers it instead, or why
/// nothing can.
pub fn exemption(name: &str) -> Option<&'static str> {
    let is_in = |function: &str| {
        let replaced = ["->", "with"].map(|then| format!("replace {function} {then} "));
        name.ends_with(&format!(" in {function}"))
            || replaced.iter().any(|replaced| name.contains(replaced))
    };
    let functions = EXEMPT_FUNCTIONS.iter().filter(|(function, _)| is_in(function));
    let single = EXEMPT_MUTANTS.iter().filter(|(mutant, _)| name.ends_with(mutant));
    functions.chain(single).next().map(|(_, reason)| *reason)
}

/// Name filters that select the tests of the core.
const TESTS: [&str; 6] = ["coordinator", "flow::", "mvcc", "scripts", "engine::", "memory::"];
/// The timeout for these tests, in seconds. Without a mutant they take a few seconds.
const TEST_TIMEOUT: &str = "180";

/// Runs the product's own tests with a mutant enabled. Returns the first test that fails, or a note
/// that the tests hang.
pub fn first_failing_test(manifest: &Value, number: u64) -> Option<String> {
    let programs = manifest["tests"].as_array().into_iter().flatten().filter_map(Value::as_str);
    programs.into_iter().find_map(|program| {
        let run = Command::new("timeout")
            .args([TEST_TIMEOUT, program])
            .args(TESTS)
            .env("UNTORN_MUTANT", number.to_string())
            .stderr(Stdio::null())
            .output()
            .unwrap();
        if run.status.success() {
            return None;
        }
        let stdout = String::from_utf8_lossy(&run.stdout);
        let failed =
            stdout.lines().find_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
        Some(failed.unwrap_or("tests that do not end").to_owned())
    })
}
