//! Chooses the schema that the replica may have at each stage of its rows.
//!
//! A source's catalog can be ahead of the rows that the replica is applying, so the merged schema
//! cannot always be installed at once. Suppose that a source has run:
//!
//! ```sql
//! UPDATE orders SET total = 0 WHERE total < 0;
//! ALTER TABLE orders ALTER code TYPE varchar(20), ADD CHECK (total >= 0); -- was varchar(10)
//! ```
//!
//! If the replica rejects a row now ([`Stage::Rejected`]), the goal has the wider column, which
//! accepts both old and new rows. It lacks the check, which the rows from before the `UPDATE` may
//! violate. The check becomes part of the goal at [`Stage::CaughtUp`].
//!
//! Every goal begins as a copy of the replica's schema, which the stage then edits.
//!
//! The *wanted* schema is the merged schema of the sources. A replica's object is *obsolete* if it
//! came from a source and is no longer wanted. `migrate` asks for the goal, and `steps` plans the
//! statements that reach it.

mod column_order;

use crate::ledger::{Ledger, PROVISIONAL_PREFIX};
use crate::merge::{
    Merged, SourceSchemas, as_text, common_numeric, has_defined_collation, stores, with_labels_of,
};
use crate::object::{Id, Kind, Object, Schema};
use crate::outline::Runner;
use crate::partitions::mirrors;
use crate::replaced_columns::{SUSPENDED, Version};
use crate::suspended::suspended;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most indexes that are dropped for the first copy. Dropping one takes a lock until the
/// commit, and a server has room for about 6,000 locks by default.
const DEFERRED_INDEXES_MAX: usize = 500;

/// The tables whose rows are replicated. All names in this module's types are quoted.
pub type Published = BTreeMap<String, ArrivingTable>;

/// The columns and keys with which a table's rows arrive.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ArrivingTable {
    pub columns: BTreeSet<String>,
    /// The columns of the key, at each source.
    pub keys: BTreeSet<BTreeSet<String>>,
    /// The columns that a source's publication leaves out.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unpublished: BTreeSet<String>,
}

/// The columns that the publications leave out, by table.
pub type UnpublishedColumns = BTreeMap<String, BTreeSet<String>>;

/// A table whose copy the same transaction will write.
#[derive(Clone)]
pub struct CopiedTable {
    /// The sets of columns that the copy's rows may have. Each maps a column's name to the
    /// `typname` of its base type.
    pub versions: Vec<BTreeMap<String, String>>,
    /// The streams whose rows the copy has.
    pub streams: BTreeSet<u32>,
}

impl CopiedTable {
    /// Whether some of its rows may have a value of this base type in the column.
    fn may_have_type(&self, column: &str, type_name: &str) -> bool {
        let mut types = self.versions.iter().filter_map(|version| version.get(column));
        self.versions.is_empty() || types.any(|name| name == type_name)
    }
}

/// Returns a table's ordinary columns, in the form of [`CopiedTable::versions`].
fn version_of(schema: &Schema, table: &str) -> BTreeMap<String, String> {
    let columns = schema.of_kind(table, Kind::Column);
    columns.map(|(id, column)| (id.name.clone(), column.base_type_name().to_owned())).collect()
}

/// How the sources' schemas relate to the copies that a transaction writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// They are the schemas at the end of the transaction.
    Exact,
    /// They may be later ones.
    Unknown,
    /// They may be later ones, whose changes normally get transactions of their own.
    Announced,
}

/// How far the replica's rows have come, which decides what a migration may change.
#[derive(Clone)]
pub enum Stage {
    /// The replica has every row that was written under the sources' earlier schemas, and none
    /// under a later one.
    CaughtUp,
    /// Copies are about to be written. `writers` has the streams whose rows each table contains.
    Copies {
        tables: BTreeMap<String, CopiedTable>,
        writers: BTreeMap<String, BTreeSet<u32>>,
        /// The tables whose rows the transaction replaces entirely, now or later.
        replaced: BTreeSet<String>,
        /// Whether these are the replica's initial copies.
        is_first: bool,
        /// Whether indexes are dropped, because it is faster to build them afterward.
        defers_indexes: bool,
        timing: Timing,
    },
    /// The first copies are about to be written, in a later transaction. These tables get rows from
    /// several sources.
    FirstCopy(BTreeSet<String>),
    /// A transaction needs types or enum labels, which must be committed before it.
    Prerequisites,
    /// A transaction is about to alter tables, which must not affect the partitions and children
    /// that the sources have detached by its end.
    Detach,
    /// Rows become visible although the replica cannot be migrated now. It only loses access.
    Access,
    /// The replica has rejected rows, perhaps from after a migration.
    Rejected,
    /// The replica still rejects rows, and these statements would help.
    Remedy(String),
    /// Nothing else helps, so these columns must accept any value for now.
    AsText { table: String, columns: Vec<String> },
}

/// The schema that a migration aims at, and what it may sacrifice to get there.
#[derive(Default)]
pub(crate) struct Goal {
    pub(crate) schema: Schema,
    /// The tables whose rows may be deleted.
    pub(crate) disposable: BTreeSet<String>,
    /// The tables that may be dropped and created again, because their rows are in partitions.
    pub(crate) replaceable: BTreeSet<String>,
    /// The columns that are dropped and added again, because a copy brings their values.
    pub(crate) misplaced: BTreeSet<Id>,
    /// Temporary objects that need not exist at any source. They are dropped once the replica has
    /// caught up.
    pub(crate) provisional: BTreeSet<Id>,
    /// The constraints that are dropped for the first copy.
    pub(crate) deferred: BTreeSet<Id>,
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

/// Everything from which a goal is chosen.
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
    /// Returns the schema that the replica should have at `stage`.
    pub(crate) fn goal(&self, stage: &Stage) -> Goal {
        let mut goal = Goal::unchanged(self.replica);
        match stage {
            Stage::CaughtUp => self.catch_up(&mut goal),
            Stage::Copies { tables, writers, is_first, defers_indexes, timing, .. } => {
                self.add_prerequisites(&mut goal.schema);
                // The sources' definition may be newer than a copy, and is used only if it fits.
                for (name, copy) in tables {
                    let is_current = self.is_current(name, copy);
                    let fits_definition = match timing {
                        Timing::Exact => is_current || self.precedes_definition(name, copy),
                        Timing::Unknown => is_current,
                        Timing::Announced => is_current && !self.differs_only_in_generated(name),
                    };
                    if fits_definition {
                        self.redefine_for_copy(&mut goal, name, copy, writers.get(name));
                    }
                }
                // In either case, the tables must store the copies' rows unchanged.
                for (name, copy) in tables {
                    let is_new = !is_first && !writers.contains_key(name);
                    self.withhold_defaults(&mut goal, name, copy, is_new);
                }
                self.widen_for_copies(&mut goal.schema, tables);
                self.suspend_views(&mut goal.schema, tables);
                if *defers_indexes {
                    self.defer_indexes(&mut goal.schema);
                }
                goal.schema.retain(|id, object| {
                    !(tables.contains_key(&id.parent) && self.is_former_key(id, object))
                });
            }
            Stage::FirstCopy(shared) => self.defer_constraints(&mut goal, shared),
            Stage::Prerequisites => {
                self.add_prerequisites(&mut goal.schema);
                self.add_enum_labels(&mut goal.schema);
            }
            Stage::Detach => goal.schema.retain(|id, _| !self.is_detached(id)),
            Stage::Rejected => self.loosen(&mut goal.schema),
            // These stages run their own statements, and need no planned steps.
            Stage::Access | Stage::Remedy(_) => {}
            Stage::AsText { table, columns } => {
                self.store_as_text(&mut goal.schema, table, columns)
            }
        }

        if matches!(stage, Stage::CaughtUp | Stage::Rejected) {
            self.free_names_of_generated(&mut goal.schema);
        }

        // A mirrored table is attached only together with its parent's other ones.
        for link in mirrors::links(self.replica) {
            goal.schema.0.remove(&link);
        }
        goal
    }

    /// Gives a table its wanted definition, unless it has rows that the copy does not replace.
    fn redefine_for_copy(
        &self,
        goal: &mut Goal,
        table: &str,
        copy: &CopiedTable,
        writers: Option<&BTreeSet<u32>>,
    ) {
        // Without writers, the table has no replicated rows that could be lost.
        if let Some(writers) = writers {
            if !writers.is_subset(&copy.streams) {
                return;
            }
            goal.disposable.insert(table.to_owned());
        }
        self.redefine(&mut goal.schema, table);
        for ancestor in self.replica.ancestors(table) {
            self.replace_generated_columns(&mut goal.schema, ancestor);
        }
        goal.misplaced.extend(self.misplaced_columns(table));
    }

    /// Replaces those generated columns of an ancestor whose names belong to ordinary columns now.
    /// A copy has values for them, and an inherited column changes only with the ancestor's.
    fn replace_generated_columns(&self, goal: &mut Schema, ancestor: &str) {
        for (generated, _) in self.replica.of_kind(ancestor, Kind::Generated) {
            let id = Id::new(ancestor, Kind::Column, &generated.name);
            let Some(column) = self.merged.wanted.get(&id) else { continue };
            if !self.is_obsolete(generated) {
                continue;
            }
            goal.retain(|other, _| {
                let is_same_column = other.kind == Kind::Generated && other.name == id.name;
                !(is_same_column && self.replica.lineage(&other.parent).contains(&ancestor))
            });
            goal.put(&id, column);
        }
    }

    /// Replaces each generated column whose name a source has given to a new ordinary column, which
    /// must not inherit the generated values. After `DROP EXPRESSION` it is the same column, and is
    /// left to a copy.
    fn free_names_of_generated(&self, goal: &mut Schema) {
        for generated in self.replica.ids().filter(|id| id.kind == Kind::Generated) {
            let id = Id::new(&generated.parent, Kind::Column, &generated.name);
            let Some(column) = self.merged.wanted.get(&id) else { continue };
            let Some(entry) = self.ledger.entries.get(generated) else { continue };
            let is_same_column = entry.origins.iter().any(|(server, origin)| {
                let now = self.sources.get(server).and_then(|schema| schema.get(&id));
                now.is_some_and(|column| column.origin == *origin)
            });
            if !is_same_column && self.ledger.follows(generated, self.sources) {
                goal.0.remove(generated);
                goal.put(&id, column);
            }
        }
    }

    /// Makes the columns of the copied tables and of their ancestors accept the copies' values.
    fn widen_for_copies(&self, goal: &mut Schema, copies: &BTreeMap<String, CopiedTable>) {
        let tables: BTreeSet<_> =
            copies.keys().flat_map(|name| self.replica.lineage(name)).collect();
        for table in tables {
            let copy = copies.get(table);
            self.widen(goal, table, |id, known, wanted| {
                // Neither type can store the other's values, so only text accepts both. That is
                // unnecessary if the new type is more recent than all of the copy's rows.
                let needs_both_types =
                    copy.is_none_or(|copy| copy.may_have_type(&id.name, wanted.base_type_name()));
                needs_both_types.then(|| as_text(known))
            });
        }
    }

    /// Suspends the outdated views that may read the wrong column of a copy. The migration that
    /// follows the copy may have to wait, and a source's catalog may be ahead of it.
    fn suspend_views(&self, goal: &mut Schema, copies: &BTreeMap<String, CopiedTable>) {
        if self.sources.len() < 2 {
            return;
        }
        for (id, view) in self.replica.of_kind("", Kind::View) {
            let known = Version { id, object: view, schema: self.replica };
            let mut versions = self
                .sources
                .values()
                .filter_map(|schema| Some(Version { id, object: schema.get(id)?, schema }));
            let mut tables = copies.keys().flat_map(|name| self.replica.lineage(name));
            if self.is_outdated(id, view)
                && tables.any(|table| view.mentions(table))
                && versions.any(|version| known.substitutes_column(version))
                && let Some(suspended) = suspended(id, view, SUSPENDED)
            {
                goal.put(id, &suspended);
            }
        }
    }

    /// Removes the plain indexes that a later migration will create again.
    fn defer_indexes(&self, goal: &mut Schema) {
        let is_deferred = |id: &Id| id.kind == Kind::Index && self.merged.wanted.has(id);
        let count = self.replica.ids().filter(|id| is_deferred(id)).count();
        if count <= DEFERRED_INDEXES_MAX {
            goal.retain(|id, _| !is_deferred(id));
        }
    }

    /// Adds the sources' new labels to the replica's enums, and keeps the old ones.
    fn add_enum_labels(&self, goal: &mut Schema) {
        for (id, wanted) in self.merged.wanted.of_kind("", Kind::Type) {
            if let Some(known) = self.replica.get(id)
                && known.is_enum()
            {
                goal.put(id, &with_labels_of(known, wanted));
            }
        }
    }

    fn store_as_text(&self, goal: &mut Schema, table: &str, columns: &[String]) {
        // An inherited column can change its type only together with its ancestors' columns.
        for table in self.replica.lineage(table) {
            for (id, column) in self.replica.of_kind(table, Kind::Column) {
                if columns.contains(&id.name) {
                    goal.put(id, &as_text(column));
                }
            }
        }
    }

    /// Returns the old and new IDs of the tables or columns that every source has renamed. Rows
    /// never depend on this: a rename at a source is either an alteration or causes a copy.
    pub(crate) fn renames(&self, kind: Kind, stage: &Stage) -> Vec<(Id, Id)> {
        // An object keeps its origin when it is renamed, so that links its two names.
        let mut obsolete_by_origin = BTreeMap::new();
        for (id, entry) in &self.ledger.entries {
            if id.kind == kind && self.replica.has(id) && self.is_obsolete(id) {
                for origin in &entry.origins {
                    obsolete_by_origin.insert(origin, id);
                }
            }
        }

        let mut renames = Vec::new();
        for new in self.merged.wanted.ids() {
            if new.kind != kind || self.replica.has(new) {
                continue;
            }
            let former_id = self.sources.iter().find_map(|(server, schema)| {
                obsolete_by_origin.get(&(server, &schema.get(new)?.origin))
            });
            if let Some(&old) = former_id
                && old.parent == new.parent
                && self.may_rename(old, new, stage)
            {
                renames.push((old.clone(), new.clone()));
            }
        }
        renames
    }

    /// Whether a table or column can be renamed at this stage.
    fn may_rename(&self, old: &Id, new: &Id, stage: &Stage) -> bool {
        // Renaming a column would also rename it in a partition that the sources have detached.
        let is_detached = |id: &Id| {
            id.kind == Kind::Parent
                && self.merged.wanted.has_named(&id.parent)
                && self.is_obsolete(id)
                && self.replica.lineage(&id.name).contains(&&*new.parent)
        };
        if self.replica.ids().any(is_detached) {
            return false;
        }

        let Stage::Copies { tables, writers, .. } = stage else {
            return matches!(stage, Stage::CaughtUp) && !self.is_published(new);
        };

        // A partitioned table is renamed with a copy of one of its partitions. Otherwise that copy
        // would create a second table under the new name.
        if new.kind == Kind::Table && self.replica.is_partitioned(&old.name) {
            let is_ancestor =
                |name: &String| self.merged.wanted.ancestors(name).any(|above| above == new.name);
            if !self.is_published(new) && !writers.contains_key(&old.name) {
                return tables.keys().any(is_ancestor);
            }
        }

        // The rename deletes the table's rows, so the copy must replace all of them.
        if new.kind == Kind::Table {
            let replaces = |copy: &CopiedTable| {
                writers.get(&old.name).is_none_or(|all| all.is_subset(&copy.streams))
            };
            return tables.get(&new.name).is_some_and(replaces);
        }

        // A column is renamed with a current copy of its table or of a descendant.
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

    /// Whether this is the link between two tables that the sources have separated, and whose rows
    /// they send separately.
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

    /// Whether a replica's object is obsolete, or differs from its wanted definition.
    fn is_outdated(&self, id: &Id, object: &Object) -> bool {
        self.is_obsolete(id)
            || self.merged.wanted.get(id).is_some_and(|wanted| !wanted.is_like(object))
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
        copy.versions.contains(&version_of(&self.merged.wanted, table))
    }

    /// Whether a table's generated columns have changed, and nothing that a copy would show. A copy
    /// lacks the generated columns, so it may be older than that change.
    fn differs_only_in_generated(&self, table: &str) -> bool {
        let wanted = &self.merged.wanted;
        let is_present = |(id, new): (&Id, &Object)| {
            self.replica.get(id).is_some_and(|present| present.is_like(new))
        };
        let count = |schema: &Schema| schema.of_kind(table, Kind::Generated).count();
        let has_same_generated = count(wanted) == count(self.replica)
            && wanted.of_kind(table, Kind::Generated).all(is_present);
        !has_same_generated
            && self.replica.has_named(table)
            && version_of(self.replica, table) == version_of(wanted, table)
            && self.misplaced_columns(table).is_empty()
    }

    /// Whether a missing table can get its wanted definition although the copy is older. This holds
    /// if the table has only gained or lost columns since. Creating the table from the copy's
    /// columns instead could put the later columns in another order than the source's.
    fn precedes_definition(&self, table: &str, copy: &CopiedTable) -> bool {
        let wanted = &self.merged.wanted;
        let is_accepted = |(name, type_name): (&String, &String)| {
            let id = Id::new(table, Kind::Column, name);
            match wanted.get(&id) {
                Some(column) => column.base_type_name() == type_name,
                None => !wanted.has(&Id::new(table, Kind::Generated, name)),
            }
        };
        !self.replica.has_named(table)
            && wanted.has(&Id::table(table))
            && !wanted.is_partitioned(table)
            && !copy.versions.is_empty()
            && copy.versions.iter().flatten().all(is_accepted)
    }

    /// Whether this unique index matches a key by which a source identifies its rows.
    pub(crate) fn is_used_key(&self, id: &Id, object: &Object) -> bool {
        matches!(id.kind, Kind::Key | Kind::UniqueIndex)
            && self.published.get(&id.parent).is_some_and(|table| {
                table.keys.contains(&object.key_columns().iter().cloned().collect())
            })
    }

    /// Whether this index is needed to find a source's rows, and no wanted index can take its
    /// place.
    fn is_last_key(&self, id: &Id, object: &Object) -> bool {
        let is_key = |id: &Id| matches!(id.kind, Kind::Key | Kind::UniqueIndex);
        // A provisional index stays until its successor exists. If the successor could not be
        // created, the next rows would only bring the provisional index back.
        let is_ready =
            |other: &Id| !id.name.contains(PROVISIONAL_PREFIX) || self.replica.has(other);
        self.is_used_key(id, object)
            && !self.merged.wanted.children(&id.parent).any(|(id, other)| {
                is_key(id) && other.key_columns() == object.key_columns() && is_ready(id)
            })
    }

    /// Whether this is a provisional index for a key that no source has any more. Such an index was
    /// created for older rows, and may reject a copy.
    fn is_former_key(&self, id: &Id, index: &Object) -> bool {
        let mut current = self.sources.values().flat_map(|schema| schema.children(&id.parent));
        id.name.contains(PROVISIONAL_PREFIX)
            && !current.any(|(key, other)| {
                matches!(key.kind, Kind::Key | Kind::UniqueIndex)
                    && id.kind != Kind::Column
                    && other.key_columns() == index.key_columns()
            })
    }

    /// Aims at the wanted schema, except for what the replicated rows still need or have yet to
    /// fill.
    fn catch_up(&self, goal: &mut Goal) {
        goal.schema.retain(|id, object| {
            !self.is_obsolete(id) || self.is_published(id) || self.is_last_key(id, object)
        });
        // Remove the details of wanted columns and constraints; the sources' details are added
        // below. The details of NOT NULL stay if a source's version is too old to have them.
        let names_not_null = self.sources.values().all(|schema| schema.names_not_null());
        goal.schema.retain(|id, _| {
            id.subject().is_none_or(|subject| !self.merged.wanted.has(&subject))
                || id.is_about_not_null() && !names_not_null
        });

        // Only a copy may create a published table or a lost column. Otherwise readers would see it
        // without its values.
        let needs_copy = |id: &Id| {
            !self.replica.has(id)
                && self.is_published(id)
                && (id.kind == Kind::Table || self.lost.contains(id))
        };
        for (id, object) in self.merged.wanted.iter() {
            if !needs_copy(id) {
                goal.schema.put(id, object);
            }
        }

        // No statement alters a partition key, so such a table has to be created again.
        for (id, table) in self.replica.of_kind("", Kind::Table) {
            if self.is_outdated(id, table)
                && self.merged.wanted.is_partitioned(&id.name)
                && !self.is_published(id)
            {
                goal.replaceable.insert(id.name.clone());
            }
        }
    }

    /// Adds the missing objects that tables may need. Readers do not notice them.
    fn add_prerequisites(&self, goal: &mut Schema) {
        let wanted = &self.merged.wanted;
        // Constraints normally wait for the rows. But PostgreSQL cannot add one to a domain that a
        // column uses within an array or another type, so such a domain gets them at once.
        let is_contained = |domain: &str| {
            let array = format!("{domain}[]");
            wanted.iter().any(|(id, user)| match id.kind {
                Kind::Column => user.definition == array,
                Kind::Type => id.name != domain && user.mentions(domain),
                _ => false,
            })
        };

        for (id, object) in wanted.children("") {
            if !id.kind.precedes_tables() || self.replica.has(id) {
                continue;
            }
            goal.put(id, object);
            for (child_id, child) in wanted.children(&id.name) {
                if !child_id.kind.is_constraint() || is_contained(&id.name) {
                    goal.put(child_id, child);
                }
            }
        }

        // A newer version of an extension may have more types and functions.
        for (id, version) in wanted.iter() {
            if id.kind == Kind::Version {
                goal.put(id, version);
            }
        }
    }

    /// Gives a table its wanted definition, and adds its missing ancestors. New constraints wait,
    /// because they may be newer than the rows, except those that a key or a partition needs.
    fn redefine(&self, goal: &mut Schema, table: &str) {
        let wanted = &self.merged.wanted;
        let lineage = wanted.lineage(table);
        let has_ancestors = lineage.len() > 1;
        for name in lineage {
            if name != table && self.replica.has_named(name) {
                continue;
            }
            for (id, object) in self.replica.children(name) {
                if self.is_outdated(id, object) {
                    goal.0.remove(id);
                }
            }

            for (id, object) in wanted.children(name) {
                let is_needed = match id.kind {
                    Kind::Key => object.is_primary_key(),
                    // A table cannot be attached without its parent's constraints.
                    Kind::Check => has_ancestors,
                    // The primary key would add a missing NOT NULL under the default name.
                    Kind::Restriction => has_ancestors || self.is_implied_by_primary_key(id),
                    Kind::Generated => true,
                    kind => !kind.examines_rows(),
                };
                if is_needed {
                    goal.put(id, object);
                }
            }
            if let Some((id, object)) = wanted.0.get_key_value(&Id::table(name)) {
                goal.put(id, object);
            }
        }
    }

    fn is_implied_by_primary_key(&self, not_null: &Id) -> bool {
        self.merged
            .wanted
            .of_kind(&not_null.parent, Kind::Key)
            .any(|(_, key)| key.is_primary_key() && key.key_columns().contains(&not_null.name))
    }

    /// Widens a table's columns so that they store both their current and their wanted types.
    ///
    /// If the types are unrelated, `otherwise` gets the column's ID and its current and wanted
    /// definitions. It returns a new definition, or `None` to leave the column alone.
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

        // Drop the outdated constraints and indexes, except those by which rows are found.
        goal.retain(|id, object| {
            let may_reject_newer_rows = id.kind.examines_rows()
                && wanted.has_named(&id.parent)
                && self.is_outdated(id, object);
            !may_reject_newer_rows || self.is_used_key(id, object)
        });

        // An identity keeps its column NOT NULL.
        goal.retain(|id, _| {
            !(id.is_identity() && wanted.has_named(&id.parent) && self.is_obsolete(id))
        });

        // Add what newer rows may need: labels, functions, wider columns and new partitions.
        for (id, object) in wanted.children("") {
            match (id.kind, self.replica.get(id)) {
                (Kind::Type, Some(known)) if known.is_enum() => {
                    goal.put(id, &with_labels_of(known, object))
                }
                (Kind::Function | Kind::Dictionary | Kind::Configuration, Some(_)) => {
                    goal.put(id, object)
                }
                (Kind::Table, Some(_)) => {
                    self.widen(goal, &id.name, |_, _, _| None);
                    self.distinguish_strings(goal, &id.name);
                }
                (Kind::Table, None) if self.is_sent_as_ancestor(&id.name) => {
                    self.redefine(goal, &id.name)
                }
                _ => {}
            }
        }
    }

    /// Replaces the outdated collations of a table under which newer keys may be equal.
    fn distinguish_strings(&self, goal: &mut Schema, table: &str) {
        for (id, wanted) in self.merged.wanted.of_kind(table, Kind::Column) {
            if let Some(column) = goal.0.get_mut(id)
                && has_defined_collation(column)
                && stores(wanted, column)
            {
                column.clone_from(wanted);
            }
        }
    }

    /// Whether a table is a partition whose rows are sent under an ancestor's name.
    fn is_sent_as_ancestor(&self, table: &str) -> bool {
        let wanted = &self.merged.wanted;
        wanted
            .ancestors(table)
            .any(|name| wanted.is_partitioned(name) && self.published.contains_key(name))
    }
}
