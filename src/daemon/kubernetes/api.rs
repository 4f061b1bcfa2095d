//! Requests to the Kubernetes API, as the pod's service account.

use crate::http;
use crate::limits::KUBERNETES_REQUEST_TIMEOUT;
use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use serde_json::Value;
use std::fmt;
use std::path::Path;
use untorn_api::access::ThirdPartyTls;

/// What a request does with one object.
pub(super) enum Verb {
    Get,
    /// Changes the given fields, and removes those that are null.
    Merge(Value),
    /// Like `Merge`, and creates a missing object.
    Apply(Value),
}

pub(super) struct Refusal {
    /// `None` if the API did not respond.
    pub(super) status: Option<StatusCode>,
    message: String,
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self { status: None, message }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.status.iter().try_for_each(|status| write!(f, "{status}: "))?;
        f.write_str(&self.message)
    }
}

/// Returns the object, which is named as in `services/NAME`, and is in the pod's namespace. `account` is
/// the directory with the service account's `token`, `ca.crt` and `namespace`.
pub(super) async fn request(account: &Path, object: &str, verb: Verb) -> Result<Value, Refusal> {
    // The kubelet replaces the token before it expires.
    let read = |name: &str| {
        let file = account.join(name);
        let text = std::fs::read_to_string(&file);
        text.map_err(|error| format!("could not read {}: {error}", file.display()))
    };
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let url = format!(
        "https://{host}:{}/api/v1/namespaces/{}/{object}?fieldManager=untorn",
        variable("KUBERNETES_SERVICE_PORT")?,
        read("namespace")?.trim(),
    );
    let (method, content_type, body) = match verb {
        Verb::Get => (Method::GET, "application/json", String::new()),
        Verb::Merge(patch) => (Method::PATCH, "application/merge-patch+json", patch.to_string()),
        Verb::Apply(patch) => (Method::PATCH, "application/apply-patch+yaml", patch.to_string()),
    };
    let request = Request::builder()
        .method(method)
        .uri(url)
        .header(header::AUTHORIZATION, format!("Bearer {}", read("token")?.trim()))
        .header(header::CONTENT_TYPE, content_type)
        .body(Body::from(body))
        .map_err(|error| error.to_string())?;
    let tls = ThirdPartyTls { ca: Some(account.join("ca.crt")), identity: None };
    let (status, body) = http::send(request, Some(&tls), KUBERNETES_REQUEST_TIMEOUT).await?;
    let response: Value = serde_json::from_slice(&body).unwrap_or_default();
    if status.is_success() {
        return Ok(response);
    }
    let message = response["message"].as_str().unwrap_or("no reason given").to_owned();
    Err(Refusal { status: Some(status), message })
}
