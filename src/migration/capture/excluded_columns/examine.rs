//! Decides about new columns: by the notes that tell their history, and otherwise by the catalog.
//! It is pure.
//!
//! A partition's columns are withheld if and only if its parent's are, because the replica's
//! partitions must all have the same columns.

use super::known::{Column, ColumnName, Fact, Known, WITHHELD};
use std::collections::BTreeMap;
use untorn_core::timeline::columns::{NotedColumn, TableColumns};

/// A column in the catalog that is unexamined or withheld.
#[derive(Clone)]
pub(super) struct Candidate {
    /// Its rule is [`WITHHELD`].
    pub(super) column: Column,
    /// The table's OID and the attribute number of the same column in its partition tree's root.
    pub(super) root: Option<(u32, i16)>,
}

/// What the catalog's unexamined columns are taken for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unexamined {
    /// They are older than the stream, so their names decide.
    Original,
    /// Their notes may still arrive.
    Awaited,
    /// No note will tell their history.
    Unknown,
}

impl Known {
    /// Adds the facts, and appends those that are new to `new`.
    pub(super) fn add_all(&mut self, facts: impl IntoIterator<Item = Fact>, new: &mut Vec<Fact>) {
        for fact in facts {
            if self.add(&fact) {
                new.push(fact);
            }
        }
    }

    /// Continues the history with a statement's tables, without recording that anywhere.
    pub fn assume<'a>(&mut self, tables: impl IntoIterator<Item = &'a TableColumns>) {
        self.follow(tables);
    }

    /// Continues the history with a statement's tables, and returns the new facts.
    pub(super) fn follow<'a>(
        &mut self,
        tables: impl IntoIterator<Item = &'a TableColumns>,
    ) -> Vec<Fact> {
        let mut new = Vec::new();
        for table in tables {
            // A generated column may read a later one, so the generated ones come last.
            let plain = table.columns.iter().filter(|column| !column.is_generated);
            let generated = table.columns.iter().filter(|column| column.is_generated);
            for column in plain.chain(generated) {
                let fact = self.judge_noted(table, column);
                self.add_all([fact], &mut new);
            }
            let highest = table.columns.last().map_or(0, |column| column.number);
            self.add_all([Fact::Examined { relation: table.oid, highest }], &mut new);
        }
        new
    }

    fn judge_noted(&self, table: &TableColumns, column: &NotedColumn) -> Fact {
        let relation = table.oid;
        let number = column.number;
        let name = ColumnName::new(&table.schema, &table.name, &column.name);
        let rule = match self.noted_exclusion(table, column, &name) {
            Some(rule) => rule,
            None if self.withholds_noted(table, column, &name) => WITHHELD,
            None => return Fact::Admitted { relation, number },
        };
        Fact::Omitted(Column {
            relation,
            number,
            name,
            rule: rule.to_owned(),
            has_children: table.has_children,
            is_partition: table.is_partition,
        })
    }

    /// Returns the rule that excludes a column itself, an ancestor's, or one that it reads.
    fn noted_exclusion(
        &self,
        table: &TableColumns,
        column: &NotedColumn,
        name: &ColumnName,
    ) -> Option<&str> {
        let own = self.rule_for(table.oid, column.number, name);
        let inherited = table.ancestors.iter().flat_map(|ancestor| {
            let name = ColumnName::new(&ancestor.schema, &ancestor.name, &column.name);
            self.rule_in_table(ancestor.oid, &name)
        });
        let inputs = table.derived.iter().filter(|derived| derived.column == column.number);
        let derived = inputs.filter_map(|derived| {
            Some(self.numbered.omitted.get(&(table.oid, derived.from))?.rule.as_str())
        });
        own.into_iter().chain(inherited).chain(derived).find(|rule| *rule != WITHHELD)
    }

    fn withholds_noted(
        &self,
        table: &TableColumns,
        column: &NotedColumn,
        name: &ColumnName,
    ) -> bool {
        if table.is_partition {
            return table.ancestors.iter().any(|ancestor| {
                let mut omitted = self.of_table(ancestor.oid);
                !self.is_examined(ancestor.oid, 0)
                    || omitted.any(|(_, names)| names.contains(&column.name))
            });
        }
        let is_explained = column.is_added && !self.withholds_new();
        let is_unknown = !self.is_examined(table.oid, column.number) && !is_explained;
        (is_unknown || self.is_withheld(table.oid, column.number)) && !self.is_admitted(name)
    }

    /// Decides about the catalog's candidates, among which partitions come last. Returns the new
    /// facts.
    pub(super) fn examine(
        &mut self,
        candidates: &[Candidate],
        unexamined: Unexamined,
    ) -> Vec<Fact> {
        let mut new = Vec::new();
        let mut highest = BTreeMap::new();
        for Candidate { column, root } in candidates {
            let Column { relation, number, ref name, .. } = *column;
            let was_withheld = self.is_withheld(relation, number);
            let is_new = unexamined == Unexamined::Original || !self.is_examined(relation, number);
            if is_new && unexamined == Unexamined::Awaited || !is_new && !was_withheld {
                continue;
            }

            let is_withheld = match *root {
                Some((root, number)) => self.is_withheld(root, number),
                None if self.is_admitted(name) => false,
                // A new shard, or an upgraded server, has the columns that await an admission too.
                None if unexamined == Unexamined::Original => {
                    was_withheld || self.learned.was_withheld(&self.rules.shard_group, name)
                }
                None => true,
            };
            if is_withheld {
                self.add_all([Fact::Omitted(column.clone())], &mut new);
            } else {
                self.add_all([Fact::Admitted { relation, number }], &mut new);
            }
            let known = highest.entry(relation).or_insert(number);
            *known = number.max(*known);
        }
        let examined = highest.into_iter();
        self.add_all(
            examined.map(|(relation, highest)| Fact::Examined { relation, highest }),
            &mut new,
        );
        new
    }
}
