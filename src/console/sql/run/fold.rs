//! Aggregates, by PostgreSQL's formulas.

use super::evaluate::{Arguments, Row};
use super::memory::Budget;
use super::repeated::key_bytes;
use crate::console::error::Result;
use crate::console::sql::errors::fail;
use crate::console::sql::functions::Fold;
use crate::console::sql::plan::{Aggregate, SortKey};
use crate::console::sql::types::array::print_element;
use crate::console::sql::types::cast::checked_float;
use crate::console::sql::types::numeric::Numeric;
use crate::console::sql::types::text_form::{fitted, parse};
use crate::console::sql::types::zone::Zone;
use crate::console::sql::types::{INT8, Type, Value, json, order};
use crate::limits::SQL_VALUE_BYTES_MAX;
use std::cmp::Ordering;
use std::collections::HashSet;

/// Of one aggregate in one group.
#[derive(Default)]
pub struct State {
    count: i64,
    /// The sum of integers and short decimals: its digits, and how many of them stand behind the point.
    digits: i128,
    scale: u32,
    /// The sum of other values, or the extreme.
    value: Value,
    more: Option<Box<More>>,
}

/// What only some aggregates need.
#[derive(Default)]
struct More {
    squares: Value,
    text: String,
    seen: HashSet<Arguments>,
    /// Keys and arguments that wait to be sorted.
    waiting: Vec<(Vec<Value>, Arguments)>,
}

fn compare_rows(order: &[SortKey], left: &[Value], right: &[Value]) -> Ordering {
    let compare = |(order, (left, right)): (&SortKey, (&Value, &Value))| {
        let is_reversed = if left.is_null() || right.is_null() { order.nulls_first } else { order.descending };
        if is_reversed { order::compare_keys(right, left) } else { order::compare_keys(left, right) }
    };
    order.iter().zip(left.iter().zip(right)).map(compare).find(|it| it.is_ne()).unwrap_or(Ordering::Equal)
}

fn increase(sum: &mut Value, value: &Value, ty: Type) -> Result {
    match (&mut *sum, value) {
        (Value::Numeric(sum), Value::Numeric(number)) => sum.increase(number)?,
        (Value::Float(old), Value::Float(new)) => {
            *sum = checked_float(ty, *old + new, old.is_finite() && new.is_finite(), false)?
        }
        (Value::Interval(sum), Value::Interval(interval)) => *sum = sum.plus(*interval)?,
        _ => *sum = value.clone(),
    }
    Ok(())
}

impl State {
    fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// Adds a number to a sum or a count, unless the digits would be too many.
    #[inline]
    pub fn add_short(&mut self, digits: i64, scale: u32) -> bool {
        let widened =
            |digits: i128, by: u32| if by == 0 { Some(digits) } else { digits.checked_mul(10_i128.checked_pow(by)?) };
        let wider = self.scale.max(scale);
        let sum = widened(self.digits, wider - self.scale).zip(widened(digits.into(), wider - scale));
        let Some(sum) = sum.and_then(|(sum, digits)| sum.checked_add(digits)) else { return false };
        (self.digits, self.scale, self.count) = (sum, wider, self.count + 1);
        true
    }

    /// `ty` is that of the result.
    pub fn add(&mut self, aggregate: &Aggregate, ty: Type, row: Row<'_>, budget: &mut Budget) -> Result {
        if !row.meets(aggregate.filter.as_slice())? {
            return Ok(());
        }
        let (values, had_more) = (row.values(&aggregate.args)?, self.more.is_some());
        if aggregate.is_distinct {
            let key = aggregate.args.iter().zip(&values).map(|(arg, value)| order::key(arg.ty, value));
            let key = key.collect::<Result<Arguments>>()?;
            let bytes = key_bytes(&key);
            if !self.more().seen.insert(key) {
                return Ok(());
            }
            budget.add(bytes)?;
        }
        let bytes = if aggregate.order.is_empty() {
            self.step(aggregate, ty, &values, row.zone())?
        } else {
            let keys = aggregate.order.iter().map(|order| row.value(&order.key)).collect::<Result<Vec<_>>>()?;
            let bytes = key_bytes(&values) + keys.iter().map(Value::bytes).sum::<usize>();
            self.more().waiting.push((keys, values));
            bytes
        };
        budget.add(bytes + if had_more || self.more.is_none() { 0 } else { size_of::<More>() })
    }

    /// Answers by how many bytes it has grown.
    fn step(&mut self, aggregate: &Aggregate, ty: Type, values: &[Value], zone: Zone) -> Result<usize> {
        let Some(value) = values.first() else {
            self.count += 1;
            return Ok(0);
        };
        if value.is_null() && !matches!(aggregate.fold, Fold::Array | Fold::Json) {
            return Ok(0);
        }
        self.count += 1;
        let (of, before) = (aggregate.args[0].ty, self.value.bytes());
        match (aggregate.fold, value) {
            (Fold::Count | Fold::Percentile { .. }, _) => {}
            (Fold::Sum | Fold::Average, Value::Int(number)) => self.digits += i128::from(*number),
            (Fold::Sum | Fold::Average, _) => increase(&mut self.value, value, ty)?,
            (Fold::Spread { .. }, _) => self.spread(value, ty)?,
            (Fold::Extreme(wanted), _) => {
                if self.value.is_null() || order::compare(of, &self.value, value)? != wanted {
                    self.value = value.clone();
                }
            }
            (Fold::Strings, _) => return self.append(values[1].text(), value.text()),
            (Fold::Array, _) => return self.append(",", &print_element(of, value)),
            (Fold::Json, _) => {
                return self.append(if of.element().is_some() { ", \n " } else { ", " }, &json::of(of, value, zone)?);
            }
        }
        Ok(self.value.bytes().saturating_sub(before))
    }

    fn append(&mut self, separator: &str, part: &str) -> Result<usize> {
        let separator = if self.count > 1 { separator } else { "" };
        let text = &mut self.more().text;
        let before = text.capacity();
        text.extend([separator, part]);
        if text.len() > SQL_VALUE_BYTES_MAX {
            return fail("54000", format!("an aggregate's value has more than {SQL_VALUE_BYTES_MAX} bytes"));
        }
        Ok(text.capacity() - before)
    }

    fn spread(&mut self, value: &Value, ty: Type) -> Result {
        let value = if let Value::Int(number) = value { &Numeric::whole(*number).into() } else { value };
        increase(&mut self.value, value, ty)?;
        let (count, sum) = (self.count as f64, self.value.float());
        let square: Value = match value {
            // By Youngs and Cramer: squares of distances, which lose fewer digits.
            Value::Float(number) if count > 1.0 => ((number * count - sum).powi(2) / (count * (count - 1.0))).into(),
            Value::Float(number) => if number.is_finite() { 0.0 } else { f64::NAN }.into(),
            number => number.numeric().times(number.numeric())?.into(),
        };
        increase(&mut self.more().squares, &square, ty)
    }

    pub fn finish(mut self, aggregate: &Aggregate, ty: Type, zone: Zone) -> Result<Value> {
        let mut waiting = self.more.as_mut().map(|more| std::mem::take(&mut more.waiting)).unwrap_or_default();
        waiting.sort_by(|left, right| compare_rows(&aggregate.order, &left.0, &right.0));
        if let Fold::Percentile { is_continuous } = aggregate.fold {
            waiting.retain(|(_, values)| !values.iter().any(Value::is_null));
            return percentile(&waiting, is_continuous);
        }
        waiting.iter().try_for_each(|(_, values)| self.step(aggregate, ty, values, zone).map(drop))?;
        self.so_far(aggregate.fold, ty)
    }

    pub fn so_far(&self, fold: Fold, ty: Type) -> Result<Value> {
        let text = self.more.as_ref().map_or("", |more| &more.text);
        let sum = || match (&self.value, Numeric::scaled(self.digits, self.scale)) {
            (Value::Numeric(others), short) => short.plus(others),
            (_, short) => Ok(short),
        };
        Ok(match (fold, &self.value) {
            (Fold::Count, _) => self.count.into(),
            _ if self.count == 0 => Value::Null,
            (Fold::Sum, _) if ty == INT8 => fitted(ty, self.digits.try_into().ok())?.into(),
            (Fold::Sum, Value::Null | Value::Numeric(_)) => sum()?.into(),
            (Fold::Average, Value::Float(sum)) => (sum / self.count as f64).into(),
            (Fold::Average, Value::Interval(sum)) => sum.scaled(|part| part / self.count as f64)?.into(),
            (Fold::Average, _) => sum()?.divided(&Numeric::whole(self.count))?.into(),
            (Fold::Spread { is_sample, is_root }, _) => self.variance(self.count - i64::from(is_sample), is_root)?,
            (Fold::Strings, _) => text.into(),
            (Fold::Array, _) => format!("{{{text}}}").into(),
            (Fold::Json, _) => parse(ty, &format!("[{text}]"))?,
            (_, value) => value.clone(),
        })
    }

    fn variance(&self, freedom: i64, is_root: bool) -> Result<Value> {
        let squares = self.more.as_ref().map_or(&Value::Null, |more| &more.squares);
        if freedom == 0 {
            return Ok(Value::Null);
        }
        if let Value::Float(squares) = squares {
            let variance = if self.value.float().is_finite() { squares / freedom as f64 } else { f64::NAN };
            return Ok(if is_root { variance.sqrt() } else { variance }.into());
        }
        let (count, sum) = (Numeric::whole(self.count), self.value.numeric());
        let excess = count.times(squares.numeric())?.plus(&sum.times(sum)?.negated())?;
        if excess.sign() == 0 || excess.scale().is_none() {
            return Ok(excess.scale().map_or(Numeric::NaN, |_| Numeric::whole(0)).into());
        }
        let variance = excess.divided(&count.times(&Numeric::whole(freedom))?)?;
        Ok(if is_root { variance.square_root_to(variance.scale().unwrap_or(0))? } else { variance }.into())
    }
}

fn percentile(sorted: &[(Vec<Value>, Arguments)], is_continuous: bool) -> Result<Value> {
    let Some(fraction) = sorted.first().map(|(_, values)| values[0].float()) else { return Ok(Value::Null) };
    if !(0.0..=1.0).contains(&fraction) {
        return fail("22003", format!("percentile value {fraction} is not between 0 and 1"));
    }
    let at = |place: f64| &sorted[place as usize].1[1];
    if !is_continuous {
        return Ok(at((fraction * sorted.len() as f64).ceil() - 1.0).clone());
    }
    let place = fraction * (sorted.len() - 1) as f64;
    let (low, high) = (at(place.floor()).float(), at(place.ceil()).float());
    Ok(if place.fract() == 0.0 { low } else { low + (high - low) * place.fract() }.into())
}
