//! Gids that look like branches of one transaction and are taken for several: some coordinators end each branch's gid with the
//! number of its server, or with one that is drawn by lot. Where no gid ever appears on two servers, and two look like that, people
//! hear of it.

use super::gid::GidPattern;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Gids that are kept in mind of each server.
const KEPT: usize = 64;

/// What the servers of one source have prepared lately. All of them share it.
#[derive(Clone, Default, Debug)]
pub struct GidWatch(Arc<Mutex<RecentGids>>);

#[derive(Default, Debug)]
struct RecentGids {
    by_server: BTreeMap<String, VecDeque<String>>,
    /// One gid appeared on two servers: whole gids are right.
    is_joined: bool,
    /// Two gids that may name one transaction, each with its server.
    alike: Option<[(String, String); 2]>,
}

impl RecentGids {
    /// Whether the number that the two similar gids differ in also changes on one server: then it does not name the server.
    fn differ_in_a_counter(&self) -> bool {
        let Some(alike @ [(_, first), (_, second)]) = &self.alike else { return false };
        let Some(place) = differing_number(first, second) else { return false };
        alike.iter().any(|(server, gid)| {
            self.by_server.get(server).into_iter().flatten().any(|own| differing_number(own, gid) == Some(place))
        })
    }
}

impl GidWatch {
    /// A server has prepared a branch.
    pub fn saw(&self, pattern: &GidPattern, server: &str, gid: &str) {
        let mut seen = self.0.lock();
        // What the pattern fits is joined by it, and says nothing of others.
        if seen.is_joined || pattern.transaction(gid) != gid {
            return;
        }
        let others = seen.by_server.iter().filter(|(other, _)| *other != server);
        let mut others = others.flat_map(|(other, gids)| gids.iter().map(move |gid| (other, gid)));
        if others.clone().any(|(_, other)| other == gid) {
            *seen = RecentGids { is_joined: true, ..RecentGids::default() };
            return;
        }
        if seen.alike.is_none() {
            let found =
                others.find(|(_, other)| differing_number(other, gid).is_some() || is_drawn(other) && is_drawn(gid));
            let found =
                found.map(|(other, alike)| [(other.clone(), alike.clone()), (server.to_owned(), gid.to_owned())]);
            seen.alike = found;
        }
        let gids = seen.by_server.entry(server.to_owned()).or_default();
        if gids.len() == KEPT {
            gids.pop_front();
        }
        gids.push_back(gid.to_owned());
        if seen.differ_in_a_counter() {
            seen.alike = None;
        }
    }

    /// What people should hear, if anything.
    #[must_use]
    pub fn remark(&self) -> Option<String> {
        let seen = self.0.lock();
        let [(one, first), (other, second)] = seen.alike.as_ref()?;
        if is_drawn(first) {
            return Some(format!(
                "the gids {first:?} of {one} and {second:?} of {other} are SQLAlchemy's, which generates one for each connection. \
                 untorn cannot join them, so a transaction over several servers is shown in parts; give its connections one \
                 gid: connection.begin_twophase(xid)"
            ));
        }
        Some(format!(
            "the gids {first:?} of {one} and {second:?} of {other} differ in one number only, and no gid appears on two servers. If \
             they name one transaction, it is shown in parts; set source.gid_pattern to the part that they share"
        ))
    }
}

/// Whether SQLAlchemy drew it (`create_xid` in its engine/default.py).
fn is_drawn(gid: &str) -> bool {
    gid.strip_prefix("_sa_").is_some_and(|number| number.len() == 32 && number.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// Which run of digits two texts differ in, if they are the same otherwise.
fn differing_number(one: &str, other: &str) -> Option<usize> {
    let parts = |text: &str| {
        let mut parts: Vec<String> = vec![String::new()];
        let mut in_number = false;
        for character in text.chars() {
            if character.is_ascii_digit() != in_number {
                in_number = !in_number;
                parts.push(String::new());
            }
            parts.last_mut().into_iter().for_each(|part| part.push(character));
        }
        parts
    };
    let (one, other) = (parts(one), parts(other));
    let differ: Vec<usize> = (0..one.len()).filter(|&place| one.get(place) != other.get(place)).collect();
    // Every other part is a number.
    match differ[..] {
        [place] if one.len() == other.len() && place % 2 == 1 => Some(place),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gids_that_differ_in_one_number_are_alike() {
        assert!(
            differing_number("move-17@shard0", "move-17@shard1").is_some() && differing_number("a1b", "a22b").is_some()
        );
        assert!(differing_number("move-17@shard0", "move-18@shard1").is_none() && differing_number("a", "b").is_none());
        assert!(differing_number("a1", "a1").is_none() && differing_number("a", "a1").is_none());
    }

    #[test]
    fn people_hear_of_branches_that_nothing_joins() {
        let (watch, pattern) = (GidWatch::default(), GidPattern::default());
        watch.saw(&pattern, "a", "move-17-0");
        assert_eq!(watch.remark(), None);
        watch.saw(&pattern, "b", "move-17-1");
        let remark = watch.remark().unwrap();
        assert!(
            remark.contains("\"move-17-0\" of a and \"move-17-1\" of b") && remark.contains("source.gid_pattern"),
            "{remark}"
        );
        // One that appears on both says that whole gids are right.
        watch.saw(&pattern, "a", "order-3");
        watch.saw(&pattern, "b", "order-3");
        assert_eq!(watch.remark(), None);
        let (watch, pattern) = (GidWatch::default(), GidPattern::default());
        watch.saw(&pattern, "a", "_sa_00f3a8d1c2b3a4958677869504132231");
        watch.saw(&pattern, "b", "_sa_91b0c8d1c2b3a4958677869504132231");
        assert!(watch.remark().unwrap().contains("begin_twophase(xid)"));
        let (watch, pattern) = (GidWatch::default(), GidPattern::parse(r"^(?<txn>.+)-\d+$").unwrap());
        watch.saw(&pattern, "a", "move-17-0");
        watch.saw(&pattern, "b", "move-17-1");
        assert_eq!(watch.remark(), None);
    }
}
