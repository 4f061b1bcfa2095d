//! A session with the broker that leads a topic's partition.
//!
//! untorn has its own client because it must see throttle times and read a topic's settings, which
//! rskafka does not allow, and librdkafka would add a C build and a second TLS library. It uses
//! request versions that Kafka 2.0 and 4 both support.

use super::error_code::{
    BROKERS_REMEDY, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC, UNSUPPORTED_VERSION, check,
};
use super::metadata::{self, Partition, TopicMetadata};
use super::wire::{Reader, Writer, malformed};
use crate::limits::LOG_KAFKA_RESPONSE_BYTES;
use crate::shared::connection::{AttemptError, Connector};
use crate::shared::store::{connection_error, unavailable};
use crate::{Credentials, KafkaConfig, SaslMechanism};
use async_trait::async_trait;
use bytes::{Buf, Bytes};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use untorn_api::txn_log::LogError;
use untorn_pg_client::socket::Socket;

/// A request's API key and version.
pub(super) type Api = (i16, i16);

const METADATA: i16 = 3;
const API_VERSIONS: i16 = 18;
const SASL_HANDSHAKE: Api = (17, 1);
const SASL_AUTHENTICATE: Api = (36, 0);

/// Connects to a topic's leader by way of one of the bootstrap brokers.
pub(super) struct Brokers {
    pub(super) config: KafkaConfig,
    pub(super) topic: String,
    /// The highest leader epoch seen so far. Kafka increments this number when the partition's
    /// leader changes; it is unrelated to the log's epochs.
    pub(super) leader_epoch: AtomicI32,
}

#[async_trait]
impl Connector for Brokers {
    type Session = Broker;

    fn addresses(&self) -> Vec<String> {
        self.config.brokers.clone()
    }

    async fn connect(&self, index: usize) -> Result<Broker, AttemptError> {
        let address = &self.config.brokers[index];
        let mut broker = Broker::open(&self.config, address).await?;
        let (leader, topic) = broker.find_leader(&self.topic).await?;

        // A broker with outdated metadata may name a former leader, on which the log would appear
        // to have gone backward. A negative epoch is unknown, and passes the check.
        let highest = self.leader_epoch.fetch_max(topic.leader_epoch, Ordering::Relaxed);
        if (0..highest).contains(&topic.leader_epoch) {
            return Err(AttemptError::Transient(
                "the broker names a former leader; reconnect it to its cluster, or restart untorn \
                 if the topic was recreated"
                    .into(),
            ));
        }

        if leader != *address {
            // The cluster needs some seconds to notice that a leader has died and to elect another,
            // so a failure to reach the leader is transient.
            broker =
                Broker::open(&self.config, &leader).await.map_err(|failure| match failure {
                    AttemptError::Final(LogError::Unavailable(cause)) => {
                        AttemptError::Transient(format!("the partition's leader {leader}: {cause}"))
                    }
                    other => other,
                })?;
        }
        Ok(Broker { topic, ..broker })
    }
}

/// A connection to one broker.
pub(in crate::shared) struct Broker {
    socket: Box<dyn Socket>,
    /// The request versions that the broker supports, by API key.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    pub(super) topic: Description,
}

/// What the cluster reported about the topic when the session began.
#[derive(Clone, Copy, Default)]
pub(super) struct Description {
    pub(super) replicas: i32,
    /// The epoch of the partition's leader, which is negative if the broker does not report it.
    leader_epoch: i32,
    /// Whether the broker says that the user's ACLs do not allow writing.
    pub(super) is_read_only: bool,
}

impl Broker {
    /// Connects to a broker, asks for its request versions, and logs in if there are credentials.
    async fn open(config: &KafkaConfig, address: &str) -> Result<Self, AttemptError> {
        let refused = |error: std::io::Error| unavailable(connection_error(&error));
        let tcp = TcpStream::connect(address).await.map_err(refused)?;
        tcp.set_nodelay(true).map_err(refused)?;
        let socket: Box<dyn Socket> = match &config.tls {
            None => Box::new(tcp),
            Some(tls) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
                let connector = TlsConnector::from(Arc::new(tls.load().map_err(unavailable)?));
                Box::new(connector.connect(name.map_err(unavailable)?, tcp).await.map_err(refused)?)
            }
        };

        let mut broker = Self { socket, versions: BTreeMap::new(), topic: Description::default() };
        broker.read_versions().await?;
        if let Some(credentials) = &config.credentials {
            broker.log_in(credentials, config.sasl).await?;
        }
        Ok(broker)
    }

    fn supports(&self, (key, version): Api) -> bool {
        // ApiVersions is the request that fills `versions`, so it must always be allowed.
        key == API_VERSIONS || self.versions.get(&key).is_some_and(|range| range.contains(&version))
    }

    /// Sends a request, and returns the body of its response.
    pub(super) async fn call(
        &mut self,
        api @ (key, version): Api,
        body: &[u8],
    ) -> Result<Bytes, AttemptError> {
        if !self.supports(api) {
            let message = format!("the broker does not support version {version} of request {key}");
            return Err(unavailable(message).into());
        }

        // A session has one request in flight and ends if that fails, so the correlation ID is 0.
        let header = Writer::default().i16(key).i16(version).i32(0).string("untorn").0;
        let frame =
            Writer::default().i32((header.len() + body.len()) as i32).raw(&header).raw(body);
        let lost = |error: std::io::Error| AttemptError::Transient(connection_error(&error));
        self.socket.write_all(&frame.0).await.map_err(lost)?;
        self.socket.flush().await.map_err(lost)?;

        let length = self.socket.read_u32().await.map_err(lost)? as usize;
        if !(4..=LOG_KAFKA_RESPONSE_BYTES).contains(&length) {
            return Err(malformed());
        }
        let mut response = vec![0; length];
        self.socket.read_exact(&mut response).await.map_err(lost)?;

        // The first four bytes are the correlation ID.
        Ok(Bytes::from(response).slice(4..))
    }

    async fn read_versions(&mut self) -> Result<(), AttemptError> {
        // Version 3 sends the client's name and version ("untorn", "1"), each preceded by its
        // length plus one. The two zero bytes are empty lists of tagged fields.
        let mut response = self.call((API_VERSIONS, 3), b"\0\x07untorn\x021\0").await?;
        let code = response.try_get_i16()?;
        let (count, tag_bytes) = if code == UNSUPPORTED_VERSION {
            // An older broker understands version 0, whose response has no tagged fields.
            response = self.call((API_VERSIONS, 0), &[]).await?;
            check(response.try_get_i16()?)?;
            (response.try_get_u32()?.into(), 0)
        } else {
            check(code)?;
            // A compact array stores its length plus one.
            let count = prost::encoding::decode_varint(&mut response).map_err(|_| malformed())?;
            (count.saturating_sub(1), 1)
        };

        for _ in 0..count {
            let key = response.try_get_i16()?;
            let oldest = response.try_get_i16()?;
            let newest = response.try_get_i16()?;
            self.versions.insert(key, oldest..=newest);
            response.bytes_of(tag_bytes)?;
        }
        Ok(())
    }

    async fn log_in(
        &mut self,
        login: &Credentials,
        mechanism: SaslMechanism,
    ) -> Result<(), AttemptError> {
        fn failed(cause: impl std::fmt::Display) -> LogError {
            unavailable(format!("SASL: {cause}; check log.user, log.password_file and log.sasl"))
        }
        let name = match mechanism {
            SaslMechanism::Plain => "PLAIN",
            SaslMechanism::ScramSha256 => "SCRAM-SHA-256",
            SaslMechanism::ScramSha512 => "SCRAM-SHA-512",
        };
        let mut response = self.call(SASL_HANDSHAKE, &Writer::default().string(name).0).await?;
        if response.try_get_i16()? != 0 {
            return Err(failed(format!("the broker does not offer {name}")).into());
        }

        let password = login.password().map_err(unavailable)?;
        let config = SASLConfig::with_credentials(None, login.user.clone(), password);
        let mut session = SASLClient::new(config.map_err(failed)?)
            .start_suggested(&[Mechname::parse(name.as_bytes()).map_err(failed)?])
            .map_err(failed)?;

        // PLAIN needs one round trip, and SCRAM needs two.
        let mut challenge: Option<Bytes> = None;
        loop {
            let mut message = Vec::new();
            let state = session.step(challenge.as_deref(), &mut message).map_err(failed)?;
            if state.has_sent_message() {
                let request = Writer::default().bytes(&message);
                let mut response = self.call(SASL_AUTHENTICATE, &request.0).await?;
                let code = response.try_get_i16()?;
                let reason = response.string()?;
                if code != 0 {
                    return Err(failed(reason).into());
                }
                challenge = Some(response.sized()?);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }

    /// Returns the address of the leader of the topic's only partition, and the topic's
    /// description.
    async fn find_leader(&mut self, topic: &str) -> Result<(String, Description), AttemptError> {
        // Version 8 reports the leader's epoch and the user's permissions. Version 4 is the first
        // that can ask for a topic without creating it.
        let version = [8, 4].into_iter().find(|version| self.supports((METADATA, *version)));
        let version = version.unwrap_or(1);
        let request = metadata::request(version, topic);
        let mut response = self.call((METADATA, version), &request.0).await?;
        let mut addresses = metadata::read_brokers(&mut response, version)?;

        let create = format!(
            "kafka-topics.sh --create --topic {topic} --partitions 1 --config retention.ms=-1, \
             with the settings in docs/reference/transaction-log.md"
        );
        let topic_count = response.try_get_i32()?;
        for _ in 0..topic_count {
            let TopicMetadata { code, name, partitions, is_read_only } =
                metadata::read_topic(&mut response, version)?;

            // With version 1, the response lists all of the cluster's topics.
            if name != topic || matches!(code, UNKNOWN_TOPIC | TOPIC_AUTHORIZATION_FAILED) {
                continue;
            }
            check(code)?;

            let [Partition { leader, leader_epoch, replicas }] = partitions[..] else {
                return Err(LogError::Unusable(format!(
                    "topic {topic} has {} partitions, but a total order requires exactly one; \
                     recreate it: {create}",
                    partitions.len()
                ))
                .into());
            };
            let leader = addresses.remove(&leader).ok_or_else(|| {
                AttemptError::Transient(format!("topic {topic} has no leader; {BROKERS_REMEDY}"))
            })?;
            return Ok((leader, Description { replicas, leader_epoch, is_read_only }));
        }
        Err(unavailable(format!(
            "topic {topic} does not exist, or the user cannot access it; create it: {create}"
        ))
        .into())
    }
}
