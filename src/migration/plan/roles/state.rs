//! Summarizes how the replica's roles still differ from the sources'. It is pure.
//!
//! A change that could not be made may leave a role with more access than it has at a source.
//! `crate::access` then closes the affected objects (rule "fail closed").

use super::follow::Refusal;
use super::plan::Planner;
use super::stand_ins::StandIns;
use super::{ALL_DATA, Change, Class, Fact, PUBLIC, Roles};
use crate::differences::Difference;
use crate::settings;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::quote;

/// What a migration must know about the roles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoleState {
    /// untorn's role at the replica.
    pub(crate) writer: String,
    pub(crate) stand_ins: StandIns,
    /// Whether the replica is on a source's server.
    are_shared: bool,
    /// untorn's roles at the sources. At a promoted replica, one of them owns the superusers'
    /// objects.
    pub(crate) untorns: BTreeSet<String>,
    /// The groups that have a member at the replica whom a source has removed.
    pub(crate) excess: BTreeSet<String>,
    /// The groups that lack a member at the replica, who thus escapes their restrictive policies.
    pub(crate) lacking: BTreeSet<String>,
    /// The lowercase names of the settings that a login has with another value than at a source.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    differing_settings: BTreeSet<String>,
    /// Whether a role has kept a BYPASSRLS that a source has revoked.
    pub(crate) has_excess_bypass: bool,
    /// Whether a source's role needs no privileges, so that only row security hides anything from
    /// it.
    pub(crate) has_unchecked_readers: bool,
    /// Whether a role can log in, although a source has dropped it or locked it out.
    pub(crate) has_excess_login: bool,
    /// Whether the daemon could not follow a revoked membership, because `untorn.change_role` is
    /// missing.
    lacks_function: bool,
    /// What an administrator must revoke.
    pub(crate) revocations: Vec<String>,
    #[serde(skip)]
    pub(crate) differences: Vec<Difference>,
    /// Whether planned changes remain to be made.
    has_changes: bool,
}

impl RoleState {
    /// Returns the state before the roles have been compared.
    #[must_use]
    pub fn new(writer: &str) -> Self {
        Self { writer: quote(writer), ..Self::default() }
    }

    /// Whether this state was computed for the untorn role of this unquoted name.
    #[must_use]
    pub fn is_for(&self, writer: &str) -> bool {
        self.writer == quote(writer)
    }

    /// Whether a role may read more than at a source, unless objects are closed.
    #[must_use]
    pub fn has_gaps(&self) -> bool {
        self.has_excess_bypass
            || !self.excess.is_empty()
            || !self.lacking.is_empty()
            || !self.differing_settings.is_empty()
    }

    /// Returns a setting that this SQL may read, and that differs from a source's.
    pub(crate) fn differing_setting_in(&self, sql: &str) -> Option<&String> {
        if self.differing_settings.is_empty() {
            return None;
        }
        let sql = sql.to_lowercase();
        // A name like `app.tenant` is distinctive, and may be passed to a function that reads it.
        let reads_settings = sql.contains("current_setting");
        self.differing_settings.iter().find(|name| {
            (reads_settings || settings::is_custom(name)) && sql.contains(&format!("'{name}'"))
        })
    }

    /// Whether another attempt could change anything.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        self.lacks_function.then_some(
            "untorn cannot change the replica's roles, so a membership that a source revokes \
             would close tables or stop replication; run `untorn init` again, or the SQL that \
             `untorn verify --schema` prints",
        )
    }

    /// Whether a migration may create a missing role. If the replica shares a source's server, a
    /// role can be missing only because a user has just dropped it.
    pub(crate) fn may_create(&self, role: &str) -> bool {
        !self.are_shared && !self.untorns.contains(role)
    }

    pub(crate) fn has_excess(&self) -> bool {
        !self.excess.is_empty()
    }

    /// Whether a role has kept a membership with which it can use every table.
    pub(crate) fn has_excess_of_all_data(&self) -> bool {
        ALL_DATA.iter().any(|group| self.excess.contains(*group))
    }
}

impl Planner {
    /// Records the surplus access that remains while a change is not made. `usable` has the roles
    /// whose privileges some login can use.
    fn add_excess(&self, state: &mut RoleState, change: &Change, usable: &BTreeSet<String>) {
        let Change::Revoke(fact) = change else { return };
        match fact {
            Fact::Member { group, member, .. } if usable.contains(member) => {
                state.excess.insert(group.clone());
            }
            Fact::OwnsDatabase(role) if usable.contains(role) => {
                state.excess.insert(quote("pg_database_owner"));
            }
            Fact::BypassRls(role) if usable.contains(role) => state.has_excess_bypass = true,
            // Without `untorn.change_role`, the daemon cannot revoke a login. The revocation may be
            // the lock-out before a switchover, which must not be held up.
            Fact::Login(_) if self.replica.function.is_some() => state.has_excess_login = true,
            _ => return,
        }
        state.revocations.push(change.plain_sql(&self.replica));
    }

    /// Describes a change that has yet to be made.
    fn pending_difference(&self, change: &Change, refusal: Option<&Refusal>) -> Difference {
        let what = match change {
            Change::Create(_) | Change::Grant(_) => "is missing at the replica",
            Change::Revoke(_) | Change::Drop(_) => "remains at the replica",
        };
        let reason = refusal.map(|reason| format!(": {reason}")).unwrap_or_default();
        let cause =
            format!("{what}{reason}; if that lasts, run `untorn init` again, or change it by hand");
        let sql = match change {
            // Only the digest of a setting's value is known here.
            Change::Grant(Fact::Setting { .. }) => None,
            _ => Some(change.plain_sql(&self.replica)),
        };

        let mut found = difference(change, cause, sql);
        if let Some(fact) = change.fact()
            && fact.is_left_to_init()
        {
            found.harmless = !self.matters_after_promotion(fact);
        }
        found
    }

    /// Summarizes what still differs. `failures` has the reasons why changes were refused.
    pub(super) fn state(&self, failures: &BTreeMap<Change, Refusal>) -> RoleState {
        let mut state = RoleState {
            writer: self.writer.clone(),
            stand_ins: self.stand_ins.clone(),
            are_shared: self.shares_roles(),
            ..RoleState::default()
        };
        let usable = self.replica.usable(&self.writer);
        for change in self.changes() {
            state.has_changes = true;
            self.add_excess(&mut state, &change, &usable);
            state.differences.push(self.pending_difference(&change, failures.get(&change)));
        }

        // A member of a group also has the privileges of that group's groups.
        state.excess = self.replica.with_groups(state.excess);
        let bypasses = |role: &String| self.replica.facts.contains(&Fact::BypassRls(role.clone()));
        // BYPASSRLS is not inherited, but a member can get it with SET ROLE.
        state.has_excess_bypass |= state.excess.iter().any(bypasses);
        self.add_lacking(&mut state, &usable);
        state.differing_settings = self.differing_settings(&usable);
        self.add_notes(&mut state, &usable);
        state.differences.extend(self.setting_differences());
        for source in &self.sources {
            state.untorns.extend(
                source.roles.keys().filter(|role| source.is(role, Class::Untorns)).cloned(),
            );
        }

        let unchecked = self.replica.with_members(ALL_DATA.map(String::from).into());
        state.has_unchecked_readers = unchecked
            .iter()
            .any(|role| self.replica.is_ordinary(role) && *role != self.writer && !bypasses(role));
        state
    }

    /// Whether an application may depend on this setting or database owner after a promotion.
    ///
    /// This holds only for a replica whose roles `untorn init` has set up. Settings that need a
    /// privilege do not count: they configure the server, and a hosted replica may refuse them.
    fn matters_after_promotion(&self, fact: &Fact) -> bool {
        let mut servers = self.sources.iter().chain([&self.replica]);
        self.replica.function.is_some()
            && match fact {
                Fact::Setting { role, name, .. } => {
                    // The replica's server may have the value already.
                    let agrees = |it: &Roles| it.settings.agrees_with(&self.replica_settings, name);
                    let is_met = role == PUBLIC && self.sources.iter().all(agrees);
                    !is_met && servers.any(|server| server.user_settings.contains(name))
                }
                _ => true,
            }
    }

    /// Returns how the replica's encoding and locale differ from the sources', with the
    /// consequences.
    pub(super) fn locale_differences(&self) -> BTreeSet<(&'static str, String)> {
        let of = |source: &Roles| self.replica.locale.differences(&source.locale);
        self.sources.iter().flat_map(of).collect()
    }

    /// Returns the settings under which the sources' expressions may give other results.
    pub(super) fn setting_differences(&self) -> Vec<Difference> {
        let sources = self.sources.iter().map(|source| &source.settings);
        settings::differences(sources, &self.replica_settings)
    }

    /// Adds the harmless differences, and records whether `untorn.change_role` is needed but
    /// missing.
    fn add_notes(&self, state: &mut RoleState, usable: &BTreeSet<String>) {
        // The locale can be changed only by creating another database, so it does not fail the
        // comparison.
        for (object, cause) in self.locale_differences() {
            let object = object.to_owned();
            let note =
                Difference { object, cause, sql: None, harmless: true, ..Difference::default() };
            state.differences.push(note);
        }

        // List the access that only the replica's administrator has given to a source's role.
        let gives_access = |fact: &&Fact| matches!(fact, Fact::Member { .. } | Fact::BypassRls(_));
        for fact in self.replica.facts.difference(&self.ledger.followed).filter(gives_access) {
            if self.is_changeable(fact) && self.is_at_source(fact.role()) {
                let note = difference(
                    &Change::Grant(fact.clone()),
                    "exists only at the replica".to_owned(),
                    None,
                );
                state.differences.push(Difference { harmless: true, ..note });
            }
        }

        // The function is needed once there is followed access that a source could revoke.
        state.lacks_function = self.replica.function.is_none()
            && self
                .ledger
                .followed
                .iter()
                .filter(gives_access)
                .any(|fact| usable.contains(fact.role()));
        if state.lacks_function {
            state.differences.push(Difference {
                object: "function untorn.change_role".to_owned(),
                cause: "is missing at the replica, so roles do not follow".to_owned(),
                sql: self.function_sql(),
                harmless: true,
                ..Difference::default()
            });
        }
    }

    /// Adds the facts that the replica cannot get, and the groups that lack a member there.
    fn add_lacking(&self, state: &mut RoleState, usable: &BTreeSet<String>) {
        for fact in self.missing(&self.relevant()) {
            let cause = match fact {
                Fact::Member { .. } | Fact::BypassRls(_) if !self.is_wanted(fact) => {
                    "differs between the sources"
                }
                _ if !self.is_expressible(fact) => "has options that the replica's version lacks",
                Fact::Setting { .. } | Fact::OwnsDatabase(_) if !self.is_wanted(fact) => {
                    "differs between the sources"
                }
                _ if self.is_overridden(fact) => "has another value at the replica",
                _ => continue,
            };
            let found = difference(&Change::Grant(fact.clone()), cause.to_owned(), None);
            let is_expected =
                !self.is_wanted(fact) && self.sources.iter().any(|it| it.is_unrelated);
            let harmless = fact.is_left_to_init() || is_expected;
            state.differences.push(Difference { harmless, ..found });
        }

        for source in &self.sources {
            // Policies apply to inheriting members, whatever their SET option is.
            let is_lacking = |fact: &&Fact| match fact {
                Fact::Member { group, member, inherit: true, set } => {
                    let similar = Fact::Member {
                        group: group.clone(),
                        member: member.clone(),
                        inherit: true,
                        set: !set,
                    };
                    self.is_changeable(fact)
                        && usable.contains(member)
                        && !self.replica.facts.contains(&similar)
                }
                _ => false,
            };
            let lacking = source.facts.difference(&self.replica.facts).filter(is_lacking);
            state
                .lacking
                .extend(source.with_groups(lacking.filter_map(Fact::group).cloned().collect()));
        }
    }
}

fn difference(change: &Change, cause: String, sql: Option<String>) -> Difference {
    let harmless = matches!(change, Change::Drop(_));
    Difference { object: change.to_string(), cause, sql, harmless, ..Difference::default() }
}
