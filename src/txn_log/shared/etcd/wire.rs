//! The few fields of etcd's protocol that the log uses. They are defined here because etcd's client
//! crates need `protoc` to build.
//!
//! The tags are the field numbers in etcd's `rpc.proto` and `kv.proto`. Fields that are not
//! declared here are skipped in responses, and have their default values in requests.

use bytes::Bytes;
use prost::Message;

/// A transaction, which runs `success` atomically if every condition in `compare` holds.
#[derive(Clone, Message)]
pub(super) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(super) success: Vec<RequestOp>,
}

/// A condition on one key.
#[derive(Clone, Message)]
pub(super) struct Compare {
    /// The operator: `EQUAL` or `GREATER`.
    #[prost(int32, tag = "1")]
    pub(super) result: i32,
    /// The key's property to compare: `VERSION` or `VALUE`. The field of that name is the operand.
    #[prost(int32, tag = "2")]
    pub(super) target: i32,
    #[prost(string, tag = "3")]
    pub(super) key: String,
    #[prost(int64, optional, tag = "4")]
    pub(super) version: Option<i64>,
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub(super) value: Option<Bytes>,
}

impl Compare {
    const EQUAL: i32 = 0;
    const GREATER: i32 = 1;
    const VERSION: i32 = 0;
    const VALUE: i32 = 3;

    pub(super) fn is_absent(key: String) -> Self {
        // A key's version counts its writes, and is 0 if the key does not exist.
        Self { result: Self::EQUAL, target: Self::VERSION, key, version: Some(0), value: None }
    }

    pub(super) fn exists(key: String) -> Self {
        Self { result: Self::GREATER, ..Self::is_absent(key) }
    }

    pub(super) fn has_value(key: String, value: Bytes) -> Self {
        Self { result: Self::EQUAL, target: Self::VALUE, key, version: None, value: Some(value) }
    }
}

/// Exactly one of the three fields is set.
#[derive(Clone, Message)]
pub(super) struct RequestOp {
    #[prost(message, optional, tag = "1")]
    pub(super) get: Option<KeySpan>,
    #[prost(message, optional, tag = "2")]
    pub(super) put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    pub(super) delete: Option<KeySpan>,
}

impl RequestOp {
    pub(super) fn get(keys: impl Into<KeySpan>) -> Self {
        Self { get: Some(keys.into()), ..Self::default() }
    }

    /// A `lease` of 0 means no lease.
    pub(super) fn put(key: String, value: Bytes, lease: i64) -> Self {
        Self { put: Some(PutRequest { key, value, lease }), ..Self::default() }
    }

    pub(super) fn delete(keys: impl Into<KeySpan>) -> Self {
        Self { delete: Some(keys.into()), ..Self::default() }
    }
}

/// Serves as both `RangeRequest` and `DeleteRangeRequest`. With an empty `range_end`, it selects a
/// single key.
#[derive(Clone, Message)]
pub(super) struct KeySpan {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) range_end: String,
    /// The revision to read, or 0 for the newest.
    #[prost(int64, tag = "4")]
    pub(super) revision: i64,
}

impl From<String> for KeySpan {
    fn from(key: String) -> Self {
        Self { key, ..Self::default() }
    }
}

impl From<std::ops::Range<String>> for KeySpan {
    fn from(keys: std::ops::Range<String>) -> Self {
        Self { key: keys.start, range_end: keys.end, revision: 0 }
    }
}

#[derive(Clone, Message)]
pub(super) struct PutRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) value: Bytes,
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
}

#[derive(Clone, Message)]
pub(super) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<ResponseHeader>,
    /// Whether all conditions held.
    #[prost(bool, tag = "2")]
    pub(super) succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub(super) responses: Vec<ResponseOp>,
}

#[derive(Clone, Message)]
pub(super) struct ResponseHeader {
    /// The cluster's revision, a counter that every modification increments.
    #[prost(int64, tag = "3")]
    pub(super) revision: i64,
}

#[derive(Clone, Message)]
pub(super) struct ResponseOp {
    /// The result of a read, or `None` for a put or a delete.
    #[prost(message, optional, tag = "1")]
    pub(super) range: Option<RangeResponse>,
}

#[derive(Clone, Message)]
pub(super) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(super) kvs: Vec<EtcdPair>,
}

#[derive(Clone, Message)]
pub(super) struct EtcdPair {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
}

/// Discards the values that were overwritten or deleted before a revision.
#[derive(Clone, Message)]
pub(super) struct CompactionRequest {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
}

/// Creates a lease. When the lease expires, etcd deletes the keys that were stored with it.
#[derive(Clone, Message)]
pub(super) struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
}

#[derive(Clone, Message)]
pub(super) struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
}

#[derive(Clone, Message)]
pub(super) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

#[derive(Clone, Message)]
pub(super) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}
