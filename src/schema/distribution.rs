//! What becomes of constraints when the tables that have one column are spread over several servers. It is pure.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::object::{Id, Kind, Object, Schema};
use crate::selection::Selection;
use crate::tokens::{pieces, tokens};
use std::collections::BTreeSet;
use untorn_pg_client::quote;

#[derive(PartialEq, Debug)]
enum Enforcement {
    Complete,
    /// Each server checks only its own rows.
    PerServer,
    /// Every server has the referencing row, but only one has the referenced row.
    Impossible,
}

struct Distributed<'a> {
    /// Quoted, like the tables.
    column: String,
    tables: BTreeSet<&'a str>,
}

impl<'a> Distributed<'a> {
    fn new(catalog: &'a Catalog, column: &str) -> Self {
        let column = quote(column);
        let mut tables = BTreeSet::new();
        for (_, unit) in catalog.units() {
            if let (Some(Kind::Table), Some(name)) = (unit.kind(), &unit.name)
                && unit.objects.has(&Id::new(name, Kind::Column, &column))
            {
                tables.insert(name.as_str());
            }
        }
        Self { column, tables }
    }

    /// Returns the column's place in each parenthesized list of a definition.
    fn places(&self, definition: &str) -> Vec<Option<usize>> {
        let mut places = Vec::new();
        let mut depth = 0;
        let mut index = 0;
        for piece in pieces(definition) {
            match (piece, depth, places.last_mut()) {
                ("(", 0, _) => {
                    places.push(None);
                    index = 0;
                    depth = 1;
                }
                ("(", ..) => depth += 1,
                (")", ..) => depth -= 1,
                (",", 1, _) => index += 1,
                (name, 1, Some(place)) if name == self.column => *place = Some(index),
                _ => {}
            }
        }
        places
    }

    fn enforcement(&self, id: &Id, object: &Object) -> Enforcement {
        let is_distributed = self.tables.contains(&*id.parent);
        let definition = &*object.definition;
        match id.kind {
            Kind::Key | Kind::UniqueIndex if is_distributed => match self.places(definition)[..] {
                [Some(_), ..] => Enforcement::Complete,
                _ => Enforcement::PerServer,
            },
            Kind::ForeignKey if tokens(definition).any(|name| self.tables.contains(name)) => {
                match self.places(definition)[..] {
                    _ if !is_distributed => Enforcement::Impossible,
                    [Some(own), Some(referenced), ..] if own == referenced => Enforcement::Complete,
                    _ => Enforcement::PerServer,
                }
            }
            _ => Enforcement::Complete,
        }
    }
}

/// Removes the foreign keys that no server could satisfy from a part of a catalog.
pub(crate) fn omit_impossible(schema: &mut Schema, catalog: &Catalog, column: &str) {
    if schema.0.keys().any(|id| id.kind == Kind::ForeignKey) {
        let distributed = Distributed::new(catalog, column);
        schema
            .0
            .retain(|id, object| distributed.enforcement(id, object) != Enforcement::Impossible);
    }
}

/// What a distribution column means for the sources' tables.
#[derive(Default)]
pub struct Effects {
    pub distributed: BTreeSet<String>,
    pub everywhere: BTreeSet<String>,
    /// A sentence for each constraint that is omitted or weakened.
    pub constraints: BTreeSet<String>,
}

#[must_use]
pub fn effects(catalogs: &SourceCatalogs, selection: &Selection, column: &str) -> Effects {
    let mut effects = Effects::default();
    for catalog in catalogs.values() {
        let distributed = Distributed::new(catalog, column);
        for (id, object) in catalog.objects().filter(|(id, _)| selection.covers(id)) {
            let (list, text) = match (id.kind, distributed.enforcement(id, object)) {
                (Kind::Table, _) if distributed.tables.contains(&*id.name) => {
                    (&mut effects.distributed, id.name.clone())
                }
                (Kind::Table, _) => (&mut effects.everywhere, id.name.clone()),
                (_, Enforcement::Complete) => continue,
                (_, Enforcement::Impossible) => (
                    &mut effects.constraints,
                    format!("{id} is omitted, because its table lacks {column}"),
                ),
                (Kind::ForeignKey, _) => (
                    &mut effects.constraints,
                    format!(
                        "{id} can only reference rows on the same server, because it lacks {column}"
                    ),
                ),
                _ => (
                    &mut effects.constraints,
                    format!("{id} holds only within each server, because it lacks {column}"),
                ),
            };
            list.insert(text);
        }
    }
    effects
}
