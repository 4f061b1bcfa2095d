//! Creates the sources' objects at the replica. It logs in as the daemon will, so it sees the same
//! definitions, and no code of a source runs with the administrator's privileges unless it needs them.

use super::Setting;
use super::survey::Survey;
use crate::CommandError;
use crate::administrator::Administrator;
use untorn_pg_client::Target;
use untorn_pg_client::settings::{ACT_AS_REPLICA, DDL_LOCK_TIMEOUT};
use untorn_schema::Blueprint;

/// Returns warnings of what the replica lacks afterward.
pub(super) async fn build(
    replica: &mut Administrator,
    (readers, writer): (&[Target], &Target),
    setting: &Setting<'_>,
) -> Result<Vec<String>, CommandError> {
    for target in readers.iter().chain([writer]) {
        // The final check explains the cause.
        if target.sql().await.is_err() {
            return Ok(vec![format!(
                "the schema was not created, because {} cannot log in to {}; fix that, and run this command again",
                target.user(),
                target.label()
            )]);
        }
    }
    let survey = Survey::read(readers, setting).await?;
    let built = async {
        let mut sql = writer.sql_with(&[("default_transaction_read_only", "off")]).await?;
        sql.adapt_to_citus().await?;
        // Nobody queues behind its locks yet, so it need not give way.
        sql.text(&format!("{ACT_AS_REPLICA}; SET {DDL_LOCK_TIMEOUT} = '10s'")).await?;
        let blueprint =
            Blueprint::new(&mut sql, &survey.described, &setting.schemas, writer.user()).await?;
        Box::pin(blueprint.build(&mut sql, &mut replica.sql)).await
    };
    let differences = built.await.map_err(|failure| {
        replica.error(&format!(
            "could not create the schema: {}; run the command again to finish",
            failure.message
        ))
    })?;
    Ok(differences.iter().map(ToString::to_string).collect())
}
