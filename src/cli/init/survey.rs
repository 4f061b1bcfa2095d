//! Reads from the sources what the replica is to get.

use super::Setting;
use crate::CommandError;
use crate::administrator::error_at;
use crate::limits::INIT_READ_TIMEOUT;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use untorn_pg_client::{Failure, Sql, Target};
use untorn_schema::roles::{Locale, SettingValues};
use untorn_schema::{Catalog, SourceDescriptions, Watch};

/// The ordinary roles that the database's owners, privileges, policies and settings name, and those that
/// need no privileges.
const NAMED_ROLES: &str = "
    SELECT rolname::text FROM pg_roles, (SELECT oid, datdba FROM pg_database WHERE datname = current_database()) d (here, owner)
    WHERE NOT rolsuper AND oid IN (
        SELECT refobjid FROM pg_shdepend WHERE dbid = here OR (classid, objid) = ('pg_database'::regclass, here)
        UNION SELECT owner
        UNION SELECT setrole FROM pg_db_role_setting WHERE setdatabase = here
        UNION SELECT member FROM pg_auth_members
        WHERE roleid IN ('pg_read_all_data'::regrole, 'pg_write_all_data'::regrole) AND NOT rolreplication)";

#[derive(Default)]
pub(super) struct Survey {
    pub(super) described: SourceDescriptions,
    /// The unquoted names of the roles that the sources' databases use.
    pub(super) named_roles: BTreeSet<String>,
    pub(super) settings: SettingValues,
}

impl Survey {
    pub(super) async fn read(
        sources: &[Target],
        setting: &Setting<'_>,
    ) -> Result<Self, CommandError> {
        let mut watches: Vec<Watch> = sources.iter().cloned().map(Watch::new).collect();
        let catalogs = try_join_all(watches.iter_mut().map(read_catalog)).await?;
        let mut survey = Self::default();
        for (watch, catalog) in watches.iter().zip(catalogs) {
            let target = &watch.target;
            survey.described.catalogs.insert(target.name().to_owned(), catalog);
            survey.described.roles.extend(watch.roles());
            survey
                .add_details(target)
                .await
                .map_err(|failure| error_at(target, &failure.message))?;
        }
        survey.named_roles.remove(&setting.reader);
        survey.named_roles.remove(&setting.writer);
        if let Some(way_back) = &setting.way_back {
            survey.named_roles.remove(&format!("{}_reader", way_back.name));
        }
        Ok(survey)
    }

    async fn add_details(&mut self, target: &Target) -> Result<(), Failure> {
        let mut sql = open(target).await?;
        for row in sql.query(NAMED_ROLES, &[]).await? {
            self.named_roles.insert(row.try_get("rolname")?);
        }
        self.settings.read(&mut sql).await?;
        self.described.others.read(&mut sql).await
    }

    /// Returns the encoding and locale for a new replica: those of a source that can store every character,
    /// or else the first one's.
    pub(super) fn locale(&self) -> Option<&Locale> {
        let locales = self.described.roles.iter().map(|roles| roles.locale());
        locales.min_by_key(|locale| !locale.is_unicode())
    }
}

/// Opens a session for catalog queries. It is canceled before a migration can become a deadlock's victim.
pub(super) async fn open(target: &Target) -> Result<Sql, Failure> {
    target.sql_with(&[("search_path", ""), ("lock_timeout", "300ms")]).await
}

/// A reading gives way to a migration's locks, so it is repeated.
pub(crate) async fn read_catalog(watch: &mut Watch) -> Result<Arc<Catalog>, CommandError> {
    let started_at = Instant::now();
    loop {
        match watch.read().await {
            Ok(catalog) => return Ok(catalog),
            Err(failure) if started_at.elapsed() >= INIT_READ_TIMEOUT => {
                let message = format!("could not read the schema: {}", failure.message);
                return Err(error_at(&watch.target, &message));
            }
            Err(_) => tokio::time::sleep(INIT_READ_TIMEOUT / 20).await,
        }
    }
}
