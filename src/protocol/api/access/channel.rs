//! The connection that every client of untorn's gRPC services uses.

use super::token::{Token, TokenFile};
use futures::future::{MapOk, TryFutureExt};
use std::convert::identity;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport;
use tonic::transport::channel::ResponseFuture;
use tower::Service;

/// A change to a response.
type Adaptation = fn(Response<Body>) -> Response<Body>;

/// A gRPC channel that presents the server's token with every call.
#[derive(Clone, Debug)]
pub struct Channel {
    transport: transport::Channel,
    /// Where the token may be. The files are read for each call, because a server creates its token
    /// when it first starts, which may be after its client.
    token_files: Arc<[TokenFile]>,
}

impl Channel {
    pub(super) fn new(transport: transport::Channel, token_files: Vec<TokenFile>) -> Self {
        Self { transport, token_files: token_files.into() }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<ResponseFuture, Adaptation>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.transport.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Any file may belong to an earlier server at this address, so all are presented.
        let mut is_withheld = false;
        for file in self.token_files.iter() {
            if file.is_of_stopped_process() {
                is_withheld = true;
            } else if let Some(token) = Token::read(file.path())
                && let Ok(mut value) = HeaderValue::try_from(format!("Bearer {}", token.expose()))
            {
                value.set_sensitive(true);
                request.headers_mut().append(AUTHORIZATION, value);
            }
        }
        let adapt: Adaptation = if is_withheld { make_refusal_transient } else { identity };
        self.transport.call(request).map_ok(adapt)
    }
}

/// Turns `UNAUTHENTICATED` into `UNAVAILABLE`, which callers retry. The server may have started
/// after its token was withheld.
fn make_refusal_transient(mut response: Response<Body>) -> Response<Body> {
    const UNAUTHENTICATED: &str = "16";
    const UNAVAILABLE: &str = "14";

    if let Some(code) = response.headers_mut().get_mut("grpc-status")
        && code.as_bytes() == UNAUTHENTICATED.as_bytes()
    {
        *code = HeaderValue::from_static(UNAVAILABLE);
    }
    response
}
