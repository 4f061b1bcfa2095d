//! A single-partition topic, and the read position in it.

use crate::limits::{LOG_PART_BYTES, LOG_REQUEST_MS};
use crate::shared::store::{connection_remedy, unavailable, with_timeout};
use crate::{KafkaConfig, SaslMechanism};
use rskafka::BackoffConfig;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, OffsetAt, PartitionClient, UnknownTopicHandling};
use rskafka::client::{ClientBuilder, Credentials, SaslConfig};
use rskafka::record::{Record, RecordAndOffset};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use untorn_api::txn_log::LogError;

const FETCH_BYTES: i32 = 4 * LOG_PART_BYTES as i32;

/// Retries are brief, because the log's callers retry themselves and report the reason.
const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(20),
    max_backoff: Duration::from_millis(100),
    base: 2.0,
    deadline: Some(Duration::from_millis(200)),
};

pub(super) struct Topic {
    config: KafkaConfig,
    name: String,
    /// Taken out for each request, so a failed or cancelled request drops the client.
    client: Option<Arc<PartitionClient>>,
    /// The next offset to read, or `None` for the start of the topic. The caller advances it.
    pub(super) next: Option<i64>,
}

pub(super) struct Fetched {
    pub(super) records: Vec<RecordAndOffset>,
    /// Whether the records begin at the start of the topic, instead of continuing the previous
    /// read.
    pub(super) from_start: bool,
    /// The offset that the topic's next record will get.
    pub(super) end: i64,
}

impl Topic {
    pub(super) fn new(config: &KafkaConfig, name: String) -> Self {
        Self { config: config.clone(), name, client: None, next: None }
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
        let record = Record {
            key: key.map(Vec::from),
            value: value.map(Vec::from),
            headers: BTreeMap::new(),
            timestamp: SystemTime::now().into(),
        };
        let offsets = self.request(|client| async move {
            client.produce(vec![record], Compression::NoCompression).await
        });
        offsets.await?.pop().ok_or_else(|| unavailable("the broker returned no offset"))
    }

    pub(super) async fn fetch(&mut self) -> Result<Fetched, LogError> {
        let next = self.next;
        let (from, (records, end)) = self.request(|client| fetch(client, next)).await?;
        if records.is_empty() && from < end {
            return Err(unavailable(format!(
                "topic {} has no record at offset {from}; only untorn may write to it",
                self.name
            )));
        }
        self.next = Some(from);
        Ok(Fetched { from_start: next != Some(from), end, records })
    }

    pub(super) async fn delete_before(&mut self, offset: i64) -> Result<(), LogError> {
        self.request(
            |client| async move { client.delete_records(offset, LOG_REQUEST_MS as i32).await },
        )
        .await
    }

    async fn request<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        request: impl FnOnce(Arc<PartitionClient>) -> F,
    ) -> Result<T, LogError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Arc::new(with_timeout(Box::pin(self.connect())).await??),
        };
        let result =
            with_timeout(Box::pin(request(Arc::clone(&client)))).await?.map_err(to_log_error)?;
        self.client = Some(client);
        Ok(result)
    }

    async fn connect(&self) -> Result<PartitionClient, LogError> {
        let (KafkaConfig { brokers, tls, credentials, sasl, .. }, name) =
            (&self.config, &self.name);
        let mut builder =
            ClientBuilder::new(brokers.clone()).client_id("untorn").backoff_config(BACKOFF);
        if let Some(tls) = tls {
            builder = builder.tls_config(Arc::new(tls.load().map_err(unavailable)?));
        }
        if let Some(login) = credentials {
            let login =
                Credentials::new(login.user.clone(), login.password().map_err(unavailable)?);
            builder = builder.sasl_config(match sasl {
                SaslMechanism::Plain => SaslConfig::Plain(login),
                SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(login),
                SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(login),
            });
        }
        let client = builder.build().await.map_err(to_log_error)?;
        let create = format!(
            "kafka-topics.sh --create --topic {name} --partitions 1 --config retention.ms=-1"
        );
        let topics = client.list_topics().await.map_err(to_log_error)?;
        match topics
            .iter()
            .find(|topic| topic.name == *name)
            .map_or(0, |topic| topic.partitions.len())
        {
            0 => Err(unavailable(format!(
                "topic {name} does not exist, or the user cannot access it; create it: {create}"
            ))),
            1 => client
                .partition_client(name, 0, UnknownTopicHandling::Error)
                .await
                .map_err(to_log_error),
            count => Err(LogError::Unusable(format!(
                "topic {name} has {count} partitions, but a total order requires exactly one; \
                 recreate it: {create}"
            ))),
        }
    }
}

/// Returns the offset at which the records start, the records, and the topic's end offset.
async fn fetch(
    client: Arc<PartitionClient>,
    next: Option<i64>,
) -> Result<(i64, (Vec<RecordAndOffset>, i64)), Error> {
    if let Some(next) = next {
        match client.fetch_records(next, 1..FETCH_BYTES, 0).await {
            Err(Error::ServerError { protocol_error: ProtocolError::OffsetOutOfRange, .. }) => {}
            result => return Ok((next, result?)),
        }
    }
    let first = client.get_offset(OffsetAt::Earliest).await?;
    Ok((first, client.fetch_records(first, 1..FETCH_BYTES, 0).await?))
}

fn to_log_error(error: Error) -> LogError {
    let message = error.to_string();
    let remedy = match message.to_lowercase() {
        lower if lower.contains("sasl") => "check log.user, log.password_file and log.sasl",
        lower if lower.contains("authorization") => {
            "grant the user describe, read, write and delete on both topics"
        }
        lower if lower.contains("toolarge") => {
            "raise the topic's max.message.bytes to 1 MB or more"
        }
        lower if lower.contains("notenoughreplicas") => "bring the topic's brokers back online",
        _ => connection_remedy(&message),
    };
    unavailable(format!("{message}; {remedy}"))
}
