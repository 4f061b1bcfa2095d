//! Opens a SQL session: logs in, rejects a transaction pooler, and applies the session settings.

use super::abandon::{OnAbandon, until_canceled};
use super::connect::Target;
use super::error::Failure;
use super::sql::Sql;
use super::{pool, settings};
use crate::login::Session;
use futures::future::BoxFuture;
use std::sync::atomic::Ordering;

impl Target {
    /// Opens a SQL session with the settings that give values the same text form in every session.
    pub async fn sql(&self) -> Result<Sql, Failure> {
        self.sql_with(&[]).await
    }

    /// Like [`Self::sql_with`], for a session with [`OnAbandon::Cancel`]. It first waits for the
    /// statements that this login has canceled, so that an attempt does not run beside the last one.
    pub async fn cancelable_sql(&self, overrides: &[(&str, &str)]) -> Result<Sql, Failure> {
        let host = &self.hosts[self.last_host.load(Ordering::Relaxed)];
        until_canceled(&self.login_key, host).await;
        let sql = self.sql_with(overrides).await?;
        // Only now is it known that no pooler shares the backend with other clients.
        sql.set_on_abandon(OnAbandon::Cancel);
        Ok(sql)
    }

    /// Like [`Self::sql_with`], for a short job. It reuses the session of a recent job if that has
    /// called [`Self::give_back`], because a new backend needs longer to fill its caches than such
    /// a job takes.
    pub async fn borrow_sql(&self, overrides: &[(&str, &str)]) -> Result<Sql, Failure> {
        if let Some(mut sql) = self.spare.take().and_then(Sql::if_alive)
            && sql.text(&format!("RESET ALL; {}", settings::statement(overrides))).await.is_ok()
        {
            return Ok(sql);
        }
        self.sql_with(overrides).await
    }

    /// Keeps a borrowed session for a few seconds. It must not be in a transaction.
    pub fn give_back(&self, sql: Sql) {
        self.spare.keep(sql);
    }

    /// Like [`Self::sql`], with additional settings.
    pub fn sql_with<'a>(
        &'a self,
        overrides: &'a [(&'a str, &'a str)],
    ) -> BoxFuture<'a, Result<Sql, Failure>> {
        Box::pin(async move {
            let settings = settings::statement(overrides);
            let (mut sql, pid) = self.open::<Sql>(Some(&settings)).await?;
            if sql.backend_pid() != pid {
                // This check must come first, or the settings could leak to a pooler's other clients.
                pool::reject_transaction_pooler(self, &mut sql).await?;
                sql.text(&settings).await?;
            }
            if let Some(timeline) = &self.timeline {
                timeline.check(&sql).await?;
            }
            sql.source_settings = self.source_settings().clone();
            Ok(sql)
        })
    }
}
