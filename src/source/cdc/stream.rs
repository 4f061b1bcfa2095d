//! A stream pulled by position. The connection task polls and decodes one batch ahead of the
//! stream's consumer.
//!
//! `Poller` runs in that task, and `CdcStream` is the half that the puller holds. The protocol has
//! no separate call for acknowledgments: each poll carries the latest acknowledged position.

use super::adoption::Adopter;
use super::client::{PollTimer, TabletClient};
use super::decode::CdcDecoder;
use crate::limits::{EMPTY_POLL_PAUSE_MS, EMPTY_POLL_PAUSE_MS_MAX, LONG_POLL_MS};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;
use untorn_api::limits::BATCH_BYTES;
use untorn_api::proto::cdc as pb;
use untorn_api::proto::cdc::cdc_record::Record;
use untorn_api::source::{ConnectionTask, Resume, SourceError, Stream, StreamEvent};
use untorn_core::coordinator::{Notice, StreamLifecycle};
use untorn_core::record::{HybridTime, OpId, SourceBatch};

/// The consumer's half of the stream.
struct CdcStream {
    events: mpsc::Receiver<Result<StreamEvent, SourceError>>,
    /// The position that the next poll should acknowledge.
    acknowledge: watch::Sender<Option<OpId>>,
    /// The position that a successful poll has acknowledged to the service.
    acknowledged: watch::Receiver<OpId>,
    /// The error that ended the stream. Stored because the connection task sends it only once.
    error: Option<SourceError>,
}

/// The polling half of the stream.
pub(super) struct Poller {
    pub(super) client: Arc<TabletClient>,
    pub(super) poll_timer: Arc<Mutex<PollTimer>>,
    pub(super) decoder: CdcDecoder,
    pub(super) adopter: Adopter,
    /// Where the stream was opened. `resume.after` advances with each batch.
    pub(super) resume: Resume,
    /// Whether the service should retain nothing for this reader.
    pub(super) peek: bool,
}

/// The poller's ends of the channels to a [`CdcStream`].
struct Channels {
    events: mpsc::Sender<Result<StreamEvent, SourceError>>,
    acknowledge: watch::Receiver<Option<OpId>>,
    acknowledged: watch::Sender<OpId>,
}

impl Channels {
    /// Sends an event. Does nothing if the stream was dropped.
    async fn send(&self, event: StreamEvent) {
        self.events.send(Ok(event)).await.ok();
    }
}

#[async_trait]
impl Stream for CdcStream {
    async fn next(&mut self) -> Result<StreamEvent, SourceError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let error = match self.events.recv().await {
            Some(Ok(event)) => return Ok(event),
            Some(Err(error)) => error,
            None => SourceError::Retry("the task that polls the CDC service has exited".into()),
        };
        self.error = Some(error.clone());
        Err(error)
    }

    fn acknowledge(&mut self, upto: OpId) {
        self.acknowledge.send_if_modified(|current| {
            let advances = current.is_none_or(|held| held < upto);
            if advances {
                *current = Some(upto);
            }
            advances
        });
    }

    fn acknowledged(&self) -> OpId {
        *self.acknowledged.borrow()
    }
}

impl Poller {
    /// Returns the stream and its connection task, which ends when the stream fails or is dropped.
    pub(super) fn open(self) -> (Box<dyn Stream>, ConnectionTask) {
        let (sender, events) = mpsc::channel(1);
        let (acknowledge, to_acknowledge) = watch::channel(None);
        let (acknowledged_tx, acknowledged) = watch::channel(OpId::ZERO);
        let channels = Channels {
            events: sender.clone(),
            acknowledge: to_acknowledge,
            acknowledged: acknowledged_tx,
        };
        self.poll_timer.lock().start();
        let task = async move {
            tokio::select! {
                Err(error) = self.run(channels) => {
                    sender.send(Err(error)).await.ok();
                }
                () = sender.closed() => {}
            }
        };
        (Box::new(CdcStream { events, acknowledge, acknowledged, error: None }), Box::pin(task))
    }

    /// Polls until the tablet's log ends, the service requests a recopy, or a call fails.
    async fn run(mut self, mut channels: Channels) -> Result<(), SourceError> {
        // A new decoder knows no tables, and their Schema records may precede the checkpoint.
        let mut need_schemas = true;
        let mut pause = EMPTY_POLL_PAUSE_MS;
        while !self.decoder.has_ended && self.resume.terms.phase != StreamLifecycle::Ended {
            // Wait for capacity before polling, so that at most one batch is prefetched.
            drop(channels.events.reserve().await);
            let started_at = Instant::now();
            let Some(batch) = self.next(&channels, need_schemas).await? else {
                channels.send(StreamEvent::Notice(Notice::RowsChanged)).await;
                return Ok(());
            };
            need_schemas = false;

            let is_idle = batch.upto == self.resume.after;
            self.resume.after = batch.upto;
            channels.send(StreamEvent::Batch(batch)).await;
            if is_idle {
                // If the service long-polled as requested, this time has already passed.
                tokio::time::sleep_until(started_at + Duration::from_millis(pause)).await;
                pause = (pause * 2).min(EMPTY_POLL_PAUSE_MS_MAX);
            } else {
                pause = EMPTY_POLL_PAUSE_MS;
            }
        }
        self.acknowledge_end(&mut channels).await
    }

    /// Waits until the consumer has acknowledged the end of the stream, and tells the service.
    async fn acknowledge_end(&self, channels: &mut Channels) -> Result<(), SourceError> {
        let end = self.resume.after;
        if channels.acknowledge.wait_for(|upto| *upto >= Some(end)).await.is_ok() {
            // A tablet that no longer exists needs no acknowledgment.
            let request =
                pb::GetCdcRecordsRequest { acknowledged: Some(end.into()), ..self.request(end) };
            if let Err(error @ SourceError::Retry(_)) = self.poll(request).await {
                return Err(error);
            }
            channels.acknowledged.send_replace(end);
        }
        Ok(())
    }

    /// Returns the next batch, after sending the notices that must be logged before it. Returns
    /// `None` if the service requests a recopy.
    async fn next(
        &mut self,
        channels: &Channels,
        need_schemas: bool,
    ) -> Result<Option<SourceBatch>, SourceError> {
        let after = self.resume.after;
        let acknowledged = *channels.acknowledge.borrow();

        // While the stream is doubted, safe time waits for a response, so the poll must not wait
        // for new records.
        let request = pb::GetCdcRecordsRequest {
            acknowledged: acknowledged.map(Into::into),
            wait_ms: if self.resume.terms.doubted.is_some() { 0 } else { LONG_POLL_MS },
            need_schemas,
            ..self.request(after)
        };
        let mut response = self.poll(request).await?;

        // Nothing in the response counts until its history has been accepted.
        let is_first = self.client.identity.lock().history.is_empty();
        if let Some(identity) = self.follow_history(&response).await? {
            channels.send(StreamEvent::Notice(Notice::Identity { identity, is_first })).await;
        }
        if self.resume.terms.doubted.take().is_some() {
            channels.send(StreamEvent::Notice(Notice::Confirmed)).await;
        }
        if let Some(position) = acknowledged {
            channels.acknowledged.send_replace(position);
        }

        // A Recopy record is obsolete if the last copy was taken at or after its time.
        let copied = 1..=self.resume.terms.copied_at.to_u64();
        let requests_recopy = |record: &pb::CdcRecord| match record.record {
            Some(Record::Recopy(recopy)) => !copied.contains(&recopy.hybrid_time),
            _ => false,
        };
        if response.records.iter().any(requests_recopy) {
            super::copy::check_serves_copies(&self.client).await?;
            return Ok(None);
        }
        if self.is_older_than_the_copy(&response) {
            return Err(self.client.errors().not_copied());
        }
        if !self.resume.terms.disputed.is_empty() {
            self.apply_corrections(&mut response).await?;
        }

        // New tablets are announced only if the whole response is valid.
        let adopted = self.adopter.discover(after, &response.records, &self.decoder).await?;
        let batch = self.decoder.decode(&self.client.errors(), after, response).await?;
        if let Some(notice) = adopted {
            channels.send(StreamEvent::Notice(notice)).await;
        }
        Ok(Some(batch))
    }

    /// Whether the response shows that a tablet which was adopted after the copy already existed
    /// before it.
    fn is_older_than_the_copy(&self, response: &pb::GetCdcRecordsResponse) -> bool {
        let terms = &self.resume.terms;
        // Only an adopted stream that has no copy to make and no SafeTime yet is in question. A
        // SafeTime from before the copy proves that its tablet existed then.
        let is_late =
            terms.is_child && terms.to_copy.is_none() && terms.safe_time == HybridTime::MIN;
        let before = 1..terms.copied_at.to_u64();
        let is_before = |record: &pb::CdcRecord| match record.record {
            Some(Record::SafeTime(safe)) => before.contains(&safe.hybrid_time),
            _ => false,
        };
        is_late && response.records.iter().any(is_before)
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

    async fn poll(
        &self,
        request: pb::GetCdcRecordsRequest,
    ) -> Result<pb::GetCdcRecordsResponse, SourceError> {
        let after = request.after.map(OpId::from).unwrap_or_default();
        self.poll_timer.lock().start();
        let response =
            self.client
                .call(request, |mut client, request| async move {
                    client.get_cdc_records(request).await
                })
                .await;
        let response = response.map_err(|status| {
            self.client.errors().status(&status, &format!("GetCdcRecords after {after}"))
        });

        // An error that stops the stream is still a response, and does not count as a stall.
        self.poll_timer.lock().finish(!matches!(response, Err(SourceError::Retry(_))));
        response
    }

    /// Returns the stream's new identity, if the response changes it.
    async fn follow_history(
        &self,
        response: &pb::GetCdcRecordsResponse,
    ) -> Result<Option<String>, SourceError> {
        // A replica tablet is ahead of the checkpoint if a report was interrupted.
        let stored = self.resume.after.max(self.resume.stored);
        let followed = self.client.identity.lock().follow(
            &response.history,
            response.shared_upto.map(Into::into),
            stored,
        );
        match followed {
            Ok(has_changed) => Ok(has_changed.then(|| self.client.identity.lock().to_string())),
            Err(cause) => {
                let cause = cause.to_string();
                let error = self.client.errors().history_mismatch(&cause);
                // The next attempt uses another server, which may have the right history.
                self.client.relocate(&Status::data_loss(cause)).await.ok();
                Err(error)
            }
        }
    }

    /// Replaces each disputed Commit record in the response with the last one for that transaction
    /// in the service's log. The stream is stopped at a rejected record, so it would never reach
    /// the correction otherwise.
    async fn apply_corrections(
        &self,
        response: &mut pb::GetCdcRecordsResponse,
    ) -> Result<(), SourceError> {
        let disputed: Vec<_> =
            self.resume.terms.disputed.iter().map(|id| Some(id.into())).collect();
        let commits = response.records.iter_mut().filter_map(|record| match &mut record.record {
            Some(Record::Commit(commit)) if disputed.contains(&commit.transaction) => Some(commit),
            _ => None,
        });
        let mut commits = commits.collect::<Vec<_>>();

        let mut after = self.resume.after;
        // The log may grow indefinitely, so read ahead only to the time of this response.
        let now = HybridTime::from_micros(response.sent_at_micros).to_u64();
        while !commits.is_empty() {
            let ahead = self.poll(self.request(after)).await?;
            self.client.check_history("GetCdcRecords", &ahead.history)?;
            let upto = ahead.upto.map_or(after, OpId::from);
            let mut is_done = upto <= after;
            after = upto;

            for record in ahead.records {
                match record.record {
                    Some(Record::Commit(later)) => {
                        for commit in &mut commits {
                            if commit.transaction == later.transaction {
                                commit.clone_from(&later);
                            }
                        }
                    }
                    Some(Record::SafeTime(safe)) => is_done |= now > 0 && safe.hybrid_time >= now,
                    _ => {}
                }
            }
            if is_done {
                break;
            }
        }
        Ok(())
    }
}
