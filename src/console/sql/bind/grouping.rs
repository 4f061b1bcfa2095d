//! `GROUP BY`: what a grouped query may read.

use super::Binder;
use super::calls::group_key;
use super::scope::Scope;
use crate::console::error::Result;
use crate::console::sql::errors::fail;
use crate::console::sql::expr::{Column, Expr, Ids};
use crate::console::sql::plan::{Node, Plan};

pub struct Grouping {
    /// Keys that are no plain columns.
    computed: Vec<(Column, Expr)>,
    /// The input's columns that have no one value in a group.
    loose: Ids,
    scope: Scope,
}

impl Binder<'_> {
    pub(super) fn group(&mut self, input: Plan, keys: Vec<Expr>) -> Result<(Plan, Grouping)> {
        let scope = self.scopes.last().cloned().unwrap_or_default();
        let mut loose: Ids = input.columns.iter().map(|column| column.id).collect();
        let (mut computed, mut compared) = (Vec::new(), Vec::new());
        for key in keys {
            let column = key.column().unwrap_or_else(|| {
                let column = self.column(key.ty, key.modifier);
                computed.push((column, key));
                column
            });
            loose.remove(&column.id);
            compared.push(group_key(column.into())?);
        }
        // A primary key settles its whole row.
        for relation in scope.relations.iter().filter(|relation| !relation.key.is_empty()) {
            if relation.key.iter().all(|id| !loose.contains(id)) {
                relation.columns.iter().filter_map(|it| it.expr.column()).for_each(|it| _ = loose.remove(&it.id));
            }
        }
        let aggregates = std::mem::take(&mut self.collected.aggregates);
        Ok((input.map(computed.clone()).then(Node::Group(compared, aggregates)), Grouping { computed, loose, scope }))
    }
}

impl Grouping {
    /// Makes an expression of the input's rows one of the groups.
    pub fn adapt(&self, expr: &mut Expr) -> Result {
        *expr = self.with_keys(expr);
        match expr.reads().intersection(&self.loose).next() {
            Some(id) => {
                let name = self.scope.describe(*id);
                let rule = "must appear in the GROUP BY clause or be used in an aggregate function";
                fail("42803", format!("column \"{name}\" {rule}"))
            }
            None => Ok(()),
        }
    }

    fn with_keys(&self, expr: &Expr) -> Expr {
        match self.computed.iter().find(|(_, key)| key == expr) {
            Some((column, _)) => (*column).into(),
            None => Expr { args: expr.args.iter().map(|arg| self.with_keys(arg)).collect(), ..expr.clone() },
        }
    }
}
