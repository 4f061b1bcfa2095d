//! Identifiers that must not be mixed up, each with its own type.

use super::OpId;
use crate::pg_text::scalar::from_hex;
use byteview::ByteView;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Defines a numeric ID that is displayed with a one-letter prefix, such as `t7` for a table.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number! {
    /// A source tablet, and the stream that it sends. The log assigns the ID when the stream joins;
    /// its name is in the configuration. Unrelated to [`ReplicaTabletId`]: the source and the
    /// replica need not be sharded the same way.
    SourceTabletId(u32), "s"
}
number! {
    /// A replica tablet. The log assigns the ID when the tablet is added to the map.
    ReplicaTabletId(u32), "r"
}
number! {
    /// A replicated table. The log assigns the ID when it first sees the table's name; tables of
    /// the same name from several source tablets are one table.
    TableId(u32), "t"
}
number! {
    /// untorn's own ID for a transaction, assigned in the order in which transactions appear in the
    /// log.
    TransactionId(u64), "x"
}
number! {
    /// A position in the transaction log. The first entry is at 1, and 0 is before it.
    LogPosition(u64), "p"
}
number! {
    /// The epoch of a log's current owner, or of a stream's puller. A higher epoch fences out lower
    /// ones.
    Epoch(u64), "e"
}

impl LogPosition {
    /// Returns the next position.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The source's identifier for a transaction: its ID and its incarnation. A source may reuse an ID;
/// the incarnation then differs, and it is a different transaction. For PostgreSQL the ID is the
/// gid's `txn` group (or [`SourceTransactionId::ordinary`]), streams always report incarnation 0,
/// and the coordinator distinguishes the uses.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SourceTransactionId {
    /// The source's bytes, such as a UUID or a gid. They are compared and looked up many times per
    /// transaction, and nearly always short enough to be stored inline.
    pub id: ByteView,
    /// Which use of the ID this is.
    pub incarnation: u32,
}

impl SourceTransactionId {
    /// Returns the first use of an ID.
    #[must_use]
    pub fn first(id: &[u8]) -> Self {
        Self { id: id.into(), incarnation: 0 }
    }

    /// Returns the ID of a single-tablet transaction that has only an xid. Its bytes are the
    /// tablet's name, NUL, and the xid. No gid contains a NUL, so none can collide with it, not
    /// even one that reads `tablet:xid`, which is how this ID is displayed and looked up.
    #[must_use]
    pub fn ordinary(tablet: &str, xid: u32) -> Self {
        Self::first(format!("{tablet}\0{xid}").as_bytes())
    }

    /// Returns the IDs of a CDC service that are displayed as this text.
    pub fn named(name: &str) -> impl Iterator<Item = Self> {
        // The text is ambiguous: `#2` may be an incarnation or a part of the ID, and the ID may be
        // shown in hex or as it is.
        let mut readings = Vec::new();
        if let Some((id, suffix)) = name.rsplit_once('#')
            && let Ok(incarnation) = suffix.parse()
        {
            readings.push((id, incarnation));
        }
        readings.push((name, 0));

        let mut candidates = Vec::new();
        for (id, incarnation) in readings {
            if let Some(bytes) = from_hex(id) {
                candidates.push(Self { id: bytes[..].into(), incarnation });
            }
            candidates.push(Self { id: id.as_bytes().into(), incarnation });
        }
        // Keep only the interpretations that are really displayed as this text.
        candidates.into_iter().filter(move |candidate| candidate.to_string() == name)
    }

    /// Given the ID of an ordinary transaction, returns that of another one of the same tablet.
    pub(crate) fn with_xid(&self, xid: u32) -> Self {
        Self::ordinary(self.as_ordinary().map_or("", |(tablet, _)| tablet), xid)
    }

    /// Returns the tablet and xid of an ordinary transaction.
    fn as_ordinary(&self) -> Option<(&str, u32)> {
        let (tablet, xid) = std::str::from_utf8(&self.id).ok()?.split_once('\0')?;
        Some((tablet, xid.parse().ok()?))
    }
}

impl fmt::Display for SourceTransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.as_ordinary(), std::str::from_utf8(&self.id)) {
            (Some((tablet, xid)), _) => write!(f, "{tablet}:{xid}")?,
            (None, Ok(text)) if text.chars().all(|c| !c.is_control()) => f.write_str(text)?,
            // A binary ID, such as a UUID, is shown in hex.
            _ => f.write_str(&crate::pg_text::scalar::hex(&self.id))?,
        }
        if self.incarnation > 0 {
            write!(f, "#{}", self.incarnation)?;
        }
        Ok(())
    }
}

impl fmt::Debug for SourceTransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One source tablet's part of a transaction. Replica tablets key provisional records by it,
/// because the transaction that a branch belongs to may be determined only later (when a gid is
/// reused). `opened` is the position of the branch's first record in its stream; for PostgreSQL it
/// is the end position of the message that ends the branch, with index 1, even if its writes were
/// staged in chunks. A position is never reused in a stream, so a branch always identifies exactly
/// one use of an ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BranchId {
    /// The stream that carries it.
    pub stream: SourceTabletId,
    /// Where it opened in that stream.
    pub opened: OpId,
}

impl BranchId {
    /// Returns a wildcard for the list of branches that a branch must wait for. It stands for every
    /// undecided branch of the stream that opened earlier. It is used when the exact dependencies
    /// are unknown, for example because the keys were stored before a crash.
    #[must_use]
    pub const fn every_earlier(stream: SourceTabletId) -> Self {
        Self { stream, opened: OpId::ZERO }
    }
}

impl fmt::Display for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.stream, self.opened)
    }
}

impl fmt::Debug for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gid_is_distinct_from_an_ordinary_transaction_of_the_same_name() {
        let ordinary = SourceTransactionId::ordinary("shard-a", 755);
        let gid = SourceTransactionId::first(b"shard-a:755");
        assert_ne!(ordinary, gid);
        assert_eq!(
            (ordinary.to_string(), gid.to_string()),
            ("shard-a:755".into(), "shard-a:755".into())
        );
        assert_eq!(
            &ordinary.id[..],
            b"shard-a\x00755",
            "these bytes are stored in transaction logs"
        );
        assert_eq!(SourceTransactionId::first(b"gid\0").to_string(), "67696400");
    }
}
