//! Replays the records of the log's topic into a state. Any process may write a record; every
//! reader accepts or rejects it identically.
//!
//! Kafka has no conditional write, so the conditions are evaluated here, in the order of the
//! records. Kafka can also delete only a prefix of a topic. The *anchor* is the record from which a
//! replay still arrives at the current state, so a trim deletes the records before it.

use crate::shared::format::Manifest;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use untorn_api::txn_log::LogError;
use untorn_core::record::LogPosition;

/// A record in the topic: a change that its writer wants to make to the log. A `Part`, which is a
/// piece of a snapshot or of a large entry, is always accepted.
#[derive(Serialize, Deserialize)]
pub(super) enum Proposal {
    /// Accepted if its version is the next one.
    Manifest(Manifest),
    /// Accepted if its manifest (and thus its epoch) is current and its position is the next one.
    /// An accepted entry therefore determines the replay state, so a reader can start there.
    Entry {
        manifest: Manifest,
        position: LogPosition,
        value: Bytes,
    },
    Part {
        name: String,
        value: Bytes,
    },
}

/// An entry or a part, with the offset of the record that stores it.
#[derive(PartialEq, Debug)]
pub(super) struct Stored {
    offset: i64,
    pub(super) value: Bytes,
}

/// The replayed state: everything that is not trimmed.
#[derive(Default)]
pub(super) struct TopicState {
    pub(super) manifest: Option<Manifest>,
    pub(super) last: LogPosition,
    pub(super) entries: BTreeMap<u64, Stored>,
    pub(super) parts: BTreeMap<String, Stored>,
    /// The offset of an accepted entry that precedes everything retained here. Earlier records may
    /// be deleted.
    pub(super) anchor: i64,
}

impl TopicState {
    /// Applies a record, and returns whether it was accepted.
    pub(super) fn apply(&mut self, offset: i64, proposal: Proposal) -> Result<bool, LogError> {
        let version = self.manifest.as_ref().map_or(0, |manifest| manifest.version);
        match proposal {
            Proposal::Part { name, value } => {
                self.parts.entry(name).or_insert(Stored { offset, value });
            }
            // The record is a duplicate, or its writer lost the race for this version.
            Proposal::Manifest(new) if new.version <= version => return Ok(false),
            Proposal::Manifest(new) if new.version == version + 1 => self.replace(new),
            // The writer had seen a manifest that this replay has not.
            Proposal::Manifest(_) => return Err(records_lost(offset)),
            Proposal::Entry { manifest, position, value } => {
                if self.manifest.is_none() {
                    // The replay starts at an anchor, which is an accepted entry.
                    self.manifest = Some(manifest);
                } else if manifest.version > version || position > self.last.next() {
                    return Err(records_lost(offset));
                } else if self.manifest != Some(manifest) || position != self.last.next() {
                    // The writer's manifest is outdated, or the position is already taken.
                    return Ok(false);
                }
                self.last = position;
                self.entries.insert(position.0, Stored { offset, value });
            }
        }
        Ok(true)
    }

    /// Installs a new manifest, drops the entries and parts that it makes obsolete, and advances
    /// the anchor.
    fn replace(&mut self, manifest: Manifest) {
        let obsolete = manifest.obsolete_parts();
        self.parts.retain(|name, _| !obsolete.iter().any(|names| names.contains(name)));
        let retained = self.entries.split_off(&manifest.trimmed.next().0);
        let trimmed = std::mem::replace(&mut self.entries, retained);

        // The anchor becomes the last trimmed entry that precedes every part in use, so that a
        // replay from the anchor still finds those parts.
        let first_part = self.parts.values().map(|part| part.offset).min().unwrap_or(i64::MAX);
        if let Some(entry) = trimmed.values().rfind(|entry| entry.offset < first_part) {
            self.anchor = entry.offset;
        }

        // A restored log has no entries, and ends at its trimmed position.
        self.last = self.last.max(manifest.trimmed);
        self.manifest = Some(manifest);
    }
}

/// The error for a record whose writer had read records that no longer exist.
fn records_lost(offset: i64) -> LogError {
    LogError::Damaged(format!(
        "the topic has lost records before offset {offset}; set retention.ms=-1, \
         retention.bytes=-1 and unclean.leader.election.enable=false, then reinitialize"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::format::{Blob, BlobOwner, decode, encode};

    #[test]
    fn replaying_from_the_anchor_gives_the_same_state() {
        let first = Manifest::empty().successor();
        let blob = Blob { owner: BlobOwner::Snapshot(2), digest: 0, parts: 1 };
        let second = Manifest {
            snapshot: Some((LogPosition(3), blob)),
            trimmed: LogPosition(3),
            ..first.successor()
        };
        let entry = |manifest: &Manifest, at| Proposal::Entry {
            manifest: manifest.clone(),
            position: LogPosition(at),
            value: Bytes::new(),
        };
        let topic = [
            (Proposal::Manifest(first.clone()), true),
            (entry(&first, 1), true),
            (entry(&first, 2), true),
            (entry(&first, 2), false),
            (Proposal::Part { name: blob.part_name(0), value: "state".into() }, true),
            (entry(&first, 3), true),
            (Proposal::Manifest(second.clone()), true),
            (Proposal::Manifest(first.successor()), false),
            (entry(&first, 4), false),
            (entry(&second, 4), true),
        ];
        let read = |from: usize| {
            let mut state = TopicState::default();
            for (offset, (proposal, accepted)) in (0..).zip(&topic).skip(from) {
                assert_eq!(
                    state.apply(offset, decode(&encode(proposal)?)?)?,
                    *accepted,
                    "{offset}"
                );
            }
            Ok::<_, LogError>((
                state.anchor,
                state.manifest,
                state.last,
                state.entries,
                state.parts,
            ))
        };
        assert_eq!(read(0).unwrap().0, 2);
        assert_eq!(read(2).unwrap(), read(0).unwrap());
        assert!(read(6).unwrap_err().to_string().contains("retention.ms"));
    }
}
