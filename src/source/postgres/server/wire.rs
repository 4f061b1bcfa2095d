//! A session that speaks the replication protocol. tokio-postgres does not, so this is its smallest complement: log in,
//! run a command, then frames both ways.

use super::burst_socket::{Bursts, READ_BYTES};
use super::consistency::ConsistencyWatch;
use crate::limits;
use crate::postgres::Failure;
use crate::postgres::Said;
use crate::postgres::login::{BindingMode, Login, Session};
use crate::postgres::socket::{Socket, Wire};
use crate::source::postgres::decoding::frame;
use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::backend::{AuthenticationSaslBody, ErrorFields, Message};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::fallible_iterator::FallibleIterator;

/// PostgreSQL's own bound of a message is 1 GiB; a length above it is damage, not a reason to ask for memory.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// Bytes of a frame up to which it shares its room with what follows.
const FRAME_BYTES_SHARED: usize = 1 << 20;

pub struct ReplicationSession {
    socket: Wire,
    input: BytesMut,
    /// The process that the login was told to be served by.
    process: i32,
    /// A COPY ended behind the rows that were taken last.
    ended: bool,
    consistency: ConsistencyWatch,
    /// The server's warning that it waits for a standby, until somebody takes it.
    pub standby_warning: Option<String>,
}

impl Session for ReplicationSession {
    fn over(tcp: TcpStream) -> Box<dyn Socket> {
        Box::new(Bursts::new(tcp))
    }

    async fn log_in(wire: Wire, login: &Login) -> Result<Self, Failure> {
        let (input, consistency) = (BytesMut::with_capacity(READ_BYTES), ConsistencyWatch::default());
        let mut session = Self { socket: wire, input, process: 0, ended: false, consistency, standby_warning: None };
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

    fn process(&self) -> i32 {
        self.process
    }

    async fn ask(&mut self, sql: &str) -> Result<Option<String>, Failure> {
        Ok(self.command(sql).await?.into_iter().flatten().next())
    }
}

impl ReplicationSession {
    /// Runs a replication command; the first row that it answers.
    ///
    /// # Errors
    /// What the server or the way to it said.
    pub async fn command(&mut self, sql: &str) -> Result<Vec<Option<String>>, Failure> {
        self.send_query(sql).await?;
        let (mut first, mut failure) = (None, None);
        loop {
            match self.message().await? {
                Message::DataRow(row) if first.is_none() => {
                    let text = |range: Option<std::ops::Range<usize>>| {
                        range.map(|range| String::from_utf8_lossy(&row.buffer()[range]).into_owned())
                    };
                    first = Some(row.ranges().map(|range| Ok(text(range))).collect()?);
                }
                Message::ErrorResponse(body) => failure = Some(server_failure(body.fields())),
                Message::ReadyForQuery(_) => return failure.map_or_else(|| Ok(first.unwrap_or_default()), Err),
                _ => {}
            }
        }
    }

    /// What it decodes from now on must have everything behind this position.
    ///
    /// # Errors
    /// What the server or the way to it said.
    pub async fn watch_behind(&mut self, received: u64) -> Result<(), Failure> {
        self.consistency = ConsistencyWatch::behind(received);
        self.command("SET client_min_messages = log").await.map(drop)
    }

    /// Begins to stream: `START_REPLICATION`. From here on only [`Self::read`] and [`Self::write`] are of use.
    ///
    /// # Errors
    /// What the server or the way to it said.
    pub async fn start(&mut self, sql: &str) -> Result<(), Failure> {
        self.send_query(sql).await?;
        loop {
            while self.input.is_empty() {
                self.fill().await?;
            }
            if self.input[0] == b'W' {
                while self.frame()?.is_none() {
                    self.fill().await?;
                }
                return Ok(());
            }
            match self.message().await? {
                Message::ErrorResponse(body) => return Err(server_failure(body.fields())),
                Message::NoticeResponse(body) => self.consistency.on_notice(&said_in(body.fields()))?,
                _ => {}
            }
        }
    }

    /// Waits until at least one frame came, and takes all that have. Loses nothing when it is cancelled.
    ///
    /// # Errors
    /// The end of the stream, by name.
    pub async fn read(&mut self) -> Result<Vec<Bytes>, Failure> {
        let mut frames = Vec::new();
        loop {
            while let Some((tag, body)) = self.frame()? {
                match tag {
                    b'd' => {
                        self.consistency.on_position(frame::header(&body).1)?;
                        frames.push(body.freeze());
                    }
                    b'E' => return Err(failure_of(&body)),
                    b'N' => self.on_notice(&body)?,
                    b'c' | b'C' => return Err(Failure::lost("the server ended the stream")),
                    _ => {}
                }
            }
            if !frames.is_empty() {
                return Ok(frames);
            }
            self.fill().await?;
        }
    }

    /// Asks for a `COPY ... TO STDOUT`, whose rows [`Self::rows`] reads, behind those that were asked for before.
    ///
    /// # Errors
    /// A connection that is gone.
    pub async fn copy(&mut self, sql: &str) -> Result<(), Failure> {
        self.send_query(sql).await
    }

    /// Waits until at least one row of a COPY came, and takes all that have; none at its end. Loses nothing when it is cancelled.
    ///
    /// # Errors
    /// What the server or the way to it said. The session is of no further use.
    pub async fn rows(&mut self) -> Result<Vec<BytesMut>, Failure> {
        let mut rows = Vec::new();
        loop {
            // The rows of the next one may stand behind the end.
            while !self.ended
                && let Some((tag, body)) = self.frame()?
            {
                match tag {
                    b'd' => rows.push(body),
                    b'E' => return Err(failure_of(&body)),
                    b'N' => self.on_notice(&body)?,
                    b'Z' => {
                        self.consistency.on_block_end()?;
                        self.ended = true;
                    }
                    _ => {}
                }
            }
            if !rows.is_empty() || std::mem::take(&mut self.ended) {
                return Ok(rows);
            }
            self.fill().await?;
        }
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// A connection that is gone.
    pub async fn write(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let mut out = BytesMut::with_capacity(frame.len() + 5);
        frontend::CopyData::new(frame)?.write(&mut out);
        self.send(&out).await
    }

    /// Lets go of the connection, whatever the server is sending. Nothing can be asked any more.
    pub fn close(&mut self) {
        self.socket.close();
    }

    /// Ends the session, and waits until the server has let go of what it held.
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
        // It ends with an error: the server's end of the connection.
        let _: Result<Result<(), Failure>, _> = tokio::time::timeout(limits::CONNECT_TIMEOUT, ending).await;
    }

    fn on_notice(&mut self, body: &[u8]) -> Result<(), Failure> {
        let said = said_of(body)?;
        self.consistency.on_notice(&said)?;
        let notice = said.failure();
        if notice.origin.routine == "StandbySlotsHaveCaughtup" {
            self.standby_warning = Some(notice.message);
            return Ok(());
        }
        check_publication(&notice)
    }

    async fn authenticate(&mut self, login: &Login) -> Result<(), Failure> {
        let mut scram = None;
        let mut is_bound = false;
        loop {
            let mut out = BytesMut::new();
            match self.message().await? {
                Message::AuthenticationOk if login.binding == BindingMode::Require && !is_bound => {
                    return Err(refused(
                        "the login is not bound to the server's certificate, as channel_binding=require asks",
                    ));
                }
                Message::AuthenticationOk => {}
                Message::AuthenticationCleartextPassword | Message::AuthenticationMd5Password(_)
                    if login.binding == BindingMode::Require =>
                {
                    return Err(refused("the server asks for a way to log in that channel_binding=require excludes"));
                }
                Message::AuthenticationCleartextPassword => frontend::password_message(login.password()?, &mut out)?,
                Message::AuthenticationMd5Password(body) => {
                    let user = login.user.as_bytes();
                    let hash = postgres_protocol::authentication::md5_hash(user, login.password()?, body.salt());
                    frontend::password_message(hash.as_bytes(), &mut out)?;
                }
                Message::AuthenticationSasl(body) => {
                    let (mechanism, binding) = self.mechanism(&body, login)?;
                    is_bound = mechanism == SCRAM_SHA_256_PLUS;
                    let started = ScramSha256::new(login.password()?, binding);
                    frontend::sasl_initial_response(mechanism, started.message(), &mut out)?;
                    scram = Some(started);
                }
                Message::AuthenticationSaslContinue(body) => {
                    let scram = scram.as_mut().ok_or_else(|| Failure::lost("SASL goes on before it began"))?;
                    scram.update(body.data())?;
                    frontend::sasl_response(scram.message(), &mut out)?;
                }
                Message::AuthenticationSaslFinal(body) => {
                    let scram = scram.as_mut().ok_or_else(|| Failure::lost("SASL ends before it began"))?;
                    scram.finish(body.data()).map_err(|e| refused(&e.to_string()))?;
                }
                Message::ErrorResponse(body) => return Err(server_failure(body.fields())),
                Message::ReadyForQuery(_) => return Ok(()),
                Message::BackendKeyData(body) => self.process = body.process_id(),
                Message::ParameterStatus(_) | Message::NoticeResponse(_) => {}
                _ => return Err(Failure::lost("the server asks for a way to log in that is not known")),
            }
            if !out.is_empty() {
                self.send(&out).await?;
            }
        }
    }

    /// The way to log in: bound to the server's certificate where both sides can.
    fn mechanism(
        &self,
        offered: &AuthenticationSaslBody,
        login: &Login,
    ) -> Result<(&'static str, ChannelBinding), Failure> {
        let offered: Vec<&str> = offered.mechanisms().collect()?;
        let end_point = self.socket.end_point.clone().filter(|_| login.binding != BindingMode::Disable);
        match end_point {
            Some(end_point) if offered.contains(&SCRAM_SHA_256_PLUS) => {
                Ok((SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(end_point)))
            }
            _ if login.binding == BindingMode::Require => {
                Err(refused("the login cannot be bound to the server's certificate, as channel_binding=require asks"))
            }
            _ if !offered.contains(&SCRAM_SHA_256) => {
                Err(Failure::lost("the server asks for a way to log in other than SCRAM-SHA-256"))
            }
            Some(_) => Ok((SCRAM_SHA_256, ChannelBinding::unrequested())),
            None => Ok((SCRAM_SHA_256, ChannelBinding::unsupported())),
        }
    }

    async fn send_query(&mut self, sql: &str) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        frontend::query(sql, &mut out)?;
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

    /// Takes one whole frame off the input: its tag and its body.
    fn frame(&mut self) -> Result<Option<(u8, BytesMut)>, Failure> {
        let Some(header) = self.input.get(..5) else { return Ok(None) };
        let (tag, length) = (header[0], u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize);
        if !(4..=FRAME_BYTES_MAX).contains(&length) {
            return Err(Failure::lost(format!("a frame that says it has {length} bytes")));
        }
        if self.input.len() <= length {
            // And for the last read, which would make it grow to twice the size.
            self.input.reserve(length + 1 + READ_BYTES - self.input.len());
            return Ok(None);
        }
        let mut frame = self.input.split_to(length + 1);
        if frame.len() > FRAME_BYTES_SHARED {
            // What follows would keep all of its room, and use it again.
            self.input = BytesMut::from(&self.input[..]);
        }
        frame.advance(5);
        Ok(Some((tag, frame)))
    }

    async fn fill(&mut self) -> Result<(), Failure> {
        self.input.reserve(READ_BYTES);
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err(Failure::lost("the server closed the connection")),
            _ => Ok(()),
        }
    }
}

fn refused(message: &str) -> Failure {
    Failure::new("28P01", message.to_owned())
}

fn failure_of(body: &[u8]) -> Failure {
    said_of(body).map_or_else(|unread| unread, Said::failure)
}

fn said_of(body: &[u8]) -> Result<Said, Failure> {
    let mut framed = BytesMut::with_capacity(body.len() + 5);
    framed.extend_from_slice(b"E");
    framed.extend_from_slice(&(u32::try_from(body.len()).unwrap_or(u32::MAX - 4) + 4).to_be_bytes());
    framed.extend_from_slice(body);
    match Message::parse(&mut framed) {
        Ok(Some(Message::ErrorResponse(body))) => Ok(said_in(body.fields())),
        _ => Err(Failure::lost("the server sent an error or notice that cannot be read")),
    }
}

/// From version 18 on a server that finds no publication in its WAL says so in a notice, and passes over what was written.
fn check_publication(said: &Failure) -> Result<(), Failure> {
    if said.code != "55000" {
        return Ok(());
    }
    Err(Failure::new("42704", format!("publication not found ({})", said.message)))
}

fn server_failure(fields: ErrorFields<'_>) -> Failure {
    said_in(fields).failure()
}

fn said_in(mut fields: ErrorFields<'_>) -> Said {
    let mut said = Said::default();
    while let Ok(Some(field)) = fields.next() {
        said.field(field.type_(), &String::from_utf8_lossy(field.value_bytes()));
    }
    said
}
