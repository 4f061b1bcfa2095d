//! Compares the servers' roles, and plans the changes that the daemon or `untorn init` makes at the
//! replica. It is pure.
//!
//! A replica's table has the rows of all sources, so a role gets only what all of them give it.
//!
//! For example, if both shards make `alice` a member of `staff`, the replica does too, and its
//! ledger records that fact as followed. As soon as one shard revokes the membership, so does the
//! replica. A membership that only the replica's administrator has granted is not in the ledger,
//! and stays.

use super::ledger::RoleLedger;
use super::lock_out::LockOut;
use super::stand_ins::{self, StandIns};
use super::{ALL_DATA, Change, Class, Fact, PUBLIC, Roles, reachable};
use crate::settings::Settings;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_pg_client::quote;

/// What it means that a source has revoked CONNECT.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LockOuts {
    /// An administrator has decided that, so the replica does the same.
    Followed,
    /// A switchover keeps the application out until the replica takes it in.
    Ignored,
}

/// The state of the roles on all servers. All names of roles are quoted.
pub(super) struct Planner {
    /// The sources' roles, under the replica's names.
    pub(super) sources: Vec<Roles>,
    pub(super) replica: Roles,
    /// The settings that a new session gets at the replica. They are empty unless they were read.
    pub(super) replica_settings: Settings,
    pub(super) ledger: RoleLedger,
    pub(super) lock_out: LockOut,
    /// untorn's role at the replica.
    pub(super) writer: String,
    pub(super) stand_ins: StandIns,
    /// The roles that the replica needs, whether or not it has them.
    pub(super) named: BTreeSet<String>,
    /// Whether this is the first set-up, which also gives roles their CONNECT privileges.
    pub(super) is_first: bool,
    /// Whether a source could not be read. Then only what the others have revoked is followed.
    pub(super) is_partial: bool,
    pub(super) lock_outs: LockOuts,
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
            replica_settings: Settings::default(),
            ledger,
            lock_out: LockOut::default(),
            writer: quote(writer),
            stand_ins,
            named: BTreeSet::new(),
            is_first: false,
            is_partial: false,
            lock_outs: LockOuts::Followed,
        };
        planner.observe(replica);
        planner
    }

    /// Takes a newer reading of the replica, and updates the ledger.
    pub(super) fn observe(&mut self, replica: Roles) {
        let before = std::mem::replace(&mut self.replica, replica);
        // Remember the logins and CONNECT privileges that have gone since the last reading, so that
        // they can be granted again when the sources do.
        let lost = before.facts.difference(&self.replica.facts);
        self.ledger.revoked.extend(lost.filter(|fact| fact.admits()).cloned());
        // The revoked facts are updated first, because none of them counts as followed.
        let revoked = self.ledger.revoked.iter().filter(|fact| self.stays_revoked(fact));
        self.ledger.revoked = revoked.cloned().collect();
        let followed = self.replica.facts.iter().filter(|fact| self.should_follow(fact));
        self.ledger.followed = followed.cloned().collect();
    }

    /// Whether the ledger must still remember that a fact was revoked.
    fn stays_revoked(&self, fact: &Fact) -> bool {
        let is_public = fact.role() == PUBLIC;
        if self.replica.facts.contains(fact) {
            // Every new database lets PUBLIC connect, so that privilege normally follows the
            // sources. If it is back after a revocation, the administrator has granted it, and the
            // entry keeps untorn from revoking it again.
            is_public && !self.is_wanted(fact)
        } else {
            is_public || self.replica.has(fact.role())
        }
    }

    /// Whether one of the replica's facts is to be revoked once the sources do not call for it.
    fn should_follow(&self, fact: &Fact) -> bool {
        if !self.is_changeable(fact) || self.ledger.revoked.contains(fact) {
            return false;
        }
        *fact == public_connect()
            || self.ledger.followed.contains(fact)
            || self.sources.iter().any(|source| source.facts.contains(fact))
    }

    /// Forgets what was revoked from dropped roles. A source's next role of the same name must not
    /// get the login and password of a dropped one.
    pub(super) fn forget_dropped(&mut self) {
        let is_kept = |fact: &&Fact| {
            self.is_partial || fact.role() == PUBLIC || self.is_at_source(fact.role())
        };
        self.ledger.revoked = self.ledger.revoked.iter().filter(is_kept).cloned().collect();
    }

    /// Whether changing a role at the replica would change it at a source.
    pub(super) fn shares_roles(&self) -> bool {
        self.sources.iter().any(|source| source.cluster == self.replica.cluster)
    }

    /// Whether untorn may grant or revoke a fact at the replica.
    pub(super) fn is_changeable(&self, fact: &Fact) -> bool {
        let role = fact.role();
        let awaits_source =
            self.is_expected(role) || fact.group().is_some_and(|group| self.is_expected(group));
        if *role == self.writer || awaits_source {
            return false;
        }
        // On a source's server, any other change would also apply to that source.
        let is_per_database = matches!(fact, Fact::Connect(_)) || fact.is_left_to_init();
        if !is_per_database && self.shares_roles() {
            return false;
        }

        // The role must be ordinary on every server that has it.
        let mut servers = self.sources.iter().chain([&self.replica]);
        servers.all(|server| server.is_ordinary(role) || !server.has(role))
    }

    /// Whether a role belongs to a source that this process does not know yet.
    fn is_expected(&self, role: &str) -> bool {
        self.ledger.expected.contains(role) && !self.is_at_source(role)
    }

    /// Stops expecting the roles that a source has shown. They are now dropped when the sources
    /// drop them.
    pub(super) fn forget_arrived(&mut self) {
        let awaited = self
            .ledger
            .expected
            .iter()
            .filter(|role| self.replica.has(role) && self.is_expected(role));
        self.ledger.expected = awaited.cloned().collect();
    }

    pub(super) fn is_at_source(&self, role: &str) -> bool {
        self.sources.iter().any(|source| source.has(role))
    }

    /// Whether the sources together call for a fact.
    pub(super) fn is_wanted(&self, fact: &Fact) -> bool {
        let has = |source: &Roles| source.facts.contains(fact);
        let mut sources = self.sources.iter();
        if !self.sources.iter().any(has) {
            return false;
        }
        match fact {
            // NOINHERIT takes privileges away, so one source is enough.
            Fact::NoInherit(_) => true,
            Fact::Connect(_) => {
                sources.all(|source| has(source) || source.facts.contains(&public_connect()))
            }
            // A source that lacks the group, or the role that logs in, has no say.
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

    /// Returns the sources' roles that the replica has or needs, with their groups and members. The
    /// sources' other roles may serve other databases, and are not followed.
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
    pub(super) fn is_expressible(&self, fact: &Fact) -> bool {
        let Fact::Member { member, inherit, set, .. } = fact else { return true };
        if self.replica.has_options {
            return true;
        }

        // Before PostgreSQL 16, every membership allows SET ROLE, and the member's NOINHERIT
        // attribute decides about inheritance for all of its groups.
        let attribute = Fact::NoInherit(member.clone());
        let is_kept =
            self.replica.facts.contains(&attribute) && !self.ledger.followed.contains(&attribute);
        let inherits = !(is_kept || self.is_wanted(&attribute));
        *set && *inherit == inherits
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
    pub(super) fn is_overridden(&self, fact: &Fact) -> bool {
        let Fact::Setting { role, name, .. } = fact else { return false };
        self.replica.setting(role, name).is_some_and(|own| !self.ledger.followed.contains(own))
    }

    /// Returns the facts that the relevant roles have at any source, and lack at the replica.
    pub(super) fn missing(&self, relevant: &BTreeSet<String>) -> BTreeSet<&Fact> {
        let privileged = self.replica.privileged();
        // Predefined roles other than `ALL_DATA` give access to the server, not to replicated
        // objects.
        let may_join = |group: &String| {
            ALL_DATA.contains(&&**group) || relevant.contains(group) && !privileged.contains(group)
        };
        let mut missing = BTreeSet::new();
        for source in &self.sources {
            for fact in source.facts.difference(&self.replica.facts) {
                let is_relevant = fact.role() == PUBLIC || relevant.contains(fact.role());
                if is_relevant && self.is_changeable(fact) && fact.group().is_none_or(may_join) {
                    missing.insert(fact);
                }
            }
        }
        missing
    }

    /// Returns the changes in the order in which to make them.
    pub(super) fn changes(&self) -> BTreeSet<Change> {
        let relevant = self.relevant();
        let is_ignored =
            |fact: &Fact| self.lock_outs == LockOuts::Ignored && matches!(fact, Fact::Connect(_));
        let surplus =
            self.ledger.followed.iter().filter(|fact| !self.is_wanted(fact) && !is_ignored(fact));
        if self.is_partial {
            // Only those facts are revoked that the unread source could not make wanted again.
            let is_certain = |fact: &&Fact| match fact {
                Fact::Member { group: role, .. } | Fact::Login(role) => self.is_at_source(role),
                Fact::BypassRls(_) => true,
                _ => false,
            };
            return surplus.filter(is_certain).cloned().map(Change::Revoke).collect();
        }

        let mut changes: BTreeSet<Change> = surplus.cloned().map(Change::Revoke).collect();
        let closes_database = changes.contains(&Change::Revoke(public_connect()));
        changes.extend(self.grants(&relevant, closes_database));

        // Of the roles that no source has, only those that untorn has created are dropped.
        let only_at_replica = self
            .replica
            .ordinary()
            .filter(|role| !self.is_at_source(role) && !self.is_expected(role));
        let (obsolete, own): (Vec<_>, Vec<_>) =
            only_at_replica.partition(|role| self.replica.is(role, Class::Created));
        if closes_database {
            changes.extend(self.connect_grants_for(own));
        }

        let is_absent = |role: &&String| {
            !self.replica.has(role) && (!self.shares_roles() || self.named.contains(*role))
        };
        changes.extend(relevant.iter().filter(is_absent).cloned().map(Change::Create));
        changes.extend(obsolete.into_iter().cloned().map(Change::Drop));
        changes
    }

    /// Returns the grants of missing facts. `closes_database` is whether PUBLIC is losing CONNECT.
    fn grants(&self, relevant: &BTreeSet<String>, closes_database: bool) -> Vec<Change> {
        let is_closed = !self.replica.facts.contains(&public_connect());
        // A role's CONNECT privilege follows only if untorn has taken CONNECT from PUBLIC, or if
        // the first set-up finds the database closed.
        let follows_connect = closes_database
            || self.ledger.revoked.contains(&public_connect())
            || (self.is_first && is_closed);

        let mut grants = Vec::new();
        for fact in self.missing(relevant) {
            if !self.is_wanted(fact) || self.lock_out.withholds(fact) {
                continue;
            }
            let may_grant = match fact {
                Fact::Connect(role) if role != PUBLIC => follows_connect,
                // The replica's administrator decides who may log in.
                Fact::Connect(_) | Fact::Login(_) => false,
                _ => self.is_expressible(fact) && !self.is_overridden(fact),
            };
            // untorn may always give back what it has revoked itself.
            if may_grant || self.ledger.revoked.contains(fact) {
                grants.push(Change::Grant(fact.clone()));
            }
        }
        grants
    }

    /// Grants CONNECT to untorn's role and the replica's own users, who would otherwise be locked
    /// out when PUBLIC loses it.
    fn connect_grants_for<'a>(&'a self, mut users: Vec<&'a String>) -> Vec<Change> {
        // REPLICATION never follows, so a role that has it counts as the replica's own, even if a
        // source has a role of that name.
        users.extend(self.replica.replicators.iter().filter(|role| self.replica.is_ordinary(role)));
        users.retain(|role| self.replica.facts.contains(&Fact::Login((*role).clone())));
        users.push(&self.writer);

        let needed = users.into_iter().cloned().map(Fact::Connect);
        needed.filter(|fact| !self.replica.facts.contains(fact)).map(Change::Grant).collect()
    }
}

fn public_connect() -> Fact {
    Fact::Connect(PUBLIC.to_owned())
}
