//! Decides whether rows must wait for their migration.
//!
//! A migration can usually be postponed. But some migrations [move
//! rows](untorn_schema::moved_rows): they change what a table or a view shows. Committing
//! the transaction's other changes first would show readers only a part of it.
//!
//! Waiting helps only if the event triggers have held readers before the transaction. With polling
//! alone, its rows are visible before a reading shows the change.

use super::{Follower, Schemas};
use crate::sessions::all_servers::Sessions;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql};
use untorn_schema::{Catalog, Extent, MovedRows, moved_rows};

impl Follower {
    /// Finds out whether a migration to these schemas would change which rows a table shows.
    async fn moved_rows(
        &self,
        sql: &mut Sql,
        replica: &Catalog,
        Schemas { catalogs, names, .. }: &Schemas,
    ) -> Result<MovedRows, Failure> {
        let (sources, baseline) = self.inputs(self.first(), catalogs);
        let extent = names.as_ref().map_or(Extent::Changed(baseline.as_deref()), Extent::Named);
        moved_rows(sql, replica, (&sources, extent)).await
    }

    /// Whether waiting for a migration can keep a transaction whole.
    fn may_wait_for_migration(&self) -> bool {
        !self.machine().notes.relies_on_polling()
    }

    /// Whether the open transaction must not commit without its migration to these schemas.
    pub(super) async fn alters_rows(
        &self,
        session: &mut Sessions,
        schemas: &Schemas,
    ) -> Result<bool, Failure> {
        if !self.may_wait_for_migration() {
            return Ok(false);
        }
        // The servers migrate together, so the first stands for all. `iter_mut` does not change the
        // current session, so the caller's error is still attributed to the server that failed.
        let Some(session) = session.iter_mut().next() else { return Ok(false) };
        let replica = self.first().describer().describe(&mut session.sql).await?;
        Ok(self.moved_rows(&mut session.sql, &replica, schemas).await?.alters_table)
    }

    /// Whether a hold must not end without a migration. No source is queried, because an
    /// unavailable source may be what delays the migration.
    pub(super) async fn has_moved_rows(&self) -> Result<bool, Problem> {
        if !self.may_wait_for_migration() {
            return Ok(false);
        }
        let schemas = Schemas::read(self.machine().latest());
        // Use a separate session, because the catalog watcher must not read the tables while they
        // are being checked.
        let describe = async {
            let mut sql = self.first().target.sql_with(&[("lock_timeout", "300ms")]).await?;
            sql.text("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
            self.first().describer().describe(&mut sql).await
        };
        let replica = Box::pin(describe).await.map_err(|failure| self.first().problem(&failure))?;
        let compare = async {
            let mut sql = self.first().target.sql().await?;
            self.moved_rows(&mut sql, &replica, &schemas).await
        };
        let moved = compare.await.map_err(|failure| self.first().problem(&failure))?;
        Ok(moved.drops_table || moved.alters_table)
    }
}
