//! The gRPC client through which the etcd engine sends its requests. It connects to one member of
//! the cluster at a time, logs in, and decides which errors are worth repeating a request for.

use super::wire::{AuthenticateRequest, AuthenticateResponse, KeySpan};
use crate::shared::connection::{AttemptError, Connection, Connector};
use crate::shared::https::connector;
use crate::shared::store::{connection_error, unavailable};
use crate::{EtcdConfig, SharedConfig};
use async_trait::async_trait;
use futures::FutureExt;
use prost::Message;
use std::error::Error;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status};
use tonic_prost::ProstCodec;
use untorn_api::limits::GRPC_WINDOW_BYTES;
use untorn_api::proto::transport::describe;
use untorn_api::txn_log::LogError;

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

pub(super) const GRANT_REMEDY: &str = "grant the user read and write access to the prefix: etcdctl \
    role grant-permission ROLE --prefix readwrite PREFIX/";

pub(super) struct EtcdClient {
    connection: Connection<EtcdConfig>,
}

impl EtcdClient {
    pub(super) fn new(etcd: &EtcdConfig, config: &SharedConfig) -> Self {
        Self { connection: Connection::new(etcd.clone(), config) }
    }

    /// Calls a gRPC method, and repeats the call after transient failures. `A` is the response
    /// type.
    pub(super) async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + Clone + 'static,
    ) -> Result<A, LogError> {
        self.connection
            .request(&message, |session, message| session.call(method, message.clone()).boxed())
            .await
    }

    /// Sends a request that etcd may refuse, and discards the response. Returns
    /// `Code::PermissionDenied` if the user's role forbids the request, `Code::OutOfRange` if its
    /// revision has been compacted, and `Code::Ok` on success. Any other failure is an error.
    pub(super) async fn attempt(
        &mut self,
        method: &'static str,
        message: impl Message + Clone + 'static,
    ) -> Result<Code, LogError> {
        let response = self.connection.request(&message, |session, message| {
            let response = session.send::<()>(method, message.clone());
            let code = response.map(move |result| match result {
                Ok(()) => Ok(Code::Ok),
                Err(status)
                    if matches!(status.code(), Code::PermissionDenied | Code::OutOfRange) =>
                {
                    Ok(status.code())
                }
                Err(status) => Err(classify(method, &status)),
            });
            code.boxed()
        });
        response.await
    }

    pub(super) fn repeats(&self) -> u64 {
        self.connection.repeats
    }
}

/// A connection to one member.
pub(in crate::shared) struct EtcdSession {
    grpc: Grpc<Channel>,
    /// The headers of every request, including the login token.
    metadata: MetadataMap,
}

impl EtcdSession {
    async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<A, AttemptError> {
        self.send(method, message).await.map_err(|status| classify(method, &status))
    }

    async fn send<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<A, Status> {
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), message);
        self.grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let response =
            self.grpc.unary(request, PathAndQuery::from_static(method), ProstCodec::default());
        Ok(response.await?.into_inner())
    }
}

#[async_trait]
impl Connector for EtcdConfig {
    type Session = EtcdSession;

    fn addresses(&self) -> Vec<String> {
        self.members.clone()
    }

    async fn connect(&self, index: usize) -> Result<EtcdSession, AttemptError> {
        let Self { members, tls, credentials, prefix, .. } = self;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", members[index]);
        let endpoint = Endpoint::from_shared(url)
            .map_err(unavailable)?
            .initial_stream_window_size(GRPC_WINDOW_BYTES);
        let channel = endpoint
            .connect_with_connector(connector(tls.as_ref(), "h2")?)
            .await
            .map_err(|error| unavailable(connection_error(&error)))?;
        let grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        let mut session = EtcdSession { grpc, metadata: MetadataMap::new() };
        // With this header, a member that is partitioned from its cluster rejects requests
        // immediately.
        session.metadata.insert("hasleader", "true".parse().map_err(unavailable)?);

        if let Some(credentials) = credentials {
            let login = AuthenticateRequest {
                name: credentials.user.clone(),
                password: credentials.password().map_err(unavailable)?,
            };
            match session.send(AUTHENTICATE, login).await {
                Ok(AuthenticateResponse { token }) => {
                    session.metadata.insert("token", token.parse().map_err(unavailable)?);
                }
                // Authentication is not enabled yet.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                Err(status) => return Err(classify(AUTHENTICATE, &status)),
            }
        }

        if members.len() > 1 {
            // A linearizable read succeeds only on a member that is part of a quorum.
            session.call::<()>(RANGE, KeySpan::from(format!("{prefix}/"))).await?;
        }
        Ok(session)
    }
}

/// Decides whether a failed request is worth repeating, and adds the remedy to its message.
fn classify(method: &str, status: &Status) -> AttemptError {
    // A status has a source error only if it arose in this client, as when the connection fails.
    if let Some(error) = status.source() {
        return AttemptError::Transient(connection_error(error));
    }
    let with_remedy = |remedy: &str| format!("{}; {remedy}", describe(status));
    match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition if method == AUTHENTICATE => {
            unavailable(with_remedy("check log.user and log.password_file")).into()
        }
        Code::PermissionDenied => unavailable(with_remedy(GRANT_REMEDY)).into(),
        Code::OutOfRange | Code::NotFound => unavailable(describe(status)).into(),
        // A new session logs in again, which replaces an expired or outdated token.
        Code::Unauthenticated | Code::InvalidArgument => AttemptError::Transient(with_remedy(
            "check log.user, and that etcd's --max-request-bytes is at least 1 MiB",
        )),
        // Also the code of an overloaded member, which soon recovers.
        Code::ResourceExhausted => AttemptError::Transient(with_remedy(
            "if etcd has raised NOSPACE, run etcdctl compact, defrag and alarm disarm, or raise \
             --quota-backend-bytes",
        )),
        _ => AttemptError::Transient(with_remedy(
            "check that a majority of etcd's members is online",
        )),
    }
}
