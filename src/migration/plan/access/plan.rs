//! Finds what a role can do at the replica but not at a source, and how to prevent it. It is pure.
//!
//! Suppose that a source has added a restrictive policy to a table, and the replica could not
//! create it. The replica would then show rows that the source hides. So the table is *closed*: the
//! plan revokes the privileges that came from the sources. If a role needs no privilege, as a
//! member of `pg_read_all_data` does not, the table is also *sealed* with a policy that hides every
//! row.
//!
//! Such a role is called an *unchecked reader*. An object is *followed* if it came from a source,
//! rather than from the replica's administrator. The parent module runs the planned statements.

use super::grants::{common, covers_view, grants_any, includes};
use super::{dependents, extensions};
use crate::catalog::Catalog;
use crate::ddl::create_sql;
use crate::goal::Published;
use crate::ledger::Ledger;
use crate::merge::SourceSchemas;
use crate::object::{Aspect, Facts, Id, Kind, Object, Schema};
use crate::partitions::mirrors;
use crate::roles::{PUBLIC, RoleState, named_roles};
use crate::suspended::is_suspended;
use crate::tokens::{split_name, tokens};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

/// The policy that hides all rows of a closed table from the roles that need no privilege.
const DENY_ALL: &str = "\"untorn_deny_all\"";

/// A statement that takes access away.
#[derive(PartialEq)]
pub(super) struct Restriction {
    pub(super) object: Id,
    /// Alternative statements, beginning with the one that revokes the least. The list is empty if
    /// only a change of the roles would help.
    pub(super) attempts: Vec<String>,
    /// Whether a role could read too many rows if this restriction fails.
    pub(super) hides_rows: bool,
}

/// The statements that correct access at the replica, and the findings to report.
#[derive(Default)]
pub(super) struct Plan {
    /// The calls that revoke privileges on extensions' objects, which the replica may lack.
    pub(super) requests: Vec<String>,
    pub(super) restrictions: Vec<Restriction>,
    /// The statements that remove the policy of tables that are no longer closed.
    pub(super) reopenings: Vec<String>,
    /// The objects that are closed, or that cause another one to be.
    pub(super) suspects: BTreeSet<String>,
    /// Why a role lacks access that the sources give it, by object.
    pub(super) denied: BTreeMap<String, String>,
}

impl Plan {
    fn add_restriction(&mut self, id: &Id, object: &Object, attempts: Vec<String>) {
        let hides_rows = shows_rows(id, object);
        self.restrictions.push(Restriction { object: id.clone(), attempts, hides_rows });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
            && self.restrictions.is_empty()
            && self.reopenings.is_empty()
            && self.suspects.is_empty()
    }
}

/// One source's version of an object.
struct Holder<'a> {
    server: &'a str,
    schema: &'a Schema,
    object: &'a Object,
}

/// A table whose rows a parent shows at the replica, but not at one source.
struct Detachment<'a> {
    child: &'a str,
    parent: &'a str,
    server: &'a str,
    source: &'a Schema,
}

impl Detachment<'_> {
    /// Whether the source grants something on an ancestor that it does not grant on the child.
    fn widens_access(&self, ancestor: &str) -> bool {
        let schema = |name| split_name(name).map(|(schema, _)| schema);
        // A role may lack USAGE on another schema.
        let is_plain = schema(self.child) == schema(ancestor)
            && !has_property(self.source, self.child, &Aspect::RowSecurity);
        let is_covered = |role: &str, privileges: &Object| {
            self.source.of_kind(self.child, Kind::Privileges).any(|(grant, known)| {
                [role, PUBLIC].contains(&grant.grantee()) && covers_view(known, privileges)
            })
        };
        self.source.of_kind(ancestor, Kind::Privileges).any(|(grant, privileges)| {
            grants_any(privileges) && !(is_plain && is_covered(grant.grantee(), privileges))
        })
    }
}

/// The inputs of a [`Plan`]. In its methods, `known` is the replica's version of an object, and
/// `wanted` is a source's.
pub(super) struct Planner<'a> {
    pub(super) sources: &'a SourceSchemas,
    /// The objects of `catalog` that are in scope. `sources` is limited to the same scope.
    pub(super) replica: &'a Schema,
    /// The replica's whole catalog.
    pub(super) catalog: &'a Catalog,
    /// If this is `None`, every object counts as followed.
    pub(super) ledger: Option<&'a Ledger>,
    pub(super) roles: &'a RoleState,
    pub(super) published: &'a Published,
    /// An index of `catalog` on the names of its units.
    pub(super) units: OnceCell<BTreeMap<&'a str, &'a Schema>>,
}

fn has_property(schema: &Schema, table: &str, property: &Aspect) -> bool {
    schema.has(&Id::property(table, property.clone()))
}

/// Whether a view or a function uses tables with the privileges of its owner.
fn acts_as_owner(id: &Id, object: &Object) -> bool {
    match id.kind {
        Kind::Function => object.is_security_definer(),
        Kind::View => !matches!(object.facts, Facts::View { is_security_invoker: true, .. }),
        kind => kind == Kind::MaterializedView,
    }
}

/// Whether a privilege on the object can lead to rows.
fn shows_rows(id: &Id, object: &Object) -> bool {
    matches!(id.kind, Kind::Table | Kind::Schema) || acts_as_owner(id, object)
}

impl<'a> Planner<'a> {
    pub(super) fn plan(&self) -> Plan {
        // Extensions are skipped, because causes and privileges are looked up by name, and an
        // extension often has the name of its schema.
        let followed = self
            .replica
            .children("")
            .filter(|(id, _)| id.kind != Kind::Extension && self.follows(id));
        let followed: Vec<(&Id, &Object)> = followed.collect();
        let detachments = self.detachments(&followed);
        let causes = self.causes(&followed, &detachments);

        let mut plan = Plan {
            suspects: causes.keys().map(|name| (*name).to_owned()).collect(),
            ..Plan::default()
        };
        // A parent in scope does not bring its children, which would show the cause again.
        plan.suspects.extend(detachments.iter().map(|detached| detached.child.to_owned()));
        for (id, object) in followed {
            let may_be_closed = shows_rows(id, object) || self.is_made_invoker(id, object);
            let cause = if may_be_closed { causes.get(&*id.name) } else { None };
            self.restrict(&mut plan, id, object, cause);
        }
        self.restrict_extensions(&mut plan);
        plan
    }

    /// Plans the revocations on extensions' objects. Rows wait only for those on replicated tables.
    fn restrict_extensions(&self, plan: &mut Plan) {
        for surplus in extensions::surplus(self.sources, self.replica, self.ledger) {
            plan.requests.push(surplus.call_sql());
            if surplus.is_granted && self.published.contains_key(surplus.name) {
                let attempts = vec![surplus.plain_sql()];
                let object = Id::table(surplus.name);
                plan.restrictions.push(Restriction { object, attempts, hides_rows: true });
            }
        }
    }

    /// Returns the names of the objects that may show more than a source's do, with the reasons.
    fn causes(
        &self,
        followed: &[(&'a Id, &'a Object)],
        detachments: &[Detachment<'a>],
    ) -> BTreeMap<&'a str, String> {
        let mut causes = BTreeMap::new();
        // An outdated view or function also changes what the objects that use it show.
        let mut outdated = Vec::new();
        for &(id, object) in followed {
            if let Some(cause) = self.cause(id, object) {
                causes.insert(&*id.name, cause);
                if id.kind != Kind::Table {
                    outdated.push(&*id.name);
                }
            }
        }

        // The parent's privileges and policies apply to the rows of its children.
        for detached in detachments {
            let Detachment { child, parent, server, .. } = *detached;
            for table in self.replica.lineage(parent) {
                if detached.widens_access(table) {
                    let cause = format!("it shows {child}, which is detached at {server}");
                    causes.insert(table, cause);
                }
                outdated.push(table);
            }
        }

        // Without the ledger, the plan only has to say whether there may be anything to do.
        if self.ledger.is_some() {
            for (user, used) in dependents::of(self.catalog, &outdated) {
                causes
                    .entry(user)
                    .or_insert_with(|| format!("it uses {used}, which differs from a source's"));
            }
        }
        causes
    }

    fn detachments(&self, followed: &[(&'a Id, &'a Object)]) -> Vec<Detachment<'a>> {
        let mut found = Vec::new();
        for &(table, _) in followed.iter().filter(|(id, _)| id.kind == Kind::Table) {
            for (id, _) in self.replica.children(&table.name) {
                let link =
                    if id.kind == Kind::Parent { Some(id.clone()) } else { mirrors::link_of(id) };
                let Some(link) = link.filter(|link| self.follows(link)) else { continue };
                let parent = Id::table(&link.name);
                for Holder { server, schema, .. } in self.holders(table) {
                    if schema.has(&parent) && !schema.has(&link) {
                        found.push(Detachment {
                            child: &table.name,
                            parent: &id.name,
                            server,
                            source: schema,
                        });
                    }
                }
            }
        }
        found
    }

    fn follows(&self, id: &Id) -> bool {
        self.ledger.map_or(id.kind.is_followed(), |ledger| ledger.follows(id, self.sources))
    }

    /// Returns the servers that have an object.
    fn holders(&self, id: &Id) -> impl Iterator<Item = Holder<'a>> {
        self.sources.iter().filter_map(move |(server, schema)| {
            Some(Holder { server, schema, object: schema.get(id)? })
        })
    }

    /// Whether a source's `owner` is a superuser or one of untorn's roles. At the replica, the
    /// objects of such an owner rightly belong to untorn's role.
    fn is_unrestricted(&self, source: &Schema, owner: &str) -> bool {
        source.is_superuser(owner) || self.roles.untorns.contains(owner)
    }

    fn has_other_owner(&self, known: &Object, source: &Schema, wanted: &Object) -> bool {
        wanted.owner != known.owner && !self.is_unrestricted(source, &wanted.owner)
    }

    /// Whether a view or a function runs with its caller's privileges at the replica, but with its
    /// owner's at a source. Sealing leaves an object in this state.
    fn is_made_invoker(&self, id: &Id, known: &Object) -> bool {
        !acts_as_owner(id, known) && self.holders(id).any(|holder| acts_as_owner(id, holder.object))
    }

    /// Returns why an object may show more than a source's does.
    fn cause(&self, id: &Id, object: &Object) -> Option<String> {
        if !matches!(id.kind, Kind::Table | Kind::View | Kind::MaterializedView | Kind::Function) {
            return None;
        }
        if self.holders(id).next().is_none() {
            return Some("the sources have dropped or renamed it".to_owned());
        }
        if let Some(name) = self.differing_setting(id, object) {
            return Some(format!(
                "it depends on the setting {name}, which differs from a source's"
            ));
        }
        self.holders(id).find_map(|holder| self.difference_from(&holder, id, object))
    }

    /// Returns a setting that differs from a source's, and may decide what an object shows.
    fn differing_setting(&self, id: &Id, object: &Object) -> Option<&'a String> {
        let roles = self.roles;
        match id.kind {
            Kind::View | Kind::Function => roles.differing_setting_in(&object.definition),
            Kind::Table if has_property(self.replica, &id.name, &Aspect::RowSecurity) => {
                let mut policies = self.replica.of_kind(&id.name, Kind::Policy);
                policies.find_map(|(_, policy)| roles.differing_setting_in(&policy.definition))
            }
            _ => None,
        }
    }

    /// Returns how the replica's object differs from one source's, if that can expose rows.
    fn difference_from(&self, holder: &Holder<'_>, id: &Id, known: &Object) -> Option<String> {
        let Holder { server, schema: source, object: wanted } = *holder;
        // A rule runs with the privileges of its table's owner.
        let has_rules = self.replica.of_kind(&id.name, Kind::Rule).next().is_some();
        if self.has_other_owner(known, source, wanted) && (has_rules || acts_as_owner(id, known)) {
            Some(format!("it does not belong to {}, as at {server}", wanted.owner))
        } else if id.kind == Kind::Table {
            self.row_security_cause(&id.name, server, source)
        } else if known.is_like(wanted) || is_suspended(known) {
            None
        } else {
            Some(format!("its definition differs from that at {server}"))
        }
    }

    /// Returns why a table's row security may hide less at the replica than at one source.
    fn row_security_cause(&self, table: &str, server: &str, source: &Schema) -> Option<String> {
        if !has_property(source, table, &Aspect::RowSecurity) {
            return None;
        }
        for property in [&Aspect::RowSecurity, &Aspect::ForcedRowSecurity] {
            if has_property(source, table, property) && !has_property(self.replica, table, property)
            {
                return Some(format!("it lacks the row security that it has at {server}"));
            }
        }

        let differs =
            |id: &Id| Some(format!("its policy {} differs from that at {server}", id.name));
        let role_in = |roles: &BTreeSet<String>, id, policy| {
            named_roles(id, policy).find(|role| roles.contains(*role))
        };
        // A restrictive policy hides rows, so the replica must have each of the source's.
        for (id, policy) in source.of_kind(table, Kind::Policy) {
            if !policy.is_restrictive() {
                continue;
            }
            if !self.replica.has_like(id, policy) {
                return differs(id);
            }
            if let Some(group) = role_in(&self.roles.lacking, id, policy) {
                return Some(format!(
                    "its policy {} restricts {group}, which lacks a member",
                    id.name
                ));
            }
        }

        // A permissive policy shows rows, so the source must have each of the replica's.
        for (id, policy) in self.replica.of_kind(table, Kind::Policy) {
            if !self.follows(id) {
                continue;
            }
            if !policy.is_restrictive() && !source.has_like(id, policy) {
                return differs(id);
            }
            // A policy that calls `pg_has_role` may depend on any membership.
            let tests_members =
                self.roles.has_excess() && policy.definition.contains("\"pg_has_role\"");
            if tests_members || role_in(&self.roles.excess, id, policy).is_some() {
                return Some(format!(
                    "its policy {} applies to a member that a source has removed",
                    id.name
                ));
            }
        }
        None
    }

    /// Adds the restrictions for one object. `cause` is why the object is closed, if it is.
    fn restrict(&self, plan: &mut Plan, id: &Id, object: &Object, cause: Option<&String>) {
        let name = &id.name;
        self.revoke_privileges(plan, id, object, cause);
        if let Some(statement) = self.dispossession(id, object) {
            plan.add_restriction(id, object, vec![statement]);
        }
        if self.is_beyond_privileges(id, object) {
            // No statement on the table helps, so this restriction is reported as an exposure.
            plan.add_restriction(id, object, Vec::new());
        }

        let mut denial = self.first_refused_grant(id, object, cause);

        // Seal the object if revoking is not enough, or remove a seal that is no longer needed.
        if cause.is_some()
            && let Some(statements) = self.sealing(id, object)
        {
            denial = cause.cloned();
            if !statements.is_empty() {
                plan.add_restriction(id, object, vec![statements.join("; ")]);
            }
        } else if let Some(seal) = self.replica.get(&Id::new(name, Kind::Policy, DENY_ALL)) {
            plan.reopenings.push(seal.removal.clone());
            plan.suspects.insert(name.clone());
        }

        if let Some(denial) = denial.or_else(|| self.missing_owner(id, object)) {
            plan.suspects.insert(name.clone());
            plan.denied.insert(name.clone(), denial);
        }
    }

    /// Returns why the replica withholds a privilege that a source grants, if it withholds any.
    fn first_refused_grant(
        &self,
        id: &Id,
        object: &Object,
        cause: Option<&String>,
    ) -> Option<String> {
        for holder in self.holders(id) {
            for (grant, wanted) in holder.schema.of_kind(&id.name, Kind::Privileges) {
                if grants_any(wanted)
                    && let Some(reason) = self.refusal(id, object, cause, grant.grantee(), wanted)
                {
                    return Some(reason);
                }
            }
        }
        None
    }

    /// Plans to revoke all privileges of a refused role, and the surplus ones of any other role.
    fn revoke_privileges(&self, plan: &mut Plan, id: &Id, object: &Object, cause: Option<&String>) {
        for (grant, known) in self.replica.of_kind(&id.name, Kind::Privileges) {
            let role = grant.grantee();
            if !self.follows(grant) || !grants_any(known) || self.replica.is_superuser(role) {
                continue;
            }
            if self.refusal(id, object, cause, role, known).is_some() {
                plan.add_restriction(id, object, vec![known.removal.clone()]);
            } else if let Some(attempts) = self.narrowing(id, grant, known) {
                plan.add_restriction(id, object, attempts);
            }
        }
    }

    /// Returns why a role must not have these privileges on an object, even if the sources grant
    /// them.
    fn refusal(
        &self,
        id: &Id,
        object: &Object,
        cause: Option<&String>,
        role: &str,
        privileges: &Object,
    ) -> Option<String> {
        if self.roles.excess.contains(role) {
            return Some(format!("{role} has a member that a source has removed"));
        }

        let cause = cause?;
        if self.gains_nothing(id, object, role, privileges) { None } else { Some(cause.clone()) }
    }

    /// Returns alternative ways to revoke the privileges of a role that a source does not grant, or
    /// `None` if there are no such privileges.
    fn narrowing(&self, id: &Id, grant: &Id, known: &Object) -> Option<Vec<String>> {
        let wanted: Option<Vec<&Object>> =
            self.holders(id).map(|holder| holder.schema.get(grant)).collect();
        // If one source grants the role nothing, it keeps nothing.
        let Some(mut all) = wanted else { return Some(vec![known.removal.clone()]) };
        if all.iter().all(|wanted| includes(wanted, known)) {
            return None;
        }
        // New privileges are left to the migration, because they may rely on a new policy or view.
        all.insert(0, known);
        let kept = create_sql(self.replica, grant, &common(&all)?, self.replica);

        // If the common privileges cannot be granted again, the role loses all of them.
        Some(vec![format!("{}; {kept}", known.removal), known.removal.clone()])
    }

    /// Returns the statement that takes an object from a role that does not own it at a source.
    fn dispossession(&self, id: &Id, object: &Object) -> Option<String> {
        let ownership = &Id::new(&id.name, Kind::Owner, "");
        let known = self.replica.get(ownership)?;
        let owner = &object.owner;
        let is_source_role = self.replica.inherits_from(owner)
            || self.sources.values().any(|source| source.has(&Id::new("", Kind::Role, owner)));
        // The replica's own roles are its administrator's, and a superuser would lose nothing.
        if !self.follows(ownership) || !is_source_role || self.replica.is_superuser(owner) {
            return None;
        }

        let mut source_owners = self.holders(id).map(|holder| &holder.object.owner);
        let is_wrong =
            source_owners.any(|other| other != owner && !self.roles.untorns.contains(other));
        is_wrong.then(|| known.give_to_sql(&self.roles.writer))
    }

    /// Returns a reason to report if all sources give a table to the same ordinary role, while
    /// untorn's role owns it at the replica.
    fn missing_owner(&self, id: &Id, object: &Object) -> Option<String> {
        let Holder { server, schema: source, object: wanted } = self.holders(id).next()?;
        let owner = &wanted.owner;
        let is_missing = id.kind == Kind::Table
            && object.owner == self.roles.writer
            && object.owner != *owner
            && !self.is_unrestricted(source, owner)
            && self.holders(id).all(|holder| holder.object.owner == *owner);
        is_missing.then(|| format!("it does not belong to {owner}, as at {server}"))
    }

    /// Whether a role can read a table regardless of privileges and policies, through a membership
    /// or a BYPASSRLS attribute that a source has revoked.
    fn is_beyond_privileges(&self, id: &Id, object: &Object) -> bool {
        if id.kind != Kind::Table {
            return false;
        }
        let bypasses_policies = self.roles.has_excess_bypass
            && self
                .holders(id)
                .any(|holder| has_property(holder.schema, &id.name, &Aspect::RowSecurity));
        let can_act_as_owner = self.roles.excess.contains(&object.owner);
        self.roles.has_excess_of_all_data() || can_act_as_owner || bypasses_policies
    }

    /// Returns what is left to do if revoking its privileges does not close an object. Unlike
    /// REVOKE, these statements need an exclusive lock.
    ///
    /// `None` means that the object needs no seal, and an empty list that it is sealed already.
    fn sealing(&self, id: &Id, object: &Object) -> Option<Vec<String>> {
        let name = &id.name;
        if self.is_made_invoker(id, object) {
            return Some(Vec::new());
        }
        // An object that belongs to untorn's role runs with that role's privileges. Roles to which
        // the administrator has granted the object keep their access, and would gain those
        // privileges.
        let lends_privileges = object.owner == self.roles.writer
            && self
                .holders(id)
                .any(|holder| self.has_other_owner(object, holder.schema, holder.object))
            && self.replica.of_kind(name, Kind::Privileges).any(|(grant, _)| !self.follows(grant));
        if id.kind == Kind::Function {
            return lends_privileges
                .then(|| vec![format!("ALTER ROUTINE {name} SECURITY INVOKER")]);
        }

        if id.kind == Kind::View {
            // A relation that is not a table is another view, whose definition may filter rows.
            let may_hide_rows = |(table, unit): (&str, &Schema)| {
                !unit.has(&Id::table(table)) || has_property(unit, table, &Aspect::RowSecurity)
            };
            let is_needed = lends_privileges
                || self.roles.has_unchecked_readers
                    && self.relations_of(id, object).any(may_hide_rows);
            return is_needed
                .then(|| vec![format!("ALTER VIEW {name} SET (security_invoker = true)")]);
        }
        self.table_sealing(id, object)
    }

    /// Returns the statements that hide a table's rows from its owner and from unchecked readers.
    fn table_sealing(&self, id: &Id, object: &Object) -> Option<Vec<String>> {
        let name = &id.name;
        let is_set =
            |property| self.holders(id).any(|holder| has_property(holder.schema, name, property));

        // Policies apply to a table's owner only under FORCE ROW LEVEL SECURITY.
        let binds_owner = is_set(&Aspect::ForcedRowSecurity) && object.owner != self.roles.writer;
        if !is_set(&Aspect::RowSecurity) || !(binds_owner || self.roles.has_unchecked_readers) {
            return None;
        }
        let mut statements = Vec::new();
        for (property, clause) in
            [(&Aspect::RowSecurity, "ENABLE"), (&Aspect::ForcedRowSecurity, "FORCE")]
        {
            if is_set(property) && !has_property(self.replica, name, property) {
                statements.push(format!("ALTER TABLE {name} {clause} ROW LEVEL SECURITY"));
            }
        }

        if !self.replica.has(&Id::new(name, Kind::Policy, DENY_ALL)) {
            statements
                .push(format!("CREATE POLICY {DENY_ALL} ON {name} AS RESTRICTIVE USING (false)"));
        }
        Some(statements)
    }

    /// Returns the tables and views that a view reads.
    fn relations_of(&self, id: &Id, view: &Object) -> impl Iterator<Item = (&'a str, &'a Schema)> {
        let units = self.units.get_or_init(|| {
            self.catalog
                .units()
                .filter_map(|(_, unit)| Some((unit.name.as_deref()?, &unit.objects)))
                .collect()
        });
        tokens(&view.definition)
            .filter(|token| *token != id.name)
            .filter_map(|token| units.get_key_value(token))
            .filter(|(name, unit)| !unit.has(&Id::new("", Kind::Type, name)))
            .map(|(name, unit)| (*name, *unit))
    }

    /// Whether a role may use all that a view reads, so that the view's definition hides nothing
    /// from it.
    fn gains_nothing(&self, id: &Id, view: &Object, role: &str, privileges: &Object) -> bool {
        let schema = |name| split_name(name).map(|(schema, _)| schema);
        id.kind == Kind::View
            && self.relations_of(id, view).all(|(table, unit)| {
                let mut grants = unit.of_kind(table, Kind::Privileges);
                // The role may lack USAGE on another schema.
                schema(table) == schema(&id.name)
                    && !has_property(unit, table, &Aspect::RowSecurity)
                    && grants.any(|(grant, known)| {
                        [role, PUBLIC].contains(&grant.grantee()) && covers_view(known, privileges)
                    })
            })
    }
}
