//! Runs a plan on its statement's thread. Operators pull chunks of rows from each other; sorts, joins and the finding of groups are
//! DataFusion's, and so is the account of memory.

mod chunk;
mod columnwise;
mod evaluate;
mod expand;
mod fold;
mod group;
mod join;
mod memory;
mod operators;
mod repeated;
mod scan;
mod window;
mod write;

use super::errors::fail;
use super::expr::{Column, Expr};
use super::functions::Caller;
use super::plan::{Node, Plan};
use super::types::Value;
use crate::console::database::Transaction;
use crate::console::error::Result;
use crate::limits::SQL_CHUNK_ROWS;
pub use chunk::Chunk;
use evaluate::Row;
pub use memory::Memory;
use memory::{Budget, Held};
pub use scan::key_of;
use std::sync::{Arc, OnceLock};
pub use write::write;

pub type Chunks = Box<dyn Iterator<Item = Result<Chunk>> + Send>;

/// One run of a statement.
pub struct Execution {
    pub caller: Caller,
    pub parameters: Vec<Value>,
    /// Set before the first table is read.
    pub transaction: OnceLock<Arc<dyn Transaction>>,
    memory: Arc<Memory>,
    kept: repeated::Kept,
}

/// What an operator sees from outside.
#[derive(Clone)]
pub struct Env {
    pub execution: Arc<Execution>,
    /// Columns of the rows of outer queries.
    outer: Arc<[(u32, Value)]>,
    /// The last rounds of recursive queries.
    work: Arc<[(u32, Arc<Held>)]>,
}

impl Env {
    pub fn new(caller: Caller, parameters: Vec<Value>, memory: Arc<Memory>) -> Self {
        let execution =
            Execution { caller, parameters, transaction: OnceLock::new(), memory, kept: Default::default() };
        Self { execution: Arc::new(execution), outer: Arc::new([]), work: Arc::new([]) }
    }

    fn tick(&self) -> Result {
        self.execution.caller.worker.tick()
    }

    fn budget(&self) -> Budget {
        Budget::new(self.execution.memory.clone())
    }

    /// Of an expression that reads no row.
    pub fn value(&self, expr: &Expr) -> Result<Value> {
        Row::new(self, &Chunk::default(), 0).value(expr)
    }

    pub fn run(&self, plan: &Arc<Plan>) -> Result<Chunks> {
        self.run_for(plan, None)
    }

    /// `wanted` is how many rows will be taken at most.
    fn run_for(&self, plan: &Arc<Plan>, wanted: Option<usize>) -> Result<Chunks> {
        self.tick()?;
        let input = || self.run(&plan.inputs[0]);
        let chunks = match &plan.node {
            Node::Values(columns, rows) => self.values(columns.clone(), rows.clone()),
            Node::Scan(scan) => scan::scan(self, scan, &plan.columns)?,
            Node::Filter(conditions) => self.filter(input()?, conditions.clone(), plan.clone()),
            Node::Map(columns) => self.map(input()?, columns.clone()),
            Node::Expand(calls, number) => expand::expand(self, input()?, calls, *number),
            Node::Join(join) if join.is_lateral => join::lateral(self, plan, join.kind)?,
            Node::Join(join) => join::hash_join(self, plan, join)?,
            Node::Group(keys, aggregates) => group::group(self, input()?, keys, aggregates, &plan.columns)?,
            Node::Window(window) => window::window(self, input()?, window)?,
            Node::Sort(keys) => operators::sort(self, &plan.inputs[0], keys, wanted)?,
            Node::Limit(bounds) => self.limit(&plan.inputs[0], bounds)?,
            Node::Union => {
                let env = self.clone();
                Box::new(plan.inputs.clone().into_iter().flat_map(move |input| or_error(env.run(&input))))
            }
            Node::Recursive { work, columns, keys } => repeated::recursive(self, plan, *work, columns, keys.clone())?,
            Node::Work(work, columns) => repeated::last_round(self, *work, columns),
            Node::Index(keys) => repeated::look_up(self, plan, keys)?,
        };
        let plan = plan.clone();
        let kept = self.each(chunks, move |_, chunk| chunk.keep(&plan.columns));
        Ok(Box::new(kept.filter(|chunk| !chunk.as_ref().is_ok_and(|chunk| chunk.rows == 0))))
    }

    fn each(&self, input: Chunks, step: impl Fn(&Self, Chunk) -> Result<Chunk> + Send + 'static) -> Chunks {
        let env = self.clone();
        Box::new(input.map(move |chunk| env.tick().and_then(|()| step(&env, chunk?))))
    }

    fn values(&self, columns: Vec<Column>, rows: Arc<[Vec<Expr>]>) -> Chunks {
        let env = self.clone();
        Box::new((0..rows.len()).step_by(SQL_CHUNK_ROWS).map(move |start| {
            let rows = &rows[start..rows.len().min(start + SQL_CHUNK_ROWS)];
            let empty = Chunk { rows: rows.len(), columns: Vec::new() };
            empty.with(&columns, &mut env.budget(), &mut |_, column, row| env.value(&rows[row][column]))
        }))
    }

    fn filter(&self, input: Chunks, conditions: Vec<Expr>, plan: Arc<Plan>) -> Chunks {
        self.each(input, move |env, chunk| {
            let mut passed: Vec<_> = (0..chunk.rows as u32).collect();
            for condition in &conditions {
                passed = columnwise::passing(env, &chunk, condition, passed)?;
            }
            chunk.keep(&plan.columns)?.take(passed)
        })
    }

    fn map(&self, input: Chunks, computed: Vec<(Column, Expr)>) -> Chunks {
        let (columns, exprs): (Vec<_>, Vec<_>) = computed.into_iter().unzip();
        self.each(input, move |env, chunk| {
            chunk.with(&columns, &mut env.budget(), &mut |chunk, column, row| {
                Row::new(env, chunk, row).value(&exprs[column])
            })
        })
    }

    fn limit(&self, input: &Arc<Plan>, [limit, offset]: &[Expr; 2]) -> Result<Chunks> {
        let count = |expr, code, clause| match self.value(expr)? {
            Value::Int(..0) => fail(code, format!("{clause} must not be negative")),
            value => Ok((!value.is_null()).then(|| value.int() as usize)),
        };
        let mut left = count(limit, "2201W", "LIMIT")?.unwrap_or(usize::MAX);
        let mut skipped = count(offset, "2201X", "OFFSET")?.unwrap_or(0);
        if left == 0 {
            return Ok(Box::new(std::iter::empty()));
        }
        let mut input = self.run_for(input, left.checked_add(skipped))?;
        Ok(Box::new(std::iter::from_fn(move || {
            let chunk = if left == 0 { None } else { input.next() }?;
            Some(chunk.map(|chunk| {
                let start = skipped.min(chunk.rows);
                let rows = left.min(chunk.rows - start);
                (skipped, left) = (skipped - start, left - rows);
                chunk.slice(start, rows)
            }))
        })))
    }
}

fn or_error(chunks: Result<Chunks>) -> Chunks {
    chunks.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
}
