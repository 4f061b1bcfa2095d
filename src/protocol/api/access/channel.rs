//! The connection that every client of untorn's gRPC services uses.

use super::token::Token;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport;
use tower::Service;

/// A gRPC channel that presents the server's token with every call.
#[derive(Clone, Debug)]
pub struct Channel {
    transport: transport::Channel,
    /// Where the token may be. The files are read for each call, because a server creates its token
    /// when it first starts, which may be after its client.
    token_files: Arc<[PathBuf]>,
}

impl Channel {
    pub(super) fn new(transport: transport::Channel, token_files: Vec<PathBuf>) -> Self {
        Self { transport, token_files: token_files.into() }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.transport.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Any file may belong to an earlier server at this address, so all are presented.
        for token in self.token_files.iter().filter_map(|file| Token::read(file)) {
            if let Ok(mut value) = HeaderValue::try_from(format!("Bearer {}", token.expose())) {
                value.set_sensitive(true);
                request.headers_mut().append(AUTHORIZATION, value);
            }
        }
        self.transport.call(request)
    }
}
