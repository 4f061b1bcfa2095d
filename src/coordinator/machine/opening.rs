//! Taking a log that was replayed: whether the configuration fits it, and the first items of the new epoch.

use super::Coordinator;
use crate::coordinator::log::{CommitOrder, Item, MappedTablet, TabletMap};
use crate::coordinator::state::ReadPoint;
use crate::record::{Epoch, HybridTime, LogPosition, ReplicaTabletId};

impl Coordinator {
    /// The log is replayed and taken under this epoch: from here on the machine decides. Tablets are named with the first
    /// key of each, where the map is cut by key ranges.
    ///
    /// # Errors
    /// The log was made with another commit order, or another set of replica tablets: the text says which and how to mend it.
    pub fn handle_opened(
        &mut self,
        now: HybridTime,
        epoch: Epoch,
        owner: &str,
        tablets: &[(String, Option<Vec<u8>>)],
    ) -> Result<(), String> {
        if let Some(misfit) = self.misfits(tablets).into_iter().next() {
            return Err(misfit);
        }
        if self.state().position == LogPosition(0) || self.is_decided_otherwise() {
            self.log.add(now, Item::Created { release: self.settings.commit_order });
        }
        let clock_skew_micros = self.settings.clock_skew_micros;
        self.log.open(epoch);
        self.log.add(now, Item::Opened { epoch, owner: owner.to_owned(), clock_skew_micros });
        if self.map().tablets.is_empty() && !tablets.is_empty() {
            let mapped = tablets.iter().enumerate().map(|(number, (name, from_key))| MappedTablet {
                id: ReplicaTabletId(number as u32),
                name: name.clone(),
                from_key: from_key.clone(),
            });
            self.log.add(now, Item::Map(TabletMap { version: 1, tablets: mapped.collect() }));
        }
        self.log.wake_all();
        if let Some((position, time)) = self.state().safe {
            self.read_points.establish(ReadPoint { position, time });
        }
        self.settle(now);
        Ok(())
    }

    /// Whether the log decides in another way than the configuration asks for.
    fn is_decided_otherwise(&self) -> bool {
        self.state().commit_order != self.settings.commit_order && !self.settings.is_without_source
    }

    /// What of the configuration does not fit the log that was replayed, each with how to set it right: another way to decide,
    /// another set of replica tablets.
    #[must_use]
    pub fn misfits(&self, tablets: &[(String, Option<Vec<u8>>)]) -> Vec<String> {
        let mut misfits = Vec::new();
        if self.is_decided_otherwise() && !self.state().streams.is_empty() {
            misfits.push(format!(
                "this log was made for {}, and the configuration has {}: set source.kind and replica.release as they were, or begin with an empty data_dir and log (tables of one's own are lost by that)",
                as_configured(self.state().commit_order),
                as_configured(self.settings.commit_order)
            ));
        }
        let known: Vec<_> = self.state().map.tablets.iter().map(|t| (t.name.clone(), t.from_key.clone())).collect();
        if !known.is_empty() && known != tablets {
            let names =
                |all: &[(String, Option<Vec<u8>>)]| all.iter().map(|t| t.0.clone()).collect::<Vec<_>>().join(", ");
            misfits.push(format!(
                "the log's map has {} replica tablets ({}), the configuration has {} ({}): rows would be routed elsewhere; set replica.tablet_count or [[replica.tablets]] as they were",
                known.len(),
                names(&known),
                tablets.len(),
                names(tablets)
            ));
        }
        misfits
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
    fn a_log_that_never_had_a_source_takes_any() {
        let now = HybridTime::from_micros(1);
        let with =
            |commit_order, is_without_source| Settings { commit_order, is_without_source, ..Settings::default() };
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
        assert_eq!(open(with(CommitOrder::CommonClock, true), None), Ok(CommitOrder::Ordered), "it is only looked at");
        assert!(open(with(CommitOrder::CommonClock, false), None).unwrap_err().contains("release = \"ordered\""));
    }
}
