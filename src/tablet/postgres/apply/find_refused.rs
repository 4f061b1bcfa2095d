//! Finding the row that a server refuses: the refused decisions once more, one transaction at a time, and then ever fewer keys
//! of it, each time under a savepoint, and nothing of it committed.

use super::group::{Group, GroupCommit};
use super::run::Preparation;
use crate::coordinator::{Decided, Work};
use crate::problem::{Details, Kind, Problem, command};
use crate::record::{SourceTabletId, TableId, TransactionId};
use crate::tablet::engine::Cursor;
use crate::tablet::postgres::checks::remedy;
use crate::tablet::postgres::error::{NO_ROW, ReplicaError, SHARED_TRUNCATE, StatementError, is_refusal, tablet_error};
use crate::tablet::postgres::rows::changes::{Changes, ColumnarRows};
use crate::tablet::postgres::rows::coalesce::PutBy;
use crate::tablet::postgres::rows::narrow_columns;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::state::{PostgresTablet, RefusedTransaction, ServerState};
use crate::tablet::postgres::statements::change::PutMode;
use crate::tablet::postgres::tables::types::is_missing_label;
use crate::tablet::store::Store;
use crate::tablet::{RefusedWrite, TabletError};
use std::ops::Range;
use std::sync::Arc;

/// A stream's part of a table.
type TablePart = (TableId, SourceTabletId);

/// A row that the server refuses.
struct RefusedRow {
    /// Empty where no single row is refused.
    key: String,
    refusal: StatementError,
    /// With its table and its remedy, where they are known.
    advice: Problem,
    /// The part whose copy would bring a row that is missing.
    lacks: Option<TablePart>,
}

impl RefusedRow {
    fn problem(&self, transaction: TransactionId) -> Problem {
        let (Self { key, refusal: StatementError { failure, statement }, advice, .. }, id) =
            (self, transaction.to_string());
        let skip = command("skip", &id);
        let row = if key.is_empty() { String::new() } else { format!(", row {key}") };
        let what = format!("it refuses transaction {id}{row}: {}", failure.message);
        let details = Details { transaction: Some(id), ..advice.clone().into_details() };
        if failure.code == SHARED_TRUNCATE {
            let problem = Problem::from(Details { kind: Kind::SharedTruncate, message: what, ..details });
            return problem
                .with_remedy("skip it, and copy the table again")
                .with_command(skip)
                .with_recopy(&failure.origin.table);
        }
        let message = format!("{what} (SQLSTATE {}), in the statement {statement}", failure.code);
        let problem = Problem::from(Details { message, ..details });
        match (&advice.remedy, &advice.sql) {
            (Some(remedy), Some(_)) => {
                problem.with_remedy(format!("`{skip}` would give the transaction up, but {remedy}"))
            }
            (remedy, _) => {
                let fix = remedy.as_deref().unwrap_or("fix the cause");
                problem
                    .with_remedy(format!("{fix} (`untorn retry` tries at once), or give the transaction up"))
                    .with_command(skip)
            }
        }
    }
}

impl<S: Store> PostgresTablet<S> {
    /// Finds what the server refuses among decisions that it has not applied: `whole` is what is known of all of them. Those
    /// before the refused one's cut are applied on the way.
    pub(crate) async fn find_refused_write(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        whole: TabletError,
    ) -> TabletError {
        let from = work.partition_point(|decided| decided.position <= server.progress.position);
        let found = match self.first_refused(session, work, from).await {
            Ok(found) => found,
            Err(ReplicaError::Tablet(error)) => return error,
            Err(ReplicaError::Server(refusal)) => {
                return tablet_error(&refusal.failure, session.label(), session.role());
            }
            Err(ReplicaError::ProgressMoved | ReplicaError::Copy(..)) => return whole,
        };
        let Some((number, refused, lacks)) = found else { return whole };
        // Everything before its cut is not to wait for it; what fails of that is told when it is tried again.
        let before = work.partition_point(|decided| work.get(number).is_some_and(|at| decided.position < at.position));
        let _ = self.apply_before(server, session, work, from..before).await;
        if let Some((table, stream)) = lacks {
            return TabletError::LacksRow { stream, table, key: refused.key };
        }
        server.refused = Some(RefusedTransaction { number, work: Arc::clone(work) });
        TabletError::RefusedWrite(Box::new(refused))
    }

    async fn apply_before(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        which: Range<usize>,
    ) -> Result<(), ReplicaError> {
        let before = work.get(which.clone()).unwrap_or_default();
        let Some(last) = before.last() else { return Ok(()) };
        let to = last.position;
        let group = Group { work, at: Cursor::at(which.start), end: which.end, then: None, written: None };
        session.roll_back().await?;
        let done = self.group(session, group, None, GroupCommit::of(server, to, &[])?, PutMode::Merge).await;
        self.retry_with_replace(session, group, GroupCommit::of(server, to, &[])?, done).await?;
        server.progress.position = to;
        server.unwritten = !self.options.synchronous_commit;
        self.note_applied(server, before);
        Ok(())
    }

    async fn first_refused(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        from: usize,
    ) -> Result<Option<(usize, RefusedWrite, Option<TablePart>)>, ReplicaError> {
        session.text("BEGIN").await?;
        session.first().ready_workers().await?;
        for number in from..work.len() {
            let Some(Decided { position, work: Work::Commit { transaction, .. } }) = work.get(number) else {
                continue;
            };
            session.text("SAVEPOINT whole").await?;
            let Some((run, refusal)) = self.try_transaction(session, work, number).await? else {
                session.text("RELEASE whole").await?;
                continue;
            };
            session.text("ROLLBACK TO whole").await?;
            let found = self.find_key(session, work, number, run).await?;
            let advice = session.label().problem(Kind::RowRefused, "");
            let row = found.unwrap_or(RefusedRow { key: String::new(), refusal, advice, lacks: None });
            let (problem, RefusedRow { key, lacks, .. }) = (row.problem(*transaction), row);
            let refused = RefusedWrite { transaction: *transaction, position: *position, key, problem };
            return Ok(Some((number, refused, lacks)));
        }
        Ok(None)
    }

    /// Carries one transaction to the server; where it is refused, the cursor of the run and how many keys that has.
    async fn try_transaction(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        number: usize,
    ) -> Result<Option<((Cursor, usize), StatementError)>, ReplicaError> {
        let (mut at, mut put_by) = (Cursor::at(number), PutBy::default());
        while at.decision == number {
            let (changes, next, kept) = self.run_at(session, work, at, number, put_by, None).await?;
            let keys = usize::try_from(changes.rows()).unwrap_or(usize::MAX);
            if let Some(refusal) = session.refuses(changes).await? {
                return Ok(Some(((at, keys), refusal)));
            }
            (at, put_by) = (next, kept);
        }
        Ok(None)
    }

    /// Carries the keys of a refused run to the server, in their order: ever fewer at once, until one is refused by itself.
    async fn find_key(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        number: usize,
        (at, keys): (Cursor, usize),
    ) -> Result<Option<RefusedRow>, ReplicaError> {
        let (mut from, mut many) = (0, keys.div_ceil(2));
        while from < keys {
            let few = from..from + many;
            let (changes, ..) = self.run_at(session, work, at, number, PutBy::default(), Some(few)).await?;
            let (first, values) = (changes.first_key(), (many == 1).then(|| values(&changes)));
            let widened = if many == 1 { narrow_columns::widened(&changes) } else { String::new() };
            let table = changes.changed().map(|table| (Arc::clone(&table.shape), changes.stream_of(table)));
            session.text("SAVEPOINT few").await?;
            match session.refuses(changes).await? {
                None => {
                    session.text("RELEASE few").await?;
                    from += many;
                }
                Some(refusal) if many == 1 => {
                    session.text("ROLLBACK TO few").await?;
                    let (failure, mut lacks) = (&refusal.failure, None);
                    let mut advice = session.label().problem(Kind::RowRefused, "");
                    if let Some((shape, stream)) = table {
                        advice = remedy::advise(&mut session.current_session().sql, advice, failure, &shape).await?;
                        // What a trigger does to a row, it does to that of a copy, too.
                        let comes = failure.code == NO_ROW && !shape.leaves_out;
                        lacks = stream.filter(|_| comes).map(|stream| (shape.schema.table, stream));
                    }
                    if let Some(values) = values.filter(|_| is_missing_label(failure)) {
                        advice = session.current_session().advise_labels(advice, values).await?;
                    }
                    if narrow_columns::TOO_NARROW.contains(&&*failure.code) && !widened.is_empty() {
                        advice = advice.with_remedy("the source has more room for the value").with_sql(widened);
                    }
                    return Ok(first.map(|key| RefusedRow { key, refusal, advice, lacks }));
                }
                Some(_) => {
                    session.text("ROLLBACK TO few").await?;
                    many = many.div_ceil(2);
                }
            }
        }
        Ok(None)
    }

    async fn run_at(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        at: Cursor,
        number: usize,
        put_by: PutBy,
        only: Option<Range<usize>>,
    ) -> Result<(Changes, Cursor, PutBy), ReplicaError> {
        loop {
            match self.build_run(work, at, number + 1, put_by.clone(), only.clone()).await? {
                Preparation::Ready(run) => return Ok((run.changes, run.next, run.put_by)),
                Preparation::Unknown(tables) => self.find_shapes(session, &tables, self.options.missing).await?,
            }
        }
    }
}

impl Sessions {
    /// Carries a run to the server, and has it check what is deferred; what it said where it refuses a row.
    async fn refuses(&mut self, changes: Changes) -> Result<Option<StatementError>, ReplicaError> {
        let refused = match self.change(changes, PutMode::Replace).await {
            Ok(()) => {
                let checked = self.text("SET CONSTRAINTS ALL IMMEDIATE").await;
                checked.err().map(|failure| StatementError { failure, statement: "COMMIT".into() })
            }
            Err(refusal) => Some(refusal),
        };
        match refused {
            Some(refusal) if !is_refusal(&refusal.failure) => Err(refusal.into()),
            refused => Ok(refused),
        }
    }
}

/// Each value of a run that has one row, with the type that it is read as.
fn values(changes: &Changes) -> (Vec<String>, Vec<String>) {
    let rows = changes.tables.iter().chain(&changes.single).flat_map(|table| table.puts.iter().chain(&table.patches));
    let of = |rows: &ColumnarRows| {
        let cells = rows.places().zip(&rows.texts).filter_map(|(place, texts)| Some((place, texts.get(0)?.to_vec())));
        let typed = |(place, text): (usize, Vec<u8>)| (rows.shape.columns[place].1.clone(), String::from_utf8(text));
        cells.map(typed).filter_map(|(of, text)| Some((of, text.ok()?))).collect::<Vec<_>>()
    };
    rows.flat_map(of).unzip()
}
