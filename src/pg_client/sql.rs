//! A SQL session that drives its own connection: the caller that awaits a response also performs
//! the I/O, so no task has to be spawned.
//!
//! The methods that take `&self` may run concurrently in one task. Their statements are then
//! pipelined, and cost one round trip. They are sent in order, except that a statement which must
//! first be prepared can be overtaken by later ones.

use super::abandon::{BackendKey, InFlight, OnAbandon};
use super::error::Failure;
use super::health::Reporter;
use super::login::{BindingMode, Login, Session};
use super::silence::IDLE;
use super::socket::Wire;
use super::source_settings::{SourceSettings, Switch, Work};
use futures::future::{join, join_all, join3, try_join, try_join_all};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::error::Error;
use std::future::{Future, Ready, poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Context;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::error::Severity;
use tokio_postgres::tls::TlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{
    AsyncMessage, Client, Config, Connection, CopyInSink, CopyOutStream, Row, SimpleQueryMessage,
    Statement, ToStatement,
};

/// The maximum size of one `COPY` data message.
const COPY_MESSAGE_BYTES: usize = 1 << 20;

/// The SQLSTATE of the notices with which untorn's own statements report while they run.
pub(crate) const REPORT_CODE: &str = "UN100";
/// How many unread reports a session keeps. The limit is needed because any function on the server
/// can raise such notices.
const REPORTS_MAX: usize = 1024;

/// Performs a connection's I/O whenever it is polled, and reports its errors.
struct Driver {
    io: Mutex<futures::future::BoxFuture<'static, Result<(), tokio_postgres::Error>>>,
    health: Reporter,
    in_flight: Arc<InFlight>,
}

/// A session at a server, opened by [`crate::Target::sql`].
pub struct Sql {
    client: Client,
    /// The prepared statements of `query_cached`, by their text.
    statements: Mutex<HashMap<String, Statement>>,
    /// The current text of each statement of `prepare_variant`, by its name.
    variants: Mutex<HashMap<&'static str, String>>,
    backend_pid: i32,
    warnings: Arc<AtomicU64>,
    reports: mpsc::Receiver<String>,
    connection: Driver,
    has_citus: bool,
    pub(super) source_settings: SourceSettings,
}

impl Session for Sql {
    const IS_ORDINARY: bool = true;

    async fn log_in(wire: Wire, login: &Login) -> Result<Self, Failure> {
        let mut config = Config::new();
        config.user(&login.user).dbname(&login.database).application_name("untorn");
        config.channel_binding(match login.binding {
            BindingMode::Disable => ChannelBinding::Disable,
            BindingMode::Prefer => ChannelBinding::Prefer,
            BindingMode::Require => ChannelBinding::Require,
        });
        if let Ok(password) = &login.password {
            config.password(password);
        }

        if let Some(options) = &login.options {
            config.options(options);
        }

        // The wire has already negotiated TLS, or decided against it, so tokio-postgres must use it
        // unchanged.
        config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
        let in_flight = Arc::clone(&wire.in_flight);
        let (client, connection) = match config.connect_raw(wire, PassThrough).await {
            // tokio-postgres does not say where a missing password was looked for, so its error is
            // replaced. That error has no code, and is recognized by coming neither from the server
            // nor from the socket.
            Err(error)
                if login.password.is_err()
                    && error.as_db_error().is_none()
                    && error.source().is_some_and(|cause| !cause.is::<std::io::Error>()) =>
            {
                return Err(login.password().err().unwrap_or_else(|| error.into()));
            }
            connected => connected?,
        };

        let key = backend_key(&client).await?;
        in_flight.set_key(key);
        let warnings = Arc::default();
        let (reporter, reports) = mpsc::channel(REPORTS_MAX);
        Ok(Self {
            client,
            statements: Mutex::default(),
            variants: Mutex::default(),
            backend_pid: key.process_id,
            connection: Driver {
                // Fused, so that a request on a closed session fails instead of panicking.
                io: Mutex::new(
                    run_connection(connection, Arc::clone(&warnings), reporter).fuse().boxed(),
                ),
                health: login.health.clone(),
                in_flight,
            },
            reports,
            warnings,
            has_citus: false,
            source_settings: SourceSettings::default(),
        })
    }

    fn backend_pid(&self) -> i32 {
        self.backend_pid
    }

    async fn query_value(&mut self, sql: &str) -> Result<Option<String>, Failure> {
        self.text(sql).await
    }
}

/// Polls a connection until it closes, counts its warnings, and forwards its reports. Other notices
/// are discarded. tokio-postgres would log them, although they may contain row values.
async fn run_connection(
    mut connection: Connection<Wire, Wire>,
    warnings: Arc<AtomicU64>,
    reporter: mpsc::Sender<String>,
) -> Result<(), tokio_postgres::Error> {
    while let Some(message) = poll_fn(|cx| connection.poll_message(cx)).await {
        let AsyncMessage::Notice(notice) = message? else { continue };
        if notice.code().code() == REPORT_CODE {
            reporter.try_send(notice.message().to_owned()).ok();
        } else if notice.parsed_severity() == Some(Severity::Warning) {
            warnings.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Returns the key that the server sent at login. tokio-postgres exposes it only in a cancel
/// request, which consists of a length, a code, the process ID and the secret.
async fn backend_key(client: &Client) -> Result<BackendKey, Failure> {
    // The request is written to a pipe in memory, so nothing is canceled.
    let (ours, mut theirs) = tokio::io::duplex(64);
    client.cancel_token().cancel_query_raw(Wire::from_socket(ours), PassThrough).await?;
    let _length_and_code = theirs.read_u64().await?;
    let process_id = theirs.read_i32().await?;
    let secret = theirs.read_i32().await?;
    Ok(BackendKey { process_id, secret })
}

/// A TLS connector that does nothing, because the wire is already set up.
struct PassThrough;

impl TlsConnect<Wire> for PassThrough {
    type Stream = Wire;
    type Error = !;
    type Future = Ready<Result<Wire, !>>;

    fn connect(self, wire: Wire) -> Self::Future {
        ready(Ok(wire))
    }
}

impl Sql {
    /// Returns the session unless the server is known to have closed it since its last use. Sends
    /// no query.
    #[must_use]
    pub fn if_alive(mut self) -> Option<Self> {
        self.is_alive().then_some(self)
    }

    /// Whether the session is still open, as far as is known without a query.
    pub fn is_alive(&mut self) -> bool {
        // One poll processes whatever the server has sent, including the end of the connection.
        self.connection.io.get_mut().poll_unpin(&mut Context::from_waker(IDLE)).is_pending()
            && !self.client.is_closed()
    }

    /// Whether an earlier request has found the session closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Chooses what happens to a statement that is still running when the session is dropped.
    pub fn set_on_abandon(&self, action: OnAbandon) {
        self.connection.in_flight.set_on_abandon(action);
    }

    /// Prepares the session for DDL if the server is a Citus coordinator.
    pub async fn adapt_to_citus(&mut self) -> Result<(), Failure> {
        self.has_citus = crate::citus_version(self).await?.is_some();
        if self.has_citus {
            self.text(crate::citus::SETTINGS).await?;
        }
        Ok(())
    }

    /// Whether [`Self::adapt_to_citus`] has found Citus.
    #[must_use]
    pub fn has_citus(&self) -> bool {
        self.has_citus
    }

    /// Returns the switch to the settings of the source that has the object of this qualified name.
    #[must_use]
    pub fn source_switch(&self, object: &str, work: Work) -> Arc<Switch> {
        // Citus would print values for its workers under these settings, and not pass them on.
        if self.has_citus && work != Work::Refresh {
            return Arc::default();
        }
        self.source_settings.switch(object, work)
    }

    /// How many warnings the server has sent.
    #[must_use]
    pub fn warnings(&self) -> u64 {
        self.warnings.load(Ordering::Relaxed)
    }

    /// Returns the messages of the notices with [`REPORT_CODE`], which arrive while a statement is
    /// polled.
    pub(crate) fn take_reports(&mut self) -> mpsc::Receiver<String> {
        let (_, closed) = mpsc::channel(1);
        std::mem::replace(&mut self.reports, closed)
    }

    /// Runs a query and returns its rows.
    ///
    /// # Errors
    /// A server error or a connection failure. After a connection failure the session is unusable.
    pub async fn query<S>(
        &mut self,
        sql: &S,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure>
    where
        S: ?Sized + ToStatement + Sync,
    {
        drive(&self.connection, self.client.query(sql, parameters)).await
    }

    /// Like [`Self::query`], but prepares the statement once per session. For catalog queries,
    /// whose result types never change.
    pub async fn query_cached(
        &self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        let statement = self.prepare_cached(sql).await?;
        drive(&self.connection, self.client.query(&statement, parameters)).await
    }

    async fn prepare_cached(&self, sql: &str) -> Result<Statement, Failure> {
        if let Some(statement) = self.statements.lock().get(sql) {
            return Ok(statement.clone());
        }
        let statement = drive(&self.connection, self.client.prepare(sql)).await?;
        self.statements.lock().insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }

    /// Prepares a statement for [`Self::query_cached`], and closes the previous variant of this
    /// name, whose plan would otherwise stay in the server's memory.
    pub async fn prepare_variant(&self, name: &'static str, sql: &str) -> Result<(), Failure> {
        let previous = self.variants.lock().insert(name, sql.to_owned());
        if let Some(previous) = previous
            && previous != sql
        {
            self.statements.lock().remove(&previous);
        }
        self.prepare_cached(sql).await.map(drop)
    }

    /// Like [`Self::query`], but takes one round trip instead of two, and may run concurrently with
    /// other statements.
    pub async fn query_typed(
        &self,
        sql: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>, Failure> {
        drive(&self.connection, self.client.query_typed(sql, parameters)).await
    }

    /// Makes [`Self::query_cached`] plan its statements again.
    pub fn forget_plans(&self) {
        self.statements.lock().clear();
    }

    /// Prepares a statement for repeated execution.
    pub async fn prepare(&mut self, sql: &str) -> Result<Statement, Failure> {
        drive(&self.connection, self.client.prepare(sql)).await
    }

    /// Like [`Self::prepare`], with explicit parameter types.
    pub async fn prepare_typed(&mut self, sql: &str, types: &[Type]) -> Result<Statement, Failure> {
        drive(&self.connection, self.client.prepare_typed(sql, types)).await
    }

    /// Runs a prepared statement and returns the number of affected rows.
    pub async fn execute(
        &mut self,
        sql: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, Failure> {
        drive(&self.connection, self.client.execute(sql, parameters)).await
    }

    /// Like [`Self::execute`], under a source's settings and in the same round trip. The session
    /// must be in a transaction.
    pub async fn execute_switched(
        &mut self,
        switch: &Switch,
        sql: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, Failure> {
        let work = async {
            let (entered, count, left) = join3(
                self.client.batch_execute(&switch.enter),
                self.client.execute(sql, parameters),
                self.client.batch_execute(&switch.leave),
            )
            .await;
            let count = entered.and(count)?;
            left.map(|()| count)
        };
        drive(&self.connection, work).await
    }

    /// Runs prepared statements in a pipeline, and returns for each the number of rows that it
    /// affected or found.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn execute_pipelined(
        &mut self,
        statements: &[(Statement, Vec<&(dyn ToSql + Sync)>)],
    ) -> Result<Vec<Result<u64, Failure>>, Failure> {
        let results = statements
            .iter()
            .map(|(statement, parameters)| self.client.execute(statement, parameters));
        let results = drive(&self.connection, join_all(results).map(Ok)).await?;
        let failed = |error| self.connection.health.failed(Failure::from(error));
        Ok(results.into_iter().map(|result| result.map_err(failed)).collect())
    }

    /// Sends `first`, prepared statements and `last` in one round trip, and returns the first
    /// error. The server processes the later requests even if an earlier one fails.
    pub async fn execute_between(
        &mut self,
        first: &str,
        statements: &[(Statement, Vec<&(dyn ToSql + Sync)>)],
        last: &str,
    ) -> Result<(), Failure> {
        let mut requests = vec![self.client.batch_execute(first).boxed()];
        for (statement, parameters) in statements {
            requests.push(self.client.execute(statement, parameters).map_ok(drop).boxed());
        }
        requests.push(self.client.batch_execute(last).boxed());

        let mut queued = Vec::new();
        for mut request in requests {
            // The first poll queues a request. If it cannot be encoded, the later ones must not be
            // sent without it.
            match (&mut request).now_or_never() {
                Some(result) => result?,
                None => queued.push(request),
            }
        }

        // Await every response, even after an error, so that `last` has run when this returns.
        let responses = async {
            let mut result = Ok(());
            for response in queued {
                result = result.and(response.await);
            }
            result
        };
        drive(&self.connection, responses).await
    }

    /// Runs `COPY … TO STDOUT` statements in two round trips, and returns the output of each.
    ///
    /// # Errors
    /// Also if the output exceeds `max_bytes` in total. The session is unusable after any error.
    pub async fn copy_out_all(
        &self,
        statements: &[String],
        max_bytes: u64,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let total = &AtomicU64::new(0);
        let copies = statements.iter().map(|statement| async move {
            let mut rows = std::pin::pin!(self.client.copy_out(statement.as_str()).await?);
            let mut output = Vec::new();
            while let Some(row) = futures::TryStreamExt::try_next(&mut rows).await? {
                let bytes = row.len() as u64;
                if total.fetch_add(bytes, Ordering::Relaxed) + bytes > max_bytes {
                    return Err(Failure::connection(format!("the rows exceed {max_bytes} bytes")));
                }
                output.extend_from_slice(&row);
            }
            Ok(output)
        });
        drive(&self.connection, try_join_all(copies).map(Ok)).await?
    }

    /// Runs `begin`, a `COPY … FROM STDIN` and COMMIT in the round trips of the COPY. Returns the
    /// number of rows.
    pub async fn copy_and_commit(
        &self,
        begin: &str,
        copy: &str,
        data: [bytes::Bytes; 2],
    ) -> Result<u64, Failure> {
        use futures::SinkExt;
        let work = async {
            let ((), sink) =
                try_join(self.client.batch_execute(begin), self.client.copy_in(copy)).await?;
            let mut sink = std::pin::pin!(sink);
            for mut piece in data {
                while !piece.is_empty() {
                    sink.send(piece.split_to(piece.len().min(COPY_MESSAGE_BYTES))).await?;
                }
            }
            let (rows, ()) = try_join(sink.finish(), self.client.batch_execute("COMMIT")).await?;
            Ok(rows)
        };
        drive(&self.connection, work).await
    }

    /// Starts a `COPY … FROM STDIN` under a source's settings, in a transaction. It must end with
    /// [`Self::finish_switched_copy`].
    pub async fn start_switched_copy(
        &mut self,
        switch: &Switch,
        sql: &str,
    ) -> Result<Pin<Box<CopyInSink<bytes::Bytes>>>, Failure> {
        let started = try_join(self.client.batch_execute(&switch.enter), self.client.copy_in(sql));
        let ((), sink) = drive(&self.connection, started).await?;
        Ok(Box::pin(sink))
    }

    /// Like [`Self::finish_copy`], and returns to the fixed settings in the same round trip.
    pub async fn finish_switched_copy(
        &mut self,
        switch: &Switch,
        copy: &mut Pin<Box<CopyInSink<bytes::Bytes>>>,
    ) -> Result<(), Failure> {
        let work = async {
            let (copied, left) =
                join(copy.as_mut().finish(), self.client.batch_execute(&switch.leave)).await;
            copied.and(left)
        };
        drive(&self.connection, work).await
    }

    /// Starts a `COPY … FROM STDIN`.
    pub async fn copy_in(
        &mut self,
        sql: &str,
    ) -> Result<Pin<Box<CopyInSink<bytes::Bytes>>>, Failure> {
        Ok(Box::pin(drive(&self.connection, self.client.copy_in(sql)).await?))
    }

    /// Sends data to a `COPY … FROM STDIN`.
    pub async fn send_copy_data(
        &mut self,
        copy: &mut Pin<Box<CopyInSink<bytes::Bytes>>>,
        mut data: bytes::Bytes,
    ) -> Result<(), Failure> {
        use futures::SinkExt;
        // Small messages limit the memory used, because each is copied twice more before it is
        // sent. A message need not end with a row.
        while data.len() > COPY_MESSAGE_BYTES {
            drive(&self.connection, copy.send(data.split_to(COPY_MESSAGE_BYTES))).await?;
        }
        drive(&self.connection, copy.send(data)).await
    }

    /// Finishes a `COPY` and returns the number of copied rows.
    pub async fn finish_copy(
        &mut self,
        copy: &mut Pin<Box<CopyInSink<bytes::Bytes>>>,
    ) -> Result<u64, Failure> {
        drive(&self.connection, copy.as_mut().finish()).await
    }

    /// Runs statements without parameters, and returns the last non-NULL value in the first column
    /// of their rows, as text. Returns `None` if there is no such value.
    pub async fn text(&mut self, sql: &str) -> Result<Option<String>, Failure> {
        self.shared_text(sql).await
    }

    /// Like [`Self::text`], but may run concurrently with other statements.
    pub async fn shared_text(&self, sql: &str) -> Result<Option<String>, Failure> {
        let adapted = self.has_citus.then(|| crate::citus::isolate_ddl(sql));
        let sql = adapted.as_deref().unwrap_or(sql);
        let messages = drive(&self.connection, self.client.simple_query(sql)).await?;
        Ok(messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get(0).ok().flatten().map(str::to_owned),
            _ => None,
        }))
    }

    /// Runs statements under a savepoint, so that the open transaction survives their failure. The
    /// inner error comes from the statements, and the outer error from handling the savepoint.
    pub async fn attempt(&mut self, statements: &str) -> Result<Result<(), Failure>, Failure> {
        // The savepoint is sent separately, because the server runs no part of a message that has a
        // syntax error.
        self.text("SAVEPOINT attempt").await?;
        let result = self.text(statements).await.map(drop);
        let end = match result {
            Ok(()) => "RELEASE attempt",
            Err(_) => "ROLLBACK TO attempt; RELEASE attempt",
        };
        self.text(end).await?;
        Ok(result)
    }

    /// Runs a statement without parameters and returns its rows in PostgreSQL's text format.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<Option<String>>>, Failure> {
        let messages = drive(&self.connection, self.client.simple_query(sql)).await?;
        let mut rows = Vec::new();
        for message in messages {
            if let SimpleQueryMessage::Row(row) = message {
                let cell = |column| row.try_get(column).map(|text| text.map(str::to_owned));
                rows.push((0..row.len()).map(cell).collect::<Result<_, _>>()?);
            }
        }
        Ok(rows)
    }

    /// Starts a `COPY … TO STDOUT`. Read its data with [`Self::next_copy_data`].
    pub async fn copy_out(&mut self, sql: &str) -> Result<Pin<Box<CopyOutStream>>, Failure> {
        let copy = drive(&self.connection, self.client.copy_out(sql)).await?;
        // The statement also runs between the calls that read its data.
        self.connection.in_flight.on_request();
        Ok(Box::pin(copy))
    }

    /// Returns the next fragment of `COPY` data, or `None` at its end.
    pub async fn next_copy_data(
        &mut self,
        copy: &mut Pin<Box<CopyOutStream>>,
    ) -> Result<Option<bytes::Bytes>, Failure> {
        use futures::TryStreamExt;
        let data = drive(&self.connection, copy.try_next()).await;
        if !matches!(data, Ok(Some(_))) {
            self.connection.in_flight.on_response();
        }
        data
    }
}

/// Awaits a response while polling the connection.
async fn drive<T>(
    connection: &Driver,
    response: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Failure> {
    connection.in_flight.on_request();
    // The response is polled first, which queues its request before the connection is polled.
    let result = tokio::select! {
        biased;
        result = response => result.map_err(Failure::from),
        closed = poll_fn(|context| connection.io.lock().poll_unpin(context)) => Err(match closed {
            Ok(()) => Failure::connection("the server closed the connection"),
            Err(error) => error.into(),
        }),
    };
    connection.in_flight.on_response();
    result.map_err(|failure| connection.health.failed(failure))
}
