//! Gives each constraint the strongest form that the replica's rows satisfy (rule "weak forms"). It
//! is pure.
//!
//! Every source's rows may satisfy a constraint, and the replica's not: two shards can have the same
//! address, and a check can compare with the current time. The ledger records such a *violation*,
//! and the merged schema then has another form in the constraint's place:
//!
//! | constraint | weak form |
//! |---|---|
//! | unique | an ordinary index |
//! | foreign key | `NOT VALID` |
//! | check | `NOT VALID`, or none if it has rejected arriving rows |
//!
//! The server does not check a deferrable key for untorn's writes, so a violation would go
//! unnoticed. Such a key always has its weak form if several sources write to its table.
//!
//! A [`Probe`] finds out when the full form is worth another try.

mod first_copy;
mod probe;

pub use first_copy::may_reject_first_copy;
pub use probe::{Probe, Probed};

use crate::ledger::Ledger;
use crate::merge::SourceSchemas;
use crate::object::{Aspect, Id, Kind, Object, Schema};
use crate::scope::SchemaInputs;
use crate::tokens::{are_equivalent, unquote};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_pg_client::{Failure, quote};

/// The beginning of the name of an index that takes the place of a unique constraint.
const INDEX_PREFIX: &str = "untorn_plain_";

/// The most constraints that one transaction drops for the first copy, or adds again after it. Each
/// takes locks until the commit, and a server has room for about 6,000 by default.
const DEFERRED_MAX: usize = 500;

/// Records that the replica's rows violate a constraint.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Violation {
    /// The violation says nothing about a later definition.
    definition: String,
    pub(crate) message: String,
}

impl Violation {
    /// Returns `None` unless creating a constraint has failed because of the rows that it rejects.
    pub(crate) fn of(id: &Id, wanted: &Object, failure: &Failure) -> Option<Self> {
        let is_violation = match SqlState::from_code(&failure.code) {
            // Rows are found by their primary key, so it has no weak form.
            SqlState::UNIQUE_VIOLATION | SqlState::EXCLUSION_VIOLATION => {
                is_unique(id) && !wanted.is_primary_key()
            }
            SqlState::CHECK_VIOLATION => id.kind == Kind::Check,
            SqlState::FOREIGN_KEY_VIOLATION => id.kind == Kind::ForeignKey,
            _ => false,
        };
        is_violation.then(|| Self {
            definition: wanted.definition.clone(),
            message: failure.message.clone(),
        })
    }

    pub(crate) fn concerns(&self, constraint: &Object) -> bool {
        are_equivalent(&self.definition, &constraint.definition)
    }
}

fn is_unique(id: &Id) -> bool {
    matches!(id.kind, Kind::Key | Kind::UniqueIndex)
}

pub(crate) fn is_plain_index(id: &Id) -> bool {
    id.kind == Kind::Index && id.name.trim_start_matches('"').starts_with(INDEX_PREFIX)
}

/// Returns the ID of the index that takes the place of a unique constraint.
pub(crate) fn plain_index_id(constraint: &Id) -> Id {
    let name = unquote(&constraint.name);
    // This is FNV-1a. It keeps names apart whose beginnings are equal.
    let hash = name
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let start = &name[..name.floor_char_boundary(40)];
    Id::new(&constraint.parent, Kind::Index, &quote(&format!("{INDEX_PREFIX}{start}_{hash:08x}")))
}

/// Returns the definition of an ordinary index with the columns of a unique constraint. An exclusion
/// constraint and a temporal key have none.
fn plain_index(id: &Id, constraint: &Object) -> Option<String> {
    if id.kind == Kind::UniqueIndex {
        return Some(constraint.definition.clone());
    }
    let key = constraint.key()?;
    (!key.is_exclusion).then(|| key.plain_index_definition())
}

fn has_several_sources(schemas: &SourceSchemas, table: &str) -> bool {
    let table = Id::table(table);
    schemas.values().filter(|schema| schema.has(&table)).nth(1).is_some()
}

/// Whether the replica must lack a constraint until its promotion, whatever its rows are.
pub(crate) fn is_left_to_promotion(
    id: &Id,
    wanted: &Object,
    schemas: &SourceSchemas,
    inputs: &SchemaInputs,
) -> bool {
    wanted.is_deferrable_key()
        && !inputs.keeps_constraints
        && has_several_sources(schemas, &id.parent)
}

/// The inputs from which the constraints' forms are chosen.
pub(crate) struct Forms<'a> {
    pub(crate) schemas: &'a SourceSchemas,
    pub(crate) inputs: &'a SchemaInputs,
    pub(crate) replica: &'a Schema,
    pub(crate) ledger: &'a mut Ledger,
}

impl Forms<'_> {
    /// Forgets the violations that no longer apply, and those that are to be tried again.
    pub(crate) fn forget_outdated(&mut self, wanted: &Schema) {
        let retried: BTreeSet<&Id> = self.inputs.retried.iter().map(Probe::id).collect();
        for (id, entry) in &mut self.ledger.entries {
            entry.rejects_rows &= wanted.has(id);
            let Some(violation) = &entry.violation else { continue };
            let applies = wanted.get(id).is_some_and(|object| {
                violation.concerns(object) && !self.replica.satisfies(id, object)
            });
            if !applies || retried.contains(id) {
                entry.violation = None;
            }
        }
    }

    /// Puts the weak forms into the merged schema.
    pub(crate) fn weaken(&mut self, wanted: &mut Schema) {
        let mut weak = Vec::new();
        let mut kept_indexes = Vec::new();
        for (id, object) in wanted.iter().filter(|(id, _)| id.kind.is_constraint()) {
            let violation = self.ledger.violation(id, object);
            let is_violated = violation.is_some() && !self.replica.satisfies(id, object);
            if is_violated || is_left_to_promotion(id, object, self.schemas, self.inputs) {
                weak.push((id.clone(), object.clone()));
            } else if is_unique(id) && !self.replica.satisfies(id, object) {
                // Lookups need the ordinary index until the constraint has been built.
                kept_indexes.extend(self.replica.0.get_key_value(&plain_index_id(id)));
            }
        }
        for (id, index) in kept_indexes {
            wanted.put(id, index);
        }

        for (id, object) in &weak {
            let rejects_rows = self.ledger.entries.get(id).is_some_and(|entry| entry.rejects_rows);
            if is_unique(id) {
                self.replace_by_index(wanted, id, object);
            } else if rejects_rows {
                remove_with_ancestors(wanted, id, object);
            } else {
                wanted.put(id, &object.not_valid());
            }
        }

        // The comments and settings of an absent constraint could only fail.
        for (id, _) in weak.iter().filter(|(id, _)| !wanted.has(id)).collect::<Vec<_>>() {
            let details = wanted.of_kind(&id.parent, Kind::Property).filter(|(detail, object)| {
                detail.is_about(id)
                    || detail.aspect == Aspect::Cluster && object.uses_index(&id.name)
            });
            for detail in Vec::from_iter(details.map(|(detail, _)| detail.clone())) {
                wanted.0.remove(&detail);
            }
        }
    }

    fn replace_by_index(&mut self, wanted: &mut Schema, id: &Id, constraint: &Object) {
        remove_with_ancestors(wanted, id, constraint);
        // Each partition has a constraint of its own, and most of them may keep it.
        if let Some(definition) = plain_index(id, constraint)
            && !wanted.is_partitioned(&id.parent)
        {
            let index = plain_index_id(id);
            let owner = constraint.owner.clone();
            wanted.put(&index, &Object { definition, owner, ..Object::default() });
            self.ledger.add(&index);
        }
    }

    /// Leaves all but some of the constraints that were dropped for the first copy to the next
    /// migration.
    pub(crate) fn limit_deferred(&mut self, wanted: &mut Schema) {
        let deferred = self.ledger.entries.iter_mut().filter(|(_, entry)| entry.is_deferred);
        for (count, (id, entry)) in deferred.enumerate() {
            if count < DEFERRED_MAX || self.replica.has(id) {
                entry.is_deferred = false;
            } else {
                wanted.0.remove(id);
            }
        }
    }
}

/// Whether the server would give `child` to its table together with its ancestor's `parent`.
fn is_inherited_from(parent: (&Id, &Object), child: (&Id, &Object)) -> bool {
    parent.0.kind == child.0.kind && parent.1.is_like(child.1)
}

/// Removes a constraint, and those of the table's ancestors that would bring it back.
fn remove_with_ancestors(schema: &mut Schema, id: &Id, constraint: &Object) {
    let mut removed = vec![id.clone()];
    for ancestor in schema.ancestors(&id.parent) {
        if id.kind == Kind::Check || schema.is_partitioned(ancestor) {
            let inherited = schema.of_kind(ancestor, id.kind);
            let inherited = inherited.filter(|other| is_inherited_from(*other, (id, constraint)));
            removed.extend(inherited.map(|(other, _)| other.clone()));
        }
    }
    for id in removed {
        schema.0.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Facts, Key};

    #[test]
    fn an_index_has_the_columns_of_its_constraint() {
        let index_for = |key: Key| {
            let constraint = Object { facts: Facts::Key(key), ..Object::default() };
            plain_index(&Id::new("t", Kind::Key, "k"), &constraint)
        };
        let key = Key {
            indexed: vec![r#""a""#.into(), r#""b""#.into()],
            included: vec![r#""c""#.into()],
            is_deferrable: true,
            are_nulls_equal: true,
            ..Key::default()
        };
        assert_eq!(index_for(key.clone()).as_deref(), Some(r#"USING "btree" ("a", "b")"#));
        assert_eq!(index_for(Key { is_exclusion: true, ..key }), None);

        let partial = r#"USING "btree" ("lower"("a")) WHERE "b""#;
        let index = Object { definition: partial.into(), ..Object::default() };
        let id = Id::new("t", Kind::UniqueIndex, "k");
        assert_eq!(plain_index(&id, &index).as_deref(), Some(partial));
    }

    #[test]
    fn long_names_get_different_indexes() {
        let [first, second] = ["a", "b"]
            .map(|end| plain_index_id(&Id::new("t", Kind::Key, &quote(&("é".repeat(31) + end)))));
        assert_ne!(first, second);
        assert!(is_plain_index(&first) && unquote(&first.name).len() <= 63);
    }
}
