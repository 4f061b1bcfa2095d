//! Pure rules that decide whether a change of one server's columns leaves the replica's rows valid,
//! and which [`Step`]s then lead there.
//!
//! The catalog is read now and then, so it shows the sum of several migrations, and the stream may
//! carry rows from between them. Whenever those rows could be attributed to the wrong column, the
//! table is copied.

use crate::coordinator::log::{
    Bindings, ColumnDetails, ColumnHistory, Fill, OldValue, PublishedColumn, PublishedTable, Scope,
    Step,
};
use crate::record::Column;
use std::collections::BTreeSet;

/// The OIDs of `text` and `varchar`, whose values are stored and printed alike.
const STRING_TYPES: [u32; 2] = [25, 1043];

/// Why the existing rows cannot be kept.
pub(super) type Reason = String;

/// One server's table in two readings of its catalog.
pub(super) struct ColumnChange<'a> {
    /// The earlier columns, followed by dropped ones whose values the replica may still have.
    pub(super) known: &'a [PublishedColumn],
    pub(super) known_scope: Scope<'a>,
    pub(super) table: &'a PublishedTable,
    /// The columns that the other servers have now.
    pub(super) other_live: &'a BTreeSet<&'a str>,
    /// Those, and the ones that they have dropped.
    pub(super) other_known: &'a BTreeSet<&'a str>,
    pub(super) history: &'a ColumnHistory,
}

impl ColumnChange<'_> {
    fn known(&self, number: i16) -> Option<&PublishedColumn> {
        self.known.iter().find(|known| known.number == number)
    }

    fn highest_before(&self) -> i16 {
        self.known_scope.highest_column().unwrap_or_default()
    }

    fn added(&self) -> impl Iterator<Item = &PublishedColumn> {
        let highest = self.highest_before();
        let is_new = move |column: &&PublishedColumn| {
            column.number > highest || self.known(column.number).is_none()
        };
        self.table.columns.iter().filter(is_new)
    }

    /// Returns the old and the new name of each renamed column.
    fn renamed(&self) -> impl Iterator<Item = (&str, &str)> {
        self.table.columns.iter().filter_map(|column| {
            let known = self.known(column.number).filter(|known| known.name != column.name)?;
            Some((&*known.name, &*column.name))
        })
    }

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

    pub(super) fn has_drops(&self) -> bool {
        self.dropped().next().is_some() || self.has_unseen_column()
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
        self.check_attributable(bindings)?;
        let mut steps = Vec::new();
        for (from, to) in self.renamed() {
            steps.extend(self.rename(bindings, from, to)?);
        }
        let mut unadded = self.history.unadded.clone();
        let scope = Scope::parse(&self.table.scope);
        for column in self.added() {
            let step = self.add(bindings, column)?;
            let is_null = self.is_null_in_old_rows(column.number);
            if is_null {
                unadded.insert(column.number);
            }
            // An ordinary ADD COLUMN would give the old rows the default of the column's domain.
            if step.is_some() || is_null && scope.base_type(column.number).is_some() {
                let earlier = std::mem::take(&mut unadded).into_iter();
                steps.extend(earlier.filter_map(|number| self.add_null(bindings, number)));
                steps.extend(step);
            }
        }
        Ok((steps, unadded))
    }

    fn add_null(&self, bindings: &Bindings, number: i16) -> Option<Step> {
        let column = self.table.columns.iter().find(|column| column.number == number)?;
        let sql_type = self.table.details_of(number)?.sql_type.clone();
        Some(Step::AddNullColumn { name: bindings.column(&column.name).to_owned(), sql_type })
    }

    fn check_types(&self) -> Result<(), Reason> {
        let scope = Scope::parse(&self.table.scope);
        for column in &self.table.columns {
            let Some(known) = self.known(column.number) else { continue };
            let before = self.known_scope.base_type(known.number).unwrap_or(known.type_id);
            let now = scope.base_type(column.number).unwrap_or(column.type_id);
            let is_string = STRING_TYPES.contains(&before) && STRING_TYPES.contains(&now);
            if known.type_id != column.type_id && before != now && !is_string {
                return Err(format!("column {} has another type", column.name));
            }
        }
        Ok(())
    }

    /// Refuses changes between which a row may have used a column's name for another column.
    fn check_attributable(&self, bindings: &Bindings) -> Result<(), Reason> {
        let first_added = self.added().next().map(|column| column.number);
        // A new column that briefly had the name of the dropped last one looks the same in a row.
        let precedes_added = |dropped: &PublishedColumn| {
            first_added.is_some_and(|added| {
                let mut columns = self.table.columns.iter();
                !columns.any(|kept| dropped.number < kept.number && kept.number < added)
            })
        };
        let has_renames = self.renamed().next().is_some();
        if first_added.is_some() && self.has_unseen_column()
            || self.dropped().any(|dropped| has_renames || precedes_added(dropped))
        {
            return Err(
                "a column was dropped, and another added or renamed, at about the same time".into(),
            );
        }
        self.check_explained(bindings)
    }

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
            Some(name) => Err(format!("rows were written while a column was called {name}")),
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

    fn rename(
        &self,
        bindings: &mut Bindings,
        from: &str,
        to: &str,
    ) -> Result<Option<Step>, Reason> {
        let current = bindings.column(from).to_owned();
        if bindings.column(to) == current {
            // The replica's name must stay one that some server uses.
            if to == current || self.other_live.contains(&*current) {
                return Ok(None);
            }
        } else if !self.is_free(bindings, to) {
            return Err(format!("column {from} got the name of another column, {to}"));
        }
        bindings.rename_column(&current, to);
        Ok(Some(Step::RenameColumn { from: current, to: to.to_owned() }))
    }

    fn add(
        &self,
        bindings: &mut Bindings,
        column: &PublishedColumn,
    ) -> Result<Option<Step>, Reason> {
        let PublishedColumn { name, number, .. } = column;
        let current = bindings.column(name);
        let is_same = |other: &&PublishedColumn| {
            other.number != *number && bindings.column(&other.name) == current
        };
        let is_stale_alias = current != name && !self.other_live.contains(current);
        if is_stale_alias || self.known.iter().chain(&self.table.columns).any(|c| is_same(&c)) {
            return Err(format!("the new column {name} has a name that another column had"));
        }
        let differs =
            || format!("the servers' rows have different values in the new column {name}");
        let fill = match self.table.details_of(*number) {
            Some(ColumnDetails { old_value: OldValue::Null, .. }) => None,
            Some(ColumnDetails {
                old_value: OldValue::Constant { type_name, value },
                sql_type,
                ..
            }) => Some(Fill {
                type_name: type_name.clone(),
                sql_type: sql_type.clone(),
                value: value.clone(),
            }),
            _ => return Err(format!("the new column {name} has unknown values in old rows")),
        };
        if fill.as_ref() == bindings.fills.get(current) {
            return Ok(None);
        }
        let is_first = !bindings.fills.contains_key(current)
            && self.other_known.iter().all(|other| bindings.column(other) != current);
        if !is_first {
            return Err(differs());
        }
        let fill = fill.ok_or_else(differs)?;
        bindings.fills.insert(name.clone(), fill.clone());
        Ok(Some(Step::AddColumn { name: name.clone(), fill }))
    }
}

/// How the columns that a stream is about to send relate to the last reading of the catalog.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum SentColumns {
    Known,
    /// They are known columns, and some had these names for a while. Each is paired with the
    /// replica's name.
    Aliases(Vec<(String, String)>),
    /// These names are unknown. A later reading must explain them.
    Unexplained(Vec<String>),
    Ambiguous,
}

/// The last reading of one server's table.
pub(super) struct KnownColumns<'a> {
    pub(super) known: &'a [PublishedColumn],
    pub(super) live: &'a [i16],
    pub(super) bindings: &'a Bindings,
    /// The names of the other servers' columns.
    pub(super) other_known: &'a BTreeSet<&'a str>,
    /// Set if the rows may predate that reading.
    pub(super) pending: Option<&'a ColumnHistory>,
}

impl KnownColumns<'_> {
    fn number_of(&self, name: &str) -> Option<i16> {
        let name = self.bindings.column(name);
        let found = self.known.iter().find(|known| self.bindings.column(&known.name) == name);
        found.map(|known| known.number).filter(|number| *number > 0)
    }

    /// `is_read` says that the catalog was read after the rows' transaction had committed.
    pub(super) fn classify(&self, sent: &[Column], is_read: bool) -> SentColumns {
        let numbers: Vec<i16> =
            sent.iter().filter_map(|column| self.number_of(&column.name)).collect();
        let is_ordered = numbers.is_sorted_by(|one, next| one < next);
        let has_new_names = self.pending.is_some_and(|history| history.has_new_names);
        // A column that exists now and existed then cannot be missing.
        let highest = self.pending.map_or(0, |history| history.highest_before);
        let highest = highest.max(numbers.last().copied().unwrap_or_default());
        let mut required = self.live.iter().filter(|number| **number <= highest);
        let is_complete = !has_new_names || required.all(|number| numbers.contains(number));
        if numbers.len() == sent.len() && is_ordered && is_complete {
            return SentColumns::Known;
        }
        let has_drops = self.pending.is_some_and(|history| history.has_drops);
        if is_read && !has_drops {
            return self.by_position(sent).map_or(SentColumns::Ambiguous, SentColumns::Aliases);
        }
        if has_new_names || !is_ordered {
            return SentColumns::Ambiguous;
        }
        let unknown = sent.iter().filter(|column| self.number_of(&column.name).is_none());
        SentColumns::Unexplained(unknown.map(|column| column.name.clone()).collect())
    }

    /// While no column is dropped, a row has the first of the current columns.
    fn by_position(&self, sent: &[Column]) -> Option<Vec<(String, String)>> {
        let mut aliases = Vec::new();
        for (index, Column { name, .. }) in sent.iter().enumerate() {
            let number = self.live.get(index)?;
            let known = self.known.iter().find(|known| known.number == *number)?;
            let current = self.bindings.column(&known.name);
            if self.bindings.column(name) == current {
                continue;
            }
            let is_taken = self.bindings.aliases.contains_key(name)
                || self.bindings.aliases.values().any(|target| target == name)
                || self.other_known.contains(&**name)
                || self.known.iter().any(|known| known.name == *name);
            if is_taken {
                return None;
            }
            aliases.push((name.clone(), current.to_owned()));
        }
        Some(aliases)
    }
}

#[cfg(test)]
mod tests;
