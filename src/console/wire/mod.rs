//! PostgreSQL's protocol. pgwire has the messages and SCRAM. The loop is ours: pgwire's keeps a transaction's status by itself, and
//! neither commits at Sync nor sends results before a later error.

mod input;
mod output;
mod startup;

use super::Console;
use super::error::{Result, SqlError};
use super::session::{Cancel, Client, Demand, Session};
use super::values::Formats;
use crate::access::Peer;
use crate::limits::{CONSOLE_LOGIN, CONSOLE_MESSAGE_BYTES_MAX, CONSOLE_ORPHAN};
use input::{Frame, Input, violation};
use output::{Output, Writer};
use pgwire::messages::PgWireFrontendMessage as Message;
use pgwire::messages::data::ParameterDescription;
use pgwire::messages::extendedquery::{Bind, BindComplete, CloseComplete, ParseComplete};
use startup::Arrival;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

pub(super) async fn serve(console: Arc<Console>, tcp: TcpStream, address: SocketAddr) {
    // On the heap, so that a session does not keep the room of its handshake.
    if let Ok(Some(arrival)) = timeout(CONSOLE_LOGIN, Box::pin(startup::arrive(&console.door, tcp, address))).await {
        converse(&console, arrival).await;
    }
}

/// Serves a connection that is no socket, from its startup packet on.
pub async fn serve_stream(
    console: &Arc<Console>,
    mut connection: impl AsyncRead + AsyncWrite + Send + Unpin,
    peer: Peer,
) {
    let packet = startup::packet(&mut connection).await;
    converse(console, Arrival { connection, peer, packet, is_encrypted: false }).await;
}

async fn converse(console: &Arc<Console>, arrival: Arrival<impl AsyncRead + AsyncWrite + Send>) {
    let Arrival { connection, peer, packet, is_encrypted } = arrival;
    // libpq before 17 sends these without TLS.
    if let Some((pid, secret)) = packet.as_ref().ok().and_then(|packet| startup::cancelled(packet)) {
        return console.sessions.cancel(pid, secret);
    }
    let (reader, writer) = tokio::io::split(connection);
    let (mut input, mut output) = (Input::new(reader), Output::new(writer));
    let ended = async {
        let packet = packet?;
        if console.door.has_tls() && !is_encrypted {
            return Err(SqlError::new("28000", "the console needs TLS").with_hint("Connect with sslmode=verify-full."));
        }
        let session =
            timeout(CONSOLE_LOGIN, Box::pin(startup::log_in(console, (peer, packet), &mut input, &mut output))).await;
        let session = session.map_err(|_| SqlError::new("57014", "canceling authentication due to timeout"))??;
        Conversation { session, is_skipping: false, is_ready: true }.run(&mut input, &mut output).await
    };
    let ended = ended.await;
    output.close(ended.as_ref().err()).await;
    if ended.is_err() && !console.stopping.is_cancelled() {
        let _ = timeout(CONSOLE_ORPHAN, input.drain()).await;
    }
}

struct Conversation {
    session: Session,
    /// After an error in the extended protocol, up to the next Sync.
    is_skipping: bool,
    /// ReadyForQuery was the last that it has said.
    is_ready: bool,
}

impl Conversation {
    /// An error is why the connection ends.
    async fn run(mut self, input: &mut Input<impl AsyncRead + Unpin>, output: &mut Output<impl Writer>) -> Result {
        let (cancel, (asks, mut asked)) = (self.session.canceller(), mpsc::channel(1));
        output.asks = Some(asks);
        loop {
            let frame = tokio::select! {
                biased;
                why = self.session.expiry() => return Err(why),
                frame = input.next(CONSOLE_MESSAGE_BYTES_MAX) => frame?,
            };
            let Some(frame) = frame.filter(|(kind, _)| *kind != b'X') else { return Ok(()) };
            if std::mem::take(&mut self.is_ready) {
                cancel.forget();
                self.session.check_still_leads()?;
            }
            tokio::select! {
                biased;
                answered = Box::pin(self.answer(frame, output)) => answered?,
                broken = listen(input, &mut asked, &cancel) => return Err(broken),
            }
            tokio::task::consume_budget().await;
        }
    }

    async fn answer(&mut self, (kind, message): Frame, output: &mut Output<impl Writer>) -> Result {
        // Those of COPY may still be on their way when it has failed.
        if (self.is_skipping && kind != b'S') || b"cdf".contains(&kind) {
            return Ok(());
        }
        let done = match message {
            Ok(message) => self.take(message, output).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &done {
            self.session.fail(error, output);
        }
        self.is_ready = b"QSF".contains(&kind);
        self.is_skipping = done.is_err() && !self.is_ready;
        if self.is_ready {
            self.session.ready(output);
        }
        if self.is_ready || self.is_skipping || kind == b'H' || output.is_full() {
            output.flush().await?;
            output.rest();
        }
        Ok(())
    }

    async fn take(&mut self, message: Message, output: &mut Output<impl Writer>) -> Result {
        let session = &mut self.session;
        match message {
            Message::Query(query) => session.query(&query.query, output).await,
            Message::Parse(parse) => {
                session.parse(named(&parse.name), &parse.query, &parse.type_oids, output).await?;
                output.put(&ParseComplete::new());
            }
            Message::Bind(bind) => self::bind(session, bind, output)?,
            Message::Describe(describe) => {
                self::describe(session, describe.target_type, named(&describe.name), output)?
            }
            Message::Execute(execute) => {
                let rows = u64::try_from(execute.max_rows).ok().filter(|rows| *rows > 0).unwrap_or(u64::MAX);
                session.execute(named(&execute.name), Demand { rows, with_fields: false }, output).await?;
            }
            Message::Close(close) => {
                match close.target_type {
                    b'S' => session.close_statement(named(&close.name)),
                    b'P' => session.close_portal(named(&close.name)),
                    other => return Err(violation(format!("invalid CLOSE message subtype {other}"))),
                }
                output.put(&CloseComplete::new());
            }
            Message::Sync(_) => session.sync(output).await,
            Message::Flush(_) => {}
            _ => return Err(violation("unexpected message: the session has begun")),
        }
        Ok(())
    }
}

/// While a message is answered: hands over the next ones where a `COPY` asks for them, and cancels for a client that is gone. It ends only
/// where the connection must.
async fn listen(
    input: &mut Input<impl AsyncRead + Unpin>,
    asked: &mut mpsc::Receiver<oneshot::Sender<Frame>>,
    cancel: &Cancel,
) -> SqlError {
    loop {
        let ask = tokio::select! {
            biased;
            Some(ask) = asked.recv() => ask,
            never = async { input.ended().await; cancel.abandon().await } => match never {},
        };
        if ask.is_closed() {
            continue;
        }
        match input.next(CONSOLE_MESSAGE_BYTES_MAX).await {
            Ok(Some(frame)) => drop(ask.send(frame)),
            Ok(None) => {}
            Err(broken) => return broken,
        }
    }
}

fn named(name: &Option<String>) -> &str {
    name.as_deref().unwrap_or_default()
}

fn bind(session: &mut Session, bind: Bind, output: &mut Output<impl Writer>) -> Result {
    let parameters = (bind.parameters, formats(&bind.parameter_format_codes)?);
    let names = (named(&bind.portal_name), named(&bind.statement_name));
    session.bind(names, parameters, formats(&bind.result_column_format_codes)?, output)?;
    output.put(&BindComplete::new());
    Ok(())
}

fn formats(codes: &[i16]) -> Result<Formats> {
    match codes.iter().find(|code| !matches!(code, 0 | 1)) {
        Some(code) => Err(SqlError::new("22023", format!("unsupported format code: {code}"))),
        None => Ok(Formats(codes.iter().map(|code| *code == 1).collect())),
    }
}

fn describe(session: &mut Session, target: u8, name: &str, output: &mut Output<impl Writer>) -> Result {
    let (fields, formats) = match target {
        b'S' => {
            let (parameters, fields) = session.describe_statement(name)?;
            output.put(&ParameterDescription::new(parameters));
            (fields, Formats::default())
        }
        b'P' => session.describe_portal(name)?,
        other => return Err(violation(format!("invalid DESCRIBE message subtype {other}"))),
    };
    output.describe(fields.as_deref(), &formats);
    Ok(())
}
