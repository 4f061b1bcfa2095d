//! Single HTTP requests with short responses.

use crate::limits::HTTP_RESPONSE_BYTES_MAX;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use std::error::Error;
use std::time::Duration;
use untorn_api::access::ThirdPartyTls;

/// Sends a request on a new connection. An `https` address requires `tls`.
pub(crate) async fn send(
    request: Request<Body>,
    tls: Option<&ThirdPartyTls>,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), String> {
    let tls = tls.map_or_else(ThirdPartyTls::without_roots, ThirdPartyTls::load);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let connector = HttpsConnector::from((tcp, tls.map_err(|error| error.to_string())?));
    let client = Client::builder(TokioExecutor::new()).build(connector);
    let exchange = async {
        let response = client.request(request).await.map_err(|error| root_cause(&error))?;
        let status = response.status();
        let body = to_bytes(Body::new(response.into_body()), HTTP_RESPONSE_BYTES_MAX).await;
        Ok((status, body.map_err(|error| root_cause(&error))?))
    };
    let response = tokio::time::timeout(timeout, exchange).await;
    response.unwrap_or_else(|_| Err(format!("no response within {timeout:?}")))
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
