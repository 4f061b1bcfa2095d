//! Runs a query or a write, and returns its rows to the session.
//!
//! Each execution first checks that the plan is still valid, and then takes one of three paths. A
//! lookup of one row runs in the session's task. A write runs to completion on a worker thread. Any
//! other query runs on a worker thread, and streams its rows through a channel.

use super::account;
use super::compiled::{Compiled, Outcome, PointLookup};
use super::errors::{fail, internal};
use super::expr::{Expr, Op};
use super::functions::Caller;
use super::run::{self, Budget, Env, Written};
use super::types::text_form::utf8;
use super::types::{Type, Value};
use super::worker::{Worker, ended_early};
use super::{SqlEngine, try_inline};
use crate::database::{Transaction, Values};
use crate::engine::{Access, Context, Description, Prepared, QueryResult};
use crate::error::{Result, SqlError, SqlState};
use crate::limits::{SQL_CHUNK_ROWS, SQL_MESSAGE_BYTES_MAX};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::mpsc;
use untorn_control::admin::scan::ScanAt;

/// A prepared query or write. It keeps its text, so that a stale plan can be compiled again.
pub struct PreparedQuery {
    engine: SqlEngine,
    text: String,
    /// The parameter types that the client declared.
    declared: Vec<u32>,
    description: Description,
    compiled: Mutex<Arc<Compiled>>,
}

/// Everything that a statement's worker thread needs.
struct Invocation {
    engine: SqlEngine,
    compiled: Arc<Compiled>,
    parameters: Vec<Option<Bytes>>,
    context: Arc<dyn Context>,
    /// The session's transaction, or `None` if the statement reads no table or has `AS OF`.
    transaction: Option<Arc<dyn Transaction>>,
}

/// Rows for the client, with the budget that counts them.
struct Batch {
    rows: Vec<Values>,
    budget: Budget,
}

/// Turns batches into a query result. The memory of each batch stays reserved until the session
/// asks for the next batch.
fn result_from_batches(
    batches: impl Stream<Item = Result<Batch>> + Send + 'static,
    tag: Option<String>,
) -> QueryResult {
    let rows =
        futures::stream::try_unfold((batches.boxed(), None), |(mut batches, sent)| async move {
            drop::<Option<Budget>>(sent);
            let batch = batches.next().await.transpose()?;
            Ok(batch.map(|Batch { rows, budget }| (rows, (batches, Some(budget)))))
        });
    QueryResult { rows: rows.boxed(), tag, notices: Vec::new() }
}

/// Truncates an error's message, which may quote a large value.
fn shortened(error: SqlError) -> SqlError {
    let end = error.message.floor_char_boundary(SQL_MESSAGE_BYTES_MAX);
    SqlError { message: error.message[..end].to_owned(), ..error }
}

/// Parses the client's parameter values, which are in text format. `None` is NULL.
fn parse_parameters(texts: &[Option<Bytes>], compiled: &Compiled) -> Result<Vec<Value>> {
    let types = &compiled.description.parameters;
    if texts.len() < types.len() {
        return fail(
            SqlState::UNDEFINED_PARAMETER,
            format!("there is no parameter ${}", types.len()),
        );
    }

    let mut values = Vec::with_capacity(types.len());
    for (ty, text) in types.iter().zip(texts) {
        let Some(text) = text else {
            values.push(Value::Null);
            continue;
        };
        if text.contains(&0) {
            return fail(
                SqlState::CHARACTER_NOT_IN_REPERTOIRE,
                "invalid byte sequence for encoding \"UTF8\": 0x00",
            );
        }

        // The scope releases the memory used for parsing. Only the value stays charged.
        let value = account::scoped(|| compiled.zone.parse(Type(*ty), utf8(text)?))?;
        account::hold(value.bytes())?;
        values.push(value);
    }
    Ok(values)
}

impl PreparedQuery {
    pub fn new(engine: SqlEngine, text: &str, declared: &[u32], compiled: Arc<Compiled>) -> Self {
        Self {
            engine,
            text: text.to_owned(),
            declared: declared.to_vec(),
            description: compiled.description.clone(),
            compiled: Mutex::new(compiled),
        }
    }

    /// Returns an up-to-date plan. It is recompiled if tables were created, dropped or changed
    /// since the last run.
    async fn current_plan(&self, context: &Arc<dyn Context>) -> Result<Arc<Compiled>> {
        let compiled = self.compiled.lock().clone();
        if compiled.reads_children && self.description.access != Access::Constant {
            // Take the snapshot before looking up the table's children. In the other order, the
            // snapshot could contain a new child that the plan does not read.
            context.transaction()?;
        }

        let has_current_sources = match compiled.need() {
            Some(need) => {
                Arc::ptr_eq(&compiled.sources, &self.engine.sources.current(context, need).await?)
            }
            None => true,
        };
        if has_current_sources && compiled.is_current(&**context) {
            return Ok(compiled);
        }

        match self.engine.compile(&self.text, &self.declared, context).await? {
            Outcome::Planned(compiled) if compiled.description == self.description => {
                *self.compiled.lock() = compiled.clone();
                Ok(compiled)
            }
            // The client relies on the description that it received when it prepared.
            _ => Err(SqlError::stale()),
        }
    }
}

#[async_trait]
impl Prepared for PreparedQuery {
    fn description(&self) -> &Description {
        &self.description
    }

    async fn execute(
        &self,
        parameters: &[Option<Bytes>],
        context: &Arc<dyn Context>,
    ) -> Result<QueryResult> {
        let compiled = self.current_plan(context).await?;
        if let Some(warning) = compiled.warnings.first()
            && context.setting("inexact_results").as_deref() != Some("on")
        {
            return Err(SqlError { code: SqlState::FEATURE_NOT_SUPPORTED, ..warning.clone() });
        }
        let notices = compiled.warnings.clone();
        Ok(QueryResult { notices, ..self.run(compiled, parameters, context).await? })
    }
}

impl PreparedQuery {
    async fn run(
        &self,
        compiled: Arc<Compiled>,
        parameters: &[Option<Bytes>],
        context: &Arc<dyn Context>,
    ) -> Result<QueryResult> {
        if compiled.reads_tables() {
            context.check_read_privilege()?;
        }

        let transaction = match self.description.access {
            Access::Constant => None,
            _ => Some(context.transaction()?),
        };

        // A lookup needs no worker, unless its parameters are too large to parse here.
        if let Some(point) = &compiled.point_lookup
            && let Some(transaction) = &transaction
            && let Some(parameters) = try_inline("", |_| parse_parameters(parameters, &compiled))
        {
            return look_up(point, &parameters?, &**transaction).await;
        }

        let invocation = Invocation {
            engine: self.engine.clone(),
            compiled,
            parameters: parameters.to_vec(),
            context: context.clone(),
            transaction,
        };

        if invocation.compiled.change.is_none() {
            return invocation.query().await;
        }

        let written = self.engine.workers.run(|worker| invocation.write(worker)).await;
        let Written { tag, rows, budget } = written.map_err(shortened)?;
        let batch = if rows.is_empty() { None } else { Some(Ok(Batch { rows, budget })) };
        Ok(result_from_batches(futures::stream::iter(batch), Some(tag)))
    }
}

/// Fetches one row by its key, and returns the selected columns without parsing them.
async fn look_up(
    point: &PointLookup,
    parameters: &[Value],
    transaction: &dyn Transaction,
) -> Result<QueryResult> {
    let value = |expr: &Expr| match &expr.op {
        Op::Parameter(index) => parameters[*index].clone(),
        Op::Constant(value) => value.clone(),
        // This cannot occur: a point lookup's key has only parameters and constants.
        _ => Value::Null,
    };
    let key_values: Vec<_> = point.key.iter().map(value).collect();
    let row = match run::key_of(&point.table, &point.columns, &key_values) {
        Some(key) => transaction.get(&point.table, &key).await?,
        None => None,
    };

    let projected = row.iter().map(|(_, row)| {
        point.projection.iter().map(|column| row.get(*column).cloned().flatten()).collect()
    });
    Ok(QueryResult::from_rows(projected.collect(), None))
}

impl Invocation {
    /// Parses the parameters, and chooses the transaction: the session's, or a new one for `AS OF`.
    fn begin(self, worker: Arc<Worker>) -> Result<(Env, Arc<Compiled>)> {
        let parameters = parse_parameters(&self.parameters, &self.compiled)?;
        let caller = Caller::new(
            self.context.clone(),
            worker.clone(),
            self.engine.sequences,
            &self.compiled,
        );

        let env = Env::new(caller, parameters, self.engine.memory);
        let mut read_point = None;
        let transaction = match &self.compiled.as_of {
            Some(time) if self.compiled.reads_tables() => {
                let at = env.value(time)?.text().parse::<ScanAt>().map_err(|error| {
                    SqlError::new(SqlState::INVALID_DATETIME_FORMAT, "invalid time in AS OF")
                        .with_hint(error.to_string())
                })?;
                read_point = Some(at);
                Some(worker.block_on_runtime(async { self.context.database()?.begin(at) })?)
            }
            _ => self.transaction,
        };
        if self.compiled.reads_children {
            let of_session = self.context.setting("read_point").and_then(|text| text.parse().ok());
            if let Some(ScanAt::Time(time)) = read_point.or(of_session) {
                self.compiled.sources.check_children_known(time)?;
            }
        }

        if let Some(transaction) = transaction {
            env.execution.transaction.get_or_init(|| transaction);
        }
        Ok((env, self.compiled))
    }

    fn write(self, worker: Arc<Worker>) -> Result<Written> {
        let (env, compiled) = self.begin(worker)?;
        let change = compiled
            .change
            .as_ref()
            .ok_or_else(|| internal("attempted to run a query as a write"))?;
        run::write(&env, &compiled.plan, change, &compiled.outputs)
    }

    /// Starts the query and waits for its first rows. As in PostgreSQL, an error is delivered in
    /// the row stream, unless the query only computes constants.
    async fn query(self) -> Result<QueryResult> {
        // PostgreSQL folds constants while planning, so it reports their errors before any output.
        let is_folded = self.compiled.plan.has_only_constants();

        // The channel holds one batch, so a slow client makes the worker wait. `None` marks the end
        // of the rows, so that a thread that dies is not mistaken for one that has finished.
        let (sender, mut batches) = mpsc::channel::<Result<Option<Batch>>>(1);
        let guard = self.engine.workers.clone().start(move |worker| {
            let send = |batch| sender.blocking_send(Ok(Some(batch))).is_ok();
            let end = account::scoped(|| self.send_rows(worker, &send));
            _ = sender.blocking_send(end.map(|()| None).map_err(shortened));
        })?;

        let first = match batches.recv().await.ok_or_else(ended_early)?.transpose() {
            None => return Ok(QueryResult::from_rows(Vec::new(), None)),
            Some(Err(error)) if is_folded => return Err(error),
            Some(first) => first,
        };

        // The stream owns the guard, so dropping the stream cancels the statement.
        let rest = futures::stream::try_unfold((batches, guard), async |(mut batches, guard)| {
            let message = batches.recv().await.ok_or_else(ended_early)?;
            Ok(message?.map(|rows| (rows, (batches, guard))))
        });
        Ok(result_from_batches(futures::stream::iter([first]).chain(rest), None))
    }

    /// Runs the query until its rows end, or `send` returns false because the session has stopped
    /// reading.
    fn send_rows(self, worker: Arc<Worker>, send: &dyn Fn(Batch) -> bool) -> Result {
        let (env, compiled) = self.begin(worker)?;
        let columns: Vec<_> = compiled.outputs.iter().filter_map(Expr::column).collect();
        for chunk in env.run(&compiled.plan)? {
            // The batches' budgets take over the accounting for this chunk.
            env.set_in_flight(&compiled.plan, None)?;
            for slice in chunk?.slices(SQL_CHUNK_ROWS) {
                let mut budget = env.budget();
                budget.add(slice.project(&columns)?.bytes())?;
                let rows = slice.print(&columns)?;
                if !send(Batch { rows, budget }) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
