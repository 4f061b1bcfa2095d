//! What a query does, as a tree of operators. Each hands on the columns of its inputs, and adds its own.

use super::catalog::Origin;
use super::expr::{Column, Expr, Ids};
use super::functions::{Fold, Overload, Rank};
use super::syntax::{Frame, JoinKind};
use std::sync::Arc;

#[derive(Clone)]
pub struct Plan {
    pub node: Node,
    pub inputs: Vec<Arc<Plan>>,
    /// All that it has; once it is optimised, those that are needed.
    pub columns: Vec<Column>,
}

#[derive(Clone)]
pub enum Node {
    Values(Vec<Column>, Arc<[Vec<Expr>]>),
    Scan(Scan),
    Filter(Vec<Expr>),
    Map(Vec<(Column, Expr)>),
    /// The rows of functions, side by side, for each row; and their numbers.
    Expand(Vec<SetCall>, Option<Column>),
    Join(Join),
    /// The first row of each key, in the order of the input, with aggregates.
    Group(Vec<Expr>, Vec<(Column, Aggregate)>),
    /// Of an input that is sorted for it.
    Window(Box<Window>),
    Sort(Vec<SortKey>),
    /// The limit and the offset.
    Limit([Expr; 2]),
    /// Of inputs with the same columns.
    Union,
    /// The first input, then the second for as long as it finds rows. With keys, each row once.
    Recursive {
        work: u32,
        columns: Vec<Column>,
        keys: Option<Vec<Expr>>,
    },
    /// What the last round of a [`Node::Recursive`] has found.
    Work(u32, Vec<Column>),
    /// Reads its input once in a statement, and answers the rows whose first keys equal the second.
    Index(Vec<[Expr; 2]>),
}

#[derive(Clone)]
pub struct Scan {
    pub origin: Origin,
    /// All of the table's.
    pub columns: Vec<Column>,
    /// What a change names the row by.
    pub row_key: Option<Column>,
    /// The values of the key, where only its row is wanted.
    pub key: Option<Vec<Expr>>,
}

#[derive(Clone)]
pub struct Join {
    /// Never `Right`.
    pub kind: JoinKind,
    /// Of the left and the right side.
    pub keys: Vec<[Expr; 2]>,
    pub conditions: Vec<Expr>,
    /// Whether the right side reads the left one's row.
    pub is_lateral: bool,
}

#[derive(Clone)]
pub struct SetCall {
    pub overload: &'static Overload,
    pub args: Vec<Expr>,
    pub columns: Vec<Column>,
}

#[derive(Clone, PartialEq)]
pub struct SortKey {
    pub key: Expr,
    pub descending: bool,
    pub nulls_first: bool,
}

#[derive(Clone, PartialEq)]
pub struct Aggregate {
    pub fold: Fold,
    pub args: Vec<Expr>,
    pub is_distinct: bool,
    pub order: Vec<SortKey>,
    pub filter: Option<Expr>,
}

#[derive(Clone)]
pub struct Window {
    pub column: Column,
    /// Without it, the call is an aggregate.
    pub rank: Option<Rank>,
    pub call: Aggregate,
    pub partition: Vec<Expr>,
    pub order: Vec<SortKey>,
    pub frame: Frame,
}

impl SortKey {
    pub fn ascending(key: Expr) -> Self {
        Self { key, descending: false, nulls_first: false }
    }
}

impl Aggregate {
    pub fn of(fold: Fold, args: Vec<Expr>) -> Self {
        Self { fold, args, is_distinct: false, order: Vec::new(), filter: None }
    }

    pub fn exprs(&self) -> impl Iterator<Item = &Expr> {
        self.args.iter().chain(self.order.iter().map(|order| &order.key)).chain(&self.filter)
    }
}

impl Node {
    pub fn exprs(&self) -> Vec<&Expr> {
        match self {
            Self::Values(_, rows) => rows.iter().flatten().collect(),
            Self::Scan(Scan { key: keys, .. }) | Self::Recursive { keys, .. } => keys.iter().flatten().collect(),
            Self::Filter(conditions) => conditions.iter().collect(),
            Self::Map(columns) => columns.iter().map(|(_, expr)| expr).collect(),
            Self::Expand(calls, _) => calls.iter().flat_map(|call| &call.args).collect(),
            Self::Join(join) => join.keys.iter().flatten().chain(&join.conditions).collect(),
            Self::Group(keys, aggregates) => keys.iter().chain(aggregates.iter().flat_map(|it| it.1.exprs())).collect(),
            Self::Window(it) => it.call.exprs().chain(&it.partition).chain(it.order.iter().map(|it| &it.key)).collect(),
            Self::Sort(keys) => keys.iter().map(|order| &order.key).collect(),
            Self::Limit(bounds) => bounds.iter().collect(),
            Self::Index(keys) => keys.iter().flatten().collect(),
            Self::Union | Self::Work(..) => Vec::new(),
        }
    }

    /// The columns that it adds.
    pub fn defined(&self) -> Vec<Column> {
        match self {
            Self::Values(columns, _) | Self::Work(_, columns) => columns.clone(),
            Self::Scan(scan) => scan.columns.iter().copied().chain(scan.row_key).collect(),
            Self::Map(columns) => columns.iter().map(|(column, _)| *column).collect(),
            Self::Expand(calls, number) => calls.iter().flat_map(|call| &call.columns).chain(number).copied().collect(),
            Self::Group(_, aggregates) => aggregates.iter().map(|(column, _)| *column).collect(),
            Self::Window(window) => vec![window.column],
            _ => Vec::new(),
        }
    }
}

impl Plan {
    pub fn new(node: Node, inputs: Vec<Self>) -> Self {
        let mut columns: Vec<_> = inputs.iter().flat_map(|input| &input.columns).copied().collect();
        if let (Node::Union | Node::Recursive { .. }, [first, second]) = (&node, &inputs[..]) {
            columns = first.columns.iter().filter(|column| second.has(column.id)).copied().collect();
        }
        columns.extend(node.defined());
        Self { node, inputs: inputs.into_iter().map(Arc::new).collect(), columns }
    }

    pub fn one_row() -> Self {
        Self::new(Node::Values(Vec::new(), Arc::new([Vec::new()])), Vec::new())
    }

    pub fn then(self, node: Node) -> Self {
        Self::new(node, vec![self])
    }

    pub fn filter(self, conditions: Vec<Expr>) -> Self {
        if conditions.is_empty() { self } else { self.then(Node::Filter(conditions)) }
    }

    pub fn map(self, columns: Vec<(Column, Expr)>) -> Self {
        if columns.is_empty() { self } else { self.then(Node::Map(columns)) }
    }

    pub fn sort(self, keys: Vec<SortKey>) -> Self {
        if keys.is_empty() { self } else { self.then(Node::Sort(keys)) }
    }

    pub fn join(self, kind: JoinKind, right: Self, conditions: Vec<Expr>) -> Self {
        let is_lateral = right.free().iter().any(|id| self.has(*id));
        Self::new(Node::Join(Join { kind, keys: Vec::new(), conditions, is_lateral }), vec![self, right])
    }

    pub fn has_only_constants(&self) -> bool {
        matches!(self.node, Node::Values(..) | Node::Map(_) | Node::Filter(_))
            && !self.node.exprs().into_iter().any(|expr| expr.has_subquery() || expr.is_volatile())
            && self.inputs.iter().all(|input| input.has_only_constants())
    }

    pub fn has(&self, id: u32) -> bool {
        self.columns.iter().any(|column| column.id == id)
    }

    /// What it reads from outside: it may answer differently whenever that changes.
    pub fn free(&self) -> Ids {
        let (mut read, mut defined) = (Ids::new(), Ids::new());
        self.survey(&mut read, &mut defined);
        &read - &defined
    }

    fn survey(&self, read: &mut Ids, defined: &mut Ids) {
        self.node.exprs().into_iter().for_each(|expr| expr.add_reads(read));
        defined.extend(self.node.defined().iter().map(|column| column.id));
        match self.node {
            Node::Work(work, _) => _ = read.insert(work),
            Node::Recursive { work, .. } => _ = defined.insert(work),
            _ => {}
        }
        self.inputs.iter().for_each(|input| input.survey(read, defined));
    }
}
