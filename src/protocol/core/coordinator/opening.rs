//! Opening a replayed log: checking that the configuration matches it, and adding the first items
//! of the new epoch.

use super::Coordinator;
use super::log::{CLOCKS_UNRELATED, CommitOrder, GuessItem, Item, MappedTablet, TabletMap};
use super::transactions::state::ReadPoint;
use crate::record::{Epoch, HybridTime, LogPosition, ReplicaTabletId};

/// A difference between the configuration and the transaction log that prevents a start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigMismatch {
    /// The log has streams whose transactions were decided in another order.
    #[error(
        "this transaction log was created for {}, but the configuration has {}: restore the \
         previous source.kind and replica.release, or start with an empty data_dir and \
         transaction log (this deletes all local tables)",
        as_configured(*.logged),
        as_configured(*.configured)
    )]
    CommitOrder { logged: CommitOrder, configured: CommitOrder },
    /// The replica tablets, which are given by their names, differ in name or key range.
    #[error(
        "the transaction log has {} replica tablets ({}), but the configuration has {} ({}): rows \
         would be routed elsewhere; restore the previous replica.tablet_count or \
         [[replica.tablets]]",
        .logged.len(),
        .logged.join(", "),
        .configured.len(),
        .configured.join(", ")
    )]
    Tablets { logged: Vec<String>, configured: Vec<String> },
}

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
    ) -> Result<(), ConfigMismatch> {
        if let Some(mismatch) = self.find_mismatches(tablets).into_iter().next() {
            return Err(mismatch);
        }

        // The commit order can still change while the log has no streams. Otherwise it was refused
        // above.
        if self.state().commits.position == LogPosition(0) || self.is_commit_order_changed() {
            self.log.add(now, Item::Created { release: self.settings.commit_order });
        }

        self.note_ignored_markers(now);
        let clock_skew_micros = CLOCKS_UNRELATED;
        self.log.open(epoch);
        self.log.add(now, Item::Opened { epoch, owner: owner.to_owned(), clock_skew_micros });
        if self.commits().guesses.rules != self.settings.gids {
            self.log.add(now, Item::Guess(GuessItem::Rules(self.settings.gids)));
        }

        // The first leader with tablets fixes the map. Later configurations must match it.
        if self.map().tablets.is_empty() && !tablets.is_empty() {
            let mapped = tablets.iter().enumerate().map(|(index, (name, from_key))| MappedTablet {
                id: ReplicaTabletId(index as u32),
                name: name.clone(),
                from_key: from_key.clone(),
            });
            self.log.add(now, Item::Map(TabletMap { version: 1, tablets: mapped.collect() }));
        }

        // Once rows are visible, a change of `source_column` has to wait for a rebuild.
        if self.state().commits.safe.is_none()
            && let Some(item) = self.source_column_change()
        {
            self.log.add(now, item);
        }

        // The agenda is not logged, so any undecided transaction may be ready.
        self.log.wake_all();
        if self.decides_in_time_order() {
            self.read_points.keep_recent();
        }

        // Offer readers the safe time that the previous leader had established.
        if let Some((position, time)) = self.state().commits.safe {
            self.read_points.establish(ReadPoint { position, time });
        }
        self.settle(now);
        Ok(())
    }

    /// Whether the log's commit order differs from the configured one.
    fn is_commit_order_changed(&self) -> bool {
        self.state().commits.commit_order != self.settings.commit_order
            && !self.settings.is_without_source
    }

    /// Describes each mismatch between the configuration and the replayed log, and how to fix it: a
    /// different commit order, or a different set of replica tablets.
    #[must_use]
    pub fn config_mismatches(&self, tablets: &[(String, Option<Vec<u8>>)]) -> Vec<String> {
        self.find_mismatches(tablets).iter().map(ToString::to_string).collect()
    }

    fn find_mismatches(&self, tablets: &[(String, Option<Vec<u8>>)]) -> Vec<ConfigMismatch> {
        let state = self.state();
        let mut mismatches = Vec::new();
        if self.is_commit_order_changed() && !state.commits.streams.is_empty() {
            mismatches.push(ConfigMismatch::CommitOrder {
                logged: state.commits.commit_order,
                configured: self.settings.commit_order,
            });
        }

        let logged: Vec<_> = state
            .commits
            .map
            .tablets
            .iter()
            .map(|tablet| (tablet.name.clone(), tablet.from_key.clone()))
            .collect();
        if !logged.is_empty() && logged != tablets {
            mismatches.push(ConfigMismatch::Tablets {
                logged: logged.into_iter().map(|(name, _)| name).collect(),
                configured: tablets.iter().map(|(name, _)| name.clone()).collect(),
            });
        }
        mismatches
    }
}

/// Describes a commit order in the terms of the configuration file.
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
    use crate::coordinator::Settings;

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
            for entry in &log {
                machine.handle_replayed(entry).unwrap();
            }
            machine.handle_opened(now, Epoch(log.len() as u64 + 1), "leader", &[])?;
            if let Some(name) = stream {
                machine.handle_stream_joined(now, name);
            }
            log.extend(std::iter::from_fn(|| machine.poll_entry()));
            Ok::<_, ConfigMismatch>(machine.state().commits.commit_order)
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
                .to_string()
                .contains("release = \"ordered\"")
        );
    }
}
