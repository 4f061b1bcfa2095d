//! Makes the replica's roles follow those of its sources.
//!
//! Roles belong to a whole server, and changing one fires no event trigger. So they are polled, and
//! changed in transactions of their own, however far the rows are behind.
//!
//! A server's [`Roles`] are described as a set of *facts*, such as a membership or the LOGIN
//! attribute. `plan` compares the servers' facts and returns changes, which `follow` makes. The
//! remaining differences are summarized in a [`RoleState`], which `crate::access` uses to deny
//! access that a role must not have.

mod admission;
mod change;
mod follow;
mod ledger;
mod locale;
pub mod lock_out;
pub mod passwords;
mod plan;
mod settings;
mod setup;
mod stand_ins;
mod state;

pub use admission::{Obstacle, application_logins, left_behind, obstacles};
pub(crate) use change::Change;
pub(crate) use follow::compare;
pub use follow::{follow, undo_lock_out};
pub use locale::Locale;
pub use plan::LockOuts;
pub use settings::SettingValues;
pub use setup::{PrivilegedOwner, Setup, SetupStep};
pub(crate) use stand_ins::named_roles;
pub use state::RoleState;

use crate::settings::{Settings, is_custom};
use passwords::Passwords;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, LazyLock};
use untorn_pg_client::catalog_changes::Observation;
use untorn_pg_client::{Failure, Sql, quote};

static READ: LazyLock<String> =
    LazyLock::new(|| include_str!("read.sql").replace(":settings", settings::QUERY));

/// The grantee that stands for all roles. Every other name in this module is quoted.
pub(crate) const PUBLIC: &str = "PUBLIC";

/// The predefined roles whose members need no privilege on a table. Row security still applies.
const ALL_DATA: [&str; 2] = ["\"pg_read_all_data\"", "\"pg_write_all_data\""];

/// What kind of role a name stands for. Only ordinary and created roles follow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Class {
    Superuser,
    /// One of PostgreSQL's own roles, such as `pg_monitor`.
    Predefined,
    /// A reader that `untorn init` has created, or the owner of the schema `untorn`.
    Untorns,
    /// An ordinary role that untorn has created for a source's.
    Created,
    Ordinary,
}

/// An attribute, membership, privilege or setting of a role. A variant's single string is the
/// role's name. Facts are granted in the order of the variants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fact {
    NoInherit(String),
    BypassRls(String),
    Member {
        group: String,
        member: String,
        inherit: bool,
        set: bool,
    },
    Connect(String),
    Login(String),
    /// A role's setting, or the database's if the role is [`PUBLIC`]. A value may be a secret, so
    /// only its digest is kept.
    Setting {
        role: String,
        name: String,
        digest: String,
    },
    OwnsDatabase(String),
}

impl Fact {
    /// Returns the role that has this fact. For a membership, that is the member.
    fn role(&self) -> &String {
        match self {
            Self::NoInherit(role)
            | Self::BypassRls(role)
            | Self::Connect(role)
            | Self::Login(role)
            | Self::OwnsDatabase(role)
            | Self::Setting { role, .. } => role,
            Self::Member { member, .. } => member,
        }
    }

    fn group(&self) -> Option<&String> {
        match self {
            Self::Member { group, .. } => Some(group),
            _ => None,
        }
    }

    /// Whether only `untorn init` may change this fact, apart from an application's own setting.
    /// With the power to change it, the daemon's role could become another role.
    fn is_left_to_init(&self) -> bool {
        matches!(self, Self::Setting { .. } | Self::OwnsDatabase(_))
    }

    /// Whether this fact lets the role log in or connect.
    fn admits(&self) -> bool {
        matches!(self, Self::Connect(_) | Self::Login(_))
    }
}

/// A text that is neither stored nor printed.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret")
    }
}

/// One server's roles, as one of its databases sees them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Roles {
    /// Identifies the server, whose databases all share their roles.
    cluster: String,
    database: String,
    /// The comment on the roles that untorn creates.
    mark: String,
    /// Whether each membership has its own INHERIT and SET options.
    has_options: bool,
    /// The body of `untorn.change_role`, if that is installed.
    function: Option<String>,
    roles: BTreeMap<String, Class>,
    /// At a replica: the members of untorn's role, and a hosted service's own roles.
    administrators: BTreeSet<String>,
    locale: Locale,
    /// The names of the settings that any role may change.
    user_settings: BTreeSet<String>,
    /// The grantees of CREATE on the database.
    creators: BTreeSet<String>,
    /// The logins that `CONNECTION LIMIT 0` keeps out.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    barred: BTreeSet<String>,
    /// The roles with REPLICATION.
    replicators: BTreeSet<String>,
    /// The kinds and names of the database's publications, logical slots, subscriptions and columnar
    /// tables, which never reach a replica. They are read and stored together with the roles.
    #[serde(default)]
    unreplicated: BTreeSet<(String, String)>,
    facts: BTreeSet<Fact>,
    /// Whether the server is one of several applications', whose roles need not agree.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unrelated: bool,
    /// At such a server: the roles and names of the applications' settings, which do not follow.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    withheld_settings: BTreeSet<(String, String)>,
    /// At a source: the settings that its expressions run under.
    #[serde(default)]
    settings: Settings,
    /// The values that `ALTER … SET` gives the applications' own settings, by their digests.
    #[serde(default, skip_serializing)]
    custom_values: BTreeMap<String, Secret>,
    /// At a source: the logins' passwords, if they have been read.
    #[serde(skip)]
    passwords: Arc<Passwords>,
}

impl Roles {
    pub async fn read(sql: &mut Sql) -> Result<Self, Failure> {
        serde_json::from_str(&sql.text(&READ).await?.unwrap_or_default())
            .map_err(Failure::connection)
    }

    /// Whether there is any role that privileges or policies could keep from a row.
    #[must_use]
    pub fn has_ordinary(&self) -> bool {
        self.ordinary().next().is_some()
    }

    /// Whether somebody can log in at this replica as a role of the sources, or as its member.
    /// Administrators and untorn's role, whose unquoted name is `writer`, read all rows anyway.
    #[must_use]
    pub fn admits_role_of(&self, sources: &[Arc<Self>], writer: &str) -> bool {
        let mut exempt = self.privileged();
        exempt.insert(quote(writer));
        let logins =
            self.ordinary().filter(|role| self.can_log_in(role) && !exempt.contains(*role));
        self.with_groups(logins.cloned().collect()).iter().any(|role| {
            self.is(role, Class::Created)
                || self.is_ordinary(role) && sources.iter().any(|source| source.is_ordinary(role))
        })
    }

    fn can_log_in(&self, role: &str) -> bool {
        self.facts.contains(&Fact::Login(role.to_owned()))
    }

    #[must_use]
    pub fn locale(&self) -> &Locale {
        &self.locale
    }

    /// Returns the fact that gives a role's setting its value, if it has one.
    fn setting(&self, role: &str, name: &str) -> Option<&Fact> {
        // Facts are sorted, and the empty digest precedes every other.
        let first = Fact::Setting { role: role.into(), name: name.into(), digest: String::new() };
        let next = self.facts.range(first..).next()?;
        let Fact::Setting { role: next_role, name: next_name, .. } = next else { return None };
        (next_role == role && next_name == name).then_some(next)
    }

    fn has(&self, role: &str) -> bool {
        self.roles.contains_key(role)
    }

    fn is(&self, role: &str, class: Class) -> bool {
        self.roles.get(role) == Some(&class)
    }

    fn is_ordinary(&self, role: &str) -> bool {
        self.is(role, Class::Ordinary) || self.is(role, Class::Created)
    }

    fn ordinary(&self) -> impl Iterator<Item = &String> {
        self.roles.keys().filter(|role| self.is_ordinary(role))
    }

    /// Returns each membership's group and member.
    fn memberships(&self) -> impl Iterator<Item = (&String, &String)> {
        self.facts.iter().filter_map(|fact| Some((fact.group()?, fact.role())))
    }

    /// Returns these roles with their direct and indirect members.
    fn with_members(&self, roles: BTreeSet<String>) -> BTreeSet<String> {
        reachable(roles, self.memberships())
    }

    /// Returns these roles with their direct and indirect groups.
    fn with_groups(&self, roles: BTreeSet<String>) -> BTreeSet<String> {
        reachable(roles, self.memberships().map(|(group, member)| (member, group)))
    }

    /// Returns the ordinary roles that can log in, apart from `except`, together with their groups.
    fn usable(&self, except: &str) -> BTreeSet<String> {
        let logins = self.ordinary().filter(|role| *role != except && self.can_log_in(role));
        self.with_groups(logins.cloned().collect())
    }

    /// Returns the superusers, and the roles that can become one.
    fn superusers(&self) -> BTreeSet<String> {
        let superusers = self.roles.keys().filter(|role| self.is(role, Class::Superuser));
        self.with_members(superusers.cloned().collect())
    }

    /// Returns the roles of a replica that untorn's role must never join.
    fn privileged(&self) -> BTreeSet<String> {
        let mut privileged = self.with_members(self.administrators.clone());
        privileged.extend(self.superusers());
        privileged
    }
}

/// Adds to `found` every role that a chain of edges leads to.
fn reachable<'a>(
    mut found: BTreeSet<String>,
    edges: impl Iterator<Item = (&'a String, &'a String)>,
) -> BTreeSet<String> {
    let mut successors: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for (from, to) in edges {
        successors.entry(from).or_default().push(to);
    }
    let mut pending: Vec<String> = found.iter().cloned().collect();
    while let Some(role) = pending.pop() {
        for &next in successors.get(&role).into_iter().flatten() {
            if found.insert(next.clone()) {
                pending.push(next.clone());
            }
        }
    }
    found
}

/// A server's roles, cached until the watcher's fingerprint of them changes.
#[derive(Default)]
pub struct PolledRoles {
    fingerprint: Option<String>,
    /// `None` before the first update.
    pub roles: Option<Arc<Roles>>,
    /// Whether the server has schemas of its own at the replica. Its database's settings and owner
    /// would then apply to other applications' tables too, so they are left out.
    pub(crate) are_unrelated: bool,
    pub(crate) settings: Settings,
}

impl PolledRoles {
    /// Makes the next update read the roles.
    pub(crate) fn forget(&mut self) {
        self.fingerprint = None;
    }

    pub(crate) fn set_settings(&mut self, settings: Settings) {
        if let Some(roles) = self.roles.as_mut().filter(|roles| roles.settings != settings) {
            Arc::make_mut(roles).settings.clone_from(&settings);
        }
        self.settings = settings;
    }

    /// The roles must have been read.
    pub(crate) fn set_passwords(&mut self, passwords: Passwords) {
        if let Some(roles) = self.roles.as_mut().filter(|roles| *roles.passwords != passwords) {
            Arc::make_mut(roles).passwords = Arc::new(passwords);
        }
    }

    #[must_use]
    pub fn are_current(&self, observation: &Observation) -> bool {
        self.have_fingerprint(observation.roles.as_deref())
    }

    pub(crate) fn have_fingerprint(&self, fingerprint: Option<&str>) -> bool {
        self.fingerprint.is_some() && self.fingerprint.as_deref() == fingerprint
    }

    /// Reads the roles if they have changed, in the observation's transaction.
    pub async fn update(
        &mut self,
        sql: &mut Sql,
        observation: &Observation,
    ) -> Result<(), Failure> {
        if !self.are_current(observation) {
            let mut roles = Roles::read(sql).await?;
            roles.settings.clone_from(&self.settings);
            if let Some(earlier) = &self.roles {
                roles.passwords = Arc::clone(&earlier.passwords);
            }
            if self.are_unrelated {
                roles.is_unrelated = true;
                for fact in &roles.facts {
                    if let Fact::Setting { role, name, .. } = fact
                        && is_custom(name)
                    {
                        roles.withheld_settings.insert((role.clone(), name.clone()));
                    }
                }
                roles.facts.retain(|fact| !fact.is_left_to_init());
            }
            self.roles = Some(Arc::new(roles));
            self.fingerprint.clone_from(&observation.roles);
        }
        Ok(())
    }
}
