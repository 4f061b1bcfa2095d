//! Opening a replayed log: checking that the configuration matches it, and adding the first items
//! of the new epoch.

use super::Coordinator;
use crate::coordinator::log::{CommitOrder, Item, MappedTablet, TabletMap};
use crate::coordinator::state::ReadPoint;
use crate::record::{Epoch, HybridTime, LogPosition, ReplicaTabletId};

impl Coordinator {
    /// Starts deciding, after the log has been replayed and acquired under this epoch. `tablets`
    /// gives each tablet's name and, if the map is partitioned by key range, its first key.
    ///
    /// # Errors
    /// The log was created with a different commit order or set of replica tablets. The message
    /// says which, and how to fix it.
    pub fn handle_opened(
        &mut self,
        now: HybridTime,
        epoch: Epoch,
        owner: &str,
        tablets: &[(String, Option<Vec<u8>>)],
    ) -> Result<(), String> {
        if let Some(mismatch) = self.config_mismatches(tablets).into_iter().next() {
            return Err(mismatch);
        }
        if self.state().position == LogPosition(0) || self.is_commit_order_changed() {
            self.log.add(now, Item::Created { release: self.settings.commit_order });
        }
        let clock_skew_micros = self.settings.clock_skew_micros;
        self.log.open(epoch);
        self.log.add(now, Item::Opened { epoch, owner: owner.to_owned(), clock_skew_micros });
        if self.map().tablets.is_empty() && !tablets.is_empty() {
            let mapped = tablets.iter().enumerate().map(|(index, (name, from_key))| MappedTablet {
                id: ReplicaTabletId(index as u32),
                name: name.clone(),
                from_key: from_key.clone(),
            });
            self.log.add(now, Item::Map(TabletMap { version: 1, tablets: mapped.collect() }));
        }
        if self.state().safe.is_none()
            && let Some(item) = self.source_column_change()
        {
            self.log.add(now, item);
        }
        self.log.wake_all();
        if self.decides_in_time_order() {
            self.read_points.keep_recent();
        }
        if let Some((position, time)) = self.state().safe {
            self.read_points.establish(ReadPoint { position, time });
        }
        self.settle(now);
        Ok(())
    }

    /// Whether the log's commit order differs from the configured one.
    fn is_commit_order_changed(&self) -> bool {
        self.state().commit_order != self.settings.commit_order && !self.settings.is_without_source
    }

    /// Describes each mismatch between the configuration and the replayed log, and how to fix it: a
    /// different commit order, or a different set of replica tablets.
    #[must_use]
    pub fn config_mismatches(&self, tablets: &[(String, Option<Vec<u8>>)]) -> Vec<String> {
        let mut mismatches = Vec::new();
        if self.is_commit_order_changed() && !self.state().streams.is_empty() {
            mismatches.push(format!(
                "this transaction log was created for {}, but the configuration has {}: restore \
                 the previous source.kind and replica.release, or start with an empty data_dir \
                 and transaction log (this deletes all local tables)",
                as_configured(self.state().commit_order),
                as_configured(self.settings.commit_order)
            ));
        }
        let known: Vec<_> =
            self.state().map.tablets.iter().map(|t| (t.name.clone(), t.from_key.clone())).collect();
        if !known.is_empty() && known != tablets {
            let names = |all: &[(String, Option<Vec<u8>>)]| {
                all.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
            };
            mismatches.push(format!(
                "the transaction log has {} replica tablets ({}), but the configuration has {} \
                 ({}): rows would be routed elsewhere; restore the previous replica.tablet_count \
                 or [[replica.tablets]]",
                known.len(),
                names(&known),
                tablets.len(),
                names(tablets)
            ));
        }
        mismatches
    }
}

fn as_configured(order: CommitOrder) -> &'static str {
    match order {
        CommitOrder::CommonClock => "a CDC source",
        CommitOrder::Ordered => "release = \"ordered\"",
        CommitOrder::Atomic => "release = \"atomic\"",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::{CommitOrder, Settings};

    #[test]
    fn a_log_that_never_had_a_source_accepts_any() {
        let now = HybridTime::from_micros(1);
        let with = |commit_order, is_without_source| Settings {
            commit_order,
            is_without_source,
            ..Settings::default()
        };
        let mut log = Vec::new();
        let mut open = |settings: Settings, stream: Option<&str>| {
            let mut machine = Coordinator::restore(settings, None).unwrap();
            log.iter().for_each(|entry| machine.handle_replayed(entry).unwrap());
            machine.handle_opened(now, Epoch(log.len() as u64 + 1), "leader", &[])?;
            if let Some(name) = stream {
                machine.handle_stream_joined(now, name);
            }
            log.extend(std::iter::from_fn(|| machine.poll_entry()));
            Ok::<_, String>(machine.state().commit_order)
        };
        assert_eq!(open(with(CommitOrder::CommonClock, true), None), Ok(CommitOrder::CommonClock));
        assert_eq!(open(with(CommitOrder::Ordered, false), Some("a")), Ok(CommitOrder::Ordered));
        assert_eq!(
            open(with(CommitOrder::CommonClock, true), None),
            Ok(CommitOrder::Ordered),
            "opening without a source keeps the commit order"
        );
        assert!(
            open(with(CommitOrder::CommonClock, false), None)
                .unwrap_err()
                .contains("release = \"ordered\"")
        );
    }
}
