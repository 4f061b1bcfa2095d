//! Finds the partitions that have come and gone between two readings of the publication.
//!
//! With `publish_via_partition_root`, a partition's rows are sent under the name of its root, and
//! nothing is sent when they leave with it. The leader copies the root if a report lacks a partition
//! that the one before had. So each partition that gets rows must be in a report, or else the stream
//! requests that copy.

use super::decoded::StreamDecoder;
use crate::postgres::decoding::ddl_watch::{Phase, SentPartition};
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::BTreeSet;
use untorn_api::source::SourceError;
use untorn_core::coordinator::RewriteNote;

impl StreamDecoder {
    /// Examines a message that follows RELATION messages. Before a partition's first change, the
    /// server describes the root and then the partition, although the change names only the root.
    pub(super) fn note_partition(&mut self, message: &Message) {
        match message {
            Message::Type { .. } => return,
            Message::Insert { relation_id, .. }
            | Message::Update { relation_id, .. }
            | Message::Delete { relation_id, .. } => {
                if let [.., root, partition] = self.state.described[..]
                    && root == *relation_id
                    && root != partition
                {
                    self.state.ddl.add_partition(SentPartition { root, partition });
                }
            }
            _ => {}
        }
        self.state.described.clear();
    }

    /// Has the roots copied whose written partitions are missing even from a new report.
    pub(super) async fn announce_lost_partitions(&mut self) -> Result<(), SourceError> {
        let mut unlisted = self.state.ddl.partitions.clone();
        unlisted.retain(|(_, sent)| self.is_unlisted(*sent));
        for (transaction, _) in &unlisted {
            self.wait_until_visible(*transaction).await?;
        }
        if !unlisted.is_empty() {
            self.catalog.refresh().await;
            unlisted.retain(|(_, sent)| self.is_unlisted(*sent));
        }

        let mut lost = BTreeSet::new();
        for (transaction, sent) in unlisted {
            let root = RewriteNote::from(sent.root);
            if transaction.phase == Phase::Committed {
                lost.insert(root);
            } else {
                // The commit may arrive on a later connection, which has not seen the partition.
                self.state.ddl.unreliable.insert(root);
            }
        }
        if !lost.is_empty() {
            self.catalog.lost_partitions(&lost).await?;
        }
        self.state.ddl.partitions.clear();
        Ok(())
    }

    /// Whether the last report lacks this partition, as it does before the first one is made.
    fn is_unlisted(&self, SentPartition { root, partition }: SentPartition) -> bool {
        let Some(table) = self.reports.last_table(root) else { return true };
        let Some(tokens) = &table.relation.scope.traces.partitions else { return false };
        // A token begins with the partition's OID.
        let prefix = format!("{partition}-");
        let next = tokens.range(prefix.clone()..).next();
        table.replicated.is_some() && next.is_none_or(|(token, _)| !token.starts_with(&prefix))
    }
}
