//! The value of an expression in one row.

use super::chunk::value_at;
use super::{Chunk, Env};
use crate::console::error::Result;
use crate::console::sql::errors::{fail, internal};
use crate::console::sql::expr::{Comparison, Expr, Ids, Op, Subquery, Use};
use crate::console::sql::functions::{Body, Call, Overload};
use crate::console::sql::types::array::Array;
use crate::console::sql::types::cast::cast;
use crate::console::sql::types::zone::Zone;
use crate::console::sql::types::{Type, Value, modifier, order};
use crate::limits::{SQL_CHUNK_BYTES, SQL_VALUE_BYTES_MAX};
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

pub type Arguments = SmallVec<[Value; 3]>;

#[derive(Clone, Copy)]
pub struct Row<'a> {
    env: &'a Env,
    chunk: &'a Chunk,
    index: usize,
    /// Columns whose values are these, whatever the chunk has.
    pub replaced: &'a [(u32, Value)],
    held: &'a Value,
    item: &'a Value,
}

fn is_among(key: &Value, keys: &HashSet<Value>) -> Value {
    match keys.contains(key) {
        true if !key.is_null() => true.into(),
        _ if keys.is_empty() || !(key.is_null() || keys.contains(&Value::Null)) => false.into(),
        _ => Value::Null,
    }
}

/// `AND` or `OR`: the first that is `decisive` ends it; else one that is NULL makes it NULL.
fn connect(decisive: bool, tests: &mut dyn Iterator<Item = Result<Value>>) -> Result<Value> {
    let mut result = Value::Bool(!decisive);
    for test in tests {
        match test? {
            Value::Bool(truth) if truth == decisive => return Ok(truth.into()),
            Value::Null => result = Value::Null,
            _ => {}
        }
    }
    Ok(result)
}

impl<'a> Row<'a> {
    pub fn new(env: &'a Env, chunk: &'a Chunk, index: usize) -> Self {
        Self { env, chunk, index, replaced: &[], held: &Value::Null, item: &Value::Null }
    }

    pub fn with(self, replaced: &'a [(u32, Value)]) -> Self {
        Self { replaced, ..self }
    }

    pub fn zone(&self) -> Zone {
        self.env.execution.caller.zone
    }

    pub fn meets(&self, conditions: &[Expr]) -> Result<bool> {
        for condition in conditions {
            if !self.value(condition)?.is_true() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub fn values(&self, exprs: &[Expr]) -> Result<Arguments> {
        let (mut values, mut bytes) = (Arguments::new(), 0);
        for expr in exprs {
            if bytes > SQL_VALUE_BYTES_MAX {
                return fail(
                    "54000",
                    format!("the values of a call or a row have more than {SQL_VALUE_BYTES_MAX} bytes"),
                );
            }
            let value = self.value(expr)?;
            bytes += value.bytes();
            values.push(value);
        }
        // Some values take as long as a chunk of others.
        if bytes > SQL_CHUNK_BYTES / 1_024 {
            self.env.tick()?;
        }
        Ok(values)
    }

    pub fn value(&self, expr: &Expr) -> Result<Value> {
        let args = &*expr.args;
        match &expr.op {
            Op::Column(id) => self.column(*id)?.ok_or_else(|| internal("an expression lacks a column")),
            Op::Constant(value) => Ok(value.clone()),
            Op::Parameter(index) => Ok(self.env.execution.parameters.get(*index).cloned().unwrap_or_default()),
            Op::Call(overload) => self.call(overload, args, expr.ty),
            Op::Next(sequence) => self.env.execution.caller.next_number(sequence),
            Op::Cast { is_explicit } => {
                modifier::apply(expr.ty, expr.modifier, self.cast(&args[0], expr.ty)?, *is_explicit)
            }
            Op::Key => order::key(args[0].ty, &self.value(&args[0])?),
            Op::Compare(comparison) => self.compare(*comparison, &args[0], &args[1]),
            Op::And | Op::Or => connect(expr.op == Op::Or, &mut args.iter().map(|arg| self.value(arg))),
            Op::Not => self.value(&args[0]).map(|value| (!value.is_null()).then(|| !value.is_true()).into()),
            Op::Is(truth) => self.value(&args[0]).map(|value| (value == (*truth).into()).into()),
            Op::Case => self.case(args),
            Op::Coalesce => {
                let mut values = args.iter().map(|arg| self.value(arg));
                values.find(|value| !matches!(value, Ok(Value::Null))).unwrap_or(Ok(Value::Null))
            }
            Op::Extreme(wanted) => self.extreme(*wanted, expr),
            Op::Array => Ok(Array::of(expr.ty.element().unwrap_or(expr.ty), self.values(args)?.into_vec()).into()),
            Op::Hold => Row { held: &self.value(&args[0])?, ..*self }.value(&args[1]),
            Op::Held => Ok(self.held.clone()),
            Op::Item => Ok(self.item.clone()),
            Op::Any { all } => match self.value(&args[1])? {
                Value::Null => Ok(Value::Null),
                array => self.any(*all, &args[0], &Array::read(args[1].ty, array.text())?.values),
            },
            Op::In(keys) => Ok(is_among(&self.value(&args[0])?, keys)),
            Op::Subquery(purpose, subquery) => self.subquery(*purpose, subquery, args),
        }
    }

    fn column(&self, id: u32) -> Result<Option<Value>> {
        let among = |values: &[(u32, Value)]| values.iter().find(|(known, _)| *known == id).map(|(_, it)| it.clone());
        match (among(self.replaced), self.chunk.find(id)) {
            (None, Some((column, array))) => value_at(column.ty, array.as_ref(), self.index).map(Some),
            (replaced, _) => Ok(replaced.or_else(|| among(&self.env.outer))),
        }
    }

    /// What a plan sees that runs for this row. Among `free` are also the rounds of recursive queries, which are no columns.
    pub fn inner(&self, free: &Ids) -> Result<Env> {
        let values = free.iter().filter_map(|id| self.column(*id).map(|value| Some((*id, value?))).transpose());
        Ok(Env { outer: values.collect::<Result<_>>()?, ..self.env.clone() })
    }

    pub fn call(&self, overload: &Overload, args: &[Expr], ty: Type) -> Result<Value> {
        let values = self.values(args)?;
        match overload.body {
            Body::Strict(_) if values.iter().any(Value::is_null) => Ok(Value::Null),
            Body::Strict(run) | Body::Lenient(run) | Body::Volatile(run) => {
                run(&Call { values: &values, args, ty, caller: &self.env.execution.caller })
            }
            _ => Err(internal(format_args!("{} is no plain function", overload.name))),
        }
    }

    fn cast(&self, expr: &Expr, to: Type) -> Result<Value> {
        let caller = &self.env.execution.caller;
        match self.value(expr)? {
            Value::Int(oid) if expr.ty.is_reference() && to.is_string() => {
                Ok(caller.catalog().name(expr.ty, oid).into())
            }
            Value::Text(name) if to.is_reference() => caller.catalog().number(to, &name).map(Value::Int),
            value => cast(&value, expr.ty, to, caller.zone),
        }
    }

    fn compare(&self, comparison: Comparison, left: &Expr, right: &Expr) -> Result<Value> {
        Ok(match (self.value(left)?, self.value(right)?) {
            (Value::Null, other) | (other, Value::Null) => {
                (comparison == Comparison::Distinct).then(|| !other.is_null()).into()
            }
            (first, second) => comparison.holds(order::compare(left.ty, &first, &second)?).into(),
        })
    }

    fn case(&self, args: &[Expr]) -> Result<Value> {
        for branch in args.chunks_exact(2) {
            if self.value(&branch[0])?.is_true() {
                return self.value(&branch[1]);
            }
        }
        self.value(&args[args.len() - 1])
    }

    fn extreme(&self, wanted: Ordering, expr: &Expr) -> Result<Value> {
        self.values(&expr.args)?.into_iter().filter(|value| !value.is_null()).try_fold(Value::Null, |best, value| {
            Ok(if best.is_null() || order::compare(expr.ty, &value, &best)? == wanted { value } else { best })
        })
    }

    fn any(&self, all: bool, test: &Expr, items: &[Value]) -> Result<Value> {
        connect(!all, &mut items.iter().map(|item| Row { item, ..*self }.value(test)))
    }

    fn subquery(&self, purpose: Use, subquery: &Arc<Subquery>, args: &[Expr]) -> Result<Value> {
        let found = match subquery.free.is_empty() {
            true => self.env.found_once(purpose, subquery)?,
            false => Arc::new(self.inner(&subquery.free)?.find(purpose, subquery)?),
        };
        match purpose {
            Use::Scalar if found.values.len() > 1 => {
                fail("21000", "more than one row returned by a subquery used as an expression")
            }
            Use::Scalar => Ok(found.values.first().cloned().unwrap_or_default()),
            Use::Exists => Ok((!found.values.is_empty()).into()),
            Use::Array => Ok(Array::of(subquery.output.ty, found.values.clone()).into()),
            Use::Any { all } => self.env.tick().and_then(|()| self.any(all, &args[0], &found.values)),
            Use::In => Ok(is_among(&self.value(&args[0])?, &found.keys)),
        }
    }
}
