//! Checks the manual's table of PostgreSQL features against real servers. Each feature is a case in
//! `tests/integration/manual/features/`, with statements for the source (`source:`), a PostgreSQL
//! replica (`replica:`) or both (`both:`). Those before `---` run before the copy starts, and the
//! others after it. `=> embedded | PostgreSQL` gives the expected outcome at each kind of replica.
//! The outcome after `untorn init` is that at PostgreSQL, unless `init:` follows. Cases share a
//! database, each in its own schema; `in:` moves cases that would interfere to another database.

use std::collections::BTreeMap;
use std::mem::take;
use std::path::PathBuf;
use std::time::Duration;
use untorn_support::compare::Difference;
use untorn_support::ends::{Kind, ReplicaResult, ServerPair};
use untorn_support::script::{Action, Script};

/// How long a ready replica may differ from the source, while an altered table is copied again.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE: &str = "docs/reference/features.md";

#[derive(Debug, Default)]
struct Feature {
    title: String,
    group: String,
    database: String,
    before: Vec<Step>,
    after: Vec<Step>,
    /// The expected outcome and a note, for each of [`KINDS`].
    expected: [(String, String); 3],
}

const KINDS: [Kind; 3] = [Kind::Init, Kind::Postgres, Kind::Embedded];

impl Feature {
    fn expected_at(&self, kind: Kind) -> &str {
        &self.expected[KINDS.iter().position(|known| *known == kind).unwrap()].0
    }
}

fn outcome_and_note(text: &str) -> (String, String) {
    let (outcome, note) = text.split_once(": ").unwrap_or((text, ""));
    (outcome.trim().to_owned(), note.trim().to_owned())
}

#[derive(Clone, Debug)]
struct Step {
    side: &'static str,
    sql: String,
}

/// An item of the page: a heading or text that is copied verbatim, or a feature.
enum Entry {
    Text(String),
    Feature(Box<Feature>),
}

fn parse(text: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut started = false;
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("### ") {
            let feature = Feature { title: title.to_owned(), ..Feature::default() };
            entries.push(Entry::Feature(Box::new(feature)));
            started = false;
            continue;
        }
        let Some(Entry::Feature(feature)) = entries.last_mut() else {
            entries.push(Entry::Text(line.to_owned()));
            continue;
        };
        if line.is_empty() {
        } else if line == "---" {
            started = true;
        } else if let Some(expected) = line.strip_prefix("=> ") {
            let (embedded, postgres) = expected.split_once(" | ").unwrap_or((expected, expected));
            feature.expected = [postgres, postgres, embedded].map(outcome_and_note);
        } else if let Some(expected) = line.strip_prefix("init: ") {
            feature.expected[0] = outcome_and_note(expected);
        } else {
            let (key, value) = line.split_once(": ").unwrap_or_else(|| panic!("no key: {line}"));
            let side = match key {
                "in" => {
                    value.clone_into(&mut feature.group);
                    continue;
                }
                "database" => {
                    value.clone_into(&mut feature.database);
                    continue;
                }
                "source" => "source",
                "replica" => "replica",
                "both" => "both",
                _ => panic!("unknown: {line}"),
            };
            let steps = if started { &mut feature.after } else { &mut feature.before };
            steps.push(Step { side, sql: value.to_owned() });
        }
    }
    entries
}

fn entries() -> Vec<Entry> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/integration/manual/features");
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files.iter().flat_map(|file| parse(&std::fs::read_to_string(file).unwrap())).collect()
}

/// Builds the script for `features`, each in its own schema. Also returns the feature that each
/// action belongs to.
fn script(features: &[(usize, &Feature)], name: &str, kind: Kind) -> (Script, Vec<usize>) {
    let mut acts = Vec::new();
    let mut owners = Vec::new();
    let mut push = |number: usize, step: &Step| {
        let path = format!("SET search_path = f{number}, public");
        let sql = step.sql.replace(":database", name);
        let act = match step.side {
            "source" => Action::Source(sql),
            "replica" => Action::Replica(sql),
            _ => Action::Both(sql),
        };
        acts.extend([Action::Source(path.clone()), Action::Replica(path), act]);
        owners.resize(acts.len(), number);
        acts.len()
    };
    for (number, feature) in features {
        push(*number, &Step { side: "both", sql: format!("CREATE SCHEMA f{number}") });
        for step in &feature.before {
            push(*number, step);
        }
    }
    let mut waits = vec![push(
        usize::MAX,
        &Step { side: "source", sql: "CREATE PUBLICATION untorn FOR ALL TABLES".into() },
    )];
    // The features' later steps are interleaved, so that the script has few points at which it
    // waits.
    for round in
        0..features.iter().map(|(_, feature)| feature.after.len()).max().unwrap_or_default()
    {
        let steps = features
            .iter()
            .filter_map(|(number, feature)| Some((*number, feature.after.get(round)?)));
        waits.extend(steps.map(|(number, step)| push(number, step)).last());
    }
    for (number, at) in waits.into_iter().enumerate().rev() {
        acts.insert(at, Action::Settle);
        owners.insert(at, usize::MAX);
        if number == 0 {
            acts.insert(at, Action::Start);
            owners.insert(at, usize::MAX);
        }
    }
    let database = features[0].1.database.clone();
    let mut script =
        Script { source: database.clone(), replica: database, acts, ..Script::default() };
    // A feature that some replica leaves out shows that in its relation `t`.
    for (number, feature) in features {
        if feature.expected_at(kind) == "left out" {
            script.apart.push(format!("f{number}.t"));
        } else if KINDS.iter().any(|other| feature.expected_at(*other) == "left out") {
            script.unpublished.push(format!("f{number}.t"));
        }
    }
    (script, owners)
}

/// Returns the outcomes of features that share a database, at one kind of replica. If a feature
/// stops a stream, the script is run again without it.
async fn outcomes(
    ends: &ServerPair,
    name: &str,
    features: &[(usize, &Feature)],
    kind: Kind,
) -> BTreeMap<usize, String> {
    let mut remaining = features.to_vec();
    let mut found = BTreeMap::new();
    loop {
        let (script, owners) = script(&remaining, name, kind);
        let outcome = ends.run_script(name, &script, &[kind], CONVERGENCE_TIMEOUT).await;
        let result =
            outcome.results.into_iter().map(|(_, verdict)| verdict).next().expect("a verdict");
        let stop_message = match &result {
            ReplicaResult::Foreseen(_) | ReplicaResult::Stopped(_) if features.len() == 1 => {
                return BTreeMap::from([(features[0].0, "named".to_owned())]);
            }
            ReplicaResult::Foreseen(text)
            | ReplicaResult::Stopped(text)
            | ReplicaResult::Late(text) => Some(text),
            ReplicaResult::Same | ReplicaResult::Differs(_) => None,
        };
        if let Some(text) = stop_message {
            let is_mentioned = |number: usize| {
                text.contains(&format!("\"f{number}\"")) || text.contains(&format!("f{number}."))
            };
            let named: Vec<usize> = remaining
                .iter()
                .map(|(number, _)| *number)
                .filter(|number| is_mentioned(*number))
                .collect();
            let named = if named.is_empty() {
                remaining.iter().map(|(number, _)| *number).collect()
            } else {
                named
            };
            remaining.retain(|(number, _)| !named.contains(number));
            found.extend(named.into_iter().map(|number| (number, format!("{result:.500?}"))));
            if remaining.is_empty() {
                return found;
            }
            continue;
        }
        let excluded: Vec<Difference> =
            outcome.apart.into_iter().flat_map(|(_, found)| found).collect();
        let differs = if let ReplicaResult::Differs(found) = result { found } else { Vec::new() };
        for (number, _) in &remaining {
            let belongs_to_feature =
                |found: &&Difference| found.table.starts_with(&format!("f{number}."));
            let refused = outcome.refused.iter().find(|(at, _)| owners[*at] == *number);
            let description = match (
                refused,
                differs.iter().find(belongs_to_feature),
                excluded.iter().find(belongs_to_feature),
            ) {
                (Some((_, refused)), ..) => format!("refused: {refused}"),
                (_, Some(differs), _) => format!("{differs:?}"),
                (.., Some(_)) => "left out".to_owned(),
                _ => "arrives".to_owned(),
            };
            found.insert(*number, description);
        }
        return found;
    }
}

fn numbered(entries: &[Entry]) -> Vec<(usize, &Feature)> {
    entries
        .iter()
        .filter_map(
            |entry| if let Entry::Feature(feature) = entry { Some(&**feature) } else { None },
        )
        .enumerate()
        .collect()
}

/// Nobody runs the cases' statements for this replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_table_of_features_holds_after_init() {
    assert_outcomes(Kind::Init).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "another variant: tests/prove long"]
async fn the_table_of_features_holds_at_a_manual_replica() {
    assert_outcomes(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "another variant: tests/prove long"]
async fn the_table_of_features_holds_at_embedded_tablets() {
    assert_outcomes(Kind::Embedded).await;
}

async fn assert_outcomes(kind: Kind) {
    let entries = entries();
    let features = numbered(&entries);
    let ends = ServerPair::start(&[]).await;
    let mut groups: BTreeMap<String, Vec<(usize, &Feature)>> = BTreeMap::new();
    for (number, feature) in &features {
        // A feature that stops a stream runs alone.
        let is_alone = feature.expected_at(kind) == "named";
        let suffix = if is_alone { number.to_string() } else { String::new() };
        groups.entry(format!("{}{suffix}", feature.group)).or_default().push((*number, feature));
    }
    let mut failures = Vec::new();
    let mut tried = 0;
    let runs = groups.values().enumerate().map(|(number, group)| {
        let ends = &ends;
        let name = format!("features_{number}");
        async move { outcomes(ends, &name, group, kind).await }
    });
    let found: Vec<_> = futures::StreamExt::collect(futures::StreamExt::buffer_unordered(
        futures::stream::iter(runs),
        3,
    ))
    .await;
    for outcomes in found {
        for (number, outcome) in outcomes {
            let feature = features[number].1;
            let expected = feature.expected_at(kind);
            tried += 1;
            if expected != outcome {
                failures.push(format!(
                    "{kind:?}, {}: expected {expected}, found {outcome}",
                    feature.title
                ));
            }
        }
    }
    assert_eq!(tried, features.len());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Generates the page from the cases.
fn page(entries: &[Entry]) -> String {
    let mut page = String::new();
    let mut features = Vec::new();
    for entry in entries {
        match entry {
            Entry::Text(line) if features.is_empty() => page += &format!("{line}\n"),
            Entry::Text(line) => page += &format!("{}\n{line}\n", section(&take(&mut features))),
            Entry::Feature(feature) => features.push(&**feature),
        }
    }
    page + &section(&features)
}

/// Lists the features that arrive at every kind of replica, and has a table of the others.
fn section(features: &[&Feature]) -> String {
    let cell = |(outcome, note): &(String, String)| {
        if note.is_empty() { outcome.to_owned() } else { format!("{outcome}: {note}") }
    };
    let mut list = String::new();
    let mut table = String::new();
    for feature in features {
        let cells = feature.expected.each_ref().map(cell);
        if cells == ["arrives"; 3] {
            list += &format!("- {}\n", feature.title);
        } else {
            table += &format!("| {} | {} |\n", feature.title, cells.join(" | "));
        }
    }
    if !table.is_empty() {
        let header =
            "| feature | after `init` | manual replica | embedded replica |\n|---|---|---|---|\n";
        table.insert_str(0, header);
    }
    let separator = if list.is_empty() || table.is_empty() { "" } else { "\n" };
    list + separator + &table
}

#[test]
fn the_page_of_features_has_every_case() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let generated = page(&entries());
    if std::fs::read_to_string(&path).is_ok_and(|text| text == generated) {
        return;
    }
    assert!(
        std::env::var_os("UNTORN_BLESS").is_some(),
        "{PAGE} is out of date: regenerate it with UNTORN_BLESS=1 tests/quick the_page_of_features"
    );
    std::fs::write(&path, generated).unwrap();
}
