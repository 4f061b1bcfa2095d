//! A single-partition topic, and the read position in it.
//!
//! The Kafka engine has one `Topic` for the log and one for heartbeats. The methods here write
//! requests and read responses field by field, in the order that Kafka's protocol guide gives for
//! the versions below.

use super::broker::{Api, Brokers, Description};
use super::error_code::{OFFSET_OUT_OF_RANGE, REQUEST_TIMED_OUT, check};
use super::wire::{Reader, Record, Writer, decode_batches, encode_batch, malformed};
use crate::limits::{LOG_KAFKA_THROTTLE_MAX, LOG_PART_BYTES, LOG_RACE_ATTEMPTS, LOG_REQUEST_MAX};
use crate::shared::connection::{AttemptError, Connection};
use crate::shared::store::{contended, unavailable};
use crate::{KafkaConfig, Observed, SharedConfig};
use bytes::{Buf, Bytes};
use futures::FutureExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use untorn_api::txn_log::LogError;

const PRODUCE: Api = (0, 3);
const FETCH: Api = (1, 4);
const LIST_OFFSETS: Api = (2, 2);
const DELETE_RECORDS: Api = (21, 1);
const DESCRIBE_CONFIGS: Api = (32, 1);

/// The replica ID of a client that is not a broker.
const CONSUMER: i32 = -1;
const READ_UNCOMMITTED: i8 = 0;

const FETCH_BYTES: i32 = 4 * LOG_PART_BYTES as i32;
const BROKER_TIMEOUT_MS: i32 = LOG_REQUEST_MAX.as_millis() as i32;

pub(super) struct Topic {
    pub(super) name: String,
    pub(super) connection: Connection<Brokers>,
    observed: Observed,
    /// After a response with a throttle time, the broker reads no request for that long.
    throttled_until: Option<Instant>,
    /// The next offset to read, or `None` for the start of the topic. The caller advances it.
    pub(super) next: Option<i64>,
}

pub(super) struct Fetched {
    pub(super) records: Vec<Record>,
    /// The topic's first offset, if the records begin there instead of continuing the previous
    /// read.
    pub(super) start: Option<i64>,
    /// The offset that the topic's next record will get.
    pub(super) end: i64,
}

enum FetchResponse {
    /// The records, and the topic's end offset.
    Records(Vec<Record>, i64),
    OutOfRange,
    /// The broker returns nothing to a consumer that exceeds its quota.
    Throttled,
}

impl Topic {
    pub(super) fn new(kafka: &KafkaConfig, name: String, config: &SharedConfig) -> Self {
        let brokers =
            Brokers { config: kafka.clone(), topic: name.clone(), leader_epoch: 0.into() };
        let connection = Connection::new(brokers, config);
        let observed = config.observed.clone();
        Self { name, connection, observed, throttled_until: None, next: None }
    }

    /// Whether unread records remain before this offset.
    pub(super) fn is_before(&self, end: i64) -> bool {
        self.next.is_none_or(|next| next < end)
    }

    /// Appends a record, and returns its offset once all in-sync replicas have it.
    pub(super) async fn produce(
        &mut self,
        key: Option<&str>,
        value: Option<&[u8]>,
    ) -> Result<i64, LogError> {
        const NO_TRANSACTIONAL_ID: i16 = -1;
        const ACKS_ALL: i16 = -1;
        let request =
            Writer::default().i16(NO_TRANSACTIONAL_ID).i16(ACKS_ALL).i32(BROKER_TIMEOUT_MS);
        let request =
            request.partition(&self.name).bytes(&encode_batch(key.map(str::as_bytes), value));
        self.request(PRODUCE, request, |response| {
            partition_result(response)?;
            let offset = response.try_get_i64()?;
            let _append_time = response.try_get_i64()?;
            let throttle_ms = response.try_get_i32()?;
            Ok((throttle_ms, offset))
        })
        .await
    }

    /// Builds a Fetch request that returns at once, even if there are no new records.
    fn fetch_request(&self, from: i64, max_bytes: i32) -> Writer {
        const MAX_WAIT_MS: i32 = 0;
        const MIN_BYTES: i32 = 1;
        Writer::default()
            .i32(CONSUMER)
            .i32(MAX_WAIT_MS)
            .i32(MIN_BYTES)
            .i32(max_bytes)
            .i8(READ_UNCOMMITTED)
            .partition(&self.name)
            .i64(from)
            .i32(max_bytes)
    }

    /// Reads records from the offset `next`, or from the start if the topic no longer has it.
    pub(super) async fn fetch(&mut self) -> Result<Fetched, LogError> {
        let mut next = self.next;
        let mut bytes = FETCH_BYTES;
        for _ in 0..LOG_RACE_ATTEMPTS {
            let from = match next {
                Some(next) => next,
                None => self.first_offset().await?,
            };
            let request = self.fetch_request(from, bytes);
            match self.request(FETCH, request, parse_fetch).await? {
                // The broker never sends a response that exceeds the quota, so ask for less.
                FetchResponse::Throttled => bytes /= 2,
                FetchResponse::OutOfRange => next = None,
                FetchResponse::Records(mut records, end) => {
                    // The broker sends whole batches, so the first may begin before `from`.
                    records.retain(|record| record.offset >= from);
                    if records.is_empty() && from < end {
                        return Err(unavailable(format!(
                            "topic {} has no record at offset {from}; only untorn may write to it",
                            self.name
                        )));
                    }
                    let start = if self.next == Some(from) { None } else { Some(from) };
                    self.next = Some(from);
                    return Ok(Fetched { records, start, end });
                }
            }
        }

        // If `bytes` was never halved, every attempt found its offset out of range.
        Err(match bytes {
            FETCH_BYTES => contended(),
            _ => unavailable("the broker's quota admits no record; raise consumer_byte_rate"),
        })
    }

    /// Returns the offset of the oldest record that the topic retains.
    pub(super) async fn first_offset(&mut self) -> Result<i64, LogError> {
        const EARLIEST: i64 = -2;
        self.offset(EARLIEST).await
    }

    /// Returns once fetches include every acknowledged record.
    ///
    /// A newly elected leader may omit the last records until its followers have caught up. A fetch
    /// does not reveal this, but a request for the latest offset fails meanwhile, and is repeated.
    pub(super) async fn until_current(&mut self) -> Result<(), LogError> {
        const LATEST: i64 = -1;
        self.offset(LATEST).await.map(drop)
    }

    /// Sends a ListOffsets request. The special times -2 and -1 select the topic's start and end.
    async fn offset(&mut self, time: i64) -> Result<i64, LogError> {
        let request =
            Writer::default().i32(CONSUMER).i8(READ_UNCOMMITTED).partition(&self.name).i64(time);
        self.request(LIST_OFFSETS, request, |response| {
            let throttle_ms = response.try_get_i32()?;
            partition_result(response)?;
            let _time = response.try_get_i64()?;
            Ok((throttle_ms, response.try_get_i64()?))
        })
        .await
    }

    /// Deletes the records before an offset. It does not wait for the followers, because even one
    /// that is out of sync would delay commits.
    pub(super) async fn delete_before(&mut self, offset: i64) -> Result<(), LogError> {
        let request = Writer::default().partition(&self.name).i64(offset).i32(0);
        self.request(DELETE_RECORDS, request, |response| {
            let throttle_ms = response.try_get_i32()?;
            response.partition()?;
            let _first_offset = response.try_get_i64()?;
            let code = response.try_get_i16()?;
            // The request has a timeout of zero, so timing out is expected.
            if code != REQUEST_TIMED_OUT {
                check(code)?;
            }
            Ok((throttle_ms, ()))
        })
        .await
    }

    /// Returns the topic's settings, including those that it inherits from the broker.
    pub(super) async fn settings(&mut self) -> Result<BTreeMap<String, String>, LogError> {
        const TOPIC: i8 = 2;
        // All settings, without synonyms.
        let request = Writer::default().i32(1).i8(TOPIC).string(&self.name).i32(-1).i8(0);
        self.request(DESCRIBE_CONFIGS, request, |response| {
            let throttle_ms = response.try_get_i32()?;
            let _count = response.try_get_i32()?;
            check(response.try_get_i16()?)?;
            let _error_message = response.string()?;
            let _resource_type = response.try_get_i8()?;
            let _resource_name = response.string()?;

            let mut settings = BTreeMap::new();
            for _ in 0..response.try_get_i32()? {
                settings.insert(response.string()?, response.string()?);
                let _flags_and_source = response.bytes_of(3)?;
                for _ in 0..response.try_get_i32()? {
                    let _synonym_name = response.string()?;
                    let _synonym_value = response.string()?;
                    let _synonym_source = response.try_get_i8()?;
                }
            }
            Ok((throttle_ms, settings))
        })
        .await
    }

    /// Returns what the cluster said about the topic when the session began.
    pub(super) async fn description(&mut self) -> Result<Description, LogError> {
        let description =
            self.connection.request(&(), |broker, ()| std::future::ready(Ok(broker.topic)).boxed());
        description.await
    }

    /// Sends a request. `parse` returns the throttle time in milliseconds, and the result. A
    /// throttled request has been carried out, so it only delays the next one.
    async fn request<T: Send + 'static>(
        &mut self,
        api: Api,
        request: Writer,
        parse: fn(&mut Bytes) -> Result<(i32, T), AttemptError>,
    ) -> Result<T, LogError> {
        // The wait comes before the request, so that it does not count toward the request's
        // timeout.
        if let Some(until) = self.throttled_until {
            sleep_until(until).await;
        }
        let response = self.connection.request(&request.0, |broker, body| {
            async move { parse(&mut broker.call(api, body).await?) }.boxed()
        });
        let (throttle_ms, result) = response.await?;

        self.throttled_until = None;
        if throttle_ms > 0 {
            let throttle = Duration::from_millis(throttle_ms.unsigned_abs().into());
            self.throttled_until = Some(Instant::now() + throttle.min(LOG_KAFKA_THROTTLE_MAX));
            let message = "the broker throttles untorn, which delays commits; raise its quota";
            self.observed.record_failure("quota", message.into());
        }
        Ok(result)
    }
}

/// Reads up to and including the partition's error code.
fn partition_result(response: &mut Bytes) -> Result<(), AttemptError> {
    if response.partition()? { check(response.try_get_i16()?) } else { Err(malformed()) }
}

/// Parses a Fetch response, and returns the throttle time in milliseconds with the result.
fn parse_fetch(response: &mut Bytes) -> Result<(i32, FetchResponse), AttemptError> {
    let throttle_ms = response.try_get_i32()?;
    if !response.partition()? {
        return Ok((throttle_ms, FetchResponse::Throttled));
    }
    match response.try_get_i16()? {
        OFFSET_OUT_OF_RANGE => return Ok((throttle_ms, FetchResponse::OutOfRange)),
        code => check(code)?,
    }
    let end = response.try_get_i64()?;
    let _last_stable = response.try_get_i64()?;
    // Each aborted transaction is listed with a producer ID and an offset.
    response.skip_array(16)?;
    Ok((throttle_ms, FetchResponse::Records(decode_batches(response.sized()?)?, end)))
}
