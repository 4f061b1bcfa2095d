//! `--distribute-by`: a replica of several servers.

use super::installed::Installed;
use super::report::{counted, listed};
use super::survey::Survey;
use super::{InitArgs, Setting};
use crate::CommandError;
use untorn_schema::distribution::{Effects, effects};

/// Returns the distribution column. That of an existing configuration cannot be changed.
pub(super) fn column(
    args: &InitArgs,
    installed: Option<&Installed>,
) -> Result<Option<String>, CommandError> {
    let file = args.config.display();
    let Some(installed) = installed else {
        return match (&args.distribute_by, args.to.len()) {
            (None, 2..) => Err(CommandError::of(
                "with several --to, name the column that selects a row's server: --distribute-by COLUMN",
            )),
            (Some(_), 1) => {
                Err(CommandError::of("--distribute-by needs a --to for each of several servers"))
            }
            (column, _) => Ok(column.clone()),
        };
    };
    let column = installed.schemas().distribution_column;
    if args.distribute_by.is_some() && args.distribute_by != column {
        return Err(CommandError::of(format!(
            "{file} does not distribute by that column; for another replica, give another --config and --prefix"
        )));
    }
    if column.is_some() && !args.to.is_empty() && args.to.len() != installed.replica_count() {
        return Err(CommandError::of(format!(
            "{file} has {} replica servers; give a --to for each of them",
            installed.replica_count()
        )));
    }
    Ok(column)
}

/// Returns the lines that say where the tables go, and list every constraint that suffers from that.
pub(super) fn describe(
    survey: &Survey,
    setting: &Setting<'_>,
) -> Result<Vec<String>, CommandError> {
    let Some(column) = &setting.schemas.distribution_column else { return Ok(Vec::new()) };
    let Effects { distributed, everywhere, constraints } =
        effects(&survey.described.catalogs, &setting.schemas, column);
    if distributed.is_empty() && !everywhere.is_empty() {
        return Err(CommandError::of(format!(
            "no table has a column {column:?}; check --distribute-by, in which case matters. Nothing was changed"
        )));
    }
    let mut lines = vec![format!("distribution by {column}:")];
    for (tables, place) in
        [(distributed, "spread over the servers"), (everywhere, "on every server")]
    {
        if !tables.is_empty() {
            lines.push(format!(
                "  {} {place}: {}",
                counted(tables.len(), "table"),
                listed(&Vec::from_iter(tables))
            ));
        }
    }
    lines.extend(constraints.iter().map(|sentence| format!("  {sentence}")));
    Ok(lines)
}
