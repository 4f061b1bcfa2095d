//! Opens a server's stream: checks that the slot continues where the transaction log ends, starts
//! the connection that reads the slot, and builds the stream that decodes its frames.

use super::decoding::assemble::TransactionAssembler;
use super::decoding::charset::Charset;
use super::decoding::commit_watch::CommitWatch;
use super::error::transient;
use super::server::failover::ServerIdentity;
use super::server::inspect;
use super::server::inspect::ServerInfo;
use super::server::slot::SlotReadOptions;
use super::server::stream_session::StreamSessions;
use super::server::tracker::Continuation;
use super::server::wire::ReplicationSession;
use super::source::{PostgresSource, SourceOptions};
use super::stream::citus::CitusStream;
use super::stream::connection::{Connection, Positions};
use super::stream::decoded::{DecodeState, StreamDecoder};
use super::stream::delivery::{Opening, PostgresStream};
use super::stream::history::StreamHistory;
use super::stream::schema_changes::read_signer;
use super::tables::publication_watch::are_notes_reliable;
use crate::limits::FRAME_GROUPS;
use crate::postgres::server::session::SourceSessions;
use futures::future::{join3, try_join3};
use rand::Rng;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use untorn_api::source::{ConnectionTask, LoggedCatalog, Resume, Source, SourceError, Stream};
use untorn_capture::triggers::notes::Signer;
use untorn_core::record::OpId;
use untorn_pg_client::{Failure, Sql};

/// What a stream knows at its start about the notes of the server's event triggers.
struct NoteSupport {
    /// Whether every schema change is announced by notes that nobody can forge.
    has_notes: bool,
    /// Recognizes genuine notes. It is `None` unless the schema is followed.
    signer: Option<Signer>,
}

/// The session with which a stream begins, and what it must know about the server.
struct Connected {
    notes: NoteSupport,
    citus: CitusStream,
    server: ServerInfo,
    session: ReplicationSession,
    identity: ServerIdentity,
}

/// The WAL positions from which a stream resumes.
struct ResumePoint {
    /// The position after which the server is asked to send. Zero leaves the choice to the slot.
    after: u64,
    /// The position that the slot has confirmed.
    confirmed: u64,
    /// Every transaction up to here is completely in the transaction log, or was confirmed.
    resumed_at: u64,
}

impl ResumePoint {
    /// Computes the positions for a stream that continues after the record `last`. A record's term
    /// is the WAL position at which its transaction ends.
    fn new(last: OpId, server: &ServerInfo) -> Self {
        let confirmed = server.slot.as_ref().map_or(0, |slot| slot.confirmed);
        let is_within_term = last.index != u64::MAX;
        if is_within_term {
            // The server cannot resume within a term. It resends that transaction, and the stream
            // drops the duplicate records.
            let complete_upto = last.term.saturating_sub(1);
            Self { after: 0, confirmed, resumed_at: complete_upto.max(confirmed) }
        } else {
            Self { after: last.term, confirmed, resumed_at: last.term.max(confirmed) }
        }
    }
}

impl PostgresSource {
    /// Implements [`Source::open`].
    pub(super) async fn open_stream(
        &self,
        resume: Resume,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Result<(Box<dyn Stream>, ConnectionTask), SourceError> {
        let SourceOptions { publication, slot, gids, .. } = &self.options;
        let label = self.target.label();
        self.set_expected_identity(&resume.identity);
        let to_error = |failure| self.source_error(&failure);

        // Check that this server and its slot continue where the transaction log ends.
        let Connected { notes, mut citus, server, mut session, identity } =
            self.connect_for_stream(catalog.as_ref()).await?;
        let Continuation { encoded_identity, start } =
            self.check_continuation(&mut session, &server, &identity, &resume).await?;
        let resumes_at = start.unwrap_or(resume.after);
        // Checked after the server's identity, because a changed server explains a missing slot or
        // a lost position.
        server.check_resumable(&label, slot, resumes_at.term)?;

        let NoteSupport { has_notes, signer } = notes;
        let catalog = self.renaming_catalog(catalog);
        if citus.has_citus() {
            citus = self.open_citus(catalog.as_ref()).await?;
        }

        let ResumePoint { after, confirmed, resumed_at } = ResumePoint::new(resumes_at, &server);
        let (read_options, charset) = self.choose_format(&mut session).await?;
        let in_binary = read_options.in_binary;

        // A slot that is behind the transaction log can decode the WAL in between again, which
        // shows whether the server still has the history that was logged.
        if confirmed < resumed_at
            && let Some(logged) = resume.last_commit
        {
            self.check_history(&mut session, &read_options, logged, confirmed..resumed_at).await?;
        }

        // From here on, the session fails if the server would skip a transaction.
        session.watch_after(resumed_at).await.map_err(to_error)?;

        // Start the connection. Blocks (see `stream::catch_up`) are used only with the default
        // format of values.
        let may_read_blocks = server.supports_blocks() && !in_binary && charset.is_none();
        let positions = Arc::new(match self.replica_standby {
            Some(_) => Positions::withholding(),
            None => Positions::default(),
        });
        positions.set_reached(resumed_at);
        let (sender, groups) = mpsc::channel(FRAME_GROUPS);
        let connection = Connection {
            target: self.target.clone(),
            identity: identity.clone(),
            session,
            read_options,
            positions: positions.clone(),
            groups: sender,
            received: after,
            resumed_at,
            feedback_interval: server.feedback_interval,
            attempts: may_read_blocks.then(|| self.block_attempts.clone()),
        };
        let task = self.start_connection(connection, &server).await?;

        // Nothing can fail any more, so the source switches to this server and connection.
        self.server_tracker.on_opened(&identity, ServerIdentity::parse(&encoded_identity).xmin);
        let sessions = StreamSessions::new(self.target.clone(), identity.clone(), self.sql.clone());
        self.reports.on_opened(&identity.to_string(), has_notes);
        self.follow(identity);
        self.incarnation.fetch_add(1, Ordering::Relaxed);
        *self.positions() = positions.clone();

        // The ID must differ from those of all earlier connections, including other processes'.
        let connection_id = rand::make_rng::<rand::rngs::SmallRng>().next_u64();
        let decoder = StreamDecoder {
            target: self.target.clone(),
            groups,
            positions,
            catalog,
            citus,
            rules: Arc::clone(&self.options.tables),
            publication: publication.clone(),
            reports: Arc::clone(&self.reports),
            sql: None,
            sessions,
            assembler: TransactionAssembler::new(
                self.target.name(),
                gids.clone(),
                connection_id,
                &resume,
            ),
            state: DecodeState::new(
                in_binary.then(|| self.has_long_value.clone()),
                charset,
                resumed_at,
                signer,
                StreamHistory::new(resumed_at, has_notes, &self.options.tables),
            ),
            commits: CommitWatch::new(resumed_at, resume.last_commit),
            may_send_generated: server.version >= 180_000,
        };
        let backlog_end = OpId::end_of_term(server.flushed);
        let opening = Opening { identity: encoded_identity, start, backlog_end, has_notes };
        Ok((Box::new(PostgresStream::new(decoder, opening)), task))
    }

    /// Opens a replication session, and checks that its server can be a source.
    async fn connect_for_stream(
        &self,
        catalog: &dyn LoggedCatalog,
    ) -> Result<Connected, SourceError> {
        let SourceOptions { publication, slot, slot_lock_timeout, .. } = &self.options;
        let label = self.target.label();
        let to_error = |failure| self.source_error(&failure);

        let identified = Box::pin(self.target.identified(*slot_lock_timeout)).await;

        // After a failover, the shared session may still be connected to the old primary.
        let is_same_server = |other: &ServerIdentity| match &identified {
            Ok((_, identity)) if !identity.is_same_server(other) => Err(transient(
                &label,
                format!("connected to different servers: {identity} and {other}"),
            )),
            _ => Ok(()),
        };
        let inspected = self.query_checked(is_same_server, async |sql| {
            let (server, notes, citus) = join3(
                inspect::inspect(sql, publication, slot),
                self.prepare_for_schema_changes(sql, catalog),
                CitusStream::load(sql),
            )
            .await;
            Ok((server?, notes, citus))
        });

        // The errors of the inspection are the most helpful, so they take precedence.
        let (server, notes, citus) = Box::pin(inspected).await?;
        server.check_usable(&label, publication)?;
        let (session, identity) = identified?;
        Ok(Connected {
            notes: notes.map_err(to_error)?,
            citus: citus.map_err(to_error)?,
            server,
            session,
            identity,
        })
    }

    /// Restarts the search for new tables, and finds out whether the stream can rely on notes.
    async fn prepare_for_schema_changes(
        &self,
        sql: &Sql,
        catalog: &dyn LoggedCatalog,
    ) -> Result<NoteSupport, Failure> {
        self.reports.schemas.restart();
        let restart = self.reports.new_tables.restart(sql, &self.options.publication);
        let check_notes = async { Ok(catalog.follows_schema() && are_notes_reliable(sql).await?) };

        // With the signer, the stream can verify notes without a query, even if the server is lost
        // after it has sent them.
        let signer = async {
            if catalog.follows_schema() {
                read_signer(sql, &self.target).await.map(Some)
            } else {
                Ok(None)
            }
        };
        let ((), has_notes, signer) = try_join3(restart, check_notes, signer).await?;
        if let Some(excluded) = &self.options.tables.excluded_columns {
            Box::pin(excluded.on_opened(sql, self.target.user())).await?;
        }
        Ok(NoteSupport { has_notes, signer })
    }

    /// Chooses the format in which the server sends values. It is text in UTF-8, unless an earlier
    /// connection has failed on a value that is too long for text, or has no UTF-8 equivalent.
    async fn choose_format(
        &self,
        session: &mut ReplicationSession,
    ) -> Result<(SlotReadOptions, Option<Charset>), SourceError> {
        let in_binary = self.has_long_value.load(Ordering::Relaxed);
        let charset = if in_binary || !self.target.reads_raw_text() {
            None
        } else {
            Charset::load(&self.target, &mut self.target.session().await?).await?
        };
        if charset.is_some() {
            // This encoding makes the server send text unconverted.
            session
                .command("SET client_encoding TO 'SQL_ASCII'")
                .await
                .map_err(|failure| self.source_error(&failure))?;
        }

        let options = SlotReadOptions {
            slot: self.options.slot.clone(),
            publication: self.options.publication.clone(),
            in_binary,
            has_long_value: self.has_long_value.clone(),
        };
        Ok((options, charset))
    }

    /// Starts reading the slot, in blocks if it is far behind. Returns the task that continues.
    async fn start_connection(
        &self,
        mut connection: Connection,
        server: &ServerInfo,
    ) -> Result<ConnectionTask, SourceError> {
        let may_begin = connection.attempts.as_ref().is_some_and(|attempts| attempts.may_begin());
        let mut slot_copy = None;
        if may_begin && server.is_far_ahead_of(connection.received) {
            slot_copy = connection.copy_slot().await?;
        }

        let positions = Arc::clone(&connection.positions);
        let task: ConnectionTask = match slot_copy {
            Some(copy) => Box::pin(connection.catch_up_and_run(copy)),
            None => {
                connection.start().await?;
                Box::pin(connection.run())
            }
        };

        // Positions are confirmed only once the replica's standby has them. The loop that releases
        // them ends with the connection.
        let Some(standby) = self.replica_standby.clone() else { return Ok(task) };
        Ok(Box::pin(async move {
            tokio::select! {
                () = task => {}
                never = standby.release(&positions) => never,
            }
        }))
    }
}
