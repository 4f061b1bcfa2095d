//! A running stream: takes what its connection brought, decodes it, learns the shapes of tables, and assembles.

use super::citus::{CitusStream, Passage, SHARDS_CHANGE};
use super::connection::{FrameGroup, Positions};
use crate::coordinator::MarkerFault;
use crate::metrics::{CAUSE, MARKER_FAULTS};
use crate::postgres::{Failure, Sql, Target};
use crate::problem::Kind;
use crate::record::{HybridTime, OpId};
use crate::source::postgres::decoding::assemble::{Change, TransactionAssembler};
use crate::source::postgres::decoding::charset::Charset;
use crate::source::postgres::decoding::commit_watch::CommitWatch;
use crate::source::postgres::decoding::confirm::Confirmable;
use crate::source::postgres::decoding::frame::{Decoder, Frame};
use crate::source::postgres::decoding::gid::GidPattern;
use crate::source::postgres::decoding::gid_watch::GidWatch;
use crate::source::postgres::decoding::long_values::TextConverter;
use crate::source::postgres::decoding::transaction::UntoldChange;
use crate::source::postgres::tables::column_watch::ColumnWatch;
use crate::source::postgres::tables::relation::Relation;
use crate::source::postgres::tables::rules::TableRules;
use crate::source::{Catalog, SourceError, Stream, StreamEvent};
use async_trait::async_trait;
use bytes::Bytes;
use pg_walstream::protocol::LogicalReplicationMessage;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

pub struct PostgresStream {
    pub target: Target,
    /// Where the keeper's frames come out.
    pub groups: mpsc::Receiver<FrameGroup>,
    /// What the keeper is told.
    pub positions: Arc<Positions>,
    /// The log's catalog of tables.
    pub catalog: Arc<dyn Catalog>,
    /// Which tables are replicated.
    pub rules: Arc<TableRules>,
    pub publication: String,
    /// What of a gid names the transaction.
    pub gids: GidPattern,
    /// Where gids are looked at that nothing joins.
    pub gid_watch: GidWatch,
    pub columns: ColumnWatch,
    pub citus: CitusStream,
    /// A session to ask for the columns of tables.
    pub sql: Option<Sql>,
    /// Where the messages go.
    pub assembler: TransactionAssembler,
    pub commits: CommitWatch,
    /// State of the connection, empty at its start.
    pub state: DecodeState,
    /// Who answers, as the log is to keep it.
    pub identity: String,
    /// Where the slot begins, if that is elsewhere than where the log is.
    pub start: Option<OpId>,
    /// Where the server's WAL ended when it was connected to.
    pub backlog_end: OpId,
}

/// Tables that a transaction lacks changes of, and where it ends.
type MissingChanges = Vec<(UntoldChange, Option<OpId>)>;

/// How far a connection is.
pub struct DecodeState {
    decoder: Decoder,
    frames: VecDeque<Bytes>,
    /// A table whose shape must be known before the next frame is looked at.
    relation: Option<Box<LogicalReplicationMessage>>,
    /// The end of a transaction that lacks changes of these tables: whether it may go on without them is asked first.
    missing: Option<(MissingChanges, Change, HybridTime, Box<LogicalReplicationMessage>)>,
    /// A change whose binary values are to be put into words first.
    binary_row: Option<(Change, HybridTime, Box<LogicalReplicationMessage>)>,
    words: TextConverter,
    /// Values come in binary form; to be unset once that is no longer needed.
    in_binary: Option<Arc<AtomicBool>>,
    /// Once the server may forget up to here, values may come as text again.
    text_from: Option<OpId>,
    failed: Option<SourceError>,
    confirmable: Confirmable,
    /// Markers without effect are named once a connection.
    has_named_markers: bool,
}

impl DecodeState {
    /// For a connection that has just begun to stream.
    #[must_use]
    pub fn new(in_binary: Option<Arc<AtomicBool>>, charset: Option<Charset>) -> Self {
        Self {
            decoder: Decoder::reading(charset),
            frames: VecDeque::new(),
            relation: None,
            missing: None,
            binary_row: None,
            words: TextConverter::default(),
            in_binary,
            text_from: None,
            failed: None,
            confirmable: Confirmable::default(),
            has_named_markers: false,
        }
    }

    /// Whether somebody has to be asked before the next frame is looked at.
    fn has_question(&self) -> bool {
        self.relation.is_some() || self.binary_row.is_some() || self.missing.is_some()
    }
}

impl PostgresStream {
    fn take(&mut self, frame: Bytes) -> Result<(), String> {
        match self.state.decoder.decode(frame)? {
            Frame::Keepalive { end, sent_at } => self.assembler.keepalive(end, sent_at),
            Frame::Message { message, .. } if Relation::from_message(&message).is_some() => {
                self.state.relation = Some(message);
            }
            Frame::Message { sent_at, wal_at, sub_xid, mut message } => {
                self.commits.observe(&message, sub_xid);
                match self.citus.message(Change { wal_at, sub_xid }, &mut message, &mut self.assembler)? {
                    Passage::Goes => {}
                    Passage::Taken => return Ok(()),
                    Passage::Reopen => {
                        self.state.failed = Some(SourceError::Retry(
                            self.target.label().problem(Kind::SourceUnavailable, SHARDS_CHANGE),
                        ));
                        return Ok(());
                    }
                }
                if let LogicalReplicationMessage::Prepare { gid, .. }
                | LogicalReplicationMessage::StreamPrepare { gid, .. } = &*message
                {
                    self.gid_watch.saw(&self.gids, self.target.name(), gid);
                }
                let is_row = matches!(
                    &*message,
                    LogicalReplicationMessage::Insert { .. }
                        | LogicalReplicationMessage::Update { .. }
                        | LogicalReplicationMessage::Delete { .. }
                );
                if self.state.in_binary.is_some() && is_row {
                    self.state.binary_row = Some((Change { wal_at, sub_xid }, sent_at, message));
                    return Ok(());
                }
                let (change, missing) = (Change { wal_at, sub_xid }, self.assembler.left_out(&message));
                if missing.is_empty() {
                    self.assembler.message(change, sent_at, *message)?;
                } else {
                    self.state.missing = Some((missing, change, sent_at, message));
                }
            }
        }
        Ok(())
    }

    /// Asks what the frame that was taken last waits for.
    async fn ask(&mut self) -> Result<(), SourceError> {
        if self.state.relation.is_some() {
            self.ask_shape().await
        } else if self.state.binary_row.is_some() {
            self.ask_texts().await
        } else {
            self.end_incomplete().await
        }
    }

    /// Ends the transaction that lacks changes, if it may go on without them.
    async fn end_incomplete(&mut self) -> Result<(), SourceError> {
        for (UntoldChange { table, cause, is_of_row }, end) in
            self.state.missing.iter().flat_map(|(missing, ..)| missing)
        {
            let cause = cause.clone().at(&self.target.label()).of_table(table);
            let cause = match is_of_row {
                true => cause.with_remedy("the table is copied again, which works once that is done"),
                false => cause.with_recopy(table),
            };
            self.catalog.leave_out(table, *end, (&cause, *is_of_row)).await?;
            if self.state.in_binary.is_some() {
                self.state.text_from = self.state.text_from.max(*end);
            }
        }
        let Some((_, change, sent_at, message)) = self.state.missing.take() else { return Ok(()) };
        let ended = self.assembler.message(change, sent_at, *message);
        ended.map_err(|damage| SourceError::Stop(self.target.label().problem(Kind::SourceError, damage.to_string())))
    }

    /// Puts a change's binary values into words, and takes it.
    async fn ask_texts(&mut self) -> Result<(), SourceError> {
        let Self { target, sql, state, .. } = self;
        let session = match sql {
            Some(session) => session,
            None => sql.insert(target.session().await?),
        };
        let Some((.., message)) = &mut state.binary_row else { return Ok(()) };
        let (relation, tuples) = match &mut **message {
            LogicalReplicationMessage::Insert { relation_id, tuple } => (*relation_id, [Some(tuple), None]),
            LogicalReplicationMessage::Update { relation_id, old_tuple, new_tuple, .. } => {
                (*relation_id, [old_tuple.as_mut(), Some(new_tuple)])
            }
            LogicalReplicationMessage::Delete { relation_id, old_tuple, .. } => (*relation_id, [Some(old_tuple), None]),
            _ => return Ok(()),
        };
        for tuple in tuples.into_iter().flatten() {
            if let Err(failure) = state.words.put(session, relation, tuple).await {
                *sql = None;
                return Err(failure.at(&target.label()));
            }
        }
        let Some((change, sent_at, message)) = state.binary_row.take() else { return Ok(()) };
        let taken = self.assembler.message(change, sent_at, *message);
        taken.map_err(|damage| SourceError::Stop(self.target.label().problem(Kind::SourceError, damage.to_string())))
    }

    /// Learns the shape of the table that waits for it. Starts anew when it is cancelled, but keeps the session: else a
    /// server farther away than its caller is patient would be connected to for ever.
    async fn ask_shape(&mut self) -> Result<(), SourceError> {
        let Self { target, catalog, rules, publication, sql, state, .. } = self;
        let Some(mut relation) = state.relation.as_deref().and_then(Relation::from_message) else { return Ok(()) };
        let id = relation.id;
        if state.in_binary.is_some() {
            state.words.learn(id, relation.columns.iter().map(|column| column.type_id).collect());
        }
        let spoken = self.citus.relation(&mut relation, &self.assembler);
        if spoken.is_none() || rules.name_of(&relation.namespace, &relation.name).is_none() {
            self.assembler.exclude(id);
            self.state.relation = None;
            return Ok(());
        }
        self.columns.note_streamed(&relation);
        let server = target.label();
        let session = match sql {
            Some(session) => session,
            None => sql.insert(target.session().await?),
        };
        let asked = relation.ask_for_key(session, publication).await.map_err(|failure| failure.at(&server));
        let shape = match asked {
            Ok(()) => relation.shape(session, &server, catalog.as_ref(), spoken).await,
            Err(error) => Err(error),
        };
        // After an error the session may be of no further use.
        let shape = shape.inspect_err(|_| *sql = None)?;
        self.assembler.relation(id, Arc::new(shape));
        self.state.relation = None;
        Ok(())
    }

    fn received(&mut self, group: Option<FrameGroup>) {
        match group {
            Some(Ok(frames)) => {
                self.positions.set_amid_large(self.assembler.is_amid_large());
                self.state.frames = frames.into();
            }
            Some(Err(error)) => self.state.failed = Some(error),
            None => self.state.failed = Some(Failure::lost("nobody reads it any more").at(&self.target.label())),
        }
    }

    fn hand_over(&mut self, mut event: StreamEvent) -> StreamEvent {
        if let StreamEvent::Batch(batch) = &mut event {
            batch.last_commit = self.commits.take_upto(batch.upto.term);
            self.positions.set_reached(batch.upto.max(batch.head).term);
            self.state.confirmable.handed_over(batch);
            self.confirm();
            self.count_ignored_markers();
        }
        event
    }

    fn count_ignored_markers(&mut self) {
        let ignored @ 1.. = self.assembler.take_ignored_markers() else { return };
        ::metrics::counter!(MARKER_FAULTS, CAUSE => MarkerFault::Ignored.to_string()).increment(ignored);
        if !std::mem::replace(&mut self.state.has_named_markers, true) {
            let mend =
                "write it by pg_logical_emit_message(true, …) in a transaction that ends with COMMIT, not PREPARE";
            tracing::warn!(cause = %MarkerFault::Ignored, "{}: a marker has no effect; {mend}", self.target.label());
        }
    }

    fn confirm(&self) {
        if let Some(position) = self.state.confirmable.confirm() {
            self.positions.confirm(position);
        }
        if let Some(taken) = self.state.confirmable.taken() {
            self.positions.set_logged(taken.term);
        }
    }
}

#[async_trait]
impl Stream for PostgresStream {
    async fn next(&mut self) -> Result<StreamEvent, SourceError> {
        loop {
            if let Some(event) = self.assembler.poll(false) {
                return Ok(self.hand_over(event));
            }
            if self.state.has_question() && self.state.failed.is_none() {
                match self.ask().await {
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
                if let Err(damage) = self.take(frame) {
                    self.state.failed =
                        Some(SourceError::Stop(self.target.label().problem(Kind::SourceError, damage.to_string())));
                }
                continue;
            }
            if self.state.failed.is_none()
                && let Ok(group) = self.groups.try_recv()
            {
                self.received(Some(group));
                continue;
            }
            // Nothing more has come: what is there need not wait.
            if let Some(event) = self.assembler.poll(true) {
                return Ok(self.hand_over(event));
            }
            if let Some(error) = &self.state.failed {
                return Err(error.clone());
            }
            let group = self.groups.recv().await;
            self.received(group);
        }
    }

    fn acknowledge(&mut self, upto: OpId) {
        self.state.confirmable.acknowledge(upto);
        self.confirm();
        if let Some(in_binary) = &self.state.in_binary
            && self.state.text_from.take_if(|from| *from <= upto).is_some()
        {
            in_binary.store(false, Ordering::Relaxed);
            let cause = "the value that was too long is passed, and the others are read as text again";
            self.state
                .failed
                .get_or_insert(SourceError::Retry(self.target.label().problem(Kind::SourceUnavailable, cause)));
        }
    }

    fn acknowledged(&self) -> OpId {
        let told = OpId::end_of_term(self.positions.confirmed());
        told.min(self.state.confirmable.acknowledged())
    }

    fn identity(&self) -> Option<&str> {
        Some(&self.identity)
    }

    fn start(&self) -> Option<OpId> {
        self.start
    }

    fn backlog_end(&self) -> OpId {
        self.backlog_end
    }
}
