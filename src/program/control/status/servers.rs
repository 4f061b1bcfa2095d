//! The health of each PostgreSQL server, and what follows from it for the status
//! (rule "one health record").
//!
//! One outage makes many tasks fail, each in its own words, and blocks others without any error.
//! So the server's record takes precedence over whatever those tasks report.

use super::{ServerRole, ServerStatus, Status, StreamHealth, StreamStatus};
use crate::limits::HEALTH_TICK;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Instant;
use untorn_core::problem::{Kind, Problem, Server, ServerState};
use untorn_pg_client::Target;
use untorn_pg_client::health::{LoginHealth, Outage};

/// Returns the problem that the transaction log is unavailable, on whichever server it is.
pub(crate) fn log_problem(cause: String) -> Problem {
    Server::named("log").problem(Kind::LogUnavailable, cause)
}

/// One server's health record, which consists of those of untorn's logins there.
struct ServerHealth {
    server: Server,
    role: ServerRole,
    logins: Vec<LoginHealth>,
    /// Whether this replica's server also stores the transaction log.
    has_log: bool,
}

impl ServerHealth {
    fn watch(role: ServerRole, target: Target) -> Self {
        let server = target.label();
        Self { server, role, logins: vec![LoginHealth::watch(target)], has_log: false }
    }

    fn outage(&self) -> Option<Outage> {
        // Replication needs no write at a source.
        let matters = |outage: &Outage| {
            self.role != ServerRole::Source || outage.state != ServerState::ReadOnly
        };
        self.logins.iter().filter_map(LoginHealth::outage).find(matters)
    }

    fn problem(&self, Outage { state, failure, .. }: &Outage) -> Problem {
        let kind = match self.role {
            ServerRole::Source => Kind::SourceUnavailable,
            ServerRole::Replica => Kind::ReplicaUnavailable,
            ServerRole::Log => Kind::LogUnavailable,
        };
        state.problem(kind, &self.server, &failure.message)
    }

    /// Whether an outage of this server explains the state of a stream. `known` includes all
    /// sources if this is another kind of server.
    fn explains(&self, state: ServerState, stream: &StreamStatus, known: &[ServerStatus]) -> bool {
        let is_source = self.role == ServerRole::Source;
        if stream.state == StreamHealth::Stopped || is_source && stream.name != self.server.name {
            return false;
        }
        match stream.cause.as_ref().map(|cause| cause.kind) {
            // The other faults may leave the open sessions working.
            None => matches!(state, ServerState::Down | ServerState::Silent),
            Some(Kind::Starting | Kind::BackPressure | Kind::Stalled) => true,
            // A stream cannot reconnect without the replica and the log, so its last error may be
            // outdated.
            Some(Kind::SourceUnavailable) => {
                is_source
                    || known.iter().any(|it| it.name == stream.name && it.state == ServerState::Ok)
            }
            Some(Kind::ReplicaUnavailable) => self.role == ServerRole::Replica,
            Some(Kind::LogUnavailable) => self.has_log || self.role == ServerRole::Log,
            Some(_) => false,
        }
    }

    /// Replaces the symptoms of an outage in the status with its cause.
    fn report(&self, outage: &Outage, status: &mut Status) {
        let problem = self.problem(outage);
        let is_symptom = |other: &Problem| {
            other.kind == problem.kind
                && other.server.as_ref().is_none_or(|server| server.name == self.server.name)
        };
        for stream in &mut status.streams {
            if self.explains(outage.state, stream, &status.servers) {
                stream.state = StreamHealth::Waiting;
                stream.cause = Some(problem.clone());
            }
            // No copy is retried without the replica and the log, so its last error may be
            // outdated.
            let is_replaced = |cause: &Problem| {
                is_symptom(cause)
                    || self.role != ServerRole::Source && cause.kind == Kind::SourceUnavailable
            };
            if stream.copy.cause.as_ref().is_some_and(is_replaced) {
                stream.copy.cause = Some(problem.clone());
            }
        }
        status.problems.retain(|other| !is_symptom(other));
        if self.has_log {
            status.problems.retain(|other| other.kind != Kind::LogUnavailable);
        }
        status.problems.insert(0, problem);

        // All streams wait for this server, so none of them holds the others back.
        if self.role != ServerRole::Source {
            status.held_by = None;
        }

        // A replica that does not work cannot take over.
        if self.role == ServerRole::Replica
            && let Some(failover) = &mut status.failover
        {
            failover.gap_count += 1;
            failover.gaps.insert(0, format!("{} is unavailable", self.server.name));
        }
    }

    /// Keeps the record current, and logs each change of its state. Never returns.
    async fn monitor(&self) {
        let mut logged = ServerState::Ok;
        loop {
            if logged == ServerState::Ok {
                untorn_pg_client::health::until_doubted(&self.logins).await;
            }
            tokio::time::sleep(HEALTH_TICK).await;
            join_all(self.logins.iter().map(LoginHealth::probe_if_needed)).await;

            let outage = self.outage();
            let state = outage.as_ref().map_or(ServerState::Ok, |outage| outage.state);
            let server = &self.server.name;
            match outage {
                _ if state == logged => {}
                Some(outage) => {
                    let cause = self.problem(&outage);
                    tracing::warn!(server, state = state.name(), %cause, "a server is unavailable");
                }
                None => tracing::info!(server, "the server is available again"),
            }
            logged = state;
        }
    }
}

/// The health records of a daemon's PostgreSQL servers. Clones share them.
#[derive(Clone, Default)]
pub struct Servers(Arc<[ServerHealth]>);

impl Servers {
    /// Begins to record what this process's connections find out about these servers.
    #[must_use]
    pub fn watch(sources: Vec<Target>, replicas: Vec<Target>, mut log: Option<Target>) -> Self {
        let mut servers = Vec::new();
        for source in sources {
            servers.push(ServerHealth::watch(ServerRole::Source, source));
        }
        for replica in replicas {
            let own_log = log.take_if(|log| log.servers().eq(replica.servers()));
            let mut server = ServerHealth::watch(ServerRole::Replica, replica);
            server.has_log = own_log.is_some();
            server.logins.extend(own_log.map(LoginHealth::watch));
            servers.push(server);
        }
        servers.extend(log.map(|log| ServerHealth::watch(ServerRole::Log, log)));
        Self(servers.into())
    }

    /// Keeps the records current, and logs when an outage begins or ends.
    pub async fn monitor(self) {
        join_all(self.0.iter().map(ServerHealth::monitor)).await;
    }

    /// Finds out the state of every server now.
    pub async fn probe(&self) {
        join_all(self.0.iter().flat_map(|server| &server.logins).map(LoginHealth::probe)).await;
    }

    fn log_server(&self) -> Option<&ServerHealth> {
        self.0.iter().find(|server| server.has_log || server.role == ServerRole::Log)
    }

    /// Whether the status already reports an outage of the transaction log's server.
    pub(crate) fn has_log_outage(&self) -> bool {
        self.log_server().is_some_and(|server| server.outage().is_some())
    }

    /// Finds out whether the transaction log is on a server that has an outage.
    pub(crate) async fn is_log_unavailable(&self) -> bool {
        let Some(server) = self.log_server() else { return false };
        if server.outage().is_none() {
            join_all(server.logins.iter().map(LoginHealth::probe)).await;
        }
        server.outage().is_some()
    }

    /// Whether a source has come back since this time.
    pub(super) fn has_recovered_since(&self, source: &str, time: Instant) -> bool {
        let is_it = |it: &&ServerHealth| it.role == ServerRole::Source && it.server.name == source;
        let mut logins = self.0.iter().filter(is_it).flat_map(|server| &server.logins);
        logins.any(|login| login.recovered_at() > Some(time))
    }

    /// Returns the problems of the unavailable servers that have this role.
    pub(super) fn outages(&self, role: ServerRole) -> Vec<Problem> {
        let servers = self.0.iter().filter(|server| server.role == role);
        servers.filter_map(|server| Some(server.problem(&server.outage()?))).collect()
    }

    /// Adds the servers and their outages to a status.
    pub fn add_to(&self, status: &mut Status) {
        for server in self.0.iter() {
            let outage = server.outage();
            status.servers.push(ServerStatus {
                name: server.server.name.clone(),
                role: server.role,
                state: outage.as_ref().map_or(ServerState::Ok, |outage| outage.state),
            });
            if let Some(outage) = outage {
                server.report(&outage, status);
            }
        }
    }
}
