//! Reads one source's catalog.

use super::{Collation, Letters, Relative, Server, SourceColumn};
use crate::sql::types::user::{UserKind, UserType};
use crate::sql::types::{FOREIGN, Type};
use std::collections::BTreeMap;
use untorn_core::record::table_name;
use untorn_daemon::config::PostgresTabletConfig;
use untorn_pg_client::settings::QUALIFIED_NAMES;
use untorn_pg_client::{Failure, Sql, Target};

const DEFAULT_COLLATION: u32 = 100;

/// OIDs from 16384 on belong to objects that users have created.
const TYPES: &str = "
    SELECT t.oid, n.nspname::text, t.typname::text, t.typtype::text,
           ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)
    FROM pg_type t JOIN pg_namespace n ON n.oid = t.typnamespace
    LEFT JOIN pg_class c ON c.oid = t.typrelid
    WHERE t.oid >= 16384 AND t.typcategory <> 'A'
      AND (coalesce(c.relkind, 'c') = 'c' OR t.oid IN (SELECT atttypid FROM pg_attribute)
           OR t.oid IN (SELECT typbasetype FROM pg_type))";

const COLUMNS: &str = "
    WITH RECURSIVE based (oid, base) AS (
        SELECT oid, typbasetype FROM pg_type WHERE typtype = 'd'
        UNION ALL SELECT b.oid, t.typbasetype FROM based b JOIN pg_type t ON t.oid = b.base
        WHERE t.typtype = 'd')
    SELECT n.nspname::text, c.relname::text, a.attname::text, t.oid, t.typname::text, a.attcollation
    FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid
    JOIN pg_namespace n ON n.oid = c.relnamespace
    LEFT JOIN based b ON b.oid = a.atttypid JOIN pg_type t ON t.oid = coalesce(b.base, a.atttypid)
    WHERE a.attrelid >= 16384 AND a.attnum > 0 AND NOT a.attisdropped AND c.relkind IN ('r', 'p')
      AND t.typtype <> 'd' AND (a.atttypid >= 16384 OR a.attcollation NOT IN (0, 100))";

/// The names of the columns that describe a locale depend on the server's version.
const COLLATIONS: &str = "
    SELECT c.oid, c.collisdeterministic,
           coalesce(j ->> 'datlocprovider', j ->> 'collprovider', 'c'),
           coalesce(j ->> 'datlocale', j ->> 'daticulocale', j ->> 'colllocale',
                    j ->> 'colliculocale', j ->> 'datcollate', j ->> 'collcollate', ''),
           coalesce(j ->> 'datctype', j ->> 'collctype', '')
    FROM pg_collation c, pg_database d,
         LATERAL (SELECT CASE c.collprovider WHEN 'd' THEN to_jsonb(d) ELSE to_jsonb(c) END) l (j)
    WHERE d.datname = current_database() AND c.oid = ANY ($1)";

const RELATIVES: &str = "
    SELECT c.oid, n.nspname::text, c.relname::text,
           ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = c.oid ORDER BY 1),
           CASE c.relkind WHEN 'p' THEN ARRAY(
               SELECT attname::text FROM pg_attribute
               WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum) END
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p', 'f') AND c.relpersistence <> 't'
      AND c.oid IN (SELECT inhrelid FROM pg_inherits UNION SELECT inhparent FROM pg_inherits)";

pub(super) async fn server(config: &PostgresTabletConfig) -> Result<Server, String> {
    let target = Target::parse(&config.name, config.url.expose(), config.password_file.clone())?;
    let settings = [QUALIFIED_NAMES, ("statement_timeout", "1min")];
    let mut sql = target.sql_with(&settings).await.map_err(|failure| failure.message)?;
    read(&mut sql, config).await.map_err(|failure| failure.message)
}

async fn read(sql: &mut Sql, config: &PostgresTabletConfig) -> Result<Server, Failure> {
    let mut types = BTreeMap::new();
    let mut types_by_oid = BTreeMap::<u32, Type>::new();
    for row in sql.query(TYPES, &[]).await? {
        let schema: String = row.try_get(1)?;
        let name: String = row.try_get(2)?;
        let kind = match row.try_get(3)? {
            "e" => UserKind::Enum(row.try_get::<_, Vec<_>>(4)?.into_iter().zip(1..).collect()),
            "c" => UserKind::Composite,
            _ => UserKind::Other,
        };
        let ty = UserType { schema: schema.clone(), name: name.clone(), kind }.intern();
        types.insert((schema, name), ty);
        types_by_oid.insert(row.try_get(0)?, ty);
    }
    let column_rows = sql.query(COLUMNS, &[]).await?;
    let used = column_rows.iter().map(|row| row.try_get(5)).chain([Ok(DEFAULT_COLLATION)]);
    let mut collations = BTreeMap::<u32, (Collation, bool)>::new();
    for row in sql.query(COLLATIONS, &[&used.collect::<Result<Vec<u32>, _>>()?]).await? {
        let collation = collation(row.try_get(2)?, row.try_get(3)?, row.try_get(4)?);
        collations.insert(row.try_get(0)?, (collation, row.try_get(1)?));
    }
    let default = collations.remove(&DEFAULT_COLLATION);
    let mut columns = BTreeMap::new();
    for row in column_rows {
        let Some(table) = config.tables.name_of(row.try_get(0)?, row.try_get(1)?) else { continue };
        let oid: u32 = row.try_get(3)?;
        let collation = collations.get(&row.try_get(5)?);
        let is_builtin = tokio_postgres::types::Type::from_oid(oid).is_some();
        let column = SourceColumn {
            type_name: row.try_get(4)?,
            user_type: (!is_builtin).then(|| types_by_oid.get(&oid).copied().unwrap_or(FOREIGN)),
            collation: collation.map(|(collation, _)| *collation),
            is_deterministic: collation.is_none_or(|(_, is_deterministic)| *is_deterministic),
        };
        columns.insert((table, row.try_get(2)?), column);
    }
    let mut relatives = BTreeMap::new();
    let mut parents = BTreeMap::new();
    for row in sql.query(RELATIVES, &[]).await? {
        let oid = row.try_get(0)?;
        let schema = row.try_get(1)?;
        let name = row.try_get(2)?;
        let name = config.tables.name_of(schema, name).unwrap_or_else(|| table_name(schema, name));
        let relative = Relative { name, children: row.try_get(3)?, partitioned: row.try_get(4)? };
        if !relative.children.is_empty() {
            parents.insert(relative.name.clone(), oid);
        }
        relatives.insert(oid, relative);
    }
    let collation = default.map_or(Collation::C, |(collation, _)| collation);
    Ok(Server { collation, types, columns, relatives, parents })
}

fn collation(provider: &str, locale: &str, ctype: &str) -> Collation {
    let is_c = |locale: &str| matches!(locale.split('.').next(), Some("C" | "POSIX"));
    let ctype = if provider == "c" { ctype } else { locale };
    let letters = match (provider, ctype.split(['_', '-', '@', '.']).next()) {
        (_, Some("tr" | "az")) | ("i", Some("lt" | "el")) => Letters::Tailored,
        ("i", _) | ("b", Some("PG")) => Letters::Full,
        _ if matches!(ctype, "C" | "POSIX") => Letters::Ascii,
        _ => Letters::Simple,
    };
    Collation { sorts_by_bytes: provider == "b" || (provider == "c" && is_c(locale)), letters }
}
