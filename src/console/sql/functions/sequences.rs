//! `nextval` and its like.

use super::Body::{Strict, Volatile};
use super::{Call, Caller, Entry, ok};
use crate::console::error::{Result, SqlError};
use crate::console::sql::catalog::{self, Origin};
use crate::console::sql::errors::fail;
use crate::console::sql::sequence::Sequence;
use crate::console::sql::syntax::parse_name;
use crate::console::sql::syntax::words::quoted;
use crate::console::sql::types::Value;

pub(super) const ENTRIES: &[Entry] = &[
    ("nextval", "text>int8", Volatile(next)),
    ("setval", "text,int8>int8 text,int8,bool>int8", Volatile(set)),
    ("pg_get_serial_sequence", "text,text>text", Strict(name_of)),
];

impl Caller {
    pub fn next_number(&self, sequence: &Sequence) -> Result<Value> {
        let (database, taken) =
            (self.context.database()?, self.numbers_taken.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        ok(self.worker.ask(self.sequences.next(&*database, sequence, taken))?)
    }
}

/// The sequence that the first argument names, for a session that may change it.
fn named(call: &Call<'_>) -> Result<Sequence> {
    let context = &call.caller.context;
    context.may_read()?;
    if context.setting("transaction_read_only").as_deref() == Some("on") {
        return fail("25006", "cannot change a sequence in a read-only transaction");
    }
    let name = parse_name(call[0].text())?;
    let mut tables = context.database()?.tables();
    tables.retain(|table| name.qualifier().is_none_or(|schema| schema == table.schema));
    let mut found = tables.iter().flat_map(Sequence::all_of).filter(|sequence| sequence.name() == name.last());
    match (found.next(), found.next()) {
        (Some(sequence), None) => Ok(sequence),
        (None, _) => Err(catalog::missing_relation(&name)),
        _ => fail("42P09", format!("two columns have a sequence \"{name}\"; rename a table or a column")),
    }
}

fn next(call: &Call<'_>) -> Result<Value> {
    if call[0].is_null() { Ok(Value::Null) } else { call.caller.next_number(&named(call)?) }
}

fn set(call: &Call<'_>) -> Result<Value> {
    if call.values.iter().any(Value::is_null) {
        return Ok(Value::Null);
    }
    let (Caller { context, worker, sequences, .. }, sequence) = (call.caller, named(call)?);
    let is_given = call[2].is_null() || call[2].is_true();
    worker.ask(sequences.set(&*context.database()?, &sequence, call[1].int(), is_given))?;
    Ok(call[1].clone())
}

fn name_of(call: &Call<'_>) -> Result<Value> {
    let Origin::Table(table) = catalog::find(&*call.caller.context, &parse_name(call[0].text())?)? else {
        return Ok(Value::Null);
    };
    let column = table.columns.iter().position(|column| column.name == call[1].text()).ok_or_else(|| {
        SqlError::new("42703", format!("column \"{}\" of relation \"{}\" does not exist", call[1].text(), table.name))
    })?;
    ok(Sequence::of(&table, column).map(|sequence| format!("{}.{}", quoted(&table.schema), quoted(&sequence.name()))))
}
