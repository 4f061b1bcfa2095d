//! Whole queries: `WITH`, `VALUES`, operations on sets, and limits.

use super::calls::{group_key, sort_key};
use super::coerce::{common_modifier, common_type};
use super::scope::Relation;
use super::{Binder, Bound, Output};
use crate::console::error::Result;
use crate::console::sql::errors::{fail, refuse};
use crate::console::sql::expr::{Column, Expr, Op};
use crate::console::sql::functions::Fold;
use crate::console::sql::plan::{Aggregate, Node, Plan};
use crate::console::sql::syntax::{self, Body, Name, Order, Query, SetOperation, Term};
use crate::console::sql::types::{BOOL, INT8, TEXT, Value};
use crate::limits::SQL_COLUMNS_MAX;
use std::sync::Arc;

/// A query of a `WITH` clause. It is planned anew wherever it is named.
#[derive(Clone)]
pub struct Common {
    written: Arc<syntax::Common>,
    /// How many scopes it sees.
    scopes: usize,
    is_used: bool,
    /// Within its own recursive part: what stands for the last round's rows.
    work: Option<(u32, Vec<Output>)>,
}

fn keys_of(outputs: &[Output]) -> Result<Vec<Expr>> {
    outputs.iter().map(|output| group_key(output.expr.clone())).collect()
}

impl Binder<'_> {
    pub fn query(&mut self, query: &Query) -> Result<Bound> {
        self.with(&query.with, |binder| {
            let mut bound = match &query.body {
                Body::Select(select) => binder.select(select, &query.order)?,
                Body::Values(rows) => binder.values(rows).and_then(|it| binder.ordered(it, &query.order))?,
                Body::Nested(inner) => binder.query(inner).and_then(|it| binder.ordered(it, &query.order))?,
                Body::Set { operation, all, sides } => {
                    let sides = [binder.query(&sides[0])?, binder.query(&sides[1])?];
                    binder.combine(*operation, *all, sides).and_then(|it| binder.ordered(it, &query.order))?
                }
            };
            if query.limit.is_some() || query.offset.is_some() {
                let bounds =
                    [binder.bound("LIMIT", query.limit.as_ref())?, binder.bound("OFFSET", query.offset.as_ref())?];
                bound.plan = bound.plan.then(Node::Limit(bounds));
            }
            binder.spend(bound.plan.columns.len())?;
            Ok(bound)
        })
    }

    fn bound(&mut self, clause: &'static str, term: Option<&Term>) -> Result<Expr> {
        term.map_or(Ok(Expr::constant(INT8, Value::Null)), |it| {
            self.plainly(clause, |binder| binder.argument_of(clause, it, INT8))
        })
    }

    /// With a type for every column.
    pub fn settled(&mut self, mut bound: Bound) -> Result<Bound> {
        for output in &mut bound.outputs {
            output.expr = self.typed(output.expr.clone(), TEXT)?;
        }
        Ok(self.computed(bound))
    }

    pub fn computed(&mut self, Bound { plan, mut outputs }: Bound) -> Bound {
        Bound { plan: self.compute(plan, outputs.iter_mut().map(|output| &mut output.expr)), outputs }
    }

    fn ordered(&mut self, bound: Bound, order: &[Order]) -> Result<Bound> {
        if order.is_empty() {
            return Ok(bound);
        }
        let Bound { plan, mut outputs } = self.settled(bound)?;
        let (keys, _) = self.within(Relation::of("", outputs.clone()).into(), |binder| {
            let key = |it: &Order| {
                sort_key(binder.plainly("ORDER BY", |inner| inner.order_term(&it.term, &mut outputs))?, it)
            };
            order.iter().map(key).collect()
        })?;
        Ok(Bound { plan: plan.sort(keys), outputs })
    }

    fn values(&mut self, rows: &[Vec<Term>]) -> Result<Bound> {
        let rows: Vec<_> =
            self.plainly("VALUES", |binder| rows.iter().map(|row| binder.terms(row)).collect::<Result<_>>())?;
        let width = rows.first().map_or(0, Vec::len);
        if width > SQL_COLUMNS_MAX || rows.iter().any(|row| row.len() != width) {
            return fail("42601", format!("VALUES lists must all be the same length, of at most {SQL_COLUMNS_MAX}"));
        }
        let column =
            |at| self.common_column("VALUES", &rows.iter().map(|row: &Vec<Expr>| &row[at]).collect::<Vec<_>>());
        let columns = (0..width).map(column).collect::<Result<Vec<_>>>()?;
        let convert = |row: Vec<Expr>| row.into_iter().zip(&columns).map(|(it, to)| self.convert(it, to.ty)).collect();
        let rows = rows.into_iter().map(convert).collect::<Result<_>>()?;
        let outputs =
            (1..).zip(&columns).map(|(number, column)| Output::of(format!("column{number}"), *column)).collect();
        Ok(Bound { plan: Plan::new(Node::Values(columns, rows), Vec::new()), outputs })
    }

    fn common_column(&mut self, place: &str, exprs: &[&Expr]) -> Result<Column> {
        let ty = common_type(place, exprs.iter().map(|expr| expr.ty))?;
        Ok(self.column(ty, common_modifier(ty, exprs.iter().copied())))
    }

    /// Gives the results of two queries the same columns.
    fn align(&mut self, sides: [Bound; 2]) -> Result<([Plan; 2], Vec<Column>, Vec<Output>)> {
        let [left, right] = sides;
        if left.outputs.len() != right.outputs.len() {
            return fail("42601", "each query of a UNION, INTERSECT or EXCEPT must have the same number of columns");
        }
        let (mut maps, mut columns, mut outputs) = ([Vec::new(), Vec::new()], Vec::new(), Vec::new());
        for (first, second) in left.outputs.into_iter().zip(right.outputs) {
            let column = self.common_column("UNION", &[&first.expr, &second.expr])?;
            maps[0].push((column, self.convert(first.expr, column.ty)?));
            maps[1].push((column, self.convert(second.expr, column.ty)?));
            columns.push(column);
            outputs.push(Output::of(first.name, column));
        }
        let [first, second] = maps;
        Ok(([left.plan.map(first), right.plan.map(second)], columns, outputs))
    }

    fn combine(&mut self, operation: SetOperation, all: bool, sides: [Bound; 2]) -> Result<Bound> {
        let (plans, _, outputs) = self.align(sides)?;
        let plan = match (operation, all) {
            (SetOperation::Union, true) => Plan::new(Node::Union, plans.into()),
            (SetOperation::Union, false) => {
                Plan::new(Node::Union, plans.into()).then(Node::Group(keys_of(&outputs)?, Vec::new()))
            }
            _ => self.counted(operation, all, plans, keys_of(&outputs)?)?,
        };
        Ok(Bound { plan, outputs })
    }

    /// `INTERSECT` and `EXCEPT` count how often each side has a row.
    fn counted(
        &mut self,
        operation: SetOperation,
        all: bool,
        [left, right]: [Plan; 2],
        keys: Vec<Expr>,
    ) -> Result<Plan> {
        let is_left = self.column(BOOL, -1);
        let marked =
            [(left, true), (right, false)].map(|(plan, mark)| plan.map(vec![(is_left, Expr::constant(BOOL, mark))]));
        let counts = [true, false].map(|mark| {
            let filter = Some(Expr::test(Op::Is(Some(mark)), [is_left.into()]));
            (self.column(INT8, -1), Aggregate { filter, ..Aggregate::of(Fold::Count, Vec::new()) })
        });
        let (one, least) = (Expr::constant(INT8, 1), Op::Extreme(std::cmp::Ordering::Less));
        let (mut left, right) = (Expr::from(counts[0].0), Expr::from(counts[1].0));
        if !all {
            left = Expr::new(least.clone(), INT8, [left, one.clone()]);
        }
        let times = match operation {
            SetOperation::Except => self.call("-", vec![left, right])?,
            _ => Expr::new(least, INT8, [left, right]),
        };
        let (repeat, _) = self.set_call("generate_series", vec![one, times])?;
        Ok(Plan::new(Node::Union, marked.into())
            .then(Node::Group(keys, counts.into()))
            .then(Node::Expand(vec![repeat], None)))
    }

    pub(super) fn with<T>(
        &mut self,
        with: &[Arc<syntax::Common>],
        bind: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut names = std::collections::HashSet::new();
        if let Some(twice) = with.iter().find(|common| !names.insert(&common.alias.name)) {
            return fail("42712", format!("WITH query name \"{}\" specified more than once", twice.alias.name));
        }
        let (known, scopes) = (self.commons.len(), self.scopes.len());
        self.commons.extend(with.iter().map(|it| Common { written: it.clone(), scopes, is_used: false, work: None }));
        let bound = self.nested(bind)?;
        self.commons.truncate(known);
        Ok(bound)
    }

    pub(super) fn common_named(&mut self, name: &Name) -> Result<Option<(Plan, Relation)>> {
        let is_meant = |common: &Common| name.parts.len() == 1 && common.written.alias.name == name.last();
        self.spend(self.commons.len() / 16)?;
        let Some(index) = self.commons.iter().rposition(is_meant) else { return Ok(None) };
        let common = self.commons[index].clone();
        self.commons[index].is_used = true;
        let bound = match &common.work {
            Some((work, outputs)) => self.last_round(*work, outputs),
            None => self.expand(index, &common)?,
        };
        Ok(Some((bound.plan, Relation::of("", bound.outputs).renamed(Some(&common.written.alias))?)))
    }

    fn last_round(&mut self, work: u32, outputs: &[Output]) -> Bound {
        let columns: Vec<_> = outputs.iter().map(|it| self.column(it.expr.ty, it.expr.modifier)).collect();
        let outputs = outputs.iter().zip(&columns).map(|(output, column)| Output::of(&output.name, *column)).collect();
        Bound { plan: Plan::new(Node::Work(work, columns), Vec::new()), outputs }
    }

    /// Plans it with only what it could see where it was written.
    fn expand(&mut self, index: usize, common: &Common) -> Result<Bound> {
        let hidden = (self.scopes.split_off(common.scopes), self.commons.split_off(index));
        let volatile_calls = self.volatile_calls;
        let bound = match self.recursive(common)? {
            Some(bound) => bound,
            None => self.query(&common.written.query).and_then(|bound| self.settled(bound))?,
        };
        self.scopes.extend(hidden.0);
        self.commons.extend(hidden.1);
        if common.is_used && self.volatile_calls > volatile_calls {
            return refuse("naming a WITH query twice that calls random() or its like");
        }
        Ok(bound)
    }

    fn recursive(&mut self, common: &Common) -> Result<Option<Bound>> {
        let query = &common.written.query;
        let Body::Set { operation: SetOperation::Union, all, sides } = &query.body else { return Ok(None) };
        if !common.written.is_recursive || !query.is_bare() {
            return Ok(None);
        }
        let (work, seed) = (self.id(), self.query(&sides[0]).and_then(|bound| self.settled(bound))?);
        self.commons.push(Common { work: Some((work, seed.outputs.clone())), is_used: false, ..common.clone() });
        let step = self.query(&sides[1])?;
        if !self.commons.pop().is_some_and(|own| own.is_used) {
            return self.combine(SetOperation::Union, *all, [seed, step]).map(Some);
        }
        let types: Vec<_> = seed.outputs.iter().map(|output| output.expr.ty).collect();
        let (plans, columns, outputs) = self.align([seed, step])?;
        if !columns.iter().map(|column| column.ty).eq(types) {
            return fail(
                "42804",
                "the columns of a recursive query must have the types of its first part: cast them there",
            );
        }
        let keys = if *all { None } else { Some(keys_of(&outputs)?) };
        Ok(Some(Bound { plan: Plan::new(Node::Recursive { work, columns, keys }, plans.into()), outputs }))
    }
}
