//! Gives names their meaning and expressions their types, as PostgreSQL does, and makes a plan of a statement.

mod calls;
mod coerce;
mod compare;
mod from;
mod grouping;
mod query;
mod scope;
mod select;
mod terms;
mod write;

use super::catalog::Origin;
use super::errors::too_complex;
use super::expr::{Column, Expr};
use super::plan::{Aggregate, Plan, SetCall, Window};
use super::syntax;
use super::types::zone::Zone;
use super::types::{Type, Value};
use crate::console::engine::Context;
use crate::console::error::{Result, SqlError};
use crate::limits::{SQL_DEPTH_MAX, SQL_NODES_MAX, SQL_SMALL_NODES};
use scope::Scope;
use std::sync::Arc;
pub use write::{Change, OnConflict, Verb};

/// A column of a query's result.
#[derive(Clone)]
pub struct Output {
    pub name: String,
    /// A column of the plan, or a constant or parameter that has no type yet.
    pub expr: Expr,
}

pub struct Bound {
    pub plan: Plan,
    pub outputs: Vec<Output>,
}

/// The calls of one `SELECT` that are computed by operators of their own.
#[derive(Default)]
struct Collected {
    /// The clause that is being read, if it may have none of them.
    forbidden_in: Option<&'static str>,
    aggregates: Vec<(Column, Aggregate)>,
    windows: Vec<Window>,
    sets: Vec<SetCall>,
    named_windows: Vec<(String, Arc<syntax::Window>)>,
}

pub struct Binder<'a> {
    text: &'a str,
    context: &'a dyn Context,
    /// Constants are read in it.
    pub zone: Zone,
    pub parameters: Vec<Type>,
    /// The relations that the statement names.
    pub used: Vec<(syntax::Name, Origin)>,
    /// From the outermost query.
    scopes: Vec<Scope>,
    commons: Vec<query::Common>,
    collected: Collected,
    volatile_calls: usize,
    next_id: u32,
    depth_left: usize,
    nodes_left: usize,
}

impl<'a> Binder<'a> {
    pub fn new(text: &'a str, context: &'a dyn Context, parameters: Vec<Type>, depth_max: usize) -> Self {
        Self {
            text,
            context,
            zone: Zone::of(context),
            parameters,
            used: Vec::new(),
            scopes: Vec::new(),
            commons: Vec::new(),
            collected: Collected { forbidden_in: Some("this place"), ..Collected::default() },
            volatile_calls: 0,
            next_id: 0,
            depth_left: depth_max,
            nodes_left: if depth_max < SQL_DEPTH_MAX { SQL_SMALL_NODES } else { SQL_NODES_MAX },
        }
    }

    fn id(&mut self) -> u32 {
        self.next_id += 1;
        self.next_id
    }

    fn column(&mut self, ty: Type, modifier: i32) -> Column {
        Column { id: self.id(), ty, modifier }
    }

    /// `WITH` can make a plan far larger and deeper than its statement.
    fn spend(&mut self, nodes: usize) -> Result {
        self.nodes_left.checked_sub(nodes).map_or_else(too_complex, |left| {
            self.nodes_left = left;
            Ok(())
        })
    }

    /// A large one counts as many nodes.
    fn constant(&mut self, ty: Type, value: Value) -> Result<Expr> {
        self.spend(value.bytes() / 64).map(|()| Expr::constant(ty, value))
    }

    fn nested<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.spend(1)?;
        let Some(left) = self.depth_left.checked_sub(1) else { return too_complex() };
        self.depth_left = left;
        let bound = bind(self);
        self.depth_left += 1;
        bound
    }

    fn within<T>(&mut self, scope: Scope, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<(T, Scope)> {
        self.scopes.push(scope);
        let bound = bind(self)?;
        Ok((bound, self.scopes.pop().unwrap_or_default()))
    }

    /// Reads a clause that may have no aggregates, window functions or functions with several rows.
    fn plainly<T>(&mut self, clause: &'static str, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let outer = self.collected.forbidden_in.replace(clause);
        let bound = bind(self);
        self.collected.forbidden_in = outer;
        bound
    }

    fn placed(&self, error: SqlError, at: usize) -> SqlError {
        SqlError { position: self.text.get(..at).map(|before| before.chars().count() + 1), ..error }
    }
}
