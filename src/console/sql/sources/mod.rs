//! What only the sources' catalogs know about replicated tables: collations, user-defined types,
//! inheritance and partitions. None of it is in a change stream.
//!
//! The catalogs are read while statements need them. If a source cannot be reached, its last
//! catalog is used.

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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Collation {
    pub sorts_by_bytes: bool,
    pub letters: Letters,
}

/// Which letters have a case, and how it is converted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Letters {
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

/// Each server's name, and its catalog if that was ever read.
#[derive(Default, PartialEq)]
pub struct SourceCatalog(Vec<(String, Option<Arc<Server>>)>);

#[derive(PartialEq)]
struct Server {
    collation: Collation,
    /// The types outside the system schemas, by schema and name.
    types: BTreeMap<(String, String), Type>,
    /// The columns that have such a type or their own collation, by their names on the replica.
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
    user_type: Option<Type>,
    collation: Option<Collation>,
    is_deterministic: bool,
}

#[derive(PartialEq)]
struct Relative {
    /// The name on the replica.
    name: String,
    /// The column names of a partitioned table, which stores no rows.
    partitioned: Option<Vec<String>>,
    children: Vec<u32>,
}

/// The replicated tables that hold the rows of a parent.
#[derive(Default)]
pub struct Family {
    /// The column names of a partitioned table.
    pub columns: Vec<String>,
    pub members: BTreeMap<String, Arc<Table>>,
    missing: Option<String>,
}

impl SourceCatalog {
    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.0.iter().filter_map(|(_, server)| server.as_deref())
    }

    /// Returns the name of a server whose catalog is unknown.
    pub fn unread(&self) -> Option<&str> {
        self.0.iter().find(|(_, server)| server.is_none()).map(|(name, _)| &**name)
    }

    pub fn has_parents(&self) -> bool {
        self.servers().any(|server| !server.parents.is_empty())
    }

    pub fn default_collations(&self) -> impl Iterator<Item = Collation> {
        self.servers().map(|server| server.collation)
    }

    /// Returns a column's user-defined type, and its collations unless it has the default one.
    pub fn describe(&self, table: &Table, column: &TableColumn) -> (Option<Type>, Vec<Collation>) {
        if table.is_local || self.servers().all(|server| server.columns.is_empty()) {
            return (None, Vec::new());
        }
        let key = (table_name(&table.schema, &table.name), column.name.clone());
        let found = self.servers().filter_map(|server| server.columns.get(&key));
        let found: Vec<_> = found.filter(|it| it.type_name == column.type_name).collect();
        let ty = match Type::named(&column.type_name) {
            Some(ty) if found.iter().any(|it| !it.is_deterministic) => {
                let name = ty.to_string();
                let kind = UserKind::Collated(ty);
                Some(UserType { schema: String::new(), name, kind }.intern())
            }
            _ => agreed(found.iter().filter_map(|it| it.user_type)),
        };
        (ty, found.iter().filter_map(|it| it.collation).collect())
    }

    pub fn type_named(&self, schema: &str, name: &str) -> Option<Type> {
        let key = (schema.to_owned(), name.to_owned());
        agreed(self.servers().filter_map(|server| server.types.get(&key).copied()))
    }

    /// Describes the partitioned tables that are read through their partitions. A partition's key
    /// need not be one of the whole table.
    pub fn partitioned(&self, database: &dyn Database) -> Vec<Table> {
        let names: BTreeSet<_> = self.servers().flat_map(|server| server.parents.keys()).collect();
        let describe = |name: &String| {
            let (schema, name) = split_table_name(name)?;
            let family = self.family(database, &schema, name).ok()??;
            let member = family.members.values().next()?;
            let columns = family
                .columns
                .iter()
                .filter_map(|name| member.columns.iter().find(|it| it.name == *name));
            let columns = columns
                .map(|it| TableColumn { key: false, not_null: false, ..it.clone() })
                .collect();
            Some(Table {
                schema: schema.to_string(),
                name: name.into(),
                columns,
                ..Table::clone(member)
            })
        };
        let tables = names.into_iter().filter_map(describe);
        tables
            .filter(|it| !it.columns.is_empty() && database.table(&it.schema, &it.name).is_none())
            .collect()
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
        match &family.missing {
            _ if family.members.is_empty() => Ok(None),
            Some(child) => Err(unsupported_error(format_args!(
                "reading {name}, whose child {child} is not replicated"
            ))
            .with_hint("Publish the child, query the other children, or use ONLY.")),
            None => Ok(family.members.keys().any(|member| *member != name).then_some(family)),
        }
    }
}

/// Returns the servers' common type, or an opaque one if their definitions differ.
fn agreed(types: impl Iterator<Item = Type>) -> Option<Type> {
    types.reduce(|first, other| if first == other { first } else { FOREIGN })
}

impl Server {
    fn add_members(
        &self,
        oid: u32,
        database: &dyn Database,
        family: &mut Family,
        seen: &mut BTreeSet<u32>,
    ) {
        let Some(relative) = self.relatives.get(&oid).filter(|_| seen.insert(oid)) else { return };
        let table = split_table_name(&relative.name)
            .and_then(|(schema, name)| database.table(&schema, name));
        if let (Some(columns), true) = (&relative.partitioned, family.columns.is_empty()) {
            family.columns.clone_from(columns);
        }
        match (table.filter(|table| !table.is_local), &relative.partitioned) {
            (Some(table), partitioned) => {
                family.members.insert(relative.name.clone(), table);
                // With `publish_via_partition_root`, it already has its partitions' rows.
                if partitioned.is_some() {
                    return;
                }
            }
            (None, None) => family.missing = Some(relative.name.clone()),
            (None, Some(_)) => {}
        }
        relative.children.iter().for_each(|child| self.add_members(*child, database, family, seen));
    }
}
