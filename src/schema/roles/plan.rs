//! Compares the servers' roles. It is pure.
//!
//! A replica's table has the rows of all sources, so a role gets only what all of them give it.

use super::ledger::RoleLedger;
use super::lock_out::LockOut;
use super::stand_ins::{self, StandIns};
use super::{ALL_DATA, Change, Class, Fact, PUBLIC, Roles, reachable};
use crate::differences::Difference;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::quote;

/// What a migration must know about the roles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoleState {
    /// untorn's role at the replica.
    pub(crate) writer: String,
    pub(crate) stand_ins: StandIns,
    /// Whether the replica is on a source's server.
    are_shared: bool,
    /// untorn's roles at the sources. At a promoted replica, one of them owns the superusers' objects.
    pub(crate) untorns: BTreeSet<String>,
    /// The groups that have a member at the replica whom a source has removed.
    pub(crate) excess: BTreeSet<String>,
    /// The groups that lack a member at the replica, who thus escapes their restrictive policies.
    pub(crate) lacking: BTreeSet<String>,
    /// Whether a role has kept a BYPASSRLS that a source has revoked.
    pub(crate) has_excess_bypass: bool,
    /// Whether a source's role needs no privileges, so that only row security hides anything from it.
    pub(crate) has_unchecked_readers: bool,
    /// Whether a role can log in, although a source has dropped it or locked it out.
    pub(crate) has_excess_login: bool,
    /// Whether the daemon could not follow a revoked membership, because `untorn.change_role` is missing.
    lacks_function: bool,
    /// What an administrator must revoke.
    pub(crate) revocations: Vec<String>,
    #[serde(skip)]
    pub(crate) differences: Vec<Difference>,
    has_changes: bool,
}

impl RoleState {
    /// Returns the state before the roles have been compared.
    #[must_use]
    pub fn new(writer: &str) -> Self {
        Self { writer: quote(writer), ..Self::default() }
    }

    /// Whether it was made for this role of untorn.
    #[must_use]
    pub fn is_for(&self, writer: &str) -> bool {
        self.writer == quote(writer)
    }

    /// Whether a role may read more than at a source, unless objects are closed.
    #[must_use]
    pub fn has_gaps(&self) -> bool {
        self.has_excess_bypass || !self.excess.is_empty() || !self.lacking.is_empty()
    }

    /// Whether another attempt could change anything.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        self.lacks_function.then_some(
            "untorn cannot change the replica's roles, so a membership that a source revokes would close \
             tables or stop replication; run `untorn init` again, or the SQL that `untorn verify --schema` prints",
        )
    }

    /// Whether a migration may create a missing role. On a source's server, a user has just dropped it.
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

pub(super) struct Planner {
    /// Under the replica's names.
    pub(super) sources: Vec<Roles>,
    pub(super) replica: Roles,
    pub(super) ledger: RoleLedger,
    pub(super) lock_out: LockOut,
    pub(super) writer: String,
    pub(super) stand_ins: StandIns,
    /// The roles that the replica needs, whether or not it has them.
    pub(super) named: BTreeSet<String>,
    /// Whether this is the first set-up, which also gives roles their CONNECT privileges.
    pub(super) is_first: bool,
    /// Whether a source could not be read. Then only what the others have revoked is followed.
    pub(super) is_partial: bool,
}

impl Planner {
    pub(super) fn new(
        sources: &[Arc<Roles>],
        replica: Roles,
        ledger: RoleLedger,
        writer: &str,
    ) -> Self {
        let stand_ins = stand_ins::choose(sources, &replica);
        let mut planner = Self {
            sources: sources.iter().map(|source| stand_ins::rename(source, &stand_ins)).collect(),
            replica: Roles::default(),
            ledger,
            lock_out: LockOut::default(),
            writer: quote(writer),
            stand_ins,
            named: BTreeSet::new(),
            is_first: false,
            is_partial: false,
        };
        planner.observe(replica);
        planner
    }

    /// Takes a newer reading of the replica, and updates the ledger.
    pub(super) fn observe(&mut self, replica: Roles) {
        let before = std::mem::replace(&mut self.replica, replica);
        let lost = before.facts.difference(&self.replica.facts);
        self.ledger.revoked.extend(lost.filter(|fact| fact.admits()).cloned());
        // Every new database lets PUBLIC connect. Only granting that again is a decision.
        let is_regranted = |fact: &Fact| fact.role() == PUBLIC && !self.is_wanted(fact);
        let stays_revoked = |fact: &&Fact| match self.replica.facts.contains(fact) {
            true => is_regranted(fact),
            false => fact.role() == PUBLIC || self.replica.has(fact.role()),
        };
        self.ledger.revoked = self.ledger.revoked.iter().filter(stays_revoked).cloned().collect();
        let is_followed = |fact: &&Fact| {
            self.is_changeable(fact)
                && !self.ledger.revoked.contains(fact)
                && (**fact == public_connect()
                    || self.ledger.followed.contains(fact)
                    || self.sources.iter().any(|source| source.facts.contains(fact)))
        };
        self.ledger.followed = self.replica.facts.iter().filter(is_followed).cloned().collect();
    }

    /// A source's next role of the same name must not get the login and password of a dropped one.
    pub(super) fn forget_dropped(&mut self) {
        let is_kept = |fact: &&Fact| {
            self.is_partial || fact.role() == PUBLIC || self.is_at_source(fact.role())
        };
        self.ledger.revoked = self.ledger.revoked.iter().filter(is_kept).cloned().collect();
    }

    /// Whether changing a role at the replica would change it at a source.
    fn shares_roles(&self) -> bool {
        self.sources.iter().any(|source| source.cluster == self.replica.cluster)
    }

    pub(super) fn is_changeable(&self, fact: &Fact) -> bool {
        let role = fact.role();
        let mut servers = self.sources.iter().chain([&self.replica]);
        *role != self.writer
            && !self.is_expected(role)
            && !fact.group().is_some_and(|group| self.is_expected(group))
            && servers.all(|server| server.is_ordinary(role) || !server.has(role))
            && (matches!(fact, Fact::Connect(_)) || fact.is_left_to_init() || !self.shares_roles())
    }

    /// Whether a role belongs to a source that this process does not know yet.
    fn is_expected(&self, role: &str) -> bool {
        self.ledger.expected.contains(role) && !self.is_at_source(role)
    }

    /// From now on, such a role is dropped when the sources drop it.
    pub(super) fn forget_arrived(&mut self) {
        let awaited = self
            .ledger
            .expected
            .iter()
            .filter(|role| self.replica.has(role) && self.is_expected(role));
        self.ledger.expected = awaited.cloned().collect();
    }

    fn is_at_source(&self, role: &str) -> bool {
        self.sources.iter().any(|source| source.has(role))
    }

    pub(super) fn is_wanted(&self, fact: &Fact) -> bool {
        let has = |source: &Roles| source.facts.contains(fact);
        let mut sources = self.sources.iter();
        self.sources.iter().any(has)
            && match fact {
                Fact::NoInherit(_) => true,
                Fact::Connect(_) => {
                    sources.all(|source| has(source) || source.facts.contains(&public_connect()))
                }
                Fact::Member { group: role, .. } | Fact::Login(role) => {
                    sources.all(|source| has(source) || !source.has(role))
                }
                Fact::BypassRls(_) | Fact::OwnsDatabase(_) => sources.all(has),
                // Shards may differ on purpose, so the first one counts.
                Fact::Setting { role, name, .. } => {
                    sources.find_map(|source| source.setting(role, name)) == Some(fact)
                }
            }
    }

    /// Returns the sources' roles that the replica has or needs, with their groups and members. The others
    /// may belong to other databases.
    pub(super) fn relevant(&self) -> BTreeSet<String> {
        let mut known = self.named.clone();
        let mut edges = Vec::new();
        for source in &self.sources {
            known.extend(source.ordinary().filter(|role| self.replica.has(role)).cloned());
            for (group, member) in source.memberships() {
                if source.is_ordinary(group) && source.is_ordinary(member) {
                    edges.extend([(group, member), (member, group)]);
                }
            }
        }
        let mut relevant = reachable(known, edges.into_iter());
        relevant.remove(&self.writer);
        relevant
    }

    /// Whether the replica's version can grant a membership with exactly these options.
    fn is_expressible(&self, fact: &Fact) -> bool {
        let Fact::Member { member, inherit, set, .. } = fact else { return true };
        let attribute = Fact::NoInherit(member.clone());
        let is_kept =
            self.replica.facts.contains(&attribute) && !self.ledger.followed.contains(&attribute);
        let inherits = !(is_kept || self.is_wanted(&attribute));
        self.replica.has_options || *set && *inherit == inherits
    }

    /// Whether a group's members can read or write in every database, or bypass row security there.
    pub(super) fn has_server_wide_access(&self, group: &str) -> bool {
        self.sources.iter().chain([&self.replica]).any(|server| {
            server.with_groups([group.to_owned()].into()).into_iter().any(|role| {
                server.is(&role, Class::Predefined) || server.facts.contains(&Fact::BypassRls(role))
            })
        })
    }

    /// Whether the replica's administrator has given a setting another value.
    fn is_overridden(&self, fact: &Fact) -> bool {
        let Fact::Setting { role, name, .. } = fact else { return false };
        self.replica.setting(role, name).is_some_and(|own| !self.ledger.followed.contains(own))
    }

    /// Returns what the relevant roles have at any source, and lack at the replica.
    fn missing(&self, relevant: &BTreeSet<String>) -> BTreeSet<&Fact> {
        let privileged = self.replica.privileged();
        // The other predefined roles give access to the server, not to replicated objects.
        let may_join = |group: &String| {
            ALL_DATA.contains(&&**group) || relevant.contains(group) && !privileged.contains(group)
        };
        let facts =
            self.sources.iter().flat_map(|source| source.facts.difference(&self.replica.facts));
        facts
            .filter(|fact| {
                self.is_changeable(fact)
                    && (fact.role() == PUBLIC || relevant.contains(fact.role()))
            })
            .filter(|fact| fact.group().is_none_or(may_join))
            .collect()
    }

    /// Returns the changes in the order in which to make them.
    pub(super) fn changes(&self) -> BTreeSet<Change> {
        let relevant = self.relevant();
        let surplus = self.ledger.followed.iter().filter(|fact| !self.is_wanted(fact));
        if self.is_partial {
            let is_certain = |fact: &&Fact| match fact {
                Fact::Member { group: role, .. } | Fact::Login(role) => self.is_at_source(role),
                Fact::BypassRls(_) => true,
                _ => false,
            };
            return surplus.filter(is_certain).cloned().map(Change::Revoke).collect();
        }
        let mut changes: BTreeSet<Change> = surplus.cloned().map(Change::Revoke).collect();
        let closes_database = changes.contains(&Change::Revoke(public_connect()));
        let follows_connect = closes_database || self.ledger.revoked.contains(&public_connect());
        let is_closed = !self.replica.facts.contains(&public_connect());
        for fact in self.missing(&relevant) {
            let may_grant = match fact {
                Fact::Connect(role) if role != PUBLIC => {
                    follows_connect || self.is_first && is_closed
                }
                _ => !fact.admits() && self.is_expressible(fact) && !self.is_overridden(fact),
            };
            if self.is_wanted(fact)
                && !self.lock_out.withholds(fact)
                && (may_grant || self.ledger.revoked.contains(fact))
            {
                changes.insert(Change::Grant(fact.clone()));
            }
        }
        let own = self
            .replica
            .ordinary()
            .filter(|role| !self.is_at_source(role) && !self.is_expected(role));
        let (obsolete, own): (Vec<_>, Vec<_>) =
            own.partition(|role| self.replica.is(role, Class::Created));
        if closes_database {
            // The replica's own users have relied on the privilege of PUBLIC. Only its administrator can
            // have given a role REPLICATION, as for the way back, even if a source has one of that name.
            let replicators =
                self.replica.replicators.iter().filter(|role| self.replica.is_ordinary(role));
            let users = own
                .into_iter()
                .chain(replicators)
                .filter(|role| self.replica.facts.contains(&Fact::Login((*role).clone())));
            let needed = users.chain([&self.writer]).cloned().map(Fact::Connect);
            changes.extend(
                needed.filter(|fact| !self.replica.facts.contains(fact)).map(Change::Grant),
            );
        }
        let is_absent = |role: &&String| {
            !self.replica.has(role) && (!self.shares_roles() || self.named.contains(*role))
        };
        changes.extend(relevant.iter().filter(is_absent).cloned().map(Change::Create));
        changes.extend(obsolete.into_iter().cloned().map(Change::Drop));
        changes
    }

    /// `failures` has the server's reasons for refusing changes.
    pub(super) fn state(&self, failures: &BTreeMap<Change, String>) -> RoleState {
        let mut state = RoleState {
            writer: self.writer.clone(),
            stand_ins: self.stand_ins.clone(),
            are_shared: self.shares_roles(),
            ..RoleState::default()
        };
        let usable = self.replica.usable(&self.writer);
        for change in self.changes() {
            state.has_changes = true;
            let sql = change.plain_sql(&self.replica);
            match &change {
                Change::Revoke(fact @ (Fact::Member { .. } | Fact::BypassRls(_)))
                    if usable.contains(fact.role()) =>
                {
                    state.excess.extend(fact.group().cloned());
                    state.has_excess_bypass |= fact.group().is_none();
                    state.revocations.push(sql.clone());
                }
                // Without the function, it may be the lock-out before a switchover, which must go on.
                Change::Revoke(Fact::Login(_)) if self.replica.function.is_some() => {
                    state.has_excess_login = true;
                    state.revocations.push(sql.clone());
                }
                _ => {}
            }
            let what = match change {
                Change::Create(_) | Change::Grant(_) => "is missing at the replica",
                Change::Revoke(_) | Change::Drop(_) => "remains at the replica",
            };
            let reason =
                failures.get(&change).map(|reason| format!(": {reason}")).unwrap_or_default();
            let cause = format!(
                "{what}{reason}; if that lasts, run `untorn init` again, or change it by hand"
            );
            let mut found = difference(&change, cause, Some(sql));
            if let Some(fact) = change.fact().filter(|fact| fact.is_left_to_init()) {
                found.harmless = !self.matters_after_promotion(fact);
                found.sql.take_if(|_| matches!(change, Change::Grant(Fact::Setting { .. })));
            }
            state.differences.push(found);
        }
        state.excess = self.replica.with_groups(state.excess);
        let bypasses = |role: &String| self.replica.facts.contains(&Fact::BypassRls(role.clone()));
        // A member gets that attribute with SET ROLE.
        state.has_excess_bypass |= state.excess.iter().any(bypasses);
        self.add_lacking(&mut state, &usable);
        self.add_notes(&mut state, &usable);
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

    /// Whether an application may depend on a setting or the owner, and `untorn init` is meant to copy it.
    /// The settings that need a privilege configure the server, and a hosted replica may refuse them.
    fn matters_after_promotion(&self, fact: &Fact) -> bool {
        let mut servers = self.sources.iter().chain([&self.replica]);
        self.replica.function.is_some()
            && match fact {
                Fact::Setting { name, .. } => {
                    servers.any(|server| server.user_settings.contains(name))
                }
                _ => true,
            }
    }

    /// Returns how the replica's encoding and locale differ from the sources', with the consequences.
    pub(super) fn locale_differences(&self) -> BTreeSet<(&'static str, String)> {
        let of = |source: &Roles| self.replica.locale.differences(&source.locale);
        self.sources.iter().flat_map(of).collect()
    }

    fn add_notes(&self, state: &mut RoleState, usable: &BTreeSet<String>) {
        // Only another database would remove these, so a failing comparison would help nobody.
        for (object, cause) in self.locale_differences() {
            let object = object.to_owned();
            let note = Difference { object, cause, sql: None, harmless: true, incomplete: None };
            state.differences.push(note);
        }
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
                incomplete: None,
            });
        }
    }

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
            state.differences.push(Difference { harmless: fact.is_left_to_init(), ..found });
        }
        for source in &self.sources {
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

fn public_connect() -> Fact {
    Fact::Connect(PUBLIC.to_owned())
}

fn difference(change: &Change, cause: String, sql: Option<String>) -> Difference {
    let harmless = matches!(change, Change::Drop(_));
    Difference { object: change.to_string(), cause, sql, harmless, incomplete: None }
}
