//! Gives a source's role another name at the replica, if its own name is an administrator's there.
//!
//! On hosted services, `postgres` is an ordinary role. Its functions must not run as the replica's
//! superuser `postgres`. So the stand-in `untorn_as_postgres`, which has no login, gets its
//! objects, privileges and policies.

use super::{Fact, RoleState, Roles};
use crate::object::{Aspect, Facts, Id, Kind, Object, Schema};
use crate::tokens::{tokens, unquote};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_pg_client::quote;

/// Maps a source's role to its stand-in at the replica. Both names are quoted.
pub(crate) type StandIns = BTreeMap<String, String>;

/// PostgreSQL truncates longer identifiers.
const NAME_BYTES_MAX: usize = 63;

/// Names a stand-in for each role that is ordinary at a source, and privileged at the replica.
pub(super) fn choose(sources: &[Arc<Roles>], replica: &Roles) -> StandIns {
    let privileged = replica.privileged();
    let mut stand_ins = StandIns::new();
    for source in sources {
        for role in
            privileged.difference(&source.superusers()).filter(|role| source.is_ordinary(role))
        {
            let name = format!("untorn_as_{}", unquote(role));
            stand_ins
                .insert(role.clone(), quote(&name[..name.floor_char_boundary(NAME_BYTES_MAX)]));
        }
    }
    stand_ins
}

/// Returns a source's roles under the replica's names. A barred login counts as none.
pub(super) fn rename(source: &Roles, stand_ins: &StandIns) -> Roles {
    let name = |role: &String| stand_ins.get(role).unwrap_or(role).clone();
    let fact = |fact: &Fact| match fact {
        Fact::NoInherit(role) => Fact::NoInherit(name(role)),
        Fact::BypassRls(role) => Fact::BypassRls(name(role)),
        Fact::Connect(role) => Fact::Connect(name(role)),
        Fact::Login(role) => Fact::Login(name(role)),
        Fact::OwnsDatabase(role) => Fact::OwnsDatabase(name(role)),
        Fact::Setting { role, name: setting, digest } => {
            Fact::Setting { role: name(role), name: setting.clone(), digest: digest.clone() }
        }
        Fact::Member { group, member, inherit, set } => {
            Fact::Member { group: name(group), member: name(member), inherit: *inherit, set: *set }
        }
    };
    let is_barred = |fact: &Fact| matches!(fact, Fact::Login(role) if source.barred.contains(role));
    Roles {
        roles: source.roles.iter().map(|(role, class)| (name(role), *class)).collect(),
        facts: source.facts.iter().filter(|it| !is_barred(it)).map(fact).collect(),
        creators: source.creators.iter().map(name).collect(),
        ..source.clone()
    }
}

/// Splits the SQL of an owner, a privilege or a policy into tokens. Each token comes with whether
/// it names a role.
fn with_roles(sql: &str) -> impl Iterator<Item = (&str, bool)> {
    let mut depth = 0;
    let mut is_in_list = false;
    tokens(sql).map(move |token| {
        // Roles are the quoted names in a list after one of these keywords. Names in parentheses
        // belong to a column list or a policy's expression.
        match token {
            "(" => depth += 1,
            ")" => depth -= 1,
            "TO" | "FROM" | "for" | "ROLE" => is_in_list = true,
            " " | "," => {}
            _ => is_in_list &= token.starts_with('"'),
        }
        (token, is_in_list && depth == 0 && token.starts_with('"'))
    })
}

fn names_roles(id: &Id) -> bool {
    matches!(id.kind, Kind::Owner | Kind::Privileges | Kind::DefaultPrivileges | Kind::Policy)
}

/// Returns the roles without which an object cannot be created.
pub(crate) fn named_roles<'a>(
    id: &Id,
    object: &'a Object,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let sql = if names_roles(id) { &*object.definition } else { "" };
    with_roles(sql).filter(|(_, is_role)| *is_role).map(|(role, _)| role)
}

impl RoleState {
    /// Returns a source's objects with the replica's roles.
    pub(crate) fn translate(&self, mut schema: Schema) -> Schema {
        // If the source is a promoted replica, its own untorn role owns the superusers' objects.
        // Those objects belong to this replica's untorn role.
        if self.untorns.iter().any(|role| *role != self.writer) {
            for object in
                schema.0.values_mut().filter(|object| self.untorns.contains(&object.owner))
            {
                object.owner.clone_from(&self.writer);
            }
        }

        // The replica's description omits what untorn's role owns or may do, because that is the
        // default.
        schema.retain(|id, object| match id.kind {
            Kind::Owner => object.owner != self.writer,
            Kind::DefaultPrivileges => named_roles(id, object)
                .all(|role| role != self.writer && !self.untorns.contains(role)),
            Kind::Privileges => id.grantee() != self.writer,
            _ => match &object.facts {
                Facts::ExtensionPrivilege { grantee, .. } => *grantee != self.writer,
                _ => true,
            },
        });
        if self.stand_ins.is_empty() {
            return schema;
        }

        let rename = |sql: &str| -> String {
            with_roles(sql)
                .map(|(token, is_role)| if is_role { self.at_replica(token) } else { token })
                .collect()
        };
        let translate = |(mut id, mut object): (Id, Object)| {
            object.owner = self.at_replica(&object.owner).to_owned();
            match (id.kind, &mut id.aspect) {
                (_, Aspect::SequencePrivileges { grantee }) => {
                    *grantee = self.at_replica(grantee).to_owned()
                }
                (Kind::Role | Kind::Privileges, _) => {
                    id.name = self.at_replica(&id.name).to_owned()
                }
                (Kind::DefaultPrivileges, _) => id.name = rename(&id.name),
                _ => {}
            }
            if names_roles(&id) {
                object = object.rewritten(rename);
            }
            (id, object)
        };
        Schema(schema.0.into_iter().map(translate).collect())
    }

    /// Returns the role's stand-in, or the role itself if it has none.
    pub(super) fn at_replica<'a>(&'a self, role: &'a str) -> &'a str {
        self.stand_ins.get(role).map_or(role, String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::with_roles;

    #[test]
    fn a_role_is_told_from_other_objects_of_its_name() {
        for marked in [
            r#"CREATE POLICY "r" ON "r"."r" AS PERMISSIVE FOR ALL TO #, # USING (EXISTS (SELECT ' TO "r"' FROM "r"))"#,
            r#"REVOKE ALL ON SCHEMA "r" FROM # CASCADE; GRANT SELECT ("r") ON TABLE "r"."r" TO # WITH GRANT OPTION"#,
            r#"for # on the sequence of "r""#,
            r#"ALTER DEFAULT PRIVILEGES FOR ROLE # IN SCHEMA "r" GRANT SELECT ON TABLES TO #"#,
        ] {
            let sql = marked.replace('#', "\"r\"");
            let found: String = with_roles(&sql)
                .map(|(token, is_role)| if is_role { "#" } else { token })
                .collect();
            assert_eq!(found, marked);
        }
    }
}
