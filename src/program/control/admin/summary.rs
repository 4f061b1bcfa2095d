//! `/summary` on the metrics listener: the state of replication in one sentence. Unlike `/status`,
//! it quotes no error message, because those may contain rows.

use super::health::Health;
use crate::http;
use crate::http::HttpError;
use crate::limits::SUMMARY_TIMEOUT;
use crate::status::replication::{ProblemSummary, Replication, ReplicationState};
use axum::body::Body;
use axum::http::{Request, StatusCode, Uri};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tokio::net::lookup_host;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// The response to `/summary`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    pub version: String,
    /// `None` for a tablet server, and for a daemon that is starting or draining.
    pub state: Option<ReplicationState>,
    pub headline: String,
    /// Each problem's kind and server.
    pub problems: Vec<String>,
}

/// Why no summary could be fetched.
#[derive(Debug, thiserror::Error)]
pub enum SummaryError {
    #[error(transparent)]
    Lookup(#[from] std::io::Error),
    #[error(transparent)]
    LookupTimedOut(#[from] Elapsed),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("/summary has answered {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

impl Summary {
    pub(super) async fn of(health: &Health) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let Some(inspect) = health.inspect() else {
            let headline = health.readiness().await.text.trim().to_owned();
            return Self { version, state: None, headline, problems: Vec::new() };
        };
        let Replication { state, headline, troubles } = Replication::of(&inspect.status().await);
        let describe = |problem: &ProblemSummary| match &problem.server {
            Some(server) => format!("{} at {server}", problem.kind.name()),
            None => problem.kind.name().to_owned(),
        };
        let problems = troubles.iter().map(describe).collect();
        Self { version, state: Some(state), headline, problems }
    }

    /// Fetches a summary from every address that the URL's host resolves to. Addresses that fail
    /// are omitted.
    ///
    /// # Errors
    /// No process responds.
    pub async fn fetch_all(url: &Uri) -> Result<Vec<Self>, SummaryError> {
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let addresses = timeout(SUMMARY_TIMEOUT, lookup_host(authority)).await??;
        let results = join_all(addresses.map(Self::fetch)).await;
        if results.iter().all(Result::is_err) {
            // Collecting returns the first error.
            return results.into_iter().collect();
        }
        Ok(results.into_iter().flatten().collect())
    }

    async fn fetch(address: SocketAddr) -> Result<Self, SummaryError> {
        let request = Request::get(format!("http://{address}/summary")).body(Body::empty());
        let request = request.map_err(HttpError::from)?;
        match http::send(request, None, SUMMARY_TIMEOUT).await? {
            (StatusCode::OK, body) => Ok(serde_json::from_slice(&body)?),
            (status, _) => Err(SummaryError::Status(status)),
        }
    }
}
