//! The commonest conditions and aggregates, a column at a time: several times as fast as row by row.

use super::evaluate::Row;
use super::fold::State;
use super::{Chunk, Env};
use crate::console::error::Result;
use crate::console::sql::expr::{Expr, Op};
use crate::console::sql::functions::Fold;
use crate::console::sql::plan::Aggregate;
use crate::console::sql::types::numeric::Numeric;
use crate::console::sql::types::{NUMERIC, Value};
use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::Int64Type;

/// The values of an expression that is one of the chunk's columns, also as a wider integer.
fn column<'a>(chunk: &'a Chunk, expr: &Expr) -> Option<&'a ArrayRef> {
    match (&expr.op, &expr.args[..]) {
        (Op::Column(id), _) => chunk.find(*id).map(|(_, array)| array),
        (Op::Cast { .. }, [inner])
            if expr.ty.is_integer() && inner.ty.is_integer() && inner.ty.bytes() <= expr.ty.bytes() =>
        {
            column(chunk, inner)
        }
        _ => None,
    }
}

/// Those of these rows that meet a condition.
pub fn passing(env: &Env, chunk: &Chunk, condition: &Expr, mut rows: Vec<u32>) -> Result<Vec<u32>> {
    if let (Op::Compare(comparison), [left, right]) = (&condition.op, &condition.args[..])
        && let Some(numbers) = column(chunk, left).and_then(|array| array.as_primitive_opt::<Int64Type>())
        && numbers.null_count() == 0
        && matches!(right.op, Op::Constant(_) | Op::Parameter(_))
        && let Value::Int(bound) = env.value(right)?
    {
        rows.retain(|row| comparison.holds(numbers.value(*row as usize).cmp(&bound)));
        return Ok(rows);
    }
    let mut passed = Vec::with_capacity(rows.len());
    for row in rows {
        passed.extend(Row::new(env, chunk, row as usize).value(condition)?.is_true().then_some(row));
    }
    Ok(passed)
}

/// Adds all rows to a count, or to a sum of a column's integers or short decimals; `place` tells each row's state. Answers the rows that
/// are left to be added one by one.
pub fn fold(chunk: &Chunk, aggregate: &Aggregate, states: &mut [State], place: impl Fn(usize) -> usize) -> Vec<usize> {
    let (all, array) = (0..chunk.rows, aggregate.args.first().map(|arg| column(chunk, arg)));
    if aggregate.filter.is_some() || aggregate.is_distinct || !aggregate.order.is_empty() {
        return all.collect();
    }
    let nulls = array.flatten().and_then(|array| array.nulls());
    let rows = all.clone().filter(|row| nulls.is_none_or(|nulls| nulls.is_valid(*row)));
    match (aggregate.fold, array) {
        (Fold::Count, None | Some(Some(_))) => rows.filter(|row| !states[place(*row)].add_short(0, 0)).collect(),
        (Fold::Sum | Fold::Average, Some(Some(array))) if aggregate.args[0].ty.is_integer() => {
            let numbers = array.as_primitive::<Int64Type>();
            rows.filter(|row| !states[place(*row)].add_short(numbers.value(*row), 0)).collect()
        }
        (Fold::Sum | Fold::Average, Some(Some(array))) if aggregate.args[0].ty == NUMERIC => {
            let texts = array.as_string::<i64>();
            let mut add = |row| {
                Numeric::short(texts.value(row)).map(|(digits, scale)| states[place(row)].add_short(digits, scale))
            };
            rows.filter(|row| add(*row) != Some(true)).collect()
        }
        _ => all.collect(),
    }
}
