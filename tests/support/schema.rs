//! Schemas as `pg_dump` prints them, which is independent of how untorn reads them.

use crate::daemon::Daemon;
use crate::postgres::{Postgres, program, replica_programs, source_programs};
use regex::{Captures, Regex};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::Command;

/// Dumps a server's schema. If sources and replicas have different versions, it removes what those
/// versions print differently.
fn run_pg_dump(server: &Postgres) -> io::Result<String> {
    let mut dump = Command::new(program("pg_dump"));
    dump.args(["--schema-only", "--no-publications", "--no-subscriptions", "-N", "untorn*"]);
    dump.arg(server.url("postgres"));
    let text = untorn_harness::process::run(&mut dump)?;
    if source_programs() == replica_programs() {
        return Ok(text);
    }
    // Only version 18 names NOT NULL constraints, and its pg_dump may print an internal option of
    // 15.
    let of_one_version = Regex::new(r"CONSTRAINT \w+_not_null\d* |ALTER .* SET \(pg_attver=\d+\);");
    let text = of_one_version.unwrap().replace_all(&text, "");
    // Version 15 qualifies a view's columns even if it has only one table.
    let views = Regex::new(r"CREATE (MATERIALIZED )?VIEW [^;]*").unwrap();
    let qualifiers = Regex::new(r"\w+\.").unwrap();
    let unqualified = |view: &Captures<'_>| qualifiers.replace_all(&view[0], "").into_owned();
    Ok(views.replace_all(&text, unqualified).into_owned())
}

/// Returns each object's heading and statements, in the order of creation, without what is only
/// there for untorn.
fn objects(dump: &str) -> Vec<(String, String)> {
    let mut objects = Vec::new();
    for object in dump.split("\n-- Name: ").skip(1) {
        let (heading, rest) = object.split_once("; Owner: ").unwrap();
        let is_kept = |line: &&str| {
            let is_for_psql = line.starts_with("--") || line.starts_with('\\');
            // At a replica, untorn's role owns what a superuser owns at the source.
            let is_untorns = line.contains("untorn_writer") || line.ends_with("OWNER TO postgres;");
            !(line.is_empty() || line.starts_with("SET default_table") || is_for_psql || is_untorns)
        };
        let lines: Vec<&str> = rest.lines().skip(1).filter(is_kept).collect();
        if !lines.is_empty() && !heading.starts_with("untorn_notes") {
            objects.push((heading.to_owned(), lines.join("\n")));
        }
    }
    objects
}

/// Returns the SQL that creates a server's schema on another one.
pub fn dump(server: &Postgres) -> String {
    let statements: Vec<String> =
        objects(&run_pg_dump(server).unwrap()).into_iter().map(|(_, sql)| sql).collect();
    format!("SET check_function_bodies = off;\n{}", statements.join("\n"))
}

/// Returns a server's definitions, by the name, kind and schema of their objects.
pub fn definitions(server: &Postgres) -> BTreeMap<String, String> {
    try_definitions(server).unwrap()
}

/// Like [`definitions`], for a server whose schema may change meanwhile.
pub fn try_definitions(server: &Postgres) -> io::Result<BTreeMap<String, String>> {
    let mut definitions: BTreeMap<String, String> = BTreeMap::new();
    for (heading, sql) in objects(&run_pg_dump(server)?) {
        let mut lines: Vec<&str> = sql.lines().collect();
        // Privileges are listed in the order in which they were granted.
        if heading.contains("; Type: ACL;") {
            lines.sort_unstable();
        }
        definitions.entry(heading).or_default().push_str(&lines.join("\n"));
    }
    Ok(definitions)
}

/// The phrases with which `verify --schema` lists what does not follow by design, each with the
/// types of pg_dump's entries that may then differ.
const NOT_FOLLOWED: [(&str, &str); 14] = [
    ("the inheritance of ", "TABLE,DEFAULT,CHECK CONSTRAINT"),
    ("another order of parents", "TABLE"),
    ("the name of NOT NULL ", "TABLE"),
    ("the local copy of NOT NULL ", "TABLE"),
    ("the clause OF ", "TABLE,DEFAULT"),
    ("GENERATED ALWAYS of ", "SEQUENCE"),
    ("ENABLE ALWAYS of ", "TRIGGER,RULE"),
    ("ENABLE REPLICA of ", "TRIGGER,RULE"),
    ("the attachment to ", "INDEX ATTACH"),
    ("follows once it is valid", "INDEX,CONSTRAINT,COMMENT"),
    ("the owner's privileges ", "ACL"),
    ("the default privileges of ", "DEFAULT ACL"),
    ("event trigger ", "EVENT TRIGGER,COMMENT"),
    (
        "create it by hand",
        "OPERATOR FAMILY,OPERATOR CLASS,ACCESS METHOD,CONVERSION,PROCEDURAL LANGUAGE,TYPE,SHELL TYPE,CAST,\
         FOREIGN TABLE,SERVER,FOREIGN DATA WRAPPER,TEXT SEARCH PARSER,TEXT SEARCH TEMPLATE,COMMENT",
    ),
];

/// Returns what `verify --schema` lists, as lines, unless a migration holds a lock.
pub fn listed_differences(daemon: &Daemon) -> Option<Vec<String>> {
    let output = daemon.config_command(&["verify", "--schema", "--format=json"]);
    let report: Value = serde_json::from_slice(&output.stdout).ok()?;
    let line =
        |found: &Value| ["object", "cause"].map(|key| found[key].as_str().unwrap()).join(": ");
    Some(report["differences"].as_array()?.iter().map(line).collect())
}

/// Returns the headings of the [`definitions`] that differ, except those that `verify --schema`
/// lists as not followed by design.
pub fn unexplained(
    daemon: &Daemon,
    source: &BTreeMap<String, String>,
    replica: &BTreeMap<String, String>,
) -> BTreeSet<String> {
    let mut headings: BTreeSet<String> = source.keys().chain(replica.keys()).cloned().collect();
    headings.retain(|heading| source.get(heading) != replica.get(heading));
    if !headings.is_empty() {
        let listed = listed_differences(daemon).unwrap_or_default();
        headings.retain(|heading| {
            let sql = source.get(heading).or(replica.get(heading)).unwrap();
            !listed.iter().any(|line| explains(line, heading, sql))
        });
    }
    headings
}

/// Whether a line of `verify --schema` names the object with this heading, and has a phrase of
/// `NOT_FOLLOWED` that applies to the object's type.
fn explains(line: &str, heading: &str, sql: &str) -> bool {
    let (name, rest) = heading.split_once("; Type: ").unwrap();
    let (kind, _) = rest.split_once(';').unwrap();
    let is_of_kind = |(phrase, kinds): &(&str, &str)| {
        line.contains(phrase) && kinds.split(',').any(|known| known == kind)
    };
    // The heading of an identity has only the name of its sequence.
    let name = match sql.split_once(" ADD GENERATED ") {
        Some((column, _)) if kind == "SEQUENCE" => column,
        _ => name,
    };
    NOT_FOLLOWED.iter().any(is_of_kind) && names(name).is_subset(&names(line))
}

/// Returns the words of a text, without SQL's keywords.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.chars().all(|letter| letter.is_ascii_uppercase())).collect()
}
