//! Keeps every role from doing more with a replicated object at the replica than at a source.
//!
//! The check runs at the end of `migrate`, but does not depend on what the migration has tried. It
//! compares the replica's actual state with the sources, in the transaction that makes newer rows
//! visible, and takes three steps:
//!
//! 1. It revokes the privileges that a source does not grant.
//! 2. It closes an object whose owner, policies or definition could show more than a source's: it
//!    revokes all privileges on it. The next migration grants them again.
//! 3. If that fails or is not enough, it returns an [`Exposure`], and the rows must wait.
//!
//! Privileges that only the replica's administrator has granted are never revoked. They are
//! recognized by their absence from the ledger, which lists the objects that came from a source.

mod dependents;
mod extensions;
pub(crate) mod grants;
mod plan;

use crate::catalog::Catalog;
use crate::describe::Describer;
use crate::ledger::Ledger;
use crate::migrate::attempt;
use crate::object::{Id, Kind, Object};
use crate::scope::{ObjectScope, SchemaInputs};
use plan::{Plan, Planner, Restriction};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql};

/// How the replica's access differs from the sources'.
#[derive(Clone, Default)]
pub struct Access {
    /// The names of the objects to examine again, even if they do not change.
    pub suspects: BTreeSet<String>,
    /// Why a role lacks access that the sources give it, by object.
    pub denied: BTreeMap<String, String>,
    /// `None` if no surplus access remains.
    pub exposure: Option<Exposure>,
}

/// Access that untorn's role cannot take away.
#[derive(Clone)]
pub struct Exposure {
    /// One of the affected objects.
    pub object: String,
    /// Whether newer rows must wait.
    pub shows_rows: bool,
    /// What an administrator must run.
    pub sql: Vec<String>,
}

/// Returns the names of the objects to which access may differ between two states of the replica.
pub(crate) fn changed_names(before: &Catalog, after: &Catalog) -> BTreeSet<String> {
    let matters = |(id, _): &(&Id, &Object)| {
        id.parent.is_empty() || matches!(id.kind, Kind::Policy | Kind::Owner | Kind::Privileges)
    };
    let changed = after.differing_from(before).filter(|(id, unit)| {
        let old = before.unit(*id).into_iter().flat_map(|old| &old.objects.0);
        old.filter(matters).ne(unit.objects.iter().filter(matters))
    });
    changed.filter_map(|(_, unit)| unit.name.clone()).collect()
}

/// Plans the restrictions for the objects in `scope`. Without a ledger, the replica's own objects
/// count as the sources', so the plan only shows whether a closer look is needed.
fn plan(
    scope: &ObjectScope,
    sources: &SchemaInputs,
    catalog: &Catalog,
    mut ledger: Option<&mut Ledger>,
) -> Plan {
    let mut schemas = scope.of_sources(sources, catalog).sources;
    let mut replica = catalog.select(|_, unit| scope.includes(unit));
    if let Some(ledger) = &mut ledger {
        replica = ledger.respell(replica, &[]);
        schemas = ledger.without_conflicts(&schemas, &replica, &sources.published);
        ledger.adopt_existing(&schemas, &replica);
    }

    let planner = Planner {
        sources: &schemas,
        replica: &replica,
        catalog,
        ledger: ledger.as_deref(),
        roles: &sources.roles,
        published: &sources.published,
        units: OnceCell::new(),
    };
    planner.plan()
}

/// Restricts access in the open transaction. The describer must be up to date. `may_reopen` is
/// whether an exclusive lock may be taken to give access back.
pub(crate) async fn restrict(
    sql: &mut Sql,
    describer: &mut Describer,
    sources: &SchemaInputs,
    scope: ObjectScope,
    may_reopen: bool,
) -> Result<Access, Failure> {
    let mut catalog = Arc::clone(describer.catalog());
    let mut scope = scope.with(sources.suspects.clone(), sources, &catalog);
    // Usually nothing differs. A plan without the ledger shows that, and needs no query.
    if plan(&scope, sources, &catalog, None).is_empty() {
        return Ok(summarize(Plan::default(), sources));
    }

    let mut attempted = BTreeSet::new();
    loop {
        let mut ledger = Ledger::load_scope(sql, sources, &scope, &catalog).await?;
        let plan = plan(&scope, sources, &catalog, Some(&mut ledger));

        // The plan may have found users of an outdated view or function outside the scope.
        let wider = scope.clone().with(plan.suspects.clone(), sources, &catalog);
        if wider != scope {
            scope = wider;
            continue;
        }

        let mut planned: Vec<Vec<String>> =
            plan.requests.iter().map(|statement| vec![statement.clone()]).collect();
        planned.extend(plan.restrictions.iter().map(|restriction| restriction.attempts.clone()));
        if may_reopen {
            planned.extend(plan.reopenings.iter().map(|statement| vec![statement.clone()]));
        }

        // One restriction can call for another, as when a view gets untorn's role as its owner.
        // Each is tried only once, so the loop ends even if some fail.
        let mut steps = Vec::new();
        for step in planned {
            if attempted.insert(step.clone()) {
                steps.push(step);
            }
        }
        if steps.is_empty() {
            if !attempted.is_empty() {
                ledger.save(sql).await?;
            }
            return Ok(summarize(plan, sources));
        }

        // A step lists alternatives, and the first one that succeeds is enough. If all fail, the
        // next plan contains the restriction again.
        for step in steps {
            for statements in step {
                if attempt(sql, &statements).await?.is_ok() {
                    break;
                }
            }
        }
        catalog = describer.describe(sql).await?;
    }
}

/// Reports the last plan. Its restrictions have all been tried, so they are the ones that failed.
fn summarize(plan: Plan, sources: &SchemaInputs) -> Access {
    let Plan { restrictions, mut suspects, denied, .. } = plan;
    suspects.extend(restrictions.iter().map(|restriction| restriction.object.name.clone()));
    Access { suspects, denied, exposure: exposure(&restrictions, sources) }
}

/// Describes the access that remains because restrictions or changes of roles have failed.
fn exposure(failed: &[Restriction], sources: &SchemaInputs) -> Option<Exposure> {
    let mut sql = sources.roles.revocations.clone();
    for restriction in failed {
        if let Some(statement) = restriction.attempts.first() {
            sql.push(format!("{statement};"));
        }
    }

    // Only one object is named. Prefer one that exposes rows, because it makes newer rows wait.
    let worst = failed.iter().find(|restriction| restriction.hides_rows).or(failed.first());
    if let Some(worst) = worst {
        Some(Exposure { object: worst.object.to_string(), shows_rows: worst.hides_rows, sql })
    } else if sources.roles.has_excess_login {
        Some(Exposure { object: "the database".to_owned(), shows_rows: false, sql })
    } else {
        None
    }
}
