//! What a replica is modeled on: the schemas, roles and logins of the side that is the primary now.

use super::context::Context;
use super::logins::Logins;
use super::servers::Servers;
use super::survey::Survey;
use crate::administrator::Administrator;
use crate::error::SetupError;
use untorn_pg_client::own_schema;
use untorn_schema::Watch;

/// Whether the database is a promoted replica.
pub(super) async fn is_promoted(server: &mut Administrator) -> Result<bool, SetupError> {
    server.holds(&own_schema::has_table_sql("promotion")).await
}

/// Everything that `untorn init` reads from the primary in order to set up a replica.
pub(super) struct Model {
    pub(super) survey: Survey,
    /// The primary's logins.
    pub(super) logins: Logins,
    /// Whether the primary is a promoted replica, so that this may be the way back.
    pub(super) is_way_back: bool,
}

impl Model {
    pub(super) async fn read(
        servers: &mut Servers,
        context: &Context<'_>,
    ) -> Result<Self, SetupError> {
        if context.is_reversed() {
            Self::of_configured_replica(servers, context).await
        } else {
            Self::of_configured_sources(servers, context).await
        }
    }

    /// Reads the model after a switchover has made the configured replica the primary.
    async fn of_configured_replica(
        servers: &mut Servers,
        context: &Context<'_>,
    ) -> Result<Self, SetupError> {
        let readers = servers.reverse_readers(context)?;
        let mut logins = Logins::default();
        if let Some(first) = servers.replicas.first_mut() {
            let server = &mut first.server;
            logins.read(&mut server.sql).await.map_err(|failure| server.error(&failure.message))?;
            logins.has_first_source = true;
        }
        let survey = Survey::read(readers.into_iter().map(Watch::new).collect(), context).await?;
        Ok(Self { survey, logins, is_way_back: true })
    }

    async fn of_configured_sources(
        servers: &mut Servers,
        context: &Context<'_>,
    ) -> Result<Self, SetupError> {
        let survey = Survey::read(servers.watches(), context).await?;
        let mut model = Self { survey, logins: Logins::default(), is_way_back: false };

        // If several sources have the same login, the first one in the configuration wins. Sources
        // that are not on the command line are skipped, for lack of an administrator's session.
        for (index, target) in servers.all_sources.iter().enumerate() {
            let given =
                servers.sources.iter_mut().find(|source| source.target.name() == target.name());
            let Some(source) = given else { continue };
            if is_promoted(source).await? {
                model.is_way_back = true;
            }
            let read = model.logins.read(&mut source.sql).await;
            read.map_err(|failure| source.error(&failure.message))?;
            if index == 0 {
                model.logins.has_first_source = true;
            }
        }
        Ok(model)
    }
}
