//! Calls to one tablet, on whichever server hosts it.
//!
//! When a call fails, the tablet is searched for at its configured addresses, at those that the
//! store's servers advertise, and at those of other entries.
//!
//! A *store* is the system behind the service, which may move tablets between its servers. An
//! *entry* is one `[[source.tablets]]` of the configuration.

use super::entry::CdcTablet;
use super::error::ServiceErrors;
use super::history::Identity;
use crate::limits::{CDC_SILENT_MS, LONG_POLL_MS};
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request, Response, Status};
use tracing::info;
use untorn_api::access::{Address, BadAddress, Channel, ClientKeys};
use untorn_api::limits::{CALL_MS, GRPC_MESSAGE_BYTES_MAX};
use untorn_api::proto::cdc as pb;
use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
use untorn_api::proto::transport::complete_response;
use untorn_api::source::SourceError;
use untorn_core::limits::STREAMS_MAX;

const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(CDC_SILENT_MS);
/// The delay before searching again for a tablet that no server lists.
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);

/// Which addresses are searched for a tablet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// The addresses of the tablet's own entry, and those that servers have advertised.
    OwnStore,
    /// Also those of all other entries.
    AllEntries,
}

/// A gRPC client for one address.
#[derive(Clone)]
struct CdcServer {
    url: String,
    client: CdcServiceClient<Channel>,
}

impl CdcServer {
    fn new(url: &str, keys: Option<Arc<ClientKeys>>) -> Result<Self, BadAddress> {
        let client = CdcServiceClient::new(Address::new(url, keys).channel()?)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        Ok(Self { url: url.to_owned(), client })
    }

    async fn list(&self) -> Result<pb::ListTabletsResponse, Status> {
        let listed = timeout(
            UNRESPONSIVE_AFTER,
            self.client.clone().list_tablets(pb::ListTabletsRequest {}),
        )
        .await;
        listed.map_err(|_| Status::unavailable("ListTablets timed out"))?.map(Response::into_inner)
    }
}

/// The client for one tablet, shared by its source, its stream and its copies.
pub(super) struct TabletClient {
    pub(super) entry: CdcTablet,
    /// All configured entries.
    pub(super) entries: Arc<[CdcTablet]>,
    /// The server that calls are sent to. It is replaced when the tablet is found elsewhere.
    server: Mutex<CdcServer>,
    /// Addresses that servers have advertised.
    advertised: Mutex<Vec<String>>,
    /// The stream's current identity.
    pub(super) identity: Mutex<Identity>,
}

impl TabletClient {
    pub(super) fn new(entry: CdcTablet, entries: Arc<[CdcTablet]>) -> Result<Self, BadAddress> {
        let server = Mutex::new(CdcServer::new(
            entry.urls.first().map_or("", String::as_str),
            entry.keys.clone(),
        )?);
        Ok(Self {
            entry,
            entries,
            server,
            advertised: Mutex::default(),
            identity: Mutex::default(),
        })
    }

    /// Returns a client for another tablet of the same store, starting from this tablet's
    /// addresses.
    pub(super) fn for_tablet(&self, tablet: &str) -> Self {
        Self {
            entry: CdcTablet {
                name: tablet.to_owned(),
                tablet: tablet.to_owned(),
                ..self.entry.clone()
            },
            entries: Arc::clone(&self.entries),
            server: Mutex::new(self.server()),
            advertised: Mutex::new(self.advertised.lock().clone()),
            identity: Mutex::default(),
        }
    }

    fn server(&self) -> CdcServer {
        self.server.lock().clone()
    }

    /// Returns an error builder that names the current server.
    pub(super) fn errors(&self) -> ServiceErrors {
        let CdcTablet { name, tablet, .. } = &self.entry;
        ServiceErrors {
            name: name.clone(),
            url: self.server.lock().url.clone(),
            tablet: tablet.clone(),
        }
    }

    /// Makes a call to the server that hosts the tablet. If the call fails and the tablet is then
    /// found again, the call is repeated once.
    pub(super) async fn call<M: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        message: M,
        call: impl Fn(CdcServiceClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Status> {
        let once = |message: M| {
            let mut request = Request::new(message);
            // The service may hold a long poll before it begins to respond.
            request.set_timeout(Duration::from_millis(LONG_POLL_MS + CALL_MS));
            complete_response(call(self.server().client, request))
        };
        let mut response = once(message.clone()).await;

        // `Unimplemented` is a valid answer to an optional call, and no sign of a move.
        if let Err(status) = &response
            && status.code() != Code::Unimplemented
        {
            let is_found = self.relocate(status).await?;
            if is_found {
                response = once(message).await;
            }
        }
        response.map(Response::into_inner)
    }

    /// Checks that a response outside the stream belongs to the stream's history. A mismatch is a
    /// transient error, because only the stream can decide whether to follow another history.
    pub(super) fn check_history(&self, call: &str, history: &str) -> Result<(), SourceError> {
        let known = self.identity.lock().history.clone();
        if history == known {
            return Ok(());
        }
        let name = &self.entry.name;
        Err(SourceError::Retry(
            format!(
                "stream {name}: {call} returned history {history:?}, but the stream reads {known:?}"
            )
            .into(),
        ))
    }

    /// Returns the tablet list from a server of the store, preferably the tablet's own.
    pub(super) async fn list(&self) -> Result<pb::ListTabletsResponse, Status> {
        let status = match self.server().list().await {
            Ok(listed) => {
                self.store_addresses(&listed);
                return Ok(listed);
            }
            Err(status) => status,
        };
        self.list_all(Search::OwnStore)
            .await
            .into_iter()
            .find_map(|(_, listed)| listed.ok())
            .ok_or(status)
    }

    /// Returns the list of a server that knows this tablet, if there is one.
    pub(super) async fn find(
        &self,
        tablet: &String,
    ) -> Result<Option<pb::ListTabletsResponse>, Status> {
        // The tablet is known not to exist only if every server has responded.
        let mut failed = Ok(None);
        for (_, listed) in self.list_all(Search::AllEntries).await {
            match listed {
                Ok(listed)
                    if listed.tablets.contains(tablet) || listed.all_tablets.contains(tablet) =>
                {
                    return Ok(Some(listed));
                }
                Ok(_) => {}
                Err(status) => failed = Err(status),
            }
        }
        failed
    }

    /// Searches other servers for the tablet after a call failed with `status`. Returns whether it
    /// was found.
    ///
    /// # Errors
    /// The tablet has moved, and a server that may host it does not respond.
    pub(super) async fn relocate(&self, status: &Status) -> Result<bool, Status> {
        let from = self.server().url;
        let has_moved = status.code() == Code::NotFound;
        let started_at = Instant::now();

        // Another entry's server may belong to another store. Without a history, its tablet cannot
        // be distinguished from this one.
        let is_unique =
            self.entries.iter().filter(|entry| entry.tablet == self.entry.tablet).count() <= 1;
        let search = if is_unique && (has_moved || !self.identity.lock().history.is_empty()) {
            Search::AllEntries
        } else {
            Search::OwnStore
        };

        // A tablet that is moving may briefly be on no server, so that search is repeated. After
        // any other failure, the servers are asked only once.
        while has_moved || self.addresses(search).len() > 1 {
            let mut lists = self.list_all(search).await;
            // If several servers list the tablet, they are tried in turn.
            let next = lists
                .iter()
                .position(|(server, _)| server.url == from)
                .map_or(0, |index| index + 1);
            lists.rotate_left(next);

            let is_alone = lists.len() <= 1;
            let mut unreachable = None;
            for (server, listed) in lists {
                match listed {
                    Ok(listed) if !listed.tablets.contains(&self.entry.tablet) => {}
                    // The failed server comes last, so no other server lists the tablet. The call
                    // is worth repeating only if the tablet may have moved back.
                    Ok(_) if server.url == from => return Ok(has_moved && !is_alone),
                    Ok(_) => {
                        info!(
                            parent: None,
                            stream = self.entry.name,
                            from,
                            to = server.url,
                            "reading the tablet from another server"
                        );
                        *self.server.lock() = server;
                        return Ok(true);
                    }
                    Err(_) => unreachable = Some(server.url),
                }
            }

            // The tablet may be on the unreachable server. Unlike `NotFound`, this status lets the
            // stream retry.
            if has_moved && let Some(url) = unreachable {
                return Err(Status::unavailable(format!(
                    "the tablet is not on this server, and {url} does not respond"
                )));
            }
            if !has_moved || is_alone || started_at.elapsed() > UNRESPONSIVE_AFTER {
                break;
            }
            sleep(SEARCH_INTERVAL).await;
        }
        Ok(false)
    }

    /// Lists the tablets of every server, including the servers that the first responses advertise.
    async fn list_all(
        &self,
        search: Search,
    ) -> Vec<(CdcServer, Result<pb::ListTabletsResponse, Status>)> {
        let mut lists: Vec<(CdcServer, _)> = Vec::new();
        // The second round asks only the addresses that the first round has learned.
        for _ in 0..2 {
            let mut addresses = self.addresses(search);
            addresses.retain(|(url, _)| lists.iter().all(|(queried, _)| queried.url != *url));
            let servers: Vec<_> = addresses
                .into_iter()
                .filter_map(|(url, keys)| CdcServer::new(&url, keys).ok())
                .collect();
            let responses = join_all(servers.iter().map(CdcServer::list)).await;
            for listed in responses.iter().flatten() {
                self.store_addresses(listed);
            }
            lists.extend(servers.into_iter().zip(responses));
        }
        lists
    }

    /// Returns the distinct addresses of a search, in order, each with the TLS keys to use there.
    fn addresses(&self, search: Search) -> Vec<(String, Option<Arc<ClientKeys>>)> {
        let advertised = self.advertised.lock();
        let mut seen = std::collections::BTreeSet::new();
        let mut addresses = Vec::new();
        for url in self.entry.urls.iter().chain(advertised.iter()) {
            if seen.insert(url) {
                addresses.push((url.clone(), self.entry.keys.clone()));
            }
        }
        if search == Search::AllEntries {
            for entry in self.entries.iter() {
                for url in &entry.urls {
                    if seen.insert(url) {
                        addresses.push((url.clone(), entry.keys.clone()));
                    }
                }
            }
        }
        addresses
    }

    /// Stores the addresses that a server advertises. Without TLS, remote addresses are accepted
    /// only if the configuration has one too.
    fn store_addresses(&self, listed: &pb::ListTabletsResponse) {
        let is_local = |url: &String| Address::from(url).is_loopback();
        let allows_remote = self.entry.keys.is_some() || !self.entry.urls.iter().all(is_local);
        if !listed.servers.is_empty() {
            let allowed = listed.servers.iter().filter(|url| allows_remote || is_local(url));
            *self.advertised.lock() = allowed.take(STREAMS_MAX).cloned().collect();
        }
    }
}

/// Tracks how long a stream has been waiting for a response, so that the status can explain a
/// stall.
#[derive(Default)]
pub(super) struct PollTimer {
    /// When the poll in flight was sent.
    sent_at: Option<Instant>,
    /// When the first of the consecutive failed polls was sent.
    failing_since: Option<Instant>,
}

impl PollTimer {
    pub(super) fn start(&mut self) {
        self.sent_at = Some(Instant::now());
    }

    /// Ends a poll. If it got no response, its waiting time carries over to the next poll.
    pub(super) fn finish(&mut self, got_response: bool) {
        let sent_at = self.sent_at.take();
        if got_response {
            self.failing_since = None;
        } else if self.failing_since.is_none() {
            self.failing_since = sent_at;
        }
    }

    /// Returns how long the stream has waited, if that is long enough to report.
    pub(super) fn overdue(&self) -> Option<Duration> {
        self.failing_since
            .or(self.sent_at)
            .map(|since| since.elapsed())
            .filter(|waited| *waited >= UNRESPONSIVE_AFTER)
    }
}
