//! What is known about one server's columns at one moment. It is pure.
//!
//! A column is in one of four states:
//!
//! | state | meaning |
//! |---|---|
//! | excluded | A pattern has matched one of its names, or it has the values of such a column. |
//! | withheld | Nobody knows which names it has had, or the operator admits each new column. |
//! | replicated | It has been *examined*, and is neither of those. |
//! | unexamined | The catalog shows it, and the stream has yet to tell its history. |

use super::learned::LearnedNames;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use tokio_postgres::Row;
use untorn_core::naming::columns::ColumnPattern;

/// Stands for the rule of a withheld column. No pattern has this form.
pub const WITHHELD: &str = "withheld";

/// Stands for the name of a column that was dropped before any catalog showed it.
pub const UNNAMED: &str = "";

/// The unquoted names of a column at its source.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ColumnName {
    pub schema: String,
    pub table: String,
    pub column: String,
}

impl ColumnName {
    #[must_use]
    pub fn new(schema: &str, table: &str, column: &str) -> Self {
        Self { schema: schema.to_owned(), table: table.to_owned(), column: column.to_owned() }
    }

    pub(super) fn matches(&self, pattern: &ColumnPattern) -> bool {
        pattern.matches(&self.schema, &self.table, &self.column)
    }

    /// Returns the pattern for this name.
    #[must_use]
    pub fn to_pattern(&self) -> ColumnPattern {
        let Self { schema, table, column } = self.clone();
        ColumnPattern { schema, table, column }
    }
}

impl fmt::Display for ColumnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.schema, self.table, self.column)
    }
}

/// A column of one server.
#[derive(Clone, Debug)]
pub struct Column {
    /// The OID of its table.
    pub relation: u32,
    /// Its attribute number.
    pub number: i16,
    pub name: ColumnName,
    /// The configured pattern because of which it is excluded, or [`WITHHELD`].
    pub rule: String,
    /// Whether its table can have partitions or children.
    pub has_children: bool,
    pub is_partition: bool,
}

impl Column {
    pub(super) fn from_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            relation: row.try_get("relation")?,
            number: row.try_get("number")?,
            name: ColumnName {
                schema: row.try_get("schema_name")?,
                table: row.try_get("table_name")?,
                column: row.try_get("column_name")?,
            },
            rule: row.try_get("rule")?,
            has_children: row.try_get("has_children")?,
            is_partition: row.try_get("is_partition")?,
        })
    }
}

/// One step in what is known about a server's columns.
#[derive(Clone, Debug)]
pub(super) enum Fact {
    /// A column is excluded or withheld, and has had this name.
    Omitted(Column),
    /// A withheld column has been admitted, or no row will have it again.
    Admitted { relation: u32, number: i16 },
    /// A table's columns up to this attribute number have been examined.
    Examined { relation: u32, highest: i16 },
    /// New columns need to be examined from now on. Until then, their names decide.
    Examines(NewColumns),
}

/// What a server can tell about the names that its new columns have had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NewColumns {
    /// Its event triggers note every name.
    Noted,
    /// Its catalog is only polled, which misses a name that comes and goes.
    Polled,
}

/// A configured pattern, and what it matches at one server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) text: String,
    pub(super) pattern: ColumnPattern,
}

/// The configuration, as it applies to one server.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Rules {
    /// Equal for the servers that are shards of one application.
    pub(super) shard_group: String,
    pub(super) excluded: Vec<Rule>,
    pub(super) admitted: Vec<Rule>,
    pub(super) withholds_new: bool,
}

/// What is remembered about a column that is identified by its numbers.
#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) rule: String,
    /// Every name that it was seen with.
    pub(super) names: BTreeSet<String>,
    /// The schema and the name that its table had at those times. Empty while it is only withheld.
    pub(super) tables: BTreeSet<(String, String)>,
}

#[derive(Clone, Default)]
pub(super) struct Examined {
    /// See [`Fact::Examines`].
    pub(super) new_columns: Option<NewColumns>,
    /// The highest examined attribute number, by the table's OID.
    pub(super) highest: BTreeMap<u32, i16>,
}

/// What is known about one database by its numbers, which mean nothing in any other.
#[derive(Clone, Default)]
pub(super) struct Numbered {
    /// The excluded and withheld columns, by the table's OID and the attribute number.
    pub(super) omitted: Arc<BTreeMap<(u32, i16), History>>,
    pub(super) examined: Arc<Examined>,
}

/// The state of one server's columns. Clones share their contents.
#[derive(Clone, Default)]
pub struct Known {
    pub(super) rules: Arc<Rules>,
    pub(super) numbered: Numbered,
    pub(super) learned: Arc<LearnedNames>,
}

impl Known {
    /// Whether both omit the same columns.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.learned, &other.learned)
            && Arc::ptr_eq(&self.numbered.omitted, &other.numbered.omitted)
            && (!self.withholds_new() && !other.withholds_new() || self.is_equally_examined(other))
    }

    /// Whether every new column is withheld until it is admitted.
    pub(super) fn withholds_new(&self) -> bool {
        self.rules.withholds_new || self.numbered.examined.new_columns == Some(NewColumns::Polled)
    }

    /// Whether nothing at all has been found between the two.
    #[must_use]
    pub fn is_identical(&self, other: &Self) -> bool {
        self.is_same(other) && self.is_equally_examined(other)
    }

    fn is_equally_examined(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.numbered.examined, &other.numbered.examined)
    }

    /// Whether a table has a withheld column that has had this name, or may have had it.
    #[must_use]
    pub fn has_withheld(&self, relation: u32, column: &str) -> bool {
        self.histories(relation).any(|(_, it)| {
            it.rule == WITHHELD && (it.names.contains(column) || it.names.contains(UNNAMED))
        })
    }

    /// Returns the rule that excludes the column of this name.
    #[must_use]
    pub fn rule_for_name(&self, name: &ColumnName) -> Option<&str> {
        let rules = &self.rules.excluded;
        let matching = rules.iter().find(|rule| name.matches(&rule.pattern));
        let rule = matching.or_else(|| self.learned.rule_for(rules, name))?;
        Some(&rule.text)
    }

    /// Returns the rule that excludes the column of this name in the table with this OID.
    ///
    /// The table counts under each name with which it has had an excluded column.
    #[must_use]
    pub fn rule_in_table(&self, relation: u32, name: &ColumnName) -> Option<&str> {
        self.rule_for_name(name).or_else(|| {
            let mut tables = self.histories(relation).flat_map(|(_, history)| &history.tables);
            tables.find_map(|(schema, table)| {
                self.rule_for_name(&ColumnName::new(schema, table, &name.column))
            })
        })
    }

    /// Returns the rule that excludes a column, or [`WITHHELD`], given its table's OID and its
    /// attribute number.
    #[must_use]
    pub fn rule_for(&self, relation: u32, number: i16, name: &ColumnName) -> Option<&str> {
        let recorded = self.numbered.omitted.get(&(relation, number));
        if let Some(history) = recorded.filter(|history| history.rule != WITHHELD) {
            return Some(&history.rule);
        }
        let is_new =
            self.withholds_new() && !self.is_examined(relation, number) && !self.is_admitted(name);
        self.rule_in_table(relation, name).or((recorded.is_some() || is_new).then_some(WITHHELD))
    }

    /// Whether the column's values may be read, unless [`Self::rule_for`] forbids that.
    #[must_use]
    pub fn is_examined(&self, relation: u32, number: i16) -> bool {
        let Examined { new_columns, highest } = &*self.numbered.examined;
        new_columns.is_none() || highest.get(&relation).is_some_and(|highest| number <= *highest)
    }

    /// Whether a column that the stream cannot identify may be replicated, unless a rule matches its
    /// name.
    #[must_use]
    pub fn trusts_name(&self, name: &ColumnName) -> bool {
        self.numbered.examined.new_columns.is_none() || self.is_admitted(name)
    }

    pub(super) fn is_admitted(&self, name: &ColumnName) -> bool {
        self.rules.admitted.iter().any(|rule| name.matches(&rule.pattern))
    }

    pub(super) fn is_withheld(&self, relation: u32, number: i16) -> bool {
        let recorded = self.numbered.omitted.get(&(relation, number));
        recorded.is_some_and(|history| history.rule == WITHHELD)
    }

    /// Returns the attribute numbers of a table's excluded and withheld columns, each with all of
    /// its names.
    pub fn of_table(&self, relation: u32) -> impl Iterator<Item = (i16, &BTreeSet<String>)> {
        self.histories(relation).map(|(number, history)| (number, &history.names))
    }

    pub(super) fn histories(&self, relation: u32) -> impl Iterator<Item = (i16, &History)> {
        let columns = self.numbered.omitted.range((relation, i16::MIN)..=(relation, i16::MAX));
        columns.map(|((_, number), history)| (*number, history))
    }

    /// Whether a column of this name would be excluded in some partition or child.
    #[must_use]
    pub fn may_be_inherited(&self, column: &str) -> bool {
        self.learned.is_inheritable(&self.rules.shard_group, column)
    }

    /// Adds a fact, and returns whether it says anything new.
    pub(super) fn add(&mut self, fact: &Fact) -> bool {
        match *fact {
            Fact::Omitted(ref column) => self.add_omitted(column),
            Fact::Admitted { relation, number } => {
                let is_new = self.is_withheld(relation, number);
                if is_new {
                    Arc::make_mut(&mut self.numbered.omitted).remove(&(relation, number));
                }
                is_new
            }
            Fact::Examined { relation, highest } => {
                let known = self.numbered.examined.highest.get(&relation);
                let is_new = known.is_none_or(|known| *known < highest);
                if is_new {
                    Arc::make_mut(&mut self.numbered.examined).highest.insert(relation, highest);
                }
                is_new
            }
            Fact::Examines(new_columns) => {
                let is_new = self.numbered.examined.new_columns != Some(new_columns);
                if is_new {
                    Arc::make_mut(&mut self.numbered.examined).new_columns = Some(new_columns);
                }
                is_new
            }
        }
    }

    fn add_omitted(&mut self, column: &Column) -> bool {
        let Column { relation, number, name, rule, .. } = column;
        let known = self.numbered.omitted.get(&(*relation, *number));
        // An exclusion outlasts an admission, so it replaces a withholding, and never the reverse.
        let has_other_rule = known.is_none_or(|known| known.rule == WITHHELD && rule != WITHHELD);
        let table = (rule != WITHHELD).then(|| (name.schema.clone(), name.table.clone()));
        let has_other_names = known.is_some_and(|known| {
            !known.names.contains(&name.column)
                || table.as_ref().is_some_and(|table| !known.tables.contains(table))
        });
        let mut is_new = has_other_rule || has_other_names;
        if is_new {
            let omitted = Arc::make_mut(&mut self.numbered.omitted);
            let history = omitted.entry((*relation, *number)).or_default();
            history.names.insert(name.column.clone());
            history.tables.extend(table);
            if has_other_rule {
                history.rule.clone_from(rule);
            }
        }
        if let Some(history) = self.numbered.omitted.get(&(*relation, *number)) {
            is_new |= LearnedNames::add(&mut self.learned, &self.rules, column, &history.names);
        }
        is_new
    }
}
