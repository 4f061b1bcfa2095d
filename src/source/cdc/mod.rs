//! Streams of a CDC service: any system that serves `untorn.cdc.v1.CdcService`.
//!
//! A stream is pulled by position with a long poll. The service is trusted in nothing that can be checked: records that
//! go back, repeat, cannot be decoded or contradict what came before stop the stream by name ([`SourceError::Stop`]),
//! with the position and the way to mend it, and nothing of that answer is taken. A service that cannot be reached is
//! asked again later ([`SourceError::Retry`]).
//!
//! | what | files |
//! |---|---|
//! | where a tablet is, and calls on it | `entry`, `client` |
//! | polling, and what must be settled before a batch | `stream`, `history`, `adoption` |
//! | records and rows | `decode`, `tables`, `copy` |
//! | errors for people | `fault` |

mod adoption;
mod client;
mod copy;
pub mod decode;
mod entry;
pub mod fault;
mod history;
mod stream;
mod tables;
#[cfg(test)]
mod tests;

pub use entry::{CdcTablet, ServiceNames};

use super::{Catalog, Keeper, NewSlot, Probe, Resume, Source, SourceError, SourceSnapshot, Stream};
use crate::access::BadAddress;
use crate::coordinator::{Notice, Subscription};
use crate::limits::CHECK_TRANSACTIONS_MAX;
use crate::problem::{Kind, Problem};
use crate::proto::cdc as pb;
use crate::proto::wire::op_id;
use crate::record::{HybridTime, OpId, SourceTransactionId};
use adoption::Adopter;
use async_trait::async_trait;
use client::{TabletClient, Unanswered};
use copy::CdcSnapshot;
use decode::CdcDecoder;
use history::Identity;
use parking_lot::Mutex;
use rand::{RngCore, SeedableRng};
use std::collections::BTreeSet;
use std::sync::Arc;
use stream::Poller;
use tonic::Code;

/// One source tablet behind a CDC service.
pub struct CdcSource {
    client: Arc<TabletClient>,
    /// The stream of the configuration that this one came from, or is.
    root: String,
    unanswered: Arc<Mutex<Unanswered>>,
    peek: bool,
}

impl CdcSource {
    /// The sources of a configuration's entries. To be called within a tokio runtime.
    ///
    /// # Errors
    /// [`BadAddress`].
    pub fn all(entries: Vec<CdcTablet>) -> Result<Vec<Self>, BadAddress> {
        let entries: Arc<[CdcTablet]> = entries.into();
        let one = |entry: &CdcTablet| {
            let client = Arc::new(TabletClient::new(entry.clone(), Arc::clone(&entries))?);
            Ok(Self { client, root: entry.name.clone(), unanswered: Arc::default(), peek: false })
        };
        entries.iter().map(one).collect()
    }

    /// The same, for a reader that only takes a look: the service is to keep nothing for it.
    #[must_use]
    pub fn peeking(self) -> Self {
        Self { peek: true, ..self }
    }

    /// What a server of its store lists.
    ///
    /// # Errors
    /// None answers.
    pub async fn list(&self) -> Result<pb::ListTabletsResponse, SourceError> {
        match self.client.list().await {
            Err(status) if status.code() == Code::Unimplemented => Ok(pb::ListTabletsResponse::default()),
            listed => listed.map_err(|status| self.client.faults().status(&status, "ListTablets")),
        }
    }

    fn identity(&self, logged: &str) -> Identity {
        let identity = Identity::read(logged);
        if self.peek { Identity { reader: "untorn-check".to_owned(), ..identity } } else { identity }
    }

    fn child(&self, name: &str) -> Self {
        let client = Arc::new(self.client.of(name));
        Self { client, root: self.root.clone(), unanswered: Arc::default(), peek: self.peek }
    }

    /// `None` where the service does not know the call.
    async fn subscription(&self, reader: String) -> Result<Option<Subscription>, SourceError> {
        let (tablet, peek) = (self.client.entry.tablet.clone(), self.peek);
        let request = pb::SubscribeRequest { tablet, reader: reader.clone(), peek };
        let answer = self.client.call(request, |mut to, request| async move { to.subscribe(request).await }).await;
        let faults = self.client.faults();
        let pb::SubscribeResponse { history, start, since } = match answer {
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            answer => answer.map_err(|status| faults.status(&status, "Subscribe"))?,
        };
        let (start, since) = (start.map(OpId::from).unwrap_or_default(), HybridTime::from_u64(since));
        if since == HybridTime::MAX || since == HybridTime::MIN && start.index > 0 {
            return Err(
                faults.stop("Subscribe", format!("`since` is {since}, and the log is to be read after {start}"))
            );
        }
        let mut identity = Identity { reader, history: String::new() };
        identity.follow(&history, None, start).map_err(|fault| faults.stop("Subscribe", format!("it {fault}")))?;
        Ok(Some(Subscription { start, since, identity: identity.to_string() }))
    }
}

#[async_trait]
impl Source for CdcSource {
    fn name(&self) -> &str {
        &self.client.entry.name
    }

    /// A service without copies keeps its records from the first on, or says that they are gone. What is made is the reader's
    /// name. It stands in the log, so that it is the same whichever process pulls the stream: one more name would keep records
    /// that nobody reads.
    async fn create_slot(&self) -> Result<NewSlot, SourceError> {
        let identity = format!("untorn-{:016x}", rand::rngs::SmallRng::from_os_rng().next_u64());
        Ok(NewSlot { start: OpId::ZERO, identity, snapshot: None, making: None })
    }

    async fn subscribe(&self, identity: &str) -> Result<Option<Notice>, SourceError> {
        let adoption = Adopter::new(Arc::clone(&self.client), &self.root, &Resume::default());
        let all = adoption.streams(OpId::ZERO, &self.list().await?.all_tablets)?;
        if all.names.is_empty() || all.names.iter().any(|name| name == self.name()) {
            let subscription = self.subscription(self.identity(identity).reader).await?;
            return Ok(subscription.map(|subscription| Notice::Subscribed(Some(subscription), all)));
        }
        // Without copies, the log of a tablet that was split is needed for its rows.
        let heir = self.child(all.names.first().map_or("", String::as_str));
        Ok(copy::is_served(&heir.client).await?.then_some(Notice::Subscribed(None, all)))
    }

    async fn snapshot_at(&self, time: HybridTime) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        Ok(Box::new(CdcSnapshot::at(Arc::clone(&self.client), time).await?))
    }

    fn adopted(&self, name: &str) -> Option<Arc<dyn Source>> {
        Some(Arc::new(self.child(name)))
    }

    async fn open(&self, resume: Resume, catalog: Arc<dyn Catalog>) -> Result<(Box<dyn Stream>, Keeper), SourceError> {
        let client = Arc::clone(&self.client);
        self.follows(&resume.identity);
        let mut terms = resume.terms.clone();
        terms.is_child &= self.root != self.name();
        let decoder = CdcDecoder::new(client.entry.stream_names(&client.entries), terms, catalog);
        let adoption = Adopter::new(Arc::clone(&client), &self.root, &resume);
        let unanswered = Arc::clone(&self.unanswered);
        Ok(Poller { client, unanswered, decoder, adoption, resume, peek: self.peek }.open())
    }

    fn follows(&self, identity: &str) {
        *self.client.identity.lock() = self.identity(identity);
    }
}

#[async_trait]
impl Probe for CdcSource {
    async fn ping(&self) -> Result<(), SourceError> {
        self.list().await.map(drop)
    }

    fn silence(&self) -> Option<Problem> {
        let (seconds, faults) = (self.unanswered.lock().long()?.as_secs(), self.client.faults());
        let message =
            format!("tablet {:?} of the CDC service at {} has not answered for {seconds} s", faults.tablet, faults.url);
        Some(Problem::new(Kind::SourceUnavailable, message))
    }

    async fn check_copies(&self) -> Result<(), SourceError> {
        copy::check_served(&self.client).await
    }

    async fn not_running(
        &self,
        transactions: Vec<SourceTransactionId>,
    ) -> Result<(Vec<SourceTransactionId>, OpId), SourceError> {
        let faults = self.client.faults();
        let (mut not_running, mut as_of) = (Vec::new(), OpId::ZERO);
        for asked in transactions.chunks(CHECK_TRANSACTIONS_MAX) {
            let request = pb::CheckTransactionsRequest {
                tablet: self.client.entry.tablet.clone(),
                transactions: asked.iter().map(Into::into).collect(),
            };
            let answer =
                self.client.call(request, |mut to, request| async move { to.check_transactions(request).await });
            let answer = answer.await.map_err(|status| faults.status(&status, "CheckTransactions"))?;
            self.client.check_history("CheckTransactions", &answer.history)?;
            // The stream must pass the highest of the positions before all the answers count.
            let position = op_id("as_of", answer.as_of).map_err(|fault| faults.stop("CheckTransactions", fault))?;
            as_of = as_of.max(position);
            let asked: BTreeSet<&SourceTransactionId> = asked.iter().collect();
            for transaction in answer.not_running.into_iter().map(SourceTransactionId::from) {
                if !asked.contains(&transaction) {
                    let fault = format!("the answer names transaction {transaction}, which was not asked for");
                    return Err(faults.stop("CheckTransactions", fault));
                }
                not_running.push(transaction);
            }
        }
        Ok((not_running, as_of))
    }
}
