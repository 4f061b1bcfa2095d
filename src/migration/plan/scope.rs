//! Chooses the *scope* of a migration: the part of the catalogs that it has to look at. A
//! *baseline* is the last state in which a migration found nothing to do. The scope has the objects
//! that have changed on any server since then, and those that still differed.
//!
//! For example, after a source has added an index to one partition among 3,000 tables, the scope
//! has that partition and its ancestors. Schemas, extensions and roles are few, and always in
//! scope.

use crate::backfills::Backfills;
use crate::catalog::{Catalog, SourceCatalogs, Unit};
use crate::citus_nodes::follow_coordinators;
use crate::constraint_names;
use crate::distribution;
use crate::goal::{Published, Stage, UnpublishedColumns};
use crate::merge::SourceSchemas;
use crate::names::{Bound, OtherNames, bind};
use crate::object::{Aspect, Facts, Id, Kind, Schema};
use crate::partitions::mirrors;
use crate::replaced_columns::DifferingReaders;
use crate::roles::RoleState;
use crate::selection::Selection;
use crate::steps::Build;
use crate::union::Union;
use crate::weak_forms::Probe;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Everything that decides which schema the replica should have.
#[derive(Clone, Default)]
pub struct SchemaInputs {
    pub catalogs: SourceCatalogs,
    /// A cache, which inputs with any catalogs may share.
    pub differing_readers: Arc<DifferingReaders>,
    pub selection: Arc<Selection>,
    pub published: Arc<Published>,
    /// What the publications leave out, for a caller that has no `published`.
    pub unpublished: Arc<UnpublishedColumns>,
    /// The names that some sources still use for renamed tables and columns.
    pub other_names: Arc<[OtherNames]>,
    /// The builds that are under way.
    pub building: Vec<Build>,
    pub backfills: Backfills,
    pub roles: Arc<RoleState>,
    /// The objects whose access is compared even if they have not changed.
    pub suspects: BTreeSet<String>,
    /// Whether the replica's tables have no rows yet, so that repeating a statement costs little.
    pub is_first_build: bool,
    /// Whether a constraint must stay even if the rows of several sources could violate it.
    pub keeps_constraints: bool,
    /// The violated constraints whose full forms are to be tried again.
    pub retried: BTreeSet<Probe>,
    /// Whether a migration leaves out the objects that it cannot lock, instead of failing.
    pub skips_locked: bool,
}

impl SchemaInputs {
    /// Removes NOT NULL from the columns that get no values, because a publication leaves them out.
    fn allow_unpublished_nulls(&self, schema: &mut Schema) {
        let mut unfilled = Vec::new();
        for (id, _) in schema.of_kind("", Kind::Table) {
            let table = &id.name;
            let published = self.published.get(table).map(|table| &table.unpublished);
            for column in published.into_iter().chain(self.unpublished.get(table)).flatten() {
                let is_filled = schema.has(&Id::new(table, Kind::Generated, column))
                    || schema.has(&Id::default_of(table, column))
                    || schema.has(&Id::identity_of(table, column));
                if !is_filled {
                    unfilled.push(Id::not_null(table, column));
                }
            }
        }
        for id in unfilled {
            schema.0.remove(&id.detail(Aspect::NotNullName));
            schema.0.remove(&id);
        }
    }

    /// Returns the sources' catalogs, followed by the replica's.
    pub(crate) fn catalogs_with<'a>(
        &'a self,
        replica: &'a Catalog,
    ) -> impl Iterator<Item = &'a Catalog> {
        self.catalogs.values().map(Arc::as_ref).chain([replica])
    }
}

/// A state in which a migration found nothing left to do.
pub struct Baseline {
    pub(crate) sources: SchemaInputs,
    pub(crate) replica: Arc<Catalog>,
    /// The names of the objects that differed nevertheless.
    pub(crate) open: BTreeSet<String>,
}

/// Which objects a migration is for.
#[derive(Clone, Copy)]
pub enum Extent<'a> {
    /// Those that may have changed since a baseline, or all if there is none.
    Changed(Option<&'a Baseline>),
    /// Those of these quoted names.
    Named(&'a BTreeSet<String>),
}

/// The names of the objects to look at. `None` stands for all.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct ObjectScope(pub(crate) Option<BTreeSet<String>>);

impl Baseline {
    /// Returns the names of the objects that may need a change since this baseline, or `None` if
    /// any object may.
    fn changed_names(&self, now: &SchemaInputs, replica: &Catalog) -> Option<BTreeSet<String>> {
        let SchemaInputs { catalogs, published, other_names, roles, .. } = &self.sources;
        if catalogs.keys().ne(now.catalogs.keys()) || *roles != now.roles {
            return None;
        }
        let mut names = self.open.clone();
        let sources = catalogs.values().zip(now.catalogs.values()).map(|(old, new)| (old, &**new));
        for (old, new) in sources.chain([(&self.replica, replica)]) {
            // The roles decide whose objects are trusted.
            if !old.has_roles_of(new) {
                return None;
            }
            names.extend(old.changed_names(new));
        }

        // A change of the publication or of a table's other names also changes the goal.
        if !Arc::ptr_eq(published, &now.published) {
            for (one, other) in [(published, &now.published), (&now.published, published)] {
                let changed = one.iter().filter(|(name, table)| other.get(*name) != Some(table));
                names.extend(changed.map(|(name, _)| name.clone()));
            }
        }
        let old: BTreeSet<&OtherNames> = other_names.iter().collect();
        for changed in old.symmetric_difference(&now.other_names.iter().collect()) {
            names.extend(changed.tables().cloned());
        }
        Some(names)
    }
}

/// Returns the names of the objects that a migration may change, or `None` if it may change any.
#[must_use]
pub fn affected_names(
    extent: Extent<'_>,
    sources: &SchemaInputs,
    replica: &Catalog,
) -> Option<BTreeSet<String>> {
    let names = requested_names(extent, sources, replica, &Stage::CaughtUp)?;
    let mut names = with_related(names, None, sources, replica);
    // The other tenants' tables are in scope, but are only read.
    if let Some(union) = Union::of(&sources.selection) {
        names.extend(union.views(&names));
    }
    Some(names)
}

impl ObjectScope {
    pub(crate) const ALL: Self = Self(None);

    /// Returns the scope for an extent, with the additional objects that the stage needs.
    pub(crate) fn new(
        extent: Extent<'_>,
        sources: &SchemaInputs,
        replica: &Catalog,
        stage: &Stage,
    ) -> Self {
        match requested_names(extent, sources, replica, stage) {
            Some(names) => Self(Some(BTreeSet::new())).with(names, sources, replica),
            None => Self::ALL,
        }
    }

    /// Adds the names in `more`, and the related objects that the planner must see with them.
    pub(crate) fn with(
        self,
        more: BTreeSet<String>,
        sources: &SchemaInputs,
        replica: &Catalog,
    ) -> Self {
        let Some(mut names) = self.0 else { return Self::ALL };
        names.extend(more);
        let union = Union::of(&sources.selection);
        Self(Some(with_related(names, union.as_ref(), sources, replica)))
    }

    /// Whether a unit is in scope. Units without a name, such as schemas and roles, always are.
    pub(crate) fn includes(&self, unit: &Unit) -> bool {
        match (&self.0, &unit.name) {
            (Some(names), Some(name)) => names.contains(name),
            _ => true,
        }
    }

    /// Returns the sources' objects, under the replica's names.
    pub(crate) fn of_sources(&self, sources: &SchemaInputs, replica: &Catalog) -> Bound {
        let select = |catalog: &Catalog| catalog.select(|_, unit| self.includes(unit));
        let mut in_scope = sources.catalogs.iter().map(|(name, all)| (name, select(all))).collect();
        follow_coordinators(&mut in_scope);

        let mut schemas = SourceSchemas::new();
        for ((server, catalog), in_scope) in sources.catalogs.iter().zip(in_scope.into_values()) {
            let mut schema = sources.selection.apply(in_scope);
            distribution::omit_impossible(&mut schema, catalog, &sources.selection);
            sources.allow_unpublished_nulls(&mut schema);
            schemas.insert(server.clone(), Arc::new(sources.roles.translate(schema)));
        }
        let mut bound = bind(&schemas, &sources.other_names);
        constraint_names::align(&mut bound.sources);
        if let Some(union) = Union::of(&sources.selection) {
            union.add_to(&mut bound.sources, &sources.catalogs, replica, &sources.roles.writer);
        }
        bound
    }

    /// Returns the names whose entries in the ledger are needed, or `None` for all.
    pub(crate) fn ledger_names<'a>(
        &'a self,
        sources: &'a SchemaInputs,
        replica: &'a Catalog,
    ) -> Option<BTreeSet<&'a str>> {
        let mut names: BTreeSet<&str> = self.0.as_ref()?.iter().map(String::as_str).collect();
        for catalog in sources.catalogs_with(replica) {
            let included = catalog.units().filter(|(_, unit)| self.includes(unit));
            names.extend(included.flat_map(|(_, unit)| unit.top_names()));
        }
        Some(names)
    }
}

/// Returns the names of an extent and those that the stage needs, or `None` for all.
fn requested_names(
    extent: Extent<'_>,
    sources: &SchemaInputs,
    replica: &Catalog,
    stage: &Stage,
) -> Option<BTreeSet<String>> {
    let mut names = match extent {
        Extent::Changed(baseline) => {
            baseline.and_then(|known| known.changed_names(sources, replica))?
        }
        Extent::Named(names) => names.clone(),
    };
    match stage {
        Stage::Copies { tables, .. } => {
            let tables = tables.keys().cloned().collect();
            for catalog in sources.catalogs.values() {
                names.extend(domains_with_defaults(catalog, &tables));
            }
            names.extend(tables);
        }
        Stage::AsText { table, .. } => {
            names.insert(table.clone());
        }
        Stage::CaughtUp
        | Stage::Access
        | Stage::Prerequisites
        | Stage::Detach
        | Stage::FirstCopy(_)
        | Stage::Rejected
        | Stage::Remedy(_) => {}
    }

    // Every migration refreshes the mirrors, and may end them.
    let tables = replica.units().filter(|(_, unit)| unit.kind() == Some(Kind::Table));
    for (_, unit) in tables {
        let Some(table) = &unit.name else { continue };
        let details = unit.objects.of_kind(table, Kind::Detail);
        for link in details.filter_map(|(id, _)| mirrors::link_of(id)) {
            names.extend([link.parent, link.name]);
        }
    }
    if sources.selection.distribution.is_some() {
        for catalog in sources.catalogs.values() {
            names.extend(referencing_tables(catalog, &names));
        }
    }
    Some(names)
}

/// Adds the objects that belong together with `names`. With a `union`, those include the other
/// tenants' tables.
fn with_related(
    mut names: BTreeSet<String>,
    union: Option<&Union<'_>>,
    sources: &SchemaInputs,
    replica: &Catalog,
) -> BTreeSet<String> {
    names.extend(users_of_types(replica, &names));
    let readers = sources.differing_readers.of(&sources.catalogs);
    // A table brings its other names and its parents, which may in turn have more of both.
    loop {
        let tenants = union.map(|union| union.relatives(&names)).unwrap_or_default();
        let mut related = BTreeSet::from_iter(&tenants);
        for table in sources.other_names.iter() {
            if table.tables().any(|name| names.contains(name)) {
                related.extend(table.tables());
            }
        }
        related.extend(readers.iter().filter(|set| !set.is_disjoint(&names)).flatten());
        for catalog in sources.catalogs_with(replica) {
            for (name, unit) in named(catalog, &names) {
                related.extend(unit.objects.of_kind(name, Kind::Parent).map(|(id, _)| &id.name));
            }
        }
        let count = names.len();
        names.extend(related.into_iter().cloned());
        if names.len() == count {
            return names;
        }
    }
}

/// Returns the units that have one of these names.
fn named<'a>(
    catalog: &'a Catalog,
    names: &BTreeSet<String>,
) -> impl Iterator<Item = (&'a str, &'a Unit)> {
    let with_name = catalog.units().filter_map(|(_, unit)| Some((unit.name.as_deref()?, unit)));
    with_name.filter(|(name, _)| names.contains(*name))
}

/// Returns the tables with a foreign key to one of `names`. Whether a distributed replica can have
/// a foreign key depends on where both tables are stored.
fn referencing_tables(catalog: &Catalog, names: &BTreeSet<String>) -> Vec<String> {
    let keys = catalog.objects().filter(|(_, key)| match &key.facts {
        Facts::ForeignKey { referenced, .. } => names.contains(referenced),
        _ => false,
    });
    keys.map(|(id, _)| id.parent.clone()).collect()
}

/// Returns the domains that give a default to a column of these tables. `older_rows` must see such
/// a default to override it.
fn domains_with_defaults(catalog: &Catalog, tables: &BTreeSet<String>) -> Vec<String> {
    let columns =
        named(catalog, tables).flat_map(|(name, unit)| unit.objects.of_kind(name, Kind::Column));
    let types = columns.map(|(_, column)| column.definition.clone()).collect();
    let has_default =
        |(name, unit): &(&str, &Unit)| unit.objects.of_kind(name, Kind::Default).next().is_some();
    named(catalog, &types).filter(has_default).map(|(name, _)| name.to_owned()).collect()
}

/// Returns the tables and types that use one of `names` as a type. The planner must see them, so
/// that it does not drop a type that is in use, and converts the columns of a replaced type.
fn users_of_types(replica: &Catalog, names: &BTreeSet<String>) -> Vec<String> {
    let is_type = |(_, unit): &(&str, &Unit)| unit.objects.of_kind("", Kind::Type).next().is_some();
    let types: Vec<&str> = named(replica, names).filter(is_type).map(|(name, _)| name).collect();
    if types.is_empty() {
        return Vec::new();
    }
    let users = replica.objects().filter(|(id, object)| {
        matches!(id.kind, Kind::Column | Kind::Type)
            && types.iter().any(|name| object.mentions(name))
    });
    users.map(|(id, _)| id.top_name().to_owned()).collect()
}

#[cfg(test)]
mod tests;
