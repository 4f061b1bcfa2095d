//! A minimal client for the replication protocol, which tokio-postgres does not support: it logs
//! in, runs commands, and exchanges frames.
//!
//! After the login, a session is used in one of three ways: `command` runs a statement, `start`
//! begins streaming for `read` and `write`, and `copy` requests a result for `rows`. While changes
//! are read, the session also watches the server's notices, because some ways of losing changes
//! raise no error.

use super::burst_socket::{BurstSocket, READ_BYTES};
use super::consistency::ConsistencyWatch;
use crate::postgres::decoding::frame;
use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::backend::{AuthenticationSaslBody, ErrorFields, Message};
use postgres_protocol::message::frontend;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::fallible_iterator::FallibleIterator;
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_pg_client::abandon::{BackendKey, OnAbandon};
use untorn_pg_client::login::{BindingMode, Login, Session};
use untorn_pg_client::read_gate::ReadGate;
use untorn_pg_client::socket::{Socket, Wire};
use untorn_pg_client::{Failure, ServerMessage};

/// PostgreSQL limits a message to 1 GiB. A greater length means corrupt data, and must not cause an
/// allocation.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// The largest frame that may share its allocation with the data that follows it.
const FRAME_BYTES_SHARED: usize = 1 << 20;

// The types of the server's messages that are read without `postgres_protocol`.
const COPY_BOTH_RESPONSE: u8 = b'W';
const COPY_DATA: u8 = b'd';
const COPY_DONE: u8 = b'c';
const COMMAND_COMPLETE: u8 = b'C';
const ERROR_RESPONSE: u8 = b'E';
const NOTICE_RESPONSE: u8 = b'N';
const READY_FOR_QUERY: u8 = b'Z';

/// A session in replication mode, which accepts replication commands and simple SQL queries.
pub struct ReplicationSession {
    socket: Wire,
    /// The bytes that have been received but not parsed.
    input: BytesMut,
    /// The backend PID that was reported at login.
    process: i32,
    /// Whether a COPY ended after the rows that were returned last.
    copy_ended: bool,
    consistency: ConsistencyWatch,
    /// The server's warning that it is waiting for a standby, until the caller takes it.
    pub standby_warning: Option<String>,
    /// When the last bytes arrived. A large frame may take minutes to become complete.
    pub received_at: tokio::time::Instant,
}

impl Session for ReplicationSession {
    fn wrap_tcp(tcp: TcpStream, gate: &Arc<ReadGate>) -> Box<dyn Socket> {
        Box::new(BurstSocket::new(tcp, Arc::clone(gate)))
    }

    async fn log_in(wire: Wire, login: &Login) -> Result<Self, Failure> {
        let input = BytesMut::with_capacity(READ_BYTES);
        let consistency = ConsistencyWatch::default();
        let mut session = Self {
            socket: wire,
            input,
            process: 0,
            copy_ended: false,
            consistency,
            standby_warning: None,
            received_at: tokio::time::Instant::now(),
        };

        // `replication=database` selects logical replication, and also allows SQL.
        let mut parameters = vec![
            ("user", &login.user[..]),
            ("database", &login.database),
            ("replication", "database"),
            ("application_name", "untorn"),
        ];
        parameters.extend(login.options.as_deref().map(|options| ("options", options)));
        let mut out = BytesMut::new();
        frontend::startup_message(parameters, &mut out)?;
        session.send(&out).await?;
        session.authenticate(login).await?;
        Ok(session)
    }

    fn backend_pid(&self) -> i32 {
        self.process
    }

    async fn query_value(&mut self, sql: &str) -> Result<Option<String>, Failure> {
        Ok(self.command(sql).await?.into_iter().flatten().next())
    }
}

impl ReplicationSession {
    /// Runs a replication command and returns the first row of its result.
    pub async fn command(&mut self, sql: &str) -> Result<Vec<Option<String>>, Failure> {
        self.send_query(sql).await?;
        self.result().await
    }

    /// Runs two commands in one round trip, and returns the first row of each.
    pub async fn commands(
        &mut self,
        [first, second]: [&str; 2],
    ) -> Result<[Vec<Option<String>>; 2], Failure> {
        self.send_query(first).await?;
        self.send_query(second).await?;
        let first = self.result().await;
        let second = self.result().await;
        Ok([first?, second?])
    }

    async fn result(&mut self) -> Result<Vec<Option<String>>, Failure> {
        let mut first = None;
        let mut failure = None;

        // Read up to ReadyForQuery even after an error, so that the session stays usable.
        loop {
            match self.message().await? {
                Message::DataRow(row) if first.is_none() => {
                    let text = |range: Option<std::ops::Range<usize>>| {
                        range
                            .map(|range| String::from_utf8_lossy(&row.buffer()[range]).into_owned())
                    };
                    first = Some(row.ranges().map(|range| Ok(text(range))).collect()?);
                }
                Message::ErrorResponse(body) => failure = Some(server_failure(body.fields())),
                Message::ReadyForQuery(_) => {
                    self.socket.in_flight.on_response();
                    return failure.map_or_else(|| Ok(first.unwrap_or_default()), Err);
                }
                _ => {}
            }
        }
    }

    /// Has a command canceled if it is still running when the session is closed or dropped.
    pub(super) fn cancel_on_abandon(&self) {
        self.socket.in_flight.set_on_abandon(OnAbandon::Cancel);
    }

    pub fn read_gate(&self) -> Arc<ReadGate> {
        Arc::clone(&self.socket.gate)
    }

    /// Starts verifying that decoding skips nothing after this position.
    pub async fn watch_after(&mut self, received: u64) -> Result<(), Failure> {
        self.consistency = ConsistencyWatch::after(received);
        // The notices about the decoding snapshot have the level LOG, which is not sent by default.
        self.command("SET client_min_messages = log").await.map(drop)
    }

    /// Starts streaming with `START_REPLICATION`. After this, only [`Self::read`] and
    /// [`Self::write`] may be used.
    pub async fn start(&mut self, sql: &str) -> Result<(), Failure> {
        self.send_query(sql).await?;
        loop {
            while self.input.is_empty() {
                self.fill().await?;
            }

            // This message starts the stream. `postgres_protocol` cannot parse it, so it is skipped
            // as a raw frame.
            if self.input[0] == COPY_BOTH_RESPONSE {
                while self.frame()?.is_none() {
                    self.fill().await?;
                }
                // A stream needs no cancel request, because it ends with its connection.
                self.socket.in_flight.on_response();
                return Ok(());
            }
            match self.message().await? {
                Message::ErrorResponse(body) => {
                    self.socket.in_flight.on_response();
                    return Err(server_failure(body.fields()));
                }
                Message::NoticeResponse(body) => {
                    self.consistency.on_notice(&server_message_from(body.fields()))?
                }
                _ => {}
            }
        }
    }

    /// Waits for at least one frame, and returns all that have arrived. Cancel-safe.
    ///
    /// # Errors
    /// The stream has ended. The error says why.
    pub async fn read(&mut self) -> Result<Vec<Bytes>, Failure> {
        let mut frames = Vec::new();
        loop {
            while let Some((tag, body)) = self.frame()? {
                match tag {
                    COPY_DATA => {
                        self.consistency.on_position(frame::header(&body).position)?;
                        frames.push(body.freeze());
                    }
                    ERROR_RESPONSE => return Err(failure_of(&body)),
                    NOTICE_RESPONSE => self.on_notice(&body)?,
                    COPY_DONE | COMMAND_COMPLETE => {
                        return Err(Failure::connection("the server ended the stream"));
                    }
                    _ => {}
                }
            }
            if !frames.is_empty() {
                return Ok(frames);
            }
            self.fill().await?;
        }
    }

    /// Sends a `COPY ... TO STDOUT`. [`Self::rows`] returns its rows after those of earlier
    /// requests.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn copy(&mut self, sql: &str) -> Result<(), Failure> {
        self.send_query(sql).await
    }

    /// Waits for at least one row of a COPY, and returns all that have arrived. Returns no rows at
    /// its end. Cancel-safe.
    ///
    /// # Errors
    /// The server or the connection failed. The session is then unusable.
    pub async fn rows(&mut self) -> Result<Vec<BytesMut>, Failure> {
        let mut rows = Vec::new();
        loop {
            // The next COPY's rows may already be buffered after the end of this one.
            while !self.copy_ended
                && let Some((tag, body)) = self.frame()?
            {
                match tag {
                    COPY_DATA => rows.push(body),
                    ERROR_RESPONSE => return Err(failure_of(&body)),
                    NOTICE_RESPONSE => self.on_notice(&body)?,
                    READY_FOR_QUERY => {
                        self.socket.in_flight.on_response();
                        self.consistency.on_block_end()?;
                        self.copy_ended = true;
                    }
                    _ => {}
                }
            }

            // If the COPY has ended after these rows, the next call reports the end.
            if !rows.is_empty() {
                return Ok(rows);
            }
            if self.copy_ended {
                self.copy_ended = false;
                return Ok(Vec::new());
            }
            self.fill().await?;
        }
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn write(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let mut out = BytesMut::with_capacity(frame.len() + 5);
        frontend::CopyData::new(frame)?.write(&mut out);
        self.send(&out).await
    }

    /// Closes the connection, even if the server is still sending. The session is then unusable.
    pub fn close(&mut self) {
        self.socket.close();
    }

    /// Ends the session, and waits until the server has released its resources.
    pub async fn end(&mut self) {
        let mut out = BytesMut::new();
        frontend::terminate(&mut out);
        let ending = async {
            self.send(&out).await?;
            loop {
                self.input.clear();
                self.fill().await?;
            }
        };
        // The loop ends with an error when the server closes the connection.
        let _: Result<Result<(), Failure>, _> = tokio::time::timeout(CONNECT_TIMEOUT, ending).await;
    }

    /// Handles a notice during decoding. Fails if it shows that changes are being skipped.
    fn on_notice(&mut self, body: &[u8]) -> Result<(), Failure> {
        let server_message = parse_server_message(body)?;
        self.consistency.on_notice(&server_message)?;
        let notice = server_message.into_failure();

        // The routine's name identifies the warning, whose text may be translated.
        if notice.origin.routine == "StandbySlotsHaveCaughtup" {
            self.standby_warning = Some(notice.message);
            return Ok(());
        }
        check_publication(&notice)
    }

    /// Logs in, and waits until the session is ready for queries.
    ///
    /// The messages must come in the protocol's order. Otherwise an impostor could begin with a
    /// method that `require_auth` and `channel_binding` allow, and then skip its proof or ask for
    /// the password in clear text.
    async fn authenticate(&mut self, login: &Login) -> Result<(), Failure> {
        match self.login_message().await? {
            // An impostor could otherwise avoid channel binding by asking for no password.
            Message::AuthenticationOk if login.binding == BindingMode::Require => {
                return Err(login_error(
                    "the login is not bound to the server's certificate, which \
                     channel_binding=require demands",
                ));
            }
            Message::AuthenticationOk => {}
            request => {
                self.answer(request, login).await?;
                let Message::AuthenticationOk = self.login_message().await? else {
                    return Err(unexpected_login_message());
                };
            }
        }

        loop {
            match self.login_message().await? {
                Message::ReadyForQuery(_) => return Ok(()),
                Message::BackendKeyData(body) => {
                    self.process = body.process_id();
                    let key = BackendKey { process_id: self.process, secret: body.secret_key() };
                    self.socket.in_flight.set_key(key);
                }
                Message::ParameterStatus(_) | Message::NoticeResponse(_) => {}
                _ => return Err(unexpected_login_message()),
            }
        }
    }

    /// Authenticates with the method that the server has requested.
    async fn answer(&mut self, request: Message, login: &Login) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        match request {
            Message::AuthenticationSasl(offered) => return self.scram(&offered, login).await,
            // Refuse before the password is sent to a server that has not been verified.
            Message::AuthenticationCleartextPassword | Message::AuthenticationMd5Password(_)
                if login.binding == BindingMode::Require =>
            {
                return Err(login_error(
                    "the server requested an authentication method that channel_binding=require \
                     excludes",
                ));
            }
            Message::AuthenticationCleartextPassword => {
                frontend::password_message(login.password()?, &mut out)?;
            }
            Message::AuthenticationMd5Password(body) => {
                let hash = md5_hash(login.user.as_bytes(), login.password()?, body.salt());
                frontend::password_message(hash.as_bytes(), &mut out)?;
            }
            _ => {
                return Err(Failure::connection(
                    "the server requested an unsupported authentication method",
                ));
            }
        }
        self.send(&out).await
    }

    /// Runs a SCRAM exchange, which ends with the server's proof that it knows the password too.
    async fn scram(
        &mut self,
        offered: &AuthenticationSaslBody,
        login: &Login,
    ) -> Result<(), Failure> {
        let (mechanism, binding) = self.mechanism(offered, login)?;
        let mut scram = ScramSha256::new(login.password()?, binding);
        let mut out = BytesMut::new();
        frontend::sasl_initial_response(mechanism, scram.message(), &mut out)?;
        self.send(&out).await?;

        let Message::AuthenticationSaslContinue(challenge) = self.login_message().await? else {
            return Err(unexpected_login_message());
        };
        scram.update(challenge.data())?;
        out.clear();
        frontend::sasl_response(scram.message(), &mut out)?;
        self.send(&out).await?;

        let Message::AuthenticationSaslFinal(proof) = self.login_message().await? else {
            return Err(unexpected_login_message());
        };
        scram.finish(proof.data()).map_err(|error| login_error(&error.to_string()))
    }

    /// Returns the next message of a login, or the error with which the server has ended it.
    async fn login_message(&mut self) -> Result<Message, Failure> {
        match self.message().await? {
            Message::ErrorResponse(body) => Err(server_failure(body.fields())),
            message => Ok(message),
        }
    }

    /// Selects the SASL mechanism, with channel binding if both sides support it.
    fn mechanism(
        &self,
        offered: &AuthenticationSaslBody,
        login: &Login,
    ) -> Result<(&'static str, ChannelBinding), Failure> {
        let offered: Vec<&str> = offered.mechanisms().collect()?;
        let end_point = if login.binding == BindingMode::Disable {
            None
        } else {
            self.socket.server_end_point.clone()
        };
        match end_point {
            Some(end_point) if offered.contains(&SCRAM_SHA_256_PLUS) => {
                Ok((SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(end_point)))
            }
            _ if login.binding == BindingMode::Require => Err(login_error(
                "the login cannot be bound to the server's certificate, which \
                 channel_binding=require demands",
            )),
            _ if !offered.contains(&SCRAM_SHA_256) => Err(Failure::connection(
                "the server requested a SASL mechanism other than SCRAM-SHA-256",
            )),
            // Tell the server that binding was possible, so that it can detect a downgrade.
            Some(_) => Ok((SCRAM_SHA_256, ChannelBinding::unrequested())),
            None => Ok((SCRAM_SHA_256, ChannelBinding::unsupported())),
        }
    }

    async fn send_query(&mut self, sql: &str) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        frontend::query(sql, &mut out)?;
        self.socket.in_flight.on_request();
        self.send(&out).await
    }

    async fn send(&mut self, out: &[u8]) -> Result<(), Failure> {
        self.socket.write_all(out).await?;
        Ok(self.socket.flush().await?)
    }

    async fn message(&mut self) -> Result<Message, Failure> {
        loop {
            if let Some(message) = Message::parse(&mut self.input)? {
                return Ok(message);
            }
            self.fill().await?;
        }
    }

    /// Removes one complete frame from the input, and returns its tag and body.
    fn frame(&mut self) -> Result<Option<(u8, BytesMut)>, Failure> {
        // The header is a tag byte and a length, which counts itself but not the tag.
        let Some(header) = self.input.get(..5) else { return Ok(None) };
        let tag = header[0];
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        if !(4..=FRAME_BYTES_MAX).contains(&length) {
            return Err(Failure::connection(format!("invalid frame length {length}")));
        }
        if self.input.len() <= length {
            // Also reserve space for the last read, which would otherwise double the buffer.
            self.input.reserve(length + 1 + READ_BYTES - self.input.len());
            return Ok(None);
        }

        let mut frame = self.input.split_to(length + 1);
        if frame.len() > FRAME_BYTES_SHARED {
            // Otherwise the following data would keep the large allocation alive and reuse it.
            self.input = BytesMut::from(&self.input[..]);
        }
        frame.advance(5);
        Ok(Some((tag, frame)))
    }

    /// Reads more bytes into `input`. Cancel-safe.
    async fn fill(&mut self) -> Result<(), Failure> {
        self.input.reserve(READ_BYTES);
        let count = self.socket.read_buf(&mut self.input).await?;
        self.received_at = tokio::time::Instant::now();
        match count {
            0 => Err(Failure::connection("the server closed the connection")),
            _ => Ok(()),
        }
    }
}

fn unexpected_login_message() -> Failure {
    Failure::connection("the server sent an unexpected message during the login")
}

fn login_error(message: &str) -> Failure {
    Failure::new(SqlState::INVALID_PASSWORD.code(), message.to_owned())
}

fn failure_of(body: &[u8]) -> Failure {
    parse_server_message(body).map_or_else(|failure| failure, ServerMessage::into_failure)
}

/// Parses the body of an error or a notice.
fn parse_server_message(body: &[u8]) -> Result<ServerMessage, Failure> {
    // `postgres_protocol` parses only whole messages, so a header is put back. Errors and notices
    // have the same fields.
    let mut framed = BytesMut::with_capacity(body.len() + 5);
    framed.extend_from_slice(b"E");
    framed
        .extend_from_slice(&(u32::try_from(body.len()).unwrap_or(u32::MAX - 4) + 4).to_be_bytes());
    framed.extend_from_slice(body);
    match Message::parse(&mut framed) {
        Ok(Some(Message::ErrorResponse(body))) => Ok(server_message_from(body.fields())),
        _ => Err(Failure::connection("the server sent a malformed error or notice")),
    }
}

/// Since PostgreSQL 18, a server that finds no publication while decoding only sends a notice, and
/// skips the changes. This turns that notice into an error.
fn check_publication(notice: &Failure) -> Result<(), Failure> {
    if notice.code != SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE.code() {
        return Ok(());
    }
    Err(Failure::new(
        SqlState::UNDEFINED_OBJECT.code(),
        format!("publication not found ({})", notice.message),
    ))
}

fn server_failure(fields: ErrorFields<'_>) -> Failure {
    server_message_from(fields).into_failure()
}

fn server_message_from(mut fields: ErrorFields<'_>) -> ServerMessage {
    let mut server_message = ServerMessage::default();
    while let Ok(Some(field)) = fields.next() {
        server_message.set_field(field.type_(), &String::from_utf8_lossy(field.value_bytes()));
    }
    server_message
}
