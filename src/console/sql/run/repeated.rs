//! What is asked again and again in one statement: subqueries, indexes for them, and the rounds of recursive queries.

use super::evaluate::{Arguments, Row};
use super::memory::{Budget, Held};
use super::{Chunk, Chunks, Env};
use crate::console::error::Result;
use crate::console::sql::expr::{Column, Expr, Subquery, Use};
use crate::console::sql::plan::Plan;
use crate::console::sql::types::Value;
use crate::limits::SQL_CHUNK_ROWS;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// By the addresses of their plans, which outlive a run.
#[derive(Default)]
pub struct Kept {
    found: Mutex<FxHashMap<usize, Arc<Found>>>,
    indexes: Mutex<FxHashMap<usize, Arc<Index>>>,
}

/// The rows of a subquery, as many as its use needs.
pub struct Found {
    pub values: Vec<Value>,
    /// Instead, for `IN`.
    pub keys: HashSet<Value>,
    budget: Budget,
}

struct Index {
    rows: Chunk,
    by_key: HashMap<Arguments, Vec<u32>>,
    budget: Budget,
}

/// What a key takes in a hash table, which is half empty after it has grown.
pub fn key_bytes(key: &Arguments) -> usize {
    2 * size_of::<Arguments>() + key.iter().map(Value::bytes).sum::<usize>()
}

/// The lock is not held meanwhile: making one may need another.
fn kept<T>(all: &Mutex<FxHashMap<usize, Arc<T>>>, plan: &Arc<Plan>, make: &dyn Fn() -> Result<T>) -> Result<Arc<T>> {
    let address = Arc::as_ptr(plan).addr();
    let known = all.lock().get(&address).cloned();
    known.map_or_else(|| make().map(Arc::new).inspect(|made| _ = all.lock().insert(address, made.clone())), Ok)
}

impl Env {
    pub(super) fn found_once(&self, purpose: Use, subquery: &Subquery) -> Result<Arc<Found>> {
        kept(&self.execution.kept.found, &subquery.plan, &|| self.find(purpose, subquery))
    }

    pub(super) fn find(&self, purpose: Use, subquery: &Subquery) -> Result<Found> {
        let mut found = Found { values: Vec::new(), keys: HashSet::new(), budget: self.budget() };
        for chunk in self.run(&subquery.plan)? {
            let chunk = chunk?;
            for index in 0..chunk.rows {
                let value = Row::new(self, &chunk, index).value(&subquery.output)?;
                let bytes = 2 * value.bytes();
                if purpose != Use::In {
                    found.values.push(value);
                } else if !found.keys.insert(value) {
                    continue;
                }
                found.budget.add(bytes)?;
                if matches!((purpose, found.values.len()), (Use::Exists, 1) | (Use::Scalar, 2)) {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }

    fn index(&self, input: &Arc<Plan>, keys: &[[Expr; 2]]) -> Result<Index> {
        let (rows, budget) = Held::whole(self.run(input)?, self.budget())?;
        let mut index = Index { rows, by_key: HashMap::new(), budget };
        let keys: Vec<_> = keys.iter().map(|[own, _]| own.clone()).collect();
        for row in 0..index.rows.rows {
            let key = Row::new(self, &index.rows, row).values(&keys)?;
            if !key.iter().any(Value::is_null) {
                let (bytes, rows) = (key_bytes(&key), index.by_key.entry(key).or_default());
                index.budget.add(8 + if rows.is_empty() { bytes } else { 0 })?;
                rows.push(row as u32);
            }
        }
        Ok(index)
    }
}

pub fn look_up(env: &Env, plan: &Arc<Plan>, keys: &[[Expr; 2]]) -> Result<Chunks> {
    let index = kept(&env.execution.kept.indexes, plan, &|| env.index(&plan.inputs[0], keys))?;
    let key: Arguments = keys.iter().map(|[_, outer]| env.value(outer)).collect::<Result<_>>()?;
    let count = index.by_key.get(&key).map_or(0, Vec::len);
    Ok(Box::new(
        (0..count)
            .step_by(SQL_CHUNK_ROWS)
            .map(move |start| index.rows.take(index.by_key[&key][start..count.min(start + SQL_CHUNK_ROWS)].to_vec())),
    ))
}

pub fn last_round(env: &Env, work: u32, columns: &[Column]) -> Chunks {
    let chunks = env.work.iter().rfind(|(id, _)| *id == work).into_iter().flat_map(|(_, held)| &held.chunks);
    let renamed = |chunk: &Chunk| {
        let arrays = chunk.columns.iter().map(|(_, array)| array.clone());
        Ok(Chunk { rows: chunk.rows, columns: columns.iter().copied().zip(arrays).collect() })
    };
    Box::new(chunks.map(renamed).collect::<Vec<_>>().into_iter())
}

struct Rounds {
    env: Env,
    step: Arc<Plan>,
    work: u32,
    columns: Vec<Column>,
    current: Chunks,
    found: Held,
    keys: Option<Vec<Expr>>,
    seen: HashSet<Arguments>,
    budget: Budget,
}

pub fn recursive(env: &Env, plan: &Plan, work: u32, columns: &[Column], keys: Option<Vec<Expr>>) -> Result<Chunks> {
    let mut rounds = Rounds {
        env: env.clone(),
        step: plan.inputs[1].clone(),
        work,
        columns: columns.to_vec(),
        current: env.run(&plan.inputs[0])?,
        found: Held::new(env.budget()),
        keys,
        seen: HashSet::new(),
        budget: env.budget(),
    };
    Ok(Box::new(std::iter::from_fn(move || rounds.next().transpose())))
}

impl Rounds {
    fn next(&mut self) -> Result<Option<Chunk>> {
        loop {
            if let Some(chunk) = self.current.next() {
                let chunk = self.unseen(chunk?.keep(&self.columns)?)?;
                if chunk.rows > 0 {
                    self.found.push(chunk.clone())?;
                }
                return Ok(Some(chunk));
            }
            if self.found.chunks.is_empty() {
                return Ok(None);
            }
            let last = Arc::new(std::mem::replace(&mut self.found, Held::new(self.env.budget())));
            let work = self.env.work.iter().cloned().chain([(self.work, last)]).collect();
            self.current = Env { work, ..self.env.clone() }.run(&self.step)?;
        }
    }

    fn unseen(&mut self, chunk: Chunk) -> Result<Chunk> {
        let Some(keys) = &self.keys else { return Ok(chunk) };
        let mut new = Vec::new();
        for index in 0..chunk.rows {
            let key = Row::new(&self.env, &chunk, index).values(keys)?;
            let bytes = key_bytes(&key);
            if self.seen.insert(key) {
                self.budget.add(bytes)?;
                new.push(index as u32);
            }
        }
        chunk.take(new)
    }
}
