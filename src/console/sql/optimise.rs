//! Moves conditions towards the tables, finds keys and the order of joins, and drops the columns that nobody reads.

use super::catalog::Origin;
use super::expr::{Column, Comparison, Expr, Ids, Op};
use super::plan::{Join, Node, Plan, Scan};
use super::syntax::JoinKind;
use super::types::{BOOL, BYTEA, DATE, INT2, INT4, INT8, TEXT, TIME, TIMESTAMP, TIMESTAMPTZ, Type, UUID, VARCHAR};
use std::sync::Arc;

/// The types whose equal values are spelled in one way, so that a key can be looked up by its text.
const LOOKED_UP: [Type; 12] = [INT2, INT4, INT8, TEXT, VARCHAR, UUID, BOOL, BYTEA, DATE, TIME, TIMESTAMP, TIMESTAMPTZ];

pub fn optimise(plan: Plan, mut needed: Ids) -> Arc<Plan> {
    let mut plan = push(plan, Vec::new());
    prune(&mut plan, &mut needed);
    Arc::new(plan)
}

/// Takes out the conditions that fit.
fn take(conditions: &mut Vec<Expr>, fits: impl Fn(&Expr) -> bool) -> Vec<Expr> {
    conditions.extract_if(.., |condition| fits(condition)).collect()
}

/// Takes out the conditions that can be tested before these columns are there.
fn take_without(conditions: &mut Vec<Expr>, columns: &[Column]) -> Vec<Expr> {
    take(conditions, |condition| !condition.reads_any(columns) && !condition.is_volatile())
}

/// The sides of an equation, turned so that the first fits.
fn equation(condition: &Expr, fits: impl Fn(&Expr, &Expr) -> bool) -> Option<[Expr; 2]> {
    let (Op::Compare(Comparison::Equal), [left, right]) = (&condition.op, &*condition.args) else { return None };
    let sides = [[left, right], [right, left]].into_iter().find(|[first, second]| fits(first, second));
    sides.filter(|_| !condition.is_volatile()).map(|sides| sides.map(Expr::clone))
}

fn take_keys(conditions: &mut Vec<Expr>, fits: impl Fn(&Expr, &Expr) -> bool) -> Vec<[Expr; 2]> {
    let mut keys = Vec::new();
    conditions.retain(|condition| equation(condition, &fits).map(|sides| keys.push(sides.map(Expr::key))).is_none());
    keys
}

/// The plan with only the rows that meet the conditions.
fn push(plan: Plan, mut conditions: Vec<Expr>) -> Plan {
    if is_plain_join(&plan) {
        let mut members = Vec::new();
        flatten(plan, &mut members, &mut conditions);
        return join_all(members, conditions);
    }
    let mut inputs: Vec<_> = plan.inputs.into_iter().map(Arc::unwrap_or_clone).collect();
    match plan.node {
        Node::Filter(own) => push(inputs.remove(0), [own, conditions].concat()),
        node @ (Node::Map(_) | Node::Expand(..)) => {
            let below = take_without(&mut conditions, &node.defined());
            filtered(push(inputs.remove(0), below).then(node), conditions)
        }
        Node::Join(join) => push_into_join(join, inputs.remove(0), inputs.remove(0), conditions),
        Node::Scan(scan) => {
            let key = take_whole_key(&scan, &mut conditions);
            filtered(Plan::new(Node::Scan(Scan { key, ..scan }), Vec::new()), conditions)
        }
        node => {
            filtered(Plan::new(node, inputs.into_iter().map(|input| push(input, Vec::new())).collect()), conditions)
        }
    }
}

/// Where the conditions read an outer row, the plan would run once for each: then it runs once, into an index.
fn filtered(plan: Plan, mut conditions: Vec<Expr>) -> Plan {
    let columns = plan.columns.clone();
    let is_own = |expr: &Expr| expr.reads().iter().all(|id| columns.iter().any(|column| column.id == *id));
    if conditions.iter().all(is_own) || !plan.free().is_empty() {
        return plan.filter(conditions);
    }
    let own = take(&mut conditions, |condition| is_own(condition) && !condition.is_volatile());
    let keys = take_keys(&mut conditions, |inner, outer| is_own(inner) && !outer.reads_any(&columns));
    plan.filter(own).then(Node::Index(keys)).filter(conditions)
}

fn take_whole_key(scan: &Scan, conditions: &mut Vec<Expr>) -> Option<Vec<Expr>> {
    let Origin::Table(table) = &scan.origin else { return None };
    let (mut rest, mut key) = (conditions.clone(), Vec::new());
    for (column, _) in scan.columns.iter().zip(&table.columns).filter(|(_, defined)| defined.key) {
        let fits = |own: &Expr, other: &Expr| {
            let is_looked_up = LOOKED_UP.contains(&column.ty) && LOOKED_UP.contains(&own.ty);
            is_looked_up && own.op == Op::Column(column.id) && !other.reads_any(&scan.columns)
        };
        let (index, [_, value]) = rest.iter().enumerate().find_map(|(index, it)| Some((index, equation(it, fits)?)))?;
        rest.remove(index);
        key.push(value);
    }
    *conditions = rest;
    (!key.is_empty()).then_some(key)
}

fn is_plain_join(plan: &Plan) -> bool {
    matches!(plan.node, Node::Join(Join { kind: JoinKind::Inner, is_lateral: false, .. }))
}

fn flatten(plan: Plan, members: &mut Vec<Plan>, conditions: &mut Vec<Expr>) {
    match &plan.node {
        Node::Join(join) if is_plain_join(&plan) => conditions.extend(join.conditions.iter().cloned()),
        _ => return members.push(plan),
    }
    plan.inputs.into_iter().for_each(|input| flatten(Arc::unwrap_or_clone(input), members, conditions));
}

/// In the order in which they were written, but that one with a key to those before it goes first.
fn join_all(members: Vec<Plan>, mut conditions: Vec<Expr>) -> Plan {
    let mut waiting: Vec<Column> = members.iter().flat_map(|member| &member.columns).copied().collect();
    let narrow = |member: Plan| {
        let others: Vec<_> = waiting.iter().filter(|column| !member.has(column.id)).copied().collect();
        let own = take_without(&mut conditions, &others);
        push(member, own)
    };
    let mut members: Vec<_> = members.into_iter().map(narrow).collect();
    let mut joined = members.remove(0);
    while !members.is_empty() {
        let is_linked = |member: &Plan| conditions.iter().any(|it| equation(it, links(&joined, member)).is_some());
        let next = members.remove(members.iter().position(is_linked).unwrap_or(0));
        waiting.retain(|column| !joined.has(column.id) && !next.has(column.id));
        let ready = take_without(&mut conditions, &waiting);
        joined = hash_join(JoinKind::Inner, joined, next, ready);
    }
    joined.filter(conditions)
}

fn links(left: &Plan, right: &Plan) -> impl Fn(&Expr, &Expr) -> bool {
    let is_of = |expr: &Expr, own: &Plan, other: &Plan| expr.reads_any(&own.columns) && !expr.reads_any(&other.columns);
    move |first, second| is_of(first, left, right) && is_of(second, right, left)
}

fn hash_join(kind: JoinKind, left: Plan, right: Plan, mut conditions: Vec<Expr>) -> Plan {
    let keys = take_keys(&mut conditions, links(&left, &right));
    let sides = [left, right].map(|side| (side.free().is_empty(), side));
    let is_repeated = sides.iter().any(|(is_constant, _)| !is_constant);
    let sides = sides
        .map(|(is_constant, side)| if is_constant && is_repeated { side.then(Node::Index(Vec::new())) } else { side });
    Plan::new(Node::Join(Join { kind, keys, conditions, is_lateral: false }), sides.into())
}

/// An outer or a lateral join.
fn push_into_join(mut join: Join, left: Plan, right: Plan, mut conditions: Vec<Expr>) -> Plan {
    let to_left = if join.kind == JoinKind::Full { Vec::new() } else { take_without(&mut conditions, &right.columns) };
    if join.kind == JoinKind::Inner {
        join.conditions.append(&mut conditions);
    }
    let to_right = match join.kind {
        _ if join.is_lateral => std::mem::take(&mut join.conditions),
        JoinKind::Full => Vec::new(),
        _ => take_without(&mut join.conditions, &left.columns),
    };
    let (left, right) = (push(left, to_left), push(right, to_right));
    let joined = match join.is_lateral {
        true => Plan::new(Node::Join(join), vec![left, right]),
        false => hash_join(join.kind, left, right, join.conditions),
    };
    filtered(joined, conditions)
}

/// `needed` grows on the way down, and from the right to the left, which a lateral side reads.
fn prune(plan: &mut Plan, needed: &mut Ids) {
    match &mut plan.node {
        Node::Map(columns) => columns.retain(|(column, _)| needed.contains(&column.id)),
        Node::Group(_, aggregates) => aggregates.retain(|(column, _)| needed.contains(&column.id)),
        Node::Recursive { columns, .. } => needed.extend(columns.iter().map(|column| column.id)),
        _ => {}
    }
    plan.columns.retain(|column| needed.contains(&column.id));
    plan.node.exprs().into_iter().for_each(|expr| expr.add_reads(needed));
    plan.inputs.iter_mut().rev().for_each(|input| prune(Arc::make_mut(input), needed));
}
