//! Collection: which versions nobody can see any more.

use super::visibility::{Stamp, Truncations, VersionFate};
use crate::coordinator::ReadPoint;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, TableId};

/// Which versions of one key may be dropped, by index, given that every reader's position and time lie at or above
/// `horizon`'s and that nothing will be committed at or below its time any more. `chain` holds the key's versions,
/// newest time first; the newest `keep_versions` of them stay in any case, unless the key is gone.
///
/// What lies below the newest version that every reader sees is seen by none. If that version is a delete, or removed
/// by a truncation that every reader sees, the key is gone: the version says no more than its absence does, and goes
/// with everything below it. (So a truncation is forgotten once the sweep has been past all that it removed.) What a copy
/// replaced goes in any case: it is no older version of the row, it has never been.
#[must_use]
pub fn collectable(
    table: TableId,
    chain: &[Stamp],
    horizon: ReadPoint,
    keep_versions: usize,
    truncations: &Truncations,
) -> Vec<usize> {
    let replaced = |index: &usize| truncations.is_replaced(table, &chain[*index], horizon);
    let (mut dropped, kept): (Vec<usize>, Vec<usize>) = (0..chain.len()).partition(replaced);
    let stamps = || kept.iter().map(|&index| &chain[index]);
    let fate = |stamp: &Stamp| truncations.fate(table, stamp, horizon);
    let everyone_sees = |s: &Stamp| s.time <= horizon.time && s.position <= horizon.position;
    // What is not shown yet settles nothing, and may be shown.
    let settled: Option<HybridTime> =
        stamps().find(|s| everyone_sees(s) && fate(s) != VersionFate::Superseded).map(|s| s.time);
    let place = |from: &dyn Fn(&Stamp) -> bool| stamps().position(from).unwrap_or(kept.len());
    let first = settled.map_or(kept.len(), |settled| {
        // Every version of the transaction at that time, seen by everyone and dead: then the key is gone for everyone.
        let mut of_settled = stamps().filter(|s| s.time == settled);
        let gone = of_settled.all(|s| everyone_sees(s) && (s.deleted || fate(s) != VersionFate::Counts));
        if gone { place(&|s| s.time <= settled) } else { place(&|s| s.time < settled).max(keep_versions) }
    });
    let first = if planted(Bug::CollectsTooMuch) { first.min(1) } else { first };
    dropped.extend(kept.iter().skip(first));
    dropped.sort_unstable();
    dropped
}

#[cfg(test)]
mod tests {
    use super::super::{Chain, KeyEvent, Offer, SwitchAt, Truncation, history};
    use super::*;
    use crate::record::{LogPosition, Seen, SourceTabletId};
    use proptest::prelude::*;
    use std::sync::Arc;

    const TABLE: TableId = TableId(1);

    #[derive(Clone, Debug)]
    struct World {
        chain: Vec<Stamp>,
        truncations: Vec<(SourceTabletId, Truncation)>,
        /// Copies that are shown, one a stream at most.
        switches: Vec<(SourceTabletId, SwitchAt)>,
    }

    impl World {
        fn known(&self) -> Truncations {
            let mut known = Truncations::default();
            for (stream, truncation) in &self.truncations {
                known.insert(TABLE, *stream, *truncation);
            }
            for (stream, switch) in &self.switches {
                known.switch(TABLE, *stream, *switch);
            }
            known
        }

        /// The rules said once more, in the slowest way: what a read point shows, as an index of the chain.
        fn shown(&self, at: ReadPoint) -> Option<usize> {
            let seen = |time, position| time <= at.time && position <= at.position;
            let hit = |s: &Stamp| {
                self.truncations
                    .iter()
                    .any(|(stream, t)| *stream == s.stream && t.time > s.time && seen(t.time, t.position))
            };
            // A copied row is seen where its copy is shown, and then nothing of its stream's that is older.
            let counts = |s: &Stamp| {
                let shown = self.switches.iter().find(|(stream, of)| *stream == s.stream && seen(of.time, of.position));
                match shown.and_then(|(_, switch)| switch.base) {
                    Some(base) if s.position > LogPosition(0) => s.time > base,
                    Some(base) => s.time == base,
                    None => s.position > LogPosition(0),
                }
            };
            let counting: Vec<usize> = (0..self.chain.len())
                .filter(|&i| seen(self.chain[i].time, self.chain[i].position) && counts(&self.chain[i]))
                .collect();
            let newest = counting.iter().map(|&i| self.chain[i].time).max()?;
            counting
                .into_iter()
                .filter(|&i| self.chain[i].time == newest && !self.chain[i].deleted && !hit(&self.chain[i]))
                .min_by_key(|&i| self.chain[i].stream)
        }

        fn picked(&self, at: ReadPoint) -> Option<usize> {
            let known = self.known();
            let mut chain = Chain::new(TABLE, at, &known);
            let mut best = None;
            for (index, stamp) in self.chain.iter().enumerate() {
                match chain.offer(stamp) {
                    Offer::Best => best = Some(index),
                    Offer::Passed => {}
                    Offer::Settled => break,
                }
            }
            best.filter(|_| chain.shows_row())
        }
    }

    fn point(position: u64, time: u64) -> ReadPoint {
        ReadPoint { position: LogPosition(position), time: HybridTime::from_u64(time) }
    }

    prop_compose! {
        // Rows of copies stand at times 1 and 2, at position 0; commits lie above.
        fn worlds()(
            stamps in prop::collection::vec((1..12_u64, 1..9_u64, 0..3_u32, prop::bool::ANY), 0..12),
            truncations in prop::collection::vec((3..12_u64, 1..9_u64, 0..3_u32), 0..4),
            switches in prop::collection::btree_map(0..3_u32, (3..12_u64, 1..9_u64, 1..3_u64), 0..3),
        ) -> World {
            let at = |time: u64, position: u64| LogPosition(if time <= 2 { 0 } else { position });
            let mut chain: Vec<Stamp> = stamps.into_iter().map(|(time, position, stream, deleted)| Stamp {
                time: HybridTime::from_u64(time),
                position: at(time, position),
                stream: SourceTabletId(stream),
                deleted: deleted && time > 2,
                number: 0,
            }).collect();
            chain.sort_by_key(|s| (std::cmp::Reverse(s.time), s.stream));
            chain.dedup_by_key(|s| (s.time, s.stream));
            let truncations = truncations.into_iter().map(|(time, position, stream)| {
                let (time, position) = (HybridTime::from_u64(time), LogPosition(position));
                (SourceTabletId(stream), Truncation { time, position, number: 0 })
            }).collect();
            let switches = switches.into_iter().map(|(stream, (time, position, base))| {
                let (time, base) = (HybridTime::from_u64(time), Some(HybridTime::from_u64(base)));
                (SourceTabletId(stream), SwitchAt { position: LogPosition(position), time, base })
            }).collect();
            World { chain, truncations, switches }
        }
    }

    #[test]
    fn a_removed_row_does_not_hide_another_streams_row_of_the_same_time() {
        let [first, second] = [0, 1].map(|stream| Stamp {
            time: HybridTime::from_u64(2),
            position: LogPosition(1),
            stream: SourceTabletId(stream),
            deleted: false,
            number: 0,
        });
        let mut truncations = Truncations::default();
        let truncation = Truncation { time: HybridTime::from_u64(3), position: LogPosition(1), number: 0 };
        truncations.insert(TABLE, first.stream, truncation);
        let events = history(TABLE, &[first, second], point(1, 3), &truncations);
        assert_eq!(events.first(), Some(&KeyEvent::Version(1)));
    }

    proptest! {
        #[test]
        fn a_chain_shows_what_the_rules_say(world in worlds(), position in 0..10_u64, time in 0..13_u64) {
            let at = point(position, time);
            prop_assert_eq!(world.picked(at), world.shown(at));
        }

        #[test]
        fn the_head_of_a_history_is_what_is_shown(world in worlds(), position in 0..10_u64, time in 0..13_u64) {
            let at = point(position, time);
            let events = history(TABLE, &world.chain, at, &world.known());
            let head = match events.first() {
                Some(KeyEvent::Version(index)) if !world.chain[*index].deleted => Some(*index),
                _ => None,
            };
            // With two streams in one transaction, one of which truncated its row, any live one may stand for it.
            if let Some(shown) = world.shown(at) {
                let head = head.expect("a shown row heads its history");
                prop_assert_eq!(world.chain[head].time, world.chain[shown].time);
            }
        }

        #[test]
        fn collection_changes_no_read_at_or_above_the_horizon(
            world in worlds(), horizon in (0..10_u64, 2..13_u64), above in (0..6_u64, 0..6_u64), keep in 0..4_usize,
        ) {
            // Nothing is committed at or below the horizon's time any more: all of that has been decided below it.
            let horizon_point = point(horizon.0, horizon.1);
            let mut world = world;
            for stamp in &mut world.chain {
                if stamp.time <= horizon_point.time { stamp.position = stamp.position.min(horizon_point.position); }
            }
            let dropped = collectable(TABLE, &world.chain, horizon_point, keep, &world.known());
            if world.truncations.is_empty() && world.shown(horizon_point).is_some() {
                let is_replaced = |index: usize| world.known().is_replaced(TABLE, &world.chain[index], horizon_point);
                prop_assert!(dropped.iter().all(|&index| index >= keep || is_replaced(index)));
            }
            let at = point(horizon.0 + above.0, horizon.1 + above.1);
            let before = world.shown(at).map(|index| world.chain[index]);
            let mut index = 0;
            let mut after = world.clone();
            after.chain.retain(|_| { index += 1; !dropped.contains(&(index - 1)) });
            prop_assert_eq!(before, after.shown(at).map(|index| after.chain[index]));
        }
    }

    #[test]
    fn what_a_copy_replaced_is_collected_once_every_reader_sees_the_copy() {
        let stamp = |time, position| Stamp {
            time: HybridTime::from_u64(time),
            position: LogPosition(position),
            stream: SourceTabletId(1),
            deleted: false,
            number: 0,
        };
        // Above the base, at it, an attempt that was cut off, and what was shown before.
        let chain = [stamp(30, 30), stamp(20, 0), stamp(15, 0), stamp(10, 10)];
        let mut truncations = Truncations::default();
        let switch = |position, time, base: Option<u64>| SwitchAt {
            position: LogPosition(position),
            time: HybridTime::from_u64(time),
            base: base.map(HybridTime::from_u64),
        };
        truncations.switch(TABLE, SourceTabletId(1), switch(40, 40, Some(20)));
        let collected = |chain: &[Stamp], at, truncations: &Truncations| {
            let mut dropped = collectable(TABLE, chain, at, 9, truncations);
            dropped.sort_unstable();
            dropped
        };
        assert_eq!(collected(&chain, point(39, 39), &truncations), [0_usize; 0], "it may still be shown");
        assert_eq!(collected(&chain, point(40, 40), &truncations), [2, 3]);
        truncations.switch(TABLE, SourceTabletId(1), switch(50, 50, None));
        // What comes after it was hidden is seen once a copy is shown.
        let chain = [&[stamp(60, 60), stamp(55, 0)], &chain[..]].concat();
        assert_eq!(collected(&chain, point(70, 70), &truncations), [2, 3, 4, 5]);
        truncations.switch(TABLE, SourceTabletId(1), switch(65, 65, Some(55)));
        assert_eq!(history(TABLE, &chain, point(70, 70), &truncations), [KeyEvent::Version(0), KeyEvent::Version(1)]);
    }

    /// The copy's snapshot sees transactions 5 and 6, which were decided above its base, and not 7.
    #[test]
    fn what_a_copy_has_already_does_not_count_above_it() {
        let stamp = |time, position, number, deleted| Stamp {
            time: HybridTime::from_u64(time),
            position: LogPosition(position),
            stream: SourceTabletId(1),
            deleted,
            number,
        };
        let mut truncations = Truncations::default();
        let seen = Seen { ended_below: 7, begun_below: 8, running: vec![7] };
        truncations.sees(TABLE, SourceTabletId(1), HybridTime::from_u64(20), Arc::new(seen));
        let base = Some(HybridTime::from_u64(20));
        let shown = SwitchAt { position: LogPosition(40), time: HybridTime::from_u64(40), base };
        truncations.switch(TABLE, SourceTabletId(1), shown);
        let emptied =
            |time, number| Truncation { time: HybridTime::from_u64(time), position: LogPosition(time), number };
        truncations.insert(TABLE, SourceTabletId(1), emptied(25, 6));
        let world = |chain: &[Stamp]| {
            let events = history(TABLE, chain, point(90, 90), &truncations);
            (events, collectable(TABLE, chain, point(90, 90), 9, &truncations))
        };
        let copied = stamp(20, 0, 0, false);
        let deleted = [stamp(30, 30, 5, true), copied];
        assert_eq!(world(&deleted), (vec![KeyEvent::Version(1)], vec![0]));
        let goes_on = [stamp(50, 50, 5, false), stamp(31, 31, 7, false), stamp(30, 30, 6, true), copied];
        let events = vec![KeyEvent::Version(0), KeyEvent::Version(1), KeyEvent::Version(3)];
        assert_eq!(
            world(&goes_on),
            (events, vec![2]),
            "a number says nothing about what came after the copy was shown"
        );
        truncations.insert(TABLE, SourceTabletId(1), emptied(32, 7));
        assert_eq!(truncations.fate(TABLE, &copied, point(90, 90)), VersionFate::Removed(emptied(32, 7)));
    }

    #[test]
    fn a_removed_row_does_not_uncover_another_streams_older_one() {
        let stamp = |time, stream| Stamp {
            time: HybridTime::from_u64(time),
            position: LogPosition(time),
            stream: SourceTabletId(stream),
            deleted: false,
            number: 0,
        };
        let truncation = Truncation { time: HybridTime::from_u64(30), position: LogPosition(30), number: 0 };
        let truncations = vec![(SourceTabletId(2), truncation)];
        let world = World { chain: vec![stamp(20, 2), stamp(10, 1)], truncations, switches: Vec::new() };
        assert_eq!(world.picked(point(29, 29)), Some(0));
        assert_eq!(world.picked(point(30, 30)), None);
        let events = history(TABLE, &world.chain, point(30, 30), &world.known());
        assert_eq!(events, [KeyEvent::Removed(truncation), KeyEvent::Version(0), KeyEvent::Version(1)]);
    }
}
