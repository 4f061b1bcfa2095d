//! Reads a server's schema from its catalog.

use crate::object::{Id, Kind, Object, Schema};
use crate::tokens::with_quoted_json;
use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use std::sync::Arc;
use tokio_postgres::Row;
use untorn_pg_client::catalog_version::WAL;
use untorn_pg_client::lock_guard::GuardedName;
use untorn_pg_client::{Failure, Sql, Target};

/// The catalog often has no statistics, and its plans must not depend on them.
const SETTINGS: &str = "SET LOCAL search_path = ''; SET LOCAL quote_all_identifiers = on;
    SET LOCAL enable_seqscan = on; SET LOCAL enable_nestloop = off;
    SET LOCAL work_mem = '64MB'";

/// Describes the replica's schema, in an open transaction.
pub(crate) async fn describe(sql: &mut Sql) -> Result<Schema, Failure> {
    describe_server(sql, true).await
}

/// A source's definitions must be complete, so only a replica's may be [`crate::object::LOCKED`].
async fn describe_server(sql: &mut Sql, is_replica: bool) -> Result<Schema, Failure> {
    sql.text(&format!("SAVEPOINT described; {SETTINGS}")).await?;
    let rows = sql.query(include_str!("describe.sql"), &[&is_replica]).await?;
    sql.text("ROLLBACK TO described; RELEASE described").await?;
    // The server's functions return NULL for an object that is dropped meanwhile.
    let objects = rows.iter().map(object).collect::<Option<_>>();
    objects.map(Schema).ok_or_else(|| {
        Failure::connection("the schema changed while it was read, or has names that are not UTF-8")
    })
}

fn object(row: &Row) -> Option<(Id, Object)> {
    let text = |column| row.try_get::<_, String>(column).ok();
    let kind = Kind::deserialize(StrDeserializer::<Error>::new(&text("kind")?)).ok()?;
    let sql = |column| text(column).map(with_quoted_json);
    let mut parts: Vec<String> = row.try_get("parts").ok()?;
    let object = Object {
        definition: sql("definition")?,
        removal: sql("removal")?,
        maintain: parts.pop_if(|_| kind == Kind::Privileges),
        parts,
        owner: text("owner")?,
        origin: text("origin")?,
        rank: row.try_get("rank").ok()?,
    };
    Some((Id { parent: sql("parent")?, kind, name: sql("name")? }, object))
}

async fn read_version(sql: &mut Sql) -> Result<Option<String>, Failure> {
    // Planning this query takes longer than running it, and it has no join whose plan could
    // become outdated.
    let rows = sql.query_cached(include_str!("version.sql"), &[]).await?;
    Ok(rows.first().map(|row| row.try_get("version")).transpose()?)
}

/// Polls a server's schema, and describes it again only if its catalog has changed.
pub struct Watch {
    pub target: Target,
    is_replica: bool,
    sql: Option<Sql>,
    wal: Option<String>,
    version: Option<String>,
    last: Option<Arc<Schema>>,
}

impl Watch {
    #[must_use]
    pub fn new(target: Target) -> Self {
        Self { target, is_replica: false, sql: None, wal: None, version: None, last: None }
    }

    /// Such a watch does not wait for the refresh of a materialized view.
    #[must_use]
    pub fn of_replica(target: Target) -> Self {
        Self { is_replica: true, ..Self::new(target) }
    }

    /// Returns the same `Arc` while the schema is unchanged. A schema that is being changed may be
    /// described inconsistently, but never twice in a row.
    pub async fn read(&mut self) -> Result<Arc<Schema>, Failure> {
        // The lock timeout is below the default `deadlock_timeout`, so this session is canceled
        // before a migration can become a deadlock victim.
        let settings = [("search_path", ""), ("lock_timeout", "300ms")];
        let mut sql = match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => sql,
            None => self.target.sql_with(&settings).await?,
        };
        let wal = sql.text(WAL).await?;
        if wal != self.wal {
            let mut version = read_version(&mut sql).await?;
            if version != self.version {
                // Describing a view locks its tables until the statement ends.
                let name = GuardedName::random();
                sql.text(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {}", name.set_sql()))
                    .await?;
                // It must come from the same snapshot. Otherwise an object that is created now and then dropped
                // would stay in the description.
                version = read_version(&mut sql).await?;
                let described = describe_server(&mut sql, self.is_replica);
                let schema = name.read_catalog(&self.target, described).await?;
                sql.text("COMMIT").await?;
                if self.last.as_deref() != Some(&schema) {
                    self.last = Some(Arc::new(schema));
                }
            }
            (self.wal, self.version) = (wal, version);
        }
        self.sql = Some(sql);
        Ok(self.last.clone().unwrap_or_default())
    }
}
