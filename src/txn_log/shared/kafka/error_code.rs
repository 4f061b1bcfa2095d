//! The error codes in Kafka's responses: which are worth repeating the request, and their remedies.

use crate::shared::connection::AttemptError;
use crate::shared::store::unavailable;

const NONE: i16 = 0;
pub(super) const OFFSET_OUT_OF_RANGE: i16 = 1;
const CORRUPT_MESSAGE: i16 = 2;
pub(super) const UNKNOWN_TOPIC: i16 = 3;
const LEADER_NOT_AVAILABLE: i16 = 5;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(super) const REQUEST_TIMED_OUT: i16 = 7;
const BROKER_NOT_AVAILABLE: i16 = 8;
const REPLICA_NOT_AVAILABLE: i16 = 9;
const MESSAGE_TOO_LARGE: i16 = 10;
const NETWORK_EXCEPTION: i16 = 13;
const RECORD_LIST_TOO_LARGE: i16 = 18;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const NOT_ENOUGH_REPLICAS_AFTER_APPEND: i16 = 20;
pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const INVALID_TIMESTAMP: i16 = 32;
pub(super) const UNSUPPORTED_VERSION: i16 = 35;
const POLICY_VIOLATION: i16 = 44;
const KAFKA_STORAGE_ERROR: i16 = 56;
const FENCED_LEADER_EPOCH: i16 = 74;
const UNKNOWN_LEADER_EPOCH: i16 = 75;
const OFFSET_NOT_AVAILABLE: i16 = 78;
const INVALID_RECORD: i16 = 87;

pub(super) const BROKERS_REMEDY: &str = "bring the topic's brokers back online";
pub(super) const GRANT_REMEDY: &str =
    "grant the user Describe, DescribeConfigs, Read, Write and Delete on both topics";

/// Turns one of Kafka's error codes into a failure.
pub(super) fn check(code: i16) -> Result<(), AttemptError> {
    let transient = |what| Err(AttemptError::Transient(format!("{what}; {BROKERS_REMEDY}")));
    let message = match code {
        NONE => return Ok(()),
        UNKNOWN_TOPIC
        | LEADER_NOT_AVAILABLE
        | NOT_LEADER_OR_FOLLOWER
        | REPLICA_NOT_AVAILABLE
        | FENCED_LEADER_EPOCH
        | UNKNOWN_LEADER_EPOCH
        | OFFSET_NOT_AVAILABLE => {
            return transient("the topic's leader is changing");
        }
        CORRUPT_MESSAGE | REQUEST_TIMED_OUT | BROKER_NOT_AVAILABLE | NETWORK_EXCEPTION
        | KAFKA_STORAGE_ERROR => {
            return transient("the broker could not complete the request");
        }
        NOT_ENOUGH_REPLICAS | NOT_ENOUGH_REPLICAS_AFTER_APPEND => {
            return transient("fewer replicas than min.insync.replicas are in sync");
        }
        RECORD_LIST_TOO_LARGE => "the record is too large; raise the topic's segment.bytes".into(),
        MESSAGE_TOO_LARGE => {
            "the record is too large; raise the topic's max.message.bytes to 1 MB".into()
        }
        TOPIC_AUTHORIZATION_FAILED | CLUSTER_AUTHORIZATION_FAILED => {
            format!("authorization failed; {GRANT_REMEDY}")
        }
        INVALID_TIMESTAMP => {
            "the record's timestamp is out of range; synchronize the clocks".into()
        }
        POLICY_VIOLATION | INVALID_RECORD => {
            "the topic's policy forbids the request; set cleanup.policy=delete".into()
        }
        _ => format!("the broker returned error code {code}"),
    };
    Err(unavailable(message).into())
}
