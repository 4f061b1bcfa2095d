//! The checks and changes with which a switchover sets up the *way back*: replication from the
//! promoted replica to the former sources, without a copy.
//!
//! Skipping the copy is correct only if both sides have the same rows. The `require_` and `check_`
//! functions refuse setups in which the sides could differ, or the way back would fail. A
//! [`Standstill`] proves that no row changes between the last applied commit and the first cut of
//! the opposite direction.

use super::{Session, migrate_primary};
use crate::error::sql_state;
use crate::limits::PLACEMENT_SAMPLE_ROWS;
use crate::servers::Servers;
use crate::sessions::take_over::{PROMOTED_FORMAT, from_bigint};
use crate::tables::at_all_servers::checksum_sql;
use crate::tables::names::quoted;
use futures::future::try_join_all;
use std::time::Instant;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_core::record::TableSchema;
use untorn_pg_client::settings::ACT_AS_REPLICA;
use untorn_pg_client::{Failure, Sql, Target, literal, own_schema, quote};
use untorn_schema::failover::triggers_that_fire_twice;
use untorn_schema::{History, SourceCatalogs, Watch};

/// How often a table that differs between servers is compared.
const COMPARISON_ATTEMPTS: usize = 3;

/// Returns a text that identifies a running database, regardless of the address and user with which
/// it is reached.
pub async fn database_id(target: &Target) -> Result<String, Problem> {
    let query = "SELECT (extract(epoch FROM pg_catalog.pg_postmaster_start_time()),
                         pg_catalog.current_setting('port'), pg_catalog.current_database())";
    Ok(Session::open(target).await?.text(query).await?.unwrap_or_default())
}

/// Returns the transaction log that a server belongs to, if any, and the last entry that it
/// applied.
pub async fn progress(target: &Target) -> Result<Option<(String, LogPosition)>, Problem> {
    let mut session = Session::open(target).await?;
    let has_progress = own_schema::has_table(&session.sql, "progress").await;
    if !session.check(has_progress)? {
        return Ok(None);
    }
    let rows = session.sql.query("SELECT log_id, position FROM untorn.progress", &[]).await;
    let rows = session.check(rows)?;
    let Some(row) = rows.first() else { return Ok(None) };
    let position = LogPosition(from_bigint(row.get("position")));
    Ok(Some((row.get("log_id"), position)))
}

pub async fn is_promoted(target: &Target) -> Result<bool, Problem> {
    let query = format!("SELECT true FROM untorn.progress WHERE format = {PROMOTED_FORMAT}");
    Ok(Session::open(target).await?.text(&query).await?.is_some())
}

/// Refuses a replica on which an operator has skipped transactions.
pub async fn require_none_skipped(target: &Target) -> Result<(), Problem> {
    match Session::open(target).await?.text("SELECT true FROM untorn.skipped LIMIT 1").await? {
        None => Ok(()),
        Some(_) => Err(target
            .label()
            .problem(Kind::Other, "transactions have been skipped")
            .with_remedy("once `untorn verify` finds no difference, clear the list")
            .with_sql("TRUNCATE untorn.skipped;")),
    }
}

/// Refuses a publication that omits rows, columns or kinds of changes, because the replica may then
/// differ from its source.
pub async fn require_all_rows(target: &Target, publication: &str) -> Result<(), Problem> {
    let query = format!(
        "SELECT true FROM pg_catalog.pg_publication p WHERE pubname = {}
         AND (NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate) OR EXISTS (
             SELECT FROM pg_catalog.pg_publication_rel
             WHERE prpubid = p.oid AND (prqual IS NOT NULL OR prattrs IS NOT NULL)))",
        literal(publication)
    );
    match Session::open(target).await?.text(&query).await? {
        None => Ok(()),
        Some(_) => Err(target
            .label()
            .problem(
                Kind::Other,
                format!("publication {publication:?} omits rows, columns or changes"),
            )
            .with_remedy("use `untorn promote` instead")),
    }
}

/// Checks that the existing rows are on the servers where the configuration would put them. A
/// sharded table is only sampled: its first rows in storage, and its lowest and highest key.
///
/// `logins` has a login for each server that can read its tables. `is_exempt` takes a server's
/// index and a table's name, and returns whether to skip that table there.
pub async fn check_placement(
    servers: &Servers,
    logins: &[Target],
    tables: &[TableSchema],
    is_exempt: impl Fn(usize, &str) -> bool,
) -> Result<(), Problem> {
    for (index, target) in logins.iter().enumerate() {
        let mut session = Session::open(target).await?;
        for table in tables {
            let name = quoted(&table.name);
            let sharding = session.check(servers.sharding(table))?;
            let exists = format!("SELECT pg_catalog.to_regclass({})", literal(&name));
            if sharding.servers() == [index]
                || sharding.is_everywhere()
                || is_exempt(index, &table.name)
                || session.text(&exists).await?.is_none()
            {
                continue;
            }

            let query = match sharding.column(table) {
                // The distribution column may have no index, so its extremes are not looked up.
                Some(column) if servers.distribution().is_some() => format!(
                    "SELECT {} FROM {name} LIMIT {PLACEMENT_SAMPLE_ROWS}",
                    quote(&column.name)
                ),
                Some(key) if sharding.rule().is_some() => {
                    let select = format!("SELECT {} FROM {name}", quote(&key.name));
                    format!(
                        "({select} LIMIT {PLACEMENT_SAMPLE_ROWS})
                         UNION ALL ({select} ORDER BY 1 LIMIT 1)
                         UNION ALL ({select} ORDER BY 1 DESC LIMIT 1)"
                    )
                }
                // The whole table belongs on another server, so any row here is misplaced.
                _ => format!("SELECT 'any' FROM {name} LIMIT 1"),
            };

            let rows = session.sql.rows(&query).await;
            let mut keys = session.check(rows)?.into_iter().flatten().flatten();
            if let Some(key) = keys
                .find(|key| sharding.servers()[sharding.shard_of_value(key.as_bytes())] != index)
            {
                let message = format!(
                    "table {name} has a row here (key: {key}) that the configuration places on \
                     another server"
                );
                let problem = target.label().problem(Kind::TableDefinition, message);
                return Err(
                    problem.with_remedy("state the application's rule in [[replica.sharded]]")
                );
            }
        }
    }
    Ok(())
}

/// How the rows of a table compare between servers.
#[derive(PartialEq)]
pub enum Contents {
    Empty,
    Equal,
    /// The server of this index has other rows than the first.
    DiffersAt(usize),
}

/// Compares each table between the servers of these logins.
pub async fn compare_contents(
    logins: &[Target],
    tables: &[&TableSchema],
) -> Result<Vec<Contents>, Problem> {
    let mut sessions = try_join_all(logins.iter().map(Session::open)).await?;
    let mut all = Vec::new();
    for table in tables {
        let query = checksum_sql(&quoted(&table.name), table);
        let mut contents = Contents::Empty;
        // The application may just be writing a row to one server after the other.
        for _ in 0..COMPARISON_ATTEMPTS {
            let sums = try_join_all(sessions.iter_mut().map(|one| one.text(&query))).await?;
            contents = match sums.iter().position(|sum| *sum != sums[0]) {
                Some(server) => Contents::DiffersAt(server),
                None if sums.contains(&None) => Contents::Empty,
                None => Contents::Equal,
            };
            if !matches!(contents, Contents::DiffersAt(_)) {
                break;
            }
        }
        all.push(contents);
    }
    Ok(all)
}

/// Checks that every server has the same rows in the tables that no distribution column spreads.
pub async fn check_undistributed(
    servers: &Servers,
    logins: &[Target],
    tables: &[TableSchema],
) -> Result<(), Problem> {
    let Some(distribution) = servers.distribution() else { return Ok(()) };

    // Only one server's rows of a table in `[[source.shared]]` count, so it may differ.
    let tables: Vec<&TableSchema> = tables
        .iter()
        .filter(|table| !distribution.columns.spreads(table) && !servers.is_shared(&table.name))
        .collect();
    for (table, contents) in tables.iter().zip(compare_contents(logins, &tables).await?) {
        if let Contents::DiffersAt(server) = contents {
            let message = format!(
                "table {} belongs on every server, but has other rows here than on {}, so the way \
                 back cannot place its changes",
                quoted(&table.name),
                logins[0].name()
            );
            let remedy = format!(
                "give the servers the same rows, add {} to the table, or name the column that \
                 selects its server with `untorn init --place` or in [[replica.placement]]; if \
                 only the first server's rows matter, name the table with `untorn init --shared`",
                distribution.columns.default
            );
            return Err(logins[server].label().problem(Kind::Other, message).with_remedy(remedy));
        }
    }
    Ok(())
}

/// Returns those of these tables that are shared and differ between the servers, each with the
/// index of a server whose rows are not those of the first.
pub async fn find_unequal_shared<'a>(
    servers: &Servers,
    logins: &[Target],
    tables: &'a [TableSchema],
) -> Result<Vec<(&'a str, usize)>, Problem> {
    let shared = Vec::from_iter(tables.iter().filter(|table| servers.is_shared(&table.name)));
    let mut unequal = Vec::new();
    for (table, contents) in shared.iter().zip(compare_contents(logins, &shared).await?) {
        if let Contents::DiffersAt(server) = contents {
            unequal.push((table.name.as_str(), server));
        }
    }
    Ok(unequal)
}

/// Removes a server's state as a replica, if it has a row in `untorn.progress` that satisfies the
/// SQL `condition`.
pub(super) async fn forget(sql: &mut Sql, condition: &str) -> Result<(), Failure> {
    if own_schema::has_table(sql, "progress").await? {
        migrate_primary(sql).await?;
        sql.text(&include_str!("forget.sql").replace(":condition", condition)).await?;
    }
    Ok(())
}

/// Lets a server that was once promoted become a replica again. `untorn.missing` stays.
pub async fn forget_promotion(target: &Target) -> Result<(), Problem> {
    let mut session = Session::open(target).await?;
    session.text(ACT_AS_REPLICA).await?;
    let forgotten = forget(&mut session.sql, &format!("format = {PROMOTED_FORMAT}")).await;
    session.check(forgotten)
}

/// Refuses a server on which a trigger or a rule would repeat what it has done at the source.
pub async fn require_no_trigger_fires_twice(target: &Target) -> Result<(), Problem> {
    let catalog = Watch::of_replica(target.clone()).read().await;
    let catalog = catalog.map_err(|failure| super::problem_at(target, failure))?;
    let steps = triggers_that_fire_twice(&catalog);
    if steps.is_empty() {
        return Ok(());
    }
    let statements: Vec<String> = steps.into_iter().map(|step| step.sql).collect();
    let problem = target
        .label()
        .problem(Kind::Other, "triggers or rules with ENABLE ALWAYS would fire a second time here");
    Err(problem.with_sql(statements.join("\n")))
}

/// Refuses a server on which the role could not run the sources' migrations.
pub async fn require_schema_privileges(target: &Target) -> Result<(), Problem> {
    let query = include_str!("schema_privileges.sql");
    let Some(fixes) = Session::open(target).await?.text(query).await? else { return Ok(()) };
    let message = "the role lacks privileges that replica.follow_schema needs";
    Err(target.label().problem(Kind::ReplicaPrivilege, message).with_sql(fixes))
}

/// Makes a former primary's objects follow those of the same names in these catalogs. `successor`
/// is its former replica.
pub async fn adopt_schema(
    target: &Target,
    catalogs: &SourceCatalogs,
    successor: &Target,
    history: History<'_>,
) -> Result<(), Problem> {
    let mut successor = Session::open(successor).await?;
    let mut session = Session::open(target).await?;

    session.text(ACT_AS_REPLICA).await?;
    let migrated = migrate_primary(&mut session.sql).await;
    session.check(migrated)?;
    // An older version may have promoted the successor.
    let migrated = migrate_primary(&mut successor.sql).await;
    successor.check(migrated)?;
    session.text("BEGIN; SET LOCAL search_path = ''").await?;
    let adopted =
        untorn_schema::adopt(&mut session.sql, catalogs, &mut successor.sql, history).await;
    session.check(adopted)?;
    session.text("COMMIT").await?;
    Ok(())
}

/// Proves that no published row of a server changes between `begin` and `end`.
///
/// Table locks would block the promotion, so at first a temporary replication slot only records any
/// writes. `lock` then blocks writers, and checks that the slot has recorded none.
pub struct Standstill<'a> {
    /// Owns the temporary slot.
    reader: Session<'a>,
    /// Holds the table locks.
    writer: Session<'a>,
}

/// The SQL expression for the name of the temporary slot.
const SLOT: &str = "('untorn_switchover_' || pg_catalog.pg_backend_pid())::name";

impl<'a> Standstill<'a> {
    /// Starts to watch a database for writes. `reader` may replicate from it, and `writer` may
    /// write to it.
    pub async fn begin(reader: &'a Target, writer: &'a Target) -> Result<Self, Problem> {
        let mut reader = Session::open(reader).await?;
        let writer = Session::open(writer).await?;
        reader
            .text(&format!(
                "SELECT pg_catalog.pg_create_logical_replication_slot({SLOT}, 'pgoutput', true)"
            ))
            .await?;
        Ok(Self { reader, writer })
    }

    /// Locks the tables against writers. Fails if a published row has changed since the standstill
    /// began.
    pub async fn lock(
        &mut self,
        publication: &str,
        tables: &[TableSchema],
        deadline: Instant,
    ) -> Result<(), Problem> {
        let locks: String = tables
            .iter()
            .map(|table| format!("LOCK {} IN SHARE MODE;", quoted(&table.name)))
            .collect();
        // A vacuum may hold a conflicting lock. The slot keeps watching meanwhile.
        while let Err(failure) = self.writer.sql.text(&format!("BEGIN; {locks}")).await {
            if sql_state(&failure) != SqlState::LOCK_NOT_AVAILABLE || Instant::now() >= deadline {
                return self.writer.check(Err(failure));
            }
            self.writer.text("ROLLBACK").await?;
        }

        // A slot decodes only flushed WAL. Committing this message flushes any earlier asynchronous
        // commits.
        self.reader.text("SELECT pg_catalog.pg_logical_emit_message(true, 'untorn', '')").await?;

        // A Relation message precedes each table's first change. It consists of `R`, a 4-byte OID,
        // and then the names of the schema and the table. Ignore untorn's own tables and
        // `cron.job`, to which the promotion itself writes.
        let changes = format!(
            r"SELECT true FROM pg_catalog.pg_logical_slot_peek_binary_changes({SLOT}, NULL, NULL,
                  'proto_version', '1', 'publication_names', {})
              WHERE substring(data FOR 1) = 'R' AND substring(data FROM 6 FOR 7) <> E'untorn\\000'
                  AND substring(data FROM 6 FOR 9) <> E'cron\\000job\\000'",
            literal(&quote(publication))
        );
        if self.reader.text(&changes).await?.is_some() {
            return Err(self
                .reader
                .target
                .label()
                .problem(Kind::Other, "rows were written during the switchover"));
        }

        self.reader.text(&format!("SELECT pg_catalog.pg_drop_replication_slot({SLOT})")).await?;
        Ok(())
    }

    /// Lets writers continue. Succeeds only if the locks have lasted until now.
    pub async fn end(mut self) -> Result<(), Problem> {
        self.writer.text("COMMIT").await?;
        Ok(())
    }
}
