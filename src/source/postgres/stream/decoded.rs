//! A running stream: decodes its connection's frames, and assembles batches.
//!
//! `decode` works in two steps. `assemble_next` feeds frames to the assembler until that has an
//! event, and pauses for any message that needs a query. Then `announce_table_changes` tells the
//! transaction leader about schema changes, before the event is returned. `delivery` ensures that
//! neither step is canceled.

use super::citus::{CitusStream, MessageAction, SHARDS_CHANGE};
use super::connection::{FrameGroup, Positions};
use super::history::StreamHistory;
use super::schema_changes::SchemaChanges;
use crate::postgres::decoding::assemble::{Change, TransactionAssembler};
use crate::postgres::decoding::charset::Charset;
use crate::postgres::decoding::commit_watch::CommitWatch;
use crate::postgres::decoding::ddl_watch::DdlWatch;
use crate::postgres::decoding::description::tuples_of;
use crate::postgres::decoding::error::ProtocolError;
use crate::postgres::decoding::frame::{Decoder, Frame};
use crate::postgres::decoding::long_values::TextConverter;
use crate::postgres::decoding::transaction::UnreplicableChange;
use crate::postgres::error::{SourceFailure, fatal, reconnect};
use crate::postgres::server::stream_session::StreamSessions;
use crate::postgres::tables::relation::Relation;
use crate::postgres::tables::reports::Reports;
use crate::postgres::tables::rules::TableRules;
use crate::postgres::tables::schema_watch::SCHEMA_RENAMED;
use untorn_capture::triggers::notes::Signer;

use bytes::Bytes;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;
use untorn_api::metrics::{CAUSE, MARKER_FAULTS};
use untorn_api::source::{LoggedCatalog, SourceError, StreamEvent};
use untorn_core::coordinator::MarkerError;
use untorn_core::record::{HybridTime, OpId};
use untorn_pg_client::{Failure, Sql, Target};

/// The consumer of one replication connection, which turns its frames into the puller's events.
pub struct StreamDecoder {
    pub target: Target,
    /// Receives the frames from the connection task.
    pub groups: mpsc::Receiver<FrameGroup>,
    /// The state shared with the connection task.
    pub positions: Arc<Positions>,
    /// The table catalog in the transaction log.
    pub catalog: Arc<dyn LoggedCatalog>,
    /// Which tables are replicated.
    pub rules: Arc<TableRules>,
    pub publication: String,
    /// What the transaction leader has been told about the published tables.
    pub reports: Arc<Reports>,
    pub citus: CitusStream,
    /// A session for querying table columns. It is `None` after an idle period or an error.
    pub sql: Option<Sql>,
    /// Opens and releases `sql`.
    pub sessions: StreamSessions,
    pub assembler: TransactionAssembler,
    pub commits: CommitWatch,
    /// The decoding state, which is empty when the connection starts.
    pub state: DecodeState,
    /// Whether the server can publish generated columns.
    pub may_send_generated: bool,
}

/// A transaction's unreplicable changes, each with the transaction's end position, which is `None`
/// for a PREPARE.
type MissingChanges = Vec<(UnreplicableChange, Option<OpId>)>;

/// A message that is held back from the assembler until a query has finished.
struct HeldMessage {
    change: Change,
    sent_at: HybridTime,
    message: Box<Message>,
}

/// The decoding state of one connection.
pub struct DecodeState {
    decoder: Decoder,
    /// The frames that have been received but not processed.
    pub(super) frames: VecDeque<Bytes>,
    /// A RELATION message whose layout must be resolved before the next frame is processed.
    pub(super) relation: Option<Box<Message>>,
    /// The OIDs in the RELATION messages since the last change.
    pub(super) described: Vec<u32>,
    /// The XID of the last transaction that may have waited for a reading of the publication. It is
    /// cleared when `has_passed_reading` ends the batch.
    pub(super) waited_in: Option<u32>,
    /// The names in the TYPE messages that precede the RELATION message, by OID.
    pub(super) types: HashMap<u32, String>,
    /// The end of a transaction with unreplicable changes. It waits for permission to omit them.
    missing: Option<(MissingChanges, HeldMessage)>,
    /// A change whose binary values must first be converted to text.
    binary_row: Option<HeldMessage>,
    converter: TextConverter,
    /// Whether any description omits values, so that rows usually need no lookup.
    has_omitted: bool,
    pub(super) history: StreamHistory,
    /// The tables whose rows are identified by user-defined types. `ALTER TYPE` silently changes
    /// the text by which their rows are found, so the catalog is checked before a removal is
    /// delivered.
    pub(super) identified_by_types: BTreeSet<u32>,
    /// Whether the leader needs a new report before the next event, as after a row of such a table
    /// has been updated or deleted.
    pub(super) needs_refresh: bool,
    pub(super) ddl: DdlWatch,
    pub(super) schema: SchemaChanges,
    /// The source's flag that requests binary values. It is present only on a connection that
    /// receives them, which clears it after passing the oversized value.
    in_binary: Option<Arc<AtomicBool>>,
    /// Once this position is acknowledged, values may be requested as text again.
    text_from: Option<OpId>,
    /// Why the connection has ended. The frames that arrived before are still processed.
    pub(super) lost: Option<SourceError>,
    /// Why no more frames are processed. It is returned after the events that are assembled.
    failed: Option<SourceError>,
    /// Whether ignored markers have been logged, which happens once per connection.
    has_logged_markers: bool,
}

impl DecodeState {
    /// Creates the state for a connection that has just started streaming.
    #[must_use]
    pub fn new(
        in_binary: Option<Arc<AtomicBool>>,
        charset: Option<Charset>,
        resumed_at: u64,
        signer: Option<Signer>,
        history: StreamHistory,
    ) -> Self {
        Self {
            decoder: Decoder::with_charset(charset),
            frames: VecDeque::new(),
            relation: None,
            described: Vec::new(),
            waited_in: None,
            types: HashMap::new(),
            missing: None,
            binary_row: None,
            converter: TextConverter::default(),
            has_omitted: false,
            history,
            identified_by_types: BTreeSet::new(),
            needs_refresh: false,
            ddl: DdlWatch::after(resumed_at),
            schema: SchemaChanges::new(signer),
            in_binary,
            text_from: None,
            lost: None,
            failed: None,
            has_logged_markers: false,
        }
    }

    /// Records a table's columns.
    pub(super) fn set_columns(&mut self, id: u32, relation: &Relation) {
        self.has_omitted |= !relation.omitted.is_empty();
        if self.in_binary.is_some() {
            self.converter
                .set_types(id, relation.columns.iter().map(|column| column.type_id).collect());
        }
    }

    /// Whether a message is waiting for a query that must finish before the next frame is
    /// processed.
    fn has_pending(&self) -> bool {
        self.relation.is_some()
            || self.binary_row.is_some()
            || self.missing.is_some()
            || self.history.unverified.is_some()
    }
}

impl StreamDecoder {
    fn process_frame(&mut self, frame: Bytes) -> Result<(), ProtocolError> {
        // A message is large, so it is borrowed where the decoder has put it.
        match self.state.decoder.decode(frame) {
            Err(error) => return Err(error),
            Ok(Frame::Keepalive { end, sent_at }) => {
                self.state.history.tables.advance(end);
                self.assembler.keepalive(end, sent_at);
            }
            // Resolving a layout may need queries, so it is left to `resolve_pending`.
            Ok(Frame::Message {
                message: message @ Message::Relation { relation_id, .. }, ..
            }) => {
                self.state.described.push(relation_id);
                self.state.relation = Some(Box::new(message));
            }
            Ok(Frame::Message { sent_at, wal_at, sub_xid, ref mut message }) => {
                self.process_message(Change { wal_at, sub_xid }, sent_at, message)?;
            }
        }
        Ok(())
    }

    /// Passes a message to the assembler, or holds it back if it needs a query first.
    fn process_message(
        &mut self,
        change: Change,
        sent_at: HybridTime,
        message: &mut Message,
    ) -> Result<(), ProtocolError> {
        if self.has_outdated_table(change, message) {
            self.state.failed = Some(reconnect(&self.target.label(), SCHEMA_RENAMED));
            return Ok(());
        }

        self.sessions.note_received();
        if self.state.has_omitted {
            self.remove_omitted(message);
        }
        if !self.state.described.is_empty() {
            self.note_partition(message);
        }
        self.commits.observe(message, change.sub_xid);
        self.state.ddl.observe(message, self.target.user());
        self.state.history.tables.advance(change.wal_at);
        self.follow_history(message);

        match self.citus.message(change, message, &mut self.assembler)? {
            MessageAction::Forward => self.observe(message)?,
            MessageAction::Consume => return Ok(()),
            MessageAction::Reconnect => {
                self.state.failed = Some(reconnect(&self.target.label(), SHARDS_CHANGE));
                return Ok(());
            }
        }

        let held = || HeldMessage { change, sent_at, message: Box::new(message.clone()) };
        let is_row = matches!(
            *message,
            Message::Insert { .. } | Message::Update { .. } | Message::Delete { .. }
        );
        if self.state.in_binary.is_some() && is_row {
            self.state.binary_row = Some(held());
            return Ok(());
        }

        // A transaction with unreplicable changes may end only if the catalog agrees to omit them.
        let missing = self.assembler.left_out(message);
        if !missing.is_empty() {
            self.state.missing = Some((missing, held()));
            return Ok(());
        }
        self.assembler.message(change, sent_at, message)
    }

    /// Removes the values that are not replicated from a change, before anything else sees them.
    fn remove_omitted(&self, message: &mut Message) {
        if let Some((relation, tuples)) = tuples_of(message)
            && let Some(description) = self.assembler.description(relation)
        {
            tuples.for_each(|tuple| description.remove_omitted(tuple));
        }
    }

    /// Whether a message changes a table that the connection has under its schema's former name.
    fn has_outdated_table(&self, change: Change, message: &Message) -> bool {
        let tables = match message {
            Message::Insert { relation_id, .. }
            | Message::Update { relation_id, .. }
            | Message::Delete { relation_id, .. } => std::slice::from_ref(relation_id),
            Message::Truncate { relation_ids, .. } => relation_ids,
            _ => return false,
        };
        // A transaction that is sent before its end has its own descriptions.
        let is_streamed = change.sub_xid != 0;
        let xid = self.state.ddl.current.xid;
        let schemas = &self.reports.schemas;
        let mut descriptions = tables.iter().filter_map(|oid| self.assembler.description(*oid));
        !is_streamed
            && schemas.has_outdated()
            && descriptions.any(|description| schemas.is_outdated(description, xid, change.wal_at))
    }

    /// Records what the stream itself must remember of a message that goes to the assembler.
    fn observe(&mut self, message: &Message) -> Result<(), ProtocolError> {
        match message {
            Message::Type { type_id, type_name, .. } => {
                self.state.types.insert(*type_id, type_name.clone());
            }
            Message::Update { relation_id, .. } | Message::Delete { relation_id, .. } => {
                self.state.needs_refresh |= self.state.identified_by_types.contains(relation_id);
            }
            Message::Truncate { relation_ids, .. } => {
                for &relation in relation_ids {
                    if let Some(layout) = self.assembler.layout(relation)? {
                        self.state.ddl.add_truncated(layout.schema.table);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs the query that the pending message is waiting for.
    async fn resolve_pending(&mut self) -> Result<(), SourceError> {
        if self.state.relation.is_some() {
            Box::pin(self.resolve_layout()).await?;
            self.state.types.clear();
            Ok(())
        } else if self.state.history.unverified.is_some() {
            // The session may be unusable after an error.
            Box::pin(self.verify_again()).await.inspect_err(|_| self.sql = None)
        } else if self.state.binary_row.is_some() {
            self.convert_binary_row().await
        } else {
            self.end_incomplete().await
        }
    }

    /// Ends the transaction with unreplicable changes, if they may be omitted.
    async fn end_incomplete(&mut self) -> Result<(), SourceError> {
        let Some((missing, _)) = &self.state.missing else { return Ok(()) };
        for (change, end) in missing {
            let UnreplicableChange { table, cause, is_row_specific } = change;
            let cause = cause.clone().at(&self.target.label()).with_table(table);
            let cause = if *is_row_specific {
                cause.with_remedy(
                    "the table is recopied automatically, which succeeds once the cause is fixed",
                )
            } else {
                cause.with_recopy(table)
            };
            self.catalog.leave_out(table, *end, (&cause, *is_row_specific)).await?;

            // The oversized value is behind the stream once this transaction has been acknowledged.
            if self.state.in_binary.is_some() {
                self.state.text_from = self.state.text_from.max(*end);
            }
        }
        let Some((_, held)) = self.state.missing.take() else { return Ok(()) };
        self.release(held)
    }

    /// Passes a held message to the assembler.
    fn release(&mut self, held: HeldMessage) -> Result<(), SourceError> {
        let result = self.assembler.message(held.change, held.sent_at, &held.message);
        result.map_err(|violation| fatal(&self.target.label(), violation.to_string()))
    }

    /// Converts the pending change's binary values to text, and passes it to the assembler.
    async fn convert_binary_row(&mut self) -> Result<(), SourceError> {
        let Self { target, sql, state, .. } = self;
        let session = match sql {
            Some(session) => session,
            None => sql.insert(self.sessions.open().await?),
        };
        let Some(HeldMessage { message, .. }) = &mut state.binary_row else { return Ok(()) };
        let Some((relation, tuples)) = tuples_of(message) else { return Ok(()) };
        for tuple in tuples {
            if let Err(failure) = state.converter.convert(session, relation, tuple).await {
                *sql = None;
                return Err(failure.to_source_error(&target.label()));
            }
        }
        let Some(held) = state.binary_row.take() else { return Ok(()) };
        self.release(held)
    }

    /// Queues the frames from the connection task, or records why it has ended.
    pub(super) fn on_received(&mut self, group: Option<FrameGroup>) {
        match group {
            Some(Ok(frames)) => {
                self.positions.set_in_large_transaction(self.assembler.has_streamed_transaction());
                if self.state.frames.is_empty() {
                    self.state.frames = frames.into();
                } else {
                    self.state.frames.extend(frames);
                }
            }
            Some(Err(error)) => self.state.lost = Some(error),
            None => {
                let failure = Failure::connection("the connection task has exited");
                self.state.lost = Some(failure.to_source_error(&self.target.label()));
            }
        }
    }

    /// Waits for more frames, unless an error is due. Cancel-safe.
    pub(super) async fn receive(&mut self) {
        if self.state.failed.is_none() {
            let group = self.groups.recv().await;
            self.on_received(group);
        }
    }

    /// Returns the next event, or `None` if that needs more frames.
    pub(super) async fn decode(&mut self) -> Result<Option<StreamEvent>, SourceError> {
        let Some(mut event) = self.assemble_next().await? else { return Ok(None) };
        self.announce_table_changes().await?;
        if let StreamEvent::Batch(batch) = &mut event {
            batch.last_commit = self.commits.take_upto(batch.upto.term);
            self.count_ignored_markers();
        }
        Ok(Some(event))
    }

    /// Releases an idle session, and ends a binary connection that has passed its oversized value.
    pub(super) fn between_events(&mut self, acknowledged: OpId) {
        if !self.state.has_pending() {
            self.sessions.release(&mut self.sql);
        }
        if let Some(in_binary) = &self.state.in_binary
            && self.state.text_from.is_some_and(|from| from <= acknowledged)
        {
            // The format is an option of START_REPLICATION, so changing it takes a new connection.
            self.state.text_from = None;
            in_binary.store(false, Ordering::Relaxed);
            let cause =
                "the stream has passed the oversized value; switching back to the text format";
            self.state.failed.get_or_insert(reconnect(&self.target.label(), cause));
        }
    }

    fn count_ignored_markers(&mut self) {
        let ignored = self.assembler.take_ignored_markers();
        if ignored == 0 {
            return;
        }

        ::metrics::counter!(MARKER_FAULTS, CAUSE => MarkerError::Ignored.to_string())
            .increment(ignored);
        if !self.state.has_logged_markers {
            self.state.has_logged_markers = true;
            let remedy = "write it with pg_logical_emit_message(true, …) in a transaction that \
                          ends with COMMIT, not PREPARE";
            tracing::warn!(
                cause = %MarkerError::Ignored,
                "{}: a marker has no effect; {remedy}",
                self.target.label()
            );
        }
    }

    /// Whether the batch should end, because the stream has passed the transactions for which it
    /// awaited a reading of the publication. More frames arrive during each reading, so a series of
    /// migrations would otherwise never end its batch.
    fn has_passed_reading(&mut self) -> bool {
        let xid = self.state.ddl.current.xid;
        let Some(waited_in) = self.state.waited_in else { return false };
        if waited_in == xid || self.positions.visibility.is_reported(xid) {
            return false;
        }
        self.state.waited_in = None;
        true
    }

    /// Tells the transaction leader what it must know about tables before it gets the next event.
    async fn announce_table_changes(&mut self) -> Result<(), SourceError> {
        if self.rules.excluded_columns.is_some() {
            Box::pin(self.settle_excluded()).await?;
        }
        if !self.state.ddl.partitions.is_empty() {
            Box::pin(self.announce_lost_partitions()).await.inspect_err(|_| self.sql = None)?;
        }
        let DecodeState { ddl, schema, needs_refresh, .. } = &mut self.state;
        if !ddl.drops.ended.is_empty() {
            self.catalog.dropped_columns(&ddl.drops.ended).await?;
            ddl.drops.ended.clear();
        }
        if *needs_refresh {
            self.catalog.refresh().await;
            *needs_refresh = false;
        }
        if !ddl.truncated.is_empty() {
            self.catalog.truncated(&ddl.truncated).await?;
            ddl.truncated.clear();
        }
        if !ddl.unreliable.is_empty() {
            self.catalog.rewritten(&ddl.unreliable, false).await?;
            ddl.unreliable.clear();
        }
        if ddl.has_news() || !schema.unannounced.is_empty() {
            // The session may be unusable after an error.
            Box::pin(self.announce_ddl()).await.inspect_err(|_| self.sql = None)?;
        }
        Ok(())
    }

    /// Processes frames until the assembler has an event. An error that ends the stream is returned
    /// only after everything that was assembled before it.
    async fn assemble_next(&mut self) -> Result<Option<StreamEvent>, SourceError> {
        loop {
            let ends_batch = self.has_passed_reading();
            if let Some(event) = self.assembler.poll(ends_batch) {
                return Ok(Some(event));
            }

            // A pending message must be finished before the next frame, to keep their order.
            if self.state.has_pending() && self.state.failed.is_none() {
                match self.resolve_pending().await {
                    Ok(()) => {}
                    // The frame is kept: the next call tries again.
                    Err(error @ SourceError::Retry(_)) => return Err(error),
                    Err(error) => self.state.failed = Some(error),
                }
                continue;
            }
            if self.state.failed.is_none()
                && let Some(frame) = self.state.frames.pop_front()
            {
                if let Err(violation) = self.process_frame(frame) {
                    self.state.failed = Some(fatal(&self.target.label(), violation.to_string()));
                }
                continue;
            }

            // A lost connection becomes an error only now that its frames have been processed.
            if let Some(error) = self.state.lost.take() {
                self.state.failed.get_or_insert(error);
            }

            // Frames that have already arrived join the same batch, so batches grow under load.
            if self.state.failed.is_none()
                && let Ok(group) = self.groups.try_recv()
            {
                self.on_received(Some(group));
                continue;
            }

            // No more frames are available, so emit the partial batch.
            if let Some(event) = self.assembler.poll(true) {
                return Ok(Some(event));
            }
            return self.state.failed.clone().map_or(Ok(None), Err);
        }
    }
}
