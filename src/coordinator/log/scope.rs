//! What a stream's publication sends of a table, and what shows that something of it went by unsent.
//!
//! A source sends what changes from now on. So rows that stand here lack something, and the table is copied again, when more of
//! it is published than before, when it was not published for a while, and when its rows were written anew in their place (as
//! by `ALTER TABLE … TYPE`): nothing is sent of that.

use super::distribution::{Distribution, SHARDS};
use super::traces::{self, Traces};
use std::collections::BTreeMap;
use std::fmt;

/// What stands for the types whose values are names of the source's tables, types and the like ([`Scope::types`]). With a kind of them
/// behind it (`names-class`) it stands for the names themselves, as pairs of a thing's number and its name's hash with dots between.
pub const NAMES: &str = "names";

/// What stands for how many labels the source had renamed.
pub const RENAMES: &str = "renames";

/// What stands for the key's columns there, which are no type: their numbers, with dots between.
pub const KEY: &str = "key";

/// What stands for the transactions of the moment: the oldest that runs and the next one, by their numbers. The log does not keep it.
pub const NOW: &str = "now";

/// What the log keeps in its place where texts have changed while transactions ran: the number below which they lie. They may bring
/// rows with texts from before, also above a copy that began meanwhile.
const OPEN: &str = "open";

/// How a table is published, as its source describes it. The log keeps it as one text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scope<'a> {
    /// What tells the publication from another one of its name. While there was none the stream has stopped by name, if
    /// anything was written, so another one alone is no reason for a copy.
    pub publication: &'a str,
    /// What becomes another text when the table leaves the publication and returns, or when other kinds of changes are sent.
    pub since: &'a str,
    /// What becomes another text when a column is altered.
    pub columns: &'a str,
    /// What its columns' types are made of, where that can change by itself, as `type:parts` with commas between: an enum's labels, the
    /// attributes of a composite type. More may come behind a type's parts; others mean that the texts of its values have changed.
    pub types: &'a str,
    /// Where its rows are kept, of a partitioned table those of its oldest partition, as `table:file`: another file once all of
    /// them are written anew, altered or not.
    pub file: &'a str,
    /// Which of its columns and rows are sent, where that is not all.
    pub sent: &'a str,
}

impl<'a> Scope<'a> {
    /// From its text. An earlier untorn kept `sent` alone.
    #[must_use]
    pub fn read(text: &'a str) -> Self {
        let mut parts = text.strip_prefix('#').unwrap_or_default().splitn(5, ' ');
        let mut part = || parts.next();
        match (part(), part(), part(), part(), part()) {
            (Some(publication), Some(since), Some(columns), Some(file), Some(sent)) => {
                let (columns, types) = columns.split_once('/').unwrap_or((columns, ""));
                Self { publication, since, columns, types, file, sent }
            }
            _ => Self { sent: text, ..Self::default() },
        }
    }

    /// Whether rows that were copied or sent under this one may lack something that they would have under `newer`.
    #[must_use]
    pub fn lacks(&self, newer: &Self) -> bool {
        let is_told = !self.publication.is_empty() && !newer.publication.is_empty();
        let was_out = self.publication == newer.publication
            && (self.since != newer.since
                || self.types != newer.types && Traces::read(self.types).show_gap(&Traces::read(newer.types)));
        let rewritten = self.columns != newer.columns
            && match (self.file.split_once(':'), newer.file.split_once(':')) {
                (Some((table, file)), Some((same, newer))) => table == same && file != newer,
                _ => false,
            };
        self.sent != newer.sent
            || is_told
                && (was_out
                    || rewritten
                    || self.is_rekeyed(newer)
                    || self.says_values_otherwise(newer)
                    || self.has_ended(newer))
    }

    /// How many of INSERT, UPDATE, DELETE and TRUNCATE the publication leaves out.
    #[must_use]
    pub fn omitted_operations(&self) -> usize {
        self.since.split('.').take(4).filter(|is_sent| *is_sent == "f").count()
    }

    /// The newer scope as the log is to keep it behind this one, where that is not as it stands.
    #[must_use]
    pub fn kept(&self, newer: &Self) -> Option<String> {
        let (oldest, next) = newer.now()?;
        let is_open = |next: &u64| oldest < *next;
        let is_said_otherwise = !self.publication.is_empty() && self.says_values_otherwise(newer);
        let next = if is_said_otherwise { Some(next) } else { self.open() };
        let parts = newer.types.split(',').filter(|part| !part.starts_with(NOW) && !part.is_empty()).map(str::to_owned);
        let open = next.filter(is_open).map(|next| format!("{OPEN}:{next}"));
        let types = parts.chain(open).collect::<Vec<_>>().join(",");
        Some(Scope { types: &types, ..*newer }.to_string())
    }

    fn part(&self, of: &str) -> Option<&'a str> {
        self.types.split(',').filter_map(|part| part.split_once(':')).find(|(id, _)| *id == of).map(|(_, part)| part)
    }

    fn now(&self) -> Option<(u64, u64)> {
        let (oldest, next) = self.part(NOW)?.split_once('.')?;
        oldest.parse().ok().zip(next.parse().ok())
    }

    fn open(&self) -> Option<u64> {
        self.part(OPEN)?.parse().ok()
    }

    /// Whether the transactions are over that ran when texts changed.
    fn has_ended(&self, newer: &Self) -> bool {
        self.open().zip(newer.now()).is_some_and(|(next, (oldest, _))| oldest >= next)
    }

    /// The columns of its key by their numbers, where they are told.
    #[must_use]
    pub fn key(&self) -> Option<Vec<i16>> {
        Some(self.part(KEY)?.split('.').filter_map(|number| number.parse().ok()).collect())
    }

    /// How its cluster spreads it, if it is a distributed table.
    #[must_use]
    pub fn distribution(&self) -> Option<Distribution> {
        Distribution::read(self.part(SHARDS)?)
    }

    /// Whether other columns tell its rows apart by now.
    #[must_use]
    pub fn is_rekeyed(&self, newer: &Self) -> bool {
        self.key().zip(newer.key()).is_some_and(|(known, newer)| known != newer)
    }

    /// Whether the same values have other texts by now.
    fn says_values_otherwise(&self, newer: &Self) -> bool {
        let parts = newer.types.split(',').filter_map(|part| part.split_once(':'));
        let renamed = self.part(RENAMES).zip(newer.part(RENAMES)).is_some_and(|(known, newer)| known != newer);
        parts.filter(|(id, _)| ![KEY, RENAMES, NOW, SHARDS].contains(id) && !id.starts_with(traces::PREFIX)).any(
            |(id, parts)| match self.part(id) {
                Some(before) if before == parts => false,
                Some(before) if id.starts_with(NAMES) && id != NAMES => is_renamed(before, parts),
                // Rows may have come with a new label before it was renamed.
                Some(before) => !parts.starts_with(before) || renamed && parts.starts_with('e'),
                // An earlier untorn did not tell, and had names of tables and types without their schemas.
                None => id == NAMES && self.key().is_none(),
            },
        )
    }
}

/// Whether something has another name than before. What is gone has none, and what is new had none.
fn is_renamed(before: &str, newer: &str) -> bool {
    let pairs = |text| {
        let mut parts = str::split(text, '.');
        std::iter::from_fn(move || parts.next().zip(parts.next()))
    };
    let newer: BTreeMap<&str, &str> = pairs(newer).collect();
    pairs(before).any(|(of, name)| newer.get(of).is_some_and(|newer| *newer != name))
}

impl fmt::Display for Scope<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { publication, since, columns, types, file, sent } = self;
        let slash = if types.is_empty() { "" } else { "/" };
        write!(f, "#{publication} {since} {columns}{slash}{types} {file} {sent}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_lack_what_was_not_sent() {
        let known = Scope {
            publication: "7",
            since: "1.t",
            columns: "9",
            types: "16400:e01a2,16500:c2.23",
            file: "3:5",
            sent: "rows (a > 'b c')",
        };
        assert_eq!(Scope::read(&known.to_string()), known);
        assert!(!known.lacks(&known));
        assert!(known.lacks(&Scope { sent: "", ..known }), "more rows");
        assert!(known.lacks(&Scope { since: "2.t", ..known }), "it was taken out and put in again");
        assert!(!known.lacks(&Scope { publication: "8", since: "2.t", ..known }), "another publication");
        assert!(!known.lacks(&Scope { columns: "10", ..known }), "a column that may not be NULL any more");
        assert!(!known.lacks(&Scope { file: "3:6", ..known }), "vacuumed in full, or emptied");
        assert!(known.lacks(&Scope { columns: "10", file: "3:6", ..known }), "a column of another type");
        assert!(!known.lacks(&Scope { columns: "10", file: "4:7", ..known }), "its oldest partition is another one");
        let types = |types| known.lacks(&Scope { types, ..known });
        assert!(!types("16400:e01a2beef,16500:c2.23") && !types("16500:c2.23"), "a new label; a column that is gone");
        assert!(
            types("16400:e01ff,16500:c2.23") && types("16400:e01a2,16500:c3.23"),
            "another label; an attribute more"
        );
        let other = |before, types| Scope { types: before, ..known }.lacks(&Scope { types, ..known });
        assert!(other("names-class:7.ab.8.cd", "names-class:7.ab.8.ce"), "a table is renamed");
        assert!(!other("names-class:7.ab.8.cd", "names-class:8.cd.9.ef"), "one is gone, one is new");
        assert!(other("7:e01,renames:3", "7:e0102,renames:4"), "a new label, which may have had another name");
        assert!(!other("7:e01,renames:3", "7:e0102,renames:3") && !other("7:e01,renames:3", "7:e01,renames:4"));
        // What ran while it was renamed may bring the old name once more.
        let before = Scope { types: "7:e01,now:5.6", ..known };
        let renamed = before.kept(&Scope { types: "7:e02,now:7.9", ..known }).unwrap();
        assert!(renamed.contains("/7:e02,open:9 "), "{renamed}");
        let [runs, over] = ["7:e02,now:8.12", "7:e02,now:9.12"].map(|types| Scope { types, ..known });
        assert!(!Scope::read(&renamed).lacks(&runs) && Scope::read(&renamed).kept(&runs).unwrap() == renamed);
        let open = |known: &Scope<'_>, newer| known.kept(&newer).is_some_and(|kept| kept.contains("open"));
        assert!(Scope::read(&renamed).lacks(&over) && !open(&Scope::read(&renamed), over));
        assert!(!open(&before, Scope { types: "7:e02,now:9.9", ..known }), "nothing ran");
        assert!(!open(&Scope::default(), runs) && known.kept(&known).is_none());
        let keyed = |types| Scope { types, ..known };
        assert!(keyed("key:1.2").lacks(&keyed("key:2")) && keyed("key:1").is_rekeyed(&keyed("key:")));
        assert!(!keyed("").is_rekeyed(&keyed("key:1")) && !keyed("key:1").lacks(&keyed("key:1")));
        let untold = Scope { types: "", ..known };
        assert!(!untold.lacks(&known) && untold.lacks(&Scope { types: "names:qualified", ..known }));
        assert_eq!(Scope::read(&untold.to_string()), untold);
        // An earlier untorn did not tell.
        assert!(!Scope::read("rows (a > 'b c')").lacks(&known) && Scope::read("").lacks(&known));
    }
}
