//! Finds the privileges on extensions' objects that a source has revoked, and that can show rows:
//! those on tables, views and `SECURITY DEFINER` routines. It is pure.
//!
//! The objects belong to a superuser, so `untorn.change_role` revokes them. A description lists
//! how their privileges differ from the extension's own, as GRANT and REVOKE statements.

use crate::ledger::Ledger;
use crate::merge::SourceSchemas;
use crate::object::{Aspect, Facts, Id, Kind, Object, Schema};
use serde_json::json;
use untorn_pg_client::literal;

/// One role's privilege to read from an extension's object.
pub(super) struct ReadPrivilege<'a> {
    /// `SELECT` or `EXECUTE`.
    privilege: &'a str,
    /// `TABLE` or `ROUTINE`.
    class: &'a str,
    pub(super) name: &'a str,
    grantee: &'a str,
    /// Whether the description grants it. Otherwise it revokes one of the extension's own, which
    /// the replica may never have had.
    pub(super) is_granted: bool,
}

impl<'a> ReadPrivilege<'a> {
    fn parse(object: &'a Object) -> Option<Self> {
        let Facts::ExtensionPrivilege { grantee, is_definer } = &object.facts else { return None };
        let (verb, rest) = object.definition.split_once(' ')?;
        let is_granted = verb == "GRANT";
        let preposition = if is_granted { " TO " } else { " FROM " };
        let rest = rest.strip_suffix(grantee.as_str())?.strip_suffix(preposition)?;
        let (privilege, target) = rest.split_once(" ON ")?;
        let (class, name) = target.split_once(' ')?;
        let shows_rows = privilege == "SELECT" || *is_definer;
        shows_rows.then_some(Self { privilege, class, name, grantee, is_granted })
    }

    /// Returns the statement with which untorn's role revokes the privilege.
    pub(super) fn call_sql(&self) -> String {
        let Self { privilege, class, name, grantee, .. } = *self;
        let request = literal(&format!("REVOKE {privilege} {}", json!({ class: name })));
        format!("SELECT untorn.change_role({request}, {}, NULL, NULL, NULL)", literal(grantee))
    }

    /// Returns the statement with which the object's owner revokes the privilege.
    pub(super) fn plain_sql(&self) -> String {
        let Self { privilege, class, name, grantee, .. } = *self;
        format!("REVOKE {privilege} ON {class} {name} FROM {grantee} CASCADE")
    }
}

/// Returns the privileges that the replica has beyond a source's. Without a ledger, those that its
/// administrator has granted are among them.
pub(super) fn surplus<'a>(
    sources: &'a SourceSchemas,
    replica: &'a Schema,
    ledger: Option<&Ledger>,
) -> Vec<ReadPrivilege<'a>> {
    let mut found = Vec::new();
    for source in sources.values() {
        for (id, object) in source.of_kind("", Kind::Other) {
            let Some(privilege) = ReadPrivilege::parse(object) else { continue };
            if !privilege.is_granted && !replica.has(id) {
                found.push(privilege);
            }
        }
    }

    for (id, object) in replica.of_kind("", Kind::Other) {
        let Some(privilege) = ReadPrivilege::parse(object) else { continue };
        if privilege.is_granted && is_revoked(sources, ledger, id, privilege.name) {
            found.push(privilege);
        }
    }
    found
}

/// Whether the sources from which a grant came lack it, or one whose rows are in its table does.
fn is_revoked(sources: &SourceSchemas, ledger: Option<&Ledger>, grant: &Id, name: &str) -> bool {
    let mut lacking = sources.values().filter(|source| !source.has(grant));
    let Some(ledger) = ledger else { return lacking.next().is_some() };
    let is_table = |id: &Id| id.aspect == Aspect::ExtensionTable && id.name == name;
    let is_anywhere = sources.values().any(|source| source.has(grant));
    (!is_anywhere && ledger.is_superseded(grant, sources))
        || (ledger.has(grant) && lacking.any(|source| source.ids().any(is_table)))
}
