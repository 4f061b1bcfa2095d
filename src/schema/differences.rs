//! Lists what differs between the sources and the replica, and why.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::citus::{Misplaced, misplaced};
use crate::describe::Describer;
use crate::extensions::Change;
use crate::goal::Stage;
use crate::ledger::Ledger;
use crate::merge::{SourceSchemas, Variants, merge, variants};
use crate::names::Bound;
use crate::object::{INVALID, Id, Kind, LOCKED, Object, Schema};
use crate::roles::{self, Roles};
use crate::scope::{Baseline, Extent, Scope, Sources};
use crate::selection::Selection;
use crate::steps::{create_sql, text_search_change};
use crate::tokens::{pieces, tokens};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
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
    /// The quoted table and column, if readers get other values from it than at a source: the replica does
    /// not generate it as that source does, or a view shows it for the rows of a server that lacks it.
    #[serde(skip)]
    pub incomplete: Option<(String, String)>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.cause)
    }
}

const NOT_FOLLOWED: &str = "because untorn does not follow this detail";

/// The result of comparing some or all objects.
pub struct Comparison {
    pub differences: Vec<Difference>,
    /// Says which of the names that the replica has replaced are still in use, and where.
    pub other_names: Vec<String>,
    /// The names of the objects that must be compared again, even if they do not change.
    pub(crate) open: BTreeSet<String>,
}

/// Compares all selected schemas. `follows` is whether untorn makes the replica's schema follow.
pub async fn differences(
    replica: &Target,
    (catalogs, selection): (SourceCatalogs, Arc<Selection>),
    roles: &[Arc<Roles>],
    follows: bool,
) -> Result<Vec<Difference>, Failure> {
    let mut sql = replica.sql_with(&[("lock_timeout", "5s")]).await?;
    // A replica that does not follow has roles of its own.
    let roles = match follows {
        true => Arc::new(roles::compare(&mut sql, roles, replica.user()).await?),
        false => Arc::default(),
    };
    let sources = Sources { catalogs, selection, roles, ..Sources::default() };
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
    let comparison = compare_scope(sql, (sources, &scope), &catalog, follower).await?;
    sql.text("COMMIT").await?;
    Ok(comparison)
}

pub(crate) async fn compare_scope(
    sql: &mut Sql,
    (sources, scope): (&Sources, &Scope),
    catalog: &Catalog,
    follower: Option<&str>,
) -> Result<Comparison, Failure> {
    let mut ledger = Ledger::load_scope(sql, (sources, scope), catalog).await?;
    let replica = ledger.respell(catalog.select(|_, unit| scope.includes(unit)), &[]);
    let mut comparison = compare((sources, scope.of_sources(sources)), &replica, &ledger, follower);
    for Misplaced { id, is_managed, statement } in misplaced(sql, sources, &replica).await? {
        let cause = if is_managed {
            "has another key than when it was distributed; stop untorn, and move it to the coordinator"
        } else {
            "is only on the coordinator, because Citus has refused to distribute it"
        };
        comparison.differences.push(Difference {
            object: id.to_string(),
            cause: cause.to_owned(),
            sql: Some(format!("{statement};")),
            harmless: false,
            incomplete: None,
        });
        comparison.open.insert(id.name);
    }
    Ok(comparison)
}

/// `bound` and `replica` are the same part of their catalogs.
fn compare(
    (Sources { catalogs, roles, .. }, bound): (&Sources, Bound),
    replica: &Schema,
    ledger: &Ledger,
    follower: Option<&str>,
) -> Comparison {
    let Bound { sources, differences: other_names, tables: mut open } = bound;
    let sources = &sources;
    let merged = merge(sources, replica);
    let all = variants(sources);
    let mut found = Vec::new();
    let names_not_null =
        replica.names_not_null() && sources.values().all(|schema| schema.names_not_null());
    let mut add = |id: &Id, cause: String, sql, harmless: bool| {
        if id.is_about_not_null() && !names_not_null {
            return;
        }
        // Another object can make the order of a table's columns matter.
        if !harmless || id.kind == Kind::Table && all.contains_key(id) {
            open.insert(id.top_name().to_owned());
        }
        let mut variants = all.get(id).into_iter().flatten();
        let generated = (id.kind == Kind::Generated
            && variants.any(|(_, object)| !replica.has_like(id, object)))
        .then(|| (id.parent.clone(), id.name.clone()));
        let incomplete = generated.or_else(|| unfilled_column_of(id, sources, replica));
        found.push(Difference { object: id.to_string(), cause, sql, harmless, incomplete })
    };
    let failure = |id| ledger.entries.get(id).and_then(|entry| entry.failure.as_ref());
    for (&id, variants) in &all {
        let (server, object) = variants[0];
        if let Some(cause) = disagreement(id, variants, sources) {
            // Servers that share a table use different values on purpose.
            let is_sequence = id.kind == Kind::Sequence || id.is_identity();
            add(id, cause, None, is_sequence || matches!(id.kind, Kind::Version | Kind::Detail));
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
                None if id.kind == Kind::Extension => {
                    Some(extension_sql(&sources[server], (id, object), (replica, ledger), follower))
                }
                None => Some(create_sql(&sources[server], id, object, replica)),
            };
            let create = create.filter(|sql| !sql.is_empty()).map(|sql| sql + ";");
            match (follower.zip(merged.untrusted.0.get(id)), failure(id)) {
                _ if id.kind == Kind::Detail => {
                    add(id, format!("{state}, {NOT_FOLLOWED}"), None, true)
                }
                _ if object.has_part("privilege") && id.kind == Kind::Other => add(
                    id,
                    "needs an administrator, because the object belongs to an extension".into(),
                    create,
                    false,
                ),
                _ if id.event_trigger().is_some() => {
                    add(id, format!("{state}, and is left to a promotion"), None, true)
                }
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
                (untrusted, failure)
                    if id.kind == Kind::DefaultPrivileges
                        && (untrusted.is_some() || failure.is_some()) =>
                {
                    add(id, format!("{state}; run `untorn init` again"), create, false)
                }
                (Some((_, Object { owner, .. })), _) if replica.role_is(owner, "superuser") => add(
                    id,
                    format!("{state}, because its owner {owner} is a superuser there"),
                    None,
                    false,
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
            // Several servers need not agree on an order.
            let cause = "has another order of columns at the replica";
            match user_of_row_type(&catalogs[server], &id.name).filter(|_| sources.len() == 1) {
                Some(user) => add(id, format!("{cause}, and {user} depends on it"), None, false),
                None => add(id, cause.into(), None, true),
            }
        } else if id.kind == Kind::Table
            && !has_parent_order_of(replica, &sources[server], &id.name)
        {
            add(id, "has another order of parents at the replica".into(), None, true);
        }
    }
    for (server, schema) in sources {
        for (id, object) in &schema.0 {
            if object.definition == INVALID && !all.contains_key(id) && !replica.has(id) {
                add(
                    id,
                    format!("is invalid at {server}, and follows once it is valid"),
                    None,
                    true,
                );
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
            _ if id.kind == Kind::Detail => {
                add(id, format!("exists only at the replica, {NOT_FOLLOWED}"), None, true)
            }
            // A switchover without an administrator leaves it so. untorn's role has the application's privileges on it.
            _ if id.kind == Kind::Owner
                && replica.has(&Id::new("", Kind::Schema, &id.parent))
                && replica.role_is(&replica.0[id].owner, "superuser") => {}
            Some(failure) => {
                let sql = match id.kind {
                    Kind::Extension => Some(Change::Drop.plain_sql(&id.name) + ";"),
                    Kind::DefaultPrivileges => Some(format!("{};", replica.0[id].removal)),
                    _ => None,
                };
                add(id, format!("could not be dropped at the replica: {failure}"), sql, false)
            }
            None if replica.0[id].has_part("privilege") && ledger.entries.contains_key(id) => {
                add(id, "was undone at the sources; undo it by hand".into(), None, false)
            }
            None => {
                add(id, "exists only at the replica".into(), None, !ledger.follows(id, sources))
            }
        }
    }
    found.extend(roles.differences.iter().cloned());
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

/// Returns what an administrator runs to create an extension. Until then, provisional tables have the rows
/// of its own. Replacing them causes a copy.
fn extension_sql(
    source: &Schema,
    (id, extension): (&Id, &Object),
    (replica, ledger): (&Schema, &Ledger),
    follower: Option<&str>,
) -> String {
    let parent = format!("EXTENSION {}", id.name);
    let tables: Vec<&str> =
        source.of_kind(&parent, Kind::Detail).map(|(table, _)| &*table.name).collect();
    let (Some(role), [_, ..]) = (follower, &tables[..]) else {
        return extension.definition.clone();
    };
    let provisional = tables
        .iter()
        .map(|table| Id::table(table))
        .filter(|id| replica.has(id) && ledger.entries.contains_key(id));
    let drops: String = provisional.map(|id| format!("DROP TABLE {}; ", id.name)).collect();
    format!(
        "BEGIN; {drops}{}; GRANT ALL ON {} TO {}; COMMIT",
        extension.definition,
        tables.join(", "),
        quote(role)
    )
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

/// Returns a table and a column that the replica's view uses, and that a server with such a view lacks.
fn unfilled_column_of(
    view: &Id,
    sources: &SourceSchemas,
    replica: &Schema,
) -> Option<(String, String)> {
    if view.kind != Kind::View {
        return None;
    }
    let definition = &replica.0.get(view)?.definition;
    let words: BTreeSet<&str> = pieces(definition).collect();
    let mut columns = tokens(definition).flat_map(|table| replica.of_kind(table, Kind::Column));
    let (column, _) = columns.find(|(column, _)| {
        let lacks = |schema: &Arc<Schema>| {
            schema.has(view) && schema.has_parent_of(column) && !schema.has(column)
        };
        words.contains(&*column.name) && sources.values().any(lacks)
    })?;
    Some((column.parent.clone(), column.name.clone()))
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

fn has_parent_order_of(replica: &Schema, source: &Schema, table: &str) -> bool {
    let rank = |parent| Some(replica.0.get(&Id::new(table, Kind::Parent, parent))?.rank);
    source.parents(table).into_iter().filter_map(rank).is_sorted()
}

fn has_column_order_of(replica: &Schema, source: &Schema, table: &str) -> bool {
    let ranks =
        source.columns(table).into_iter().filter_map(|(id, _)| Some(replica.0.get(id)?.rank));
    ranks.is_sorted()
}
