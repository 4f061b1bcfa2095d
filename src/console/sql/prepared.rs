//! Runs a query or a write, and returns its rows to the session.

use super::account;
use super::compiled::{Compiled, Outcome, PointLookup};
use super::errors::{fail, internal};
use super::expr::{Expr, Op};
use super::functions::Caller;
use super::run::{self, Budget, Env};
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
    transaction: Option<Arc<dyn Transaction>>,
}

/// Rows for the client, with the budget that counts them.
type Batch = (Vec<Values>, Budget);

/// Keeps each batch counted until the session asks for the next.
fn result_from_batches(
    batches: impl Stream<Item = Result<Batch>> + Send + 'static,
    tag: Option<String>,
) -> QueryResult {
    let rows =
        futures::stream::try_unfold((batches.boxed(), None), |(mut batches, sent)| async move {
            drop::<Option<Budget>>(sent);
            let batch = batches.next().await.transpose()?;
            Ok(batch.map(|(rows, budget)| (rows, (batches, Some(budget)))))
        });
    QueryResult { rows: rows.boxed(), tag, notices: Vec::new() }
}

fn shortened(error: SqlError) -> SqlError {
    let end = error.message.floor_char_boundary(SQL_MESSAGE_BYTES_MAX);
    SqlError { message: error.message[..end].to_owned(), ..error }
}

fn parse_parameters(texts: &[Option<Bytes>], compiled: &Compiled) -> Result<Vec<Value>> {
    let types = &compiled.description.parameters;
    if texts.len() < types.len() {
        return fail(
            SqlState::UNDEFINED_PARAMETER,
            format!("there is no parameter ${}", types.len()),
        );
    }
    let value = |(ty, text): (&u32, &Option<Bytes>)| match text {
        Some(text) if text.contains(&0) => fail(
            SqlState::CHARACTER_NOT_IN_REPERTOIRE,
            "invalid byte sequence for encoding \"UTF8\": 0x00",
        ),
        Some(text) => {
            let value = account::scoped(|| compiled.zone.parse(Type(*ty), utf8(text)?))?;
            account::hold(value.bytes()).map(|()| value)
        }
        None => Ok(Value::Null),
    };
    types.iter().zip(texts).map(value).collect()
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
            // The snapshot must not contain a child that is newer than the plan.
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
        let transaction = (self.description.access != Access::Constant)
            .then(|| context.transaction())
            .transpose()?;
        if let (Some(point), Some(transaction)) = (&compiled.point_lookup, &transaction)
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
        let (tag, rows, budget) = written.map_err(shortened)?;
        let batches = futures::stream::iter((!rows.is_empty()).then_some(Ok((rows, budget))));
        Ok(result_from_batches(batches, Some(tag)))
    }
}

async fn look_up(
    point: &PointLookup,
    parameters: &[Value],
    transaction: &dyn Transaction,
) -> Result<QueryResult> {
    let value = |expr: &Expr| match &expr.op {
        Op::Parameter(index) => parameters[*index].clone(),
        Op::Constant(value) => value.clone(),
        _ => Value::Null,
    };
    let row = match run::key_of(
        &point.table,
        &point.columns,
        &point.key.iter().map(value).collect::<Vec<_>>(),
    ) {
        Some(key) => transaction.get(&point.table, &key).await?,
        None => None,
    };
    let projected = row.iter().map(|(_, row)| {
        point.projection.iter().map(|column| row.get(*column).cloned().flatten()).collect()
    });
    Ok(QueryResult::from_rows(projected.collect(), None))
}

impl Invocation {
    fn begin(self, worker: Arc<Worker>) -> Result<(Env, Arc<Compiled>)> {
        let parameters = parse_parameters(&self.parameters, &self.compiled)?;
        let env = Env::new(
            Caller::new(
                self.context.clone(),
                worker.clone(),
                self.engine.sequences,
                &self.compiled,
            ),
            parameters,
            self.engine.memory,
        );
        let transaction = match &self.compiled.as_of {
            Some(time) if self.compiled.reads_tables() => {
                let at = env.value(time)?.text().parse().map_err(|hint| {
                    SqlError::new(SqlState::INVALID_DATETIME_FORMAT, "invalid time in AS OF")
                        .with_hint(hint)
                })?;
                Some(worker.block_on_runtime(async { self.context.database()?.begin(at) })?)
            }
            _ => self.transaction,
        };
        if let Some(transaction) = transaction {
            env.execution.transaction.get_or_init(|| transaction);
        }
        Ok((env, self.compiled))
    }

    fn write(self, worker: Arc<Worker>) -> Result<(String, Vec<Values>, Budget)> {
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
        let is_folded = self.compiled.plan.has_only_constants();
        // `None` marks the end of the rows, so that a thread that dies is not mistaken for one that
        // has finished.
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
        let rest = futures::stream::try_unfold((batches, guard), async |(mut batches, guard)| {
            Ok(batches.recv().await.ok_or_else(ended_early)??.map(|rows| (rows, (batches, guard))))
        });
        Ok(result_from_batches(futures::stream::iter([first]).chain(rest), None))
    }

    fn send_rows(self, worker: Arc<Worker>, send: &dyn Fn(Batch) -> bool) -> Result {
        let (env, compiled) = self.begin(worker)?;
        let columns: Vec<_> = compiled.outputs.iter().filter_map(Expr::column).collect();
        for chunk in env.run(&compiled.plan)? {
            env.set_in_flight(&compiled.plan, None)?;
            for slice in chunk?.slices(SQL_CHUNK_ROWS) {
                let mut budget = env.budget();
                budget.add(slice.project(&columns)?.bytes())?;
                if !send((slice.print(&columns)?, budget)) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
