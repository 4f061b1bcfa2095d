//! One server's schema, divided into units that are described and compared separately.
//!
//! A unit is a table, view, sequence, type, function or another object that has an OID of its own,
//! with everything that belongs to it. All roles form one unit. Two descriptions of a server share
//! the units that have not changed, so comparing them reads no definition.

use crate::object::{Id, Kind, Object, Schema};
use crate::tokens::unquote;
use crate::translation::Origin;
use crate::unit_id::{UnitId, split_by_catalog};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The sources' catalogs, by server name.
pub type SourceCatalogs = BTreeMap<String, Arc<Catalog>>;

/// An object with an OID of its own, and the objects that belong to it.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Unit {
    /// The main object's name, or `None` for the kinds of which a database has few. Those are part
    /// of every migration.
    pub(crate) name: Option<String>,
    pub(crate) objects: Schema,
}

impl Unit {
    pub(crate) fn new(objects: Schema) -> Self {
        let top_level = Vec::from_iter(objects.children(""));
        let name = match top_level[..] {
            [(id, _)] if id.kind.is_numerous() => Some(id.name.clone()),
            _ => None,
        };
        Self { name, objects }
    }

    /// The kind of the object that the others belong to.
    pub(crate) fn kind(&self) -> Option<Kind> {
        self.objects.0.first_key_value().map(|(id, _)| id.kind)
    }

    /// Returns the names under which the ledger stores this unit's objects, with repetitions.
    pub(crate) fn top_names(&self) -> impl Iterator<Item = &str> {
        self.objects.ids().map(Id::top_name)
    }
}

/// The objects of all units that have one OID, in the form in which they are stored.
#[derive(Serialize, Deserialize)]
pub struct StoredUnit(Vec<(Id, Object)>);

/// The description of one server's database. Clones share their units.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    units: BTreeMap<UnitId, Arc<Unit>>,
    /// `None` unless this is the translation of a source's catalog.
    origin: Option<Arc<Origin>>,
}

impl Catalog {
    pub(crate) fn translated(units: BTreeMap<UnitId, Arc<Unit>>, origin: Origin) -> Self {
        Self { units, origin: Some(Arc::new(origin)) }
    }

    pub(crate) fn origin(&self) -> Option<&Origin> {
        self.origin.as_deref()
    }

    /// Returns the catalog as its server has described it.
    pub(crate) fn original(&self) -> &Self {
        self.origin().map_or(self, |origin| &origin.original)
    }

    /// Returns the catalog after a change of its original.
    pub(crate) fn changed(&self, change: impl FnOnce(&mut Self)) -> Arc<Self> {
        let mut original = self.original().clone();
        change(&mut original);
        match self.origin() {
            Some(origin) => origin.translate(self, Arc::new(original)),
            None => Arc::new(original),
        }
    }

    /// Replaces the units of every catalog that have one of `oids`, or all units if it is `None`.
    /// Each object comes with the OID of its unit. A replaced unit that gets no objects is removed,
    /// because it has been dropped.
    pub(crate) fn update(
        &mut self,
        oids: Option<&[u32]>,
        objects: impl IntoIterator<Item = (u32, Id, Object)>,
    ) {
        let mut by_oid: BTreeMap<u32, Schema> = BTreeMap::new();
        for (oid, id, object) in objects {
            by_oid.entry(oid).or_default().0.insert(id, object);
        }
        let mut described = BTreeMap::new();
        for (oid, objects) in by_oid {
            described.extend(split_by_catalog(oid, objects));
        }

        match oids {
            None => self.units.retain(|id, _| described.contains_key(id)),
            Some(oids) => {
                for &oid in oids {
                    self.remove_units(oid, |id| !described.contains_key(id));
                }
            }
        }

        // An unchanged unit keeps its `Arc`, so that comparing it takes only its address.
        for (id, objects) in described {
            if self.units.get(&id).is_none_or(|known| known.objects != objects) {
                self.units.insert(id, Arc::new(Unit::new(objects)));
            }
        }
    }

    /// Removes the chosen ones of the units that have this OID.
    fn remove_units(&mut self, oid: u32, is_chosen: impl Fn(&UnitId) -> bool) {
        self.units.extract_if(UnitId::all_with(oid), |id, _| is_chosen(id)).for_each(drop);
    }

    /// Returns the units of all system catalogs that have this OID.
    pub(crate) fn units_with(&self, oid: u32) -> impl Iterator<Item = &Unit> {
        self.units.range(UnitId::all_with(oid)).map(|(_, unit)| &**unit)
    }

    /// Returns the OIDs of the units that differ between the two.
    pub(crate) fn changed_oids(&self, other: &Self) -> BTreeSet<u32> {
        let changed = self.differing_from(other).chain(other.differing_from(self));
        changed.map(|(id, _)| id.oid).collect()
    }

    /// Returns the units that lead from the original of `old` to this catalog's. `None` stands for
    /// an OID that no unit has any more.
    #[must_use]
    pub fn changes_since(&self, old: &Self) -> Vec<(u32, Option<StoredUnit>)> {
        let new = self.original();
        let mut changes = Vec::new();
        for oid in new.changed_oids(old.original()) {
            let objects =
                Vec::from_iter(new.units_with(oid).flat_map(|unit| unit.objects.0.clone()));
            changes.push((oid, (!objects.is_empty()).then_some(StoredUnit(objects))));
        }
        changes
    }

    /// Applies one element of the result of [`Self::changes_since`].
    pub fn set(&mut self, oid: u32, unit: Option<StoredUnit>) {
        let objects = unit.into_iter().flat_map(|unit| unit.0);
        self.update(Some(&[oid]), objects.map(|(id, object)| (oid, id, object)));
    }

    /// Returns this catalog with other objects in the units for which `replace` returns any.
    pub(crate) fn replacing(&self, replace: impl Fn(&Unit) -> Option<Schema>) -> Self {
        let mut catalog = self.clone();
        for unit in catalog.units.values_mut() {
            if let Some(objects) = replace(unit) {
                *unit = Arc::new(Unit::new(objects));
            }
        }
        catalog
    }

    /// Replaces the units that have this OID with those of `other`.
    pub(crate) fn take_units_of(&mut self, other: &Self, oid: u32) {
        self.remove_units(oid, |_| true);
        for (id, unit) in other.units.range(UnitId::all_with(oid)) {
            self.units.insert(*id, Arc::clone(unit));
        }
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = (UnitId, &Unit)> {
        self.units.iter().map(|(id, unit)| (*id, &**unit))
    }

    pub(crate) fn shared_units(&self) -> impl Iterator<Item = (UnitId, &Arc<Unit>)> {
        self.units.iter().map(|(id, unit)| (*id, unit))
    }

    pub(crate) fn shared_unit(&self, id: UnitId) -> Option<&Arc<Unit>> {
        self.units.get(&id)
    }

    pub(crate) fn unit(&self, id: UnitId) -> Option<&Unit> {
        self.units.get(&id).map(|unit| &**unit)
    }

    /// Returns the units that `other` lacks, or describes differently.
    pub(crate) fn differing_from<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (UnitId, &'a Unit)> {
        // Both maps are sorted by ID, so walking them together saves a lookup for each unit.
        let mut others = other.units.iter().peekable();
        let differs = move |(id, unit): &(&UnitId, &Arc<Unit>)| {
            while others.next_if(|(known, _)| known < id).is_some() {}
            others.peek() != Some(&(*id, *unit))
        };
        self.units.iter().filter(differs).map(|(id, unit)| (*id, &**unit))
    }

    /// Returns the old and new names of all objects whose units differ between the two.
    #[must_use]
    pub fn changed_names(&self, other: &Self) -> BTreeSet<String> {
        let changed = self.differing_from(other).chain(other.differing_from(self));
        let names: BTreeSet<&str> = changed.flat_map(|(_, unit)| unit.top_names()).collect();
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns the quoted names of the tables and other objects that `old` lacks.
    #[must_use]
    pub fn new_names(&self, old: &Self) -> Vec<String> {
        let added = self.differing_from(old).filter(|(id, _)| !old.units.contains_key(id));
        added.filter_map(|(_, unit)| unit.name.clone()).collect()
    }

    /// Whether `other` lacks one of this catalog's types or extensions, or describes it
    /// differently.
    #[must_use]
    pub fn has_other_types_than(&self, other: &Self) -> bool {
        self.differing_from(other)
            .any(|(_, unit)| matches!(unit.kind(), Some(Kind::Type | Kind::Extension)))
    }

    /// Whether both catalogs describe the same roles.
    pub(crate) fn has_roles_of(&self, other: &Self) -> bool {
        self.units.get(&UnitId::ROLES) == other.units.get(&UnitId::ROLES)
    }

    /// Whether every role of `older` is still there, and unchanged.
    pub(crate) fn has_all_roles_of(&self, older: &Self) -> bool {
        let Some(former) = older.unit(UnitId::ROLES) else { return true };
        let Some(current) = self.unit(UnitId::ROLES) else { return false };
        self.has_roles_of(older)
            || former.objects.iter().all(|(id, role)| current.objects.0.get(id) == Some(role))
    }

    /// Whether it has an object that only an administrator can create.
    #[must_use]
    pub fn has_other_objects(&self) -> bool {
        self.objects().any(|(id, _)| id.kind == Kind::Other)
    }

    /// Returns the objects of the chosen units.
    pub(crate) fn select(&self, is_chosen: impl Fn(UnitId, &Unit) -> bool) -> Schema {
        let chosen = self.units().filter(|(id, unit)| is_chosen(*id, unit));
        let objects = chosen.flat_map(|(_, unit)| &unit.objects.0);
        Schema(objects.map(|(id, object)| (id.clone(), object.clone())).collect())
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = (&Id, &Object)> {
        self.units.values().flat_map(|unit| &unit.objects.0)
    }

    /// Returns all of its objects.
    #[must_use]
    pub fn schema(&self) -> Schema {
        self.select(|_, _| true)
    }

    /// Whether it has the extension of this quoted name.
    #[must_use]
    pub fn has_extension(&self, name: &str) -> bool {
        let id = Id::new("", Kind::Extension, name);
        self.units.values().any(|unit| unit.name.is_none() && unit.objects.has(&id))
    }

    /// Returns the unquoted name of each extension with that of its schema.
    pub fn extensions(&self) -> impl Iterator<Item = (String, String)> {
        let found = self.units().flat_map(|(_, unit)| unit.objects.of_kind("", Kind::Extension));
        found.map(|(id, extension)| (unquote(&id.name), unquote(extension.namespace())))
    }

    /// Returns the unquoted names of its schemas.
    pub fn schemas(&self) -> impl Iterator<Item = String> {
        let found = self.units().flat_map(|(_, unit)| unit.objects.of_kind("", Kind::Schema));
        found.map(|(id, _)| unquote(&id.name))
    }

    /// Returns the quoted names of the tables that have no parent, each with whether it is
    /// partitioned.
    pub fn root_tables(&self) -> impl Iterator<Item = (&str, bool)> {
        self.units().filter_map(|(_, Unit { objects, .. })| {
            let (id, _) = objects.of_kind("", Kind::Table).next()?;
            let is_root = objects.of_kind(&id.name, Kind::Parent).next().is_none();
            is_root.then(|| (&*id.name, objects.is_partitioned(&id.name)))
        })
    }

    /// Whether it has a table, view, sequence, type or function of this quoted name.
    #[must_use]
    pub fn has_named(&self, name: &str) -> bool {
        self.units.values().any(|unit| unit.name.as_deref() == Some(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OID: u32 = 16_400;

    fn table_and_function() -> [(Id, Object); 4] {
        let ids = [
            Id::table("t"),
            Id::new("t", Kind::Owner, ""),
            Id::new("", Kind::Function, "f()"),
            Id::new("f()", Kind::Owner, ""),
        ];
        ids.map(|id| (id, Object::default()))
    }

    fn names(catalog: &Catalog) -> Vec<(Option<&str>, usize)> {
        catalog.units().map(|(_, unit)| (unit.name.as_deref(), unit.objects.0.len())).collect()
    }

    #[test]
    fn objects_that_share_an_oid_are_separate_units() {
        let mut both = Catalog::default();
        both.set(OID, Some(StoredUnit(table_and_function().into())));
        assert_eq!(names(&both), [(Some("t"), 2), (Some("f()"), 2)]);

        let mut function = both.clone();
        function.set(OID, Some(StoredUnit(table_and_function()[2..].into())));
        assert_eq!(names(&function), [(Some("f()"), 2)]);
        assert!(function.unit(UnitId::relation(OID)).is_none());
        assert_eq!(function.changed_names(&both), BTreeSet::from(["t".to_owned()]));

        for (old, new) in [(&both, &function), (&function, &both), (&both, &Catalog::default())] {
            let mut restored = old.clone();
            for (oid, unit) in new.changes_since(old) {
                restored.set(oid, unit);
            }
            assert_eq!(restored, *new);
        }
    }
}
