//! Schemas as `pg_dump` prints them, which is independent of how untorn reads them.

use crate::postgres::{Postgres, program, replica_programs, source_programs};
use regex::{Captures, Regex};
use std::collections::BTreeMap;
use std::io;
use std::process::Command;

fn run_pg_dump(server: &Postgres) -> io::Result<String> {
    let mut dump = Command::new(program("pg_dump"));
    dump.args(["--schema-only", "--no-publications", "--no-subscriptions", "-N", "untorn*"]);
    dump.arg(server.url("postgres"));
    let text = untorn_harness::process::run(&mut dump)?;
    if source_programs() == replica_programs() {
        return Ok(text);
    }
    // Only version 18 names NOT NULL constraints, and its pg_dump may print an internal option of 15.
    let of_one_version = Regex::new(r"CONSTRAINT \w+_not_null\d* |ALTER .* SET \(pg_attver=\d+\);");
    let text = of_one_version.unwrap().replace_all(&text, "");
    // Version 15 qualifies a view's columns even if it has only one table.
    let views = Regex::new(r"CREATE (MATERIALIZED )?VIEW [^;]*").unwrap();
    let qualifiers = Regex::new(r"\w+\.").unwrap();
    let unqualified = |view: &Captures<'_>| qualifiers.replace_all(&view[0], "").into_owned();
    Ok(views.replace_all(&text, unqualified).into_owned())
}

/// Returns each object's heading and statements, in the order of creation, without what is only there
/// for untorn.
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
        definitions.entry(heading).or_default().push_str(&sql);
    }
    Ok(definitions)
}
