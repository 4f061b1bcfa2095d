//! Lists what differs between the sources and the replica, and why.

use crate::ledger::Ledger;
use crate::merge::{SourceSchemas, Variants, merge, variants};
use crate::object::{Id, Kind, Object, Schema};
use crate::steps::create_sql;
use serde::Serialize;
use std::fmt;
use untorn_pg_client::{Failure, Target, quote};

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Difference {
    pub object: String,
    pub cause: String,
    /// What to run at the replica.
    pub sql: Option<String>,
    /// Whether the replica merely has more, another order of columns, or differs in a detail that no
    /// query depends on.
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

/// `follows` is whether untorn makes the replica's schema follow.
pub async fn differences(
    replica: &Target,
    sources: &SourceSchemas,
    follows: bool,
) -> Result<Vec<Difference>, Failure> {
    let mut sql = replica.sql_with(&[("lock_timeout", "5s")]).await?;
    sql.text("BEGIN").await?;
    let mut ledger = Ledger::load(&mut sql).await?;
    let schema = ledger.describe(&mut sql, &[]).await?;
    sql.text("COMMIT").await?;
    Ok(compare(sources, &schema, &ledger, follows.then(|| replica.user())))
}

fn compare(
    sources: &SourceSchemas,
    replica: &Schema,
    ledger: &Ledger,
    follower: Option<&str>,
) -> Vec<Difference> {
    let (merged, all, mut found) = (merge(sources, replica), variants(sources), Vec::new());
    let mut add = |id: &Id, cause: String, sql, harmless| {
        let mut variants = all.get(id).into_iter().flatten();
        let generated = (id.kind == Kind::Generated
            && variants.any(|(_, object)| !replica.has_like(id, object)))
        .then(|| (id.parent.clone(), id.name.clone()));
        found.push(Difference { object: id.to_string(), cause, sql, harmless, generated })
    };
    let failure = |id| ledger.0.get(id).and_then(|entry| entry.failure.as_ref());
    for (&id, variants) in &all {
        let (server, object) = variants[0];
        if let Some(cause) = disagreement(id, variants, sources) {
            // Servers that share a table use different values on purpose.
            let is_sequence = id.kind == Kind::Sequence || id.name.starts_with("IDENTITY");
            add(id, cause, None, is_sequence);
        } else if !replica.has_like(id, object) && replica.has_parent_of(id) {
            let state = if replica.has(id) {
                "differs at the replica"
            } else {
                "is missing at the replica"
            };
            let create = (!replica.has(id)).then(|| create_sql(&sources[server], id, object) + ";");
            match (follower.zip(merged.untrusted.0.get(id)), failure(id)) {
                _ if id.kind == Kind::Other => add(
                    id,
                    format!("{state}; create it by hand"),
                    None,
                    object.has_part("harmless"),
                ),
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
            add(id, "has another order of columns at the replica".into(), None, true);
        }
    }
    let has_parent = |id: &Id| {
        id.parent.is_empty() || sources.values().any(|schema| schema.has_named(&id.parent))
    };
    for id in replica.0.keys().filter(|id| {
        (ledger.0.contains_key(id) || !matches!(id.kind, Kind::Role | Kind::Owner))
            && !all.contains_key(id)
            && has_parent(id)
    }) {
        match failure(id) {
            Some(failure) => {
                add(id, format!("could not be dropped at the replica: {failure}"), None, false)
            }
            None => {
                add(id, "exists only at the replica".into(), None, !ledger.follows(id, sources))
            }
        }
    }
    found
}

/// Names the servers that lack a part of an object that they have, or define it differently.
fn disagreement(id: &Id, variants: &Variants<'_>, sources: &SourceSchemas) -> Option<String> {
    let (first, object) = variants.first()?;
    let differs = |schema: &Schema| {
        !schema.has_like(id, object) && (schema.has(id) || schema.has_named(&id.parent))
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
