//! Hides a new column that lacks some values, and what depends on it (rule "backfill").
//!
//! Old rows have NULL or another server's constant in that column. So it has a *private name* until
//! the backfill ends, and a query that names it fails. Descriptions and the code that writes rows
//! know it by its real name. Constraints, indexes and other objects that use it wait, and a view or
//! policy is [`crate::suspended`].
//!
//! Where that is not enough, as when one of the replica's own views already reads the column, the
//! whole table is [`crate::unreadable`].

use crate::ddl::rename_column_sql;
use crate::differences::Difference;
use crate::ledger::Ledger;
use crate::migrate::attempt;
use crate::object::{Id, Kind, Object, Schema};
use crate::replaced_columns::reads_columns;
use crate::steps::{Attempt, Step};
use crate::suspended::suspended;
use crate::tokens::{pieces, unquote};
use crate::unreadable::{Cause, Marks};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::{Failure, Sql, quote};

/// A private name consists of this and the real name.
pub const UNFILLED_PREFIX: &str = "untorn_unfilled_";

const SUSPENDED: &str = "a new column lacks its values; untorn status shows the backfill";

/// Returns the real name of a column that may have a private one. Neither is quoted.
#[must_use]
pub fn real_name(column: &str) -> &str {
    column.strip_prefix(UNFILLED_PREFIX).unwrap_or(column)
}

/// The columns that are being backfilled, by table. A partition's are also listed for its root,
/// with which it shares their names. All names are quoted.
#[derive(Clone, Default)]
pub struct Backfills(pub BTreeMap<String, BTreeSet<String>>);

impl Backfills {
    /// Hides exactly these columns, in the open transaction. Returns whether it has renamed any.
    pub async fn hide(&self, sql: &mut Sql) -> Result<bool, Failure> {
        let mut tables = Vec::new();
        let mut columns = Vec::new();
        for (table, unfilled) in &self.0 {
            tables.extend(unfilled.iter().map(|_| table));
            columns.extend(unfilled.iter().map(|column| unquote(column)));
        }

        let renames = include_str!("renames.sql");
        let renames = sql.query(renames, &[&tables, &columns, &UNFILLED_PREFIX]).await?;
        for row in &renames {
            // A column that keeps its real name makes its table unreadable.
            attempt(sql, row.try_get("statement")?).await?.ok();
        }

        let exposed = include_str!("exposed.sql");
        let exposed = sql.query(exposed, &[&tables, &columns, &UNFILLED_PREFIX]).await?;
        let exposed: BTreeSet<String> =
            exposed.iter().map(|row| row.try_get("name")).collect::<Result<_, _>>()?;
        let marks = Marks::load(sql).await?;
        marks.set(sql, Cause::Backfill, &exposed).await?;
        Ok(!renames.is_empty())
    }

    /// Returns the column for which an object waits, if any. The tables of one hierarchy share
    /// their constraints, and so wait together.
    pub(crate) fn awaited_by(&self, id: &Id, object: &Object, replica: &Schema) -> Option<&str> {
        let waits = id.kind.examines_rows()
            || id.is_identity()
            || reads_columns(id.kind)
            || matches!(id.kind, Kind::Policy | Kind::Trigger | Kind::Rule);
        if !waits {
            return None;
        }
        self.0.iter().find_map(|(table, columns)| {
            let column = pieces(&object.definition).find_map(|piece| columns.get(piece))?;
            let own = replica.lineage(&id.parent);
            let is_related = |name: &str| own.contains(&name) || object.definition.contains(name);
            replica.lineage(table).into_iter().any(is_related).then_some(column.as_str())
        })
    }

    /// Leaves the waiting objects as the replica has them, except those that would give wrong
    /// results so.
    pub(crate) fn postpone(&self, goal: &mut Schema, replica: &Schema, ledger: &Ledger) {
        if self.0.is_empty() {
            return;
        }
        goal.retain(|id, object| {
            let postponed = self.postponed(id, object, replica, ledger);
            postponed.map(|postponed| *object = postponed).is_some()
        });
    }

    /// Returns what the replica may have in place of a wanted object.
    fn postponed(
        &self,
        id: &Id,
        wanted: &Object,
        replica: &Schema,
        ledger: &Ledger,
    ) -> Option<Object> {
        let known = replica.get(id);
        let is_reader = ledger.has(id) && (reads_columns(id.kind) || id.kind == Kind::Policy);
        // It was created when the column still had all its values, before another source added it.
        if let Some(known) = known
            && is_reader
            && known.definition.contains(UNFILLED_PREFIX)
        {
            if id.kind == Kind::Function {
                return None;
            }
            return suspended(id, known, SUSPENDED);
        }
        if self.awaited_by(id, wanted, replica).is_none() {
            return Some(wanted.clone());
        }
        let replacement = match (id.kind, known) {
            _ if !is_reader || replica.has_like(id, wanted) => None,
            (Kind::View, Some(known)) => suspended(id, known, SUSPENDED),
            // Without the policy, its roles would silently get other rows.
            (Kind::Policy, _) => suspended(id, wanted, SUSPENDED),
            _ => None,
        };
        replacement.or_else(|| known.cloned())
    }

    /// Adds attempts that restore the real names for the duration of a step that does not wait,
    /// such as widening the column, setting its default or attaching a new partition.
    pub(crate) fn reveal_for(&self, Step { id, attempts }: &mut Step, replica: &Schema) {
        let table = match id.kind {
            Kind::Column | Kind::Default | Kind::Property | Kind::Privileges => &id.parent,
            Kind::Parent => &id.name,
            _ => return,
        };
        // A sequence's OWNED BY names the table only in its statement.
        let is_named = |name: &str| attempts.iter().any(|it| it.statements.contains(name));
        let found = replica.lineage(table).pop().and_then(|root| self.0.get_key_value(root));
        let found = found.or_else(|| self.0.iter().find(|(name, _)| is_named(name)));
        let Some((root, columns)) = found else { return };
        let mut reveal = String::new();
        let mut hide = String::new();
        for column in columns {
            let private = quote(&format!("{UNFILLED_PREFIX}{}", unquote(column)));
            reveal += &format!("{}; ", rename_column_sql(root, &private, column));
            hide += &format!("; {}", rename_column_sql(root, column, &private));
        }
        for Attempt { statements, targets } in attempts.clone() {
            attempts.push(Attempt { statements: format!("{reveal}{statements}\n{hide}"), targets });
        }
    }

    /// Lists the columns themselves, whose values differ from the sources'.
    pub(crate) fn differences(&self) -> impl Iterator<Item = Difference> {
        self.0.iter().flat_map(|(table, columns)| {
            columns.iter().map(|column| Difference {
                object: Id::new(table, Kind::Column, column).to_string(),
                cause: "some older rows lack their values in it".to_owned(),
                awaits_backfill: true,
                ..Difference::default()
            })
        })
    }
}
