//! Decides whether a change of one server's columns leaves the replica's rows valid, and which
//! [`Step`]s the replica must take to make the same change. The rules are pure; `binding` calls
//! them and logs the result.
//!
//! The catalog is read now and then, so it shows the sum of several migrations, and the stream may
//! carry rows from between them. If their names could mean another column, and
//! `attribution` cannot find their attribute numbers either, the table is copied.
//!
//! # Example
//!
//! The log knows the columns `1 id, 2 name`, and the next reading shows one of these:
//!
//! | reading | result |
//! |---|---|
//! | `1 id, 2 title` | the replica renames `name`, which stays as an alias |
//! | `1 id, 2 name, 3 rank`, which is 0 in old rows | the replica adds `rank` with that value |
//! | `1 id, 2 name, 3 rank`, with unknown values in old rows | the table is copied |

use crate::coordinator::log::{
    Bindings, ColumnDetails, ColumnHistory, Fill, OldValue, PublishedColumn, PublishedTable, Scope,
    Step,
};
use crate::definition::{INTEGER_TYPES, widens_integer};
use std::collections::BTreeSet;

/// The OIDs of `text` and `varchar`, whose values are stored and printed alike.
const STRING_TYPES: [u32; 2] = [25, 1043];

/// The OIDs of the other types between which a column changes without a rewrite, and that read each
/// other's text: `timestamp` and `timestamptz` in UTC, `cidr` to `inet`, and `bit` to `varbit`.
/// `xml` is not one of them, because its output omits the declaration that it stores.
const COERCIBLE_TYPES: [(u32, u32); 4] = [(1114, 1184), (1184, 1114), (650, 869), (1560, 1562)];
/// PostgreSQL's `FirstNormalObjectId`. The types of users and extensions have at least this OID.
const FIRST_USER_OID: u32 = 16384;

/// Whether a change of type keeps the values, given that PostgreSQL did not rewrite the table. If a
/// string type was exchanged for a user-defined type without a rewrite, that type is stored like a
/// string, as `citext` is.
fn is_coercible(before: u32, now: u32) -> bool {
    COERCIBLE_TYPES.contains(&(before, now))
        || STRING_TYPES.contains(&before.min(now)) && before.max(now) >= FIRST_USER_OID
}

/// Whether this change of a column's type needs a copy on every server that makes it. Returns
/// `false` if in doubt.
pub(super) fn always_needs_copy(
    table: &PublishedTable,
    known: &PublishedColumn,
    newer: &PublishedColumn,
) -> bool {
    let before = known.type_id;
    let now = newer.type_id;
    if before >= FIRST_USER_OID || before == now {
        return false;
    }
    if now >= FIRST_USER_OID {
        // A user-defined type may be a domain over the old type, which needs no copy. That is ruled
        // out only if the type contains enum labels.
        return table.details_of(newer.number).is_some_and(|details| details.shape.is_some());
    }
    let are_both_in = |types: &[u32]| types.contains(&before) && types.contains(&now);
    !are_both_in(&STRING_TYPES) && !are_both_in(&INTEGER_TYPES) && !is_coercible(before, now)
}

/// Why the existing rows cannot be kept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Reason {
    #[error("column {column} has another type")]
    OtherType { column: String },
    #[error("a column was dropped, and another added or renamed, at about the same time")]
    DropAndNewName,
    #[error("its columns changed several times in a row")]
    SeveralChanges,
    #[error("rows were written while a column was called {name}")]
    UnexplainedName { name: String },
    #[error("column {from} got the name of another column, {to}")]
    RenamedToUsedName { from: String, to: String },
    #[error("the new column {column} has a name that another column had")]
    AddedWithUsedName { column: String },
    #[error("the new column {column} has unknown values in old rows")]
    UnknownOldValues { column: String },
    #[error("the servers' rows have different values in the new column {column}")]
    DifferentOldValues { column: String },
    #[error("the servers' rows may have different values in the new column {column}")]
    DoubtfulOldValues { column: String },
    #[error("a name that its rows use now means another column")]
    EndedLaggingName,
    #[error("an enum label has a name that another label had")]
    ReusedLabel,
}

/// One server's table in two readings of its catalog.
#[derive(Clone, Copy)]
pub(super) struct ColumnChange<'a> {
    /// The earlier columns, followed by dropped ones whose values the replica may still have.
    pub(super) known: &'a [PublishedColumn],
    pub(super) known_scope: Scope<'a>,
    /// The later reading.
    pub(super) table: &'a PublishedTable,
    /// The columns that the other servers have now.
    pub(super) other_live: &'a BTreeSet<&'a str>,
    /// The columns that the other servers have now, or have dropped.
    pub(super) other_known: &'a BTreeSet<&'a str>,
    pub(super) history: &'a ColumnHistory,
}

impl ColumnChange<'_> {
    /// Returns the column that had this attribute number in the earlier reading.
    pub(super) fn known(&self, number: i16) -> Option<&PublishedColumn> {
        self.known.iter().find(|known| known.number == number)
    }

    fn highest_before(&self) -> i16 {
        self.known_scope.highest_column().unwrap_or_default()
    }

    /// Returns the columns that only the later reading has.
    pub(super) fn added(&self) -> impl Iterator<Item = &PublishedColumn> {
        let highest = self.highest_before();
        let is_new = move |column: &&PublishedColumn| {
            column.number > highest || self.known(column.number).is_none()
        };
        self.table.columns.iter().filter(is_new)
    }

    /// Returns the old and the new name of each renamed column.
    pub(super) fn renamed(&self) -> impl Iterator<Item = (&str, &str)> {
        self.table.columns.iter().filter_map(|column| {
            let known = self.known(column.number).filter(|known| known.name != column.name)?;
            Some((&*known.name, &*column.name))
        })
    }

    /// Returns the known columns that were dropped between the two readings.
    fn dropped(&self) -> impl Iterator<Item = &PublishedColumn> {
        let earlier = self.known_scope.dropped_columns();
        self.known.iter().filter(move |known| {
            known.number > 0
                && !earlier.contains(&known.number)
                && self.table.columns.iter().all(|column| column.number != known.number)
        })
    }

    /// Whether a column was added and dropped between the two readings.
    fn has_unseen_column(&self) -> bool {
        let scope = Scope::parse(&self.table.scope);
        let Some((before, now)) = self.known_scope.highest_column().zip(scope.highest_column())
        else {
            return false;
        };
        (before.saturating_add(1)..=now).any(|number| {
            !scope.is_generated(number)
                && self.table.columns.iter().all(|column| column.number != number)
        })
    }

    pub(super) fn has_new_names(&self) -> bool {
        self.added().next().is_some() || self.renamed().next().is_some()
    }

    /// Whether the attribute numbers of all rows since the earlier reading are known. `dropped` has
    /// the columns that such rows may or may not contain.
    pub(super) fn can_number(&self, dropped: &BTreeSet<i16>) -> bool {
        let has_notes = self.known_scope.has_notes(&Scope::parse(&self.table.scope));
        self.history.unexplained.is_empty()
            && dropped.iter().all(|number| has_notes && !self.known_scope.is_generated(*number))
    }

    fn is_null_in_old_rows(&self, number: i16) -> bool {
        self.table.details_of(number).is_some_and(|details| details.old_value == OldValue::Null)
    }

    /// Updates the bindings. Returns the steps that the replica must take, and the new
    /// [`ColumnHistory::unadded`].
    pub(super) fn follow(
        &self,
        bindings: &mut Bindings,
    ) -> Result<(Vec<Step>, BTreeSet<i16>), Reason> {
        self.check_types()?;
        if !self.history.is_numbered {
            self.check_attributable(bindings)?;
        }

        let mut steps = Vec::new();
        let mut unadded = self.history.unadded.clone();

        // A new column that is NULL in old rows has no step yet, so the replica may still lack it.
        // It must be added before it can be renamed.
        let is_renamed = |number: &i16| {
            self.known(*number)
                .is_some_and(|known| self.renamed().any(|(from, _)| from == known.name))
        };
        if unadded.iter().any(is_renamed) {
            for number in std::mem::take(&mut unadded) {
                steps.extend(self.add_null(bindings, self.known, number));
            }
        }

        for (from, to) in self.renamed() {
            steps.extend(self.rename(bindings, from, to)?);
        }

        let scope = Scope::parse(&self.table.scope);
        for column in self.added() {
            let step = self.add(bindings, column)?;
            let is_null = self.is_null_in_old_rows(column.number);
            if is_null {
                unadded.insert(column.number);
            }
            // An ordinary ADD COLUMN would give the old rows the default of the column's domain.
            let is_null_domain = is_null && scope.base_type(column.number).is_some();
            if step.is_some() || is_null_domain {
                // The NULL columns so far are added first, so that the columns keep their order.
                for number in std::mem::take(&mut unadded) {
                    steps.extend(self.add_null(bindings, &self.table.columns, number));
                }
                steps.extend(step);
            }
        }
        Ok((steps, unadded))
    }

    /// Returns the step that adds a column as NULL, under the name that it has in `names`.
    fn add_null(
        &self,
        bindings: &Bindings,
        names: &[PublishedColumn],
        number: i16,
    ) -> Option<Step> {
        let column = names.iter().find(|column| column.number == number)?;
        let sql_type = self.table.details_of(number)?.sql_type.clone();
        Some(Step::AddNullColumn { name: bindings.column(&column.name).to_owned(), sql_type })
    }

    /// Refuses a change of a column's type after which the replica's values may be wrong.
    fn check_types(&self) -> Result<(), Reason> {
        let scope = Scope::parse(&self.table.scope);
        for column in &self.table.columns {
            let Some(known) = self.known(column.number) else { continue };
            // Domains are compared by their base types.
            let before = self.known_scope.base_type(known.number).unwrap_or(known.type_id);
            let now = scope.base_type(column.number).unwrap_or(column.type_id);
            let is_string = STRING_TYPES.contains(&before) && STRING_TYPES.contains(&now);
            // The text or the equality of these values may change, so they must not be in a key. A
            // row without a key is found by its values in the replica's types, one version of the
            // columns at a time.
            let is_plain_value = scope.key().is_some_and(|key| !key.contains(&column.number));
            let is_kept = before == now
                || is_string
                || widens_integer(before, now)
                || is_plain_value && is_coercible(before, now);
            if known.type_id != column.type_id && !is_kept {
                return Err(Reason::OtherType { column: column.name.clone() });
            }
        }
        Ok(())
    }

    /// Refuses changes between which a row may have used a column's name for another column.
    fn check_attributable(&self, bindings: &Bindings) -> Result<(), Reason> {
        let first_added = self.added().next().map(|column| column.number);
        // If no surviving column lies between a dropped column and a new one, both have the same
        // position in a row. Had the new column briefly used the dropped one's name, their rows
        // would be indistinguishable.
        let precedes_added = |dropped: &PublishedColumn| {
            first_added.is_some_and(|added| {
                let mut columns = self.table.columns.iter();
                !columns.any(|kept| dropped.number < kept.number && kept.number < added)
            })
        };
        let has_renames = self.renamed().next().is_some();
        let may_replace_unseen = first_added.is_some() && self.has_unseen_column();
        let may_replace_dropped =
            self.dropped().any(|dropped| has_renames || precedes_added(dropped));
        if may_replace_unseen || may_replace_dropped {
            return Err(Reason::DropAndNewName);
        }
        self.check_explained(bindings)
    }

    /// Refuses the change if the stream has sent a name that neither reading shows.
    fn check_explained(&self, bindings: &Bindings) -> Result<(), Reason> {
        // The transaction that sent those names has the table locked, and may not have ended yet.
        if self.known_scope.columns == Scope::parse(&self.table.scope).columns {
            return Ok(());
        }
        let is_explained = |name: &&String| {
            bindings.aliases.contains_key(*name)
                || self.known.iter().chain(&self.table.columns).any(|column| column.name == **name)
        };
        match self.history.unexplained.iter().find(|name| !is_explained(name)) {
            Some(name) => Err(Reason::UnexplainedName { name: name.clone() }),
            None => Ok(()),
        }
    }

    /// Whether the replica has no column of this name, and rows use it for none.
    fn is_free(&self, bindings: &Bindings, name: &str) -> bool {
        !bindings.aliases.contains_key(name)
            && !bindings.aliases.values().any(|target| target == name)
            && !self.other_known.contains(name)
            && self.known.iter().all(|known| known.name != name)
    }

    /// Follows a renamed column. Returns no step if the replica's column can keep its name, as when
    /// another server has made the same change before.
    fn rename(
        &self,
        bindings: &mut Bindings,
        from: &str,
        to: &str,
    ) -> Result<Option<Step>, Reason> {
        let current = bindings.column(from).to_owned();
        // The new name may already mean this column, because another server has made the same
        // change, or because a rename is being undone.
        if bindings.column(to) == current {
            // The replica's name must stay one that some server uses.
            if to == current || self.other_live.contains(&*current) {
                return Ok(None);
            }
        } else if !self.is_free(bindings, to) {
            return Err(Reason::RenamedToUsedName { from: from.to_owned(), to: to.to_owned() });
        }
        bindings.rename_column(&current, to);
        Ok(Some(Step::RenameColumn { from: current, to: to.to_owned() }))
    }

    /// Returns the value that a new column has in the existing rows, or `None` for NULL.
    fn old_value(&self, column: &PublishedColumn) -> Result<Option<Fill>, Reason> {
        match self.table.details_of(column.number) {
            Some(ColumnDetails { old_value: OldValue::Null, .. }) => Ok(None),
            Some(ColumnDetails {
                old_value: OldValue::Constant { type_name, value },
                sql_type,
                ..
            }) => Ok(Some(Fill {
                type_name: type_name.clone(),
                sql_type: sql_type.clone(),
                value: value.clone(),
            })),
            _ => Err(Reason::UnknownOldValues { column: column.name.clone() }),
        }
    }

    /// Follows a new column. Returns a step if the replica must give its existing rows a value.
    fn add(
        &self,
        bindings: &mut Bindings,
        column: &PublishedColumn,
    ) -> Result<Option<Step>, Reason> {
        let PublishedColumn { name, number, .. } = column;
        let current = bindings.column(name);

        // The name must not already lead to another column's values, directly or through an alias.
        let is_same = |other: &&PublishedColumn| {
            other.number != *number && bindings.column(&other.name) == current
        };
        let is_stale_alias = current != name && !self.other_live.contains(current);
        if is_stale_alias || self.known.iter().chain(&self.table.columns).any(|c| is_same(&c)) {
            return Err(Reason::AddedWithUsedName { column: name.clone() });
        }

        let fill = self.old_value(column)?;
        // The old rows already have the right value: NULL, or the fill from another server.
        if fill.as_ref() == bindings.fills.get(current) {
            return Ok(None);
        }

        // The replica gives one value to the old rows of all servers, so only the first server that
        // adds the column can choose it.
        let is_first = !bindings.fills.contains_key(current)
            && self.other_known.iter().all(|other| bindings.column(other) != current);
        let fill = match fill {
            Some(fill) if is_first => fill,
            _ => return Err(Reason::DifferentOldValues { column: name.clone() }),
        };
        bindings.fills.insert(name.clone(), fill.clone());
        Ok(Some(Step::AddColumn { name: name.clone(), fill }))
    }
}

#[cfg(test)]
mod tests;
