//! Renames an enum's label, and finds the cases in which that cannot give the source's rows. The table is
//! then copied instead.

use super::alter_table::{Attempt, attempt};
use super::alterations::Span;
use crate::state::{PostgresReplica, ServerState};
use crate::tables::names::quoted;
use untorn_core::coordinator::{Alteration, Bindings, Step};
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql, literal};

/// One of the columns $2 of table $1 whose type does not contain the enum $3.
const UNRELATED_COLUMN: &str = "
    WITH RECURSIVE contained_types (name, part) AS (
        SELECT attname::text, atttypid FROM pg_catalog.pg_attribute
        WHERE attrelid = pg_catalog.to_regclass($1) AND attname = ANY ($2::text[])
        UNION SELECT name, inner_type FROM contained_types
        JOIN pg_catalog.pg_type t ON t.oid = part, LATERAL (
            SELECT typelem UNION ALL SELECT typbasetype
            UNION ALL SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = typrelid
            UNION ALL SELECT rngsubtype FROM pg_catalog.pg_range WHERE t.oid IN (rngtypid, rngmultitypid)) p (inner_type))
    SELECT name FROM contained_types GROUP BY name
    HAVING pg_catalog.bool_or(part = pg_catalog.to_regtype($3)) IS NOT TRUE LIMIT 1";

/// The enum $1's labels among $2.
const LABELS: &str = "SELECT enumlabel::text FROM pg_catalog.pg_enum
    WHERE enumtypid = pg_catalog.to_regtype($1) AND enumlabel = ANY ($2::text[])";

/// Takes a [`Step::RenameLabel`] for the table that will have this name. `bindings` are those of the step.
pub(super) async fn rename_label(
    sql: &mut Sql,
    table: &str,
    bindings: &Bindings,
    step: &Step,
) -> Result<Attempt, Failure> {
    let Step::RenameLabel { id, type_name, from, to } = step else { return Ok(Ok(())) };
    let shapes = bindings.labels.iter().flat_map(|labels| &labels.shapes);
    let columns: Vec<&String> =
        shapes.filter(|(_, shape)| shape.name_of(*id).is_some()).map(|(name, _)| name).collect();
    // A column that is text for a while would keep the old name.
    let unrelated = sql.query(UNRELATED_COLUMN, &[&quoted(table), &columns, type_name]).await?;
    if let Some(row) = unrelated.first() {
        return Ok(Err(format!("column {} has another type here", row.get::<_, &str>(0))));
    }
    let found = sql.query(LABELS, &[type_name, &[from, to].as_slice()]).await?;
    // Each table that uses the enum has this step.
    if matches!(&found[..], [only] if only.get::<_, &str>(0) == to) {
        return Ok(Ok(()));
    }
    let rename =
        format!("ALTER TYPE {type_name} RENAME VALUE {} TO {}", literal(from), literal(to));
    attempt(sql, &rename).await
}

fn renames_label(alteration: &Alteration) -> bool {
    alteration.steps.iter().any(|step| matches!(step, Step::RenameLabel { .. }))
}

impl PostgresReplica {
    /// Asks for copies of the tables whose rows within a span cannot all be translated.
    pub(super) fn check_renamed_labels(&self, (from, to): Span) {
        let alterations = self.staging.alterations(from, to);
        for (position, alteration) in alterations.iter().filter(|(_, one)| renames_label(one)) {
            let table = alteration.table;
            if self.replaced_tables((*position, to)).contains(&table) {
                continue;
            }
            let last = alterations.iter().rfind(|(_, one)| one.table == table);
            let labels = last.and_then(|(_, last)| last.bindings.labels.as_ref());
            // A name that this label had in between may be another label's by the end of the span.
            let is_overtaken = |step: &Step| match step {
                Step::RenameLabel { id, from, to, .. } => !labels.is_some_and(|labels| {
                    labels.translates(*id, from) || labels.translates(*id, to)
                }),
                _ => false,
            };
            let cause = if self.replaced_tables((from, to)).contains(&table) {
                "its copy has an enum label that was renamed since"
            } else if alteration.steps.iter().any(is_overtaken) {
                "several labels of an enum changed at about the same time"
            } else {
                continue;
            };
            self.copy_instead((table, *position), &alteration.bindings.name, cause);
        }
    }

    fn is_label_rejected(&self) -> bool {
        self.follower.as_ref().is_some_and(|follower| {
            let state = follower.state.lock();
            state.rejection.as_ref().is_some_and(|failure| failure.origin.routine == "enum_in")
        })
    }

    /// Whether a table has rejected a label in the transaction that renames one of its labels. Adding the
    /// sources' newest labels could then give a row the wrong one.
    pub(super) fn rejects_renamed_label(&self, span: Span, problem: &Problem) -> bool {
        let alterations = self.staging.alterations(span.0, span.1);
        let is_own = |one: &Alteration| problem.table.as_ref() == Some(&one.bindings.name);
        self.is_label_rejected()
            && alterations.iter().any(|(_, one)| is_own(one) && renames_label(one))
    }

    /// Asks for a copy of a table whose rows have a label that no source has, if that may be a former
    /// name. A transaction that was open during a rename may send one at any later time. Returns whether
    /// it has asked.
    pub(super) async fn copy_for_former_label(
        &self,
        server: &mut ServerState,
        problem: &Problem,
    ) -> bool {
        let has_renames = self.staging.bindings().values().any(|found| found.labels.is_some());
        if !has_renames || !server.progress.started || !self.is_label_rejected() {
            return false;
        }
        let schemas = self.staging.known_schemas().await.unwrap_or_default();
        let Some(schema) = schemas.iter().find(|known| problem.table.as_ref() == Some(&known.name))
        else {
            return false;
        };
        let from = server.progress.position;
        let to = server.hold.queued_through.max(from);
        // Another copy would not help if the rejected rows are those of a copy.
        if self.replaced_tables((from, to)).contains(&schema.table) {
            return false;
        }
        self.copy_instead((schema.table, from.next()), &schema.name, &problem.message);
        true
    }
}
