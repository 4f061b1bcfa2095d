//! One server's schema, divided into units that are described and compared separately.
//!
//! A unit is a table, view, sequence, type, function or another object that has an OID of its own,
//! with everything that belongs to it. The roles form the unit 0. Two descriptions of a server
//! share the units that have not changed, so comparing them reads no definition.

use crate::object::{Id, Kind, Object, Schema};
use crate::tokens::unquote;
use crate::translation::Origin;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The sources' catalogs, by server name.
pub type SourceCatalogs = BTreeMap<String, Arc<Catalog>>;

/// The number of the unit that has the roles. No object has this OID.
pub(crate) const ROLES: u32 = 0;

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
        let top_level: Vec<_> =
            objects.children("").filter(|(id, _)| id.kind != Kind::Other).collect();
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

/// A unit in the form in which it is stored.
#[derive(Serialize, Deserialize)]
pub struct StoredUnit(Vec<(Id, Object)>);

/// The description of one server's database. Clones share their units.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    /// By OID.
    units: BTreeMap<u32, Arc<Unit>>,
    /// `None` unless this is the translation of a source's catalog.
    origin: Option<Arc<Origin>>,
}

impl Catalog {
    pub(crate) fn translated(units: BTreeMap<u32, Arc<Unit>>, origin: Origin) -> Self {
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

    /// Replaces the units in `oids`, or all units if it is `None`. Each object comes with the OID
    /// of its unit. A replaced unit that gets no objects is removed, because it has been dropped.
    pub(crate) fn update(
        &mut self,
        oids: Option<&[u32]>,
        objects: impl IntoIterator<Item = (u32, Id, Object)>,
    ) {
        let mut described: BTreeMap<u32, Schema> = BTreeMap::new();
        for (oid, id, object) in objects {
            described.entry(oid).or_default().0.insert(id, object);
        }

        match oids {
            None => self.units.retain(|oid, _| described.contains_key(oid)),
            Some(oids) => {
                for oid in oids.iter().filter(|oid| !described.contains_key(oid)) {
                    self.units.remove(oid);
                }
            }
        }

        // An unchanged unit keeps its `Arc`, so that comparing it takes only its address.
        for (oid, objects) in described {
            if self.units.get(&oid).is_none_or(|known| known.objects != objects) {
                self.units.insert(oid, Arc::new(Unit::new(objects)));
            }
        }
    }

    /// Returns the units that lead from the original of `old` to this catalog's. `None` stands for
    /// a dropped one.
    #[must_use]
    pub fn changes_since(&self, old: &Self) -> Vec<(u32, Option<StoredUnit>)> {
        let new = self.original();
        let old = old.original();
        let stored = |unit: &Unit| StoredUnit(unit.objects.0.clone().into_iter().collect());
        let changed = new.differing_from(old).map(|(oid, unit)| (oid, Some(stored(unit))));
        let dropped = old.differing_from(new).filter(|(oid, _)| new.unit(*oid).is_none());
        changed.chain(dropped.map(|(oid, _)| (oid, None))).collect()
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

    /// Replaces a unit with that of `other`, or removes it if `other` lacks it.
    pub(crate) fn take_unit_of(&mut self, other: &Self, oid: u32) {
        match other.units.get(&oid) {
            Some(unit) => self.units.insert(oid, Arc::clone(unit)),
            None => self.units.remove(&oid),
        };
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = (u32, &Unit)> {
        self.units.iter().map(|(oid, unit)| (*oid, &**unit))
    }

    pub(crate) fn shared_units(&self) -> impl Iterator<Item = (u32, &Arc<Unit>)> {
        self.units.iter().map(|(oid, unit)| (*oid, unit))
    }

    pub(crate) fn shared_unit(&self, oid: u32) -> Option<&Arc<Unit>> {
        self.units.get(&oid)
    }

    pub(crate) fn unit(&self, oid: u32) -> Option<&Unit> {
        self.units.get(&oid).map(|unit| &**unit)
    }

    /// Returns the units that `other` lacks, or describes differently.
    pub(crate) fn differing_from<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (u32, &'a Unit)> {
        // Both maps are sorted by OID, so walking them together saves a lookup for each unit.
        let mut others = other.units.iter().peekable();
        let differs = move |(oid, unit): &(&u32, &Arc<Unit>)| {
            while others.next_if(|(known, _)| known < oid).is_some() {}
            others.peek() != Some(&(*oid, *unit))
        };
        self.units.iter().filter(differs).map(|(oid, unit)| (*oid, &**unit))
    }

    /// Returns the old and new names of all objects whose units differ between the two.
    #[must_use]
    pub fn changed_names(&self, other: &Self) -> BTreeSet<String> {
        let changed = self.differing_from(other).chain(other.differing_from(self));
        let names: BTreeSet<&str> = changed.flat_map(|(_, unit)| unit.top_names()).collect();
        names.into_iter().map(str::to_owned).collect()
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
        self.units.get(&ROLES) == other.units.get(&ROLES)
    }

    /// Whether every role of `older` is still there, and unchanged.
    pub(crate) fn has_all_roles_of(&self, older: &Self) -> bool {
        let Some(former) = older.unit(ROLES) else { return true };
        let Some(current) = self.unit(ROLES) else { return false };
        self.has_roles_of(older)
            || former.objects.iter().all(|(id, role)| current.objects.0.get(id) == Some(role))
    }

    /// Whether it has an object that only an administrator can create.
    #[must_use]
    pub fn has_other_objects(&self) -> bool {
        self.objects().any(|(id, _)| id.kind == Kind::Other)
    }

    /// Returns the objects of the chosen units.
    pub(crate) fn select(&self, is_chosen: impl Fn(u32, &Unit) -> bool) -> Schema {
        let chosen = self.units().filter(|(oid, unit)| is_chosen(*oid, unit));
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
