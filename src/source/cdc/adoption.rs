//! Adopts tablets that a service reports but the transaction log does not know: children of splits
//! and merges, and any others that the store lists.
//!
//! To *adopt* a tablet is to give it a stream although it has no entry in the configuration. The
//! poller shows each response to its `Adopter`, and sends the resulting notice ahead of the batch,
//! so that the log knows every stream that a record refers to.

use super::client::TabletClient;
use super::decode::CdcDecoder;
use super::entry::ServiceNames;
use super::history::Identity;
use crate::limits::{CDC_LIST_EVERY_MS, CDC_NAME_BYTES_MAX};
use rustc_hash::FxHashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::proto::cdc as pb;
use untorn_api::proto::cdc::cdc_record::Record;
use untorn_api::source::{Resume, SourceError};
use untorn_core::coordinator::{NewTablets, Notice};
use untorn_core::record::{HybridTime, OpId};

/// Finds the unknown tablets for one open stream.
pub(super) struct Adopter {
    client: Arc<TabletClient>,
    configured: ServiceNames,
    /// The configured stream that this one descends from, or this stream itself.
    root: String,
    /// The tablets whose streams the transaction log knows, or is about to be told of.
    known: FxHashSet<String>,
    /// Whether a new tablet's log yields all its rows. This is false after a copy, because the
    /// transactions that committed before the copy are discarded.
    is_from_beginning: bool,
    /// When to request the store's list of tablets again.
    next_list_at: Instant,
}

impl Adopter {
    pub(super) fn new(client: Arc<TabletClient>, root: &str, resume: &Resume) -> Self {
        // The log lists streams, whereas records name tablets, so the names are translated.
        let configured = client.entry.stream_names(&client.entries);
        let mut adopted: FxHashSet<String> = resume.streams.iter().cloned().collect();
        let read = configured.iter().filter(|(_, stream)| adopted.contains(*stream));
        let mut known: FxHashSet<String> = read.map(|(tablet, _)| tablet.clone()).collect();

        // A stream that is not configured was adopted, and has the name of its tablet.
        for entry in client.entries.iter() {
            adopted.remove(&entry.name);
        }
        known.extend(adopted);

        let is_from_beginning = resume.terms.copied_at == HybridTime::MIN;
        Self {
            client,
            configured,
            root: root.to_owned(),
            known,
            is_from_beginning,
            next_list_at: Instant::now(),
        }
    }

    /// Returns the stream names for these tablets, which the record at `at` refers to.
    pub(super) fn streams(&self, at: OpId, tablets: &[String]) -> Result<NewTablets, SourceError> {
        let stream = |tablet: &String| {
            // An adopted stream takes its tablet's name, which no configured stream may have.
            let is_taken = || self.client.entries.iter().any(|entry| entry.name == *tablet);
            let is_valid_name = (1..=CDC_NAME_BYTES_MAX).contains(&tablet.len())
                && !tablet.contains(char::is_control);
            match self.configured.get(tablet) {
                Some(stream) => Ok(stream.clone()),
                None if is_valid_name && !is_taken() => Ok(tablet.clone()),
                None => Err(self.client.errors().unreadable_tablet(
                    at,
                    tablet,
                    "its name is not valid for a new stream",
                )),
            }
        };
        Ok(NewTablets {
            names: tablets.iter().map(stream).collect::<Result<_, _>>()?,
            root: self.root.clone(),
        })
    }

    /// Returns the notice of new tablets that must be logged before these records, which follow
    /// `after`.
    pub(super) async fn discover(
        &mut self,
        after: OpId,
        records: &[pb::CdcRecord],
        decoder: &CdcDecoder,
    ) -> Result<Option<Notice>, SourceError> {
        let mut new = self.newly_listed().await;
        for record in records {
            let at = record.at.map_or(after, OpId::from);
            match &record.record {
                Some(Record::Split(split)) => {
                    for child in &split.children {
                        if self.known.insert(child.clone()) {
                            new.push(child.clone());
                        }
                    }
                }
                Some(Record::Commit(commit)) => {
                    // A discarded transaction waits for no tablet, so its tablets need no streams.
                    let is_relevant = || {
                        commit
                            .transaction
                            .clone()
                            .is_some_and(|id| !decoder.discards(&id.into(), commit))
                    };
                    for pb::InvolvedTablet { tablet, .. } in &commit.involved {
                        if !self.known.contains(tablet) && is_relevant() {
                            self.check_exists(at, tablet).await?;
                            self.known.insert(tablet.clone());
                            new.push(tablet.clone());
                        }
                    }
                }
                _ => {}
            }
        }

        if new.is_empty() {
            return Ok(None);
        }

        // The new streams inherit the reader's name. Each learns its own history from the service.
        let identity = Identity { history: String::new(), ..self.client.identity.lock().clone() };
        Ok(Some(Notice::Children(identity.to_string(), self.streams(after, &new)?)))
    }

    /// Returns the new tablets in the store's list. It is the only way to discover a tablet that
    /// shares no transaction with others.
    async fn newly_listed(&mut self) -> Vec<String> {
        if Instant::now() < self.next_list_at {
            return Vec::new();
        }
        self.next_list_at = Instant::now() + Duration::from_millis(CDC_LIST_EVERY_MS);

        // A failure does not affect the stream. The list is requested again after the interval.
        let Ok(listed) = self.client.list().await else { return Vec::new() };

        let mut new = Vec::new();
        for tablet in listed.all_tablets {
            if self.known.insert(tablet.clone()) {
                new.push(tablet);
            }
        }
        new
    }

    /// Checks that a tablet exists. A Commit record may name a child before its parent's Split
    /// record is read. But a stream holds back safe time as soon as it is adopted, so a mistaken
    /// name must not create one.
    async fn check_exists(&self, at: OpId, tablet: &String) -> Result<(), SourceError> {
        let errors = self.client.errors();
        let found = self.client.find(tablet).await;
        let Some(listed) = found.map_err(|status| errors.status(&status, "ListTablets"))? else {
            return Err(errors.unreadable_tablet(at, tablet, "no server lists it"));
        };
        if listed.all_tablets.is_empty() && !self.is_from_beginning {
            let cause = "the copy may lack its rows because `all_tablets` is empty";
            return Err(errors.unreadable_tablet(at, tablet, cause));
        }
        Ok(())
    }
}
