//! A client for an etcd cluster. After a failed or cancelled call, it connects to the next member.

use super::wire::{AuthenticateRequest, AuthenticateResponse};
use crate::EtcdConfig;
use crate::shared::https::connector;
use crate::shared::store::{CHECK_ADDRESS, connection_remedy, unavailable, with_timeout};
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

pub(super) struct EtcdClient {
    config: EtcdConfig,
    /// Taken out for each call, so a failed or cancelled call drops the session.
    session: Option<EtcdSession>,
    connections: usize,
}

struct EtcdSession {
    grpc: Grpc<Channel>,
    metadata: MetadataMap,
}

impl EtcdSession {
    async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<A, LogError> {
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), message);
        self.grpc.ready().await.map_err(|error| connection_error(&error))?;
        let response =
            self.grpc.unary(request, PathAndQuery::from_static(method), ProstCodec::default());
        Ok(with_timeout(response).await?.map_err(|status| to_log_error(&status))?.into_inner())
    }
}

impl EtcdClient {
    pub(super) fn new(config: &EtcdConfig) -> Self {
        Self { config: config.clone(), session: None, connections: 0 }
    }

    pub(super) async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<A, LogError> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Box::pin(self.connect()).await?,
        };
        let response = session.call(method, message).await?;
        self.session = Some(session);
        Ok(response)
    }

    async fn connect(&mut self) -> Result<EtcdSession, LogError> {
        for _ in 1..self.config.members.len() {
            if let Ok(session) = self.connect_to_next().await {
                return Ok(session);
            }
        }
        self.connect_to_next().await
    }

    async fn connect_to_next(&mut self) -> Result<EtcdSession, LogError> {
        let EtcdConfig { members, tls, credentials, .. } = &self.config;
        let member = members
            .get(self.connections % members.len().max(1))
            .ok_or_else(|| unavailable(CHECK_ADDRESS))?;
        self.connections += 1;
        let url = format!("{}://{member}", if tls.is_some() { "https" } else { "http" });
        let endpoint = Endpoint::from_shared(url)
            .map_err(unavailable)?
            .initial_stream_window_size(GRPC_WINDOW_BYTES);
        let channel =
            with_timeout(endpoint.connect_with_connector(connector(tls.as_ref(), "h2")?)).await?;
        let grpc = Grpc::new(channel.map_err(|error| connection_error(&error))?)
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
        Ok(session)
    }
}

fn connection_error(error: &dyn Error) -> LogError {
    let message = with_causes(error.to_string(), error.source());
    unavailable(format!("{message}; {}", connection_remedy(&message)))
}

fn to_log_error(status: &Status) -> LogError {
    let mentions = |text| status.message().contains(text);
    let remedy = match status.code() {
        _ if mentions("space exceeded") => {
            "etcd has raised NOSPACE: run etcdctl compact, defrag and alarm disarm, or raise \
             --quota-backend-bytes"
        }
        _ if mentions("too large") || mentions("larger than max") => {
            "raise etcd's --max-request-bytes to 1 MiB or more"
        }
        _ if mentions("auth") || mentions("user name") => "check log.user and log.password_file",
        Code::PermissionDenied => {
            "grant the user read and write access to the prefix: etcdctl role grant-permission \
             ROLE --prefix readwrite PREFIX/"
        }
        _ => connection_remedy(&describe(status)),
    };
    unavailable(format!("{}; {remedy}", describe(status)))
}
