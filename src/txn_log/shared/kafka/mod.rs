//! The Kafka engine: a single partition, which gives a total order but no compare-and-set.
//!
//! A writer appends a proposal, and learns whether it was accepted by replaying the topic up to its
//! own record (`replay`). A duplicate record is accepted only once, so Kafka's transactions and
//! idempotent producers are not needed. Heartbeats use a separate topic.

mod broker;
mod error_code;
mod hazards;
mod metadata;
mod replay;
mod topic;
mod wire;

use super::format::{Manifest, decode, encode};
use super::store::{LogStore, contended};
use crate::limits::{LOG_HEARTBEATS_KEPT, LOG_KAFKA_RETENTION_EVERY};
use crate::{Hazard, KafkaConfig, Observed, SharedConfig};
use async_trait::async_trait;
use bytes::Bytes;
use hazards::Contents;
use replay::{Proposal, TopicState};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use tokio::time::Instant;
use topic::Topic;
use untorn_api::limits::HEARTBEAT_EVERY;
use untorn_api::txn_log::{LogError, LogWatch, WatchState};
use untorn_core::record::LogPosition;

pub(super) struct KafkaStore {
    log: Topic,
    /// The result of replaying `log` so far. Entries and parts are read from here.
    state: TopicState,
    heartbeat_topic: Topic,
    /// The newest heartbeat of each daemon.
    heartbeats: BTreeMap<String, Bytes>,
    observed: Observed,
    /// The log topic's first offset, and when the owner last asked for it.
    first_offset: Option<(i64, Instant)>,
    /// The manifest that the last poll found.
    polled: Option<Manifest>,
}

impl KafkaStore {
    pub(super) fn new(kafka: &KafkaConfig, config: &SharedConfig) -> Self {
        let log = Topic::new(kafka, kafka.topic.clone(), config);
        let heartbeat_topic = Topic::new(kafka, format!("{}_heartbeats", kafka.topic), config);
        Self {
            log,
            state: TopicState::default(),
            heartbeat_topic,
            heartbeats: BTreeMap::new(),
            observed: config.observed.clone(),
            first_offset: None,
            polled: None,
        }
    }

    /// Notices if retention has deleted records that a replay needs. The owner still has the state
    /// in memory, so its next snapshot repairs the log.
    async fn watch_retention(&mut self) -> Result<(), LogError> {
        if self.first_offset.is_some_and(|(_, at)| at.elapsed() < LOG_KAFKA_RETENTION_EVERY) {
            return Ok(());
        }
        self.first_offset = Some((self.log.first_offset().await?, Instant::now()));
        if self.needs_snapshot() {
            // A new owner may have deleted the records in an ordinary trim. If so, replaying that
            // trim advances the anchor, and the second check passes.
            self.catch_up(|| true).await?;
        }
        if self.needs_snapshot() {
            let message = format!(
                "retention has deleted records of topic {}, which a snapshot now replaces; set \
                 retention.ms=-1 and retention.bytes=-1, or a restart may find the log lost",
                self.log.name
            );
            self.observed.record_failure("retention", message);
        }
        Ok(())
    }

    /// Applies the record at `offset`, moves the read position past it, and returns whether the
    /// proposal was accepted.
    fn apply(&mut self, offset: i64, proposal: Proposal) -> Result<bool, LogError> {
        let accepted = self.state.apply(offset, proposal)?;
        self.log.next = Some(offset + 1);
        Ok(accepted)
    }

    /// Replays the next batch of records, and calls `on_record` with each one's offset and whether
    /// it was accepted. Returns the topic's end offset.
    async fn replay_next(&mut self, mut on_record: impl FnMut(i64, bool)) -> Result<i64, LogError> {
        let fetched = self.log.fetch().await?;
        // The read has started over at the topic's first record, so the state is rebuilt from
        // there.
        if let Some(anchor) = fetched.start {
            self.state = TopicState { anchor, ..TopicState::default() };
        }
        for record in fetched.records {
            let proposal = decode(&record.value.unwrap_or_default())?;
            let accepted = self.apply(record.offset, proposal)?;
            on_record(record.offset, accepted);
        }
        Ok(fetched.end)
    }

    /// Replays the topic up to its current end, while `should_continue` returns true. Records that
    /// arrive in the meantime are not waited for, or a slow reader might never finish while the
    /// owner is busy.
    async fn catch_up(&mut self, should_continue: impl Fn() -> bool) -> Result<(), LogError> {
        let mut end = self.replay_next(|_, _| ()).await?;
        while self.log.is_before(end) && should_continue() {
            end = end.min(self.replay_next(|_, _| ()).await?);
        }
        Ok(())
    }

    /// Appends a proposal, and returns whether it was accepted.
    async fn propose(&mut self, proposal: Proposal) -> Result<bool, LogError> {
        let own_offset = self.log.produce(None, Some(&encode(&proposal)?)).await?;
        if self.log.next == Some(own_offset) {
            // No other record came in between, so there is nothing to read.
            return self.apply(own_offset, proposal);
        }
        // If the topic has been truncated, read it again from the start.
        if self.log.next.is_some_and(|next| next > own_offset) {
            self.log.next = None;
        }

        // Other records precede this one, and may include a takeover. Replay them all to learn the
        // outcome.
        let mut outcome = None;
        let mut at_end = false;
        while outcome.is_none() && !at_end {
            let note_outcome = |offset, accepted| {
                if offset == own_offset && outcome.is_none() {
                    outcome = Some(accepted);
                }
            };
            let end = self.replay_next(note_outcome).await?;
            at_end = !self.log.is_before(end);
        }
        outcome.ok_or_else(contended)
    }
}

#[async_trait]
impl LogStore for KafkaStore {
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError> {
        // A newly elected partition leader may not serve all acknowledged records yet. Wait until
        // it does, or the replay would miss entries.
        self.log.until_current().await?;
        self.catch_up(|| true).await?;
        Ok((self.state.manifest.clone(), self.state.last))
    }

    async fn swap(&mut self, _: &Manifest, new: &Manifest) -> Result<bool, LogError> {
        // The old manifest is not needed, because the replay accepts only the next version.
        self.propose(Proposal::Manifest(new.clone())).await
    }

    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError> {
        self.watch_retention().await?;
        self.propose(Proposal::Entry { manifest: manifest.clone(), position, value }).await
    }

    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError> {
        Ok(self.state.entries.range(positions).map(|(_, entry)| entry.value.clone()).collect())
    }

    async fn put_part(&mut self, name: &str, value: Bytes) -> Result<(), LogError> {
        self.propose(Proposal::Part { name: name.to_owned(), value }).await.map(drop)
    }

    async fn part(&mut self, name: &str) -> Result<Option<Bytes>, LogError> {
        Ok(self.state.parts.get(name).map(|part| part.value.clone()))
    }

    async fn sweep(&mut self, _: &Manifest) -> Result<(), LogError> {
        self.log.delete_before(self.state.anchor).await
    }

    async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        let mut found = hazards::find(&mut self.log, Contents::Log).await?;
        found.extend(hazards::find(&mut self.heartbeat_topic, Contents::Heartbeats).await?);
        Ok(found)
    }

    fn repeats(&self) -> u64 {
        self.log.connection.repeats
    }

    fn loss_cause(&self) -> &'static str {
        ", probably because of the topic's retention (set retention.ms=-1 and retention.bytes=-1)"
    }

    fn needs_snapshot(&self) -> bool {
        // A replay must start at the anchor. If that record is gone, no other process can load the
        // log.
        self.first_offset.is_some_and(|(first, _)| first > self.state.anchor)
    }
}

#[async_trait]
impl LogWatch for KafkaStore {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        // A large snapshot must not delay a heartbeat round. A stale owner is harmless, because a
        // takeover based on it is rejected.
        let started_at = Instant::now();
        self.catch_up(|| started_at.elapsed() < HEARTBEAT_EVERY).await?;
        // Retention may have emptied the topic. Its owner then has the only copy of the log in
        // memory, and must not resign before it has written a snapshot.
        if self.state.manifest.is_some() || self.state.anchor == 0 {
            self.polled.clone_from(&self.state.manifest);
        }

        loop {
            let fetched = self.heartbeat_topic.fetch().await?;
            for found in fetched.records {
                let daemon = String::from_utf8_lossy(&found.key.unwrap_or_default()).into_owned();
                // `remove_heartbeat` writes a record without a value.
                match found.value {
                    Some(heartbeat) => self.heartbeats.insert(daemon, heartbeat),
                    None => self.heartbeats.remove(&daemon),
                };
                self.heartbeat_topic.next = Some(found.offset + 1);
            }
            if !self.heartbeat_topic.is_before(fetched.end) {
                return Ok(WatchState {
                    owner: self.polled.clone().map(Manifest::into_owner),
                    heartbeats: self.heartbeats.clone(),
                });
            }
        }
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        let offset = self.heartbeat_topic.produce(Some(daemon), Some(&heartbeat)).await?;
        // Only each daemon's newest heartbeat matters. The daemon whose record lands on a multiple
        // of `LOG_HEARTBEATS_KEPT` deletes the old ones.
        if offset > LOG_HEARTBEATS_KEPT && offset % LOG_HEARTBEATS_KEPT == 0 {
            let deleted = self.heartbeat_topic.delete_before(offset - LOG_HEARTBEATS_KEPT).await;
            self.observed.record("delete old heartbeats", deleted);
        }
        Ok(())
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        self.heartbeat_topic.produce(Some(daemon), None).await.map(drop)
    }
}
