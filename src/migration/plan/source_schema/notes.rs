//! How the notes of a source's event triggers change its [`Catalog`].

use crate::catalog::{Catalog, Unit};
use crate::describe::Described;
use crate::object::{Aspect, Id, Kind, Object};
use crate::unit_id::{SystemCatalog, UnitId};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_capture::triggers::DEFINITIONS_FORMAT;
use untorn_core::timeline::{Definitions, Note};
use untorn_pg_client::catalog_changes::Summary;

/// The objects in a note, each preceded by the OID of its unit.
pub struct NotedObjects(pub(super) Vec<(u32, Id, Object)>);

#[derive(Deserialize)]
struct Fields {
    format: String,
    objects: Vec<Described>,
}

impl Fields {
    fn into_objects(self) -> Option<Vec<(u32, Id, Object)>> {
        if self.format != DEFINITIONS_FORMAT {
            return None;
        }
        self.objects.into_iter().map(Described::into_object).collect()
    }
}

/// Parses a note. Returns `None` if it has an unknown format, or if an object was dropped while it
/// was described.
pub(super) fn parse(json: &[u8]) -> Option<Note<NotedObjects>> {
    Note::parse(json, |fields: Fields| fields.into_objects().map(NotedObjects))
}

impl Catalog {
    /// Returns the objects of a note, which needs only the fields `format` and `objects`.
    #[must_use]
    pub fn of_note(json: &str) -> Option<Self> {
        let fields: Fields = serde_json::from_str(json).ok()?;
        let mut catalog = Self::default();
        catalog.update(None, fields.into_objects()?);
        Some(catalog)
    }
}

impl Definitions for Catalog {
    type Noted = NotedObjects;
    type Details = Option<Summary>;
    const NOTED_MAX: usize = 100_000;

    fn after(self: &Arc<Self>, notes: &[Note<NotedObjects>]) -> Option<Arc<Self>> {
        Some(self.changed(|original| {
            for Note { units, contents, .. } in notes {
                original.update(Some(units), contents.0.iter().cloned());
            }
        }))
    }

    /// A unit mentions others only by their names.
    fn dependencies(_: &NotedObjects) -> Vec<u32> {
        Vec::new()
    }

    fn affects_all_units(&self, noted: &NotedObjects) -> bool {
        noted.0.iter().any(|object| is_renamed(self.original(), object))
    }

    fn with_units_of(self: &Arc<Self>, other: &Self, units: &BTreeSet<u32>) -> Arc<Self> {
        self.changed(|original| {
            for &oid in units {
                original.take_units_of(other.original(), oid);
            }
        })
    }

    fn is_same(&self, other: &Self) -> bool {
        self.original() == other.original()
    }
}

/// Whether a note renames a top-level object or a column, or changes an enum's labels. The
/// definitions in other units may mention any of these.
fn is_renamed(before: &Catalog, (oid, id, object): &(u32, Id, Object)) -> bool {
    let unit = match id.kind {
        Kind::Column => UnitId::relation(*oid),
        _ if id.parent.is_empty() => UnitId { oid: *oid, catalog: SystemCatalog::of(id) },
        _ => return false,
    };
    let Some(Unit { objects: known, .. }) = before.unit(unit) else { return false };
    let has_other_name = |(old, known): (&Id, &Object)| {
        old.kind == id.kind
            && known.origin == object.origin
            && (old.name != id.name || known.labels() != object.labels())
    };
    known.iter().any(has_other_name)
}

/// Whether the transaction leader may have to copy, alter, add or remove a table because of a
/// change.
pub(super) fn affects_rows(before: &Catalog, after: &Catalog) -> bool {
    let mut changed = before.differing_from(after).chain(after.differing_from(before));
    changed.any(|(id, _)| match (before.unit(id), after.unit(id)) {
        // A value of a type such as `regclass` may name the renamed object.
        (Some(old), Some(new)) if old.name != new.name => true,
        (None, Some(new)) if !is_table(new) => false,
        (old, new) => old.into_iter().flat_map(row_format).ne(new.into_iter().flat_map(row_format)),
    })
}

fn is_table(unit: &Unit) -> bool {
    unit.objects.of_kind("", Kind::Table).next().is_some()
}

/// Returns the objects that decide which rows a unit sends, or what its values look like.
fn row_format(unit: &Unit) -> impl Iterator<Item = (&Id, &Object)> {
    let is_unlogged = unit.objects.ids().any(|id| id.aspect == Aspect::Unlogged);
    // An unlogged table sends no rows. It still counts if it is a partition or a child.
    let is_sent = !is_unlogged || unit.objects.ids().any(|id| id.kind == Kind::Parent);
    unit.objects.iter().filter(move |(id, _)| is_sent && is_part_of_row_format(id))
}

fn is_part_of_row_format(id: &Id) -> bool {
    match id.kind {
        Kind::Type | Kind::Table | Kind::Column | Kind::Generated | Kind::Parent => true,
        // These may identify the row of an update or a deletion.
        Kind::Key | Kind::UniqueIndex => true,
        // NOT NULL counts, but a domain's named constraints do not.
        _ => matches!(id.aspect, Aspect::NotNull | Aspect::ReplicaIdentity | Aspect::Unlogged),
    }
}
