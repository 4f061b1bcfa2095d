//! Every function and operator that the console has. What is not listed here is refused, so nothing differs from PostgreSQL unseen.

mod aggregates;
mod arithmetic;
mod arrays;
mod formatting;
mod json;
mod patterns;
mod resolve;
mod sequences;
mod strings;
mod system;
mod time;

use super::catalog::Catalog;
use super::expr::Expr;
use super::sequence::Sequences;
use super::types::zone::Zone;
use super::types::{Type, Value};
use super::worker::Worker;
use crate::console::engine::Context;
use crate::console::error::Result;
pub use aggregates::{Fold, Rank};
pub use resolve::{is_known, resolve};
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock};

/// What functions know of the statement that calls them.
pub struct Caller {
    pub context: Arc<dyn Context>,
    pub worker: Arc<Worker>,
    pub zone: Zone,
    began_micros: u64,
    sequences: Arc<Sequences>,
    numbers_taken: AtomicI64,
    catalog: OnceLock<Catalog>,
    patterns: patterns::Compiled,
}

impl Caller {
    pub fn new(context: Arc<dyn Context>, worker: Arc<Worker>, sequences: Arc<Sequences>) -> Self {
        let (zone, began_micros) = (Zone::of(&*context), crate::console::now_micros());
        Self {
            context,
            worker,
            zone,
            began_micros,
            sequences,
            numbers_taken: 0.into(),
            catalog: OnceLock::new(),
            patterns: patterns::Compiled::default(),
        }
    }

    pub fn catalog(&self) -> &Catalog {
        self.catalog.get_or_init(|| Catalog::new(self.context.clone()))
    }
}

/// One call: `call[0]` is its first argument.
pub struct Call<'a> {
    pub values: &'a [Value],
    pub args: &'a [Expr],
    /// Of the result.
    pub ty: Type,
    pub caller: &'a Caller,
}

impl std::ops::Index<usize> for Call<'_> {
    type Output = Value;

    /// NULL for one that was left out.
    fn index(&self, index: usize) -> &Value {
        self.values.get(index).unwrap_or(&Value::Null)
    }
}

impl Call<'_> {
    fn type_of(&self, index: usize) -> Type {
        self.args.get(index).map_or(super::types::UNKNOWN, |arg| arg.ty)
    }

    /// The zone that an argument is looked at in.
    fn zone_of(&self, index: usize) -> Zone {
        self.caller.zone.for_type(self.type_of(index))
    }

    fn typed(&self) -> impl Iterator<Item = (Type, &Value)> {
        self.args.iter().map(|arg| arg.ty).zip(self.values)
    }
}

pub type Rows = Box<dyn Iterator<Item = Result<Vec<Value>>> + Send>;
type Run = fn(&Call<'_>) -> Result<Value>;

#[derive(Clone, Copy)]
pub enum Body {
    /// NULL where an argument is.
    Strict(Run),
    Lenient(Run),
    /// Lenient, and it may answer differently each time.
    Volatile(Run),
    /// No rows where an argument is NULL.
    Set(fn(&Call<'_>) -> Result<Rows>),
    Aggregate(Fold),
    Window(Rank),
    /// It stands here so that a call is not cast to fit another, whose digits differ.
    Refused,
}

/// Names, signatures and the body. A signature is `int4,text>bool`; `any...` repeats, `name:type,…` are columns of a result.
type Entry = (&'static str, &'static str, Body);

const ENTRIES: [&[Entry]; 10] = [
    aggregates::ENTRIES,
    arithmetic::ENTRIES,
    arrays::ENTRIES,
    formatting::ENTRIES,
    json::ENTRIES,
    patterns::ENTRIES,
    sequences::ENTRIES,
    strings::ENTRIES,
    system::ENTRIES,
    time::ENTRIES,
];

/// One name with one signature.
pub struct Overload {
    pub name: &'static str,
    parameters: Vec<Type>,
    is_variadic: bool,
    results: Vec<(&'static str, Type)>,
    pub body: Body,
}

impl Overload {
    pub fn is_volatile(&self) -> bool {
        matches!(self.body, Body::Volatile(_))
    }
}

impl PartialEq for Overload {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

fn ok(value: impl Into<Value>) -> Result<Value> {
    Ok(value.into())
}

fn rows_of(values: Vec<Value>) -> Rows {
    Box::new(values.into_iter().map(|value| Ok(vec![value])))
}
