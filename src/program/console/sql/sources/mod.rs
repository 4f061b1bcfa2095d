//! Gives the console the facts about replicated tables that change streams do not carry:
//! collations, user-defined types, inheritance and partitions. The console needs them to answer a
//! query as the source would, and gets them from the source servers' catalogs.
//!
//! The catalogs are read when a statement needs them, and from then on after each change. If a
//! source cannot be reached, its last catalog is used.
//!
//! The module `read` queries one server, and `refresh` decides when to do so. This file has the
//! resulting snapshot, `SourceCatalog`. The binder, which resolves a statement's names and types,
//! consults it for all servers at once.
//!
//! A *parent* is a table with partitions or inheritance children. Its *family* consists of the
//! replicated tables that a query of the parent must read.

mod read;
mod refresh;

use super::errors::unsupported_error;
use super::types::user::{UserKind, UserType};
use super::types::{FOREIGN, Type};
use crate::daemon::wrong_state;
use crate::database::{Database, Table, TableColumn};
use crate::error::Result;
pub use refresh::{Need, Sources};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::pg_text::timestamp;
use untorn_core::record::{HybridTime, split_table_name, table_name};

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
    /// The time since which the tables are known to have had these parents and children.
    relatives_since: HybridTime,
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
    /// `Some` marks a partitioned table, which stores no rows itself, and holds its column names.
    /// The replica may have only the partitions, so it cannot supply those names.
    partitioned: Option<Vec<String>>,
    /// The OIDs of the direct children or partitions.
    children: Vec<u32>,
}

/// The replicated tables that hold the rows of a parent.
#[derive(Default)]
pub struct Family {
    /// The parent's column names if it is partitioned. The list is empty for an inheritance parent,
    /// which stores rows and so is one of the members.
    pub columns: Vec<String>,
    /// The tables, by their names on the replica.
    pub members: BTreeMap<String, Arc<Table>>,
    /// The name of a table that stores some of the parent's rows, but is not replicated.
    missing: Option<String>,
}

impl SourceCatalog {
    /// Returns the catalogs that have been read.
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

    /// Fails if a table may have had other children at this time.
    pub fn check_children_known(&self, time: HybridTime) -> Result {
        if time >= self.relatives_since {
            return Ok(());
        }
        let since = timestamp::utc(self.relatives_since.micros());
        Err(wrong_state(format!("the children of a table are not known before {since}"))
            .with_hint("Read at a later time, query the children, or use ONLY."))
    }

    /// Whether both catalogs have the same parents and children.
    fn has_same_relatives(&self, other: &Self) -> bool {
        let relatives = self.servers().map(|server| &server.relatives);
        relatives.eq(other.servers().map(|server| &server.relatives))
    }

    pub fn default_collations(&self) -> impl Iterator<Item = Collation> {
        self.servers().map(|server| server.collation)
    }

    /// Returns what the sources add to the replica's description of a column:
    ///
    /// - The type to use instead, if the column has a user-defined type or a nondeterministic
    ///   collation.
    /// - The column's collation at each source where that is not the default.
    pub fn describe(&self, table: &Table, column: &TableColumn) -> (Option<Type>, Vec<Collation>) {
        // Only replicated columns with a special type or collation have entries.
        if table.is_local || self.servers().all(|server| server.columns.is_empty()) {
            return (None, Vec::new());
        }

        let key = (table_name(&table.schema, &table.name), column.name.clone());
        let same_name = self.servers().filter_map(|server| server.columns.get(&key));
        // During a migration, a source's column may have another type than the replica's.
        let source_columns: Vec<_> =
            same_name.filter(|source| source.type_name == column.type_name).collect();

        let user_type = match Type::named(&column.type_name) {
            // A nondeterministic collation can treat different bytes as equal. A separate type
            // keeps the binder from comparing such strings by their bytes.
            Some(built_in) if source_columns.iter().any(|source| !source.is_deterministic) => {
                let name = built_in.to_string();
                let kind = UserKind::Collated(built_in);
                Some(UserType { schema: String::new(), name, kind }.intern())
            }
            _ => agreed(source_columns.iter().filter_map(|source| source.user_type)),
        };

        (user_type, source_columns.iter().filter_map(|source| source.collation).collect())
    }

    /// Looks up a user-defined type. The result is opaque if the servers define it differently.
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
            // `describe_parent` gives an inheritance parent no columns.
            let is_partitioned = !table.columns.is_empty();
            if is_partitioned && database.table(&table.schema, &table.name).is_none() {
                tables.push(table);
            }
        }
        tables
    }

    /// Describes a parent with the column types of its first replicated member. Only a partitioned
    /// parent gets columns. Returns `None` if it has no family, or an incomplete one.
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

        // A parent is visited before its partitions, so its order of columns is the one kept.
        if family.columns.is_empty()
            && let Some(columns) = &relative.partitioned
        {
            family.columns.clone_from(columns);
        }

        match (table.filter(|table| !table.is_local), &relative.partitioned) {
            (Some(table), partitioned_columns) => {
                family.members.insert(relative.name.clone(), table);
                // A partitioned table is replicated itself with `publish_via_partition_root`. The
                // replica's table then already has the rows of all partitions.
                if partitioned_columns.is_some() {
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
