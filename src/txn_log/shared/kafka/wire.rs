//! The encodings of Kafka's protocol that the log uses: primitive types and record batches.
//!
//! Integers are big-endian, and strings, bytes and arrays are preceded by their lengths. Inside a
//! record, numbers and lengths are variable-length integers, as in Protocol Buffers.

use crate::shared::connection::AttemptError;
use crate::shared::store::unavailable;
use bytes::{Buf, BufMut, Bytes, TryGetError};
use prost::encoding::{decode_varint, encode_varint};
use std::time::{SystemTime, UNIX_EPOCH};

/// Builds a request.
#[derive(Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.put_slice(bytes);
        self
    }

    pub(super) fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn i64(self, value: i64) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(super) fn string(self, text: &str) -> Self {
        self.i16(text.len() as i16).raw(text.as_bytes())
    }

    pub(super) fn bytes(self, bytes: &[u8]) -> Self {
        self.i32(bytes.len() as i32).raw(bytes)
    }

    /// Starts a list of one topic with one partition, the first.
    pub(super) fn partition(self, topic: &str) -> Self {
        self.i32(1).string(topic).i32(1).i32(0)
    }

    fn varint(mut self, value: i64) -> Self {
        // Zigzag encoding moves the sign to the lowest bit, which keeps small negative numbers
        // short.
        let zigzag = (value << 1) ^ (value >> 63);
        encode_varint(zigzag.cast_unsigned(), &mut self.0);
        self
    }

    /// Writes bytes with a variable-length size, which is -1 for `None`.
    fn varbytes(self, bytes: Option<&[u8]>) -> Self {
        self.varint(bytes.map_or(-1, |bytes| bytes.len() as i64)).raw(bytes.unwrap_or_default())
    }
}

/// Reads the types that [`Buf`] does not.
pub(super) trait Reader {
    /// Reads this many bytes, or none if the length is negative.
    fn bytes_of(&mut self, length: i64) -> Result<Bytes, AttemptError>;

    /// Reads a string with a 16-bit length. A null string is empty.
    fn string(&mut self) -> Result<String, AttemptError>;

    /// Reads bytes with a 32-bit length. Null bytes are empty.
    fn sized(&mut self) -> Result<Bytes, AttemptError>;

    /// Skips an array of items of this size.
    fn skip_array(&mut self, item_bytes: i64) -> Result<(), AttemptError>;

    /// Skips to the first partition's fields. Returns `false` if the response has no topic.
    fn partition(&mut self) -> Result<bool, AttemptError>;
}

impl Reader for Bytes {
    fn bytes_of(&mut self, length: i64) -> Result<Bytes, AttemptError> {
        let length = usize::try_from(length).unwrap_or(0);
        if length > self.len() { Err(malformed()) } else { Ok(self.split_to(length)) }
    }

    fn string(&mut self) -> Result<String, AttemptError> {
        let length = self.try_get_i16()?;
        Ok(String::from_utf8_lossy(&self.bytes_of(length.into())?).into_owned())
    }

    fn sized(&mut self) -> Result<Bytes, AttemptError> {
        let length = self.try_get_i32()?;
        self.bytes_of(length.into())
    }

    fn skip_array(&mut self, item_bytes: i64) -> Result<(), AttemptError> {
        let count = self.try_get_i32()?;
        self.bytes_of(i64::from(count) * item_bytes).map(drop)
    }

    fn partition(&mut self) -> Result<bool, AttemptError> {
        if self.try_get_i32()? < 1 {
            return Ok(false);
        }
        let _topic = self.string()?;
        let _partition_count = self.try_get_i32()?;
        let _partition_index = self.try_get_i32()?;
        Ok(true)
    }
}

pub(super) fn malformed() -> AttemptError {
    let message = "the response is not in Kafka's protocol; check the port and the scheme \
                   (kafka:// or kafka+tls://) in log.url";
    unavailable(message).into()
}

impl From<TryGetError> for AttemptError {
    fn from(_: TryGetError) -> Self {
        malformed()
    }
}

#[derive(PartialEq, Debug)]
pub(super) struct Record {
    pub(super) offset: i64,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
}

/// The version of the record batch format, which Kafka calls its magic byte.
const MAGIC: i8 = 2;
/// The bits of a batch's attributes that name its compression codec.
const COMPRESSION_BITS: i16 = 0b111;
const CONTROL_BIT: i16 = 1 << 5;

/// Encodes a batch of one record.
pub(super) fn encode_batch(key: Option<&[u8]>, value: Option<&[u8]>) -> Vec<u8> {
    let record = Writer::default()
        .i8(0) // attributes
        .varint(0) // time, relative to the batch
        .varint(0) // offset, relative to the batch
        .varbytes(key)
        .varbytes(value)
        .varint(0); // number of headers

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    let Writer(checksummed) = Writer::default()
        .i16(0) // attributes
        .i32(0) // last offset, relative to the batch
        .i64(now) // first time
        .i64(now) // last time
        .i64(-1) // producer ID
        .i16(-1) // producer epoch
        .i32(-1) // sequence number
        .i32(1) // number of records
        .varbytes(Some(&record.0));

    // The broker fills in these two fields.
    let first_offset = 0;
    let leader_epoch = -1;
    let checksum = crc32c::crc32c(&checksummed).cast_signed();
    let batch = Writer::default().i32(leader_epoch).i8(MAGIC).i32(checksum).raw(&checksummed);
    Writer::default().i64(first_offset).bytes(&batch.0).0
}

/// Decodes the records of a fetch. The broker may cut its last batch short.
pub(super) fn decode_batches(mut bytes: Bytes) -> Result<Vec<Record>, AttemptError> {
    let mut records = Vec::new();
    // An incomplete batch ends the loop without an error. The next fetch reads it again.
    while let Ok(first) = bytes.try_get_i64()
        && let Ok(mut batch) = bytes.sized()
    {
        let _leader_epoch = batch.try_get_i32()?;
        let magic = batch.try_get_i8()?;

        // The checksum covers everything in the batch that follows it.
        if magic != MAGIC || batch.try_get_u32()? != crc32c::crc32c(&batch) {
            return Err(AttemptError::Transient(format!(
                "the record at offset {first} is corrupt"
            )));
        }
        let attributes = batch.try_get_i16()?;
        if attributes & COMPRESSION_BITS != 0 {
            let message = "the broker has compressed a record; set compression.type=producer";
            return Err(unavailable(message).into());
        }
        // This skips the fields from the last offset to the number of records; see `encode_batch`.
        batch.bytes_of(38)?;
        // A control batch contains only Kafka's transaction markers.
        if attributes & CONTROL_BIT != 0 {
            continue;
        }

        while batch.has_remaining() {
            let mut record = varbytes(&mut batch)?.ok_or_else(malformed)?;
            let _attributes = record.try_get_i8()?;
            let _time = varint(&mut record)?;
            let offset = first.wrapping_add(varint(&mut record)?);
            let key = varbytes(&mut record)?;
            let value = varbytes(&mut record)?;
            records.push(Record { offset, key, value });
        }
    }
    Ok(records)
}

fn varint(bytes: &mut Bytes) -> Result<i64, AttemptError> {
    let zigzag = decode_varint(bytes).map_err(|_| malformed())?;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

fn varbytes(bytes: &mut Bytes) -> Result<Option<Bytes>, AttemptError> {
    let length = varint(bytes)?;
    if length < 0 {
        return Ok(None);
    }
    bytes.bytes_of(length).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_that_is_cut_short_is_ignored_and_a_corrupt_one_is_refused() {
        let batch = encode_batch(Some(b"key"), None);
        let expected = [Record { offset: 0, key: Some("key".into()), value: None }];
        for length in 0..batch.len() {
            let bytes = [&batch[..], &batch[..length]].concat();
            assert_eq!(decode_batches(bytes.into()).unwrap(), expected);
        }
        for index in 16..batch.len() {
            let mut corrupt = batch.clone();
            corrupt[index] ^= 1;
            assert!(decode_batches(corrupt.into()).is_err(), "{index}");
        }
    }
}
