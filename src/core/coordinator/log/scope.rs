//! What a stream's publication sends for a table, and how to detect that changes were not sent.
//!
//! A source only sends changes from the present on. So the replica's rows are incomplete, and the
//! table is copied again, when more of it is published than before, when it was unpublished for a
//! while, or when it was rewritten in place (as by `ALTER TABLE … TYPE`): the source sends nothing
//! for any of these.
//!
//! # Format
//!
//! The fields of a [`Scope`] are stored in one string:
//!
//! ```text
//! #PUBLICATION SINCE COLUMNS/TYPES FILE SENT
//! #7 1.t 9/16400:e01a2,key:1 3:5 rows (a > 0)
//! ```
//!
//! In this example, 7 identifies the publication, and `1.t` and `9` are tokens that reveal changes.
//! A column has the enum type 16400, column 1 is the key, table 3 is stored in file 5, and only
//! the rows with `a > 0` are sent.
//!
//! `TYPES` is a list of `key:value` parts. Besides types, it has the [`Traces`] and the parts whose
//! keys are the constants below.

use super::distribution::{Distribution, SHARDS};
use super::traces::{self, Traces};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The key in [`Scope::types`] for types whose values are names of the source's tables, types and
/// similar objects. With a kind as a suffix (`names-class`), it is the key for the names
/// themselves: dot-separated pairs of an object's OID and the hash of its name.
pub const NAMES: &str = "names";

/// The key for the number of enum labels that the source has renamed.
pub const RENAMES: &str = "renames";

/// The key for the table's key columns, which are not a type: their dot-separated attribute
/// numbers.
pub const KEY: &str = "key";

/// The key for the dot-separated attribute numbers of the generated columns, if there are any.
pub const GENERATED: &str = "generated";

/// The key for the currently running transactions: the xids of the oldest running one and of the
/// next one. Not stored in the log.
pub const NOW: &str = "now";

/// The key that the log stores instead of `NOW` if text forms changed while transactions were
/// running. Its value is the upper bound of their xids. They may still send rows with the old text
/// forms, even after a copy has started, so the table is copied again when they have ended.
const OPEN: &str = "open";

/// The reason for copying a table whose values were changed without being sent.
pub(crate) const REWRITTEN: &str = "the source rewrote its rows";

/// The range of xids that may have been running when a scope was read.
struct RunningXids {
    oldest_running: u64,
    next_xid: u64,
}

/// How a table is published, as its source describes it. The log stores it as one string.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scope<'a> {
    /// Distinguishes the publication from another of the same name. Any write while there was no
    /// publication has stopped the stream with an explicit error, so a different publication alone
    /// is no reason for a copy.
    pub publication: &'a str,
    /// A token that changes when the table leaves the publication and returns, or when other kinds
    /// of changes are published.
    pub since: &'a str,
    /// A token that changes when a column is altered.
    pub columns: &'a str,
    /// The definitions of those column types that can change independently of the table, as
    /// comma-separated `type:parts`: an enum's labels, or a composite type's attributes. Parts may
    /// be appended; any other change means that the values' text forms have changed.
    pub types: &'a str,
    /// The table's storage (for a partitioned table, its oldest partition's) as `table:file`. The
    /// file changes whenever the table is rewritten, whether or not it was altered.
    pub file: &'a str,
    /// Which columns and rows are sent, if not all.
    pub sent: &'a str,
}

impl<'a> Scope<'a> {
    /// Parses a scope. Earlier versions of untorn stored only `sent`.
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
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

    /// Whether rows copied or sent under this scope may lack something that they would have under
    /// `newer`.
    #[must_use]
    pub fn lacks(&self, newer: &Self) -> bool {
        self.lack(newer).is_some()
    }

    /// Returns why the table needs a copy under `newer`, in words for operators, or `None` if it
    /// needs none.
    pub(crate) fn lack(&self, newer: &Self) -> Option<&'static str> {
        // A scope without a publication has only `sent`, so nothing else can be compared.
        let is_known = !self.publication.is_empty() && !newer.publication.is_empty();
        if self.sent != newer.sent {
            Some("the publication sends other rows or columns of it")
        } else if !is_known {
            None
        } else if self.is_text_form_changed(newer) || self.have_open_transactions_ended(newer) {
            Some("a type or an object that its values refer to was altered")
        } else if self.have_values_changed(newer) {
            Some(REWRITTEN)
        } else if self.is_rekeyed(newer) {
            Some("its key has changed")
        } else {
            self.was_unpublished(newer)
                .then_some("it may have been unlogged or unpublished for a while")
        }
    }

    /// Whether the table may have been outside the publication between this scope and `newer`.
    fn was_unpublished(&self, newer: &Self) -> bool {
        // The tokens of two different publications are not comparable.
        if self.publication != newer.publication {
            return false;
        }
        self.since != newer.since
            || (self.types != newer.types && self.traces().indicate_gap(&newer.traces()))
    }

    /// Returns why the source's rows may have other keys under `newer` than those that the stream
    /// has sent, or `None` if the catalog gives no reason. After a rewrite, the caller must also
    /// check the rewrite's note.
    pub(crate) fn doubt_about_keys(&self, newer: &Self) -> Option<&'static str> {
        if self.key().is_none_or(|key| key.is_empty()) {
            Some("it has no key")
        } else if self.is_rekeyed(newer) {
            Some("its key has changed")
        } else if !self.sent.is_empty() || !newer.sent.is_empty() || self.omitted_operations() > 0 {
            Some("the publication sends only a part of it")
        } else if self.file != newer.file && !self.has_notes(newer) {
            Some("only the event triggers can tell that a rewrite has kept the keys")
        } else if self.is_text_form_changed(newer) || self.have_open_transactions_ended(newer) {
            Some("a type or an object that its values refer to was altered")
        } else if self.was_unpublished(newer) {
            Some("it may have been unlogged or unpublished for a while")
        } else {
            None
        }
    }

    /// Whether existing rows have other values under `newer`: the table was rewritten, or the text
    /// form of a type has changed.
    #[must_use]
    pub fn have_values_changed(&self, newer: &Self) -> bool {
        let is_known = !self.publication.is_empty() && !newer.publication.is_empty();
        let has_new_file = match (self.file.split_once(':'), newer.file.split_once(':')) {
            (Some((table, file)), Some((newer_table, newer_file))) => {
                table == newer_table && file != newer_file
            }
            _ => false,
        };
        // A new file alone comes from VACUUM FULL or TRUNCATE, which change no value.
        let rewritten = has_new_file && self.are_columns_altered(newer);
        is_known && (rewritten || self.is_text_form_changed(newer))
    }

    /// Whether the columns' catalog rows have changed in a way that `VACUUM FULL` does not explain.
    fn are_columns_altered(&self, newer: &Self) -> bool {
        if self.columns == newer.columns {
            return false;
        }

        // `columns` is a sum of the `xmin` of the columns' catalog rows, so it can be checked
        // whether `VACUUM FULL` accounts for the whole difference.
        let raised = self.traces().raised_by_vacuum(&newer.traces());
        let expected = self.columns.parse::<i64>().ok().map(|sum| sum.saturating_add(raised));
        expected.is_none() || expected != newer.columns.parse().ok()
    }

    /// Whether the stored rows are untouched under `newer`, and none is missing.
    pub(crate) fn keeps_values(&self, newer: &Self) -> bool {
        self.file == newer.file && !self.lacks(newer)
    }

    /// Whether the table has a new file under `newer`, and the event trigger's notes are relied on
    /// to say whether its rows have changed.
    pub(crate) fn relies_on_notes(&self, newer: &Self) -> bool {
        let traces = self.traces();
        let newer_traces = newer.traces();
        traces.are_rewrites_noted(&newer_traces)
            && (self.file != newer.file || traces.may_have_been_unlogged(&newer_traces))
    }

    /// Whether the event triggers have been active from this scope until `newer`.
    pub(crate) fn has_notes(&self, newer: &Self) -> bool {
        self.traces().are_rewrites_noted(&newer.traces())
    }

    fn traces(&self) -> Traces<'a> {
        Traces::parse(self.types)
    }

    /// Returns this scope with the traces that the table's rename has left in `newer`.
    pub(crate) fn renamed_as(&self, newer: &Self) -> String {
        let mut traces = self.traces();
        let renamed = newer.traces();
        traces.name = renamed.name;
        if traces.namespace != renamed.namespace {
            traces.schema = renamed.schema;
            traces.namespace = renamed.namespace;
        }
        let others = self.types.split(',').filter(|part| !part.starts_with(traces::PREFIX));
        let types = format!("{}{traces}", others.collect::<Vec<_>>().join(","));
        Scope { types: &types, ..*self }.to_string()
    }

    /// Returns this scope with the key of `newer`.
    pub(crate) fn rekeyed_as(&self, newer: &Self) -> String {
        let key = format!("{KEY}:{}", newer.part(KEY).unwrap_or_default());
        let is_key = |part: &str| part.split_once(':').is_some_and(|(id, _)| id == KEY);
        let parts = self.types.split(',').map(|part| if is_key(part) { &key } else { part });
        Scope { types: &Vec::from_iter(parts).join(","), ..*self }.to_string()
    }

    /// Returns the OID of the table's schema.
    pub(crate) fn namespace(&self) -> Option<&'a str> {
        self.traces().namespace
    }

    /// Returns the highest attribute number that the table has ever had.
    pub(crate) fn highest_column(&self) -> Option<i16> {
        self.traces().numbers?.split('.').next()?.parse().ok()
    }

    /// Returns the attribute numbers of the dropped columns.
    pub(crate) fn dropped_columns(&self) -> BTreeSet<i16> {
        let numbers = self.traces().numbers.unwrap_or_default().split('.');
        numbers.skip(1).filter_map(|number| number.parse().ok()).collect()
    }

    /// Returns the OID of the base type of a column whose type is a domain.
    pub(crate) fn base_type(&self, column: i16) -> Option<u32> {
        let mut bases = traces::pairs(self.traces().bases);
        bases.find(|(number, _)| *number == column).map(|(_, base)| base)
    }

    /// Returns how many of INSERT, UPDATE, DELETE and TRUNCATE the publication omits.
    #[must_use]
    pub fn omitted_operations(&self) -> usize {
        // `since` begins with the publication's four flags, each `t` or `f`.
        self.since.split('.').take(4).filter(|is_sent| *is_sent == "f").count()
    }

    /// Returns the form in which the log stores `newer` as the successor of this scope, or `None`
    /// to store it unchanged.
    #[must_use]
    pub fn stored_successor(&self, newer: &Self) -> Option<String> {
        let RunningXids { oldest_running, next_xid } = newer.running_xids()?;
        // After a change of text forms, wait for every transaction that may be running now.
        // Otherwise keep any earlier bound.
        let is_text_changed = !self.publication.is_empty() && self.is_text_form_changed(newer);
        let open_below = if is_text_changed { Some(next_xid) } else { self.open_xid_bound() };

        // Replace the running transactions with that bound, unless all below it have ended.
        let mut parts: Vec<String> = newer
            .types
            .split(',')
            .filter(|part| !part.starts_with(NOW) && !part.is_empty())
            .map(str::to_owned)
            .collect();
        if let Some(bound) = open_below
            && oldest_running < bound
        {
            parts.push(format!("{OPEN}:{bound}"));
        }
        Some(Scope { types: &parts.join(","), ..*newer }.to_string())
    }

    /// Returns the value that [`Self::types`] has for a key.
    fn part(&self, key: &str) -> Option<&'a str> {
        self.types
            .split(',')
            .filter_map(|part| part.split_once(':'))
            .find(|(id, _)| *id == key)
            .map(|(_, part)| part)
    }

    /// Returns the xids of the oldest running transaction and of the next one.
    fn running_xids(&self) -> Option<RunningXids> {
        let (oldest, next) = self.part(NOW)?.split_once('.')?;
        Some(RunningXids { oldest_running: oldest.parse().ok()?, next_xid: next.parse().ok()? })
    }

    /// Returns the xid below which transactions may still send old text forms.
    fn open_xid_bound(&self) -> Option<u64> {
        self.part(OPEN)?.parse().ok()
    }

    /// Whether the transactions that were running when text forms changed have all finished.
    fn have_open_transactions_ended(&self, newer: &Self) -> bool {
        let Some(bound) = self.open_xid_bound() else { return false };
        newer.running_xids().is_some_and(|xids| xids.oldest_running >= bound)
    }

    /// Returns the attribute numbers of the key columns, if the scope includes them.
    #[must_use]
    pub fn key(&self) -> Option<Vec<i16>> {
        Some(self.part(KEY)?.split('.').filter_map(|number| number.parse().ok()).collect())
    }

    #[must_use]
    pub fn is_generated(&self, column: i16) -> bool {
        self.part(GENERATED)
            .is_some_and(|all| all.split('.').any(|number| number.parse() == Ok(column)))
    }

    /// Returns how the cluster distributes the table, if it is a distributed table.
    #[must_use]
    pub fn distribution(&self) -> Option<Distribution> {
        Distribution::parse(self.part(SHARDS)?)
    }

    /// Whether the table has different key columns under `newer`.
    #[must_use]
    pub fn is_rekeyed(&self, newer: &Self) -> bool {
        self.key().zip(newer.key()).is_some_and(|(known, newer)| known != newer)
    }

    /// Whether the same values have different text forms under `newer`.
    pub(crate) fn is_text_form_changed(&self, newer: &Self) -> bool {
        let was_label_renamed = self
            .part(RENAMES)
            .zip(newer.part(RENAMES))
            .is_some_and(|(known, newer)| known != newer);

        for part in newer.types.split(',') {
            let Some((id, value)) = part.split_once(':') else { continue };
            if !describes_text_form(id) {
                continue;
            }
            let is_enum = value.starts_with('e');
            let is_changed = match self.part(id) {
                Some(before) if before == value => false,
                Some(before) if id.starts_with(NAMES) && id != NAMES => is_renamed(before, value),
                // Appending to a definition changes no existing value. The exception is a new enum
                // label if any label was renamed: rows may have arrived with its earlier name.
                Some(before) => !value.starts_with(before) || (is_enum && was_label_renamed),
                // Earlier versions of untorn did not record this, and stored table and type names
                // without their schemas.
                None => id == NAMES && self.key().is_none(),
            };
            if is_changed {
                return true;
            }
        }
        false
    }
}

/// Whether a key of [`Scope::types`] stands for a type, or for names that values contain.
fn describes_text_form(key: &str) -> bool {
    ![KEY, GENERATED, RENAMES, NOW, SHARDS].contains(&key) && !key.starts_with(traces::PREFIX)
}

/// Whether any object was renamed. Dropped and newly created objects do not count.
fn is_renamed(before: &str, newer: &str) -> bool {
    let pairs = |text| {
        let mut parts = str::split(text, '.');
        std::iter::from_fn(move || parts.next().zip(parts.next()))
    };
    let newer: BTreeMap<&str, &str> = pairs(newer).collect();
    pairs(before).any(|(oid, name)| newer.get(oid).is_some_and(|newer| *newer != name))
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
        assert_eq!(Scope::parse(&known.to_string()), known);
        assert!(!known.lacks(&known));
        assert!(known.lacks(&Scope { sent: "", ..known }), "more rows");
        assert!(
            known.lacks(&Scope { since: "2.t", ..known }),
            "removed from the publication and added again"
        );
        assert!(
            !known.lacks(&Scope { publication: "8", since: "2.t", ..known }),
            "another publication"
        );
        assert!(!known.lacks(&Scope { columns: "10", ..known }), "a column became NOT NULL");
        assert!(!known.lacks(&Scope { file: "3:6", ..known }), "VACUUM FULL or TRUNCATE");
        assert!(
            known.lacks(&Scope { columns: "10", file: "3:6", ..known }),
            "a column of another type"
        );
        assert!(
            !known.lacks(&Scope { columns: "10", file: "4:7", ..known }),
            "a different oldest partition"
        );
        let types = |types| known.lacks(&Scope { types, ..known });
        assert!(
            !types("16400:e01a2beef,16500:c2.23") && !types("16500:c2.23"),
            "a new label; a dropped column"
        );
        assert!(
            types("16400:e01ff,16500:c2.23") && types("16400:e01a2,16500:c3.23"),
            "a different label; an added attribute"
        );
        let other =
            |before, types| Scope { types: before, ..known }.lacks(&Scope { types, ..known });
        assert!(other("names-class:7.ab.8.cd", "names-class:7.ab.8.ce"), "a table is renamed");
        assert!(
            !other("names-class:7.ab.8.cd", "names-class:8.cd.9.ef"),
            "one was dropped, and one added"
        );
        assert!(
            other("7:e01,renames:3", "7:e0102,renames:4"),
            "a new label, which may have had another name"
        );
        assert!(
            !other("7:e01,renames:3", "7:e0102,renames:3")
                && !other("7:e01,renames:3", "7:e01,renames:4")
        );

        // Transactions that were running during the rename may still send the old name.
        let before = Scope { types: "7:e01,now:5.6", ..known };
        let renamed = before.stored_successor(&Scope { types: "7:e02,now:7.9", ..known }).unwrap();
        assert!(renamed.contains("/7:e02,open:9 "), "{renamed}");
        let [runs, over] =
            ["7:e02,now:8.12", "7:e02,now:9.12"].map(|types| Scope { types, ..known });
        assert!(
            !Scope::parse(&renamed).lacks(&runs)
                && Scope::parse(&renamed).stored_successor(&runs).unwrap() == renamed
        );
        let open = |known: &Scope<'_>, newer| {
            known.stored_successor(&newer).is_some_and(|kept| kept.contains("open"))
        };
        assert!(Scope::parse(&renamed).lacks(&over) && !open(&Scope::parse(&renamed), over));
        assert!(!open(&before, Scope { types: "7:e02,now:9.9", ..known }), "nothing ran");
        assert!(!open(&Scope::default(), runs) && known.stored_successor(&known).is_none());
        let keyed = |types| Scope { types, ..known };
        assert!(
            keyed("key:1.2").lacks(&keyed("key:2")) && keyed("key:1").is_rekeyed(&keyed("key:"))
        );
        assert!(!keyed("").is_rekeyed(&keyed("key:1")) && !keyed("key:1").lacks(&keyed("key:1")));
        let without_types = Scope { types: "", ..known };
        assert!(
            !without_types.lacks(&known)
                && without_types.lacks(&Scope { types: "names:qualified", ..known })
        );
        assert_eq!(Scope::parse(&without_types.to_string()), without_types);
        // Earlier versions of untorn did not record these fields.
        assert!(!Scope::parse("rows (a > 'b c')").lacks(&known) && Scope::parse("").lacks(&known));
    }
}
