//! PostgreSQL's built-in types, by number and by name.

use crate::console::engine::Field;
use rustc_hash::FxHashMap;
use std::sync::LazyLock;
use tokio_postgres::types::Kind;
pub use tokio_postgres::types::Type;

/// Built-in types have numbers below this.
const FIRST_MADE: u32 = 10_000;

/// SQL's names for them.
const SPELLED: [(&str, &str); 14] = [
    ("bigint", "int8"),
    ("boolean", "bool"),
    ("character", "bpchar"),
    ("character varying", "varchar"),
    ("decimal", "numeric"),
    ("double precision", "float8"),
    ("float", "float8"),
    ("int", "int4"),
    ("integer", "int4"),
    ("real", "float4"),
    ("smallint", "int2"),
    ("time without time zone", "time"),
    ("timestamp with time zone", "timestamptz"),
    ("timestamp without time zone", "timestamp"),
];

static BY_NAME: LazyLock<FxHashMap<String, Type>> =
    LazyLock::new(|| (0..FIRST_MADE).filter_map(Type::from_oid).map(|of| (of.name().to_owned(), of)).collect());

/// The type that is written so: `int8`, `_text`, `integer[]`, `numeric(12,2)`.
#[must_use]
pub fn named(written: &str) -> Option<Type> {
    let (name, array) = written.strip_suffix("[]").map_or((written, ""), |name| (name, "_"));
    let name = name.split('(').next().unwrap_or(name);
    let name = SPELLED.iter().find(|(spelled, _)| *spelled == name).map_or(name, |(_, name)| name);
    BY_NAME.get(&format!("{array}{name}")).cloned()
}

/// What an array's elements are.
#[must_use]
pub fn element(of: &Type) -> Option<&Type> {
    match of.kind() {
        // The two vectors are written otherwise.
        Kind::Array(element) if of.name().starts_with('_') => Some(element),
        _ => None,
    }
}

#[must_use]
pub fn field(name: &str, of: &Type) -> Field {
    Field { name: name.into(), type_oid: of.oid(), type_modifier: -1 }
}

/// Bytes of a value; -1 where that varies.
#[must_use]
pub fn size(oid: u32) -> i16 {
    match Type::from_oid(oid) {
        Some(Type::BOOL | Type::CHAR) => 1,
        Some(Type::INT2) => 2,
        Some(Type::INT4 | Type::OID | Type::FLOAT4 | Type::DATE) => 4,
        Some(Type::INT8 | Type::FLOAT8 | Type::TIME | Type::TIMESTAMP | Type::TIMESTAMPTZ | Type::PG_LSN) => 8,
        Some(Type::TIMETZ) => 12,
        Some(Type::UUID | Type::INTERVAL) => 16,
        Some(Type::NAME) => 64,
        _ => -1,
    }
}
