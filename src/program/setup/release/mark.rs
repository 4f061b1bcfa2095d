//! The *mark*: a comment on untorn's roles that names the Helm release to which they belong.
//!
//! A job whose Secret is lost knows no passwords. The mark tells it whether it may set new ones, or
//! would lock another release out. One server's mark also has a *backup* of the configuration and
//! the inventory. Only an administrator can write such a comment, but every user can read it, so
//! the backup has no addresses.

use crate::error::SetupError;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;
use untorn_control::config::inventory::Inventory;
use untorn_core::pg_text::scalar::hex;
use untorn_pg_client::{Failure, Sql, literal};

/// A Helm release, as far as its jobs can identify it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Owner {
    /// `NAMESPACE/NAME`.
    pub(crate) secret: String,
    /// A hash of the Kubernetes cluster's certificate authority.
    cluster: String,
}

/// What a lost Secret had, apart from the passwords and the URLs.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backup {
    pub(crate) configuration: String,
    pub(crate) inventory: Inventory,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) owner: Owner,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<Backup>,
}

impl Owner {
    pub(super) fn of(service_account: &Path, secret: &str) -> Result<Self, SetupError> {
        let read = |name: &str| {
            let file = service_account.join(name);
            fs::read_to_string(&file).map_err(SetupError::in_file(&file))
        };
        let hash = digest(&SHA256, read("ca.crt")?.as_bytes());
        Ok(Self {
            secret: format!("{}/{secret}", read("namespace")?.trim()),
            cluster: hex(&hash.as_ref()[..6]),
        })
    }

    /// Whether another release has taken over the server of a role.
    pub(crate) async fn has_lost(&self, sql: &Sql, role: &str) -> Result<bool, Failure> {
        Ok(Mark::read(sql, role).await?.is_some_and(|mark| mark.owner.secret != self.secret))
    }

    /// Returns a role's mark if it is this release's. A release of the same name in another cluster
    /// counts only while its daemon is not connected, as after the cluster was rebuilt.
    pub(crate) async fn own_mark(&self, sql: &Sql, role: &str) -> Result<Option<Mark>, Failure> {
        let Some(mark) = Mark::read(sql, role).await? else { return Ok(None) };
        if mark.owner == *self {
            return Ok(Some(mark));
        }
        let sessions =
            format!("SELECT true FROM pg_stat_activity WHERE usename = {}", literal(role));
        let is_own =
            mark.owner.secret == self.secret && sql.shared_text(&sessions).await?.is_none();
        Ok(is_own.then_some(mark))
    }
}

impl Mark {
    /// Returns `None` if the role is missing, or has no comment of this form.
    pub(crate) async fn read(sql: &Sql, role: &str) -> Result<Option<Self>, Failure> {
        let query = format!(
            "SELECT pg_catalog.shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = {}",
            literal(role)
        );
        let comment = sql.shared_text(&query).await?;
        Ok(comment.and_then(|comment| serde_json::from_str(&comment).ok()))
    }

    /// Returns the statement that gives this mark to a role, whose name needs no quotes.
    pub(crate) fn sql(&self, role: &str) -> String {
        // The comment is read from every database of the server, whatever its encoding.
        let mut comment = String::new();
        for unit in serde_json::to_string(self).unwrap_or_default().encode_utf16() {
            match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii() => comment.push(byte.into()),
                _ => comment += &format!("\\u{unit:04x}"),
            }
        }
        format!("COMMENT ON ROLE {role} IS {};", literal(&comment))
    }
}
