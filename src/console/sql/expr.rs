//! Expressions whose names and types are resolved.

use super::functions::Overload;
use super::plan::Plan;
use super::sequence::Sequence;
use super::types::{BOOL, Type, Value, order};
use std::cmp::Ordering;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// Numbers of columns.
pub type Ids = BTreeSet<u32>;

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Column {
    /// No other column of the statement has it, so it also names a column of an outer query.
    pub id: u32,
    pub ty: Type,
    pub modifier: i32,
}

#[derive(Clone, PartialEq)]
pub struct Expr {
    pub op: Op,
    pub args: Arc<[Expr]>,
    pub ty: Type,
    pub modifier: i32,
}

#[derive(Clone, PartialEq)]
pub enum Op {
    Constant(Value),
    Parameter(usize),
    Column(u32),
    Call(&'static Overload),
    /// The next number of a sequence.
    Next(Sequence),
    Cast {
        is_explicit: bool,
    },
    /// [`order::key`].
    Key,
    Compare(Comparison),
    And,
    Or,
    Not,
    Is(Option<bool>),
    /// Conditions and results in turn, then the result for all else.
    Case,
    Coalesce,
    /// `greatest` or `least`.
    Extreme(Ordering),
    Array,
    /// The second argument, in which [`Op::Held`] is the first: that is computed once, however often it is used.
    Hold,
    Held,
    /// Tests the elements of the second argument by the first, in which [`Op::Item`] is each.
    Any {
        all: bool,
    },
    Item,
    /// Whether a key is one of these.
    In(Arc<HashSet<Value>>),
    Subquery(Use, Arc<Subquery>),
}

/// What is asked of a subquery.
#[derive(Clone, Copy, PartialEq)]
pub enum Use {
    Scalar,
    Exists,
    Array,
    /// As [`Op::Any`], with rows for elements.
    Any {
        all: bool,
    },
    /// As [`Op::In`].
    In,
}

pub struct Subquery {
    pub plan: Arc<Plan>,
    pub output: Expr,
    /// The columns of outer queries that it reads.
    pub free: Ids,
}

impl PartialEq for Subquery {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    Less,
    NotGreater,
    Greater,
    NotLess,
    Distinct,
}

impl Comparison {
    pub fn named(operator: &str) -> Option<Self> {
        Some(match operator {
            "=" => Self::Equal,
            "<>" => Self::NotEqual,
            "<" => Self::Less,
            "<=" => Self::NotGreater,
            ">" => Self::Greater,
            ">=" => Self::NotLess,
            "IS DISTINCT FROM" => Self::Distinct,
            _ => return None,
        })
    }

    pub fn needs_order(self) -> bool {
        !matches!(self, Self::Equal | Self::NotEqual | Self::Distinct)
    }

    pub fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual | Self::Distinct => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::NotGreater => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::NotLess => ordering.is_ge(),
        }
    }
}

impl From<Column> for Expr {
    fn from(column: Column) -> Self {
        Self { modifier: column.modifier, ..Self::new(Op::Column(column.id), column.ty, []) }
    }
}

impl Expr {
    pub fn new(op: Op, ty: Type, args: impl Into<Arc<[Self]>>) -> Self {
        Self { op, args: args.into(), ty, modifier: -1 }
    }

    pub fn constant(ty: Type, value: impl Into<Value>) -> Self {
        Self::new(Op::Constant(value.into()), ty, [])
    }

    pub fn test(op: Op, args: impl Into<Arc<[Self]>>) -> Self {
        Self::new(op, BOOL, args)
    }

    pub fn column(&self) -> Option<Column> {
        if let Op::Column(id) = self.op { Some(Column { id, ty: self.ty, modifier: self.modifier }) } else { None }
    }

    /// Whether it only names a value.
    pub fn is_plain(&self) -> bool {
        matches!(self.op, Op::Constant(_) | Op::Parameter(_) | Op::Column(_))
    }

    /// What it is sorted, joined and grouped by.
    pub fn key(self) -> Self {
        match order::key_type(self.ty) {
            Some(ty) => Self::new(Op::Key, ty, [self]),
            None => self,
        }
    }

    pub fn add_reads(&self, ids: &mut Ids) {
        match &self.op {
            Op::Column(id) => _ = ids.insert(*id),
            Op::Subquery(_, subquery) => ids.extend(&subquery.free),
            _ => {}
        }
        self.args.iter().for_each(|arg| arg.add_reads(ids));
    }

    pub fn reads(&self) -> Ids {
        let mut ids = Ids::new();
        self.add_reads(&mut ids);
        ids
    }

    pub fn reads_any(&self, columns: &[Column]) -> bool {
        let ids = self.reads();
        columns.iter().any(|column| ids.contains(&column.id))
    }

    pub fn size(&self) -> usize {
        1 + self.args.iter().map(Self::size).sum::<usize>()
    }

    pub fn has_subquery(&self) -> bool {
        matches!(self.op, Op::Subquery(..)) || self.args.iter().any(Self::has_subquery)
    }

    pub fn is_volatile(&self) -> bool {
        matches!(self.op, Op::Call(overload) if overload.is_volatile())
            || matches!(self.op, Op::Next(_))
            || self.args.iter().any(Self::is_volatile)
    }

    pub fn conjuncts(self) -> Vec<Self> {
        if self.op == Op::And { self.args.iter().cloned().flat_map(Self::conjuncts).collect() } else { vec![self] }
    }
}
