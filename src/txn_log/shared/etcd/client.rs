//! A client for an etcd cluster.

use super::wire::{AuthenticateRequest, AuthenticateResponse, KeySpan};
use crate::shared::connection::{AttemptError, Connection, Connector};
use crate::shared::https::connector;
use crate::shared::store::{connection_remedy, unavailable};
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
use untorn_api::proto::transport::{describe, with_causes};
use untorn_api::txn_log::LogError;

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";

pub(super) const GRANT_REMEDY: &str = "grant the user read and write access to the prefix: etcdctl \
    role grant-permission ROLE --prefix readwrite PREFIX/";

pub(super) struct EtcdClient(Connection<EtcdConfig>);

impl EtcdClient {
    pub(super) fn new(etcd: &EtcdConfig, config: &SharedConfig) -> Self {
        Self(Connection::new(etcd.clone(), config))
    }

    pub(super) async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + Clone + 'static,
    ) -> Result<A, LogError> {
        self.0
            .request(&message, |session, message| session.call(method, message.clone()).boxed())
            .await
    }

    pub(super) fn repeats(&self) -> u64 {
        self.0.repeats
    }
}

pub(in crate::shared) struct EtcdSession {
    grpc: Grpc<Channel>,
    metadata: MetadataMap,
}

impl EtcdSession {
    async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<A, AttemptError> {
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), message);
        self.grpc
            .ready()
            .await
            .map_err(|error| AttemptError::Transient(connection_error(&error)))?;
        let response =
            self.grpc.unary(request, PathAndQuery::from_static(method), ProstCodec::default());
        Ok(response.await.map_err(|status| to_fault(&status))?.into_inner())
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
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, members[index]);
        let endpoint = Endpoint::from_shared(url)
            .map_err(unavailable)?
            .initial_stream_window_size(GRPC_WINDOW_BYTES);
        let channel = endpoint.connect_with_connector(connector(tls.as_ref(), "h2")?).await;
        let grpc = Grpc::new(channel.map_err(|error| unavailable(connection_error(&error)))?)
            .max_decoding_message_size(usize::MAX);
        let mut session = EtcdSession { grpc, metadata: MetadataMap::new() };
        // With this header, a member that is partitioned from its cluster rejects requests
        // immediately.
        session.metadata.insert("hasleader", "true".parse().map_err(unavailable)?);
        if let Some(credentials) = credentials {
            let login = AuthenticateRequest {
                name: credentials.user.clone(),
                password: credentials.password().map_err(unavailable)?,
            };
            let AuthenticateResponse { token } =
                session.call("/etcdserverpb.Auth/Authenticate", login).await?;
            session.metadata.insert("token", token.parse().map_err(unavailable)?);
        }
        if members.len() > 1 {
            // A linearizable read succeeds only on a member that is part of a quorum.
            session.call::<()>(RANGE, KeySpan::from(format!("{prefix}/"))).await?;
        }
        Ok(session)
    }
}

fn connection_error(error: &dyn Error) -> String {
    let message = with_causes(error.to_string(), error.source());
    format!("{message}; {}", connection_remedy(&message))
}

fn to_fault(status: &Status) -> AttemptError {
    let (mentions, message) = (|text| status.message().contains(text), describe(status));
    let (remedy, is_transient) = match status.code() {
        _ if mentions("space exceeded") => (
            "etcd has raised NOSPACE: run etcdctl compact, defrag and alarm disarm, or raise \
             --quota-backend-bytes",
            false,
        ),
        _ if mentions("too large") || mentions("larger than max") => {
            ("raise etcd's --max-request-bytes to 1 MiB or more", false)
        }
        // A new session logs in again, which replaces an expired token.
        code if mentions("auth") || mentions("user name") => (
            "check log.user and log.password_file",
            code == Code::Unauthenticated || mentions("is old"),
        ),
        Code::PermissionDenied => (GRANT_REMEDY, false),
        _ if mentions("no leader") => ("bring a majority of etcd's members online", true),
        Code::OutOfRange | Code::InvalidArgument | Code::NotFound => {
            return unavailable(message).into();
        }
        _ => (connection_remedy(&message), true),
    };
    let message = format!("{message}; {remedy}");
    if is_transient { AttemptError::Transient(message) } else { unavailable(message).into() }
}
