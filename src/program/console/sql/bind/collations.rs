//! Tracks which collations a source would use for the statement's comparisons and case conversions.
//!
//! The console always orders text by bytes, and refuses a statement in which a source would order it
//! differently. The rules for case conversion are passed on to `functions::letters`.
//!
//! The analysis is conservative. Collations are not traced through subqueries and computed columns,
//! so such a value is assumed to have any collation seen in the statement so far.

use super::Binder;
use crate::error::{Result, SqlError, SqlState};
use crate::sql::catalog::Origin;
use crate::sql::errors::unsupported;
use crate::sql::expr::{Column, Expr, Op};
use crate::sql::sources::{Collation, Letters};
use crate::sql::types::{NAME, TEXT, Type};
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use untorn_core::record::TableId;

#[derive(Default)]
pub struct Collations {
    /// The collations of table columns, by column ID. A column can have one for each source. The
    /// list is empty for the default collation.
    of_columns: FxHashMap<u32, Vec<Collation>>,
    /// The collations of all columns and `COLLATE` clauses seen so far.
    met: BTreeSet<Collation>,
    /// The collations by which a source would order text in this statement.
    ordering: BTreeSet<Collation>,
    /// The collations by which a source would classify letters or convert their case.
    converting: BTreeSet<Collation>,
    /// Whether a default collation or a type was looked up at the sources.
    pub has_asked_sources: bool,
}

fn is_collatable(ty: Type) -> bool {
    ty.element().unwrap_or(ty).is_string()
}

impl Collations {
    pub fn add_column(&mut self, column: Column, collations: &[Collation]) {
        if is_collatable(column.ty) {
            self.of_columns.entry(column.id).or_default().extend(collations);
            self.met.extend(collations);
        }
    }
}

impl Binder<'_> {
    /// Binds `expr COLLATE name`. Besides the default, only collations that sort by bytes are
    /// accepted.
    pub(super) fn collate(&mut self, expr: Expr, name: &str) -> Result<Expr> {
        match name {
            "default" => return Ok(expr),
            "C" | "POSIX" | "ucs_basic" => self.collations.met.insert(Collation::C),
            _ => {
                return unsupported(format_args!(
                    "the collation \"{name}\"; text is always sorted by bytes"
                ));
            }
        };
        let expr = self.resolve_unknown(expr, TEXT)?;

        // The clause replaces a nondeterministic collation, so the value becomes an ordinary
        // string.
        let ty = expr.ty.collated().unwrap_or(expr.ty);
        let modifier = expr.modifier;
        Ok(Expr { modifier, ..Expr::new(Op::Collate, ty, [expr]) })
    }

    /// Adds to `found` the collations that these expressions may get from their columns. Returns
    /// true if an expression has a `COLLATE` clause, which overrides them all.
    fn find_collations(&self, exprs: &[Expr], found: &mut BTreeSet<Collation>) -> bool {
        let known = &self.collations;
        for expr in exprs.iter().filter(|expr| is_collatable(expr.ty)) {
            match &expr.op {
                Op::Collate => return true,
                // In PostgreSQL, the type `name` has the collation `C`.
                _ if expr.ty == NAME => {
                    found.insert(Collation::C);
                }
                Op::Column(id) if known.of_columns.contains_key(id) => {
                    found.extend(&known.of_columns[id])
                }
                // The value's origin is not tracked, so it may have any collation.
                Op::Column(_) | Op::Subquery(..) | Op::LetValue | Op::Item => {
                    found.extend(known.met.iter().copied().chain(self.sources.default_collations()))
                }
                _ => {}
            }
            if self.find_collations(&expr.args, found) {
                return true;
            }
        }
        false
    }

    /// Returns the collations under which a source might evaluate an operation on these arguments.
    fn collations_of(&mut self, exprs: &[Expr]) -> BTreeSet<Collation> {
        let mut found = BTreeSet::new();
        if self.find_collations(exprs, &mut found) {
            return [Collation::C].into();
        }
        if exprs.iter().any(|expr| is_collatable(expr.ty)) {
            self.collations.has_asked_sources = true;
            if found.is_empty() {
                found.extend(self.sources.default_collations());
            }
        }
        found
    }

    /// Records that these values are compared by order.
    pub(super) fn note_ordering(&mut self, exprs: &[Expr]) {
        let found = self.collations_of(exprs);
        self.collations.ordering.extend(found);
    }

    /// Records that these are the arguments of a function that depends on what a letter is.
    pub(super) fn note_letters(&mut self, exprs: &[Expr]) {
        let found = self.collations_of(exprs);
        self.collations.converting.extend(found);
    }

    /// Returns the replicated tables that the statement references.
    pub fn replicated(&self) -> impl Iterator<Item = TableId> {
        self.used.iter().filter_map(|(_, origin)| match origin {
            Origin::Table(table) if !table.is_local => Some(table.id),
            _ => None,
        })
    }

    /// Returns whether the result should match a source's. That is so if the statement reads a
    /// replicated table, or if it reads no relation but needs a collation or type of the sources.
    /// Local tables, views and the catalog have the console's own collation.
    fn follows_sources(&self) -> bool {
        self.replicated().next().is_some()
            || (self.used.is_empty() && self.collations.has_asked_sources)
    }

    /// Returns whether a change in the sources' catalogs makes the plan stale. System relations
    /// count too, because they list the sources' types and partitioned tables.
    pub fn depends_on_sources(&self) -> bool {
        self.follows_sources()
            || self.used.iter().any(|(_, origin)| matches!(origin, Origin::System(_)))
    }

    /// Returns the rules by which the statement's functions may have to convert case.
    pub fn letters(&self) -> Vec<Letters> {
        if !self.follows_sources() && !self.used.is_empty() {
            return Vec::new();
        }
        self.collations.converting.iter().map(|collation| collation.letters).collect()
    }

    /// Returns a warning for each reason why the result may differ from the source's.
    pub fn warnings(&self) -> Vec<SqlError> {
        if !self.follows_sources() {
            return Vec::new();
        }

        let mut warnings = Vec::new();
        if let Some(server) = self.sources.unread() {
            let message = format!(
                "could not read the catalog of {server}, so collations and inheritance are unknown"
            );
            let hint = "See the daemon's log. To query without it, SET inexact_results = on.";
            warnings.push(SqlError::new(SqlState::WARNING, message).with_hint(hint));
        }

        if self.collations.ordering.iter().any(|collation| !collation.sorts_by_bytes) {
            let message =
                "text is ordered by bytes, not by the source's collation, so the result may differ";
            let hint =
                "Add COLLATE \"C\" to get the same result from both, or SET inexact_results = on.";
            warnings.push(SqlError::new(SqlState::WARNING, message).with_hint(hint));
        }
        warnings
    }
}
