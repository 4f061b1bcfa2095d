//! Finds where the labels of enums occur in the values of a type.

use super::type_parts::FIRST_USER_OID;
use std::collections::HashMap;
use untorn_core::coordinator::Shape;
use untorn_pg_client::{Failure, Sql};

/// These types and all that they consist of, each with its kind, its name and its parts in order.
const TYPES: &str = "
    WITH RECURSIVE tree (oid, kind, name, parts) AS (
        SELECT 0::oid, '', '' COLLATE \"C\", $1::oid[]
        UNION SELECT t.oid, t.typtype::text, pg_catalog.format('%I.%I', nspname, typname) COLLATE \"C\", CASE t.typtype
            WHEN 'd' THEN ARRAY[typbasetype]
            WHEN 'b' THEN ARRAY[typelem]
            WHEN 'c' THEN ARRAY(SELECT atttypid FROM pg_catalog.pg_attribute
                WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped ORDER BY attnum)
            ELSE ARRAY(SELECT rngsubtype FROM pg_catalog.pg_range WHERE t.oid IN (rngtypid, rngmultitypid)) END
        FROM tree, pg_catalog.unnest(tree.parts) AS part JOIN pg_catalog.pg_type t ON t.oid = part
        JOIN pg_catalog.pg_namespace n ON n.oid = typnamespace WHERE part >= 16384)
    SELECT * FROM tree";

struct Type {
    /// Its `typtype`.
    kind: String,
    name: String,
    parts: Vec<u32>,
}

/// User-defined types, by OID.
#[derive(Default)]
pub(super) struct Shapes(HashMap<u32, Type>);

impl Shapes {
    pub(super) async fn load(
        sql: &mut Sql,
        types: impl Iterator<Item = u32>,
    ) -> Result<Self, Failure> {
        let mut types: Vec<u32> = types.filter(|id| *id >= FIRST_USER_OID).collect();
        types.sort_unstable();
        types.dedup();
        if types.is_empty() {
            return Ok(Self::default());
        }
        let described = |row: &tokio_postgres::Row| {
            (row.get(0), Type { kind: row.get(1), name: row.get(2), parts: row.get(3) })
        };
        Ok(Self(sql.query(TYPES, &[&types]).await?.iter().map(described).collect()))
    }

    /// Returns `None` if the type's values contain no label.
    pub(super) fn of(&self, id: u32) -> Option<Shape> {
        let Type { kind, name, parts } = self.0.get(&id)?;
        let inner = || self.of(*parts.first()?);
        match kind.as_str() {
            "e" => Some(Shape::Enum { id, name: name.clone() }),
            "d" => inner(),
            "b" => Some(Shape::Array(Box::new(inner()?))),
            "r" | "m" => Some(Shape::Range(Box::new(inner()?))),
            "c" => {
                let fields: Vec<Option<Shape>> = parts.iter().map(|part| self.of(*part)).collect();
                fields.iter().any(Option::is_some).then_some(Shape::Fields(fields))
            }
            _ => None,
        }
    }
}
