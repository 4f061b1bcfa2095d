//! Keeps a stream from confirming a commit in a synchronous standby's place.
//!
//! `synchronous_standby_names` also applies to logical replication clients, so `*` matches untorn.
//! The server then releases the commits up to any position that untorn confirms, although no
//! standby may have them. Such a stream therefore confirms only positions at which no commit waits
//! any more. A commit waits before its transaction ends, so that is known once all transactions
//! that had begun by then have ended.
//!
//! The server does not announce a change of the setting. So every other stream confirms a position
//! only after a later reading of the setting, which the polls provide.

/// Returns the oldest XID that is still running, and the next one to be assigned. A snapshot's
/// `xmax` would not do, because running transactions can be newer than that.
pub(crate) const RUNNING_XIDS: &str = "
    SELECT oldest::text::int8 AS oldest,
        oldest::text::int8 + pg_catalog.age(pg_catalog.xid(oldest)) AS next
    FROM pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()) AS oldest";

/// Whether a value of `synchronous_standby_names` matches untorn's connections. The server has
/// accepted it, so its form is `[[FIRST | ANY] n (] name, … [)]`.
pub(crate) fn includes_untorn(setting: &str) -> bool {
    let counted = setting.split_once('(').and_then(|(_, list)| list.trim_end().strip_suffix(')'));
    let mut names = counted.unwrap_or(setting).split(',').map(|name| name.trim().trim_matches('"'));
    names.any(|name| name == "*" || name.eq_ignore_ascii_case("untorn"))
}

/// A position, and the result of [`RUNNING_XIDS`] at some time after the server had sent it.
#[derive(Clone, Copy)]
pub(crate) struct XidSample {
    pub(crate) position: u64,
    pub(crate) oldest: i64,
    pub(crate) next: i64,
}

/// Tracks the position up to which no commit waits for a synchronous standby.
#[derive(Default)]
pub(crate) struct ReleasedCommits {
    upto: u64,
    /// It stays until its transactions have ended, because a busy server always has newer ones.
    awaited: Option<XidSample>,
}

impl ReleasedCommits {
    pub(crate) fn upto(&self) -> u64 {
        self.upto
    }

    /// Records a value of `synchronous_standby_names`, which the server had at `flushed`.
    pub(crate) fn observe_setting(&mut self, setting: &str, flushed: u64, confirmable: u64) {
        if setting.is_empty() {
            self.upto = self.upto.max(flushed);
        } else if !includes_untorn(setting) {
            // Commits may wait for another standby, and a later `*` would let the stream release
            // them. So the reading counts only for what can be confirmed at once.
            self.upto = self.upto.max(flushed.min(confirmable));
        }
    }

    pub(crate) fn observe(&mut self, sample: XidSample) {
        for candidate in [self.awaited.take(), Some(sample)].into_iter().flatten() {
            if sample.oldest < candidate.next {
                self.awaited = Some(candidate);
                return;
            }
            self.upto = self.upto.max(candidate.position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_untorn() {
        for setting in ["*", "ANY 1 (a, *)", "FIRST 1 (\"untorn\")", "any 1(\"*\") ", "a,\t*"] {
            assert!(includes_untorn(setting), "{setting}");
        }
        for setting in ["", "2 (untorn_standby, b)", "\"not untorn\""] {
            assert!(!includes_untorn(setting), "{setting}");
        }
    }

    #[test]
    fn a_reading_of_the_setting_releases_only_earlier_positions() {
        let mut released = ReleasedCommits::default();
        for (setting, flushed, confirmable, expected) in
            [("", 10, 5, 10), ("*", 20, 20, 10), ("b", 30, 25, 25), ("b", 40, 45, 40)]
        {
            released.observe_setting(setting, flushed, confirmable);
            assert_eq!(released.upto(), expected, "at {flushed}");
        }
    }

    #[test]
    fn a_position_is_released_once_the_transactions_before_it_have_ended() {
        let mut released = ReleasedCommits::default();
        for (position, oldest, next, expected) in
            [(10, 5, 7, 0), (20, 6, 9, 0), (30, 7, 12, 10), (40, 11, 13, 10), (50, 14, 14, 50)]
        {
            released.observe(XidSample { position, oldest, next });
            assert_eq!(released.upto(), expected, "at {position}");
        }
    }
}
