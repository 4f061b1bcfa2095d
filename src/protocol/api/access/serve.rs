//! Serves routes, and checks the caller's role on every request.

use super::audit::audit;
use super::connect::is_loopback_host;
use super::listener::{ClientAuth, Listener};
use super::peer::Peer;
use super::role::{Role, is_open_page, required_role};
use super::token::{PAGE_KEY_HEADER, Token};
use crate::proto::transport;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use std::future::Future;
use tonic::Status;
use tonic::service::Routes;

const TOKEN_NEEDED: &str = "this call requires the token in the server's data_dir; run as the \
    user who runs that untorn, with its --config, or see \"The token\" in docs/guides/security.md";
const KEY_NEEDED: &str = "this page requires a key; open the link that `untorn status` prints";
const LOCAL_HOSTS_ONLY: &str =
    "a listener without credentials accepts only local requests for localhost or 127.0.0.1";

/// Serves gRPC services and HTTP pages until `stop` completes and the calls in flight have
/// finished. An unauthorized call is rejected with an explanation and recorded in the audit log.
///
/// # Errors
/// The listener failed.
pub async fn serve(
    listener: Listener,
    routes: Router,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let routes = Routes::from(routes.layer(from_fn_with_state(listener.auth(), authorize)));
    // gRPC needs only HTTP/2, but browsers and metrics scrapers request pages over HTTP/1.1.
    let server = transport::server().accept_http1(true).add_routes(routes);
    server.serve_with_incoming_shutdown(listener.incoming(), stop).await
}

/// Passes a request on if its peer has the role that its path requires.
async fn authorize(State(auth): State<ClientAuth>, request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>();
    let role = peer.and_then(|peer| peer.role);
    let path = request.uri().path();
    let is_grpc = is_grpc(path);
    // A browser on this machine can be tricked into posting to an unauthenticated port, but it
    // never uses HTTP/2 without TLS.
    if is_grpc && request.version() != Version::HTTP_2 {
        return StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response();
    }

    match &auth {
        ClientAuth::Open | ClientAuth::Token(_) if is_open_page(path) => {
            return next.run(request).await;
        }
        ClientAuth::Open if !is_grpc && is_for_other_site(&request) => {
            return (StatusCode::FORBIDDEN, format!("{LOCAL_HOSTS_ONLY}\n")).into_response();
        }
        ClientAuth::Token(token) => return authorize_by_token(token, request, next).await,
        ClientAuth::Open | ClientAuth::Tls { .. } => {}
    }

    let needed = required_role(path);
    if role.is_some_and(|role| role >= needed) {
        return next.run(request).await;
    }

    let message = denial_message(peer, needed);
    audit(peer, "call", path, &Err::<(), _>(&message));
    if is_grpc {
        Status::permission_denied(message).into_http()
    } else {
        (StatusCode::FORBIDDEN, message + "\n").into_response()
    }
}

/// Passes a request on if it presents a credential with the role that its path requires.
async fn authorize_by_token(token: &Token, mut request: Request, next: Next) -> Response {
    let credentials = request.headers().get_all(header::AUTHORIZATION).iter();
    let role = credentials.filter_map(|value| token.role_of(bearer(value)?)).max();
    let path = request.uri().path();
    let peer = request.extensions().get::<Peer>();

    if let Some(role) = role
        && role >= required_role(path)
        && let Some(peer) = peer
    {
        let peer = Peer::with_token(peer.address, role);
        request.extensions_mut().insert(peer);
        let mut response = next.run(request).await;
        if let Ok(mut key) = HeaderValue::try_from(token.page_key().expose()) {
            key.set_sensitive(true);
            response.headers_mut().insert(PAGE_KEY_HEADER, key);
        }
        return response;
    }

    let message = if is_grpc(path) { TOKEN_NEEDED } else { KEY_NEEDED };
    audit(peer, "call", path, &Err::<(), _>(message));
    if is_grpc(path) {
        return Status::unauthenticated(message).into_http();
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
    (StatusCode::UNAUTHORIZED, challenge, format!("{message}\n")).into_response()
}

/// Returns the credential in the header `Authorization: Bearer …`.
fn bearer(value: &HeaderValue) -> Option<&[u8]> {
    let (scheme, credential) = value.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| credential.trim().as_bytes())
}

/// Every gRPC service's package has this prefix, and no page does.
fn is_grpc(path: &str) -> bool {
    path.starts_with("/untorn.")
}

/// Whether a client on this machine has requested another host. A site can make a browser do that,
/// and read the response, by pointing its own name at loopback (DNS rebinding).
fn is_for_other_site(request: &Request) -> bool {
    let peer = request.extensions().get::<Peer>();
    let is_local = peer.is_some_and(|peer| peer.address.ip().to_canonical().is_loopback());
    let Some(host) = request.headers().get(header::HOST) else { return false };
    let host = Authority::try_from(host.as_bytes());
    is_local && !host.is_ok_and(|host| is_loopback_host(host.host()))
}

fn denial_message(peer: Option<&Peer>, needed: Role) -> String {
    let needed = needed.as_str();
    match peer {
        Some(Peer { names: Some(names), role, .. }) => {
            let has = role.map_or("no role", Role::as_str);
            format!(
                "{} has {has} here, but this call requires {needed}; grant it in [[….access]]",
                names.join(", ")
            )
        }
        _ => format!("this call requires {needed}"),
    }
}

#[cfg(test)]
mod tests;
