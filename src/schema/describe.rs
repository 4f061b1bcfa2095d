//! Reads a server's schema from its catalog.

use crate::object::{Id, Kind, Object, Schema};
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

/// Describes the schema, in an open transaction.
pub(crate) async fn describe(sql: &mut Sql) -> Result<Schema, Failure> {
    sql.text(&format!("SAVEPOINT described; {SETTINGS}")).await?;
    let rows = sql.query(include_str!("describe.sql"), &[]).await?;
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
    let object = Object {
        definition: text("definition")?,
        removal: text("removal")?,
        parts: row.try_get("parts").ok()?,
        owner: text("owner")?,
        origin: text("origin")?,
        rank: row.try_get("rank").ok()?,
    };
    Some((Id { parent: text("parent")?, kind, name: text("name")? }, object))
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
    sql: Option<Sql>,
    wal: Option<String>,
    version: Option<String>,
    last: Option<Arc<Schema>>,
}

impl Watch {
    #[must_use]
    pub fn new(target: Target) -> Self {
        Self { target, sql: None, wal: None, version: None, last: None }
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
                let schema = name.read_catalog(&self.target, describe(&mut sql)).await?;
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
