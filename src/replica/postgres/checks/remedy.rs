//! Remedies for rows that a replica server has refused. The source accepted them, so a constraint
//! that refuses them on the replica does not exist on the source, or does not apply to them there.

use super::onward_publication;
use crate::error::{DISTRIBUTED_WITHOUT_KEY, is_data_exception, sql_state};
use crate::tables::catalog::read_table;
use crate::tables::find::{TypeMismatch, mismatched_types};
use crate::tables::info::TableInfo;
use crate::tables::names::quoted;
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Details, Kind, Problem};
use untorn_pg_client::{Failure, Sql, quote};
use untorn_schema::repairs::{self, Constraint};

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

    // An index row is too large. The index may be a key, so dropping it is not the usual remedy.
    if sql_state(failure) == SqlState::PROGRAM_LIMIT_EXCEEDED && !origin.constraint.is_empty() {
        return Ok(problem.with_remedy(
            "if the source has this index too, it has compressed the value with another method: \
             set default_toast_compression in the source's database to the method that its \
             writers use, or shorten the value; otherwise drop the index on the replica",
        ));
    }

    // If the error names a constraint of a table, the usual remedy is to drop it.
    if !origin.constraint.is_empty()
        && let Some(constrained) = failure.table()
        && let Some(Constraint { columns, removal }) =
            repairs::find_constraint(sql, &constrained, &origin.constraint).await?
    {
        let key: BTreeSet<String> =
            info.key.iter().map(|&index| info.schema.columns[index].name.clone()).collect();
        return Ok(match sql_state(failure) {
            SqlState::UNIQUE_VIOLATION if info.may_suppress_rows => problem.with_remedy(
                "a trigger or rule on this server may have changed the row's key, or moved it to \
                 another table",
            ),
            // untorn needs the index on the source's key, so it must not be dropped.
            SqlState::UNIQUE_VIOLATION if columns == key && !key.is_empty() => problem.with_remedy(
                "another source server has a row with the same key, or had one before it was \
                 removed: delete one of the two at its source, or the old one on the replica",
            ),
            SqlState::UNIQUE_VIOLATION => problem
                .with_remedy(
                    "this is not, or no longer, the source's key: drop it, unless the other row \
                     is wrong",
                )
                .with_sql(removal),
            _ => problem
                .with_remedy(
                    "the source has accepted the row, so drop the constraint on the replica",
                )
                .with_sql(removal),
        });
    }
    advise_by_state(sql, problem, failure, info).await
}

/// Whether a row of a mirrored table is within the bounds of an attached one (rule "mirrors").
pub(crate) fn is_mirror_conflict(failure: &Failure) -> bool {
    let origin = &failure.origin;
    sql_state(failure) == SqlState::CHECK_VIOLATION
        && origin.routine == "exec_stmt_raise"
        && origin.constraint.is_empty()
        && !origin.column.is_empty()
}

/// Adds the remedy for an error that names no constraint of a table, according to its SQLSTATE.
async fn advise_by_state(
    sql: &mut Sql,
    problem: Problem,
    failure: &Failure,
    info: &TableInfo,
) -> Result<Problem, Failure> {
    let table = &info.quoted;
    let origin = &failure.origin;
    Ok(match sql_state(failure) {
        // An error that names a data type comes from a domain's constraint.
        SqlState::NOT_NULL_VIOLATION | SqlState::CHECK_VIOLATION if !origin.datatype.is_empty() => {
            let domain = format!("{}.{}", quote(&origin.schema), quote(&origin.datatype));
            let fix = repairs::drop_domain_constraint(&domain, &origin.constraint);
            problem.with_remedy("the source has accepted the value").with_sql(fix)
        }
        SqlState::NOT_NULL_VIOLATION if !origin.column.is_empty() => {
            let root = info.ancestors.last().map_or_else(|| table.clone(), |root| quoted(root));
            let fix = repairs::allow_null(sql, &root, &origin.column).await?;
            problem.with_remedy("the source has no value for that column").with_sql(fix)
        }
        // The trigger of a mirror names the partition that is in the way, and that one's parent.
        SqlState::CHECK_VIOLATION if is_mirror_conflict(failure) => {
            let partition = failure.table().unwrap_or_default();
            let fix = repairs::detach_referenced(sql, &partition, &origin.column).await?;
            problem.with_remedy("the sources' partition bounds differ").with_sql(fix)
        }
        // PostgreSQL reports a row outside the partition bounds as a check violation without a
        // constraint name. The table may be the partitioned one, as here, or a partition, as below.
        SqlState::CHECK_VIOLATION if info.partitioned && origin.constraint.is_empty() => {
            let partition = quoted(&format!("{}_default", info.schema.name));
            let fix = repairs::add_default_partition(&partition, table);
            problem.with_remedy("none of its partitions accepts the row").with_sql(fix)
        }
        SqlState::CHECK_VIOLATION if origin.constraint.is_empty() && !info.ancestors.is_empty() => {
            let fix = repairs::detach_referenced(sql, table, &quoted(&info.ancestors[0])).await?;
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
        SqlState::UNTRANSLATABLE_CHARACTER if origin.routine.starts_with("json") => problem
            .with_remedy(
                "jsonb cannot store \\u0000, or an escaped character that the database's encoding \
                 lacks; correct the value at the source",
            ),
        SqlState::UNTRANSLATABLE_CHARACTER => problem.with_remedy(
            "the encoding of this database cannot represent a character; use a database with \
             ENCODING 'UTF8'",
        ),
        _ if is_data_exception(failure) => advise_on_types(sql, problem, info).await?,
        _ if failure.code == DISTRIBUTED_WITHOUT_KEY => {
            problem.with_sql(repairs::undistribute(table))
        }
        // untorn raises this itself if a change needs a row that the replica lacks.
        SqlState::NO_DATA => problem.with_remedy("restore the row"),
        _ => problem,
    })
}

/// Adds the statements that give columns their source's types, if any have other types.
async fn advise_on_types(
    sql: &mut Sql,
    problem: Problem,
    info: &TableInfo,
) -> Result<Problem, Failure> {
    let Some(found) = read_table(sql, &info.quoted).await? else { return Ok(problem) };
    let mut fixes = Vec::new();
    for mismatch in mismatched_types(&info.schema, &found) {
        let TypeMismatch { column, replica_type, source_type } = mismatch;
        fixes.push(repairs::convert(&info.quoted, (&column, &replica_type), &quote(&source_type)));
    }
    if fixes.is_empty() {
        return Ok(problem);
    }
    let problem = Problem::from(Details { kind: Kind::ColumnType, ..problem.into_details() });
    Ok(problem
        .with_remedy("the column has a different type at the source")
        .with_sql(fixes.join("\n")))
}

/// Whether a table belongs to an extension, and has only the rows that CREATE EXTENSION wrote.
pub(crate) async fn has_only_extension_rows(
    sql: &mut Sql,
    quoted: &str,
    relation: &str,
) -> Result<bool, Failure> {
    // Such rows have the same `xmin` as the table's dependency on the extension.
    let query = format!(
        "SELECT FROM pg_catalog.pg_depend d
         WHERE classid = 'pg_catalog.pg_class'::regclass AND objid = $1::text::regclass
           AND deptype = 'e'
             AND NOT EXISTS (SELECT FROM {relation} t WHERE t.xmin <> d.xmin)"
    );
    Ok(!sql.query(&query, &[&quoted]).await?.is_empty())
}

/// Returns a transaction in which an administrator can run these statements on tables that reject
/// writes.
pub(crate) async fn repair_sql(sql: &mut Sql, statements: &str) -> Result<String, Failure> {
    let citus = "SELECT true FROM pg_catalog.pg_extension WHERE extname = 'citus'";
    // The shards have triggers of their own.
    let propagation = match sql.text(citus).await? {
        Some(_) => "SET LOCAL citus.propagate_set_commands = local; ",
        None => "",
    };
    Ok(format!(
        "BEGIN; {propagation}SET LOCAL session_replication_role = replica; {statements} COMMIT;"
    ))
}

/// Returns the problem for a table that already has rows before its first copy.
pub(crate) async fn not_empty(
    sql: &mut Sql,
    quoted: &str,
    relation: &str,
) -> Result<Problem, Failure> {
    let obstacles = "SELECT FROM pg_catalog.pg_constraint
        WHERE contype = 'f' AND confrelid = pg_catalog.to_regclass($1)
        UNION ALL SELECT FROM pg_catalog.pg_trigger
        WHERE tgrelid = pg_catalog.to_regclass($1) AND tgname = 'untorn_guard'";
    let fix = if sql.query(obstacles, &[&quoted]).await?.is_empty() {
        format!("TRUNCATE {relation};")
    } else {
        // The server refuses to truncate a table that a foreign key references, and a table that
        // has been replicated before rejects writes.
        repair_sql(sql, &format!("DELETE FROM {relation};")).await?
    };
    let message = format!(
        "table {quoted} already contains rows, but must be empty for the initial copy, unless \
         you rebuild the replica in place (untorn recopy --all)"
    );

    // The user may have mixed up source and replica, and the fix would then delete production data.
    if is_source(sql, quoted).await? {
        let message = format!(
            "table {quoted} already contains rows, and this server is a source for another replica"
        );
        let remedy = "check that source and replica are not exchanged, because a replica's \
            tables must start empty; to reverse the direction, use `untorn switchover`";
        return Ok(Problem::new(Kind::TableNotEmpty, message).with_remedy(remedy));
    }
    Ok(Problem::new(Kind::TableNotEmpty, message).with_sql(fix))
}

/// Whether the server may send a table's changes elsewhere. No remedy may delete rows there.
pub(crate) async fn is_source(sql: &mut Sql, quoted: &str) -> Result<bool, Failure> {
    let query = "SELECT FROM pg_catalog.pg_replication_slots
        WHERE database = pg_catalog.current_database()
        UNION SELECT FROM pg_catalog.pg_publication p
        WHERE puballtables OR pg_catalog.to_regclass($1) IN (
            SELECT coalesce(a.relid::oid, t.relid)
            FROM pg_catalog.pg_get_publication_tables(p.pubname::text) t
            LEFT JOIN pg_catalog.pg_partition_ancestors(t.relid) a ON true)";
    Ok(!sql.query(query, &[&quoted]).await?.is_empty())
}

/// Adds to a privilege problem the statements that grant what the role lacks on these tables, their
/// schemas, and the schemas of their types.
pub(crate) async fn advise_grants(sql: &mut Sql, problem: Problem, tables: &[String]) -> Problem {
    let query = include_str!("missing_grants.sql");
    let rows = sql.query(query, &[&tables]).await.unwrap_or_default();
    let mut grants: Vec<&str> = rows.iter().map(|row| row.get("statement")).collect();
    grants.dedup();
    match rows.first() {
        Some(row) => {
            problem.with_table(row.get::<_, &str>("table_name")).with_sql(grants.join("\n"))
        }
        None => problem,
    }
}
