//! Kafka's Metadata request, by which a session finds a topic's leader. Versions 1, 4 and 8 are
//! supported.

use super::wire::{Reader, Writer};
use crate::shared::connection::AttemptError;
use bytes::{Buf, Bytes};
use std::collections::BTreeMap;

/// The bit of the ACL operation Write among a topic's authorized operations.
const MAY_WRITE: i32 = 1 << 4;
const BROKER_ID_BYTES: i64 = 4;

pub(super) struct TopicMetadata {
    /// Kafka's error code for the topic.
    pub(super) code: i16,
    pub(super) name: String,
    pub(super) partitions: Vec<Partition>,
    /// Whether the broker says that the user's ACLs do not allow writing.
    pub(super) is_read_only: bool,
}

pub(super) struct Partition {
    /// The leader's broker ID.
    pub(super) leader: i32,
    /// The leader's epoch, which is negative if the broker does not report it.
    pub(super) leader_epoch: i32,
    /// The number of replicas.
    pub(super) replicas: i32,
}

/// Builds the request. It must not create the topic, which would get the default retention.
pub(super) fn request(version: i16, topic: &str) -> Writer {
    const ALL_TOPICS: i32 = -1;
    const NO_AUTO_CREATION: i8 = 0;
    const WITHOUT_CLUSTER_OPERATIONS: i8 = 0;
    const WITH_TOPIC_OPERATIONS: i8 = 1;

    // Version 1 cannot turn off the automatic creation of a named topic, so it asks for all topics.
    if version < 4 {
        return Writer::default().i32(ALL_TOPICS);
    }
    let request = Writer::default().i32(1).string(topic).i8(NO_AUTO_CREATION);
    if version < 8 {
        return request;
    }
    request.i8(WITHOUT_CLUSTER_OPERATIONS).i8(WITH_TOPIC_OPERATIONS)
}

/// Reads a response up to its list of topics, and returns the brokers' addresses by their IDs.
pub(super) fn read_brokers(
    response: &mut Bytes,
    version: i16,
) -> Result<BTreeMap<i32, String>, AttemptError> {
    if version >= 3 {
        let _throttle_ms = response.try_get_i32()?;
    }

    let mut addresses = BTreeMap::new();
    for _ in 0..response.try_get_i32()? {
        let id = response.try_get_i32()?;
        let host = response.string()?;
        let port = response.try_get_i32()?;
        let _rack = response.string()?;
        // An IPv6 address needs brackets before a port.
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        addresses.insert(id, format!("{host}:{port}"));
    }

    if version >= 2 {
        let _cluster = response.string()?;
    }
    let _controller = response.try_get_i32()?;
    Ok(addresses)
}

/// Reads one item of a response's list of topics.
pub(super) fn read_topic(
    response: &mut Bytes,
    version: i16,
) -> Result<TopicMetadata, AttemptError> {
    let code = response.try_get_i16()?;
    let name = response.string()?;
    let _is_internal = response.try_get_i8()?;

    let mut partitions = Vec::new();
    for _ in 0..response.try_get_i32()? {
        partitions.push(read_partition(response, version)?);
    }

    // The authorized operations are a bit set. A value that is not positive is treated as unknown.
    let operations = if version >= 8 { response.try_get_i32()? } else { 0 };
    let is_read_only = operations > 0 && operations & MAY_WRITE == 0;
    Ok(TopicMetadata { code, name, partitions, is_read_only })
}

fn read_partition(response: &mut Bytes, version: i16) -> Result<Partition, AttemptError> {
    let _code = response.try_get_i16()?;
    let _index = response.try_get_i32()?;
    let leader = response.try_get_i32()?;
    let leader_epoch = if version >= 7 { response.try_get_i32()? } else { -1 };

    // Three lists of brokers follow: all replicas, those in sync, and those offline.
    let replicas = response.try_get_i32()?;
    response.bytes_of(i64::from(replicas) * BROKER_ID_BYTES)?;
    response.skip_array(BROKER_ID_BYTES)?;
    if version >= 5 {
        response.skip_array(BROKER_ID_BYTES)?;
    }
    Ok(Partition { leader, leader_epoch, replicas })
}
