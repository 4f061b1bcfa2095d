//! Interprets `synchronous_standby_names`, which also applies to logical replication clients.
//!
//! If the setting matches untorn, commits on the source may wait for the stream. `check` warns of
//! that, and `stream::visibility` must avoid waiting for such a commit in turn.

/// Clients that are not expected to confirm a commit.
const NOT_STANDBYS: [&str; 3] = ["untorn", "pg_basebackup", "pg_receivewal"];

pub(crate) struct SynchronousStandbys<'a> {
    /// How many standbys must confirm each commit.
    required: usize,
    /// The comma-separated application names, where `*` matches any.
    names: &'a str,
}

impl<'a> SynchronousStandbys<'a> {
    /// Parses a setting that the server has accepted: `[[FIRST | ANY] n (] name, … [)]`.
    pub(crate) fn parse(setting: &'a str) -> Self {
        let counted = setting.split_once('(').and_then(|(method, list)| {
            let required = method.split_whitespace().last()?.parse().ok()?;
            Some(Self { required, names: list.trim_end().strip_suffix(')')? })
        });

        // A plain list means the same as `FIRST 1 (list)`.
        counted.unwrap_or(Self { required: 1, names: setting })
    }

    pub(crate) fn includes_untorn(&self) -> bool {
        self.includes("untorn")
    }

    /// Whether the clients with these application names are too few to confirm a commit without
    /// untorn.
    pub(crate) fn needs_untorn(&self, clients: &[&str]) -> bool {
        let others =
            clients.iter().filter(|name| !NOT_STANDBYS.contains(name) && self.includes(name));
        self.includes_untorn() && others.count() < self.required
    }

    fn includes(&self, client: &str) -> bool {
        let mut names = self.names.split(',').map(|name| name.trim().trim_matches('"'));
        names.any(|name| name == "*" || name.eq_ignore_ascii_case(client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_makes_untorn_a_synchronous_standby() {
        for setting in ["*", "ANY 1 (a, *)", "FIRST 1 (\"untorn\")", "any 1(\"*\") ", "a,\t*"] {
            assert!(SynchronousStandbys::parse(setting).includes_untorn(), "{setting}");
        }
        for setting in ["", "2 (untorn_standby, b)", "\"not untorn\""] {
            assert!(!SynchronousStandbys::parse(setting).includes_untorn(), "{setting}");
        }
    }

    #[test]
    fn untorn_is_needed_while_too_few_standbys_are_connected() {
        let clients = ["untorn", "15/main", "pg_basebackup"];
        for setting in ["untorn", "a, untorn", "2 (*)", "ANY 2 (untorn, \"15/main\")"] {
            assert!(SynchronousStandbys::parse(setting).needs_untorn(&clients), "{setting}");
        }
        for setting in ["", "absent", "*", "FIRST 1 (untorn, \"15/Main\")"] {
            assert!(!SynchronousStandbys::parse(setting).needs_untorn(&clients), "{setting}");
        }
    }
}
