//! Tracks which of the sources' collations a statement's comparisons and case conversions would
//! use. A computed column counts as having any collation that the statement has met.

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
    /// The collations of tables' columns, by ID. Empty for the default one.
    of_columns: FxHashMap<u32, Vec<Collation>>,
    /// Those of all columns and `COLLATE` clauses so far.
    met: BTreeSet<Collation>,
    /// Those by which the statement would order text.
    ordering: BTreeSet<Collation>,
    /// Those by which the statement would classify letters or convert their case.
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
        let ty = expr.ty.collated().unwrap_or(expr.ty);
        let modifier = expr.modifier;
        Ok(Expr { modifier, ..Expr::new(Op::Collate, ty, [expr]) })
    }

    /// Adds the collations other than the default that these expressions may have. Returns whether
    /// one has a `COLLATE` clause, which takes precedence.
    fn find_collations(&self, exprs: &[Expr], found: &mut BTreeSet<Collation>) -> bool {
        let known = &self.collations;
        for expr in exprs.iter().filter(|expr| is_collatable(expr.ty)) {
            match &expr.op {
                Op::Collate => return true,
                _ if expr.ty == NAME => {
                    found.insert(Collation::C);
                }
                Op::Column(id) if known.of_columns.contains_key(id) => {
                    found.extend(&known.of_columns[id])
                }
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

    pub fn replicated(&self) -> impl Iterator<Item = TableId> {
        self.used.iter().filter_map(|(_, origin)| match origin {
            Origin::Table(table) if !table.is_local => Some(table.id),
            _ => None,
        })
    }

    /// Returns whether the source could run the same statement. Local tables, views and the catalog
    /// have the console's own collation.
    fn follows_sources(&self) -> bool {
        self.replicated().next().is_some()
            || (self.used.is_empty() && self.collations.has_asked_sources)
    }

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
                "could not read the catalog of {server}, so collations and inheritance are ignored"
            );
            warnings
                .push(SqlError::new(SqlState::WARNING, message).with_hint("See the daemon's log."));
        }

        if self.collations.ordering.iter().any(|collation| !collation.sorts_by_bytes) {
            let message =
                "text is ordered by bytes, not by the source's collation, so the result may differ";
            let hint = "Add COLLATE \"C\" to get the same result from both.";
            warnings.push(SqlError::new(SqlState::WARNING, message).with_hint(hint));
        }
        warnings
    }
}
