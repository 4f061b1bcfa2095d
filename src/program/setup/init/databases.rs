//! Creates the replica's database and the transaction log's database, for `untorn init`.
//!
//! The rest of the set-up is rehearsed in a transaction that is rolled back. `CREATE DATABASE`
//! cannot run in a transaction, so here the statements are only described until the user has
//! confirmed them.

use super::context::Context;
use super::report::Report;
use crate::address::Address;
use crate::administrator::Administrator;
use crate::error::SetupError;
use untorn_control::config::pgdog::string;
use untorn_pg_client::{Target, quote};
use untorn_schema::roles::Locale;

const MAY_CREATE: &str =
    "(SELECT rolsuper OR rolcreatedb FROM pg_roles WHERE rolname = current_user)";

/// The replica's database, which may not exist yet.
pub(super) struct ReplicaDatabase {
    pub(super) address: Address,
    pub(super) target: Target,
    /// A session in the replica's database. While `exists` is false, the session is in another
    /// database of the same server.
    pub(super) server: Administrator,
    pub(super) exists: bool,
}

impl ReplicaDatabase {
    /// Connects to the database or, if it is missing, to one from which this user can create it.
    pub(super) async fn connect(address: Address) -> Result<Self, SetupError> {
        let target = address.target()?;
        if let Some(server) = Administrator::connect_if_exists(address.clone()).await? {
            return Ok(Self { address, target, server, exists: true });
        }
        for database in ["postgres", "template1"] {
            if let Ok(mut server) = Administrator::connect(address.in_database(database)).await
                && server.holds(MAY_CREATE).await?
            {
                return Ok(Self { address, target, server, exists: false });
            }
        }
        Err(SetupError::at(
            &target,
            "the database does not exist, and this user may not create it; that needs CREATEDB, \
             and access to the database postgres",
        ))
    }

    pub(super) fn url_as(&self, user: &str) -> String {
        self.address.url_as(user, self.target.database())
    }

    fn create_sql(&self, locale: Option<&Locale>) -> String {
        let options = locale.map(Locale::options_sql).unwrap_or_default();

        // Only `template0` can be copied with a different encoding or locale.
        format!("CREATE DATABASE {} TEMPLATE template0 {options};", quote(self.target.database()))
    }

    /// Lists the changes for a missing database, in which nothing can be rehearsed yet.
    pub(super) fn creation_report(&self, locale: Option<&Locale>, context: &Context<'_>) -> Report {
        let role = &context.writer;
        let logins = if context.has_logins() { " with their logins" } else { "" };
        let later = "-- The other statements depend on what this user may do in that database.";
        let mut report = Report {
            statements: vec![self.create_sql(locale), later.to_owned()],
            changes: vec![
                "create the database, with the sources' encoding, locale, owner and settings"
                    .to_owned(),
                format!("set up role {role}, which writes the rows and runs the migrations"),
                format!("create the sources' roles{logins}, extensions and schema"),
                format!("let {role} act as the owners, who can then run code as that role"),
            ],
            ..Report::default()
        };
        if context.way_back.is_some() {
            report.changes.push(
                "for the way back: set up a reader, a publication and event triggers".to_owned(),
            );
        }
        report
    }

    /// Creates the database, and returns the session from which it can be dropped again.
    pub(super) async fn create(
        &mut self,
        locale: Option<&Locale>,
    ) -> Result<Administrator, SetupError> {
        let create = self.create_sql(locale);
        if let Err(failure) = self.server.sql.text(&create).await {
            let message = format!(
                "could not create the database: {}; nothing was changed. Install the sources' \
                 locale, or add --accept-other-locale and create the database yourself, like this \
                 but with the closest locale:\n\
                 {create}",
                failure.message
            );
            return Err(SetupError::at(&self.target, message));
        }
        let server = Administrator::connect(self.address.clone()).await?;
        self.exists = true;
        Ok(std::mem::replace(&mut self.server, server))
    }

    /// Undoes [`Self::create`], with the session that it has returned.
    pub(super) async fn drop_again(&mut self, session: Administrator) -> Result<(), SetupError> {
        // This closes the session in the new database, which would prevent dropping it.
        self.server = session;
        self.exists = false;
        self.server.text(&format!("DROP DATABASE {}", quote(self.target.database()))).await?;
        Ok(())
    }
}

/// The statements that are still needed to set up the transaction log's database. The log has a
/// separate database so that long queries on the replica do not hold back its vacuum.
pub(super) struct LogCreation {
    name: String,
    statements: Vec<String>,
}

impl LogCreation {
    /// Finds out what is missing. Returns `None` if the user may not create the database, or
    /// another role owns it.
    pub(super) async fn plan(
        server: &mut Administrator,
        context: &Context<'_>,
    ) -> Result<Option<Self>, SetupError> {
        let name = format!("{}_log", context.options.prefix);
        let role = &context.writer;
        let from_database = format!("FROM pg_database WHERE datname = '{name}'");

        let mut statements = Vec::new();
        match server.text(&format!("SELECT datdba::regrole {from_database}")).await? {
            Some(owner) if owner == *role => {}
            None if server.holds(MAY_CREATE).await? => {
                statements.push(format!("CREATE DATABASE {name} OWNER {role} TEMPLATE template0;"));
            }
            _ => return Ok(None),
        }

        // A null ACL stands for the default privileges, with which everybody may connect.
        if !server.holds(&format!("(SELECT datacl IS NOT NULL {from_database})")).await? {
            statements.push(format!("REVOKE ALL ON DATABASE {name} FROM PUBLIC;"));
        }
        Ok(Some(Self { name, statements }))
    }

    /// Adds the statements to a report, without running them.
    pub(super) fn describe(&self, report: &mut Report) {
        if !self.statements.is_empty() {
            report.statements.extend(self.statements.iter().cloned());
            report.changes.push(format!("set up database {}, for untorn's own state", self.name));
        }
    }

    pub(super) async fn run(&self, server: &mut Administrator) -> Result<(), SetupError> {
        for statement in &self.statements {
            server.text(statement).await?;
        }
        Ok(())
    }
}

/// The configured replica's transaction log.
pub(super) struct LogDatabase {
    pub(super) creation: LogCreation,
    pub(super) url: String,
    /// The `[log]` section of the configuration.
    pub(super) section: String,
}

impl LogDatabase {
    /// See [`LogCreation::plan`].
    pub(super) async fn plan(
        replica: &mut ReplicaDatabase,
        context: &Context<'_>,
    ) -> Result<Option<Self>, SetupError> {
        let role = &context.writer;
        let server = &mut replica.server;
        let Some(creation) = LogCreation::plan(server, context).await? else { return Ok(None) };

        // The log is named after the OID of the replica's database, so it cannot be confused with
        // the log of another replica, or of a dropped one. A missing database gets a placeholder
        // until it has been created and the plan is made again.
        let oid_query = "SELECT oid FROM pg_database WHERE datname = current_database()";
        let oid = if replica.exists { server.text(oid_query).await? } else { None };

        let url = replica.address.url_as(role, &creation.name);
        let section = format!(
            "\n[log]\nkind = \"postgres\"\nurl = {}\npassword_file = \"{role}.password\"\nname = \
             \"replica_{}\"\n",
            string(&url),
            oid.as_deref().unwrap_or("oid")
        );
        Ok(Some(Self { creation, url, section }))
    }
}
