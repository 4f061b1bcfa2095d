//! Writes the statements that lead from one schema toward another.
//!
//! Steps are ordered by their dependencies. One that still comes too early fails and is tried again
//! in the next pass, and that pass also restores what a `CASCADE` has dropped.

use crate::extensions::Change;
use crate::goal::Goal;
use crate::inheritance::{create_child, inherits_anything, make_local, not_null_name};
use crate::integers::widen_together;
use crate::ledger::PROVISIONAL_PREFIX;
use crate::merge::{is_string, stores};
use crate::object::{ENUM, Id, Kind, Object, Schema, UNNAMED};
use crate::order::by_dependencies;
use crate::outline::Runner;
use crate::partitions::{attach_sql, create_like_parent};
use crate::tokens::{split_name, tokens};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use untorn_pg_client::{literal, quote};

/// The parts of a pass. The replica is described again after each.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Phase {
    /// Renames indexes and constraints, which saves building them again, and adjusts details.
    Rename,
    Drop,
    Create,
    /// Drops what the old definitions of tables needed.
    CleanUp,
}

/// A change to one object.
pub(crate) struct Step {
    pub(crate) id: Id,
    /// Alternatives, beginning with the one that disturbs the least.
    pub(crate) attempts: Vec<String>,
}

/// An index or constraint of a large table, which is created without blocking writes.
#[derive(Clone)]
pub struct Build {
    pub(crate) id: Id,
    pub(crate) object: Object,
    /// Each is a transaction of its own.
    pub(crate) statements: Vec<String>,
    /// Removes what remains after a failure.
    pub(crate) cleanup: String,
}

/// The statements also depend on what an earlier attempt has left.
impl PartialEq for Build {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.object.is_like(&other.object)
    }
}

pub(crate) struct Planner<'a> {
    pub(crate) goal: &'a Goal,
    pub(crate) replica: &'a Schema,
    /// The replica before the first pass. What the server has since added by itself is kept.
    pub(crate) initial: &'a Schema,
    pub(crate) large_tables: &'a BTreeSet<String>,
    /// What another session is building.
    pub(crate) building: &'a [Build],
}

impl Planner<'_> {
    pub(crate) fn steps(&self, phase: Phase) -> Vec<Step> {
        let step = |id: &Id, attempts| Step { id: id.clone(), attempts };
        match phase {
            Phase::Rename => {
                let unmet = self.unmet().into_iter();
                let renames =
                    unmet.filter_map(|(id, object)| Some(step(id, vec![self.rename(id, object)?])));
                let all = self.replica.0.keys().chain(self.goal.schema.0.keys());
                let details: BTreeSet<&Id> = all.filter(|id| id.kind == Kind::Detail).collect();
                renames.chain(details.into_iter().filter_map(|id| self.adjust(id))).collect()
            }
            Phase::Create => {
                let built: BTreeSet<_> = self.builds().into_iter().map(|build| build.id).collect();
                // On a partitioned table, it would not wait for those of the partitions.
                let awaits_builds = |id: &Id| {
                    id.kind.examines_rows()
                        && !built.is_empty()
                        && self.replica.is_partitioned(&id.parent)
                };
                let now = self
                    .unmet()
                    .into_iter()
                    .filter(|(id, _)| !built.contains(id) && !awaits_builds(id));
                by_dependencies(now.collect())
                    .into_iter()
                    .map(|(id, object)| step(id, self.attempts(id, object)))
                    .collect()
            }
            Phase::Drop | Phase::CleanUp => {
                let is_due = |id: &Id| id.kind.precedes_tables() == (phase == Phase::CleanUp);
                let surplus = self.replica.0.iter().filter(|(id, object)| {
                    is_due(id) && !object.removal.is_empty() && self.is_surplus(id)
                });
                let mut steps: Vec<_> =
                    surplus.map(|(id, object)| step(id, vec![drop_sql(id, object)])).collect();
                steps.sort_by_key(|step| Reverse(step.id.kind));
                steps
            }
        }
    }

    pub(crate) fn builds(&self) -> Vec<Build> {
        let is_large =
            |table| self.large_tables.contains(table) && !self.goal.disposable.contains(table);
        let large = self.unmet().into_iter().filter(|(id, _)| is_large(&id.parent));
        large.filter_map(|(id, object)| self.build(id, object)).collect()
    }

    /// Returns the objects that are missing or different, in the order of creation.
    fn unmet(&self) -> Vec<(&Id, &Object)> {
        let goal = &self.goal.schema;
        let has_parent = |id: &Id| goal.has_parent_of(id) && self.replica.has_parent_of(id);
        let unmet = goal.0.iter().filter(|(id, object)| !self.replica.satisfies(id, object));
        let mut unmet: Vec<_> = unmet
            .filter(|(id, _)| {
                id.kind.is_followed()
                    && has_parent(id)
                    && !self.is_inherited(id)
                    && !self.comes_from_parent(id)
            })
            .collect();
        // A partitioned table's index adopts those of its partitions, so they come first.
        unmet.sort_by_cached_key(|(id, object)| {
            // A replaced function is called at once, so what it newly uses comes first.
            if id.kind == Kind::Function && self.replica.has(id) {
                return (Kind::Table, 0, object.rank);
            }
            // A child inherits only the columns that its parents have by then.
            if id.kind == Kind::Table && inherits_anything(goal, &id.name) {
                return (Kind::Column, goal.lineage(&id.name).len() as i64, object.rank);
            }
            let kind = if id.kind == Kind::Generated { Kind::Column } else { id.kind };
            let depth = goal.lineage(&id.parent).len() as i64;
            (kind, if kind >= Kind::Key { -depth } else { depth }, object.rank)
        });
        unmet
    }

    fn is_inherited(&self, id: &Id) -> bool {
        let parent_has = |(parent, _): (&Id, _)| {
            let column = Id::new(&parent.name, id.kind, &id.name);
            self.replica.has(&column) || self.goal.schema.has(&column)
        };
        matches!(id.kind, Kind::Column | Kind::Generated)
            && self.replica.of_kind(&id.parent, Kind::Parent).any(parent_has)
    }

    /// Whether a child gets a constraint with its parent's. A statement of its own would make it local.
    fn comes_from_parent(&self, id: &Id) -> bool {
        let goal = &self.goal.schema;
        let is_due = |(parent, _): (&Id, _)| {
            let inherited = Id::new(&parent.name, id.kind, &id.name);
            goal.has(&inherited) && !self.replica.has(&inherited)
        };
        (id.kind == Kind::Restriction || id.kind == Kind::Check && goal.only_inherits(id))
            && self.replica.of_kind(&id.parent, Kind::Parent).any(is_due)
    }

    /// Returns the statement that creates an object with what cannot be added later, if there is any.
    fn create_exactly(&self, id: &Id) -> Option<String> {
        let goal = &self.goal.schema;
        if id.kind == Kind::Restriction {
            return goal.0.get(&id.naming()).map(|named| named.definition.clone());
        }
        if id.kind == Kind::Type {
            // The next pass would be too late, if a table of this one has an array of the domain.
            let constraints =
                goal.of_kind(&id.name, Kind::Restriction).map(|(_, added)| &*added.definition);
            let statements =
                Vec::from_iter([&*goal.0.get(id)?.definition].into_iter().chain(constraints));
            return (statements.len() > 1).then(|| statements.join("; "));
        }
        if id.kind == Kind::Table { create_child(goal, &id.name, self.replica) } else { None }
    }

    /// Returns the step for a column or a constraint that differs only in this detail.
    fn adjust(&self, detail: &Id) -> Option<Step> {
        let goal = &self.goal.schema;
        let subject = detail.subject().filter(|id| goal.has(id) && self.replica.has(id))?;
        let is_local = match subject.kind {
            Kind::Restriction => goal.has(detail) && !self.replica.has(detail),
            _ => !goal.has(detail),
        };
        // Leaving its last parent makes everything local.
        let stays_child = |parent: &&str| goal.has(&Id::new(&detail.parent, Kind::Parent, parent));
        let statement = if detail.is_about_not_null() && !self.replica.names_not_null() {
            return None;
        } else if *detail == subject.naming() {
            self.rename_not_null(&subject)?
        } else if is_local && self.replica.parents(&detail.parent).iter().any(stays_child) {
            make_local(&subject, self.replica)?
        } else {
            return None;
        };
        Some(Step { id: detail.clone(), attempts: vec![statement] })
    }

    fn rename_not_null(&self, id: &Id) -> Option<String> {
        let old = not_null_name(self.replica, id)?;
        let new = not_null_name(&self.goal.schema, id)?;
        // The server renames an inherited constraint only with its parent's. A refusal would still wait for a lock.
        let mut parents = self.replica.of_kind(&id.parent, Kind::Parent);
        let is_inherited =
            parents.any(|(parent, _)| self.replica.has(&Id::new(&parent.name, id.kind, &id.name)));
        (old != new && !is_inherited)
            .then(|| format!("ALTER TABLE {} RENAME CONSTRAINT {old} TO {new}", id.parent))
    }

    fn is_surplus(&self, id: &Id) -> bool {
        // CASCADE would drop the columns that have the type.
        let is_used = || {
            let mut users =
                self.replica.0.iter().filter(|(user, _)| {
                    matches!(user.kind, Kind::Column | Kind::Type) && *user != id
                });
            users.any(|(_, user)| user.definition.contains(&id.name))
        };
        // A key's index exists before its constraint.
        let is_building = |build: &Build| {
            build.id.parent == id.parent
                && build.id.name == id.name
                && self.goal.schema.has(&build.id)
        };
        !self.goal.schema.has(id)
            && !self.building.iter().any(is_building)
            && (self.initial.has(id) || id.name.contains(PROVISIONAL_PREFIX))
            && self.goal.schema.has_parent_of(id)
            && !self.is_inherited(id)
            && !(id.kind == Kind::Type && is_used())
    }

    /// Returns the qualified name of a table's index.
    fn index_name(&self, id: &Id) -> Option<String> {
        Some(format!("{}.{}", self.replica.0.get(&Id::table(&id.parent))?.namespace(), id.name))
    }

    fn rename(&self, id: &Id, object: &Object) -> Option<String> {
        let find = || {
            self.replica
                .of_kind(&id.parent, id.kind)
                .find(|(old, known)| known.is_like(object) && !self.goal.schema.has(old))
                .map(|(old, _)| old)
        };
        match id.kind {
            Kind::Index | Kind::UniqueIndex => {
                Some(format!("ALTER INDEX {} RENAME TO {}", self.index_name(find()?)?, id.name))
            }
            Kind::Key if find().is_none() => self.adopt_index(id, object),
            Kind::Key | Kind::Check | Kind::ForeignKey => Some(format!(
                "ALTER TABLE {} RENAME CONSTRAINT {} TO {}",
                id.parent,
                find()?.name,
                id.name
            )),
            _ => None,
        }
    }

    /// Returns the statements that turn a unique index into a key, as the source's `USING INDEX` has.
    fn adopt_index(&self, id: &Id, key: &Object) -> Option<String> {
        let (clause, columns) = key.definition.split_once(" (")?;
        let definition = format!("USING \"btree\" ({columns}");
        let mut indexes = self.replica.of_kind(&id.parent, Kind::UniqueIndex);
        let (index, _) = indexes
            .find(|(index, known)| known.definition == definition && self.is_surplus(index))?;
        let is_in_the_way = |(old, known): &(&Id, &Object)| {
            *old == id || known.definition.starts_with("PRIMARY KEY") && self.is_surplus(old)
        };
        let drops = self
            .replica
            .of_kind(&id.parent, Kind::Key)
            .filter(is_in_the_way)
            .map(|(_, known)| format!("{}; ", known.removal));
        let add = format!(
            "ALTER TABLE {} ADD CONSTRAINT {} {clause} USING INDEX {}",
            id.parent, id.name, index.name
        );
        Some(drops.chain([add]).collect())
    }

    /// Returns the statements that create an object, in the form that suits whoever runs them.
    fn create(&self, id: &Id, object: &Object) -> String {
        let Id { parent, name, .. } = id;
        let plain = || create_sql(&self.goal.schema, id, object, self.replica);
        match (id.kind, self.goal.runner) {
            (Kind::Table, _) => create_like_parent(self.goal, name).unwrap_or_else(plain),
            (Kind::Parent, Runner::Untorn) => attach_sql(name, object),
            (Kind::Column, Runner::Administrator) => {
                format!(
                    "ALTER TABLE {parent} ADD COLUMN IF NOT EXISTS {}",
                    column_sql((id, object))
                )
            }
            (Kind::Check, Runner::Administrator) => {
                format!("ALTER TABLE {parent} DROP CONSTRAINT IF EXISTS {name}; {}", plain())
            }
            _ => plain(),
        }
    }

    fn attempts(&self, id: &Id, object: &Object) -> Vec<String> {
        let Id { parent, name, .. } = id;
        let create = self.create(id, object);
        if id.kind == Kind::Owner {
            return change_owner(object);
        }
        let is_disposable = self.goal.disposable.contains(parent);
        let after_delete = |sql: &str| format!("{}; {sql}", self.replica.delete_sql(parent));
        let Some(known) = self.replica.0.get(id) else {
            if id.kind == Kind::Extension && self.replica.role_is(&object.owner, "inherited") {
                return vec![crate::extensions::create_as_owner_sql(object), create];
            }
            let emptied = (is_disposable && id.kind == Kind::Key).then(|| after_delete(&create));
            return self.create_exactly(id).into_iter().chain([create]).chain(emptied).collect();
        };
        let replace = format!("{}; {create}", drop_sql(id, known));
        match id.kind {
            // Moving it has failed already, and is repeated to report why.
            Kind::Extension => vec![replace, Change::Move(object.namespace()).sql(name)],
            Kind::Version => {
                let (extension, version) = object.version();
                vec![Change::Update(version).sql(extension)]
            }
            Kind::Dictionary | Kind::Configuration if known.definition != object.definition => {
                vec![replace]
            }
            Kind::Dictionary | Kind::Configuration => {
                vec![in_place(id, &text_search_change(id, known, object))]
            }
            Kind::Check | Kind::ForeignKey if object.validates(known) => {
                vec![format!("ALTER TABLE {parent} VALIDATE CONSTRAINT {name}"), replace]
            }
            Kind::Table if self.goal.disposable.contains(name) => vec![replace],
            Kind::Table if self.goal.may_replace(name) => {
                let links = self
                    .replica
                    .0
                    .iter()
                    .filter(|(link, _)| link.kind == Kind::Parent && link.name == *name);
                vec![
                    links.map(|(_, link)| format!("{}; ", link.removal)).chain([replace]).collect(),
                ]
            }
            Kind::Table => Vec::new(),
            Kind::Column if is_disposable && !stores(object, known) => {
                retype(id, known, object).iter().map(|sql| after_delete(sql)).collect()
            }
            Kind::Column => {
                let together = widen_together(self.replica, &self.goal.schema, id);
                together.into_iter().chain(retype(id, known, object)).collect()
            }
            // The next pass converts the columns that have the old type.
            Kind::Type => vec![
                add_labels(name, known, object)
                    .unwrap_or_else(|| format!("{}; {create}", set_aside_sql((id, known)))),
            ],
            Kind::Sequence => ["", " RESTART"]
                .map(|more| format!("ALTER SEQUENCE {name} {}{more}", object.definition))
                .into(),
            Kind::Function => vec![in_place(id, &create), replace],
            // Only the removal revokes what another role than the owner has granted.
            Kind::Privileges | Kind::DefaultPrivileges => vec![replace],
            _ => vec![create, replace],
        }
    }

    fn build(&self, id: &Id, object: &Object) -> Option<Build> {
        let Id { parent, name, .. } = id;
        let definition = &object.definition;
        let index = |unique: &str, method: &str| {
            format!("CREATE {unique}INDEX CONCURRENTLY {name} ON {parent} {method}")
        };
        let add = |clause: &str| format!("ALTER TABLE {parent} ADD CONSTRAINT {name} {clause}");
        let validate = format!("ALTER TABLE {parent} VALIDATE CONSTRAINT {name}");
        // An inherited constraint cannot be dropped and added again.
        let is_added = self.replica.0.get(id).is_some_and(|known| object.validates(known));
        let statements = match id.kind {
            Kind::Check | Kind::ForeignKey if is_added => vec![validate],
            Kind::Index => vec![index("", definition)],
            Kind::UniqueIndex => vec![index("UNIQUE ", definition)],
            Kind::Key if definition.starts_with("UNIQUE (") && definition.ends_with(')') => vec![
                index("UNIQUE ", definition.trim_start_matches("UNIQUE ")),
                add(&format!("UNIQUE USING INDEX {name}")),
            ],
            Kind::Check | Kind::ForeignKey if !definition.ends_with("NOT VALID") => {
                vec![add(&format!("{definition} NOT VALID")), validate]
            }
            _ => return None,
        };
        let cleanup = match id.kind {
            Kind::Check | Kind::ForeignKey => object.removal.clone(),
            _ => format!("DROP INDEX CONCURRENTLY {}", self.index_name(id)?),
        };
        // An interrupted build of a key leaves its index.
        let old = self
            .replica
            .0
            .get(id)
            .or_else(|| self.replica.0.get(&Id::new(parent, Kind::UniqueIndex, name)))
            .filter(|_| !is_added);
        let statements = old.map(|old| old.removal.clone()).into_iter().chain(statements).collect();
        Some(Build { id: id.clone(), object: object.clone(), statements, cleanup })
    }
}

/// Returns the statements that create an object of `schema` at the replica.
pub(crate) fn create_sql(schema: &Schema, id: &Id, object: &Object, replica: &Schema) -> String {
    let Id { parent, name, .. } = id;
    let definition = &object.definition;
    match id.kind {
        Kind::Type if definition == ENUM => {
            format!("CREATE TYPE {name} AS ENUM ({})", object.parts.join(", "))
        }
        Kind::Sequence => format!("CREATE SEQUENCE {name} {definition}"),
        Kind::Table => {
            let mut elements: Vec<_> = schema.columns(name).into_iter().map(column_sql).collect();
            let key = schema.0.get(&Id::new(name, Kind::Key, UNNAMED));
            elements.extend(key.map(|key| key.definition.clone()));
            let create = format!("CREATE TABLE {name} ({}) {definition}", elements.join(", "));
            create.trim_end().to_owned()
        }
        Kind::Column | Kind::Generated => {
            format!("ALTER TABLE {parent} ADD {}", column_sql((id, object)))
        }
        Kind::Key if name == UNNAMED => format!("ALTER TABLE {parent} ADD {definition}"),
        Kind::UniqueIndex if name == UNNAMED => {
            format!("CREATE UNIQUE INDEX ON {parent} {definition}")
        }
        Kind::Check | Kind::Key | Kind::ForeignKey => {
            format!("ALTER TABLE {parent} ADD CONSTRAINT {name} {definition}")
        }
        Kind::UniqueIndex => format!("CREATE UNIQUE INDEX {name} ON {parent} {definition}"),
        Kind::Index => format!("CREATE INDEX {name} ON {parent} {definition}"),
        Kind::Dictionary => {
            let options = object.parts.iter().map(|option| format!(", {option}"));
            format!("CREATE {name} ({definition}{})", String::from_iter(options))
        }
        Kind::Configuration => {
            format!(
                "CREATE {name} ({definition}); {}",
                text_search_change(id, &Object::default(), object)
            )
        }
        Kind::Privileges if replica.has_maintain() => {
            format!("{definition}{}", object.maintain.as_deref().unwrap_or_default())
        }
        _ => definition.clone(),
    }
}

/// Only a superuser can give an object to a role that lacks CREATE on its schema, so the new owner may have
/// to get that privilege for a moment.
fn change_owner(Object { definition, owner, .. }: &Object) -> Vec<String> {
    let with_privilege = tokens(definition).find_map(split_name).map(|(schema, _)| {
        format!("GRANT CREATE ON SCHEMA {schema} TO {owner}; {definition}; REVOKE CREATE ON SCHEMA {schema} FROM {owner}")
    });
    [definition.clone()].into_iter().chain(with_privilege).collect()
}

pub(crate) fn column_sql((id, column): (&Id, &Object)) -> String {
    format!("{} {}{}", id.name, column.definition, column.collate_clause())
}

fn drop_sql(id: &Id, known: &Object) -> String {
    if id.kind == Kind::Extension { Change::Drop.sql(&id.name) } else { known.removal.clone() }
}

/// Returns the statements that replace a dictionary's options or a configuration's mappings.
pub(crate) fn text_search_change(
    Id { kind, name, .. }: &Id,
    known: &Object,
    wanted: &Object,
) -> String {
    let old = known.parts.iter().filter_map(|part| tokens(part).next());
    let new = wanted.parts.iter().map(String::as_str);
    if *kind == Kind::Dictionary {
        // An option without a value is removed, so the others end up in the source's order.
        return format!("ALTER {name} ({})", Vec::from_iter(old.chain(new)).join(", "));
    }
    let dropped = old.map(|token| format!("ALTER {name} DROP MAPPING FOR {token}"));
    let added = new.map(|mapping| format!("ALTER {name} ADD MAPPING FOR {mapping}"));
    Vec::from_iter(dropped.chain(added)).join("; ")
}

/// Wraps the statement that changes a function or an object of text search, so that indexes and
/// generated columns agree with it afterward.
fn in_place(id: &Id, statement: &str) -> String {
    let (catalog, name_type) = match id.kind {
        Kind::Dictionary => ("pg_ts_dict", "regdictionary"),
        Kind::Configuration => ("pg_ts_config", "regconfig"),
        _ => ("pg_proc", "regprocedure"),
    };
    let name = id.name.trim_start_matches(|letter| letter != '"');
    let block = format!(
        include_str!("change_in_place.sql"),
        catalog = catalog,
        object = format_args!("{}::pg_catalog.{name_type}", literal(name)),
        statement = literal(statement)
    );
    format!("DO {}", literal(&block))
}

/// Returns the statements that rename a column, or a table that has the definition `known`.
pub(crate) fn rename_sql((old, known): (&Id, &Object), (new, wanted): (&Id, &Object)) -> String {
    if old.kind == Kind::Column {
        return format!("ALTER TABLE {} RENAME {} TO {}", old.parent, old.name, new.name);
    }
    let schema = wanted.namespace();
    let name = wanted.relation_name();
    let moved = (known.namespace() != schema).then(|| {
        format!(
            "CREATE SCHEMA IF NOT EXISTS {schema}; ALTER TABLE {} SET SCHEMA {schema};",
            old.name
        )
    });
    let renamed = (known.relation_name() != name)
        .then(|| format!("ALTER TABLE {schema}.{} RENAME TO {name}", known.relation_name()));
    moved.into_iter().chain(renamed).collect()
}

/// Returns the statement that frees the name of a type or a view, and keeps what depends on it.
pub(crate) fn set_aside_sql((id, known): (&Id, &Object)) -> String {
    let class = if id.kind == Kind::Type { "TYPE" } else { "TABLE" };
    format!("ALTER {class} {} RENAME TO {PROVISIONAL_PREFIX}{}", id.name, known.origin)
}

/// Returns `None` unless the types are enums that differ only by additional labels.
pub(crate) fn add_labels(name: &str, known: &Object, wanted: &Object) -> Option<String> {
    let kept = wanted.parts.iter().filter(|label| known.has_part(label));
    if known.definition != ENUM || wanted.definition != ENUM || !kept.eq(&known.parts) {
        return None;
    }
    let add = |(index, label): (usize, &String)| {
        let before = wanted.parts.get(index + 1).map(|next| format!(" BEFORE {next}"));
        format!("ALTER TYPE {name} ADD VALUE {label}{};", before.unwrap_or_default())
    };
    Some(
        wanted
            .parts
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, label)| !known.has_part(label))
            .map(add)
            .collect(),
    )
}

fn retype(Id { parent, name, .. }: &Id, known: &Object, wanted: &Object) -> Vec<String> {
    let to = &wanted.definition;
    let collation = wanted.collate_clause();
    // untorn's own index hashes the column, which may be impossible for the new type. On an empty table, only the
    // next insert would fail.
    let drop_index = format!(include_str!("drop_row_indexes.sql"), table = literal(parent));
    let mut alter = format!(
        "DO {}; ALTER TABLE {parent} ALTER {name} TYPE {to}{collation}",
        literal(&drop_index)
    );
    let has_exact_cast = if is_string(wanted) { is_string(known) } else { stores(wanted, known) };
    // The server need not rewrite these, or a domain's values for its base type.
    let is_stored_alike = match (known.base_type_name(), wanted.base_type_name()) {
        ("timestamptz", "timestamp")
        | ("text" | "varchar" | "citext", "text" | "varchar" | "citext") => true,
        (before, now) => before == now,
    };
    let without_rewrite = (is_stored_alike && !has_exact_cast).then(|| alter.clone());
    if !has_exact_cast {
        // An explicit cast would cut a value short, where the assignment fails.
        let cast = match wanted.base_type_name().trim_start_matches('_') {
            "bpchar" | "varchar" | "bit" | "varbit" => {
                format!("pg_catalog.{}", quote(wanted.base_type_name()))
            }
            _ => to.clone(),
        };
        // `concat` uses the output function, as the stream does. A cast to text may differ.
        alter += &format!(
            " USING (CASE pg_catalog.num_nulls({name}) WHEN 0 THEN pg_catalog.concat({name}) END)::{cast}"
        );
    }
    let after_dropping = |catalogs: &str, alter: &str| {
        let block = format!(
            include_str!("drop_dependents.sql"),
            table = literal(parent),
            column = literal(name),
            catalogs = catalogs
        );
        format!("DO {}; {alter}", literal(&block))
    };
    // The server refuses to change a column that these use. It adapts the others if it can.
    let blockers = "pg_rewrite,pg_policy,pg_trigger,pg_proc,pg_attrdef";
    let attempts = [
        alter.clone(),
        after_dropping(blockers, &alter),
        after_dropping(&format!("{blockers},pg_constraint,pg_class"), &alter),
    ];
    without_rewrite
        .into_iter()
        .flat_map(|alter| [alter.clone(), after_dropping(blockers, &alter)])
        .chain(attempts)
        .collect()
}
