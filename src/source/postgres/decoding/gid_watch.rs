//! Warns operators who probably need to set `source.gid_pattern`.
//!
//! A *gid* is the name of a prepared transaction. Some coordinators add a server number or a random
//! number to it, and untorn then treats the branches as separate transactions. The warning appears
//! if two servers have gids that look like that, and no gid has appeared on two servers.

use super::gid::GidPattern;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How many gids are remembered per server.
const RECENT_GIDS_MAX: usize = 64;

/// The gids that the servers of one source have prepared recently. Shared by all of them.
#[derive(Clone, Default, Debug)]
pub struct GidWatch(Arc<Mutex<RecentGids>>);

#[derive(Default, Debug)]
struct RecentGids {
    by_server: BTreeMap<String, VecDeque<String>>,
    /// Whether one gid has appeared on two servers, which shows that comparing entire gids is
    /// correct.
    has_shared_gid: bool,
    /// Two gids that may name one transaction, each with its server.
    similar: Option<[(String, String); 2]>,
}

impl RecentGids {
    /// Whether the number in which the two similar gids differ also changes on a single server. If
    /// so, it does not identify the server.
    fn differ_in_a_counter(&self) -> bool {
        let Some(similar) = &self.similar else { return false };
        let [(_, first), (_, second)] = similar;
        let Some(index) = differing_number(first, second) else { return false };
        similar.iter().any(|(server, gid)| {
            let Some(gids) = self.by_server.get(server) else { return false };
            gids.iter().any(|own| differing_number(own, gid) == Some(index))
        })
    }

    /// Finds a gid of another server that satisfies `matches`. Returns that server and the gid.
    fn find_elsewhere(
        &self,
        server: &str,
        matches: impl Fn(&str) -> bool,
    ) -> Option<(String, String)> {
        for (other, gids) in &self.by_server {
            if other != server
                && let Some(gid) = gids.iter().find(|gid| matches(gid))
            {
                return Some((other.clone(), gid.clone()));
            }
        }
        None
    }
}

impl GidWatch {
    /// Records that a server has prepared a branch.
    pub fn observe(&self, pattern: &GidPattern, server: &str, gid: &str) {
        let mut recent = self.0.lock();
        // A gid that matches the pattern is grouped by it, and implies nothing about other gids.
        if recent.has_shared_gid || pattern.transaction(gid) != gid {
            return;
        }

        // One shared gid settles the question, so nothing more needs to be remembered.
        if recent.find_elsewhere(server, |other| other == gid).is_some() {
            *recent = RecentGids { has_shared_gid: true, ..RecentGids::default() };
            return;
        }
        if recent.similar.is_none()
            && let Some(found) = recent.find_elsewhere(server, |other| are_similar(other, gid))
        {
            recent.similar = Some([found, (server.to_owned(), gid.to_owned())]);
        }

        let gids = recent.by_server.entry(server.to_owned()).or_default();
        if gids.len() == RECENT_GIDS_MAX {
            gids.pop_front();
        }
        gids.push_back(gid.to_owned());

        // A later gid can show that the suspected pair were merely numbered transactions.
        if recent.differ_in_a_counter() {
            recent.similar = None;
        }
    }

    /// Returns the warning for operators, if there is one.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let recent = self.0.lock();
        let [(one, first), (other, second)] = recent.similar.as_ref()?;
        if is_sqlalchemy_gid(first) {
            return Some(format!(
                "the gids {first:?} of {one} and {second:?} of {other} come from SQLAlchemy, \
                 which generates one for each connection. untorn cannot group them, so a \
                 transaction that spans servers becomes visible in parts; give its connections \
                 the same gid: connection.begin_twophase(xid)"
            ));
        }
        Some(format!(
            "the gids {first:?} of {one} and {second:?} of {other} differ in one number only, and \
             no gid appears on two servers. If they belong to one transaction, it becomes visible \
             in parts; set source.gid_pattern to the part that they share"
        ))
    }
}

/// Whether two gids look like those of one transaction's branches.
fn are_similar(one: &str, other: &str) -> bool {
    differing_number(one, other).is_some() || (is_sqlalchemy_gid(one) && is_sqlalchemy_gid(other))
}

/// Whether SQLAlchemy generated this gid at random (`create_xid` in its engine/default.py).
fn is_sqlalchemy_gid(gid: &str) -> bool {
    gid.strip_prefix("_sa_")
        .is_some_and(|number| number.len() == 32 && number.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// Returns the index of the one run of digits in which two strings differ, if they are otherwise
/// equal.
fn differing_number(one: &str, other: &str) -> Option<usize> {
    let mut one = runs(one);
    let mut other = runs(other);
    let mut pairs = one.by_ref().zip(&mut other).enumerate();
    let (index, (first, second)) = pairs.find(|(_, (a, b))| a != b)?;

    // The iterators now stand after the first difference, and the rest must be equal.
    let are_numbers = first[0].is_ascii_digit() && second[0].is_ascii_digit();
    (are_numbers && one.eq(other)).then_some(index)
}

/// Splits text into runs of digits and runs of other characters.
fn runs(text: &str) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gids_that_differ_in_one_number_are_similar() {
        assert!(
            differing_number("move-17@shard0", "move-17@shard1").is_some()
                && differing_number("a1b", "a22b").is_some()
        );
        assert!(
            differing_number("move-17@shard0", "move-18@shard1").is_none()
                && differing_number("a", "b").is_none()
        );
        assert!(differing_number("a1", "a1").is_none() && differing_number("a", "a1").is_none());
    }

    #[test]
    fn ungrouped_similar_gids_cause_a_warning() {
        let watch = GidWatch::default();
        let pattern = GidPattern::default();
        watch.observe(&pattern, "a", "move-17-0");
        assert_eq!(watch.warning(), None);
        watch.observe(&pattern, "b", "move-17-1");
        let warning = watch.warning().unwrap();
        assert!(
            warning.contains("\"move-17-0\" of a and \"move-17-1\" of b")
                && warning.contains("source.gid_pattern"),
            "{warning}"
        );
        // A gid that appears on both servers shows that comparing entire gids is correct.
        watch.observe(&pattern, "a", "order-3");
        watch.observe(&pattern, "b", "order-3");
        assert_eq!(watch.warning(), None);
        let watch = GidWatch::default();
        let pattern = GidPattern::default();
        watch.observe(&pattern, "a", "_sa_00f3a8d1c2b3a4958677869504132231");
        watch.observe(&pattern, "b", "_sa_91b0c8d1c2b3a4958677869504132231");
        assert!(watch.warning().unwrap().contains("begin_twophase(xid)"));
        let watch = GidWatch::default();
        let pattern = GidPattern::parse(r"^(?<txn>.+)-\d+$").unwrap();
        watch.observe(&pattern, "a", "move-17-0");
        watch.observe(&pattern, "b", "move-17-1");
        assert_eq!(watch.warning(), None);
    }
}
