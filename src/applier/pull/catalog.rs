//! The table catalog that a stream queries, which is the transaction leader's.
//!
//! A stream calls it while decoding, and so waits for each call. That is how the leader and the
//! replica learn of a schema change before they get the rows that follow it.
//!
//! A *note* is a message in which a source's event trigger describes a schema change. To *announce*
//! a change is to tell the leader, which holds readers, and then to give the notes to the replica.
//! Where notes are not enough, the stream asks the copier for a *report*: the copier reads the
//! source's publication, and sends its tables to the leader (see `publication`).

use super::context::StreamContext;
use crate::tablets::Tablet;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::leader::{LeaderError, LeftOut, PullerId, TransactionLeader};
use untorn_api::source::{LoggedCatalog, SchemaChange, SourceError};
use untorn_api::tablet::schema::{NotedChange, SchemaFollower};
use untorn_api::tablet::{TabletError, TabletLeader};
use untorn_core::coordinator::CopiedRelation;
use untorn_core::coordinator::{DropNote, RelationInfo, Rewrite, RewriteNote};
use untorn_core::problem::Problem;
use untorn_core::record::{Column, LogPosition, OpId, TableId, TableSchema};

/// The leader's catalog, as seen by one stream.
pub(crate) struct LeaderCatalog {
    leader: Arc<dyn TransactionLeader>,
    puller: PullerId,
    context: Arc<StreamContext>,
    /// The first replica tablet, which receives the notes. `None` in the catalog of a copy.
    replica: Option<Arc<dyn TabletLeader>>,
    /// The last schema change that the replica has received, so that a repeated call does not
    /// announce it twice.
    announced: Mutex<Option<AnnouncedChange>>,
}

#[derive(Clone, Copy)]
struct AnnouncedChange {
    /// The WAL position at which the change ends.
    end: Option<u64>,
    /// What its notes describe, or `None` if the replica's schema does not follow.
    noted: Option<NotedChange>,
}

/// Where the replica gets the definitions after a schema change. It is only logged.
#[derive(Clone, Copy)]
enum DefinitionOrigin {
    NotFollowed,
    Stream,
    StreamAndPublication,
    Catalog,
}

impl DefinitionOrigin {
    fn as_str(self) -> &'static str {
        match self {
            Self::NotFollowed => "not followed",
            Self::Stream => "from the stream",
            Self::StreamAndPublication => "from the stream, and its tables from the publication",
            Self::Catalog => "from the catalog",
        }
    }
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

    /// Makes the catalog pass notes to the replica, for a stream that resumes at `after`.
    pub(crate) async fn with_notes_for(
        mut self,
        tablets: &[Tablet],
        after: OpId,
    ) -> Result<Self, SourceError> {
        self.replica = tablets.first().map(|tablet| Arc::clone(&tablet.leader));
        let StreamContext { name, notes, reports, source, .. } = &*self.context;

        // Notes describe changes to the published tables, so the copier must restore the saved
        // tables before the first note arrives.
        self.tables_noted().await;

        // The replica may have stored changes that it has not applied yet. The source will not send
        // their notes again, so their handling is resumed here.
        let pending = match self.follower() {
            Some(follower) => follower.restart_notes(name, after.term).await.map_err(not_stored)?,
            None => None,
        };
        let has_tables = source.tables().is_some_and(|tables| tables.publication().is_current());
        if pending == Some(NotedChange::Tables) && !has_tables {
            notes.require_report(reports.require());
        }

        // The previous session may have ended in the middle of an announcement.
        notes.close();
        if pending.is_some() {
            notes.examine_again();
        }
        Ok(self)
    }

    /// Has the replica discard the stream's notes. This must happen before the transaction log lets
    /// the stream skip transactions, whose notes would be missing.
    pub(crate) async fn forget_notes(&self, cause: &str) -> Result<(), SourceError> {
        let Some(follower) = self.follower() else { return Ok(()) };
        follower.forget_notes(&self.context.name, cause).await.map_err(not_stored)
    }

    /// Tells the replica whether it can rely on the notes of the stream, which is now open.
    pub(crate) async fn resume_notes(&self, are_reliable: bool) -> Result<(), SourceError> {
        let Some(follower) = self.follower() else { return Ok(()) };
        follower.resume_notes(&self.context.name, are_reliable).await.map_err(not_stored)
    }

    /// Returns `None` unless the replica's schema follows the sources'.
    fn follower(&self) -> Option<&dyn SchemaFollower> {
        self.replica.as_ref()?.schema()?.follower()
    }

    /// Has the publication read and reported, and returns whether the leader has received the
    /// report in time.
    async fn wait_for_report(&self) -> bool {
        // While readings fail, waiting for another would only delay the stream.
        if self.context.progress().publication_error.is_some() {
            return false;
        }
        self.context.reports.wait_for_new().await
    }

    /// Announces changes to the leader and the replica, unless an earlier call has done so. Returns
    /// what their notes describe.
    async fn announce_once(
        &self,
        changes: &[SchemaChange],
    ) -> Result<Option<NotedChange>, SourceError> {
        let end = changes.last().map(|change| change.end);
        let last = *self.announced.lock();
        if let Some(last) = last
            && last.end == end
        {
            return Ok(last.noted);
        }

        let position = self.begin_schema_change().await?;

        // Nothing is awaited from here on, so the notes cannot be added without being recorded in
        // `announced`.
        let name = &self.context.name;
        let noted = self.follower().map(|follower| follower.add_notes(name, position, changes));
        *self.announced.lock() = Some(AnnouncedChange { end, noted });
        Ok(noted)
    }

    /// Whether the leader already has a report of the tables after each of these changes.
    fn are_reported(&self, changes: &[SchemaChange]) -> bool {
        changes.iter().all(|change| {
            let Some(tables) = self.context.source.tables() else { return false };
            tables.publication().is_reported(change.xid, change.end)
        })
    }

    /// Obtains or requests a report of the publication for whatever the notes do not describe.
    ///
    /// Returns `None` if that needs the source's catalog, where the changes are not visible yet.
    async fn report_changes(
        &self,
        changes: &[SchemaChange],
        noted: Option<NotedChange>,
        are_visible: bool,
    ) -> Option<DefinitionOrigin> {
        let StreamContext { notes, reports, .. } = &*self.context;
        let Some(noted) = noted else { return Some(DefinitionOrigin::NotFollowed) };
        match noted {
            NotedChange::Definitions => Some(DefinitionOrigin::Stream),
            NotedChange::Tables if self.are_reported(changes) => Some(DefinitionOrigin::Stream),
            // A commit is in the WAL before other sessions see it, so a reading could miss it.
            NotedChange::Tables | NotedChange::Undescribed if !are_visible => None,
            NotedChange::Tables => {
                if !self.wait_for_report().await {
                    // The stream continues, but the report is still owed.
                    notes.require_report(reports.require());
                }
                Some(DefinitionOrigin::StreamAndPublication)
            }
            NotedChange::Undescribed => {
                notes.require_report(reports.require());
                Some(DefinitionOrigin::Catalog)
            }
        }
    }

    /// Opens an announcement, and tells the leader that the schema is changing.
    async fn begin_schema_change(&self) -> Result<LogPosition, SourceError> {
        self.context.notes.open().await;
        self.leader.schema_changed().await.map_err(to_source_error)
    }
}

#[async_trait]
impl LoggedCatalog for LeaderCatalog {
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        mut relation_info: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        // If the stream describes a table differently than the last report did, the leader needs a
        // new report before it gets the table's rows.
        let StreamContext { reports, source, .. } = &*self.context;
        let is_streamed = relation_info.is_some() && source.tables().is_some();
        let mut is_reported = false;
        if is_streamed && let Some(info) = &relation_info {
            // Dropping a table's last column and adding one like it leaves the description
            // unchanged. So an unreported drop needs a report too.
            let needs_report = !info.passed_drops.unreported.is_empty()
                || reports.is_unknown(name, info.relation, &columns);
            if needs_report {
                is_reported = info.is_reported || self.wait_for_report().await;
            }
        }

        // The leader identifies a streamed table by its OID. A copy passes no OID, and so must use
        // the name that the table has in the transaction log.
        let names = reports.names();
        let name = match &mut relation_info {
            Some(info) => {
                info.is_read &= is_reported;
                name
            }
            None => names.in_log(name),
        };

        let schema = self.leader.table(self.puller.stream, name, columns, relation_info).await;
        schema.map_err(to_source_error)
    }

    async fn copied_table(
        &self,
        name: &str,
        columns: Vec<Column>,
        copied: CopiedRelation,
    ) -> Result<TableSchema, SourceError> {
        let names = self.context.reports.names();
        let schema =
            self.leader.copied_table(self.puller.stream, names.in_log(name), columns, copied);
        schema.await.map_err(to_source_error)
    }

    async fn schema_changing(&self) -> Result<(), SourceError> {
        self.begin_schema_change().await.map(drop)
    }

    async fn schema_changed(
        &self,
        changes: &[SchemaChange],
        is_changing: bool,
        are_visible: bool,
    ) -> Result<bool, SourceError> {
        let StreamContext { name, notes, .. } = &*self.context;
        let noted = self.announce_once(changes).await?;

        // Store the notes before their transaction is reported, because the source does not resend
        // them once it is acknowledged (rule "notes").
        if let Some(follower) = self.follower() {
            follower.save_notes().await.map_err(not_stored)?;
            self.context.note_stored_definitions();
        }

        let Some(origin) = self.report_changes(changes, noted, are_visible).await else {
            // The stream repeats the call once the changes are visible in the source's catalog.
            return Ok(false);
        };

        // The announcement stays open if another schema change has begun to arrive.
        if !is_changing {
            match noted {
                Some(NotedChange::Definitions | NotedChange::Tables) => {
                    notes.close_with_definitions()
                }
                Some(NotedChange::Undescribed) | None => notes.close(),
            }
        }

        for SchemaChange { xid, .. } in changes {
            tracing::info!(
                parent: None,
                stream = name,
                xid,
                definitions = origin.as_str(),
                "a transaction changed the schema"
            );
        }
        Ok(true)
    }

    async fn tables_noted(&self) {
        if self.follows_schema() {
            self.context.noted_tables.wait().await;
        }
    }

    fn follows_schema(&self) -> bool {
        self.follower().is_some()
    }

    async fn dropped_columns(&self, notes: &[DropNote]) -> Result<(), SourceError> {
        self.leader
            .dropped_columns(self.puller.stream, notes.to_vec())
            .await
            .map_err(to_source_error)
    }

    async fn truncated(&self, tables: &[TableId]) -> Result<(), SourceError> {
        self.leader.truncated(self.puller.stream, tables.to_vec()).await.map_err(to_source_error)
    }

    async fn rewritten(
        &self,
        relations: &BTreeSet<RewriteNote>,
        is_committed: bool,
    ) -> Result<(), SourceError> {
        // A reading of the catalog cannot show an uncommitted rewrite, so only a committed one
        // waits for a report.
        let rewrite = if !is_committed {
            Rewrite::Uncommitted
        } else if self.wait_for_report().await {
            Rewrite::Reported
        } else {
            Rewrite::Committed
        };
        let result = self.leader.rewritten(self.puller.stream, relations.clone(), rewrite).await;
        result.map_err(to_source_error)
    }

    async fn lost_partitions(&self, roots: &BTreeSet<RewriteNote>) -> Result<(), SourceError> {
        let result =
            self.leader.rewritten(self.puller.stream, roots.clone(), Rewrite::Committed).await;
        result.map_err(to_source_error)
    }

    async fn refresh(&self) {
        self.wait_for_report().await;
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

fn not_stored(error: TabletError) -> SourceError {
    SourceError::Retry(format!("could not store the definitions: {error}").into())
}

fn to_source_error(error: LeaderError) -> SourceError {
    match error {
        LeaderError::Stop(cause) => SourceError::Stop(cause),
        other => SourceError::Retry(other.to_string().into()),
    }
}
