//! A statement from its text to a plan that can run any number of times.

use super::bind::{Binder, Bound, Change, Output};
use super::catalog::{self, Origin};
use super::explain::Explanation;
use super::expr::{Column, Expr, Ids, Op};
use super::optimise::optimise;
use super::plan::{Node, Plan, Scan};
use super::syntax::{Definition, Name, Parsed, Term, parse_statement};
use super::types::zone::Zone;
use super::types::{TEXT, Type, UNKNOWN};
use super::{SqlEngine, if_small};
use crate::console::database::Table;
use crate::console::engine::{Access, Context, Description, Field};
use crate::console::error::Result;
use crate::limits::SQL_DEPTH_MAX;
use std::sync::Arc;

pub enum Outcome {
    Planned(Arc<Compiled>),
    Explained(Explanation),
    Definition(Definition),
}

pub struct Compiled {
    pub description: Description,
    pub plan: Arc<Plan>,
    /// Of a query: columns of the plan.
    pub outputs: Vec<Expr>,
    pub change: Option<Change>,
    pub as_of: Option<Expr>,
    pub point: Option<Point>,
    pub zone: Zone,
    used: Vec<(Name, Origin)>,
}

/// A query of one row by its key, which is answered with the row's own bytes and needs no thread.
pub struct Point {
    pub table: Arc<Table>,
    pub columns: Vec<Column>,
    /// Constants and parameters.
    pub key: Vec<Expr>,
    pub picked: Vec<usize>,
}

impl SqlEngine {
    pub(super) async fn compile(&self, text: &str, parameters: &[u32], context: &Arc<dyn Context>) -> Result<Outcome> {
        let parameters: Vec<_> = parameters.iter().map(|oid| if *oid == 0 { UNKNOWN } else { Type(*oid) }).collect();
        if let Some(outcome) = if_small(text, |depth| compile(text, parameters.clone(), &**context, depth)) {
            return outcome;
        }
        let (text, context) = (text.to_owned(), context.clone());
        self.workers.run(move |_| compile(&text, parameters, &*context, SQL_DEPTH_MAX)).await
    }
}

fn compile(text: &str, parameters: Vec<Type>, context: &dyn Context, depth_max: usize) -> Result<Outcome> {
    let mut binder = Binder::new(text, context, parameters, depth_max);
    let (parsed, is_explained) = parse_statement(text, depth_max)?;
    let (mut bound, change, as_of) = match parsed {
        Parsed::Definition(definition) => return Ok(Outcome::Definition(definition)),
        Parsed::Query { query, as_of } => (binder.query(&query)?, None, as_of),
        Parsed::Write(write) => binder.write(&write).map(|(bound, change)| (bound, Some(change), None))?,
    };
    let fields = bound.outputs.iter_mut().map(|output| describe(&mut binder, output)).collect::<Result<Vec<_>>>()?;
    let as_of = as_of.map(|term| as_text(&mut binder, &term)).transpose()?;
    let Bound { plan, outputs } = if change.is_some() { bound } else { binder.computed(bound) };
    let outputs: Vec<_> = outputs.into_iter().map(|output| output.expr).collect();
    let mut needed: Ids = change.iter().filter_map(|change| change.row_key).map(|column| column.id).collect();
    outputs.iter().chain(change.iter().flat_map(Change::exprs)).for_each(|expr| expr.add_reads(&mut needed));
    let plan = optimise(plan, needed);
    let access = match (&change, &as_of) {
        (Some(_), _) => Access::Write,
        // `AS OF` reads in a transaction of its own, and leaves the session's as a constant does.
        (None, None) if binder.used.iter().any(|(_, origin)| matches!(origin, Origin::Table(_))) => Access::Read,
        _ => Access::Constant,
    };
    let description = Description {
        access,
        parameters: binder.parameters.iter().map(|ty| ty.for_clients()).collect(),
        fields: (change.is_none() || !fields.is_empty()).then_some(fields),
    };
    let point = point(&plan, &outputs).filter(|_| access == Access::Read);
    let Binder { zone, used, .. } = binder;
    let compiled = Compiled { description, plan, outputs, change, as_of, point, zone, used };
    Ok(if is_explained { Outcome::Explained(Explanation::of(&compiled)) } else { Outcome::Planned(Arc::new(compiled)) })
}

fn as_text(binder: &mut Binder<'_>, term: &Term) -> Result<Expr> {
    binder.term(term).and_then(|expr| binder.convert(expr, TEXT))
}

/// Also makes the output what the client is to get: `regclass` and its like are printed as names.
fn describe(binder: &mut Binder<'_>, output: &mut Output) -> Result<Field> {
    let expr = binder.typed(output.expr.clone(), TEXT)?;
    let field = Field { name: output.name.clone(), type_oid: expr.ty.for_clients(), type_modifier: expr.modifier };
    output.expr = if expr.ty.is_reference() { binder.convert(expr, TEXT)? } else { expr };
    Ok(field)
}

fn point(plan: &Plan, outputs: &[Expr]) -> Option<Point> {
    let plan = match &plan.node {
        Node::Limit([limit, offset])
            if is_constant(limit, |rows| rows > 0) && is_constant(offset, |rows| rows == 0) =>
        {
            &plan.inputs[0]
        }
        _ => plan,
    };
    let Node::Scan(Scan { origin: Origin::Table(table), columns, key: Some(key), .. }) = &plan.node else {
        return None;
    };
    let picked = outputs.iter().map(|output| columns.iter().position(|column| output.column() == Some(*column)));
    let picked = picked.collect::<Option<_>>().filter(|_| key.iter().all(Expr::is_plain))?;
    Some(Point { table: table.clone(), columns: columns.clone(), key: key.clone(), picked })
}

fn is_constant(expr: &Expr, fits: fn(i64) -> bool) -> bool {
    matches!(&expr.op, Op::Constant(value) if fits(value.int()))
}

impl Compiled {
    pub fn reads_tables(&self) -> bool {
        self.used.iter().any(|(_, origin)| matches!(origin, Origin::Table(_)))
    }

    /// Whether its names and constants still mean what they did.
    pub fn is_current(&self, context: &dyn Context) -> bool {
        self.zone == Zone::of(context)
            && self.used.iter().all(|(name, old)| match (old, catalog::find(context, name)) {
                (Origin::Table(old), Ok(Origin::Table(new))) => Arc::ptr_eq(old, &new) || *old == new,
                (Origin::View(_), Ok(Origin::View(_))) | (Origin::System(_), Ok(Origin::System(_))) => true,
                _ => false,
            })
    }
}
