//! Which requests are answered, and as whom.

use super::json;
use crate::access::Peer;
use crate::config::value::is_loopback;
use crate::console::Console;
use crate::console::error::{Result, SqlError};
use crate::console::session::Login;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::mpsc;

/// A connection, as its requests see it.
#[derive(Clone)]
pub struct Caller {
    pub console: Arc<Console>,
    pub peer: Peer,
    /// It has come to a loopback address.
    pub is_loopback: bool,
    pub _alive: mpsc::Sender<Infallible>,
}

/// A user's name and password.
pub type Credentials = (String, String);

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

impl Caller {
    /// A page of another site can make a browser post or open a WebSocket here, with the browser's certificate. It cannot hide its
    /// origin; but it can point a name of its own at this machine.
    pub fn refuse_other_sites(&self, headers: &HeaderMap) -> Result {
        let host = text(headers, header::HOST);
        let is_own = |origin: &str| {
            origin.split_once("://").zip(host).is_some_and(|((_, from), host)| from.eq_ignore_ascii_case(host))
        };
        if !text(headers, header::ORIGIN).is_none_or(is_own) {
            return Err(SqlError::new("42501", "pages of other origins may not use the console"));
        }
        let is_here =
            |host: &str| host.parse::<Authority>().is_ok_and(|host| is_loopback(host.host().trim_matches(['[', ']'])));
        if self.console.door.is_open() && self.is_loopback && !host.is_none_or(is_here) {
            return Err(SqlError::new(
                "42501",
                "a console without passwords or certificates answers only as localhost",
            )
            .with_hint("Call it as localhost or 127.0.0.1, or set console.users_file."));
        }
        Ok(())
    }

    pub async fn log_in(&self, credentials: Option<Credentials>) -> Result<Login> {
        let door = &self.console.door;
        let (peer, user) = match (door.asks_password(&self.peer)?, credentials) {
            (true, Some((user, password))) => (door.by_password(&self.peer, &user, password).await?, user),
            (true, None) => return Err(SqlError::new("28P01", "the console needs a user and a password")),
            (false, credentials) => {
                let certified = self.peer.names.as_deref().and_then(<[String]>::first).cloned();
                (self.peer.clone(), certified.or(credentials.map(|(user, _)| user)).unwrap_or_else(|| "untorn".into()))
            }
        };
        Ok(Login { peer, user, database: "untorn".into() })
    }
}

/// Those of Basic authentication.
pub fn credentials(headers: &HeaderMap) -> Option<Credentials> {
    let (_, encoded) = text(headers, header::AUTHORIZATION)?
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    decoded.split_once(':').map(|(user, password)| (user.into(), password.into()))
}

/// The answer to a request of which nothing has run.
pub fn refusal(error: &SqlError) -> Response {
    let status = match error.code {
        "28P01" => StatusCode::UNAUTHORIZED,
        "28000" | "42501" => StatusCode::FORBIDDEN,
        "53300" => StatusCode::SERVICE_UNAVAILABLE,
        "54000" => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::BAD_REQUEST,
    };
    let challenge =
        (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"untorn\"")]);
    (status, challenge, axum::Json(serde_json::json!({ "error": json::error(error) }))).into_response()
}
