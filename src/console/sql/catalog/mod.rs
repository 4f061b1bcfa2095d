//! Name resolution for relations, and an emulation of PostgreSQL 15's `pg_catalog` and
//! `information_schema`.

mod rows;
mod standard;
mod system;

use super::errors::fail;
use super::sequence::Numbering;
use super::sources::{Collation, SourceCatalog};
use super::syntax::{Name, parse_name, parse_type};
use super::types::{
    OID, REGCLASS, REGNAMESPACE, REGPROC, REGROLE, REGTYPE, Type, modifier, text_form,
};
use crate::database::{Table, TableColumn};
use crate::engine::{Context, View};
use crate::error::{Result, SqlError, SqlState};
use crate::statement::keywords::quoted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use system::System;

const PG_CATALOG: &str = "pg_catalog";
const INFORMATION_SCHEMA: &str = "information_schema";
const VIEWS: &str = "untorn";
/// The OID of the only role.
const USER_OID: i64 = 10;
/// The OID of the first type that is defined at a source.
const FOREIGN_OID: i64 = 1 << 14;
/// The OIDs of `array_in` and `array_recv`. Clients recognize array types by them.
const ARRAY_FUNCTIONS: [i64; 2] = [750, 2_400];
/// Added to a type's OID, this gives the OID of its receive function.
const RECEIVE_OID: i64 = 1 << 19;

/// Returns the functions that `regproc` columns refer to. ADBC recognizes all types by the names of
/// their receive functions.
fn procedures() -> impl Iterator<Item = (i64, String)> {
    const JOINED: &str = "bool bytea char name int2 int4 int8 int2vector oidvector oid text xid \
        cid tid float4 float8 bpchar varchar unknown";
    let receive = |ty: Type| {
        let is_joined =
            JOINED.split(' ').any(|name| name == ty.name()) || ty.name().starts_with("reg");
        (
            RECEIVE_OID + i64::from(ty.0),
            format!("{}{}recv", ty.name(), if is_joined { "" } else { "_" }),
        )
    };
    let arrays = ARRAY_FUNCTIONS.into_iter().zip(["array_in", "array_recv"].map(String::from));
    arrays.chain(Type::all().map(receive))
}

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
    /// The collations at the sources, unless it has their default one.
    pub collations: Vec<Collation>,
    pub is_key: bool,
    pub not_null: bool,
    pub default: Option<String>,
    /// The kind of identity, for an identity column.
    identity: Option<Numbering>,
    /// The type's name, if it is a user-defined type of the source.
    foreign: Option<String>,
}

impl Attribute {
    fn plain(name: &str, ty: Type, modifier: i32) -> Self {
        Self {
            name: name.to_owned(),
            ty,
            modifier,
            collations: Vec::new(),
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

    pub fn attributes(&self, sources: &SourceCatalog) -> Vec<Attribute> {
        let table_attribute = |table: &Table, column: &TableColumn| {
            let identity =
                Numbering::of(table, column).filter(|numbering| *numbering != Numbering::Serial);
            let (ty, modifier) = modifier::parse_column_type(&column.type_name);
            let (user_type, collations) = sources.describe(table, column);
            let ty = user_type.unwrap_or(ty);
            Attribute {
                collations,
                is_key: column.key,
                not_null: column.not_null || column.key,
                default: column.default.clone().filter(|_| identity.is_none()),
                identity,
                foreign: (ty.is_user_defined() && ty.collated().is_none())
                    .then(|| column.type_name.clone()),
                ..Attribute::plain(&column.name, ty, modifier)
            }
        };
        match self {
            Self::Table(table) => {
                table.columns.iter().map(|column| table_attribute(table, column)).collect()
            }
            Self::View(view) => view
                .fields()
                .iter()
                .map(|it| Attribute::plain(&it.name, Type(it.type_oid), it.type_modifier))
                .collect(),
            Self::System(system) => system
                .columns()
                .map(|column| Attribute::plain(column.name, column.ty, -1))
                .collect(),
        }
    }
}

/// Returns the schemas in which an unqualified name is looked up. The local schema is always
/// included, because new tables are created there.
pub fn search_path(context: &dyn Context) -> Vec<String> {
    let setting = context.setting("search_path").unwrap_or_else(|| "public".into());
    let named =
        setting.split(',').filter_map(|part| parse_name(part).ok()).map(|name| match name.last() {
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

/// Returns the schemas in which a name with this qualifier is looked up.
pub fn schemas_for(context: &dyn Context, qualifier: Option<&str>) -> Vec<String> {
    qualifier.map_or_else(|| search_path(context), |schema| vec![schema.to_owned()])
}

pub fn missing_relation(name: &Name) -> SqlError {
    SqlError::missing(SqlState::UNDEFINED_TABLE, "relation", name)
}

/// Resolves a relation name. The database is consulted only if necessary, because on a standby that
/// fails with an error that explains why.
pub fn find(context: &dyn Context, name: &Name) -> Result<Origin> {
    let mut database = None;
    for schema in &schemas_for(context, name.qualifier()) {
        let found = match schema.as_str() {
            PG_CATALOG | INFORMATION_SCHEMA => System::all()
                .find(|it| it.name == name.last() && it.schema() == schema)
                .map(Origin::System),
            _ => {
                let views = if schema == VIEWS { context.views() } else { Vec::new() };
                views.into_iter().find(|view| view.name() == name.last()).map(Origin::View).or_else(
                    || {
                        let database =
                            database.get_or_insert_with(|| context.database()).as_ref().ok()?;
                        database.table(schema, name.last()).map(Origin::Table)
                    },
                )
            }
        };
        if let Some(origin) = found {
            return Ok(origin);
        }
    }
    Err(database.and_then(Result::err).unwrap_or_else(|| missing_relation(name)))
}

pub struct Relation {
    /// The three OIDs after this one are reserved: one for its index, one for its constraint, and a
    /// spare.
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

    /// Returns the attributes with their numbers, starting at 1.
    fn numbered(&self) -> impl Iterator<Item = (usize, &Attribute)> {
        (1..).zip(&self.attributes)
    }

    pub fn key(&self) -> impl Iterator<Item = (usize, &Attribute)> {
        self.numbered().filter(|(_, attribute)| attribute.is_key)
    }

    fn is_view(&self) -> bool {
        matches!(self.origin, Origin::View(_))
            || matches!(self.origin, Origin::System(system) if system.oid == 0)
    }

    pub fn full_name(&self) -> String {
        format!("{}.{}", quoted(self.origin.schema()), quoted(self.origin.name()))
    }

    pub fn index_definition(&self, table: &str) -> String {
        let columns: Vec<_> = self.key().map(|(_, column)| quoted(&column.name)).collect();
        format!(
            "CREATE UNIQUE INDEX {} ON {table} USING btree ({})",
            quoted(&self.key_name()),
            columns.join(", ")
        )
    }
}

/// A snapshot of all relations, schemas and types.
pub struct Catalog {
    context: Arc<dyn Context>,
    relations: BTreeMap<i64, Relation>,
    schemas: BTreeMap<String, i64>,
    /// The user-defined types of replicated columns, ordered by type name.
    foreign_types: Vec<(String, Type)>,
}

/// Chooses the OID for a name. Clients cache OIDs across statements, so an OID is derived from the
/// name, not from which other objects exist.
fn oid_for(name: &str, is_taken: impl Fn(i64) -> bool) -> i64 {
    let first = (1 << 20) + i64::from(crc32fast::hash(name.as_bytes()) >> 4) * 4;
    (first..).step_by(4).find(|oid| !is_taken(*oid)).unwrap_or(first)
}

impl Catalog {
    pub fn new(context: Arc<dyn Context>, sources: &SourceCatalog) -> Self {
        let database = context.database().ok();
        let parents = database.iter().flat_map(|it| sources.partitioned(&**it)).map(Arc::new);
        let tables = database.iter().flat_map(|it| it.tables()).chain(parents).map(Origin::Table);
        let origins =
            System::all().map(Origin::System).chain(context.views().into_iter().map(Origin::View));
        let mut relations = BTreeMap::new();
        for origin in origins.chain(tables) {
            let oid = match origin {
                Origin::System(system) if system.oid != 0 => system.oid,
                _ => oid_for(&format!("{}.{}", origin.schema(), origin.name()), |it| {
                    relations.contains_key(&it)
                }),
            };
            let mut attributes = origin.attributes(sources);
            attributes.iter_mut().for_each(|it| it.ty = it.ty.collated().unwrap_or(it.ty));
            relations.insert(oid, Relation { oid, attributes, origin });
        }
        let mut schemas =
            BTreeMap::from([(PG_CATALOG.to_owned(), 11), ("public".to_owned(), 2_200)]);
        let used = relations.values().map(|relation| relation.origin.schema().to_owned());
        let foreign = relations.values().flat_map(|it| &it.attributes);
        let foreign: BTreeSet<_> =
            foreign.filter_map(|it| Some((it.foreign.clone()?, it.ty))).collect();
        let foreign_types: Vec<_> = foreign.into_iter().collect();
        let of_types =
            foreign_types.iter().filter_map(|(_, ty)| Some(ty.definition()?.schema.clone()));
        for schema in used.chain(of_types).chain(database.map(|database| database.local_schema())) {
            if !schemas.contains_key(&schema) {
                let oid =
                    oid_for(&schema, |candidate| schemas.values().any(|taken| *taken == candidate));
                schemas.insert(schema, oid);
            }
        }
        Self { context, relations, schemas, foreign_types }
    }

    pub fn relation(&self, oid: i64) -> Option<&Relation> {
        self.relations.get(&oid)
    }

    pub fn relations_with_key(&self) -> impl Iterator<Item = &Relation> {
        self.relations.values().filter(|relation| relation.key().next().is_some())
    }

    fn schema_oid(&self, relation: &Relation) -> i64 {
        self.schemas.get(relation.origin.schema()).copied().unwrap_or_default()
    }

    fn type_oid(&self, attribute: &Attribute) -> i64 {
        let foreign = attribute
            .foreign
            .clone()
            .and_then(|name| self.foreign_types.binary_search(&(name, attribute.ty)).ok());
        foreign.map_or(attribute.ty.0.into(), |index| FOREIGN_OID + index as i64)
    }

    /// Returns the schemas of the search path that exist.
    pub fn path(&self) -> Vec<String> {
        search_path(&*self.context)
            .into_iter()
            .filter(|schema| self.schemas.contains_key(schema))
            .collect()
    }

    fn lookup(&self, schemas: &[String], name: &str) -> Option<&Relation> {
        let named: Vec<_> =
            self.relations.values().filter(|relation| relation.origin.name() == name).collect();
        schemas.iter().find_map(|schema| {
            named.iter().find(|relation| relation.origin.schema() == schema).copied()
        })
    }

    /// Returns the relation with this OID, or the table whose index has this OID.
    fn owner(&self, oid: i64) -> Option<&Relation> {
        self.relation(oid)
            .or_else(|| self.relation(oid - 1).filter(|table| table.key().next().is_some()))
    }

    pub fn is_visible(&self, oid: i64) -> Option<bool> {
        let relation = self.owner(oid)?;
        Some(
            self.lookup(&self.path(), relation.origin.name())
                .is_some_and(|found| found.oid == relation.oid),
        )
    }

    pub fn type_name(&self, oid: i64, modifier: i32) -> String {
        match usize::try_from(oid - FOREIGN_OID) {
            Ok(index) => {
                self.foreign_types.get(index).map_or("???".to_owned(), |(name, _)| quoted(name))
            }
            Err(_) if oid == 0 => "-".to_owned(),
            Err(_) => modifier::format_type(Type(oid as u32), modifier),
        }
    }

    /// Formats a value of `regclass` or a similar type.
    pub fn format_reference(&self, ty: Type, oid: i64) -> String {
        let name = match ty {
            _ if oid == 0 => Some("-".to_owned()),
            REGTYPE => Some(self.type_name(oid, -1)),
            REGCLASS => self.owner(oid).map(|relation| {
                let name = if relation.oid == oid {
                    quoted(relation.origin.name())
                } else {
                    quoted(&relation.key_name())
                };
                let schema = (self.is_visible(oid) != Some(true))
                    .then(|| quoted(relation.origin.schema()) + ".");
                schema.unwrap_or_default() + &name
            }),
            REGNAMESPACE => self
                .schemas
                .iter()
                .find(|(_, number)| **number == oid)
                .map(|(name, _)| quoted(name)),
            REGROLE => Some(quoted(&self.context.user())),
            _ => procedures().find(|(number, _)| *number == oid).map(|(_, name)| name),
        };
        name.unwrap_or_else(|| oid.to_string())
    }

    /// Parses a value of `regclass` or a similar type, and returns its OID.
    pub fn parse_reference(&self, ty: Type, text: &str) -> Result<i64> {
        if let Ok(number) = text_form::parse(OID, text) {
            return Ok(number.int());
        }
        if ty == REGTYPE {
            let name = parse_type(text)?;
            let is_named = |(known, ty): &(String, Type)| {
                let schema = ty.definition().map_or("public".into(), |it| it.schema.clone());
                *known == name.name
                    && !name.is_array
                    && name
                        .schema
                        .as_ref()
                        .map_or_else(|| self.path().contains(&schema), |it| *it == schema)
            };
            return modifier::resolve(&name).map(|(ty, _)| ty.0.into()).or_else(|error| {
                Ok(FOREIGN_OID + self.foreign_types.iter().position(is_named).ok_or(error)? as i64)
            });
        }
        let name =
            parse_name(text).or_else(|_| fail(SqlState::INVALID_NAME, "invalid name syntax"))?;
        let missing = |code, what| SqlError::missing(code, what, &name);
        match ty {
            REGCLASS => {
                let schemas =
                    name.qualifier().map_or_else(|| self.path(), |schema| vec![schema.to_owned()]);
                self.lookup(&schemas, name.last())
                    .map(|relation| relation.oid)
                    .ok_or_else(|| missing_relation(&name))
            }
            REGNAMESPACE => self
                .schemas
                .get(name.last())
                .copied()
                .ok_or_else(|| missing(SqlState::UNDEFINED_SCHEMA, "schema")),
            REGPROC => {
                let found = procedures().find(|(_, known)| known == name.last());
                found
                    .map(|(number, _)| number)
                    .ok_or_else(|| missing(SqlState::UNDEFINED_FUNCTION, "function"))
            }
            _ => (name.last() == self.context.user())
                .then_some(USER_OID)
                .ok_or_else(|| missing(SqlState::UNDEFINED_OBJECT, "role")),
        }
    }
}
