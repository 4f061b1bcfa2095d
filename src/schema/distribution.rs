//! Decides where each table goes if the replica spreads its rows by a distribution column, and what
//! becomes of the table's constraints. It is pure.
//!
//! With the column `tenant`, a table `orders (tenant, id)` is spread, and a table
//! `countries (code)` is stored on every server. `UNIQUE (tenant, id)` still holds, because equal
//! keys are on the same server. `UNIQUE (id)` holds only within each server, and Citus does not
//! allow it at all.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::object::{Id, Kind, Object, Schema};
use crate::selection::Selection;
use crate::tokens::{pieces, tokens};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::quote;

/// Where a table's rows are stored. The variants are ordered from least to most distributed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Place {
    /// Citus does not manage the table.
    Coordinator,
    /// Every server has all rows. Citus calls this a reference table.
    Everywhere,
    /// Each row is on the server that its distribution column selects.
    Spread,
}

/// How far the replica's servers can enforce a constraint.
#[derive(PartialEq, Debug)]
enum Enforcement {
    Complete,
    /// Each server checks only its own rows.
    PerServer,
    /// No server could satisfy it, or Citus rejects it.
    Impossible,
}

/// One source's tables, indexed for deciding their places.
pub(crate) struct Distributed<'a> {
    /// The quoted name of the distribution column.
    column: String,
    is_for_citus: bool,
    /// Each table's objects, by its quoted name.
    tables: BTreeMap<&'a str, &'a Schema>,
    /// The tables that have partitions or children.
    parents: BTreeSet<&'a str>,
}

impl<'a> Distributed<'a> {
    /// Returns `None` without a distribution column.
    pub(crate) fn new(catalog: &'a Catalog, selection: &Selection) -> Option<Self> {
        let column = quote(selection.distribution_column.as_ref()?);
        let mut tables = BTreeMap::new();
        let mut parents = BTreeSet::new();
        for (_, unit) in catalog.units() {
            if unit.kind() == Some(Kind::Table)
                && let Some(name) = &unit.name
            {
                tables.insert(name.as_str(), &unit.objects);
                parents.extend(unit.objects.parents(name));
            }
        }
        Some(Self { column, is_for_citus: selection.is_for_citus, tables, parents })
    }

    fn has_column(&self, table: &str) -> bool {
        self.tables
            .get(table)
            .is_some_and(|objects| objects.has(&Id::new(table, Kind::Column, &self.column)))
    }

    /// Returns where a table belongs, or `None` if the source has no such table.
    pub(crate) fn place(&self, table: &str) -> Option<Place> {
        let objects = self.tables.get(table)?;
        if !self.is_for_citus {
            return Some(if self.has_column(table) { Place::Spread } else { Place::Everywhere });
        }

        // Citus distributes a partition together with its parent.
        if let Some(parent) = objects.parents(table).first() {
            return self.place(parent);
        }
        // untorn needs a unique index to change a row through Citus, and that must include the
        // distribution column. Citus supports no inheritance, and no partitions of a reference
        // table.
        let is_partitioned = objects.is_partitioned(table);
        let key = objects.of_kind(table, Kind::Key).find(|(_, key)| key.is_primary_key());
        Some(match key {
            _ if self.parents.contains(table) && !is_partitioned => Place::Coordinator,
            Some((_, key)) if key.has_part(&self.column) => Place::Spread,
            Some(_) if !is_partitioned => Place::Everywhere,
            _ => Place::Coordinator,
        })
    }

    /// Returns the distribution column's position in each parenthesized list of a definition, or
    /// `None` for a list that lacks it. A foreign key has a list for each of its two tables.
    fn positions(&self, definition: &str) -> Vec<Option<usize>> {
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
                // A name at a greater depth is part of an expression, and does not count.
                (name, 1, Some(place)) if name == self.column => *place = Some(index),
                _ => {}
            }
        }
        places
    }

    fn enforcement(&self, id: &Id, object: &Object) -> Enforcement {
        match id.kind {
            Kind::Key | Kind::UniqueIndex if self.place(&id.parent) == Some(Place::Spread) => {
                let has_column = matches!(self.positions(&object.definition)[..], [Some(_), ..]);
                if has_column { Enforcement::Complete } else { self.enforcement_across_servers() }
            }
            Kind::ForeignKey => self.foreign_key_enforcement(&id.parent, &object.definition),
            _ => Enforcement::Complete,
        }
    }

    fn foreign_key_enforcement(&self, table: &str, definition: &str) -> Enforcement {
        // The first table that the definition names is the one after REFERENCES.
        let referenced = tokens(definition).find_map(|name| self.place(name));
        let Some(places) = self.place(table).zip(referenced) else { return Enforcement::Complete };
        match places {
            // Both rows are on the same server if the key matches their distribution columns.
            (Place::Spread, Place::Spread) => match self.positions(definition)[..] {
                [Some(own), Some(referenced), ..] if own == referenced => Enforcement::Complete,
                _ => self.enforcement_across_servers(),
            },
            (Place::Spread | Place::Everywhere, Place::Everywhere)
            | (Place::Coordinator, Place::Coordinator) => Enforcement::Complete,
            _ => Enforcement::Impossible,
        }
    }

    /// What becomes of a constraint between rows that may be on different servers.
    fn enforcement_across_servers(&self) -> Enforcement {
        if self.is_for_citus { Enforcement::Impossible } else { Enforcement::PerServer }
    }

    /// Returns a sentence about a constraint that is omitted or weakened.
    fn loss(&self, id: &Id, object: &Object) -> Option<String> {
        let column = crate::tokens::unquote(&self.column);
        Some(match (self.enforcement(id, object), id.kind) {
            (Enforcement::Complete, _) => return None,
            (Enforcement::Impossible, Kind::ForeignKey) if self.is_for_citus => {
                format!("{id} is omitted, because the two rows could be on different nodes")
            }
            (Enforcement::Impossible, Kind::ForeignKey) => {
                format!("{id} is omitted, because its table lacks {column}")
            }
            (Enforcement::Impossible, _) => format!("{id} is omitted, because it lacks {column}"),
            (Enforcement::PerServer, Kind::ForeignKey) => format!(
                "{id} can only reference rows on the same server, because it lacks {column}"
            ),
            (Enforcement::PerServer, _) => {
                format!("{id} holds only within each server, because it lacks {column}")
            }
        })
    }
}

/// Removes the constraints that the replica cannot have from a part of a catalog.
pub(crate) fn omit_impossible(schema: &mut Schema, catalog: &Catalog, selection: &Selection) {
    let Some(distributed) = Distributed::new(catalog, selection) else { return };
    let omitted: Vec<_> = schema
        .0
        .extract_if(.., |id, object| distributed.enforcement(id, object) == Enforcement::Impossible)
        .collect();
    // Also remove the comments and settings of the omitted constraints. `Privileges` is the kind
    // after `Property`, so the range has exactly the table's properties.
    for (constraint, _) in omitted {
        let properties = Id::new(&constraint.parent, Kind::Property, "")
            ..Id::new(&constraint.parent, Kind::Privileges, "");
        schema.0.extract_if(properties, |id, _| id.name.ends_with(&constraint.name)).for_each(drop);
    }
}

/// What a distribution column means for the sources' tables.
#[derive(Default)]
pub struct Effects {
    pub distributed: BTreeSet<String>,
    pub everywhere: BTreeSet<String>,
    pub on_coordinator: BTreeSet<String>,
    /// A sentence for each constraint that is omitted or weakened, or that keeps its table from
    /// being spread.
    pub constraints: BTreeSet<String>,
}

/// Summarizes the effects of distributing by `column`, for `untorn init` to show.
#[must_use]
pub fn effects(catalogs: &SourceCatalogs, selection: &Selection, column: &str) -> Effects {
    let mut effects = Effects::default();
    for catalog in catalogs.values() {
        let Some(distributed) = Distributed::new(catalog, selection) else { continue };
        for (id, object) in catalog.objects().filter(|(id, _)| selection.covers(id)) {
            effects.constraints.extend(distributed.loss(id, object));
            if id.kind != Kind::Table {
                continue;
            }
            let Some(place) = distributed.place(&id.name) else {
                continue;
            };
            let list = match place {
                Place::Spread => &mut effects.distributed,
                Place::Everywhere => &mut effects.everywhere,
                Place::Coordinator => &mut effects.on_coordinator,
            };
            list.insert(id.name.clone());
            if place != Place::Spread && distributed.has_column(&id.name) {
                effects.constraints.insert(format!(
                    "{id} is not spread, because Citus needs a primary key with {column}, \
                     and no inheritance"
                ));
            }
        }
    }
    effects
}
