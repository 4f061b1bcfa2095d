//! The oracle: runs the same queries at the sources and at the replica, as a reader would. It takes
//! the relations from the sources' catalogs, so it does not depend on the model of the history.

use super::environment::{Bounds, Notes, Sources};
use super::servers::{SOURCE_NAMES, Servers};
use super::table::LABEL;
use crate::twin::names::Names;
use std::collections::BTreeMap;
use tokio_postgres::Client;
use untorn_support::compare::{self, CANONICAL_FORMAT, Row};
use untorn_support::postgres::{Postgres, execute};

/// The members who may read the table `#`.
const READERS: &str = "SELECT rolname FROM pg_roles \
    WHERE rolname ~ '^member_' AND has_table_privilege(oid, to_regclass('#'), 'SELECT')";

/// The constraints of the table `#` that only one source has validated.
const RULES: &str =
    "SELECT conname FROM pg_constraint WHERE conname ~ '^rule_' AND conrelid = '#'::regclass";

/// When a query must have the same result at the replica.
#[derive(Clone, Copy, PartialEq)]
pub enum Due {
    /// As soon as the status is green.
    AtOnce,
    /// Indexes and materialized views are built in the background.
    Eventually,
}

/// A query at the replica, and the rows that the sources have for it.
struct Expectation {
    due: Due,
    rows: Vec<Row>,
    /// Whether untorn may leave the relation out, or make it unreadable, instead.
    is_optional: bool,
}

/// What readers should see at the replica, by the text of their query.
pub struct Expected(BTreeMap<String, Expectation>);

struct Relation {
    name: String,
    is_table: bool,
    is_partition: bool,
    columns: String,
    filter: String,
    has_index: bool,
    has_check: bool,
    /// Whether it is an unlogged table, or a view over one.
    is_unlogged: bool,
}

async fn relations(source: &Client, is_polled: bool) -> Vec<Relation> {
    let relation = |row: &tokio_postgres::Row| Relation {
        name: row.get("name"),
        is_table: row.get("is_table"),
        is_partition: row.get("is_partition"),
        columns: row.get("columns"),
        filter: row.get("filter"),
        has_index: row.get("has_index"),
        has_check: row.get("has_check"),
        is_unlogged: row.get("is_unlogged"),
    };
    let rows = source.query(include_str!("relations.sql"), &[&is_polled]).await.unwrap();
    rows.iter().map(relation).collect()
}

async fn connect(server: &Postgres) -> Client {
    let session = server.connect().await;
    execute(&session, CANONICAL_FORMAT).await;
    execute(&session, "SET enable_seqscan = off; SET jit = off; SET lock_timeout = '60s'").await;
    session
}

/// Returns the queries of a relation. They are for the source if `names` changes nothing.
fn queries(relation: &Relation, names: Names, filter: &str, settings: &str) -> Vec<(Due, String)> {
    let name = names.at_replica(&relation.name);
    let select = format!("SELECT {} FROM {name} WHERE {filter}", relation.columns);
    if !relation.is_table {
        return vec![(Due::Eventually, format!("{settings}{select}"))];
    }
    let mut queries = vec![(Due::AtOnce, select)];
    if relation.has_index {
        let label = names.at_replica(&format!("public.{LABEL}"));
        let rows = format!("SELECT n, {label} AS wanted FROM {name} WHERE {filter}");
        let is_found = format!("SELECT true FROM {name} WHERE {label} = wanted LIMIT 1");
        queries
            .push((Due::Eventually, format!("{settings}SELECT n, ({is_found}) FROM ({rows}) t")));
    }
    queries
}

/// Returns the queries for the definitions that a relation's rows must not have cost.
fn definitions(relation: &Relation, names: Names) -> Vec<String> {
    let table = format!("'{}'::regclass", names.at_replica(&relation.name));
    let mut queries = Vec::new();
    if relation.has_index {
        queries.push(format!("pg_index WHERE indrelid = {table} AND indexprs IS NOT NULL"));
    }
    if relation.has_check {
        queries.push(format!("pg_constraint WHERE conrelid = {table} AND contype = 'c'"));
    }
    queries.iter().map(|rows| format!("SELECT EXISTS (SELECT FROM {rows})")).collect()
}

impl Expected {
    /// Reads the first `count` sources, which must be idle.
    pub async fn read(servers: &Servers, count: usize) -> Self {
        let mut expected = Self(BTreeMap::new());
        for source in 0..count {
            expected.add_source(servers, source).await;
        }
        expected
    }

    async fn add_source(&mut self, servers: &Servers, source: usize) {
        let environment = servers.environment;
        let names = servers.names(source);
        let has_own_schema = environment.sources == Sources::SchemaPerSource;
        // Expressions are evaluated as the application would. The other source's schema is on the
        // reader's path, where no view must look.
        let mut settings = String::new();
        for setting in environment.settings() {
            settings += &format!("SET LOCAL {setting}; ");
        }
        let first = if has_own_schema { SOURCE_NAMES[1 - source] } else { "public" };
        settings += &format!("SET LOCAL search_path = {first}, public; ");

        let session = connect(&servers.sources[source]).await;
        // These give the same result at every shard.
        for (query, table) in [(READERS, "public.notes"), (RULES, "public.posts")] {
            let rows = compare::rows(&session, &query.replace('#', table)).await.unwrap();
            self.entry(query.replace('#', &names.at_replica(table)), Due::Eventually).rows = rows;
        }
        for relation in relations(&session, environment.notes != Notes::EventTriggers).await {
            // While the shards' bounds differ, only the parent says where a row belongs.
            let differs = environment.bounds == Bounds::Differing && !has_own_schema;
            if relation.is_partition && differs {
                continue;
            }
            let is_optional =
                relation.is_unlogged || (has_own_schema && relation.name.contains("quoting"));
            let at_source = queries(&relation, Names(None), &relation.filter, &settings);
            let at_replica = queries(&relation, names, "true", &settings);
            for ((due, sql), (_, key)) in at_source.into_iter().zip(at_replica) {
                let rows = compare::rows(&session, &sql).await.unwrap();
                if has_own_schema && due == Due::AtOnce && is_in_union(&relation) {
                    let view = Names(Some("all_tenants")).at_replica(&relation.name);
                    let own = format!("source = '{}'", SOURCE_NAMES[source]);
                    let key = format!("SELECT {} FROM {view} WHERE {own}", relation.columns);
                    let expectation = self.entry(key, Due::Eventually);
                    expectation.rows.clone_from(&rows);
                    expectation.is_optional = is_optional;
                }
                let expectation = self.entry(key, due);
                expectation.rows.extend(rows);
                expectation.is_optional = is_optional;
            }
            for key in definitions(&relation, names) {
                self.entry(key, Due::Eventually).rows = vec![vec![Some("t".to_owned())]];
            }
        }
    }

    fn entry(&mut self, query: String, due: Due) -> &mut Expectation {
        self.0.entry(query).or_insert(Expectation { due, rows: Vec::new(), is_optional: false })
    }

    pub fn queries(&self) -> usize {
        self.0.len()
    }

    /// Describes the queries of this kind that have another result at the replica.
    pub async fn differences(&self, replica: &Postgres, due: Due) -> Vec<String> {
        let session = connect(replica).await;
        let mut found = Vec::new();
        for (query, expected) in self.0.iter().filter(|(_, expected)| expected.due == due) {
            let select = query.rsplit("; ").next().unwrap();
            let what = match compare::rows(&session, query).await {
                Ok(rows) => difference(&expected.rows, &rows),
                Err(_) if expected.is_optional => None,
                Err(error) => Some(format!("{:.200}", error.replace(query, "it fails"))),
            };
            found.extend(what.map(|what| format!("{select}: {what}")));
        }
        found
    }
}

/// Describes a difference by the first column that has one, if the numbers of rows are equal.
fn difference(expected: &[Row], actual: &[Row]) -> Option<String> {
    let whole = compare::difference(expected, actual)?;
    if expected.len() != actual.len() {
        return Some(whole);
    }
    for at in 0..expected[0].len() {
        let column = |rows: &[Row]| Vec::from_iter(rows.iter().map(|row| vec![row[at].clone()]));
        if let Some(what) = compare::difference(&column(expected), &column(actual)) {
            return Some(format!("column {}: {what}", at + 1));
        }
    }
    Some(whole)
}

/// A table that was a partition at one source may still be one at another, and then has no view.
fn is_in_union(relation: &Relation) -> bool {
    !relation.name.contains(".part_")
}
