//! Gives a promoted replica the data that no stream carries: the rows of [`unlogged`] tables, and
//! the [`large_objects`].
//!
//! They are copied in the promotion's transaction, when the sources have no clients. So nobody sees
//! them earlier, and they belong to the same state as the replicated rows. Whatever cannot be
//! copied is a risk, which stops a promotion unless the operator accepts the loss.

use super::{Promoter, Session, large_objects, unlogged};
use crate::follow::Follower;
use crate::sessions::citus::act_as_replica_on_workers;
use crate::sessions::take_over::LOCK_TIMEOUT;
use crate::tables::names::quoted;
use std::collections::BTreeMap;
use untorn_api::promotion::{PromoteAction, Report, UnsentData};
use untorn_core::problem::Problem;
use untorn_pg_client::settings::{ACT_AS_REPLICA, QUALIFIED_NAMES};
use untorn_pg_client::{Failure, Sql};
use untorn_schema::unreadable::{self, Cause, Marks};

/// A source server that has such data.
pub(super) struct Source<'a> {
    pub(super) data: &'a UnsentData,
    pub(super) sql: Sql,
    /// `None` if one of the unlogged tables cannot be read, so that each must be tried by itself.
    pub(super) filled: Option<unlogged::Filled>,
}

/// Whether the data is copied, or only examined for what would prevent that.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mode {
    Check,
    Copy,
}

/// Why some data cannot be copied.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("{}", .0.message)]
    Server(Failure),
    /// The text also says how to remove the obstacle.
    #[error("{0}")]
    Refused(String),
}

impl From<Failure> for Obstacle {
    fn from(failure: Failure) -> Self {
        Self::Server(failure)
    }
}

async fn connect<'a>(follower: &Follower, data: &'a UnsentData) -> Result<Source<'a>, Failure> {
    let target = follower.source_targets.iter().find(|target| target.name() == data.server);
    let target = target.ok_or_else(|| Failure::connection("its schema does not follow"))?;
    let settings = [QUALIFIED_NAMES, ("row_security", "off"), ("lock_timeout", LOCK_TIMEOUT)];
    let sql = target.sql_with(&settings).await?;
    let tables = Vec::from_iter(data.unlogged_tables.iter().map(|table| quoted(table)));
    let filled = unlogged::filled(&sql, &tables).await.ok();
    Ok(Source { data, sql, filled })
}

impl Session<'_> {
    /// Ends the savepoint `unsent` according to the result of its work, and returns the obstacle.
    async fn end_unsent(
        &mut self,
        result: Result<(), Obstacle>,
    ) -> Result<Option<Obstacle>, Problem> {
        if result.is_err() {
            self.text("ROLLBACK TO unsent").await?;
        }
        self.text("RELEASE unsent").await?;
        Ok(result.err())
    }

    /// Deletes the rows that the unreadable tables have from an earlier time. An excluded table
    /// keeps them unless every source responds, because they may be all that is left of it.
    async fn empty_unreadable(
        &mut self,
        follower: &Follower,
        has_all_sources: bool,
    ) -> Result<Vec<String>, Failure> {
        let mut tables = Marks::load(&self.sql).await?.tables(Cause::Unsent);
        tables.retain(|table| !follower.is_published(table));
        let mut warnings = Vec::new();
        if tables.is_empty() {
            return Ok(warnings);
        }
        self.sql.text(ACT_AS_REPLICA).await?;

        // The other tables of a former primary have rows that never were anywhere else.
        let mut outdated = unreadable::written(&mut self.sql, &tables).await?;
        if !has_all_sources {
            let unlogged = unlogged::among(&mut self.sql, &tables).await?;
            for table in outdated.iter().filter(|table| !unlogged.contains(table)) {
                warnings.push(format!("table {table} has its rows from before it was excluded"));
            }
            outdated = unlogged;
        }
        if !outdated.is_empty() {
            // A table that was replicated still rejects writes.
            act_as_replica_on_workers(&mut self.sql).await?;
        }
        for table in outdated {
            self.sql.text(&format!("DELETE FROM ONLY {table}")).await?;
        }
        Ok(warnings)
    }
}

impl Promoter {
    /// Copies the unsent data if the promotion can go ahead, and adds a risk for what it would lack.
    pub(super) async fn complete_data(
        &self,
        sessions: &mut [Session<'_>],
        unsent: &[UnsentData],
        action: PromoteAction,
        report: &mut Report,
    ) -> Result<(), Problem> {
        let mut has_all_sources = true;
        for source in &report.sources {
            if unsent.iter().all(|data| data.server != source.name) {
                has_all_sources = false;
                let name = &source.name;
                report
                    .risks
                    .push(format!("any large objects and unlogged rows of {name} are lost"));
            }
        }
        let Some(follower) = &self.follower else {
            report_without_follower(unsent, report);
            return Ok(());
        };

        let mut sources = Vec::new();
        for data in unsent {
            if !data.has_large_objects && data.unlogged_tables.is_empty() {
                continue;
            }
            match connect(follower, data).await {
                Ok(source) => sources.push(source),
                Err(Failure { message, .. }) => report.risks.push(format!(
                    "the large objects and unlogged rows of {} cannot be read: {message}",
                    data.server
                )),
            }
        }

        let goes_ahead = action == PromoteAction::AcceptLoss
            || action == PromoteAction::WithoutLoss && report.is_lossless();
        let mode = if goes_ahead { Mode::Copy } else { Mode::Check };
        if goes_ahead {
            for session in &mut *sessions {
                let warnings = session.empty_unreadable(follower, has_all_sources).await;
                report.warnings.extend(session.check(warnings)?);
            }
        }
        if sources.is_empty() {
            return Ok(());
        }
        copy(follower, sessions, &mut sources, mode, report).await
    }
}

/// Only a replica whose schema follows has sessions at the sources, and has their unlogged tables.
fn report_without_follower(unsent: &[UnsentData], report: &mut Report) {
    for UnsentData { server, unlogged_tables, has_large_objects } in unsent {
        if *has_large_objects {
            report.risks.push(format!(
                "the large objects of {server} cannot be copied without replica.follow_schema; \
                 copy them with pg_dump, and add --accept-loss"
            ));
        }
        if let Some(table) = unlogged_tables.first() {
            let count = unlogged_tables.len();
            report.risks.push(format!(
                "the unlogged tables of {server} ({count}, such as {table}) cannot be copied without \
                 replica.follow_schema; make them LOGGED, exclude them, or add --accept-loss"
            ));
        }
    }
}

/// Copies each table, and the large objects, under a savepoint of their own.
async fn copy(
    follower: &Follower,
    sessions: &mut [Session<'_>],
    sources: &mut [Source<'_>],
    mode: Mode,
    report: &mut Report,
) -> Result<(), Problem> {
    let is_spread = sessions.len() > 1 || follower.selection().is_for_citus;
    let session = &mut sessions[0];
    session.text(ACT_AS_REPLICA).await?;

    let mut holders = BTreeMap::<_, Vec<_>>::new();
    for (index, Source { data, .. }) in sources.iter().enumerate() {
        for table in &data.unlogged_tables {
            holders.entry(quoted(table)).or_default().push(index);
        }
    }
    for (name, holders) in &holders {
        let refusal = if follower.is_published(name) {
            Some("another source replicates it")
        } else {
            is_spread.then_some("the replica has several servers")
        };
        let table = unlogged::Table { name, holders, refusal };
        session.text("SAVEPOINT unsent").await?;
        let copied = table.copy(&mut session.sql, sources, mode).await;
        if let Some(obstacle) = session.end_unsent(copied).await? {
            report.risks.push(format!(
                "the rows of the unlogged table {name} cannot be copied: {obstacle}; empty it, make \
                 it LOGGED, or exclude it"
            ));
        }
    }

    if sources.iter().any(|source| source.data.has_large_objects) {
        session.text("SAVEPOINT unsent").await?;
        let copied = if is_spread {
            let cause = "the replica has several servers; store them as bytea";
            Err(Obstacle::Refused(cause.to_owned()))
        } else {
            large_objects::copy(session, sources, mode, &mut report.warnings).await
        };
        if let Some(obstacle) = session.end_unsent(copied).await? {
            report.risks.push(format!("the large objects cannot be copied: {obstacle}"));
        }
    }
    Ok(())
}
