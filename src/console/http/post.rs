//! `POST /sql`: a session that lives for one request.

use super::auth::{self, Caller};
use super::json::{self, Columns};
use super::request::{Request, malformed};
use crate::error::{Result, SqlError, SqlState};
use crate::limits::{CONSOLE_MESSAGE_BYTES_MAX, CONSOLE_RESPONSE_BYTES_MAX, CONSOLE_STALL_TIMEOUT};
use crate::session::{Client, Protocol, Reply, Session};
use async_trait::async_trait;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::timeout;

pub async fn sql(State(caller): State<Caller>, headers: HeaderMap, body: Body) -> Response {
    match handle(caller, headers, body).await {
        Ok(results) => ([(header::CONTENT_TYPE, "application/json")], results).into_response(),
        Err(error) => auth::error_response(&error),
    }
}

async fn handle(caller: Caller, headers: HeaderMap, body: Body) -> Result<String> {
    caller.reject_cross_site(&headers)?;
    let login = caller.log_in(auth::credentials(&headers)).await?;
    let body = timeout(CONSOLE_STALL_TIMEOUT, to_bytes(body, CONSOLE_MESSAGE_BYTES_MAX))
        .await
        .map_err(|_| malformed("timed out reading the body"))?;
    let too_long = |_| {
        SqlError::new(
            SqlState::PROGRAM_LIMIT_EXCEEDED,
            format!(
                "request is incomplete or exceeds the limit of {CONSOLE_MESSAGE_BYTES_MAX} bytes"
            ),
        )
    };
    let request = Request::parse(&body.map_err(too_long)?)?;
    if !request.has_statements() {
        return Err(malformed("\"query\" or \"queries\" is missing"));
    }
    let (mut session, warnings) = Session::open(&caller.console, login, &request.settings())?;
    warnings.into_iter().next().map_or(Ok(()), Err)?;
    let (mut sender, response) = oneshot::channel();
    // This future is dropped if the client disconnects, which must not interrupt a commit.
    tokio::spawn(async move {
        let (_caller, cancel, mut results) = (caller, session.cancel_handle(), Results::default());
        tokio::select! {
            () = request.run(&mut session, &mut results) => {}
            never = async { sender.closed().await; cancel.abandon().await } => match never {},
        }
        drop(session);
        let _ = sender.send(format!("{{\"results\":[{}]}}\n", results.finished));
    });
    response.await.map_err(|_| {
        SqlError::new(
            SqlState::INTERNAL_ERROR,
            "the request ended without a response; see the daemon's log",
        )
    })
}

#[derive(Default)]
struct Results {
    /// The results of the finished statements, separated by commas.
    finished: String,
    /// The column description of the running statement.
    description: Option<Value>,
    columns: Columns,
    rows: String,
    notices: Vec<Value>,
}

impl Results {
    fn finish(&mut self, members: &str) {
        let comma = if self.finished.is_empty() { "" } else { "," };
        let notices = Value::from(std::mem::take(&mut self.notices)).to_string();
        self.finished.extend([comma, "{", members, ",\"notices\":", &notices, "}"]);
        (self.description, self.rows) = (None, String::new());
    }
}

#[async_trait]
impl Client for Results {
    fn protocol(&self) -> Protocol {
        Protocol::Http
    }

    fn push(&mut self, reply: Reply<'_>) {
        match reply {
            Reply::Fields(fields, _) => {
                let (columns, description) = Columns::new(fields);
                (self.columns, self.description) = (columns, Some(description));
            }
            Reply::Row(values) => {
                if !self.rows.is_empty() {
                    self.rows.push(',');
                }
                self.columns.write_row(values, &mut self.rows);
            }
            Reply::Complete(tag) => self.finish(&match &self.description {
                Some(columns) => format!(
                    "\"tag\":{},\"desc\":{columns},\"rows\":[{}]",
                    Value::from(tag),
                    self.rows
                ),
                None => format!("\"ok\":{}", Value::from(tag)),
            }),
            Reply::Notice(severity, notice) => self.notices.push(json::notice(severity, notice)),
            Reply::Error(error) => self.finish(&format!("\"error\":{}", json::error(error))),
            _ => {}
        }
    }

    fn is_full(&self) -> bool {
        self.finished.len() + self.rows.len() > CONSOLE_RESPONSE_BYTES_MAX
    }

    async fn flush(&mut self) -> Result {
        if !self.is_full() {
            return Ok(());
        }
        let message =
            format!("response exceeds the limit of {} MiB", CONSOLE_RESPONSE_BYTES_MAX >> 20);
        Err(SqlError::new(SqlState::PROGRAM_LIMIT_EXCEEDED, message)
            .with_hint("Select fewer rows, or stream them with /ws."))
    }
}
