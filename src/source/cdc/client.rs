//! Calls on one tablet, at whichever server has it.
//!
//! It is looked for when a call fails: at its entry's addresses, at those that the store's servers name, and at other entries'.

use super::entry::CdcTablet;
use super::fault::ServiceFaults;
use super::history::Identity;
use crate::access::{Address, BadAddress, ClientKeys};
use crate::limits::{CALL_MS, CDC_SILENT_MS, GRPC_MESSAGE_BYTES_MAX, LONG_POLL_MS, STREAMS_MAX};
use crate::proto::cdc as pb;
use crate::proto::cdc::cdc_service_client::CdcServiceClient;
use crate::proto::transport::whole;
use crate::source::SourceError;
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tracing::info;

const SILENT_AFTER: Duration = Duration::from_millis(CDC_SILENT_MS);
/// How soon a tablet that is nowhere is looked for again.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(200);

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
        let listed = timeout(SILENT_AFTER, self.client.clone().list_tablets(pb::ListTabletsRequest {})).await;
        listed.map_err(|_| Status::unavailable("ListTablets has no answer"))?.map(Response::into_inner)
    }
}

pub(super) struct TabletClient {
    pub(super) entry: CdcTablet,
    /// All of the configuration.
    pub(super) entries: Arc<[CdcTablet]>,
    server: Mutex<CdcServer>,
    /// Addresses that servers have named.
    named: Mutex<Vec<String>>,
    /// As the stream has it now.
    pub(super) identity: Mutex<Identity>,
}

impl TabletClient {
    pub(super) fn new(entry: CdcTablet, entries: Arc<[CdcTablet]>) -> Result<Self, BadAddress> {
        let server = Mutex::new(CdcServer::new(entry.urls.first().map_or("", String::as_str), entry.keys.clone())?);
        Ok(Self { entry, entries, server, named: Mutex::default(), identity: Mutex::default() })
    }

    /// For another tablet of the same store, which is looked for where this one is.
    pub(super) fn of(&self, tablet: &str) -> Self {
        Self {
            entry: CdcTablet { name: tablet.to_owned(), tablet: tablet.to_owned(), ..self.entry.clone() },
            entries: Arc::clone(&self.entries),
            server: Mutex::new(self.server()),
            named: Mutex::new(self.named.lock().clone()),
            identity: Mutex::default(),
        }
    }

    fn server(&self) -> CdcServer {
        self.server.lock().clone()
    }

    pub(super) fn faults(&self) -> ServiceFaults {
        let CdcTablet { name, tablet, .. } = &self.entry;
        ServiceFaults { name: name.clone(), url: self.server.lock().url.clone(), tablet: tablet.clone() }
    }

    /// Makes a call where the tablet is.
    pub(super) async fn call<M: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        message: M,
        call: impl Fn(CdcServiceClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Status> {
        let once = |message: M| {
            let mut request = Request::new(message);
            request.set_timeout(Duration::from_millis(LONG_POLL_MS + CALL_MS));
            whole(call(self.server().client, request))
        };
        let answer = match once(message.clone()).await {
            Err(status) if status.code() != Code::Unimplemented && self.relocate(&status).await? => once(message).await,
            answer => answer,
        };
        answer.map(Response::into_inner)
    }

    /// Whether an answer beside the stream is of the stream's history. If not, the stream finds out what that means.
    pub(super) fn check_history(&self, call: &str, history: &str) -> Result<(), SourceError> {
        let known = self.identity.lock().history.clone();
        if history == known {
            return Ok(());
        }
        let name = &self.entry.name;
        Err(SourceError::Retry(
            format!("stream {name}: {call} answers of history {history:?}, and the stream reads {known:?}").into(),
        ))
    }

    /// What a server of the store lists: the tablet's own, if it answers.
    pub(super) async fn list(&self) -> Result<pb::ListTabletsResponse, Status> {
        let own = self.server().list().await.inspect(|listed| self.learn(listed));
        let Err(status) = own else { return own };
        self.ask_all(false).await.into_iter().find_map(|(_, listed)| listed.ok()).ok_or(status)
    }

    /// What a server lists that has this tablet, if one has.
    pub(super) async fn find(&self, tablet: &String) -> Result<Option<pb::ListTabletsResponse>, Status> {
        let mut failed = Ok(None);
        for (_, listed) in self.ask_all(true).await {
            match listed {
                Ok(listed) if listed.tablets.contains(tablet) || listed.all_tablets.contains(tablet) => {
                    return Ok(Some(listed));
                }
                Ok(_) => {}
                Err(status) => failed = Err(status),
            }
        }
        failed
    }

    /// Looks for the tablet at other servers after a call ended so; whether one has it.
    ///
    /// # Errors
    /// It is not where it was, and a server that may have it does not answer.
    pub(super) async fn relocate(&self, status: &Status) -> Result<bool, Status> {
        let (from, has_left, begun) = (self.server().url, status.code() == Code::NotFound, Instant::now());
        // Another entry's server may be another store's: without a history nothing tells its tablet from this one.
        let is_unique = self.entries.iter().filter(|entry| entry.tablet == self.entry.tablet).count() <= 1;
        let everywhere = is_unique && (has_left || !self.identity.lock().history.is_empty());
        while has_left || self.addresses(everywhere).len() > 1 {
            let mut lists = self.ask_all(everywhere).await;
            // Each gets its turn, should several list it.
            let next = lists.iter().position(|(server, _)| server.url == from).map_or(0, |place| place + 1);
            lists.rotate_left(next);
            let (is_alone, mut unanswered) = (lists.len() <= 1, None);
            for (server, listed) in lists {
                match listed {
                    Ok(listed) if !listed.tablets.contains(&self.entry.tablet) => {}
                    Ok(_) if server.url == from => return Ok(has_left && !is_alone),
                    Ok(_) => {
                        info!(stream = self.entry.name, from, to = server.url, "the tablet is read at another server");
                        *self.server.lock() = server;
                        return Ok(true);
                    }
                    Err(_) => unanswered = Some(server.url),
                }
            }
            if let Some(url) = unanswered.filter(|_| has_left) {
                return Err(Status::unavailable(format!("the tablet is not here, and {url} does not answer")));
            }
            if !has_left || is_alone || begun.elapsed() > SILENT_AFTER {
                break;
            }
            sleep(LOOK_AGAIN_AFTER).await;
        }
        Ok(false)
    }

    /// Asks every server for its tablets, also those that the first ones name.
    async fn ask_all(&self, everywhere: bool) -> Vec<(CdcServer, Result<pb::ListTabletsResponse, Status>)> {
        let mut lists: Vec<(CdcServer, _)> = Vec::new();
        for _ in 0..2 {
            let mut addresses = self.addresses(everywhere);
            addresses.retain(|(url, _)| lists.iter().all(|(asked, _)| asked.url != *url));
            let servers: Vec<_> =
                addresses.into_iter().filter_map(|(url, keys)| CdcServer::new(&url, keys).ok()).collect();
            let answers = join_all(servers.iter().map(CdcServer::list)).await;
            answers.iter().flatten().for_each(|listed| self.learn(listed));
            lists.extend(servers.into_iter().zip(answers));
        }
        lists
    }

    fn addresses(&self, everywhere: bool) -> Vec<(String, Option<Arc<ClientKeys>>)> {
        let named = self.named.lock();
        let own = self.entry.urls.iter().chain(named.iter()).map(|url| (url, &self.entry));
        let others = self.entries.iter().filter(|_| everywhere);
        let mut seen = std::collections::BTreeSet::new();
        own.chain(others.flat_map(|entry| entry.urls.iter().map(move |url| (url, entry))))
            .filter(|(url, _)| seen.insert(*url))
            .map(|(url, entry)| (url.clone(), entry.keys.clone()))
            .collect()
    }

    /// Keeps the addresses that a server names. Without TLS they lead off this machine only where the configuration does.
    fn learn(&self, listed: &pb::ListTabletsResponse) {
        let is_local = |url: &String| Address::from(url).is_loopback();
        let anywhere = self.entry.keys.is_some() || !self.entry.urls.iter().all(is_local);
        if !listed.servers.is_empty() {
            let allowed = listed.servers.iter().filter(|url| anywhere || is_local(url));
            *self.named.lock() = allowed.take(STREAMS_MAX).cloned().collect();
        }
    }
}

/// Since when a stream waits for an answer.
#[derive(Default)]
pub(super) struct Unanswered {
    /// Of the poll on its way.
    asked: Option<Instant>,
    /// Of the first poll in a row that failed.
    failed: Option<Instant>,
}

impl Unanswered {
    pub(super) fn asks(&mut self) {
        self.asked = Some(Instant::now());
    }

    pub(super) fn ends(&mut self, is_answered: bool) {
        self.failed = self.failed.or(self.asked.take()).filter(|_| !is_answered);
    }

    /// For how long, if that is worth a word.
    pub(super) fn long(&self) -> Option<Duration> {
        self.failed.or(self.asked).map(|since| since.elapsed()).filter(|waited| *waited >= SILENT_AFTER)
    }
}
