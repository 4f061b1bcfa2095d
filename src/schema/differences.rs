//! Lists what differs between the sources and the replica, and why.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::describe::Describer;
use crate::extensions::Change;
use crate::goal::Stage;
use crate::ledger::Ledger;
use crate::merge::{SourceSchemas, Variants, merge, variants};
use crate::names::Bound;
use crate::object::{Id, Kind, LOCKED, Object, Schema};
use crate::scope::{Baseline, Extent, Scope, Sources};
use crate::steps::{create_sql, text_search_change};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use untorn_pg_client::{Failure, Sql, Target, quote};

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Difference {
    pub object: String,
    pub cause: String,
    /// What to run at the replica.
    pub sql: Option<String>,
    /// Whether the replica merely has more, another version of an extension, an order of columns that
    /// no definition depends on, or differs in a detail that no query depends on.
    pub harmless: bool,
    /// The quoted table and column, if the replica does not generate it as every source does.
    #[serde(skip)]
    pub generated: Option<(String, String)>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.cause)
    }
}

/// The result of comparing some or all objects.
pub struct Comparison {
    pub differences: Vec<Difference>,
    /// Says which of the names that the replica has replaced are still in use, and where.
    pub other_names: Vec<String>,
    /// The names of the objects that must be compared again, even if they do not change.
    pub(crate) open: BTreeSet<String>,
}

/// Compares everything. `follows` is whether untorn makes the replica's schema follow.
pub async fn differences(
    replica: &Target,
    catalogs: SourceCatalogs,
    follows: bool,
) -> Result<Vec<Difference>, Failure> {
    let mut sql = replica.sql_with(&[("lock_timeout", "5s")]).await?;
    let sources = Sources { catalogs, ..Sources::default() };
    let follower = follows.then(|| replica.user());
    let mut describer = Describer::of_replica();
    Ok(compare_changed(&mut sql, &mut describer, (&sources, None), follower).await?.differences)
}

/// Compares what may have changed since a baseline. The session must be in no transaction.
/// `follower` is the role that makes the replica's schema follow, if any does.
pub async fn compare_changed(
    sql: &mut Sql,
    describer: &mut Describer,
    (sources, baseline): (&Sources, Option<&Baseline>),
    follower: Option<&str>,
) -> Result<Comparison, Failure> {
    sql.text("BEGIN").await?;
    let catalog = describer.describe(sql).await?;
    let scope = Scope::new(Extent::Changed(baseline), sources, &catalog, &Stage::CaughtUp);
    let mut ledger = Ledger::load(sql, scope.ledger_names(sources, &catalog).as_ref()).await?;
    sql.text("COMMIT").await?;
    let replica = ledger.respell(catalog.select(|_, unit| scope.includes(unit)), &[]);
    Ok(compare((&sources.catalogs, scope.of_sources(sources)), &replica, &ledger, follower))
}

/// `bound` and `replica` are the same part of their catalogs.
pub(crate) fn compare(
    (catalogs, bound): (&SourceCatalogs, Bound),
    replica: &Schema,
    ledger: &Ledger,
    follower: Option<&str>,
) -> Comparison {
    let Bound { sources, differences: other_names, tables: mut open } = bound;
    let sources = &sources;
    let (merged, all, mut found) = (merge(sources, replica), variants(sources), Vec::new());
    let mut add = |id: &Id, cause: String, sql, harmless: bool| {
        // Another object can make the order of a table's columns matter.
        if !harmless || id.kind == Kind::Table && all.contains_key(id) {
            open.insert(id.top_name().to_owned());
        }
        let mut variants = all.get(id).into_iter().flatten();
        let generated = (id.kind == Kind::Generated
            && variants.any(|(_, object)| !replica.has_like(id, object)))
        .then(|| (id.parent.clone(), id.name.clone()));
        found.push(Difference { object: id.to_string(), cause, sql, harmless, generated })
    };
    let failure = |id| ledger.entries.get(id).and_then(|entry| entry.failure.as_ref());
    for (&id, variants) in &all {
        let (server, object) = variants[0];
        if let Some(cause) = disagreement(id, variants, sources) {
            // Servers that share a table use different values on purpose.
            let is_sequence = id.kind == Kind::Sequence || id.is_identity();
            add(id, cause, None, is_sequence || id.kind == Kind::Version);
        } else if replica.0.get(id).is_some_and(|known| known.definition == LOCKED) {
            let cause = "cannot be compared while the replica refreshes a materialized view";
            add(id, cause.into(), None, false);
        } else if !variants.iter().any(|(_, object)| replica.satisfies(id, object))
            && replica.has_parent_of(id)
        {
            let state = if replica.has(id) {
                "differs at the replica"
            } else {
                "is missing at the replica"
            };
            let create = match replica.0.get(id) {
                Some(known) => change_sql(id, known, object),
                None => Some(create_sql(&sources[server], id, object, replica)),
            };
            let create = create.filter(|sql| !sql.is_empty()).map(|sql| sql + ";");
            match (follower.zip(merged.untrusted.0.get(id)), failure(id)) {
                _ if id.kind == Kind::Other => add(
                    id,
                    format!("{state}; create it by hand"),
                    create,
                    object.has_part("harmless"),
                ),
                // Each version of PostgreSQL has its own. What needs a missing function is listed too.
                _ if id.kind == Kind::Version => {
                    let (_, version) = object.version();
                    add(id, format!("{state}; {server} has {version}"), None, true)
                }
                (Some((role, Object { owner, .. })), _) => {
                    let exists = replica.has(&Id::new("", Kind::Role, owner));
                    let create =
                        if exists { String::new() } else { format!("CREATE ROLE {owner}; ") };
                    let cause = format!(
                        "{state}, because untorn's role is not a member of its owner {owner}"
                    );
                    add(
                        id,
                        cause,
                        Some(format!("{create}GRANT {owner} TO {};", quote(role))),
                        false,
                    );
                }
                (None, Some(failure)) => add(id, format!("{state}: {failure}"), create, false),
                (None, None) => add(id, state.into(), create, false),
            }
        } else if id.kind == Kind::Table
            && !has_column_order_of(replica, &sources[server], &id.name)
        {
            // Several servers need not agree on an order.
            let cause = "has another order of columns at the replica";
            match user_of_row_type(&catalogs[server], &id.name).filter(|_| sources.len() == 1) {
                Some(user) => add(id, format!("{cause}, and {user} depends on it"), None, false),
                None => add(id, cause.into(), None, true),
            }
        }
    }
    let has_parent = |id: &Id| {
        id.parent.is_empty() || sources.values().any(|schema| schema.has_named(&id.parent))
    };
    for id in replica.0.keys().filter(|id| {
        (ledger.entries.contains_key(id) || !matches!(id.kind, Kind::Role | Kind::Owner))
            && !all.contains_key(id)
            && has_parent(id)
    }) {
        match failure(id) {
            Some(failure) => {
                let sql =
                    (id.kind == Kind::Extension).then(|| Change::Drop.plain_sql(&id.name) + ";");
                add(id, format!("could not be dropped at the replica: {failure}"), sql, false)
            }
            None => {
                add(id, "exists only at the replica".into(), None, !ledger.follows(id, sources))
            }
        }
    }
    Comparison { differences: found, other_names, open }
}

/// Returns what an administrator runs for the objects that untorn's role may be unable to change.
fn change_sql(id: &Id, known: &Object, wanted: &Object) -> Option<String> {
    match id.kind {
        Kind::Extension => Some(Change::Move(wanted.namespace()).plain_sql(&id.name)),
        Kind::Dictionary | Kind::Configuration if known.definition == wanted.definition => {
            Some(text_search_change(id, known, wanted))
        }
        _ => None,
    }
}

/// Returns a function that returns a table's rows, or a column that stores them. Both fill the
/// fields by position.
fn user_of_row_type<'a>(catalog: &'a Catalog, table: &str) -> Option<&'a Id> {
    let has_type = |id: &Id, object: &Object| match id.kind {
        Kind::Function => {
            let mut lines = object.definition.lines();
            lines
                .find(|line| line.starts_with(" RETURNS "))
                .is_some_and(|line| line.contains(table))
        }
        Kind::Column => object.definition.contains(table),
        _ => false,
    };
    catalog.objects().find(|(id, object)| has_type(id, object)).map(|(id, _)| id)
}

/// Names the servers that lack a part of an object that they have, or define it differently.
fn disagreement(id: &Id, variants: &Variants<'_>, sources: &SourceSchemas) -> Option<String> {
    let (first, object) = variants.first()?;
    let differs = |schema: &Schema| {
        !schema.satisfies(id, object) && (schema.has(id) || schema.has_named(&id.parent))
    };
    let others: Vec<_> =
        sources.iter().filter(|(_, schema)| differs(schema)).map(|(server, _)| &**server).collect();
    (!others.is_empty()).then(|| format!("differs between {first} and {}", others.join(", ")))
}

fn has_column_order_of(replica: &Schema, source: &Schema, table: &str) -> bool {
    let ranks =
        source.columns(table).into_iter().filter_map(|(id, _)| Some(replica.0.get(id)?.rank));
    ranks.is_sorted()
}
