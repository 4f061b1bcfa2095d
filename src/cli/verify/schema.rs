//! `untorn verify --schema`.

use crate::components::source_targets;
use crate::{CommandError, Format, VerifyArgs};
use std::io::Write;
use std::sync::Arc;
use untorn_daemon::config::ReplicaConfig;
use untorn_pg_client::{Failure, Target};
use untorn_schema::{SourceCatalogs, Watch, differences};

/// Returns whether the replica has everything that the sources have.
pub(super) async fn verify(
    args: &VerifyArgs,
    out: &mut (impl Write + Send),
) -> Result<bool, CommandError> {
    let file = &args.admin.config.config;
    let config = crate::direction::load(file).await?;
    let unsupported = || {
        CommandError::of(
            "--schema needs a replica that is one PostgreSQL server, or has a distribution column",
        )
    };
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Err(unsupported()) };
    if replica.servers.len() > 1 && replica.distribution.is_none() {
        return Err(unsupported());
    }
    let failed = |target: &Target, failure: Failure| {
        CommandError::of(format!(
            "{}: could not read the schema: {}",
            target.label(),
            failure.message
        ))
    };
    let mut sources = SourceCatalogs::new();
    let mut roles = Vec::new();
    for target in source_targets(&config)? {
        let mut watch = Watch::new(target.clone());
        let schema = watch.read().await;
        roles.extend(watch.roles());
        sources
            .insert(target.name().to_owned(), schema.map_err(|failure| failed(&target, failure))?);
    }
    let mut found = Vec::new();
    for server in &replica.servers {
        let target = Target::parse(&server.name, server.url.expose(), server.password_file.clone())
            .map_err(CommandError::of)?;
        let own = differences(
            &target,
            (sources.clone(), Arc::clone(&replica.schemas)),
            &roles,
            replica.follow_schema,
        )
        .await;
        for mut difference in own.map_err(|failure| failed(&target, failure))? {
            if replica.servers.len() > 1 {
                difference.object = format!("{} at {}", difference.object, server.name);
            }
            found.push(difference);
        }
    }
    let count = found.iter().filter(|difference| !difference.harmless).count();
    if args.format == Format::Json {
        writeln!(out, "{}", serde_json::json!({ "equal": count == 0, "differences": found }))?;
        return Ok(count == 0);
    }
    for difference in &found {
        writeln!(out, "{}{difference}", if difference.harmless { "note: " } else { "" })?;
        difference.sql.iter().try_for_each(|sql| writeln!(out, "    {sql}"))?;
    }
    match count {
        0 => writeln!(out, "the replica has the schemas of its sources")?,
        _ => writeln!(out, "differences: {count}")?,
    }
    Ok(count == 0)
}
