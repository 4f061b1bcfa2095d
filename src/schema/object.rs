//! A schema as a set of objects, each of which is created and dropped separately. All names are
//! quoted, and qualified where SQL allows it.
//!
//! For example, `CREATE TABLE s.t (id int PRIMARY KEY)` gives these objects, among others:
//!
//! | parent    | kind          | name               | definition                   |
//! |-----------|---------------|--------------------|------------------------------|
//! |           | `Table`       | `"s"."t"`          |                              |
//! | `"s"."t"` | `Column`      | `"id"`             | `integer`                    |
//! | `"s"."t"` | `Restriction` | `NOT NULL of "id"` | `ALTER TABLE … SET NOT NULL` |
//! | `"s"."t"` | `Key`         | `"t_pkey"`         | `PRIMARY KEY ("id")`         |
//!
//! Where this crate compares two versions of an object, `known` is the replica's, and `wanted` is
//! the one that it should get.

use crate::tokens::{are_equivalent, tokens};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The kinds of objects, in the order in which they are created. The kind also decides what an
/// object's `parts` mean.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// A role, which is not followed as an object. Its parts say how the session's role is related
    /// to it.
    Role,
    Schema,
    /// The part is its schema.
    Extension,
    /// An extension's version. The parts are the extension's name and its version.
    Version,
    /// The parts are the labels of an enum.
    Type,
    Sequence,
    /// A text search dictionary. The definition names its template, and the parts are its options.
    Dictionary,
    /// A text search configuration. The definition names its parser, and the parts are its
    /// mappings.
    Configuration,
    /// A function, a procedure or an aggregate.
    Function,
    Operator,
    Cast,
    /// The definition is its partition key. The parts are its schema and its unqualified name.
    Table,
    /// The definition is its type. The parts are its COLLATE clause, its type's `typname`, and that
    /// of its base type.
    Column,
    #[serde(rename = "generated column")]
    Generated,
    /// NOT NULL, or a domain's constraint.
    Restriction,
    /// A default or an identity.
    Default,
    Check,
    /// A constraint with an index. The parts are its columns, if they can identify a row.
    Key,
    /// A unique index without a constraint. It has the same parts as a key.
    #[serde(rename = "unique index")]
    UniqueIndex,
    Index,
    /// The link from a partition or a child to the table that the ID names. In an outline, the part
    /// is the partition's bound.
    Parent,
    #[serde(rename = "foreign key")]
    ForeignKey,
    View,
    #[serde(rename = "materialized view")]
    MaterializedView,
    Trigger,
    Rule,
    /// It has a part if it is restrictive.
    Policy,
    Owner,
    /// A setting or a comment.
    Property,
    /// One role's privileges on an object or on the sequence of a table's identity column.
    Privileges,
    /// One privilege that a role's future objects get, or lack.
    #[serde(rename = "default privileges")]
    DefaultPrivileges,
    /// An object or detail that is only compared. It has a part if a difference is harmless.
    Other,
    /// A property that has no statement of its own, or must not follow. Examples are that a column
    /// is inherited, that a trigger also fires for untorn, or that an extension has a table. A
    /// difference is harmless. For the name of a NOT NULL constraint, the part is that name.
    Detail,
}

impl Kind {
    /// Whether a migration creates and drops objects of this kind.
    pub(crate) fn is_followed(self) -> bool {
        !matches!(self, Self::Role | Self::Other | Self::Detail)
    }

    /// Whether rows can violate it.
    pub(crate) fn is_constraint(self) -> bool {
        matches!(
            self,
            Self::Restriction | Self::Check | Self::Key | Self::UniqueIndex | Self::ForeignKey
        )
    }

    /// Whether writing a row can fail because of it.
    pub(crate) fn examines_rows(self) -> bool {
        self.is_constraint() || matches!(self, Self::Index | Self::Generated)
    }

    /// Whether a table's definition can need it.
    pub(crate) fn precedes_tables(self) -> bool {
        self < Self::Table
    }

    /// Whether a database may have thousands of them.
    pub(crate) fn is_numerous(self) -> bool {
        use Kind::{Function, MaterializedView, Sequence, Table, Type, View};
        matches!(self, Table | View | MaterializedView | Sequence | Type | Function)
    }

    /// Whether dropping an object of this kind loses replicated data.
    pub(crate) fn stores_values(self) -> bool {
        matches!(self, Self::Table | Self::Column)
    }
}

/// The kinds to which other objects can belong, besides extensions.
const PARENT_KINDS: [Kind; 10] = [
    Kind::Table,
    Kind::View,
    Kind::MaterializedView,
    Kind::Function,
    Kind::Sequence,
    Kind::Type,
    Kind::Schema,
    Kind::Dictionary,
    Kind::Configuration,
    Kind::Operator,
];

/// An extension often has the name of its schema, so as a parent it is named with this prefix.
const EXTENSION_PREFIX: &str = "EXTENSION ";

/// Identifies an object by its name, which unlike its OID is the same on every server.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Id {
    /// The name of the object that this one belongs to, or empty.
    pub(crate) parent: String,
    pub(crate) kind: Kind,
    pub(crate) name: String,
}

impl Id {
    pub(crate) fn new(parent: &str, kind: Kind, name: &str) -> Self {
        Self { parent: parent.to_owned(), kind, name: name.to_owned() }
    }

    /// The name of the parent, or of the object if it has none.
    pub(crate) fn top_name(&self) -> &str {
        if self.parent.is_empty() { &self.name } else { &self.parent }
    }

    /// Returns the `parent` of the objects that belong to this one, if any can.
    pub(crate) fn name_as_parent(&self) -> Option<String> {
        if self.kind == Kind::Extension {
            return Some(format!("{EXTENSION_PREFIX}{}", self.name));
        }
        PARENT_KINDS.contains(&self.kind).then(|| self.name.clone())
    }

    pub(crate) fn table(name: &str) -> Self {
        Self::new("", Kind::Table, name)
    }

    /// The role that has these privileges, or `PUBLIC`.
    pub(crate) fn grantee(&self) -> &str {
        tokens(self.name.trim_start_matches("for ")).next().unwrap_or_default()
    }

    pub(crate) fn not_null(table: &str, column: &str) -> Self {
        Self::new(table, Kind::Restriction, &format!("NOT NULL of {column}"))
    }

    /// For NOT NULL: the ID of the detail that exists if the constraint is both inherited and
    /// local.
    pub(crate) fn local_copy(&self) -> Self {
        Self::new(&self.parent, Kind::Detail, &format!("the local copy of {}", self.name))
    }

    /// For NOT NULL: the detail that exists unless the constraint has the default name.
    pub(crate) fn naming(&self) -> Self {
        Self::new(&self.parent, Kind::Detail, &format!("the name of {}", self.name))
    }

    /// For a detail that the planner acts on: the column or constraint that it is about.
    pub(crate) fn subject(&self) -> Option<Self> {
        let prefixes = [
            ("the inheritance of column ", Kind::Column),
            ("the inheritance of check ", Kind::Check),
            ("the name of ", Kind::Restriction),
            ("the local copy of ", Kind::Restriction),
        ];
        if self.kind != Kind::Detail {
            return None;
        }

        for (prefix, kind) in prefixes {
            if let Some(name) = self.name.strip_prefix(prefix) {
                return Some(Self::new(&self.parent, kind, name));
            }
        }
        None
    }

    /// Whether it is a detail that a server has only if [`Schema::names_not_null`].
    pub(crate) fn is_about_not_null(&self) -> bool {
        self.subject().is_some_and(|subject| subject.kind == Kind::Restriction)
    }

    /// For an event trigger: its quoted name.
    pub(crate) fn event_trigger(&self) -> Option<&str> {
        if self.kind == Kind::Other { self.name.strip_prefix("event trigger ") } else { None }
    }

    /// Whether it is a collation. Those are followed like types, but have a catalog of their own.
    pub(crate) fn is_collation(&self) -> bool {
        self.kind == Kind::Type && self.name.starts_with("collation ")
    }

    pub(crate) fn is_identity(&self) -> bool {
        self.kind == Kind::Default && self.name.starts_with("IDENTITY")
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print the kind, unless the name already includes it, as `NOT NULL of "id"` does.
        if !matches!(
            self.kind,
            Kind::Version
                | Kind::Dictionary
                | Kind::Configuration
                | Kind::Operator
                | Kind::Cast
                | Kind::Restriction
                | Kind::Default
                | Kind::Owner
                | Kind::Property
                | Kind::Other
                | Kind::Detail
        ) {
            self.kind.serialize(&mut *f)?;
            f.write_str(" ")?;
        }
        f.write_str(&self.name)?;
        if self.parent.is_empty() { Ok(()) } else { write!(f, " of {}", self.parent) }
    }
}

/// The name of an outline's key or index, if the server is to choose one.
pub(crate) const UNNAMED: &str = "";
/// The definition of every enum.
pub(crate) const ENUM: &str = "ENUM";
/// The definition of an index or a key whose concurrent build has failed or is not finished, or
/// that lacks the index of a partition.
pub(crate) const INVALID: &str = "INVALID";
/// The definition of a replica's object that cannot be read while a materialized view is refreshed.
/// It compares as equal to every definition, so a migration leaves the object alone.
pub(crate) const LOCKED: &str = "LOCKED";

/// One server's description of an object, from a row of `describe/objects.sql`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Object {
    /// The statement that creates the object, or the clause from which `ddl` builds the statement.
    pub(crate) definition: String,
    /// The statement that drops it.
    pub(crate) removal: String,
    /// See [`Kind`].
    pub(crate) parts: Vec<String>,
    /// For privileges: the statements that grant MAINTAIN, which may be empty. `None` if the
    /// server's version lacks that privilege.
    pub(crate) maintain: Option<String>,
    /// The owner of the object or of its parent.
    pub(crate) owner: String,
    /// Identifies the object on its own server, even after a rename. For a table, this is its OID.
    /// Objects of different system catalogs may have the same origin.
    pub(crate) origin: String,
    /// Orders the objects of one kind. For a column, this is its attribute number.
    pub(crate) rank: i64,
}

impl Object {
    /// Whether the two define the same thing, regardless of their owners, origins and ranks.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        if self.parts != other.parts {
            return false;
        }
        // MAINTAIN can be compared only if both servers have that privilege.
        if let Some(own) = &self.maintain
            && let Some(others) = &other.maintain
            && own != others
        {
            return false;
        }
        are_equivalent(&self.definition, &other.definition)
            || self.definition == LOCKED
            || other.definition == LOCKED
    }

    pub(crate) fn is_primary_key(&self) -> bool {
        self.definition.starts_with("PRIMARY KEY")
    }

    /// Whether a constraint is the same as `other`, except that only this one is validated.
    pub(crate) fn validates(&self, other: &Self) -> bool {
        let validated = other.definition.strip_suffix(" NOT VALID");
        validated.is_some_and(|validated| are_equivalent(&self.definition, validated))
    }

    /// For an owner: the statement that gives the object to this role instead.
    pub(crate) fn give_to_sql(&self, role: &str) -> String {
        // The removal of an owner is `ALTER … OWNER TO CURRENT_USER`.
        format!("{}{role}", self.removal.trim_end_matches("CURRENT_USER"))
    }

    pub(crate) fn is_restrictive(&self) -> bool {
        self.has_part("restrictive")
    }

    /// The schema of a table or an extension.
    pub(crate) fn namespace(&self) -> &str {
        self.part(0)
    }

    /// A table's unqualified name.
    pub(crate) fn relation_name(&self) -> &str {
        self.part(1)
    }

    /// A column's COLLATE clause, or an empty string.
    pub(crate) fn collate_clause(&self) -> &str {
        self.part(0)
    }

    /// The `typname` of a column's type.
    pub(crate) fn type_name(&self) -> &str {
        self.part(1)
    }

    /// The `typname` of a column's type, with domains resolved to their base types.
    pub(crate) fn base_type_name(&self) -> &str {
        self.part(2)
    }

    /// The extension and the number of a version.
    pub(crate) fn version(&self) -> (&str, &str) {
        (self.part(0), self.part(1))
    }

    fn part(&self, index: usize) -> &str {
        self.parts.get(index).map_or("", String::as_str)
    }

    pub(crate) fn has_part(&self, part: &str) -> bool {
        self.parts.iter().any(|known| known == part)
    }
}

/// A set of objects. They are sorted by parent and kind, so a table's objects are adjacent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Schema(pub(crate) BTreeMap<Id, Object>);

impl Schema {
    pub(crate) fn get(&self, id: &Id) -> Option<&Object> {
        self.0.get(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Id, &Object)> {
        self.0.iter()
    }

    pub(crate) fn retain(&mut self, is_kept: impl FnMut(&Id, &mut Object) -> bool) {
        self.0.retain(is_kept);
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &Id> {
        self.0.keys()
    }

    pub(crate) fn has(&self, id: &Id) -> bool {
        self.0.contains_key(id)
    }

    /// Whether the schema has the object `id` with an equivalent definition.
    pub(crate) fn has_like(&self, id: &Id, object: &Object) -> bool {
        self.0.get(id).is_some_and(|own| own.is_like(object))
    }

    /// Whether an object of this name exists that can have others belonging to it.
    pub(crate) fn has_named(&self, name: &str) -> bool {
        self.named(name).is_some()
    }

    /// Returns the object that others have as their `parent` under this name.
    pub(crate) fn named(&self, name: &str) -> Option<(&Id, &Object)> {
        let find = |kind, name| self.0.get_key_value(&Id::new("", kind, name));
        match name.strip_prefix(EXTENSION_PREFIX) {
            Some(extension) => find(Kind::Extension, extension),
            None => PARENT_KINDS.into_iter().find_map(|kind| find(kind, name)),
        }
    }

    /// Whether the server has the privilege MAINTAIN. The role `pg_maintain` shows that, because
    /// both were added in PostgreSQL 17.
    pub(crate) fn has_maintain(&self) -> bool {
        self.has(&Id::new("", Kind::Role, "\"pg_maintain\""))
    }

    /// Whether NOT NULL constraints have names, as they do since PostgreSQL 18. That version is
    /// recognized by a predefined role that it added.
    pub(crate) fn names_not_null(&self) -> bool {
        self.has(&Id::new("", Kind::Role, "\"pg_signal_autovacuum_worker\""))
    }

    /// Whether the schema has an object, or comes as close to it as this server can.
    pub(crate) fn satisfies(&self, id: &Id, object: &Object) -> bool {
        let Some(own) = self.0.get(id) else {
            // Privileges that consist only of MAINTAIN cannot exist on an older server.
            let grants_maintain = object.maintain.as_ref().is_some_and(|sql| !sql.is_empty());
            return grants_maintain && object.definition == object.removal && !self.has_maintain();
        };
        // A new partition's inherited checks are validated, and nothing can undo that.
        let is_inherited = || {
            let mut parents = self.of_kind(&id.parent, Kind::Parent);
            parents.any(|(parent, _)| self.has(&Id::new(&parent.name, id.kind, &id.name)))
        };
        own.is_like(object) || id.kind == Kind::Check && own.validates(object) && is_inherited()
    }

    /// Whether the object's parent exists, or it needs none.
    pub(crate) fn has_parent_of(&self, id: &Id) -> bool {
        id.parent.is_empty() || self.has_named(&id.parent)
    }

    /// Returns the objects that belong to `parent`. The empty name gives the top-level objects.
    pub(crate) fn children<'a>(
        &'a self,
        parent: &'a str,
    ) -> impl Iterator<Item = (&'a Id, &'a Object)> {
        // `Role` is the first kind, so the range begins at the parent's first child.
        self.0
            .range(Id::new(parent, Kind::Role, "")..)
            .take_while(move |(id, _)| id.parent == parent)
    }

    /// Returns those [children](Self::children) that are of one kind.
    pub(crate) fn of_kind<'a>(
        &'a self,
        parent: &'a str,
        kind: Kind,
    ) -> impl Iterator<Item = (&'a Id, &'a Object)> {
        self.0
            .range(Id::new(parent, kind, "")..)
            .take_while(move |(id, _)| id.kind == kind && id.parent == parent)
    }

    /// Returns a table's columns in order, with the generated ones.
    pub(crate) fn columns<'a>(&'a self, table: &'a str) -> Vec<(&'a Id, &'a Object)> {
        let mut columns: Vec<_> =
            self.of_kind(table, Kind::Column).chain(self.of_kind(table, Kind::Generated)).collect();
        columns.sort_by_key(|(_, column)| column.rank);
        columns
    }

    /// Returns a table, followed by its ancestors.
    pub(crate) fn lineage<'a>(&'a self, table: &'a str) -> Vec<&'a str> {
        let mut found = vec![table];
        let mut index = 0;
        while let Some(child) = found.get(index) {
            for (parent, _) in self.of_kind(child, Kind::Parent) {
                // Servers that disagree may form a cycle.
                if !found.contains(&&*parent.name) {
                    found.push(&parent.name);
                }
            }
            index += 1;
        }
        found
    }

    /// Returns a table's direct and indirect parents, the nearest first.
    pub(crate) fn ancestors<'a>(&'a self, table: &'a str) -> impl Iterator<Item = &'a str> {
        self.lineage(table).into_iter().skip(1)
    }

    /// Returns a table's parents in order.
    pub(crate) fn parents<'a>(&'a self, table: &'a str) -> Vec<&'a str> {
        let mut links: Vec<_> = self.of_kind(table, Kind::Parent).collect();
        links.sort_by_key(|(_, link)| link.rank);
        links.into_iter().map(|(parent, _)| &*parent.name).collect()
    }

    /// Whether a child has a column or a check only because its parent has it.
    pub(crate) fn only_inherits(&self, id: &Id) -> bool {
        let what = if id.kind == Kind::Check { "check" } else { "column" };
        self.has(&Id::new(
            &id.parent,
            Kind::Detail,
            &format!("the inheritance of {what} {}", id.name),
        ))
    }

    pub(crate) fn is_partitioned(&self, table: &str) -> bool {
        self.0.get(&Id::table(table)).is_some_and(|found| !found.definition.is_empty())
    }

    /// Returns the statement that deletes a table's rows. It includes the table's partitions, but
    /// not its inheritance children.
    pub(crate) fn delete_sql(&self, table: &str) -> String {
        format!("DELETE FROM {}{table}", if self.is_partitioned(table) { "" } else { "ONLY " })
    }

    /// Whether a role is a `superuser`, or the session's role is a `member` of it or has
    /// `inherited` its privileges.
    pub(crate) fn role_is(&self, role: &str, what: &str) -> bool {
        self.0.get(&Id::new("", Kind::Role, role)).is_some_and(|role| role.has_part(what))
    }

    pub(crate) fn put(&mut self, id: &Id, object: &Object) {
        self.0.insert(id.clone(), object.clone());
    }
}
