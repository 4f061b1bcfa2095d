//! Compiles a statement's text to a plan that can run any number of times.
//!
//! `SqlEngine::compile` parses, binds and optimizes the statement. The result also records the
//! tables, time zone and source catalogs that were used, so that `prepared` can detect a stale plan
//! before each execution.

use super::bind::{Binder, Bound, Change, Output};
use super::catalog::{self, Origin};
use super::explain::Explanation;
use super::expr::{Column, ColumnIds, Expr, Op};
use super::optimize::optimize;
use super::plan::{Node, Plan, Scan};
use super::run::Budget;
use super::sources::{Letters, Need, SourceCatalog};
use super::syntax::{Definition, Name, Parsed, Statement, Term, parse_statement};
use super::types::zone::Zone;
use super::types::{TEXT, Type, UNKNOWN};
use super::{SqlEngine, try_inline};
use crate::database::Table;
use crate::engine::{Access, Context, Description, Field};
use crate::error::{Result, SqlError, SqlState};
use crate::limits::SQL_DEPTH_MAX;
use std::collections::HashSet;
use std::sync::Arc;
use untorn_core::record::TableId;

/// The result of compiling a statement.
pub enum Outcome {
    Planned(Arc<Compiled>),
    Explained(Explanation),
    /// `CREATE TABLE` or `DROP TABLE`, which needs no plan.
    Definition(Definition),
}

/// A planned query or write, with what is needed to tell whether the plan is still valid.
pub struct Compiled {
    pub description: Description,
    pub plan: Arc<Plan>,
    /// The output expressions. For a query, these are plain columns of the plan.
    pub outputs: Vec<Expr>,
    /// The write to perform for each row of the plan, or `None` for a query.
    pub change: Option<Change>,
    /// The time in the `AS OF` clause, as an expression of type `text`.
    pub as_of: Option<Expr>,
    /// A shortcut that replaces the plan, if the query only fetches one row by its key.
    pub point_lookup: Option<PointLookup>,
    /// The time zone in which the statement's constants were parsed.
    pub zone: Zone,
    pub sources: Arc<SourceCatalog>,
    /// The case conversion rules of the collations that the statement's functions may have to use.
    pub letters: Vec<Letters>,
    /// Why the result may differ from a source's. Without `inexact_results`, the first is an error.
    pub warnings: Vec<SqlError>,
    /// Whether the statement reads a table's children or partitions. Such a statement is compiled
    /// again for each run, because the set of children may have changed.
    pub reads_children: bool,
    /// The replicated tables that the statement reads, or `None` if the plan does not depend on the
    /// sources' catalogs.
    replicated: Option<Vec<TableId>>,
    /// Each relation name in the statement, and what it resolved to.
    used: Vec<(Name, Origin)>,
    /// Reserves the plan's memory for as long as a session keeps the plan.
    _budget: Option<Budget>,
}

/// A lookup of one row by its key. It returns the row's stored bytes, and needs no worker thread.
pub struct PointLookup {
    pub table: Arc<Table>,
    pub columns: Vec<Column>,
    /// The key's values, which are constants or parameters.
    pub key: Vec<Expr>,
    /// For each output column, its index in the stored row.
    pub projection: Vec<usize>,
}

impl SqlEngine {
    /// Compiles a statement. `parameters` has the type OIDs that the client declared, with 0 for a
    /// type that must be inferred.
    pub(super) async fn compile(
        &self,
        text: &str,
        parameters: &[u32],
        context: &Arc<dyn Context>,
    ) -> Result<Outcome> {
        // Only compiling shows whether a statement depends on the sources' catalogs. The first
        // attempt uses the cached catalogs, so that other statements never wait for a source.
        let known = self.sources.known();
        let outcome = self.compile_with(text, parameters, context, known.clone()).await;
        let need = match &outcome {
            Ok(Outcome::Planned(compiled)) => compiled.need(),
            Err(error) if may_depend_on_sources(error) => Some(Need::Latest),
            _ => None,
        };

        let Some(need) = need else { return outcome };
        let current = self.sources.current(context, need).await?;
        if Arc::ptr_eq(&known, &current) {
            return outcome;
        }

        // The catalogs have changed. Release the first plan's memory before building another.
        drop(outcome);
        self.compile_with(text, parameters, context, current).await
    }

    /// Compiles a small statement on the session's thread, and any other on a worker.
    async fn compile_with(
        &self,
        text: &str,
        parameters: &[u32],
        context: &Arc<dyn Context>,
        sources: Arc<SourceCatalog>,
    ) -> Result<Outcome> {
        let parameters: Vec<_> =
            parameters.iter().map(|oid| if *oid == 0 { UNKNOWN } else { Type(*oid) }).collect();
        if let Some(outcome) =
            try_inline(text, |depth| compile(text, parameters.clone(), &**context, &sources, depth))
        {
            return outcome;
        }

        let text = text.to_owned();
        let context = context.clone();
        self.workers
            .run(move |worker| {
                worker.never_pause();
                compile(&text, parameters, &*context, &sources, SQL_DEPTH_MAX)
            })
            .await
    }
}

/// Parses, binds and optimizes a statement on the current thread.
fn compile(
    text: &str,
    parameters: Vec<Type>,
    context: &dyn Context,
    sources: &Arc<SourceCatalog>,
    depth_max: usize,
) -> Result<Outcome> {
    let mut binder = Binder::new(text, context, sources, parameters, depth_max);
    let Statement { is_explained, parsed } = parse_statement(text, depth_max)?;
    let (mut bound, change, as_of) = match parsed {
        Parsed::Definition(definition) => return Ok(Outcome::Definition(definition)),
        Parsed::Query { query, as_of } => (binder.query(&query)?, None, as_of),
        Parsed::Write(write) => {
            let (bound, change) = binder.write(&write)?;
            (bound, Some(change), None)
        }
    };

    let mut fields = Vec::new();
    for output in &mut bound.outputs {
        fields.push(describe(&mut binder, output)?);
    }

    let as_of = as_of.map(|term| as_text(&mut binder, &term)).transpose()?;

    // The outputs of a write are its `RETURNING` list. They read the written row, so the plan
    // cannot compute them.
    let Bound { plan, outputs } =
        if change.is_some() { bound } else { binder.compute_outputs(bound) };
    let outputs: Vec<_> = outputs.into_iter().map(|output| output.expr).collect();
    let plan = optimize(plan, needed_columns(&outputs, change.as_ref()));

    // A query with `AS OF` opens its own transaction. It is classed as `Constant`, because it does
    // not use the session's transaction.
    let access = if change.is_some() {
        Access::Write
    } else if as_of.is_none() && has_table(&binder.used) {
        Access::Read
    } else {
        Access::Constant
    };

    let description = Description {
        access,
        parameters: binder.parameters.iter().map(|ty| ty.client_oid()).collect(),
        fields: (change.is_none() || !fields.is_empty()).then_some(fields),
    };
    let point_lookup = if access == Access::Read { as_point_lookup(&plan, &outputs) } else { None };
    let letters = binder.letters();
    let warnings = binder.warnings();
    let replicated = binder.depends_on_sources().then(|| binder.replicated().collect());
    let Binder { zone, used, budget: _budget, reads_children, .. } = binder;
    let compiled = Compiled {
        description,
        plan,
        outputs,
        change,
        as_of,
        point_lookup,
        zone,
        sources: sources.clone(),
        letters,
        warnings,
        reads_children,
        replicated,
        used,
        _budget,
    };

    Ok(if is_explained {
        Outcome::Explained(Explanation::new(&compiled))
    } else {
        Outcome::Planned(Arc::new(compiled))
    })
}

fn as_text(binder: &mut Binder<'_>, term: &Term) -> Result<Expr> {
    let expr = binder.term(term)?;
    binder.convert(expr, TEXT)
}

/// Returns whether a statement that failed might compile with newer catalogs of the sources.
fn may_depend_on_sources(error: &SqlError) -> bool {
    // These SQLSTATE classes are "insufficient resources" and "program limit exceeded".
    let exceeds_limit = matches!(&error.code.code()[..2], "53" | "54");
    error.code != SqlState::SYNTAX_ERROR && !exceeds_limit
}

/// Returns the columns of a plan that the statement's outputs and its write read.
fn needed_columns(outputs: &[Expr], change: Option<&Change>) -> ColumnIds {
    let mut needed = ColumnIds::new();
    for output in outputs {
        output.add_reads(&mut needed);
    }
    if let Some(change) = change {
        if let Some(row_key) = change.row_key {
            needed.insert(row_key.id);
        }
        for expr in change.exprs() {
            expr.add_reads(&mut needed);
        }
    }
    needed
}

/// Describes an output column, and converts it to what the client receives: `regclass` and similar
/// types are output as names.
fn describe(binder: &mut Binder<'_>, output: &mut Output) -> Result<Field> {
    let expr = binder.resolve_unknown(output.expr.clone(), TEXT)?;
    let field = Field {
        name: output.name.clone(),
        type_oid: expr.ty.client_oid(),
        type_modifier: expr.modifier,
    };
    output.expr = if expr.ty.is_reference() { binder.convert(expr, TEXT)? } else { expr };
    Ok(field)
}

/// Recognizes a plan that only reads stored columns of one row, found by its key.
fn as_point_lookup(plan: &Plan, outputs: &[Expr]) -> Option<PointLookup> {
    // A positive limit has no effect on a single row.
    let plan = match &plan.node {
        Node::Limit([limit, offset])
            if is_constant(limit, |rows| rows > 0) && is_constant(offset, |rows| rows == 0) =>
        {
            &plan.inputs[0]
        }
        _ => plan,
    };

    let Node::Scan(Scan { origin: Origin::Table(table), columns, key: Some(key), .. }) = &plan.node
    else {
        return None;
    };
    if !key.iter().all(Expr::is_plain) {
        return None;
    }

    let mut projection = Vec::new();
    for output in outputs {
        let wanted = output.column()?;
        projection.push(columns.iter().position(|column| *column == wanted)?);
    }

    // A lookup's result is not charged to the memory pool. Repeating a column could make the result
    // much larger than the stored row, so such a query takes the normal path.
    let distinct_columns: HashSet<_> = projection.iter().collect();
    if distinct_columns.len() < projection.len() {
        return None;
    }

    Some(PointLookup {
        table: table.clone(),
        columns: columns.clone(),
        key: key.clone(),
        projection,
    })
}

fn is_constant(expr: &Expr, predicate: fn(i64) -> bool) -> bool {
    matches!(&expr.op, Op::Constant(value) if predicate(value.int()))
}

fn has_table(relations: &[(Name, Origin)]) -> bool {
    relations.iter().any(|(_, origin)| matches!(origin, Origin::Table(_)))
}

impl Compiled {
    /// Returns how current the sources' catalogs must be, or `None` if the plan does not use them.
    pub fn need(&self) -> Option<Need<'_>> {
        if self.reads_children {
            Some(Need::AllTables)
        } else {
            self.replicated.as_deref().map(Need::Tables)
        }
    }

    pub fn reads_tables(&self) -> bool {
        has_table(&self.used)
    }

    /// Returns whether the plan is still valid: its names and constants still have the same
    /// meaning.
    pub fn is_current(&self, context: &dyn Context) -> bool {
        !self.reads_children
            && self.zone == Zone::of(context)
            && self.used.iter().all(|(name, old)| match (old, catalog::find(context, name)) {
                (Origin::Table(old), Ok(Origin::Table(new))) => {
                    Arc::ptr_eq(old, &new) || *old == new
                }
                (Origin::View(_), Ok(Origin::View(_)))
                | (Origin::System(_), Ok(Origin::System(_))) => true,
                _ => false,
            })
    }
}
