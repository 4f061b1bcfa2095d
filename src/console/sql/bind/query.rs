//! Binds complete queries: `WITH`, `VALUES`, set operations and limits.

use super::calls::{group_key, sort_key};
use super::coerce::{common_modifier, common_type};
use super::scope::Relation;
use super::{Binder, Bound, Output};
use crate::error::{Result, SqlState};
use crate::limits::SQL_COLUMNS_MAX;
use crate::sql::errors::{fail, unsupported};
use crate::sql::expr::{Column, Expr, Op};
use crate::sql::functions::AggregateKind;
use crate::sql::plan::{Aggregate, Node, Plan};
use crate::sql::syntax::{self, Body, Name, Order, Query, SetOperation, Term};
use crate::sql::types::{BOOL, INT8, TEXT, Value};
use std::sync::Arc;

/// A common table expression from a `WITH` clause. It is planned again at each reference.
#[derive(Clone)]
pub struct Cte {
    definition: Arc<syntax::Cte>,
    /// The number of scopes that are visible to it.
    scopes: usize,
    /// The index of the first query of its `WITH` clause.
    first: usize,
    is_used: bool,
    /// Whether it is visible only because of `RECURSIVE`, to itself or to an earlier query.
    is_ahead: bool,
    /// While its recursive term is being bound: the ID and columns of the work table.
    work: Option<(u32, Vec<Output>)>,
}

/// The two sides of a set operation, after conversion to the same columns.
struct Aligned {
    plans: [Plan; 2],
    columns: Vec<Column>,
    outputs: Vec<Output>,
}

fn keys_of(outputs: &[Output]) -> Result<Vec<Expr>> {
    outputs.iter().map(|output| group_key(output.expr.clone())).collect()
}

impl Binder<'_> {
    pub fn query(&mut self, query: &Query) -> Result<Bound> {
        self.with(&query.with, |binder| {
            let mut bound = match &query.body {
                Body::Select(select) => binder.select(select, &query.order)?,
                Body::Values(rows) => {
                    binder.values(rows).and_then(|it| binder.ordered(it, &query.order))?
                }
                Body::Nested(inner) => {
                    binder.query(inner).and_then(|it| binder.ordered(it, &query.order))?
                }
                Body::Set { operation, all, sides } => {
                    let sides = [binder.query(&sides[0])?, binder.query(&sides[1])?];
                    binder
                        .combine(*operation, *all, sides)
                        .and_then(|it| binder.ordered(it, &query.order))?
                }
            };
            if query.limit.is_some() || query.offset.is_some() {
                let bounds = [
                    binder.limit_term("LIMIT", query.limit.as_ref())?,
                    binder.limit_term("OFFSET", query.offset.as_ref())?,
                ];
                bound.plan = bound.plan.then(Node::Limit(bounds));
            }
            binder.spend(bound.plan.columns.len())?;
            Ok(bound)
        })
    }

    fn limit_term(&mut self, clause: &'static str, term: Option<&Term>) -> Result<Expr> {
        term.map_or(Ok(Expr::constant(INT8, Value::Null)), |it| {
            self.scalar_only(clause, |binder| binder.argument_of(clause, it, INT8))
        })
    }

    /// Gives every output a type (text if unknown), and makes it a column of the plan.
    pub fn finalize(&mut self, mut bound: Bound) -> Result<Bound> {
        for output in &mut bound.outputs {
            output.expr = self.resolve_unknown(output.expr.clone(), TEXT)?;
        }
        Ok(self.compute_outputs(bound))
    }

    pub fn compute_outputs(&mut self, Bound { plan, mut outputs }: Bound) -> Bound {
        Bound {
            plan: self.compute(plan, outputs.iter_mut().map(|output| &mut output.expr)),
            outputs,
        }
    }

    fn ordered(&mut self, bound: Bound, order: &[Order]) -> Result<Bound> {
        if order.is_empty() {
            return Ok(bound);
        }
        let Bound { plan, mut outputs } = self.finalize(bound)?;
        let (keys, _) = self.within(Relation::new("", outputs.clone()).into(), |binder| {
            let key = |it: &Order| {
                let key = binder
                    .scalar_only("ORDER BY", |inner| inner.order_term(&it.term, &mut outputs))?;
                binder.note_ordering(std::slice::from_ref(&key));
                sort_key(key, it)
            };
            order.iter().map(key).collect()
        })?;
        Ok(Bound { plan: plan.sort(keys), outputs })
    }

    fn values(&mut self, rows: &[Vec<Term>]) -> Result<Bound> {
        let rows: Vec<_> = self.scalar_only("VALUES", |binder| {
            rows.iter().map(|row| binder.terms(row)).collect::<Result<_>>()
        })?;
        let width = rows.first().map_or(0, Vec::len);
        if width > SQL_COLUMNS_MAX || rows.iter().any(|row| row.len() != width) {
            return fail(
                SqlState::SYNTAX_ERROR,
                format!(
                    "VALUES lists must all be the same length, with at most {SQL_COLUMNS_MAX} \
                     entries"
                ),
            );
        }
        let column = |index| {
            self.common_column(
                "VALUES",
                &rows.iter().map(|row: &Vec<Expr>| &row[index]).collect::<Vec<_>>(),
            )
        };
        let columns = (0..width).map(column).collect::<Result<Vec<_>>>()?;
        let convert = |row: Vec<Expr>| {
            row.into_iter().zip(&columns).map(|(it, to)| self.convert(it, to.ty)).collect()
        };
        let rows = rows.into_iter().map(convert).collect::<Result<_>>()?;
        let outputs = (1..)
            .zip(&columns)
            .map(|(number, column)| Output::new(format!("column{number}"), *column))
            .collect();
        Ok(Bound { plan: Plan::new(Node::Values(columns, rows), Vec::new()), outputs })
    }

    fn common_column(&mut self, construct: &str, exprs: &[&Expr]) -> Result<Column> {
        let ty = common_type(construct, exprs.iter().map(|expr| expr.ty))?;
        Ok(self.new_column(ty, common_modifier(ty, exprs.iter().copied())))
    }

    /// Converts the results of two queries to the same columns.
    fn align(&mut self, sides: [Bound; 2]) -> Result<Aligned> {
        let [left, right] = sides;
        if left.outputs.len() != right.outputs.len() {
            return fail(
                SqlState::SYNTAX_ERROR,
                "each query of a UNION, INTERSECT or EXCEPT must have the same number of columns",
            );
        }
        let mut maps = [Vec::new(), Vec::new()];
        let mut columns = Vec::new();
        let mut outputs = Vec::new();
        for (first, second) in left.outputs.into_iter().zip(right.outputs) {
            let column = self.common_column("UNION", &[&first.expr, &second.expr])?;
            maps[0].push((column, self.convert(first.expr, column.ty)?));
            maps[1].push((column, self.convert(second.expr, column.ty)?));
            columns.push(column);
            outputs.push(Output::new(first.name, column));
        }
        let [first, second] = maps;
        Ok(Aligned { plans: [left.plan.map(first), right.plan.map(second)], columns, outputs })
    }

    fn combine(&mut self, operation: SetOperation, all: bool, sides: [Bound; 2]) -> Result<Bound> {
        let Aligned { plans, outputs, .. } = self.align(sides)?;
        let plan = match (operation, all) {
            (SetOperation::Union, true) => Plan::new(Node::Union, plans.into()),
            (SetOperation::Union, false) => Plan::new(Node::Union, plans.into())
                .then(Node::Group(keys_of(&outputs)?, Vec::new())),
            _ => self.intersect_or_except(operation, all, plans, keys_of(&outputs)?)?,
        };
        Ok(Bound { plan, outputs })
    }

    /// Plans `INTERSECT` or `EXCEPT` by counting how often each row occurs on each side.
    fn intersect_or_except(
        &mut self,
        operation: SetOperation,
        all: bool,
        [left, right]: [Plan; 2],
        keys: Vec<Expr>,
    ) -> Result<Plan> {
        let is_left = self.new_column(BOOL, -1);
        let marked = [(left, true), (right, false)]
            .map(|(plan, flag)| plan.map(vec![(is_left, Expr::constant(BOOL, flag))]));
        let counts = [true, false].map(|flag| {
            let filter = Some(Expr::predicate(Op::Is(Some(flag)), [is_left.into()]));
            (
                self.new_column(INT8, -1),
                Aggregate { filter, ..Aggregate::new(AggregateKind::Count, Vec::new()) },
            )
        });
        let one = Expr::constant(INT8, 1);
        let least = Op::Extreme(std::cmp::Ordering::Less);
        let [mut left, right] = counts.each_ref().map(|(column, _)| Expr::from(*column));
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
        with: &[Arc<syntax::Cte>],
        bind: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut names = std::collections::HashSet::new();
        if let Some(duplicate) = with.iter().find(|cte| !names.insert(&cte.alias.name)) {
            return fail(
                SqlState::DUPLICATE_ALIAS,
                format!("WITH query name \"{}\" specified more than once", duplicate.alias.name),
            );
        }
        let outer_ctes = self.ctes.len();
        let scopes = self.scopes.len();
        self.ctes.extend(with.iter().map(|it| Cte {
            definition: it.clone(),
            scopes,
            first: outer_ctes,
            is_used: false,
            is_ahead: false,
            work: None,
        }));
        let bound = self.nested(bind)?;
        self.ctes.truncate(outer_ctes);
        Ok(bound)
    }

    pub(super) fn cte_named(&mut self, name: &Name) -> Result<Option<(Plan, Relation)>> {
        let has_name =
            |cte: &Cte| name.parts.len() == 1 && cte.definition.alias.name == name.last();
        self.spend(self.ctes.len() / 16)?;
        let Some(index) = self.ctes.iter().rposition(has_name) else { return Ok(None) };
        let cte = self.ctes[index].clone();
        self.ctes[index].is_used = true;
        let bound = match &cte.work {
            Some((work, outputs)) => self.work_table(*work, outputs),
            None if cte.is_ahead => {
                return unsupported(
                    "a reference to a later WITH query, or recursion other than after UNION",
                );
            }
            None => self.expand(index, &cte)?,
        };
        Ok(Some((
            bound.plan,
            Relation::new("", bound.outputs).renamed(Some(&cte.definition.alias))?,
        )))
    }

    fn work_table(&mut self, work: u32, outputs: &[Output]) -> Bound {
        let columns: Vec<_> =
            outputs.iter().map(|it| self.new_column(it.expr.ty, it.expr.modifier)).collect();
        let outputs = outputs
            .iter()
            .zip(&columns)
            .map(|(output, column)| Output::new(&output.name, *column))
            .collect();
        Bound { plan: Plan::new(Node::WorkTable(work, columns), Vec::new()), outputs }
    }

    /// Plans a CTE, with only the names that were visible where it was defined.
    fn expand(&mut self, index: usize, cte: &Cte) -> Result<Bound> {
        let hidden_scopes = self.scopes.split_off(cte.scopes);
        let hidden_ctes = self.ctes.split_off(index);
        let ahead =
            hidden_ctes.iter().filter(|it| it.first == cte.first && it.definition.is_recursive);
        self.ctes.extend(ahead.map(|it| Cte { is_ahead: true, work: None, ..it.clone() }));
        self.spend(self.ctes.len() / 16)?;
        let may_repeat = hidden_scopes.iter().any(|scope| !scope.relations.is_empty())
            || hidden_ctes.iter().any(|it| it.work.is_some());
        let volatile_calls = self.volatile_calls;
        let bound = match self.recursive(cte)? {
            Some(bound) => bound,
            None => self.query(&cte.definition.query).and_then(|bound| self.finalize(bound))?,
        };
        self.scopes.extend(hidden_scopes);
        self.ctes.truncate(index);
        self.ctes.extend(hidden_ctes);
        if self.volatile_calls == volatile_calls || !(cte.is_used || may_repeat) {
            return Ok(bound);
        }
        if cte.is_used || !bound.plan.outer_refs().is_empty() {
            return unsupported(
                "multiple references to a WITH query that calls a volatile function",
            );
        }
        Ok(Bound { plan: bound.plan.then(Node::Index(Vec::new())), ..bound })
    }

    fn recursive(&mut self, cte: &Cte) -> Result<Option<Bound>> {
        let query = &cte.definition.query;
        let Body::Set { operation: SetOperation::Union, all, sides } = &query.body else {
            return Ok(None);
        };
        if !cte.definition.is_recursive || !query.is_bare() {
            return Ok(None);
        }
        let work = self.new_id();
        let seed = self.query(&sides[0]).and_then(|bound| self.finalize(bound))?;
        self.ctes.push(Cte {
            work: Some((work, seed.outputs.clone())),
            is_used: false,
            ..cte.clone()
        });
        let step = self.query(&sides[1])?;
        if !self.ctes.pop().is_some_and(|inner| inner.is_used) {
            return self.combine(SetOperation::Union, *all, [seed, step]).map(Some);
        }
        let types: Vec<_> = seed.outputs.iter().map(|output| output.expr.ty).collect();
        let Aligned { plans, columns, outputs } = self.align([seed, step])?;
        if !columns.iter().map(|column| column.ty).eq(types) {
            return fail(
                SqlState::DATATYPE_MISMATCH,
                "the columns of a recursive query must have the types of its non-recursive term; \
                 cast them in that term",
            );
        }
        let keys = if *all { None } else { Some(keys_of(&outputs)?) };
        Ok(Some(Bound {
            plan: Plan::new(Node::Recursive { work, columns, keys }, plans.into()),
            outputs,
        }))
    }
}
