//! Chooses the schema that the replica may have at each stage of its rows.

use crate::ledger::{Ledger, PROVISIONAL_COMMENT, PROVISIONAL_PREFIX};
use crate::merge::{Merged, SourceSchemas, as_text, common_numeric, stores, with_labels_of};
use crate::object::{ENUM, Id, Kind, Object, Schema};
use crate::outline::Runner;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The first copy keeps the indexes if there are more. Dropping one takes a lock until the commit, and a
/// server has room for about 6,000 by default.
const DEFERRED_INDEXES_MAX: usize = 500;

/// The tables whose rows are replicated. All names in this module's types are quoted.
pub type Published = BTreeMap<String, PublishedTable>;

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct PublishedTable {
    pub columns: BTreeSet<String>,
    /// The columns of the key, at each source.
    pub keys: BTreeSet<BTreeSet<String>>,
}

/// A table whose copy the same transaction will write.
pub struct CopiedTable {
    /// The columns that its rows may have, each with the `typname` of its base type.
    pub versions: Vec<BTreeMap<String, String>>,
    /// The streams whose rows the copy has.
    pub streams: BTreeSet<u32>,
}

pub enum Stage {
    /// The replica has every row that was written under the sources' earlier schemas, and none under a
    /// later one.
    CaughtUp,
    /// Copies are about to be written. `writers` has the streams whose rows each table contains.
    Copies {
        tables: BTreeMap<String, CopiedTable>,
        writers: BTreeMap<String, BTreeSet<u32>>,
        /// The tables whose rows the transaction replaces entirely, now or later.
        replaced: BTreeSet<String>,
        is_first: bool,
        /// Whether indexes are dropped, because it is faster to build them afterward.
        defers_indexes: bool,
        /// Whether the sources' schemas are those at the end of the transaction, and not later ones.
        is_exact: bool,
    },
    /// A transaction needs types or enum labels, which must be committed before it.
    Prerequisites,
    /// A transaction is about to alter tables, which must not affect the partitions and children that the
    /// sources have detached by its end.
    Detach,
    /// Rows become visible although the replica cannot be migrated now. It only loses access.
    Access,
    /// The replica has rejected rows, perhaps from after a migration.
    Rejected,
    /// It still rejects them, and these statements would help.
    Remedy(String),
    /// Nothing else helps, so these columns must accept any value for now.
    AsText { table: String, columns: Vec<String> },
}

#[derive(Default)]
pub(crate) struct Goal {
    pub(crate) schema: Schema,
    /// The tables whose rows may be deleted.
    pub(crate) disposable: BTreeSet<String>,
    /// The tables that may be dropped and created again, because their rows are in partitions.
    pub(crate) replaceable: BTreeSet<String>,
    /// The columns that are dropped and added again, because a copy brings their values.
    pub(crate) misplaced: BTreeSet<Id>,
    /// The objects that no source may have. They go when the replica has caught up.
    pub(crate) provisional: BTreeSet<Id>,
    pub(crate) runner: Runner,
}

impl Goal {
    pub(crate) fn unchanged(replica: &Schema) -> Self {
        Self { schema: replica.clone(), ..Self::default() }
    }

    pub(crate) fn may_replace(&self, table: &str) -> bool {
        self.disposable.contains(table) || self.replaceable.contains(table)
    }
}

pub(crate) struct Situation<'a> {
    pub(crate) sources: &'a SourceSchemas,
    pub(crate) merged: &'a Merged,
    pub(crate) replica: &'a Schema,
    pub(crate) ledger: &'a Ledger,
    pub(crate) published: &'a Published,
    /// The columns that somebody else has dropped at the replica.
    pub(crate) lost: &'a BTreeSet<Id>,
}

impl Situation<'_> {
    pub(crate) fn goal(&self, stage: &Stage) -> Goal {
        let mut goal = Goal::unchanged(self.replica);
        match stage {
            Stage::CaughtUp => self.catch_up(&mut goal),
            Stage::Copies { tables, writers, is_first, defers_indexes, is_exact, .. } => {
                self.add_prerequisites(&mut goal.schema);
                for (name, copy) in tables {
                    let writers = writers.get(name);
                    let fits = self.is_current(name, copy)
                        || *is_exact && self.precedes_definition(name, copy);
                    if fits && writers.is_none_or(|all| all.is_subset(&copy.streams)) {
                        self.redefine(&mut goal.schema, name);
                        goal.disposable.extend(writers.map(|_| name.clone()));
                        goal.misplaced.extend(self.misplaced_columns(name));
                    }
                }
                for (name, copy) in tables {
                    let is_new = !is_first && !writers.contains_key(name);
                    self.withhold_defaults(&mut goal, name, copy, is_new);
                }
                let lineages: BTreeSet<_> =
                    tables.keys().flat_map(|name| self.replica.lineage(name)).collect();
                for table in lineages {
                    // The catalog may be ahead of the copy, whose rows have none of its later types.
                    let is_needed = |id: &Id, wanted: &Object| {
                        tables.get(table).is_none_or(|copy| {
                            copy.versions.is_empty()
                                || copy.versions.iter().any(|types| {
                                    types
                                        .get(&id.name)
                                        .is_some_and(|name| name == wanted.base_type_name())
                                })
                        })
                    };
                    self.widen(&mut goal.schema, table, |id, known, wanted| {
                        is_needed(id, wanted).then(|| as_text(known))
                    });
                }
                let is_deferred = |id: &Id| id.kind == Kind::Index && self.merged.wanted.has(id);
                if *defers_indexes
                    && self.replica.0.keys().filter(|id| is_deferred(id)).count()
                        <= DEFERRED_INDEXES_MAX
                {
                    goal.schema.0.retain(|id, _| !is_deferred(id));
                }
                goal.schema.0.retain(|id, object| {
                    !(tables.contains_key(&id.parent) && self.is_former_key(id, object))
                });
            }
            Stage::Prerequisites => {
                self.add_prerequisites(&mut goal.schema);
                for (id, wanted) in self.merged.wanted.of_kind("", Kind::Type) {
                    if let Some(known) =
                        self.replica.0.get(id).filter(|known| known.definition == ENUM)
                    {
                        goal.schema.put((id, &with_labels_of(known, wanted)));
                    }
                }
            }

            Stage::Detach => goal.schema.0.retain(|id, _| !self.is_detached(id)),
            Stage::Rejected => self.loosen(&mut goal.schema),
            Stage::Access | Stage::Remedy(_) => {}
            Stage::AsText { table, columns } => {
                for table in self.replica.lineage(table) {
                    for (id, column) in self
                        .replica
                        .of_kind(table, Kind::Column)
                        .filter(|(id, _)| columns.contains(&id.name))
                    {
                        goal.schema.put((id, &as_text(column)));
                    }
                }
            }
        }
        goal
    }

    /// Returns the old and new IDs of the tables or columns that every source has renamed. Rows
    /// never depend on this: a rename at a source is either an alteration or causes a copy.
    pub(crate) fn renames(&self, kind: Kind, stage: &Stage) -> Vec<(Id, Id)> {
        let obsolete = self
            .ledger
            .entries
            .iter()
            .filter(|(id, _)| id.kind == kind && self.replica.has(id) && self.is_obsolete(id));
        let by_origin: BTreeMap<_, _> = obsolete
            .flat_map(|(id, entry)| entry.origins.iter().map(move |origin| (origin, id)))
            .collect();
        let former = |new: &Id| {
            let old = self.sources.iter().find_map(|(server, schema)| {
                by_origin.get(&(server, &schema.0.get(new)?.origin))
            })?;
            (old.parent == new.parent && self.may_rename(old, new, stage))
                .then(|| ((*old).clone(), new.clone()))
        };
        self.merged
            .wanted
            .0
            .keys()
            .filter(|id| id.kind == kind && !self.replica.has(id))
            .filter_map(former)
            .collect()
    }

    fn may_rename(&self, old: &Id, new: &Id, stage: &Stage) -> bool {
        // It would also rename the column of a partition that the sources have detached.
        let is_detached = |id: &Id| {
            id.kind == Kind::Parent
                && self.merged.wanted.has_named(&id.parent)
                && self.is_obsolete(id)
                && self.replica.lineage(&id.name).contains(&&*new.parent)
        };
        if self.replica.0.keys().any(is_detached) {
            return false;
        }
        let Stage::Copies { tables, writers, .. } = stage else {
            return matches!(stage, Stage::CaughtUp) && !self.is_published(new);
        };
        if new.kind == Kind::Table {
            let replaces = |copy: &CopiedTable| {
                writers.get(&old.name).is_none_or(|all| all.is_subset(&copy.streams))
            };
            return tables.get(&new.name).is_some_and(replaces);
        }
        tables.iter().any(|(name, copy)| {
            self.replica.lineage(name).contains(&&*new.parent) && self.is_current(name, copy)
        })
    }

    /// Whether the object came from a source, and is no longer wanted.
    pub(crate) fn is_obsolete(&self, id: &Id) -> bool {
        let Merged { wanted, untrusted } = self.merged;
        self.ledger.follows(id, self.sources)
            && !wanted.has(id)
            && !untrusted.has(id)
            && !untrusted.has_named(&id.parent)
    }

    /// Whether this is the link between two tables that the sources have separated, and whose rows they send
    /// separately.
    fn is_detached(&self, id: &Id) -> bool {
        let wanted = &self.merged.wanted;
        id.kind == Kind::Parent
            && self.is_obsolete(id)
            && wanted.has_named(&id.parent)
            && wanted.has_named(&id.name)
            && !self.replica.lineage(&id.name).into_iter().any(|ancestor| {
                self.replica.is_partitioned(ancestor) && self.published.contains_key(ancestor)
            })
    }

    fn is_outdated(&self, id: &Id, object: &Object) -> bool {
        self.is_obsolete(id)
            || self.merged.wanted.0.get(id).is_some_and(|wanted| !wanted.is_like(object))
    }

    fn is_published(&self, id: &Id) -> bool {
        match id.kind {
            Kind::Table => self.published.contains_key(&id.name),
            Kind::Column | Kind::Generated => {
                self.published.get(&id.parent).is_some_and(|table| table.columns.contains(&id.name))
            }
            _ => false,
        }
    }

    /// Whether a copy may have exactly the columns that the sources have now.
    pub(crate) fn is_current(&self, table: &str, copy: &CopiedTable) -> bool {
        let columns = self.merged.wanted.of_kind(table, Kind::Column);
        copy.versions.contains(
            &columns
                .map(|(id, column)| (id.name.clone(), column.base_type_name().to_owned()))
                .collect(),
        )
    }

    /// Whether a table that the replica lacks has only gained or lost columns since its copy. If it were
    /// created from the copy's columns, the later ones could end up in another order than the source's.
    fn precedes_definition(&self, table: &str, copy: &CopiedTable) -> bool {
        let wanted = &self.merged.wanted;
        let is_accepted = |(name, type_name): (&String, &String)| match wanted.0.get(&Id::new(
            table,
            Kind::Column,
            name,
        )) {
            Some(column) => column.base_type_name() == type_name,
            None => !wanted.has(&Id::new(table, Kind::Generated, name)),
        };
        !self.replica.has_named(table)
            && wanted.has(&Id::table(table))
            && !wanted.is_partitioned(table)
            && !copy.versions.is_empty()
            && copy.versions.iter().flatten().all(is_accepted)
    }

    /// Whether a source's rows are found by this index.
    fn is_used_key(&self, id: &Id, object: &Object) -> bool {
        matches!(id.kind, Kind::Key | Kind::UniqueIndex)
            && self
                .published
                .get(&id.parent)
                .is_some_and(|table| table.keys.contains(&object.parts.iter().cloned().collect()))
    }

    /// Whether a source's rows are found by this index, and by none that is wanted.
    fn is_last_key(&self, id: &Id, object: &Object) -> bool {
        let is_key = |id: &Id| matches!(id.kind, Kind::Key | Kind::UniqueIndex);
        // The rows would bring a provisional index back if its successor cannot be created.
        let is_ready =
            |other: &Id| !id.name.contains(PROVISIONAL_PREFIX) || self.replica.has(other);
        self.is_used_key(id, object)
            && !self
                .merged
                .wanted
                .children(&id.parent)
                .any(|(id, other)| is_key(id) && other.parts == object.parts && is_ready(id))
    }

    /// Whether older rows created this index for a key that no source has any more. It may reject
    /// a copy.
    fn is_former_key(&self, id: &Id, index: &Object) -> bool {
        let mut current = self.sources.values().flat_map(|schema| schema.children(&id.parent));
        id.name.contains(PROVISIONAL_PREFIX)
            && !current.any(|(id, other)| {
                matches!(id.kind, Kind::Key | Kind::UniqueIndex) && other.parts == index.parts
            })
    }

    fn catch_up(&self, goal: &mut Goal) {
        goal.schema.0.retain(|id, object| {
            !self.is_obsolete(id) || self.is_published(id) || self.is_last_key(id, object)
        });
        // The sources decide the details of their columns and constraints, as far as their versions have any.
        let names_not_null = self.sources.values().all(|schema| schema.names_not_null());
        goal.schema.0.retain(|id, _| {
            id.subject().is_none_or(|subject| !self.merged.wanted.has(&subject))
                || id.is_about_not_null() && !names_not_null
        });
        // Only a copy may create these, or they would look complete without their values.
        let needs_copy = |id: &Id| {
            !self.replica.has(id)
                && self.is_published(id)
                && (id.kind == Kind::Table || self.lost.contains(id))
        };
        self.merged
            .wanted
            .0
            .iter()
            .filter(|(id, _)| !needs_copy(id))
            .for_each(|object| goal.schema.put(object));

        let tables = self.replica.of_kind("", Kind::Table).filter(|(id, table)| {
            self.is_outdated(id, table)
                && self.merged.wanted.is_partitioned(&id.name)
                && !self.is_published(id)
        });
        goal.replaceable.extend(tables.map(|(id, _)| id.name.clone()));
    }

    /// Returns the columns of a table that must be added again to get the only source's order. That
    /// source has replaced each of them with another of its name, or they were added ahead of a column that
    /// only the copy brings.
    fn misplaced_columns(&self, table: &str) -> Vec<Id> {
        let Some((server, _)) = self.sources.first_key_value().filter(|_| self.sources.len() == 1)
        else {
            return Vec::new();
        };
        let mut columns = self.merged.wanted.columns(table);
        let from_first_missing = columns.iter().skip_while(|(id, _)| self.replica.has(id));
        let early: Vec<Id> = from_first_missing
            .map(|(id, _)| (*id).clone())
            .filter(|id| self.replica.has(id))
            .collect();
        let is_provisional = |id: &Id| {
            let comment = Id::new(table, Kind::Property, &format!("COMMENT on {}", id.name));
            self.replica.0.get(&comment).is_some_and(|found| found.has_part(PROVISIONAL_COMMENT))
        };
        columns.retain(|(id, _)| self.replica.has(id));
        let rank = |id: &Id| self.replica.0.get(id).map(|column| column.rank);
        let in_order =
            columns.windows(2).take_while(|pair| rank(pair[0].0) < rank(pair[1].0)).count();
        let misplaced = columns.get(in_order + 1..).unwrap_or_default();
        let is_replaced = |(id, wanted): &(&Id, &Object)| {
            let known = self.ledger.entries.get(id).and_then(|entry| entry.origins.get(server));
            known.is_some_and(|origin| *origin != wanted.origin)
        };
        // A column that is inherited, either way, is not the table's alone.
        let has_relatives = self
            .replica
            .0
            .keys()
            .any(|id| id.kind == Kind::Parent && (id.parent == table || id.name == table));
        if has_relatives || !misplaced.iter().all(is_replaced) {
            return Vec::new();
        }
        if misplaced.is_empty() && early.iter().all(is_provisional) {
            return early;
        }
        misplaced.iter().map(|(id, _)| (*id).clone()).collect()
    }

    /// Adds the missing objects that tables may need. Readers do not notice them.
    fn add_prerequisites(&self, goal: &mut Schema) {
        let wanted = &self.merged.wanted;
        // A domain cannot get a constraint while a column has it within another type.
        let is_contained = |domain: &str| {
            let array = format!("{domain}[]");
            wanted.0.iter().any(|(id, user)| match id.kind {
                Kind::Column => user.definition == array,
                Kind::Type => id.name != domain && user.definition.contains(domain),
                _ => false,
            })
        };
        for (id, object) in
            wanted.children("").filter(|(id, _)| id.kind.precedes_tables() && !self.replica.has(id))
        {
            goal.put((id, object));
            wanted
                .children(&id.name)
                .filter(|(child, _)| !child.kind.is_constraint() || is_contained(&id.name))
                .for_each(|child| goal.put(child));
        }
        // A newer version of an extension may have more types and functions.
        wanted.0.iter().filter(|(id, _)| id.kind == Kind::Version).for_each(|new| goal.put(new));
    }

    /// Gives a table its wanted definition, and adds its missing ancestors. New constraints wait,
    /// because they may be newer than the rows, except those that a key or a partition needs.
    fn redefine(&self, goal: &mut Schema, table: &str) {
        let wanted = &self.merged.wanted;
        let lineage = wanted.lineage(table);
        let is_primary = |key: &Object| key.definition.starts_with("PRIMARY KEY");
        for name in lineage.iter().filter(|name| **name == table || !self.replica.has_named(name)) {
            for (id, _) in
                self.replica.children(name).filter(|(id, object)| self.is_outdated(id, object))
            {
                goal.0.remove(id);
            }
            let is_needed = |(id, object): &(&Id, &Object)| match id.kind {
                Kind::Key => is_primary(object),
                Kind::Check => lineage.len() > 1,
                // The key would add it under the default name.
                Kind::Restriction => {
                    lineage.len() > 1
                        || wanted.of_kind(name, Kind::Key).any(|(_, key)| {
                            is_primary(key)
                                && key.parts.iter().any(|column| id.name.ends_with(column))
                        })
                }
                kind => !kind.examines_rows() || kind == Kind::Generated,
            };
            let own = wanted.0.get_key_value(&Id::table(name));
            wanted.children(name).filter(is_needed).chain(own).for_each(|object| goal.put(object));
        }
    }

    /// Widens a table's columns to their wanted types. `otherwise` handles an unrelated type.
    fn widen(
        &self,
        goal: &mut Schema,
        table: &str,
        otherwise: impl Fn(&Id, &Object, &Object) -> Option<Object>,
    ) {
        for (id, wanted) in self.merged.wanted.of_kind(table, Kind::Column) {
            let Some(column) = goal.0.get_mut(id).filter(|column| !stores(column, wanted)) else {
                continue;
            };
            if stores(wanted, column) {
                column.clone_from(wanted);
            } else if let Some(common) = common_numeric([&*column, wanted]) {
                *column = common;
            } else if let Some(other) = otherwise(id, column, wanted) {
                *column = other;
            }
        }
    }

    /// Makes the changes after which both older and newer rows are accepted.
    fn loosen(&self, goal: &mut Schema) {
        let wanted = &self.merged.wanted;
        self.add_prerequisites(goal);
        goal.0.retain(|id, object| {
            !(id.kind.examines_rows()
                && wanted.has_named(&id.parent)
                && self.is_outdated(id, object))
                || self.is_used_key(id, object)
        });
        // An identity keeps its column NOT NULL.
        goal.0.retain(|id, _| {
            !(id.is_identity() && wanted.has_named(&id.parent) && self.is_obsolete(id))
        });
        for (id, object) in wanted.children("") {
            match (id.kind, self.replica.0.get(id)) {
                (Kind::Type, Some(known)) if known.definition == ENUM => {
                    goal.put((id, &with_labels_of(known, object)))
                }
                (Kind::Function | Kind::Dictionary | Kind::Configuration, Some(_)) => {
                    goal.put((id, object))
                }
                (Kind::Table, Some(_)) => self.widen(goal, &id.name, |_, _, _| None),
                // A partition whose rows are sent under an ancestor's name.
                (Kind::Table, None)
                    if wanted.lineage(&id.name)[1..].iter().any(|name| {
                        wanted.is_partitioned(name) && self.published.contains_key(*name)
                    }) =>
                {
                    self.redefine(goal, &id.name)
                }
                _ => {}
            }
        }
    }
}
