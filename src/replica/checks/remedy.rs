//! Remedies for rows that a replica server has refused. The source accepted them, so a constraint
//! that refuses them on the replica does not exist on the source, or does not apply to them there.

use super::onward_publication;
use crate::error::{DISTRIBUTED_WITHOUT_KEY, is_data_exception, sql_state};
use crate::tables::catalog::read_table;
use crate::tables::find::{TypeMismatch, mismatched_types};
use crate::tables::info::TableInfo;
use crate::tables::names::{alter_type, quoted};
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Details, Kind, Problem};
use untorn_pg_client::{Failure, Sql, literal, quote};
use untorn_schema::PROVISIONAL_PREFIX;

/// Looks up a constraint or unique index by table and name, or the one on a partitioned table that
/// it is inherited from. Returns the statement that drops it, and its columns.
const CONSTRAINT: &str = "
    WITH RECURSIVE up(constraint_oid, index_oid, depth) AS (
        SELECT (SELECT oid FROM pg_catalog.pg_constraint WHERE conrelid = $1::text::regclass AND conname = $2),
               (SELECT indexrelid FROM pg_catalog.pg_index JOIN pg_catalog.pg_class c ON c.oid = indexrelid
                WHERE indrelid = $1::text::regclass AND relname = $2), 0
        UNION ALL
        SELECT parent.oid, h.inhparent, depth + 1 FROM up
        LEFT JOIN pg_catalog.pg_constraint k ON k.oid = constraint_oid
        LEFT JOIN pg_catalog.pg_constraint parent ON parent.oid = k.conparentid OR k.contype = 'c' AND parent.conname = k.conname
            AND parent.conrelid IN (SELECT inhparent FROM pg_catalog.pg_inherits WHERE inhrelid = k.conrelid)
        LEFT JOIN pg_catalog.pg_inherits h ON h.inhrelid = index_oid
        WHERE parent.oid IS NOT NULL OR h.inhparent IS NOT NULL)
    SELECT CASE WHEN k.oid IS NOT NULL THEN pg_catalog.format('ALTER TABLE %I.%I DROP CONSTRAINT %I', n.nspname, c.relname, k.conname)
                ELSE pg_catalog.format('DROP INDEX %I.%I', n.nspname, c.relname) END
           || CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE contype = 'f' AND conindid = index_oid)
                   THEN ' CASCADE;' ELSE ';' END,
           ARRAY(SELECT attname::text FROM pg_catalog.pg_index i JOIN pg_catalog.pg_attribute ON attrelid = i.indrelid
                 WHERE i.indexrelid = index_oid AND attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))
    FROM up LEFT JOIN pg_catalog.pg_constraint k ON k.oid = constraint_oid
    JOIN pg_catalog.pg_class c ON c.oid = coalesce(k.conrelid, index_oid) JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    ORDER BY depth DESC LIMIT 1";

/// The statements that turn a primary key into a unique index, if it has this column.
const DEMOTE_KEY: &str = "
    SELECT pg_catalog.format(E'CREATE UNIQUE INDEX %I ON %s (%s);\\nALTER TABLE %2$s DROP CONSTRAINT %4$I CASCADE;\\n',
        $3::text || k.oid, $1::text, pg_catalog.string_agg(pg_catalog.quote_ident(attname), ', '), conname)
    FROM pg_catalog.pg_constraint k JOIN pg_catalog.pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
    WHERE conrelid = $1::text::regclass AND contype = 'p' GROUP BY k.oid, conname HAVING pg_catalog.bool_or(attname = $2)";

/// The statements that drop the foreign keys to a partition's ancestors, which would keep it from being detached.
const DROP_REFERENCES: &str = "
    SELECT pg_catalog.format(E'ALTER TABLE %s.%I DROP CONSTRAINT IF EXISTS %I;\\n', relnamespace::regnamespace, relname, conname)
    FROM pg_catalog.pg_constraint JOIN pg_catalog.pg_class c ON c.oid = conrelid
    WHERE contype = 'f' AND conparentid = 0
        AND confrelid IN (SELECT pg_catalog.pg_partition_ancestors(pg_catalog.to_regclass($1)))
    ORDER BY 1";

/// Adds a remedy to `problem`, derived from the error and the catalog. The session must not be in a
/// failed transaction.
pub(crate) async fn advise(
    sql: &mut Sql,
    problem: Problem,
    failure: &Failure,
    info: &TableInfo,
) -> Result<Problem, Failure> {
    let problem = problem.with_table(&info.schema.name);
    let table = &info.quoted;
    let origin = &failure.origin;
    if let Some(fix) = onward_publication::remedy(sql, failure, table).await? {
        return Ok(problem
            .with_remedy("a publication on this server requires a replica identity")
            .with_sql(fix));
    }
    if let Some(constrained) = failure.table().filter(|_| !origin.constraint.is_empty())
        && let Some(row) = sql.query(CONSTRAINT, &[&constrained, &origin.constraint]).await?.first()
    {
        let columns: BTreeSet<&str> = row.get::<_, Vec<&str>>(1).into_iter().collect();
        let key: BTreeSet<&str> =
            info.key.iter().map(|&index| &*info.schema.columns[index].name).collect();
        return Ok(match sql_state(failure) {
            SqlState::UNIQUE_VIOLATION if info.may_suppress_rows => problem.with_remedy(
                "a trigger or rule on this server may have changed the row's key, or moved it to \
                 another table",
            ),
            SqlState::UNIQUE_VIOLATION if columns == key && !key.is_empty() => problem.with_remedy(
                "another source server has a row with the same key, or had one before it was \
                 removed: delete one of the two at its source, or the old one on the replica",
            ),
            SqlState::UNIQUE_VIOLATION => problem
                .with_remedy(
                    "this is not, or no longer, the source's key: drop it, unless the other row \
                     is wrong",
                )
                .with_sql(row.get::<_, &str>(0)),
            _ => problem
                .with_remedy(
                    "the source has accepted the row, so drop the constraint on the replica",
                )
                .with_sql(row.get::<_, &str>(0)),
        });
    }
    Ok(match sql_state(failure) {
        SqlState::NOT_NULL_VIOLATION | SqlState::CHECK_VIOLATION if !origin.datatype.is_empty() => {
            let what = match &*origin.constraint {
                "" => "NOT NULL".to_owned(),
                name => format!("CONSTRAINT {}", quote(name)),
            };
            let fix = format!(
                "ALTER DOMAIN {}.{} DROP {what};",
                quote(&origin.schema),
                quote(&origin.datatype)
            );
            problem.with_remedy("the source has accepted the value").with_sql(fix)
        }
        SqlState::NOT_NULL_VIOLATION if !origin.column.is_empty() => {
            let root = info.ancestors.last().map_or_else(|| table.clone(), |root| quoted(root));
            let demote =
                sql.query(DEMOTE_KEY, &[&root, &origin.column, &PROVISIONAL_PREFIX]).await?;
            let demote: &str = demote.first().map_or("", |row| row.get(0));
            let fix = format!(
                "{demote}ALTER TABLE {root} ALTER COLUMN {} DROP NOT NULL;",
                quote(&origin.column)
            );
            problem.with_remedy("the source has no value for that column").with_sql(fix)
        }
        SqlState::CHECK_VIOLATION if info.partitioned && origin.constraint.is_empty() => {
            let partition = quoted(&format!("{}_default", info.schema.name));
            let fix = format!("CREATE TABLE {partition} PARTITION OF {table} DEFAULT;");
            problem.with_remedy("none of its partitions accepts the row").with_sql(fix)
        }
        SqlState::CHECK_VIOLATION if origin.constraint.is_empty() && !info.ancestors.is_empty() => {
            let parent = quoted(&info.ancestors[0]);
            let references = sql.query(DROP_REFERENCES, &[&parent]).await?;
            let mut fix: String = references.iter().map(|row| row.get::<_, &str>(0)).collect();
            fix += &format!("ALTER TABLE {parent} DETACH PARTITION {table};");
            problem
                .with_remedy(
                    "at the source, the table has different partition bounds or is not a partition",
                )
                .with_sql(fix)
        }
        SqlState::INVALID_TEXT_REPRESENTATION if origin.routine == "record_in" => {
            let remedy = "a composite type has different attributes on the replica; \
                          `untorn check --connect` prints the required ALTER TYPE";
            problem.with_remedy(remedy)
        }
        SqlState::UNTRANSLATABLE_CHARACTER => problem.with_remedy(
            "the encoding of this database cannot represent a character; use a database with \
             ENCODING 'UTF8'",
        ),
        _ if is_data_exception(failure) => {
            let replica_table = read_table(sql, table).await?;
            let alter = |TypeMismatch { column, replica_type, source_type }| {
                alter_type(table, (&column, &replica_type), &quote(&source_type))
            };
            let fixes: Vec<String> = replica_table
                .iter()
                .flat_map(|found| mismatched_types(&info.schema, found))
                .map(alter)
                .collect();
            if fixes.is_empty() {
                return Ok(problem);
            }
            let problem =
                Problem::from(Details { kind: Kind::ColumnType, ..problem.into_details() });
            problem
                .with_remedy("the column has a different type at the source")
                .with_sql(fixes.join("\n"))
        }
        _ if failure.code == DISTRIBUTED_WITHOUT_KEY => {
            problem.with_sql(format!("SELECT undistribute_table({});", literal(table)))
        }
        SqlState::NO_DATA => problem.with_remedy("restore the row"),
        _ => problem,
    })
}

/// Whether a table belongs to an extension, and all its rows were written when that was created.
pub(crate) async fn has_only_extension_rows(
    sql: &mut Sql,
    quoted: &str,
    relation: &str,
) -> Result<bool, Failure> {
    let query = format!(
        "SELECT FROM pg_catalog.pg_depend d
         WHERE classid = 'pg_catalog.pg_class'::regclass AND objid = $1::text::regclass AND deptype = 'e'
             AND NOT EXISTS (SELECT FROM {relation} t WHERE t.xmin <> d.xmin)"
    );
    Ok(!sql.query(&query, &[&quoted]).await?.is_empty())
}

/// Returns the problem for a table that already has rows before its first copy.
pub(crate) async fn not_empty(
    sql: &mut Sql,
    quoted: &str,
    relation: &str,
) -> Result<Problem, Failure> {
    let referenced = "SELECT FROM pg_catalog.pg_constraint WHERE contype = 'f' AND confrelid = \
         pg_catalog.to_regclass($1)";
    let fix = match sql.query(referenced, &[&quoted]).await?.is_empty() {
        true => format!("TRUNCATE {relation};"),
        // The server refuses to truncate a table that a foreign key references.
        false => format!(
            "BEGIN; SET LOCAL session_replication_role = replica; DELETE FROM {relation}; COMMIT;"
        ),
    };
    let message = format!(
        "table {quoted} already contains rows, but must be empty for the initial copy, unless \
         you rebuild the replica in place (untorn recopy --all)"
    );
    if is_source(sql, quoted).await? {
        let message = format!(
            "table {quoted} already contains rows, and this server is a source for another replica"
        );
        let remedy = "check that source and replica are not exchanged, because a replica's tables must \
                      start empty; to reverse the direction, use `untorn switchover`";
        return Ok(Problem::new(Kind::TableNotEmpty, message).with_remedy(remedy));
    }
    Ok(Problem::new(Kind::TableNotEmpty, message).with_sql(fix))
}

/// Whether the server may send a table's changes elsewhere. No remedy may delete rows there.
pub(crate) async fn is_source(sql: &mut Sql, quoted: &str) -> Result<bool, Failure> {
    let query = "SELECT FROM pg_catalog.pg_replication_slots WHERE database = pg_catalog.current_database()
        UNION SELECT FROM pg_catalog.pg_publication p WHERE puballtables OR pg_catalog.to_regclass($1) IN (
            SELECT coalesce(a.relid::oid, t.relid) FROM pg_catalog.pg_get_publication_tables(p.pubname::text) t
            LEFT JOIN pg_catalog.pg_partition_ancestors(t.relid) a ON true)";
    Ok(!sql.query(query, &[&quoted]).await?.is_empty())
}

/// Adds to a privilege problem the statements that grant what the role lacks on these tables, their
/// schemas, and the schemas of their types.
pub(crate) async fn advise_grants(sql: &mut Sql, problem: Problem, tables: &[String]) -> Problem {
    let query = "
        WITH t AS (SELECT c.oid, n.oid AS schema, n.nspname, c.relname
                   FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                   WHERE n.nspname || '.' || c.relname = ANY ($1::text[]))
        SELECT pg_catalog.format('GRANT USAGE ON SCHEMA %I TO %I;', nspname, current_user), name
        FROM pg_catalog.pg_namespace n, pg_catalog.unnest($1::text[]) name
        WHERE pg_catalog.starts_with(name, nspname || '.') AND NOT pg_catalog.has_schema_privilege(n.oid, 'USAGE')
        UNION SELECT pg_catalog.format('GRANT USAGE ON SCHEMA %s TO %I;', typnamespace::regnamespace, current_user), nspname || '.' || relname
        FROM t JOIN pg_catalog.pg_attribute ON attrelid = t.oid JOIN pg_catalog.pg_type y ON y.oid = atttypid
        WHERE NOT pg_catalog.has_schema_privilege(typnamespace, 'USAGE') AND typnamespace <> schema
        UNION SELECT pg_catalog.format('GRANT SELECT, INSERT, UPDATE, DELETE ON %I.%I TO %I;', nspname, relname, current_user), nspname || '.' || relname
        FROM t, pg_catalog.unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) p WHERE NOT pg_catalog.has_table_privilege(t.oid, p)
        ORDER BY 1";
    let rows = sql.query(query, &[&tables]).await.unwrap_or_default();
    let mut grants: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    grants.dedup();
    match rows.first() {
        Some(row) => problem.with_table(row.get::<_, &str>(1)).with_sql(grants.join("\n")),
        None => problem,
    }
}
