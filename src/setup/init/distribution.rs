//! Checks and describes `untorn init --distribute-by`, which spreads the replica over several
//! servers or a Citus cluster. The value of the *distribution column* selects each row's server.

use super::context::Context;
use super::installed::Installed;
use super::options::InitOptions;
use super::report::{counted, listed};
use super::servers::Servers;
use super::survey::Survey;
use crate::error::SetupError;
use untorn_pg_client::citus_version;
use untorn_schema::distribution::{Effects, effects};

/// Returns the distribution column, or `None` if the replica is not distributed. Fails if the
/// options contradict an existing configuration.
pub(super) fn column(
    options: &InitOptions,
    installed: Option<&Installed>,
) -> Result<Option<String>, SetupError> {
    let file = options.config.display();
    let Some(installed) = installed else {
        if options.distribute_by.is_none() && options.to.len() > 1 {
            return Err(SetupError::other(
                "with several --to, name the column that selects a row's server: --distribute-by \
                 COLUMN",
            ));
        }
        return Ok(options.distribute_by.clone());
    };

    let column = installed.schemas().distribution_column;
    if options.distribute_by.is_some() && options.distribute_by != column {
        return Err(SetupError::other(format!(
            "{file} does not distribute by that column; for another replica, give another \
             --config and --prefix"
        )));
    }
    if column.is_some() && !options.to.is_empty() && options.to.len() != installed.replica_count() {
        return Err(SetupError::other(format!(
            "{file} has {} replica servers; give a --to for each of them",
            installed.replica_count()
        )));
    }
    Ok(column)
}

/// Returns the summary's lines about where the tables go, and which constraints are affected.
pub(super) fn describe(survey: &Survey, context: &Context<'_>) -> Result<Vec<String>, SetupError> {
    let Some(column) = &context.schemas.distribution_column else { return Ok(Vec::new()) };
    let Effects { distributed, everywhere, on_coordinator, constraints } =
        effects(&survey.described.catalogs, &context.schemas, column);
    if distributed.is_empty() && !everywhere.is_empty() {
        let place = if context.schemas.is_for_citus { " in its primary key" } else { "" };
        return Err(SetupError::other(format!(
            "no table has a column {column:?}{place}; check --distribute-by, in which case \
             matters. Nothing was changed"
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

/// Fails if the options need Citus and the replica lacks it, or if the replica has Citus and the
/// options do not work with it.
pub(super) async fn check_citus(
    servers: &Servers,
    context: &Context<'_>,
) -> Result<(), SetupError> {
    for replica in &servers.replicas {
        let server = &replica.server;
        let version =
            citus_version(&server.sql).await.map_err(|failure| server.error(&failure.message))?;

        // If the database is missing, the version was read from another database.
        let has_citus = replica.exists && version.is_some();
        if context.schemas.is_for_citus && !has_citus {
            return Err(server.error(
                "--distribute-by needs a --to for each of several servers, or one for a database \
                 with Citus",
            ));
        }
        if has_citus && (context.options.way_back || servers.replicas.len() > 1) {
            return Err(server
                .error("a Citus coordinator must be the only --to, and cannot have --way-back"));
        }
    }
    if context.schemas.is_for_citus && context.options.hash.is_some() {
        return Err(SetupError::other("Citus has its own hash function; remove --hash"));
    }
    Ok(())
}
