//! A stream pulled by position: the keeper polls and decodes, one batch ahead of whoever reads the stream.

use super::adoption::Adopter;
use super::client::{TabletClient, Unanswered};
use super::decode::CdcDecoder;
use crate::coordinator::{Notice, StreamPhase};
use crate::limits::{BATCH_BYTES, EMPTY_POLL_PAUSE_MS, EMPTY_POLL_PAUSE_MS_MAX, LONG_POLL_MS};
use crate::proto::cdc as pb;
use crate::proto::cdc::cdc_record::Record;
use crate::record::{HybridTime, OpId, SourceBatch};
use crate::source::{Keeper, Resume, SourceError, Stream, StreamEvent};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

/// The end that is read.
struct CdcStream {
    events: mpsc::Receiver<Result<StreamEvent, SourceError>>,
    acknowledge: watch::Sender<Option<OpId>>,
    acknowledged: watch::Receiver<OpId>,
    /// Why the stream ended: the keeper says it once.
    ended: Option<SourceError>,
}

/// The end that polls.
pub(super) struct Poller {
    pub(super) client: Arc<TabletClient>,
    pub(super) unanswered: Arc<Mutex<Unanswered>>,
    pub(super) decoder: CdcDecoder,
    pub(super) adoption: Adopter,
    /// Its `after` moves with the stream.
    pub(super) resume: Resume,
    /// The service is to keep nothing for this reader.
    pub(super) peek: bool,
}

/// The poller's side of a [`CdcStream`].
struct Link {
    events: mpsc::Sender<Result<StreamEvent, SourceError>>,
    acknowledge: watch::Receiver<Option<OpId>>,
    acknowledged: watch::Sender<OpId>,
}

impl Link {
    /// Whoever has dropped the stream needs no more.
    async fn send(&self, event: StreamEvent) {
        self.events.send(Ok(event)).await.ok();
    }
}

#[async_trait]
impl Stream for CdcStream {
    async fn next(&mut self) -> Result<StreamEvent, SourceError> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        let keeper_gone = || Err(SourceError::Retry("the task that polls the CDC service has ended".to_owned().into()));
        self.events.recv().await.unwrap_or_else(keeper_gone).inspect_err(|error| self.ended = Some(error.clone()))
    }

    fn acknowledge(&mut self, upto: OpId) {
        self.acknowledge.send_if_modified(|held| {
            let rises = held.is_none_or(|held| held < upto);
            if rises {
                *held = Some(upto);
            }
            rises
        });
    }

    fn acknowledged(&self) -> OpId {
        *self.acknowledged.borrow()
    }
}

impl Poller {
    /// The stream, and its keeper, which ends when the stream fails or is dropped.
    pub(super) fn open(self) -> (Box<dyn Stream>, Keeper) {
        let (sender, events) = mpsc::channel(1);
        let (acknowledge, to_acknowledge) = watch::channel(None);
        let (told, acknowledged) = watch::channel(OpId::ZERO);
        let link = Link { events: sender.clone(), acknowledge: to_acknowledge, acknowledged: told };
        self.unanswered.lock().asks();
        let keeper = async move {
            tokio::select! {
                Err(error) = self.run(link) => drop(sender.send(Err(error)).await),
                () = sender.closed() => {}
            }
        };
        (Box::new(CdcStream { events, acknowledge, acknowledged, ended: None }), Box::pin(keeper))
    }

    async fn run(mut self, mut link: Link) -> Result<(), SourceError> {
        let (mut need_schemas, mut pause) = (true, EMPTY_POLL_PAUSE_MS);
        while !self.decoder.has_ended && self.resume.terms.phase != StreamPhase::Ended {
            // Room is waited for before the poll, so that no more than one batch is ever ahead of the reader.
            drop(link.events.reserve().await);
            let begun = Instant::now();
            let Some(batch) = self.next(&link, std::mem::take(&mut need_schemas)).await? else {
                link.send(StreamEvent::Notice(Notice::RowsChanged)).await;
                return Ok(());
            };
            let is_idle = std::mem::replace(&mut self.resume.after, batch.upto) == batch.upto;
            link.send(StreamEvent::Batch(batch)).await;
            if is_idle {
                // A service that waits as it was asked has used this time up.
                tokio::time::sleep_until(begun + Duration::from_millis(pause)).await;
            }
            pause = if is_idle { (pause * 2).min(EMPTY_POLL_PAUSE_MS_MAX) } else { EMPTY_POLL_PAUSE_MS };
        }
        let end = self.resume.after;
        if link.acknowledge.wait_for(|upto| *upto >= Some(end)).await.is_ok() {
            // A tablet that is gone needs no acknowledgement.
            let request = pb::GetCdcRecordsRequest { acknowledged: Some(end.into()), ..self.request(end) };
            if let Err(error @ SourceError::Retry(_)) = self.poll(request).await {
                return Err(error);
            }
            link.acknowledged.send_replace(end);
        }
        Ok(())
    }

    /// The next batch, after all that the log must know before it. `None`: the service asks for a new copy.
    async fn next(&mut self, link: &Link, need_schemas: bool) -> Result<Option<SourceBatch>, SourceError> {
        let (after, acknowledged) = (self.resume.after, *link.acknowledge.borrow());
        let request = pb::GetCdcRecordsRequest {
            acknowledged: acknowledged.map(Into::into),
            wait_ms: if self.resume.terms.doubted.is_some() { 0 } else { LONG_POLL_MS },
            need_schemas,
            ..self.request(after)
        };
        let mut answer = self.poll(request).await?;
        let is_first = self.client.identity.lock().history.is_empty();
        if let Some(identity) = self.follow_history(&answer).await? {
            link.send(StreamEvent::Notice(Notice::Identity { identity, is_first })).await;
        }
        if self.resume.terms.doubted.take().is_some() {
            link.send(StreamEvent::Notice(Notice::Confirmed)).await;
        }
        if let Some(position) = acknowledged {
            link.acknowledged.send_replace(position);
        }
        let copied = 1..=self.resume.terms.copied_at.to_u64();
        let asks = |record: &pb::CdcRecord| matches!(record.record, Some(Record::Recopy(of)) if !copied.contains(&of.hybrid_time));
        if answer.records.iter().any(asks) {
            return super::copy::check_served(&self.client).await.map(|()| None);
        }
        if self.is_older_than_the_copy(&answer) {
            return Err(self.client.faults().not_copied());
        }
        if !self.resume.terms.disputed.is_empty() {
            self.correct(&mut answer).await?;
        }
        let adopted = self.adoption.before(after, &answer.records, &self.decoder).await?;
        let batch = self.decoder.decode(&self.client.faults(), after, answer).await?;
        if let Some(notice) = adopted {
            link.send(StreamEvent::Notice(notice)).await;
        }
        Ok(Some(batch))
    }

    /// Whether an answer of a tablet that was adopted after the copy shows that it was there before.
    fn is_older_than_the_copy(&self, answer: &pb::GetCdcRecordsResponse) -> bool {
        let terms = &self.resume.terms;
        let is_late = terms.is_child && terms.to_copy.is_none() && terms.safe_time == HybridTime::MIN;
        let before = 1..terms.copied_at.to_u64();
        let is_before = |record: &pb::CdcRecord| matches!(record.record, Some(Record::SafeTime(safe)) if before.contains(&safe.hybrid_time));
        is_late && answer.records.iter().any(is_before)
    }

    fn request(&self, after: OpId) -> pb::GetCdcRecordsRequest {
        let identity = self.client.identity.lock().clone();
        pb::GetCdcRecordsRequest {
            tablet: self.client.entry.tablet.clone(),
            reader: identity.reader,
            history: identity.history,
            after: Some(after.into()),
            max_bytes: BATCH_BYTES as u64,
            peek: self.peek,
            ..Default::default()
        }
    }

    async fn poll(&self, request: pb::GetCdcRecordsRequest) -> Result<pb::GetCdcRecordsResponse, SourceError> {
        let after = request.after.map(OpId::from).unwrap_or_default();
        self.unanswered.lock().asks();
        let answer =
            self.client.call(request, |mut to, request| async move { to.get_cdc_records(request).await }).await;
        let answer =
            answer.map_err(|status| self.client.faults().status(&status, &format!("GetCdcRecords after {after}")));
        self.unanswered.lock().ends(!matches!(answer, Err(SourceError::Retry(_))));
        answer
    }

    /// The stream's identity, if the answer changes it.
    async fn follow_history(&self, answer: &pb::GetCdcRecordsResponse) -> Result<Option<String>, SourceError> {
        let taken = self.resume.after.max(self.resume.stored);
        let followed = self.client.identity.lock().follow(&answer.history, answer.shared_upto.map(Into::into), taken);
        match followed {
            Ok(is_news) => Ok(is_news.then(|| self.client.identity.lock().to_string())),
            Err(fault) => {
                let error = self.client.faults().history(&fault);
                // The next attempt asks another server, which may have the right one.
                self.client.relocate(&Status::data_loss(fault)).await.ok();
                Err(error)
            }
        }
    }

    /// Puts the log's last Commit record of each disputed transaction in the place of those in the answer. The stream stands
    /// before a record that was refused, so it would never come to the correction.
    async fn correct(&self, answer: &mut pb::GetCdcRecordsResponse) -> Result<(), SourceError> {
        let disputed: Vec<_> = self.resume.terms.disputed.iter().map(|id| Some(id.into())).collect();
        let commits = answer.records.iter_mut().filter_map(|record| match &mut record.record {
            Some(Record::Commit(commit)) if disputed.contains(&commit.transaction) => Some(commit),
            _ => None,
        });
        let (mut commits, mut after) = (commits.collect::<Vec<_>>(), self.resume.after);
        // A log that grows all the while has no end, but what is older than this answer has.
        let now = HybridTime::from_micros(answer.sent_at_micros).to_u64();
        while !commits.is_empty() {
            let ahead = self.poll(self.request(after)).await?;
            self.client.check_history("GetCdcRecords", &ahead.history)?;
            let upto = ahead.upto.map_or(after, OpId::from);
            let mut is_over = std::mem::replace(&mut after, upto) >= upto;
            for record in ahead.records {
                match record.record {
                    Some(Record::Commit(later)) => {
                        let earlier = commits.iter_mut().filter(|commit| commit.transaction == later.transaction);
                        earlier.for_each(|commit| commit.clone_from(&later));
                    }
                    Some(Record::SafeTime(safe)) => is_over |= now > 0 && safe.hybrid_time >= now,
                    _ => {}
                }
            }
            if is_over {
                break;
            }
        }
        Ok(())
    }
}
