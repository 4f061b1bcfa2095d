//! One server, and the statements that it needs.

use super::dump::Schemas;
use super::publication::Publication;
use super::{CommandError, Files};
use crate::limits::INIT_DUMP_ATTEMPTS;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use untorn_daemon::config::pgdog::string;
use untorn_pg_client::limits::CATALOG_READ_GRACE;
use untorn_pg_client::lock_guard::{GuardedName, LockGuard};
use untorn_pg_client::parameters::Parameters;
use untorn_pg_client::{Sql, Target, literal, quote};
use untorn_replica::locks;
use untorn_schema::{SourceCatalogs, Watch, extensions};

/// The roles that the database's owners, privileges and policies name.
const NAMED_ROLES: &str = "
    SELECT rolname FROM pg_catalog.pg_roles WHERE oid = 10 OR oid IN (
        SELECT refobjid FROM pg_catalog.pg_shdepend JOIN pg_catalog.pg_database d ON d.oid = dbid
        WHERE datname = pg_catalog.current_database())";
const SCHEMAS: &str = "
    SELECT DISTINCT nspname FROM pg_catalog.pg_namespace
    WHERE nspname !~ '^(pg|untorn_notes)_' AND nspname NOT IN ('information_schema', 'untorn')";

/// Returns a row if something reads the database's changes, or `untorn init` has prepared it for that.
const IS_SOURCE: &str = "
    SELECT true FROM pg_catalog.pg_replication_slots WHERE database = pg_catalog.current_database()
    UNION SELECT true FROM pg_catalog.pg_publication JOIN pg_catalog.pg_roles ON rolname = pubname || '_reader'";

/// The source sends the effects of its triggers, so they must not fire again.
const ORDINARY_TRIGGERS: &str = "
    SELECT pg_catalog.format('ALTER TABLE %s %s TRIGGER %I;', tgrelid::regclass,
        CASE tgenabled WHEN 'A' THEN 'ENABLE' ELSE 'DISABLE' END, tgname)
    FROM pg_catalog.pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal";

/// The database's settings, as `name=value`, except those that would keep untorn from writing.
const SETTINGS: &str = "
    SELECT setting FROM pg_catalog.pg_db_role_setting JOIN pg_catalog.pg_database d ON d.oid = setdatabase,
        pg_catalog.unnest(setconfig) AS setting
    WHERE setrole = 0 AND datname = pg_catalog.current_database()
        AND setting !~ '^(default_transaction_read_only|role|default_tablespace|temp_tablespaces)='";

pub(super) struct Server {
    pub(super) target: Target,
    url: String,
    sql: Sql,
    /// Equal for the databases of one server.
    pub(super) cluster: Vec<String>,
    /// The role with which untorn will log in.
    pub(super) role: String,
    creates_role: bool,
    /// The schemas that the plan creates here.
    followed: SourceCatalogs,
    plan: Vec<String>,
    /// For a source: what follows the plan, in several transactions.
    publication: Option<Publication>,
    /// The `[log]` section, if the transaction log is on this server.
    pub(super) log: Option<String>,
    /// Cannot be part of the plan's transaction.
    create_database: Option<String>,
}

fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"_-.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Returns a valid URL with this user and database, and without a password.
fn with_login(url: &str, user: &str, database: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let login = rest.split('/').next().and_then(|authority| authority.find('@'));
    let rest = &rest[login.map_or(0, |at| at + 1)..];
    let (hosts, query) = rest.split_once('?').unwrap_or((rest, ""));
    let is_kept = |pair: &&str| {
        !["", "user", "password", "passfile", "dbname"]
            .contains(&pair.split('=').next().unwrap_or_default())
    };
    let query = query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
    let (hosts, mark) =
        (hosts.split('/').next().unwrap_or_default(), if query.is_empty() { "" } else { "?" });
    format!("postgres://{}@{hosts}/{}{mark}{query}", percent_encode(user), percent_encode(database))
}

impl Server {
    /// `argument` is `URL` or `NAME=URL`.
    pub(super) async fn connect(
        argument: &str,
        default_name: &str,
        role: String,
    ) -> Result<Self, CommandError> {
        let named = argument.split_once('=').filter(|(name, _)| !name.contains(':'));
        let (name, url) = named.unwrap_or((default_name, argument));
        let target = Target::parse(name, url, None)
            .map_err(|error| CommandError::of(format!("{name}: {error}")))?;
        let sql = target.sql_with(&[("search_path", ""), ("lock_timeout", "10s")]).await;
        let sql = sql.map_err(|failure| {
            CommandError::of(format!("{}: {}", target.label(), failure.message))
        })?;
        let mut server = Self {
            target,
            url: url.to_owned(),
            sql,
            cluster: Vec::new(),
            role,
            creates_role: false,
            followed: SourceCatalogs::new(),
            plan: Vec::new(),
            publication: None,
            log: None,
            create_database: None,
        };
        if server
            .has("SELECT true WHERE pg_catalog.current_setting('server_version_num')::int < 150000")
            .await?
        {
            return Err(server.error("PostgreSQL 15 or newer is required"));
        }
        server.cluster =
            server.column("SELECT pg_catalog.pg_postmaster_start_time(); SHOW port").await?;
        Ok(server)
    }

    pub(super) fn error(&self, message: &str) -> CommandError {
        CommandError::of(format!("{}: {message}", self.target.label()))
    }

    pub(super) fn url_as(&self, user: &str) -> String {
        with_login(&self.url, user, self.target.database())
    }

    /// Returns the parameters of the administrator's URL.
    pub(super) fn parameters(&self) -> Parameters {
        Parameters::from_url(&self.url, &|name| std::env::var(name).ok()).unwrap_or_default()
    }

    async fn column(&mut self, query: &str) -> Result<Vec<String>, CommandError> {
        let rows = self.sql.rows(query).await.map_err(|failure| self.error(&failure.message))?;
        Ok(rows.into_iter().flatten().flatten().collect())
    }

    async fn has(&mut self, query: &str) -> Result<bool, CommandError> {
        Ok(!self.column(query).await?.is_empty())
    }

    /// Plans a statement, unless the role exists and meets a condition on `pg_roles`.
    async fn plan_unless(
        &mut self,
        condition: &str,
        statement: String,
    ) -> Result<(), CommandError> {
        let query = format!(
            "SELECT true FROM pg_catalog.pg_roles WHERE rolname = {} AND {condition}",
            literal(&self.role)
        );
        if !self.has(&query).await? {
            self.plan.push(statement);
        }
        Ok(())
    }

    pub(super) async fn plan_role(&mut self, files: &Files) -> Result<(), CommandError> {
        let (role, file) = (self.role.clone(), files.password_file(&self.role));
        self.plan_unless(
            "true",
            format!("CREATE ROLE {role} LOGIN;  -- with the password in {file:?}"),
        )
        .await?;
        self.creates_role = !self.plan.is_empty();
        if !self.creates_role && !file.exists() {
            return Err(self.error(&format!(
                "role {role} exists; put its password in {}, or choose other names with --prefix",
                file.display()
            )));
        }
        Ok(())
    }

    async fn plan_connect(&mut self) -> Result<(), CommandError> {
        let grant = format!(
            "GRANT CONNECT ON DATABASE {} TO {};",
            quote(self.target.database()),
            self.role
        );
        self.plan_unless(
            "pg_catalog.has_database_privilege(oid, pg_catalog.current_database(), 'CONNECT')",
            grant,
        )
        .await
    }

    /// Returns what an administrator must do first.
    pub(super) async fn plan_source(
        &mut self,
        publication: &str,
        wants_triggers: bool,
    ) -> Result<Vec<String>, CommandError> {
        let (label, role, mut obstacles) = (self.target.label(), self.role.clone(), Vec::new());
        if self.column("SHOW wal_level").await? != ["logical"] {
            obstacles.push(format!(
                "{label}: logical decoding is off; run this, and restart the server:\n\
                 ALTER SYSTEM SET wal_level = logical;"
            ));
        }
        self.plan_connect().await?;
        self.plan_unless("rolreplication", format!("ALTER ROLE {role} REPLICATION;")).await?;
        // It covers future tables, and reveals nothing that a replication connection does not.
        self.plan_unless(
            "pg_catalog.pg_has_role(oid, 'pg_read_all_data', 'USAGE')",
            format!("GRANT pg_read_all_data TO {role};"),
        )
        .await?;
        self.plan_unless("rolbypassrls", format!("ALTER ROLE {role} BYPASSRLS;")).await?;
        let planned = Publication::plan(&mut self.sql, publication, &role, wants_triggers).await;
        let publication = planned.map_err(|failure| self.error(&failure.message))?;
        obstacles.extend(publication.obstacles().map(|obstacle| format!("{label}: {obstacle}")));
        self.plan.extend(publication.triggers.clone());
        self.publication = Some(publication);
        Ok(obstacles)
    }

    /// Returns what the administrator accepts by confirming the plan.
    pub(super) fn risk(&self) -> Option<String> {
        Some(format!("{}: {}", self.target.label(), self.publication.as_ref()?.risk()?))
    }

    /// Refuses to change the owners and triggers of a database that is in use as a source. That is intended
    /// only on the way back, after its replica was promoted.
    async fn refuse_source_as_replica(&mut self, sources: &mut [Self]) -> Result<(), CommandError> {
        if !self.has(IS_SOURCE).await? {
            return Ok(());
        }
        for source in sources {
            if source.has("SELECT pg_catalog.to_regclass('untorn.promotion')").await? {
                return Ok(());
            }
        }
        Err(self.error("this database is a source of logical replication, so it cannot become a replica; \
             nothing was changed. Check the order of the URLs. To reverse the direction, use `untorn switchover`"))
    }

    /// Plans what the daemon needs to give way to readers, to name them, and to change extensions.
    async fn plan_functions(&mut self) -> Result<(), CommandError> {
        if self.column("SHOW is_superuser").await? == ["on"] {
            self.plan_unless(locks::IS_INSTALLED, locks::install_sql(&self.role)).await?;
            self.plan_unless(extensions::IS_INSTALLED, extensions::install_sql(&self.role)).await?;
        }
        Ok(())
    }

    /// Returns the SQL for this source's objects that `schemas` lacks. `pg_dump` locks every table until it ends,
    /// so it is guarded, and repeated if it gives way.
    async fn dump(&mut self, schemas: &mut Schemas) -> Result<Option<String>, CommandError> {
        let name = GuardedName::random();
        // The guard would end if it found no session of that name before `pg_dump` has connected.
        self.column(&format!("BEGIN; {}", name.set_sql())).await?;
        let guard = LockGuard::start(&self.target, &name, CATALOG_READ_GRACE).await;
        let mut guard = guard.map_err(|failure| self.error(&failure.message))?;
        for attempt in 1..=INIT_DUMP_ATTEMPTS {
            let result = schemas.add(self, name.as_str());
            if result.is_ok() || guard.yields() < attempt {
                self.column("COMMIT").await?;
                return result;
            }
        }
        Err(self.error(
            "reading the schema keeps giving way to migrations; run the command again after them",
        ))
    }

    pub(super) async fn plan_replica(&mut self, sources: &mut [Self]) -> Result<(), CommandError> {
        let role = self.role.clone();
        let query =
            "SELECT nspowner::regrole FROM pg_catalog.pg_namespace WHERE nspname = 'untorn'";
        match self.column(query).await?.first() {
            Some(owner) if *owner == role => return self.plan_functions().await,
            Some(owner) => {
                return Err(self.error(&format!(
                    "schema untorn exists and belongs to {owner}; use a database that is not a \
                     replica yet"
                )));
            }
            None => self.refuse_source_as_replica(sources).await?,
        }
        self.plan_connect().await?;
        let mut known =
            BTreeSet::from_iter(self.column("SELECT rolname FROM pg_catalog.pg_roles").await?);
        known.insert(role.clone());
        let (mut schemas, mut last) = (Schemas::beyond(self)?, BTreeSet::new());
        let (mut owners, mut settings) =
            (BTreeSet::from([self.target.user().to_owned()]), BTreeMap::new());
        for source in sources {
            for name in source.column(NAMED_ROLES).await? {
                self.plan.extend(
                    known
                        .insert(name.clone())
                        .then(|| format!("CREATE ROLE {} NOLOGIN;", quote(&name))),
                );
                owners.insert(name);
            }
            for (name, value) in
                source.column(SETTINGS).await?.iter().filter_map(|setting| setting.split_once('='))
            {
                settings.entry(name.to_owned()).or_insert_with(|| literal(value));
            }
            self.plan.extend(source.dump(&mut schemas).await?);
            last.extend(source.column(ORDINARY_TRIGGERS).await?);
            let catalog = Watch::new(source.target.clone()).read().await;
            let catalog = catalog.map_err(|failure| source.error(&failure.message))?;
            let schema = catalog.schema();
            last.extend(schema.ownership_sql(&role));
            last.extend(schema.ordinary_owners().map(|owner| format!("GRANT {owner} TO {role};")));
            self.followed.insert(source.target.name().to_owned(), catalog);
            last.extend(source.column(SCHEMAS).await?.iter().map(|schema| quote(schema)).map(
                |schema| {
                    format!(
                        "GRANT USAGE ON SCHEMA {schema} TO {role};\n\
                 GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role};\n\
                 GRANT SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA {schema} TO {role};"
                    )
                },
            ));
        }
        self.plan.push(format!(
            "-- To follow the schema, {role} owns the objects of superusers, and acts as the \
             other owners.\nGRANT CREATE ON DATABASE {} TO {role};\nALTER ROLE {role} BYPASSRLS;",
            quote(self.target.database())
        ));
        self.plan.extend(last);
        let owners = owners.iter().map(|owner| quote(owner)).collect::<Vec<_>>().join(", ");
        for privileges in [
            "USAGE ON SCHEMAS",
            "SELECT, INSERT, UPDATE, DELETE ON TABLES",
            "SELECT, UPDATE ON SEQUENCES",
        ] {
            self.plan.push(format!(
                "ALTER DEFAULT PRIVILEGES FOR ROLE {owners} GRANT {privileges} TO {role};"
            ));
        }
        self.plan.push(format!("GRANT SET ON PARAMETER session_replication_role TO {role};"));
        self.plan.push(format!("CREATE SCHEMA untorn AUTHORIZATION {role};"));
        self.plan_functions().await?;
        // FROM CURRENT keeps the quoting of lists such as `search_path`.
        for (name, value) in settings {
            let (database, setting) = (quote(self.target.database()), quote(&name));
            self.plan.push(format!(
                "SELECT pg_catalog.set_config({}, {value}, true);\n\
                 ALTER DATABASE {database} SET {setting} FROM CURRENT;",
                literal(&name)
            ));
        }
        Ok(())
    }

    /// Plans a database for the transaction log, if the user may create it and an existing
    /// configuration does not say otherwise. There, long queries on the replica do not block vacuum.
    pub(super) async fn plan_log(
        &mut self,
        database: &str,
        config: &Path,
    ) -> Result<(), CommandError> {
        let (role, url) = (self.role.clone(), with_login(&self.url, &self.role, database));
        let owner = format!(
            "SELECT datdba::regrole FROM pg_catalog.pg_database WHERE datname = '{database}'"
        );
        let owner = self.column(&owner).await?.pop();
        let is_usable = match &owner {
            Some(owner) => *owner == role,
            None => self.column("SHOW is_superuser").await? == ["on"],
        };
        if !is_usable || std::fs::read_to_string(config).is_ok_and(|text| !text.contains(&url)) {
            return Ok(());
        }
        self.create_database = owner
            .is_none()
            .then(|| format!("CREATE DATABASE {database} OWNER {role} TEMPLATE template0;"));
        // Another replica on this server, or one that was dropped, has another OID.
        let oid =
            "SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()";
        let (oid, url) = (self.column(oid).await?.concat(), string(&url));
        self.log = Some(format!(
            "\n[log]\nkind = \"postgres\"\nurl = {url}\npassword_file = \"{role}.password\"\n\
             name = \"replica_{oid}\"\n"
        ));
        Ok(())
    }

    pub(super) fn script(&self) -> String {
        let publication =
            self.publication.as_ref().map(Publication::statements).unwrap_or_default();
        [&self.plan, &publication, self.create_database.as_slice()].concat().join("\n")
    }

    /// Runs the plan in one transaction, and then what cannot be part of it.
    pub(super) async fn apply(&mut self, files: &Files) -> Result<(), CommandError> {
        if self.creates_role {
            // A verifier keeps the password out of the server's log.
            let verifier =
                postgres_protocol::password::scram_sha_256(files.password(&self.role)?.as_bytes());
            self.plan.push(format!("ALTER ROLE {} PASSWORD {};", self.role, literal(&verifier)));
        }
        let result = async {
            self.sql.text(&format!("BEGIN; {}", self.plan.join("\n"))).await?;
            if !self.followed.is_empty() {
                untorn_schema::adopt(&mut self.sql, &self.followed).await?;
                self.sql
                    .text(&format!("ALTER TABLE untorn.schema_ledger OWNER TO {}", self.role))
                    .await?;
            }
            self.sql.text("COMMIT").await
        }
        .await;
        result.map_err(|failure| {
            self.error(&format!(
                "{}; this server is unchanged, so fix that and run the command again",
                failure.message
            ))
        })?;
        if let Some(publication) = self.publication.take() {
            publication.apply(&mut self.sql).await.map_err(|failure| {
                self.error(&format!("{}; run the command again to finish", failure.message))
            })?;
        }
        match self.create_database.take() {
            Some(statement) => self.column(&statement).await.map(drop),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::with_login;

    #[test]
    fn the_administrators_login_is_replaced() {
        for (url, expected) in [
            (
                "postgresql://root:p%40?@h:1,[::1]:2/x?sslmode=require",
                "h:1,[::1]:2/a%20b?sslmode=require",
            ),
            ("postgres://h?password=p&user=root", "h/a%20b"),
            ("postgres:///x?host=/tmp&dbname=y", "/a%20b?host=/tmp"),
        ] {
            assert_eq!(with_login(url, "u", "a b"), format!("postgres://u@{expected}"));
        }
    }
}
