//! Plans the changes that `untorn init` makes to the replica's roles.
//!
//! `init` uses the daemon's planner, but connects as an administrator. So it can also copy settings
//! and the database's owner, make untorn's role a member of the objects' owners, and install
//! `untorn.change_role` for the daemon's later changes.

use super::plan::Planner;
use super::settings::{SettingValues, alter_sql};
use super::{Change, Class, Fact, RoleState, Roles, passwords};
use crate::tokens::unquote;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// An owner that untorn's role must not become a member of.
#[derive(Debug, thiserror::Error)]
#[error(
    "role {owner} owns objects of a source and can become a superuser here, so untorn must \
     not act as that role; revoke its membership in the superuser"
)]
pub struct PrivilegedOwner {
    owner: String,
}

/// One change that an administrator makes, if it may.
pub struct SetupStep {
    /// Names what is changed.
    pub subject: String,
    /// Alternatives, beginning with the one that changes the least.
    pub attempts: Vec<String>,
    /// The statement without secrets.
    pub shown: String,
    /// Whether `attempts` contain a password or its verifier.
    pub has_secret: bool,
}

impl SetupStep {
    #[must_use]
    pub fn new(subject: String, statement: String) -> Self {
        Self { subject, attempts: vec![statement.clone()], shown: statement, has_secret: false }
    }
}

/// The planned changes. Its methods return them in groups, which `untorn init` shows and runs.
pub struct Setup {
    planner: Planner,
    state: RoleState,
    /// The roles that the server's other databases use. A source's role of the same name may be a
    /// different user, so no change may affect those databases.
    foreign: BTreeSet<String>,
}

impl Setup {
    /// Compares the replica's roles with the sources'. `named` has the unquoted names of the roles
    /// that the sources' databases use.
    pub async fn plan(
        sql: &mut Sql,
        sources: &[Arc<Roles>],
        named: &BTreeSet<String>,
        writer: &str,
        is_first: bool,
    ) -> Result<Self, Failure> {
        let mut planner = Planner::read(sql, sources, writer).await?;
        let state = planner.state(&BTreeMap::new());
        planner.named =
            named.iter().map(|role| state.at_replica(&quote(role)).to_owned()).collect();
        planner.named.retain(|role| {
            !planner.replica.has(role) && (is_first || !state.untorns.contains(role))
        });
        planner.is_first = is_first;

        let mut used_elsewhere = BTreeSet::new();
        for row in sql.query(include_str!("used_elsewhere.sql"), &[]).await? {
            used_elsewhere.insert(quote(row.try_get("role")?));
        }

        // The members of such a role can use its privileges in the other database too.
        let foreign = planner.replica.with_members(used_elsewhere);
        Ok(Self { planner, state, foreign })
    }

    /// Whether the replica sorts and classifies text like one of its sources. It cannot match all
    /// of them if they differ.
    #[must_use]
    pub fn has_locale_of_a_source(&self) -> bool {
        let replica = &self.planner.replica.locale;
        self.planner.sources.iter().any(|source| replica.orders_like(&source.locale))
    }

    /// Returns how the replica's encoding, locale and settings will differ from the sources', with
    /// the consequences.
    pub fn locale_warnings(&self) -> impl Iterator<Item = String> {
        let differences = self.planner.locale_differences().into_iter();
        // The build of the schema reports the differences that are not harmless.
        let settings = self.planner.setting_differences().into_iter().filter(|it| it.harmless);
        let settings = settings.map(|it| format!("{} {}", it.object, it.cause));
        differences.map(|(object, cause)| format!("{object} {cause}")).chain(settings)
    }

    /// Whether changing a fact would change what somebody can do in another database.
    fn reaches_other_databases(&self, fact: &Fact) -> bool {
        match fact {
            Fact::Member { group, member, .. } => {
                self.foreign.contains(group)
                    || self.foreign.contains(member) && self.planner.has_server_wide_access(group)
            }
            Fact::BypassRls(role) | Fact::NoInherit(role) | Fact::Login(role) => {
                self.foreign.contains(role)
            }
            Fact::Connect(_) | Fact::Setting { .. } | Fact::OwnsDatabase(_) => false,
        }
    }

    /// Returns the planned changes that `init` makes itself.
    fn changes(&self) -> impl Iterator<Item = Change> {
        self.planner.changes().into_iter().filter(|change| match change {
            Change::Create(_) => true,
            Change::Grant(fact) | Change::Revoke(fact) => !self.reaches_other_databases(fact),
            // The daemon drops a role once its privileges are gone.
            Change::Drop(_) => false,
        })
    }

    /// Names the changes that are left to the administrator, because other databases use their
    /// roles.
    pub fn withheld(&self) -> impl Iterator<Item = String> {
        let changes = self.planner.changes().into_iter();
        let withheld = changes
            .filter(|change| change.fact().is_some_and(|fact| self.reaches_other_databases(fact)));
        withheld.map(|change| change.to_string())
    }

    fn step(&self, change: &Change) -> SetupStep {
        SetupStep::new(change.to_string(), change.plain_sql(&self.planner.replica))
    }

    /// Returns the steps that create the missing roles.
    #[must_use]
    pub fn new_roles(&self) -> Vec<SetupStep> {
        let step = |change: Change| {
            let mut step = self.step(&change);
            if !self.planner.is_first {
                // A running daemon may create it first.
                let block = format!(
                    "BEGIN {} EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL; END",
                    step.shown
                );
                step.attempts = vec![format!("DO {};", literal(&block))];
            }
            step
        };
        self.changes().filter(|change| change.fact().is_none()).map(step).collect()
    }

    /// Returns the steps that change memberships, attributes and CONNECT privileges.
    #[must_use]
    pub fn memberships(&self) -> Vec<SetupStep> {
        let Planner { replica, writer, .. } = &self.planner;
        let changes = self
            .changes()
            .filter(|change| change.fact().is_some_and(|fact| !fact.is_left_to_init()));
        let mut steps: Vec<SetupStep> = changes.map(|change| self.step(&change)).collect();

        // untorn's role runs the sources' definitions, and so must leave any privileged group.
        let privileged = replica.privileged();
        for (group, member) in replica.memberships() {
            if member == writer && privileged.contains(group) {
                let subject = format!("the membership of {writer} in {group}");
                steps.push(SetupStep::new(subject, format!("REVOKE {group} FROM {writer};")));
            }
        }
        steps
    }

    /// Returns the steps that let untorn's role act as these owners.
    ///
    /// # Errors
    /// An owner that untorn's role must not join.
    pub fn trust(&self, owners: &BTreeSet<&str>) -> Result<Vec<SetupStep>, PrivilegedOwner> {
        let Planner { replica, writer, .. } = &self.planner;
        let privileged = replica.privileged();
        let groups = replica.memberships().filter(|(_, member)| *member == writer);
        let trusted: BTreeSet<&str> = groups.map(|(group, _)| group.as_str()).collect();
        let mut steps = Vec::new();
        for owner in owners {
            if privileged.contains(*owner) {
                return Err(PrivilegedOwner { owner: (*owner).to_owned() });
            }
            if !trusted.contains(owner) {
                let subject = format!("the membership of {writer} in the owner {owner}");
                steps.push(SetupStep::new(subject, format!("GRANT {owner} TO {writer};")));
            }
        }
        Ok(steps)
    }

    /// Returns the steps that change the settings of the database and of the roles in it.
    #[must_use]
    pub fn settings(&self, values: &SettingValues) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        for change in self.changes() {
            let mut step = self.step(&change);
            match &change {
                Change::Revoke(Fact::Setting { .. }) => steps.push(step),
                Change::Grant(Fact::Setting { role, name, digest }) => {
                    let altered = alter_sql(role, &self.planner.replica.database);
                    // The value is unknown if it has just changed. The daemon then asks for another
                    // run.
                    if let Some(statement) = values.set_sql(&altered, name, digest) {
                        step.attempts = vec![statement];
                        steps.push(step);
                    }
                }
                _ => {}
            }
        }
        steps
    }

    /// Returns the steps that let roles create schemas and extensions, as at the sources.
    #[must_use]
    pub fn creators(&self) -> Vec<SetupStep> {
        let step = |role: String| {
            let statement = self.planner.replica.allow_creating_sql(&role);
            SetupStep::new(format!("CREATE on the database for {role}"), statement)
        };
        self.planner.missing_creators().into_iter().map(step).collect()
    }

    fn is_stand_in(&self, role: &str) -> bool {
        self.state.stand_ins.values().any(|stand_in| stand_in == role)
    }

    /// Returns those of [`Self::new_roles`] that stand in for an administrator.
    #[must_use]
    pub fn new_stand_ins(&self) -> Vec<SetupStep> {
        let changes = self
            .changes()
            .filter(|change| matches!(change, Change::Create(role) if self.is_stand_in(role)));
        changes.map(|change| self.step(&change)).collect()
    }

    /// Whether untorn's role may become a member of `role`.
    #[must_use]
    pub fn may_trust(&self, role: &str) -> bool {
        (self.planner.replica.has(role)
            || self.planner.named.contains(role) && self.is_stand_in(role))
            && !self.planner.replica.privileged().contains(role)
    }

    /// Returns the steps that give the database its owner. They must come last, because the
    /// administrator may be its owner until then.
    #[must_use]
    pub fn database_owner(&self) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        for change in self.changes() {
            let Some(Fact::OwnsDatabase(owner)) = change.fact() else { continue };
            let mut step = self.step(&change);
            // An administrator who is not a superuser must be a member of the new owner.
            step.attempts.push(format!("GRANT {owner} TO CURRENT_USER; {}", step.shown));
            steps.push(step);
        }
        steps
    }

    /// Returns the unquoted names of the roles that can log in at the sources. The value is whether
    /// the role may get that login at the replica. It is false for a role that untorn has not
    /// created, or that another database uses.
    #[must_use]
    pub fn logins(&self) -> BTreeMap<String, bool> {
        let replica = &self.planner.replica;
        let has_login = |role: &String| {
            let login = Fact::Login(role.clone());
            self.planner.is_wanted(&login)
                && self.planner.is_changeable(&login)
                && !self.is_stand_in(role)
        };
        let is_own =
            |role: &String| !replica.is(role, Class::Ordinary) && !self.foreign.contains(role);
        let roles = self.planner.relevant().into_iter().filter(has_login);
        roles.map(|role| (unquote(&role), is_own(&role))).collect()
    }

    /// Returns the statements that install `untorn.change_role`, unless it is up to date.
    #[must_use]
    pub fn function_sql(&self) -> Option<String> {
        self.planner.function_sql()
    }

    /// Records what the statements have granted, in their transaction.
    pub async fn record(mut self, sql: &mut Sql) -> Result<(), Failure> {
        // A running daemon may not know the source of the new roles yet, and must not drop them.
        if !self.planner.is_first {
            let created =
                self.planner.relevant().into_iter().filter(|role| !self.planner.replica.has(role));
            let created = Vec::from_iter(created);
            self.planner.ledger.expected.extend(created);
        }
        self.planner.observe(Roles::read(sql).await?);
        self.planner.forget_dropped();
        self.planner.ledger.save(sql).await?;
        // A promotion undoes the revocations of the last hour. Those of this transaction are not
        // part of a lock-out, so they are backdated.
        let backdate = "UPDATE untorn.role_ledger SET revoked_at = '-infinity'
            WHERE revoked_at = pg_catalog.now()";
        sql.text(backdate).await?;
        Ok(())
    }
}

impl Planner {
    /// Returns the statements that install `untorn.change_role`, or `None` if it is up to date.
    pub(super) fn function_sql(&self) -> Option<String> {
        let Planner { replica, writer, .. } = self;
        // The function recognizes the roles that untorn has created by their comment. The sources'
        // roles that already existed are listed in its body.
        let mut adopted = self.relevant();
        adopted.retain(|role| replica.is(role, Class::Ordinary));
        let adopted: Vec<String> = adopted.iter().map(|role| literal(role)).collect();
        let settings = Vec::from_iter(self.custom_settings().into_iter().map(|name| literal(name)));
        // The roles come last, because their names may contain any text.
        let body = include_str!("change_role.sql")
            .replace(":fingerprint", passwords::FINGERPRINT)
            .replace(":settings", &format!("ARRAY[{}]::text[]", settings.join(", ")))
            .replace(":adopted", &format!("ARRAY[{}]::text[]", adopted.join(", ")));
        if replica.function.as_ref() == Some(&body) {
            return None;
        }
        Some(format!(
            "-- With this, untorn creates the sources' roles, and follows their memberships.\n\
             DROP FUNCTION IF EXISTS untorn.change_role;\n\
             CREATE FUNCTION untorn.change_role(change text, role_name text, group_name text, \
             inherits boolean, sets boolean)\n\
             RETURNS void LANGUAGE plpgsql SECURITY DEFINER \
             SET search_path = pg_catalog, pg_temp AS {};\n\
             REVOKE ALL ON FUNCTION untorn.change_role FROM PUBLIC;\n\
             GRANT EXECUTE ON FUNCTION untorn.change_role TO {writer};",
            literal(&body)
        ))
    }
}
