//! Lists what differs between the sources and the replica, and why.
//!
//! The status and `untorn verify --schema` show the result. An object can differ in three ways: the
//! sources disagree about it, the replica lacks their definition, or only the replica has it.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::citus;
use crate::ddl::{create_sql, text_search_change};
use crate::describe::Describer;
use crate::distribution::omissions;
use crate::extensions::Change;
use crate::goal::{Stage, UnpublishedColumns};
use crate::ledger::Ledger;
use crate::merge::{Merged, Parents, SourceSchemas, Variants, merge, variants};
use crate::names::Bound;
use crate::object::{Facts, Id, Kind, Object, Schema, extension_as_parent};
use crate::own::Saved;
use crate::partitions::mirrors;
use crate::positional::{has_column_order_of, users_of_order};
use crate::replaced_columns;
use crate::roles::{self, Roles};
use crate::scope::{Baseline, Extent, ObjectScope, SchemaInputs};
use crate::selection::Selection;
use crate::suspended::describe_suspension;
use crate::translation;
use crate::type_names::TypeNames;
use crate::weak_forms::{Probe, is_left_to_promotion, is_plain_index, plain_index_id};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use untorn_core::definition::PROVISIONAL_PREFIX;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// An object that is not the same on all servers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Difference {
    pub object: String,
    pub cause: String,
    /// What to run at the replica.
    pub sql: Option<String>,
    /// Whether the difference needs no action. Examples are an object that only the replica has,
    /// another version of an extension, and a column order on which no definition depends.
    pub harmless: bool,
    /// The quoted table and column, if readers get other values from that column than at a source.
    /// This happens if the replica generates the column differently.
    #[serde(skip)]
    pub incomplete: Option<(String, String)>,
    /// Whether the sources differ from each other, as they do while they migrate one by one.
    #[serde(skip)]
    pub is_among_sources: bool,
    /// Whether the object is a view that raises an error until the sources agree.
    #[serde(skip)]
    pub awaits_sources: bool,
    /// Whether the object could not be compared, because a materialized view is being refreshed.
    #[serde(skip)]
    pub is_locked: bool,
    /// Whether the object waits until a new column has its values.
    #[serde(skip)]
    pub awaits_backfill: bool,
    /// Whether the object is one of the replica's own, which a migration has left unusable.
    #[serde(skip)]
    pub is_own: bool,
    /// Whether the object is a constraint that only a promotion creates.
    #[serde(skip)]
    pub is_left_to_promotion: bool,
    /// Set if the object is a constraint that the replica's rows violate.
    #[serde(skip)]
    pub probe: Option<Probe>,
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
    /// A message for each table or column that a source calls by another name than the replica.
    pub other_names: Vec<String>,
    /// The quoted tables with a column that was the replica's own, and so need a copy.
    pub with_own_values: BTreeSet<String>,
    /// The names of the objects that must be compared again, even if they do not change.
    pub(crate) open: BTreeSet<String>,
}

/// Compares all selected schemas. `follows` is whether untorn makes the replica's schema follow.
pub async fn differences(
    replica: &Target,
    (catalogs, selection): (SourceCatalogs, Arc<Selection>),
    roles: &[Arc<Roles>],
    unpublished: Arc<UnpublishedColumns>,
    follows: bool,
) -> Result<Vec<Difference>, Failure> {
    let mut sql = replica.sql_with(&[("lock_timeout", "5s")]).await?;
    // A replica that does not follow has roles of its own.
    let roles = if follows {
        Arc::new(roles::compare(&mut sql, roles, replica.user()).await?)
    } else {
        Arc::default()
    };
    let sources =
        SchemaInputs { catalogs, selection, unpublished, roles, ..SchemaInputs::default() };
    let follower = follows.then(|| replica.user());
    let mut describer = Describer::of_replica();
    let comparison = compare_changed(&mut sql, &mut describer, (&sources, None), follower).await?;
    let not_distributable = omissions(&sources.catalogs, &sources.selection);
    let not_translatable = translation::omissions(&sources.catalogs, &sources.selection);
    Ok([comparison.differences, not_distributable, not_translatable].concat())
}

/// Compares what may have changed since a baseline. The session must be in no transaction.
/// `follower` is the role that makes the replica's schema follow, if any does.
pub async fn compare_changed(
    sql: &mut Sql,
    describer: &mut Describer,
    (sources, baseline): (&SchemaInputs, Option<&Baseline>),
    follower: Option<&str>,
) -> Result<Comparison, Failure> {
    sql.text("BEGIN").await?;
    let catalog = describer.describe(sql).await?;
    let types = TypeNames::load(sql, &sources.catalogs, &catalog).await?;
    let sources = &types.apply_to_sources(sources);
    let scope = ObjectScope::new(Extent::Changed(baseline), sources, &catalog, &Stage::CaughtUp);
    let mut comparison = compare_scope(sql, sources, &scope, &catalog, follower).await?;
    comparison.differences.extend(types.differences());
    sql.text("COMMIT").await?;
    Ok(comparison)
}

/// Compares the objects in `scope`, including their distribution under Citus.
pub(crate) async fn compare_scope(
    sql: &mut Sql,
    sources: &SchemaInputs,
    scope: &ObjectScope,
    catalog: &Catalog,
    follower: Option<&str>,
) -> Result<Comparison, Failure> {
    let mut ledger = Ledger::load_scope(sql, sources, scope, catalog).await?;
    let replica = ledger.respell(catalog.select(|_, unit| scope.includes(unit)), &[]);
    let mut comparison =
        compare(sources, scope.of_sources(sources, catalog), &replica, &ledger, follower);
    citus::explain(sql, sources, &replica, &ledger, &mut comparison).await?;
    // These come first, because the status shows only the first difference.
    let saved = Saved::load(sql).await?;
    comparison.differences.splice(..0, saved.iter().filter_map(Saved::difference));
    Ok(comparison)
}

/// Compares the sources' objects in `bound` with `replica`, which is the same part of its catalog.
fn compare(
    inputs: &SchemaInputs,
    bound: Bound,
    replica: &Schema,
    ledger: &Ledger,
    follower: Option<&str>,
) -> Comparison {
    let Bound { sources, differences: other_names, tables: mut open } = bound;
    let comparer = Comparer {
        inputs,
        sources: &sources,
        variants: variants(&sources),
        parents: Parents::new(&sources),
        merged: merge(&sources, replica),
        replica,
        ledger,
        follower,
    };

    // NOT NULL constraints have names only since PostgreSQL 18. Their details can be compared only
    // if all servers have them.
    let names_not_null =
        replica.names_not_null() && sources.values().all(|schema| schema.names_not_null());

    let mut differences = Vec::new();
    for (id, Finding { cause, sql, harmless }) in comparer.findings() {
        if id.is_about_not_null() && !names_not_null {
            continue;
        }
        // Another object can make the order of a table's columns matter.
        let may_become_harmful = id.kind == Kind::Table && comparer.variants.contains_key(id);
        let wanted = comparer.merged.wanted.get(id);
        let is_left_to_promotion = wanted.is_some_and(|it| comparer.is_left_to_promotion(id, it));
        if !harmless || may_become_harmful || is_left_to_promotion {
            open.insert(id.top_name().to_owned());
        }
        let incomplete = comparer.incomplete_column(id);
        let variants = comparer.variants.get(id);
        // The replica has a provisional index while only some sources have the key.
        let is_among_sources = id.name.contains(PROVISIONAL_PREFIX)
            || comparer.has_disputed_bounds(id)
            || variants.is_some_and(|variants| comparer.disagreement(id, variants).is_some());
        let violated = wanted.filter(|wanted| ledger.violation(id, wanted).is_some());
        let awaited = wanted.and_then(|wanted| inputs.backfills.awaited_by(id, wanted, replica));
        let cause =
            awaited.map_or(cause, |column| format!("waits for the backfill of column {column}"));
        let is_suspended = replica.get(id).is_some_and(replaced_columns::has_suspended);
        let object = id.to_string();
        differences.push(Difference {
            object,
            cause,
            sql,
            harmless,
            incomplete,
            is_among_sources,
            awaits_sources: is_among_sources && is_suspended,
            is_locked: comparer.is_locked(id),
            awaits_backfill: awaited.is_some(),
            is_own: false,
            is_left_to_promotion,
            probe: violated.map(|wanted| Probe::new(id, wanted, replica)),
        });
    }
    differences.extend(inputs.roles.differences.iter().cloned());
    differences.extend(inputs.backfills.differences());
    let columns = ledger.entries.iter().filter(|(_, entry)| entry.has_own_values);
    let with_own_values: BTreeSet<String> = columns.map(|(id, _)| id.parent.clone()).collect();
    open.extend(with_own_values.iter().cloned());
    Comparison { differences, other_names, with_own_values, open }
}

/// What a [`Difference`] says about its object.
struct Finding {
    cause: String,
    sql: Option<String>,
    harmless: bool,
}

impl Finding {
    fn harmless(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), sql: None, harmless: true }
    }

    fn harmful(cause: impl Into<String>, sql: Option<String>) -> Self {
        Self { cause: cause.into(), sql, harmless: false }
    }
}

/// The inputs of one comparison.
struct Comparer<'a> {
    inputs: &'a SchemaInputs,
    /// The sources' objects that are in scope, under the replica's names.
    sources: &'a SourceSchemas,
    /// Each object's definitions at the sources that have it.
    variants: BTreeMap<&'a Id, Variants<'a>>,
    parents: Parents<'a>,
    merged: Merged,
    replica: &'a Schema,
    ledger: &'a Ledger,
    /// The role that makes the replica's schema follow, if any does.
    follower: Option<&'a str>,
}

impl<'a> Comparer<'a> {
    fn findings(&self) -> Vec<(&'a Id, Finding)> {
        let mut findings = Vec::new();
        for (&id, variants) in &self.variants {
            if let Some(finding) = self.examine_source_object(id, variants) {
                findings.push((id, finding));
            }
        }

        // `variants` omits the sources' invalid indexes, so those are reported separately.
        for (server, schema) in self.sources {
            for (id, object) in schema.iter() {
                if object.is_invalid() && !self.variants.contains_key(id) && !self.replica.has(id) {
                    let cause = format!("is invalid at {server}, and follows once it is valid");
                    findings.push((id, Finding::harmless(cause)));
                }
            }
        }

        for (id, known) in self.replica.iter() {
            if self.is_surplus(id)
                && let Some(finding) = self.explain_surplus(id, known)
            {
                findings.push((id, finding));
            }
        }
        findings
    }

    fn is_locked(&self, id: &Id) -> bool {
        self.replica.get(id).is_some_and(Object::is_locked)
    }

    fn is_left_to_promotion(&self, id: &Id, wanted: &Object) -> bool {
        self.follower.is_some() && is_left_to_promotion(id, wanted, self.sources, self.inputs)
    }

    /// Says what the replica has in the place of a constraint.
    fn weak_form(&self, id: &Id) -> &'static str {
        if self.replica.has(&plain_index_id(id)) {
            "is an ordinary index at the replica"
        } else if self.replica.has(id) {
            "is NOT VALID at the replica"
        } else if id.kind == Kind::Check {
            "is missing at the replica until a promotion adds it as NOT VALID"
        } else {
            "is missing at the replica"
        }
    }

    /// Returns why the last attempt to change an object failed.
    fn failure(&self, id: &Id) -> Option<&str> {
        self.ledger.entries.get(id)?.failure.as_deref()
    }

    /// Returns how an object differs among the sources or at the replica, or `None` if it does not.
    fn examine_source_object(&self, id: &Id, variants: &Variants<'_>) -> Option<Finding> {
        if let Some(mut cause) = self.disagreement(id, variants) {
            if let Some(suspension) = self.replica.get(id).and_then(describe_suspension) {
                cause = format!("{cause}, and {suspension}");
            }
            // Servers that share a table give its sequences different values on purpose.
            let is_sequence = id.kind == Kind::Sequence || id.is_identity();
            let harmless = is_sequence || matches!(id.kind, Kind::Version | Kind::Detail);
            return Some(Finding { cause, sql: None, harmless });
        }
        if self.is_locked(id) {
            let cause = "cannot be compared while the replica refreshes a materialized view";
            return Some(Finding::harmful(cause, None));
        }

        let &(server, wanted) = variants.first()?;
        let is_met = variants.iter().any(|(_, object)| self.replica.satisfies(id, object));
        // A missing table is listed once, and not again for each of its objects.
        if !is_met && self.replica.has_parent_of(id) {
            return Some(self.explain_unmet(id, wanted, server));
        }
        if id.kind == Kind::Table { self.examine_order(&id.name, server) } else { None }
    }

    /// Returns a message if the sources define an object differently, or if a source has the
    /// object's parent but not the object.
    fn disagreement(&self, id: &Id, variants: &Variants<'_>) -> Option<String> {
        let (first, object) = variants.first()?;
        let mut servers = BTreeMap::from_iter(self.parents.of(id));
        servers.extend(variants.iter().map(|(server, _)| (*server, &*self.sources[*server])));
        servers.retain(|_, schema| !schema.satisfies(id, object));
        let others = Vec::from_iter(servers.into_keys());
        (!others.is_empty()).then(|| format!("differs between {first} and {}", others.join(", ")))
    }

    /// Whether this is a partition's link that may have to wait until the sources have the same
    /// partitions.
    fn has_disputed_bounds(&self, id: &Id) -> bool {
        id.kind == Kind::Parent
            && (mirrors::has_mirror(self.replica, id)
                || !self.replica.has(id) && !mirrors::disputed(self.sources, &id.name).is_empty())
    }

    /// Says why the replica lacks a server's definition of an object.
    fn explain_unmet(&self, id: &Id, wanted: &Object, server: &str) -> Finding {
        let suspension = self.replica.get(id).and_then(describe_suspension);
        let state = if let Some(suspension) = &suspension {
            suspension.as_str()
        } else if self.replica.has(id) {
            "differs at the replica"
        } else {
            "is missing at the replica"
        };
        let sql = self.remedy_sql(id, wanted, &self.sources[server]);
        let untrusted = self.follower.zip(self.merged.untrusted.get(id));
        let failure = self.failure(id);
        if let Some(violation) = self.ledger.violation(id, wanted) {
            let cause = format!("{}: {}", self.weak_form(id), violation.message);
            return Finding::harmful(cause, None);
        }
        if self.is_left_to_promotion(id, wanted) {
            let cause = format!(
                "{} until a promotion, because the server would not notice if the sources' rows \
                 violated a deferrable constraint",
                self.weak_form(id)
            );
            return Finding { cause, sql, harmless: true };
        }

        match id.kind {
            Kind::Detail => Finding::harmless(format!("{state}, {NOT_FOLLOWED}")),
            Kind::Parent if mirrors::has_mirror(self.replica, id) => {
                let cause =
                    format!("{state}, because {}; {} shows its rows", mirrors::CAUSE, id.name);
                Finding::harmful(cause, None)
            }
            // ATTACH would fail.
            Kind::Parent if self.has_disputed_bounds(id) => {
                Finding::harmful(format!("{state}: {}", failure.unwrap_or(mirrors::CAUSE)), None)
            }
            Kind::Other if wanted.is_extension_privilege() => Finding::harmful(
                "needs an administrator, because the object belongs to an extension",
                sql,
            ),
            Kind::Other if matches!(wanted.facts, Facts::EventTrigger { .. }) => {
                Finding::harmless(format!("{state}, and is left to a promotion"))
            }
            Kind::Other => Finding {
                cause: format!("{state}; create it by hand"),
                sql,
                harmless: wanted.facts == Facts::OwnDefaultPrivileges,
            },
            // Each version of PostgreSQL ships its own version of an extension. An object that
            // needs a missing function of it is listed separately.
            Kind::Version => {
                let (_, version) = wanted.version();
                Finding::harmless(format!("{state}; {server} has {version}"))
            }
            Kind::DefaultPrivileges if untrusted.is_some() || failure.is_some() => {
                Finding::harmful(format!("{state}; run `untorn init` again"), sql)
            }
            _ => match (untrusted, failure) {
                (Some((follower, object)), _) => {
                    self.explain_untrusted(state, &object.owner, follower)
                }
                (None, Some(failure)) => Finding::harmful(format!("{state}: {failure}"), sql),
                (None, None) => Finding::harmful(state, sql),
            },
        }
    }

    /// Explains that an object is not followed because untorn's role cannot act as its owner.
    fn explain_untrusted(&self, state: &str, owner: &str, follower: &str) -> Finding {
        if self.replica.is_superuser(owner) {
            let cause = format!("{state}, because its owner {owner} is a superuser there");
            return Finding::harmful(cause, None);
        }
        let mut sql = format!("GRANT {owner} TO {};", quote(follower));
        if !self.replica.has(&Id::new("", Kind::Role, owner)) {
            sql = format!("CREATE ROLE {owner}; {sql}");
        }

        let cause = format!("{state}, because untorn's role is not a member of its owner {owner}");
        Finding::harmful(cause, Some(sql))
    }

    /// Returns what an administrator can run to give the replica an object.
    fn remedy_sql(&self, id: &Id, wanted: &Object, source: &Schema) -> Option<String> {
        let sql = match self.replica.get(id) {
            Some(known) => change_sql(id, known, wanted)?,
            None if id.kind == Kind::Extension => self.extension_sql(id, wanted, source),
            None => create_sql(source, id, wanted, self.replica),
        };
        if sql.is_empty() { None } else { Some(sql + ";") }
    }

    /// Returns the statements that create an extension, and let untorn write to its tables.
    fn extension_sql(&self, id: &Id, extension: &Object, source: &Schema) -> String {
        let create = &extension.definition;
        let Some(follower) = self.follower else { return create.clone() };
        let parent = extension_as_parent(&id.name);
        let tables: Vec<&str> =
            source.of_kind(&parent, Kind::Detail).map(|(table, _)| &*table.name).collect();
        if tables.is_empty() {
            return create.clone();
        }

        // Provisional tables have received the rows of the extension's tables so far. Replacing
        // them causes a copy.
        let mut drops = String::new();
        for table in &tables {
            let id = Id::table(table);
            if self.replica.has(&id) && self.ledger.has(&id) {
                drops += &format!("DROP TABLE {table}; ");
            }
        }
        format!(
            "BEGIN; {drops}{create}; GRANT ALL ON {} TO {}; COMMIT",
            tables.join(", "),
            quote(follower)
        )
    }

    /// Compares the order of a table's columns, and that of its parents.
    fn examine_order(&self, table: &str, server: &str) -> Option<Finding> {
        let cause = "has another order of columns at the replica";
        let mut reordered = None;
        for (server, source) in self.sources {
            if has_column_order_of(self.replica, source, table) {
                continue;
            }
            if let Some(user) = users_of_order(&self.inputs.catalogs[server], table).first() {
                let cause = format!("{cause}, and {user} depends on its order at {server}");
                return Some(Finding::harmful(cause, None));
            }
            reordered = Some(Finding::harmless(cause));
        }
        if reordered.is_some() {
            return reordered;
        }

        if !has_parent_order_of(self.replica, &self.sources[server], table) {
            return Some(Finding::harmless("has another order of parents at the replica"));
        }
        None
    }

    /// Whether one of the replica's objects is at no source, and worth listing.
    fn is_surplus(&self, id: &Id) -> bool {
        if self.variants.contains_key(id) || mirrors::link_of(id).is_some() || is_plain_index(id) {
            return false;
        }
        if matches!(id.kind, Kind::Role | Kind::Owner) && !self.ledger.has(id) {
            return false;
        }

        // A source's copy of an extension's table has only the definition that its stream gives.
        let mut origins = self.inputs.catalogs.values().filter_map(|catalog| catalog.origin());
        if origins.any(|origin| origin.extension_tables.contains(&id.name)) {
            return false;
        }

        // The objects of a table that only the replica has are covered by that table's finding.
        id.parent.is_empty() || self.parents.of(id).next().is_some()
    }

    /// Explains an object that only the replica has. Returns `None` if that is expected.
    fn explain_surplus(&self, id: &Id, known: &Object) -> Option<Finding> {
        if id.kind == Kind::Detail {
            return Some(Finding::harmless(format!("exists only at the replica, {NOT_FOLLOWED}")));
        }
        // A switchover without an administrator leaves a schema to its superuser. untorn's role has
        // the application's privileges on it.
        let is_schema_owner =
            id.kind == Kind::Owner && self.replica.has(&Id::new("", Kind::Schema, &id.parent));
        if is_schema_owner && self.replica.is_superuser(&known.owner) {
            return None;
        }

        if let Some(failure) = self.failure(id) {
            let sql = match id.kind {
                Kind::Extension => Some(Change::Drop.plain_sql(&id.name) + ";"),
                Kind::DefaultPrivileges => Some(format!("{};", known.removal)),
                _ => None,
            };
            let cause = format!("could not be dropped at the replica: {failure}");
            return Some(Finding::harmful(cause, sql));
        }

        if known.is_extension_privilege() && self.ledger.has(id) {
            return Some(Finding::harmful("was undone at the sources; undo it by hand", None));
        }
        let is_replicas_own = !self.ledger.follows(id, self.sources);
        Some(Finding {
            cause: "exists only at the replica".into(),
            sql: None,
            harmless: is_replicas_own,
        })
    }

    /// Returns the value of [`Difference::incomplete`] for an object that differs.
    fn incomplete_column(&self, id: &Id) -> Option<(String, String)> {
        let is_incomplete = id.kind == Kind::Generated
            && self.variants.get(id)?.iter().any(|(_, object)| !self.replica.has_like(id, object));
        is_incomplete.then(|| (id.parent.clone(), id.name.clone()))
    }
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

fn has_parent_order_of(replica: &Schema, source: &Schema, table: &str) -> bool {
    let rank = |parent| Some(replica.get(&Id::new(table, Kind::Parent, parent))?.rank);
    source.parents(table).into_iter().filter_map(rank).is_sorted()
}
