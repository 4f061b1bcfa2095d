//! The table catalog that a stream queries, which is the transaction leader's.

use super::context::StreamContext;
use crate::tablets::Tablet;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::leader::{LeaderError, LeftOut, PullerId, TransactionLeader};
use untorn_api::source::{Catalog, SchemaChange, SourceError};
use untorn_api::tablet::TabletLeader;
use untorn_api::tablet::schema::{NotedChange, SchemaFollower};
use untorn_core::coordinator::{RelationInfo, Rewrite, RewriteNote};
use untorn_core::problem::Problem;
use untorn_core::record::{Column, LogPosition, OpId, TableId, TableSchema};

/// The leader's catalog, as seen by one stream.
pub(crate) struct LeaderCatalog {
    leader: Arc<dyn TransactionLeader>,
    puller: PullerId,
    context: Arc<StreamContext>,
    /// The tablet of a PostgreSQL replica.
    replica: Option<Arc<dyn TabletLeader>>,
    /// The end of the last schema change that the replica has received, and what its notes said.
    /// The stream's calls are canceled and repeated.
    announced: Mutex<Option<(Option<u64>, Option<NotedChange>)>>,
}

impl LeaderCatalog {
    pub(crate) fn new(
        leader: &Arc<dyn TransactionLeader>,
        puller: PullerId,
        context: &Arc<StreamContext>,
    ) -> Self {
        let leader = Arc::clone(leader);
        let context = Arc::clone(context);
        Self { leader, puller, context, replica: None, announced: Mutex::default() }
    }

    /// Makes it pass on the notes of a stream that is being opened.
    pub(crate) fn with_notes_for(mut self, tablets: &[Tablet]) -> Self {
        self.replica = tablets.first().map(|tablet| Arc::clone(&tablet.leader));
        if let Some(follower) = self.follower() {
            follower.restart_notes(&self.context.name);
        }
        self.context.notes.close(false);
        self
    }

    fn follower(&self) -> Option<&dyn SchemaFollower> {
        self.replica.as_ref()?.schema()?.follower()
    }

    async fn begin_schema_change(&self) -> Result<LogPosition, SourceError> {
        self.context.notes.open().await;
        self.leader.schema_changed().await.map_err(to_source_error)
    }
}

#[async_trait]
impl Catalog for LeaderCatalog {
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        mut relation_info: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        let StreamContext { reports, source, .. } = &*self.context;
        let relation = relation_info.as_ref().map(|info| info.relation);
        let is_streamed = relation.is_some() && source.tables().is_some();
        let mut is_reported = false;
        if let Some(relation) =
            relation.filter(|_| is_streamed && self.context.progress().publication_error.is_none())
        {
            is_reported = reports.wait_if_unknown(name, relation, &columns).await;
        }
        // The leader finds a stream's table by its OID, which a copy does not pass.
        let names = reports.names();
        let name = match &mut relation_info {
            Some(info) => {
                info.is_read &= is_reported;
                name
            }
            None => names.in_log(name),
        };
        let schema = self.leader.table(self.puller.stream, name, columns, relation_info).await;
        if is_streamed {
            reports.end_wait();
        }
        schema.map_err(to_source_error)
    }

    async fn schema_changing(&self) -> Result<(), SourceError> {
        self.begin_schema_change().await.map(drop)
    }

    async fn schema_changed(
        &self,
        changes: &[SchemaChange],
        is_changing: bool,
    ) -> Result<(), SourceError> {
        let StreamContext { name, notes, reports, .. } = &*self.context;
        let end = changes.last().map(|change| change.end);
        let known = self.announced.lock().filter(|(announced, _)| *announced == end);
        let noted = match known {
            Some((_, noted)) => noted,
            None => {
                let position = self.begin_schema_change().await?;
                let follower = self.follower();
                let noted = follower.map(|follower| follower.add_notes(name, position, changes));
                *self.announced.lock() = Some((end, noted));
                noted
            }
        };
        let definitions = match noted {
            None => "not followed",
            Some(NotedChange::Definitions) => "from the stream",
            Some(NotedChange::Tables) => {
                let is_readable = self.context.progress().publication_error.is_none();
                if !(is_readable && reports.wait_for_new().await) {
                    notes.require_report(reports.request());
                }
                reports.end_wait();
                "from the stream"
            }
            Some(NotedChange::Undescribed) => {
                notes.require_report(reports.request());
                "from the catalog"
            }
        };
        if !is_changing {
            notes.close(matches!(noted, Some(NotedChange::Definitions | NotedChange::Tables)));
        }
        tracing::info!(parent: None, stream = name, definitions, "a transaction changed the schema");
        Ok(())
    }

    async fn truncated(&self, tables: &[TableId]) -> Result<(), SourceError> {
        self.leader.truncated(self.puller.stream, tables.to_vec()).await.map_err(to_source_error)
    }

    async fn rewritten(
        &self,
        relations: &BTreeSet<RewriteNote>,
        is_committed: bool,
    ) -> Result<(), SourceError> {
        let reports = &self.context.reports;
        let rewrite = if !is_committed {
            Rewrite::Uncommitted
        } else if self.context.progress().publication_error.is_none()
            && reports.wait_for_new().await
        {
            Rewrite::Reported
        } else {
            Rewrite::Committed
        };
        let result = self.leader.rewritten(self.puller.stream, relations.clone(), rewrite).await;
        reports.end_wait();
        result.map_err(to_source_error)
    }

    async fn refresh(&self) {
        if self.context.progress().publication_error.is_none() {
            self.context.reports.wait_for_new().await;
        }
        self.context.reports.end_wait();
    }

    async fn leave_out(
        &self,
        table: &str,
        end: Option<OpId>,
        (cause, requests_copy): (&Problem, bool),
    ) -> Result<(), SourceError> {
        let left_out =
            LeftOut { table: table.to_owned(), end, cause: cause.clone(), requests_copy };
        self.leader.leave_out(self.puller, left_out).await.map_err(to_source_error)
    }
}

fn to_source_error(error: LeaderError) -> SourceError {
    match error {
        LeaderError::Stop(cause) => SourceError::Stop(cause),
        other => SourceError::Retry(other.to_string().into()),
    }
}
