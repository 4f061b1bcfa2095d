//! `--distribute-by`: a replica of several servers, or a Citus cluster.

use super::installed::Installed;
use super::report::{counted, listed};
use super::servers::Servers;
use super::survey::Survey;
use super::{InitArgs, Setting};
use crate::CommandError;
use untorn_pg_client::citus_version;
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
    let Effects { distributed, everywhere, on_coordinator, constraints } =
        effects(&survey.described.catalogs, &setting.schemas, column);
    if distributed.is_empty() && !everywhere.is_empty() {
        let place = if setting.schemas.is_for_citus { " in its primary key" } else { "" };
        return Err(CommandError::of(format!(
            "no table has a column {column:?}{place}; check --distribute-by, in which case matters. Nothing was changed"
        )));
    }
    let mut lines = vec![format!("distribution by {column}:")];
    for (tables, place) in [
        (distributed, "spread over the servers"),
        (everywhere, "on every server"),
        (on_coordinator, "only on the coordinator"),
    ] {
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

/// Refuses a distribution that only Citus could do, and what does not work with Citus.
pub(super) async fn check_citus(
    servers: &Servers,
    setting: &Setting<'_>,
) -> Result<(), CommandError> {
    for replica in &servers.replicas {
        let server = &replica.server;
        let version =
            citus_version(&server.sql).await.map_err(|failure| server.error(&failure.message))?;
        let has_citus = replica.exists && version.is_some();
        if setting.schemas.is_for_citus && !has_citus {
            return Err(server.error("--distribute-by needs a --to for each of several servers, or one for a database with Citus"));
        }
        if has_citus && (setting.args.way_back || servers.replicas.len() > 1) {
            return Err(server
                .error("a Citus coordinator must be the only --to, and cannot have --way-back"));
        }
    }
    if setting.schemas.is_for_citus && setting.args.hash.is_some() {
        return Err(CommandError::of("Citus has its own hash function; remove --hash"));
    }
    Ok(())
}
