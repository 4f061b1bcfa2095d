//! `--way-back`: sets every server up for both of its parts, with the same code.
//!
//! The part that a server does not have now is dormant. A dormant source has no slot, its publication publishes
//! nothing, and its event triggers are disabled. A dormant replica has untorn's role and schema, and nothing else of it
//! is changed.

use super::databases::LogCreation;
use super::installed::Installed;
use super::replica::{self, Model, Receiving};
use super::report::Report;
use super::script::Mode;
use super::servers::Servers;
use super::source::{self, Publishing};
use super::{InitArgs, Setting};
use crate::CommandError;
use crate::administrator::Administrator;
use std::collections::BTreeSet;
use untorn_replica::side::{Direction, is_installed_sql};

/// Returns the name of the publication and the slot at the configured replica. The manual of version 0.2.0 suggests
/// other names for `switchover --back`.
pub(crate) fn reverse_name(prefix: &str) -> String {
    format!("{prefix}_reverse")
}

pub(super) struct WayBack {
    /// See [`reverse_name`].
    pub(super) name: String,
    /// Whether the configured replica is the primary now.
    pub(super) is_reversed: bool,
    /// The name of the source whose server gets the transaction log.
    first_source: String,
    /// Whether the sources are shards that no distribution column describes, so that their schemas cannot follow.
    pub(super) has_shards: bool,
}

impl WayBack {
    /// Returns `None` unless it is requested, or an earlier run has prepared it.
    pub(super) async fn read(
        servers: &mut Servers,
        installed: Option<&Installed>,
        args: &InitArgs,
    ) -> Result<Option<Self>, CommandError> {
        let name = reverse_name(&args.prefix);
        let is_configured = installed.is_some_and(Installed::has_way_back);
        // The slots of the way back all have the same name.
        let clusters: BTreeSet<_> =
            servers.replicas.iter().map(|replica| &replica.server.identity.cluster).collect();
        let is_apart = servers.is_replica_apart() && clusters.len() == servers.replicas.len();
        let is_distributed =
            servers.replicas.len() > 1 && !installed.is_some_and(Installed::has_sharded_way_back);
        let refuse = |reason: &str| Err(CommandError::of(format!("{reason}; nothing was changed")));
        let Some(replica) = servers.replicas.first_mut() else {
            return if is_configured {
                refuse("the configuration has a way back, so --to is required")
            } else {
                Ok(None)
            };
        };
        let server = &mut replica.server;
        if replica.exists && server.holds(&is_installed_sql(&args.prefix)).await? {
            return refuse(
                "the database after --to was set up as a source; keep the order of the URLs, also after a switchover",
            );
        }
        let is_prepared = replica.exists && server.holds(&is_installed_sql(&name)).await?;
        if !(args.way_back || is_configured || is_prepared) {
            return Ok(None);
        }
        let mut direction = Direction::INITIAL;
        if is_prepared {
            direction = Direction::read(&server.sql)
                .await
                .map_err(|failure| server.error(&failure.message))?;
        }
        let is_reversed = !direction.reversals.is_multiple_of(2);
        if !is_apart {
            return refuse("a way back needs a replica on a server of its own");
        } else if !is_configured && servers.sources.len() < servers.all_sources.len() {
            return refuse("to prepare the way back, name all sources on the command line");
        } else if is_reversed && installed.is_some() && !servers.new_sources.is_empty() {
            return refuse("the sources are the replica now; switch back before you add one");
        }
        let first_source =
            servers.all_sources.first().map(|first| first.name().to_owned()).unwrap_or_default();
        Ok(Some(Self {
            name,
            is_reversed,
            first_source,
            has_shards: servers.all_sources.len() > 1 && !is_distributed,
        }))
    }
}

/// Sets up a configured source.
pub(super) async fn set_up_source(
    server: &mut Administrator,
    model: Option<&Model>,
    setting: &Setting<'_>,
    mode: Mode,
) -> Result<Report, CommandError> {
    let name = &setting.args.prefix;
    let publishing = Publishing { name, is_dormant: setting.is_reversed() };
    let mut report = Box::pin(source::set_up(server, publishing, setting, mode)).await?;
    let Some((way_back, model)) = setting.way_back.as_ref().zip(model) else { return Ok(report) };
    let receiving = Receiving {
        follows: way_back.is_reversed && !way_back.has_shards,
        publication: Some(name),
    };
    let mut opposite = Box::pin(replica::set_up(server, receiving, (model, setting), mode)).await?;
    if server.target.name() == way_back.first_source {
        match LogCreation::plan(server, setting).await? {
            Some(creation) if mode == Mode::Commit => creation.run(server).await?,
            Some(creation) => creation.describe(&mut opposite),
            None => opposite
                .obstacles
                .push(format!("this user may not create or use the database {name}_log")),
        }
    }
    report.add_way_back(opposite);
    Ok(report)
}

/// Sets up the configured replica.
pub(super) async fn set_up_replica(
    server: &mut Administrator,
    model: &Model,
    setting: &Setting<'_>,
    mode: Mode,
) -> Result<Report, CommandError> {
    let publication = setting.way_back.as_ref().map(|way_back| way_back.name.as_str());
    let receiving = Receiving { follows: !setting.is_reversed(), publication };
    let mut report = Box::pin(replica::set_up(server, receiving, (model, setting), mode)).await?;
    if let Some(name) = publication {
        let publishing = Publishing { name, is_dormant: !setting.is_reversed() };
        report.add_way_back(Box::pin(source::set_up(server, publishing, setting, mode)).await?);
    }
    Ok(report)
}
