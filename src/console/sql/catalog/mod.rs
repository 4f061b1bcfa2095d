//! What names mean, and `pg_catalog` and `information_schema` as PostgreSQL 15 has them.

mod rows;
mod standard;
mod system;

use super::errors::fail;
use super::sequence::Numbering;
use super::syntax::words::quoted;
use super::syntax::{Name, parse_name, parse_type};
use super::types::{FOREIGN, OID, REGCLASS, REGNAMESPACE, REGPROC, REGROLE, REGTYPE, Type, modifier, text_form};
use crate::console::database::{Table, TableColumn};
use crate::console::engine::{Context, View};
use crate::console::error::{Result, SqlError};
use std::collections::BTreeMap;
use std::sync::Arc;
pub use system::System;

const PG_CATALOG: &str = "pg_catalog";
const INFORMATION_SCHEMA: &str = "information_schema";
const VIEWS: &str = "untorn";
/// Of the only role, and of the first type that a source has defined.
const USER_OID: i64 = 10;
const FOREIGN_OID: i64 = 1 << 14;
/// What `regproc` columns hold, with their numbers: clients tell arrays by it.
const PROCEDURES: [(i64, &str); 2] = [(750, "array_in"), (2_400, "array_recv")];

/// Where the rows of a relation come from.
#[derive(Clone)]
pub enum Origin {
    Table(Arc<Table>),
    View(Arc<dyn View>),
    System(&'static System),
}

pub struct Attribute {
    pub name: String,
    pub ty: Type,
    pub modifier: i32,
    pub is_key: bool,
    pub not_null: bool,
    pub default: Option<String>,
    /// Of an identity column.
    identity: Option<Numbering>,
    /// What the source calls a type that it has defined.
    foreign: Option<String>,
}

impl Attribute {
    fn plain(name: &str, ty: Type, modifier: i32) -> Self {
        Self {
            name: name.to_owned(),
            ty,
            modifier,
            is_key: false,
            not_null: false,
            default: None,
            identity: None,
            foreign: None,
        }
    }
}

impl Origin {
    pub fn schema(&self) -> &str {
        match self {
            Self::Table(table) => &table.schema,
            Self::View(_) => VIEWS,
            Self::System(system) => system.schema(),
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Table(table) => &table.name,
            Self::View(view) => view.name(),
            Self::System(system) => system.name,
        }
    }

    pub fn attributes(&self) -> Vec<Attribute> {
        let of_table = |table: &Table, column: &TableColumn| {
            let identity = Numbering::of(table, column).filter(|numbering| *numbering != Numbering::Serial);
            let (ty, modifier) = modifier::of_column(&column.type_name);
            Attribute {
                is_key: column.key,
                not_null: column.not_null || column.key,
                default: column.default.clone().filter(|_| identity.is_none()),
                identity,
                foreign: (ty == FOREIGN).then(|| column.type_name.clone()),
                ..Attribute::plain(&column.name, ty, modifier)
            }
        };
        match self {
            Self::Table(table) => table.columns.iter().map(|column| of_table(table, column)).collect(),
            Self::View(view) => {
                view.fields().iter().map(|it| Attribute::plain(&it.name, Type(it.type_oid), it.type_modifier)).collect()
            }
            Self::System(system) => system.columns().map(|(name, ty, _)| Attribute::plain(name, ty, -1)).collect(),
        }
    }
}

/// The schemas that a name without one is looked up in. New tables go into the last, so it is always there.
pub fn search_path(context: &dyn Context) -> Vec<String> {
    let setting = context.setting("search_path").unwrap_or_else(|| "public".into());
    let named = setting.split(',').filter_map(|part| parse_name(part).ok()).map(|name| match name.last() {
        "$user" => context.user(),
        schema => schema.to_owned(),
    });
    let mut path = vec![PG_CATALOG.to_owned()];
    for schema in named.chain(context.database().ok().map(|database| database.local_schema())) {
        if !path.contains(&schema) {
            path.push(schema);
        }
    }
    path
}

pub fn missing_relation(name: &Name) -> SqlError {
    SqlError::new("42P01", format!("relation \"{name}\" does not exist"))
}

/// Asks for the tables only where it must: a standby has none, and says why.
pub fn find(context: &dyn Context, name: &Name) -> Result<Origin> {
    let schemas = name.qualifier().map_or_else(|| search_path(context), |schema| vec![schema.to_owned()]);
    let mut database = None;
    for schema in &schemas {
        let found = match schema.as_str() {
            PG_CATALOG | INFORMATION_SCHEMA => {
                System::all().find(|it| it.name == name.last() && it.schema() == schema).map(Origin::System)
            }
            _ => {
                let views = if schema == VIEWS { context.views() } else { Vec::new() };
                views.into_iter().find(|view| view.name() == name.last()).map(Origin::View).or_else(|| {
                    let database = database.get_or_insert_with(|| context.database()).as_ref().ok()?;
                    database.table(schema, name.last()).map(Origin::Table)
                })
            }
        };
        if let Some(origin) = found {
            return Ok(origin);
        }
    }
    Err(database.and_then(Result::err).unwrap_or_else(|| missing_relation(name)))
}

pub struct Relation {
    /// The three numbers behind it are those of its index and its constraint, and free.
    pub oid: i64,
    pub origin: Origin,
    attributes: Vec<Attribute>,
}

impl Relation {
    pub fn index_oid(&self) -> i64 {
        self.oid + 1
    }

    pub fn constraint_oid(&self) -> i64 {
        self.oid + 2
    }

    fn key_name(&self) -> String {
        format!("{}_pkey", self.origin.name())
    }

    /// With their numbers, from 1.
    fn numbered(&self) -> impl Iterator<Item = (usize, &Attribute)> {
        (1..).zip(&self.attributes)
    }

    pub fn key(&self) -> impl Iterator<Item = (usize, &Attribute)> {
        self.numbered().filter(|(_, attribute)| attribute.is_key)
    }

    fn is_view(&self) -> bool {
        matches!(self.origin, Origin::View(_)) || matches!(self.origin, Origin::System(system) if system.oid == 0)
    }

    pub fn full_name(&self) -> String {
        format!("{}.{}", quoted(self.origin.schema()), quoted(self.origin.name()))
    }

    pub fn index_definition(&self, table: &str) -> String {
        let columns: Vec<_> = self.key().map(|(_, column)| quoted(&column.name)).collect();
        format!("CREATE UNIQUE INDEX {} ON {table} USING btree ({})", quoted(&self.key_name()), columns.join(", "))
    }
}

/// All that there is, at one moment.
pub struct Catalog {
    context: Arc<dyn Context>,
    relations: BTreeMap<i64, Relation>,
    schemas: BTreeMap<String, i64>,
    foreign_types: Vec<String>,
}

/// Clients keep numbers from one statement to the next, so they follow from names, and not from what else there is.
fn number_for(name: &str, is_taken: impl Fn(i64) -> bool) -> i64 {
    let first = (1 << 20) + i64::from(crc32fast::hash(name.as_bytes()) >> 4) * 4;
    (first..).step_by(4).find(|number| !is_taken(*number)).unwrap_or(first)
}

impl Catalog {
    pub fn new(context: Arc<dyn Context>) -> Self {
        let database = context.database().ok();
        let tables = database.iter().flat_map(|database| database.tables()).map(Origin::Table);
        let origins = System::all().map(Origin::System).chain(context.views().into_iter().map(Origin::View));
        let mut relations = BTreeMap::new();
        for origin in origins.chain(tables) {
            let oid = match origin {
                Origin::System(system) if system.oid != 0 => system.oid,
                _ => number_for(&format!("{}.{}", origin.schema(), origin.name()), |it| relations.contains_key(&it)),
            };
            relations.insert(oid, Relation { oid, attributes: origin.attributes(), origin });
        }
        let mut schemas = BTreeMap::from([(PG_CATALOG.to_owned(), 11), ("public".to_owned(), 2_200)]);
        let used = relations.values().map(|relation| relation.origin.schema().to_owned());
        for schema in used.chain(database.map(|database| database.local_schema())) {
            if !schemas.contains_key(&schema) {
                let oid = number_for(&schema, |number| schemas.values().any(|taken| *taken == number));
                schemas.insert(schema, oid);
            }
        }
        let foreign = relations.values().flat_map(|it| &it.attributes).filter_map(|it| it.foreign.clone());
        let foreign_types = foreign.collect::<std::collections::BTreeSet<_>>().into_iter().collect();
        Self { context, relations, schemas, foreign_types }
    }

    pub fn relation(&self, oid: i64) -> Option<&Relation> {
        self.relations.get(&oid)
    }

    pub fn keyed(&self) -> impl Iterator<Item = &Relation> {
        self.relations.values().filter(|relation| relation.key().next().is_some())
    }

    fn schema_oid(&self, relation: &Relation) -> i64 {
        self.schemas.get(relation.origin.schema()).copied().unwrap_or_default()
    }

    fn type_oid(&self, attribute: &Attribute) -> i64 {
        let foreign = attribute.foreign.as_ref().and_then(|name| self.foreign_types.binary_search(name).ok());
        foreign.map_or(attribute.ty.0.into(), |index| FOREIGN_OID + index as i64)
    }

    /// The schemas of the search path that exist.
    pub fn path(&self) -> Vec<String> {
        search_path(&*self.context).into_iter().filter(|schema| self.schemas.contains_key(schema)).collect()
    }

    fn lookup(&self, schemas: &[String], name: &str) -> Option<&Relation> {
        let named: Vec<_> = self.relations.values().filter(|relation| relation.origin.name() == name).collect();
        schemas.iter().find_map(|schema| named.iter().find(|relation| relation.origin.schema() == schema).copied())
    }

    /// The relation of this number, or the table of this index.
    fn owner(&self, oid: i64) -> Option<&Relation> {
        self.relation(oid).or_else(|| self.relation(oid - 1).filter(|table| table.key().next().is_some()))
    }

    pub fn is_visible(&self, oid: i64) -> Option<bool> {
        let relation = self.owner(oid)?;
        Some(self.lookup(&self.path(), relation.origin.name()).is_some_and(|found| found.oid == relation.oid))
    }

    pub fn type_name(&self, oid: i64, modifier: i32) -> String {
        match usize::try_from(oid - FOREIGN_OID) {
            Ok(index) => self.foreign_types.get(index).map_or("???".to_owned(), |name| quoted(name)),
            Err(_) if oid == 0 => "-".to_owned(),
            Err(_) => modifier::spelled(Type(oid as u32), modifier),
        }
    }

    /// How a value of `regclass` or its like is printed.
    pub fn name(&self, ty: Type, oid: i64) -> String {
        let name = match ty {
            _ if oid == 0 => Some("-".to_owned()),
            REGTYPE => Some(self.type_name(oid, -1)),
            REGCLASS => self.owner(oid).map(|relation| {
                let name =
                    if relation.oid == oid { quoted(relation.origin.name()) } else { quoted(&relation.key_name()) };
                let schema = (self.is_visible(oid) != Some(true)).then(|| quoted(relation.origin.schema()) + ".");
                schema.unwrap_or_default() + &name
            }),
            REGNAMESPACE => self.schemas.iter().find(|(_, number)| **number == oid).map(|(name, _)| quoted(name)),
            REGROLE => Some(quoted(&self.context.user())),
            _ => PROCEDURES.iter().find(|(number, _)| *number == oid).map(|(_, name)| (*name).to_owned()),
        };
        name.unwrap_or_else(|| oid.to_string())
    }

    /// How it is read.
    pub fn number(&self, ty: Type, text: &str) -> Result<i64> {
        if let Ok(number) = text_form::parse(OID, text) {
            return Ok(number.int());
        }
        if ty == REGTYPE {
            return Ok(modifier::resolve(&parse_type(text)?)?.0.0.into());
        }
        let name = parse_name(text).or_else(|_| fail("42602", "invalid name syntax"))?;
        let missing = |code, what| SqlError::new(code, format!("{what} \"{name}\" does not exist"));
        match ty {
            REGCLASS => {
                let schemas = name.qualifier().map_or_else(|| self.path(), |schema| vec![schema.to_owned()]);
                self.lookup(&schemas, name.last()).map(|relation| relation.oid).ok_or_else(|| missing_relation(&name))
            }
            REGNAMESPACE => self.schemas.get(name.last()).copied().ok_or_else(|| missing("3F000", "schema")),
            REGPROC => {
                let found = PROCEDURES.iter().find(|(_, known)| *known == name.last());
                found.map(|(number, _)| *number).ok_or_else(|| missing("42883", "function"))
            }
            _ => (name.last() == self.context.user()).then_some(USER_OID).ok_or_else(|| missing("42704", "role")),
        }
    }
}
