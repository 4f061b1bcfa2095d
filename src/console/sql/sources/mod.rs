//! What only the sources' catalogs know about replicated tables: collations, user-defined types,
//! inheritance and partitions. None of it is in a change stream.
//!
//! The catalogs are read while statements need them. If a source cannot be reached, its last
//! catalog is used.
//!
//! `read` queries one server, and `refresh` decides when to do so. This file has the resulting
//! snapshot, `SourceCatalog`, which answers the binder's questions across all servers.

mod read;
mod refresh;

use super::errors::unsupported_error;
use super::types::user::{UserKind, UserType};
use super::types::{FOREIGN, Type};
use crate::database::{Database, Table, TableColumn};
use crate::error::Result;
pub use refresh::{Need, Sources};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::{split_table_name, table_name};

/// The properties of a source's collation that affect the console's results.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Collation {
    pub sorts_by_bytes: bool,
    pub letters: Letters,
}

/// Which letters have a case, and how it is converted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Letters {
    /// Only ASCII letters have a case, as in the `C` locale.
    Ascii,
    /// Unicode, one character at a time, as the C library does.
    Simple,
    /// Unicode, as ICU does: `ß` becomes `SS`.
    Full,
    /// A language's own rules, such as the Turkish ones for `i`.
    Tailored,
}

impl Collation {
    pub const C: Self = Self { sorts_by_bytes: true, letters: Letters::Ascii };
}

/// An immutable snapshot of all sources' catalogs.
#[derive(Default, PartialEq)]
pub struct SourceCatalog {
    /// Each server's name and catalog. The catalog is `None` until it has been read successfully.
    by_server: Vec<(String, Option<Arc<Server>>)>,
}

/// One source's catalog.
#[derive(PartialEq)]
struct Server {
    /// The database's default collation.
    collation: Collation,
    /// The types outside the system schemas, by schema and name.
    types: BTreeMap<(String, String), Type>,
    /// The columns that have a user-defined type or their own collation. The key is the table's
    /// name on the replica, and the column's name.
    columns: BTreeMap<(String, String), SourceColumn>,
    /// The tables that are parents or children, by OID.
    relatives: BTreeMap<u32, Relative>,
    /// The OIDs of the parents, by their names on the replica.
    parents: BTreeMap<String, u32>,
}

#[derive(PartialEq)]
struct SourceColumn {
    /// The name of the type, or of a domain's base type.
    type_name: String,
    /// `None` for a built-in type.
    user_type: Option<Type>,
    /// `None` if the column has the default collation, or no collation.
    collation: Option<Collation>,
    /// False if the collation can treat strings with different bytes as equal.
    is_deterministic: bool,
}

/// A table that takes part in inheritance or partitioning.
#[derive(PartialEq)]
struct Relative {
    /// The name on the replica.
    name: String,
    /// The column names if the table is partitioned, and so stores no rows itself. Otherwise
    /// `None`.
    partitioned: Option<Vec<String>>,
    children: Vec<u32>,
}

/// The replicated tables that hold the rows of a parent.
#[derive(Default)]
pub struct Family {
    /// The column names of a partitioned table.
    pub columns: Vec<String>,
    pub members: BTreeMap<String, Arc<Table>>,
    /// The name of a table that stores some of the parent's rows, but is not replicated.
    missing: Option<String>,
}

impl SourceCatalog {
    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.by_server.iter().filter_map(|(_, server)| server.as_deref())
    }

    /// Returns the name of a server whose catalog is unknown.
    pub fn unread(&self) -> Option<&str> {
        self.by_server.iter().find(|(_, server)| server.is_none()).map(|(name, _)| &**name)
    }

    pub fn has_parents(&self) -> bool {
        self.servers().any(|server| !server.parents.is_empty())
    }

    pub fn default_collations(&self) -> impl Iterator<Item = Collation> {
        self.servers().map(|server| server.collation)
    }

    /// Returns a column's user-defined type, if any, and its non-default collations at the sources.
    pub fn describe(&self, table: &Table, column: &TableColumn) -> (Option<Type>, Vec<Collation>) {
        if table.is_local || self.servers().all(|server| server.columns.is_empty()) {
            return (None, Vec::new());
        }

        let key = (table_name(&table.schema, &table.name), column.name.clone());
        let found = self.servers().filter_map(|server| server.columns.get(&key));
        // During a migration, a source's column may have another type than the replica's.
        let found: Vec<_> = found.filter(|source| source.type_name == column.type_name).collect();
        let ty = match Type::named(&column.type_name) {
            // A separate type keeps the binder from comparing these strings by their bytes.
            Some(ty) if found.iter().any(|source| !source.is_deterministic) => {
                let name = ty.to_string();
                let kind = UserKind::Collated(ty);
                Some(UserType { schema: String::new(), name, kind }.intern())
            }
            _ => agreed(found.iter().filter_map(|source| source.user_type)),
        };
        (ty, found.iter().filter_map(|source| source.collation).collect())
    }

    pub fn type_named(&self, schema: &str, name: &str) -> Option<Type> {
        let key = (schema.to_owned(), name.to_owned());
        agreed(self.servers().filter_map(|server| server.types.get(&key).copied()))
    }

    /// Describes the partitioned tables of which only the partitions are on the replica. They get
    /// no primary key, because a partition's key need not be unique across the whole table.
    pub fn partitioned(&self, database: &dyn Database) -> Vec<Table> {
        let names: BTreeSet<_> = self.servers().flat_map(|server| server.parents.keys()).collect();
        let mut tables = Vec::new();
        for name in names {
            let Some(table) = self.describe_parent(database, name) else { continue };
            let is_partitioned = !table.columns.is_empty();
            if is_partitioned && database.table(&table.schema, &table.name).is_none() {
                tables.push(table);
            }
        }
        tables
    }

    /// Describes a parent with the column types of its first replicated member.
    fn describe_parent(&self, database: &dyn Database, name: &str) -> Option<Table> {
        let (schema, name) = split_table_name(name)?;
        let Ok(Some(family)) = self.family(database, &schema, name) else { return None };
        let member = family.members.values().next()?;

        let mut columns = Vec::new();
        for name in &family.columns {
            if let Some(column) = member.columns.iter().find(|column| column.name == *name) {
                columns.push(TableColumn { key: false, not_null: false, ..column.clone() });
            }
        }

        Some(Table {
            schema: schema.to_string(),
            name: name.into(),
            columns,
            ..Table::clone(member)
        })
    }

    /// Returns the tables that a query of this table reads, if it has children or partitions that
    /// are replicated under their own names.
    pub fn family(
        &self,
        database: &dyn Database,
        schema: &str,
        name: &str,
    ) -> Result<Option<Family>> {
        let name = table_name(schema, name);
        let mut family = Family::default();
        for server in self.servers() {
            let Some(parent) = server.parents.get(&name) else { continue };
            server.add_members(*parent, database, &mut family, &mut BTreeSet::new());
        }

        if family.members.is_empty() {
            return Ok(None);
        }
        if let Some(child) = &family.missing {
            let what = format!("reading {name}, whose child {child} is not replicated");
            return Err(unsupported_error(what)
                .with_hint("Publish the child, query the other children, or use ONLY."));
        }
        let has_children = family.members.keys().any(|member| *member != name);
        Ok(has_children.then_some(family))
    }
}

/// Returns the servers' common type, or an opaque one if their definitions differ.
fn agreed(types: impl Iterator<Item = Type>) -> Option<Type> {
    types.reduce(|first, other| if first == other { first } else { FOREIGN })
}

impl Server {
    /// Adds a table and its descendants to a family.
    fn add_members(
        &self,
        oid: u32,
        database: &dyn Database,
        family: &mut Family,
        seen: &mut BTreeSet<u32>,
    ) {
        let Some(relative) = self.relatives.get(&oid) else { return };
        // With multiple inheritance, a table can be reached through several parents.
        if !seen.insert(oid) {
            return;
        }

        let table = split_table_name(&relative.name)
            .and_then(|(schema, name)| database.table(&schema, name));
        if family.columns.is_empty()
            && let Some(columns) = &relative.partitioned
        {
            family.columns.clone_from(columns);
        }

        match (table.filter(|table| !table.is_local), &relative.partitioned) {
            (Some(table), partitioned) => {
                family.members.insert(relative.name.clone(), table);
                // A partitioned table is replicated itself with `publish_via_partition_root`. The
                // replica's table then already has the rows of all partitions.
                if partitioned.is_some() {
                    return;
                }
            }
            (None, None) => family.missing = Some(relative.name.clone()),
            // A partitioned table stores no rows, so none are missing if it is not replicated.
            (None, Some(_)) => {}
        }

        for child in &relative.children {
            self.add_members(*child, database, family, seen);
        }
    }
}
