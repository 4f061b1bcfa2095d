//! The `FROM` clause.

use super::scope::{Relation, Scope, named};
use super::{Binder, Output};
use crate::error::{Result, SqlError, SqlState};
use crate::sql::catalog;
use crate::sql::errors::fail;
use crate::sql::expr::{Column, Expr, Op};
use crate::sql::plan::{Node, Plan, Scan};
use crate::sql::syntax::{Alias, Call, JoinKind, JoinOn, Name, Source};
use crate::sql::types::INT8;

/// The conditions and merged columns that a join derives from its `USING` columns.
#[derive(Default)]
struct Merged {
    conditions: Vec<Expr>,
    computed: Vec<(Column, Expr)>,
    outputs: Vec<Output>,
}

impl Binder<'_> {
    /// Binds a `FROM` item. `before` has the items to its left, which a lateral item can see.
    pub(super) fn source(&mut self, source: &Source, before: &Scope) -> Result<(Plan, Scope)> {
        let (plan, relation, alias) = match source {
            Source::Join { kind, sides, on } => {
                return self.nested(|binder| binder.join(*kind, sides, on, before));
            }
            Source::Table { name, alias, is_only } => {
                let (plan, relation) =
                    self.cte_named(name)?.map_or_else(|| self.table(name, *is_only), Ok)?;
                (plan, relation, alias)
            }
            Source::Query { query, alias, is_lateral } => {
                let visible = if *is_lateral { before.clone() } else { Scope::default() };
                let (bound, _) = self.within(visible, |binder| {
                    binder.query(query).and_then(|it| binder.finalize(it))
                })?;
                (bound.plan, Relation::new("", bound.outputs), alias)
            }
            Source::Function { call, alias, with_ordinality } => {
                let bind =
                    |binder: &mut Self| binder.function(call, alias.as_ref(), *with_ordinality);
                let ((plan, relation), _) = self.within(before.clone(), bind)?;
                (plan, relation, alias)
            }
        };
        self.spend(relation.columns.len())?;
        Ok((plan, relation.renamed(alias.as_ref())?.into()))
    }

    fn table(&mut self, name: &Name, is_only: bool) -> Result<(Plan, Relation)> {
        if !is_only && let Some(parent) = self.parent(name)? {
            return Ok(parent);
        }
        let (scan, relation) = self.scan(name)?;
        Ok((Plan::new(Node::Scan(scan), Vec::new()), relation))
    }

    pub(super) fn scan(&mut self, name: &Name) -> Result<(Scan, Relation)> {
        let origin = catalog::find(self.context, name)
            .map_err(|error| self.with_position(error, name.offset))?;
        let mut relation = Relation {
            schema: Some(origin.schema().to_owned()),
            ..Relation::new(name.last(), Vec::new())
        };
        let mut columns = Vec::new();
        for attribute in origin.attributes(self.sources) {
            let column = self.new_column(attribute.ty, attribute.modifier);
            self.collations.add_column(column, &attribute.collations);
            relation.key.extend(attribute.is_key.then_some(column.id));
            relation.columns.push(Output::new(attribute.name, column));
            columns.push(column);
        }
        self.used.push((name.clone(), origin.clone()));
        Ok((Scan { origin, columns, row_key: None, key: None }, relation))
    }

    fn function(
        &mut self,
        call: &Call,
        alias: Option<&Alias>,
        with_ordinality: bool,
    ) -> Result<(Plan, Relation)> {
        let args = self.scalar_only("functions in FROM", |binder| binder.terms(&call.arguments))?;
        // `unnest(a, b)` is two calls side by side.
        let argument_lists: Vec<_> = if call.name == "unnest" {
            args.into_iter().map(|arg| vec![arg]).collect()
        } else {
            vec![args]
        };
        let name =
            alias.filter(|_| argument_lists.len() == 1).map_or(&call.name, |alias| &alias.name);
        let mut calls = Vec::new();
        let mut outputs = Vec::new();
        for args in argument_lists {
            let (call, columns) = self.set_call(&call.name, args)?;
            calls.push(call);
            outputs.extend(columns);
        }
        outputs
            .iter_mut()
            .filter(|output| output.name.is_empty())
            .for_each(|output| output.name.clone_from(name));
        let ordinality = with_ordinality.then(|| self.new_column(INT8, -1));
        outputs.extend(ordinality.map(|column| Output::new("ordinality", column)));
        Ok((
            Plan::one_row().then(Node::Expand(calls, ordinality)),
            Relation::new(&call.name, outputs),
        ))
    }

    fn join(
        &mut self,
        kind: JoinKind,
        sides: &[Source; 2],
        on: &JoinOn,
        before: &Scope,
    ) -> Result<(Plan, Scope)> {
        let (left, mut left_scope) = self.source(&sides[0], before)?;
        self.spend(before.columns.len() + left_scope.columns.len())?;
        let (right, mut right_scope) =
            self.source(&sides[1], &before.clone().concat(left_scope.clone())?)?;
        if matches!(kind, JoinKind::Right | JoinKind::Full)
            && right.outer_refs().iter().any(|id| left.has(*id))
        {
            return fail(
                SqlState::INVALID_COLUMN_REFERENCE,
                "a LATERAL reference requires an INNER or LEFT join",
            );
        }
        let shared = match on {
            JoinOn::Using(names) => names.clone(),
            JoinOn::Natural => {
                let names = left_scope.columns.iter().map(|column| column.name.clone());
                names
                    .filter(|name| right_scope.columns.iter().any(|column| column.name == *name))
                    .collect()
            }
            JoinOn::Nothing | JoinOn::Condition(_) => Vec::new(),
        };
        let mut merged = Merged::default();
        for name in &shared {
            let sides = [take_column(&mut left_scope, name)?, take_column(&mut right_scope, name)?];
            self.merge(kind, name, sides, &mut merged)?;
        }
        let scope = Scope { relations: Vec::new(), columns: merged.outputs }
            .concat(left_scope)?
            .concat(right_scope)?;
        let condition = if let JoinOn::Condition(term) = on { Some(term) } else { None };
        let (mut conditions, scope) =
            self.within(scope, |binder| binder.conditions("JOIN conditions", condition))?;
        conditions.extend(merged.conditions);
        let plan = match kind {
            JoinKind::Right => right.join(JoinKind::Left, left, conditions),
            _ => left.join(kind, right, conditions),
        };
        Ok((plan.map(merged.computed), scope))
    }

    fn merge(
        &mut self,
        kind: JoinKind,
        name: &str,
        [left, right]: [Expr; 2],
        merged: &mut Merged,
    ) -> Result {
        let either = self.unified("JOIN/USING", Op::Coalesce, vec![left.clone(), right.clone()])?;
        merged.conditions.push(self.binary("=", left, right)?);
        let expr = match kind {
            JoinKind::Full => either,
            _ => either.args[usize::from(kind == JoinKind::Right)].clone(),
        };
        let column = expr.column().unwrap_or_else(|| {
            let column = self.new_column(expr.ty, expr.modifier);
            merged.computed.push((column, expr));
            column
        });
        merged.outputs.push(Output::new(name, column));
        Ok(())
    }
}

fn take_column(scope: &mut Scope, name: &str) -> Result<Expr> {
    let missing = || {
        SqlError::new(
            SqlState::UNDEFINED_COLUMN,
            format!("column \"{name}\" specified in USING clause does not exist in both tables"),
        )
    };
    let expr = named(&scope.columns, name)?.ok_or_else(missing)?.expr.clone();
    scope.columns.retain(|column| column.name != name);
    Ok(expr)
}
