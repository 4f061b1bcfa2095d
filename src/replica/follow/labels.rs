//! Renames an enum label in place, as a step of `alter_table`.
//!
//! Sometimes a rename would leave rows with other values than at the source. `unaltered` and
//! `rejections` detect those cases, and request a copy of the table instead.

use super::alter_table::{StepError, StepOutcome, attempt};
use crate::tables::names::quoted;
use untorn_core::coordinator::{Alteration, Step, TableMapping};
use untorn_pg_client::{Failure, Sql, literal};

/// Finds a column of table $1, among the columns $2, whose type does not contain the enum $3.
const UNRELATED_COLUMN: &str = include_str!("unrelated_column.sql");

/// The enum $1's labels among $2.
const LABELS: &str = "SELECT enumlabel::text AS label FROM pg_catalog.pg_enum
    WHERE enumtypid = pg_catalog.to_regtype($1) AND enumlabel = ANY ($2::text[])";

/// Runs a [`Step::RenameLabel`]. `table` is the table's final name, and `mappings` are those of the
/// step's alteration.
pub(super) async fn rename_label(
    sql: &mut Sql,
    table: &str,
    mapping: &TableMapping,
    step: &Step,
) -> Result<StepOutcome, Failure> {
    let Step::RenameLabel { id, type_name, from, to } = step else { return Ok(StepOutcome::Done) };
    let labels = mapping.replica_labels();
    let shapes = labels.iter().flat_map(|labels| &labels.shapes);
    let columns: Vec<&String> =
        shapes.filter(|(_, shape)| shape.name_of(*id).is_some()).map(|(name, _)| name).collect();
    // A column that is temporarily stored as text would keep the old label in its values.
    let unrelated = sql.query(UNRELATED_COLUMN, &[&quoted(table), &columns, type_name]).await?;
    if let Some(row) = unrelated.first() {
        return Ok(StepOutcome::Refused(StepError::OtherType { column: row.get("name") }));
    }

    let found = sql.query(LABELS, &[type_name, &[from, to].as_slice()]).await?;
    // Each table that uses the enum has this step, so the label may be renamed already.
    if matches!(&found[..], [only] if only.get::<_, &str>("label") == to) {
        return Ok(StepOutcome::Done);
    }

    let rename =
        format!("ALTER TYPE {type_name} RENAME VALUE {} TO {}", literal(from), literal(to));
    attempt(sql, &rename).await
}

pub(super) fn renames_label(alteration: &Alteration) -> bool {
    alteration.steps.iter().any(|step| matches!(step, Step::RenameLabel { .. }))
}
