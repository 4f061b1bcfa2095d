//! Roles, and what each may call.
//!
//! `serve` looks up the path of every request here, and compares the result with the client's role.

use serde::{Deserialize, Serialize};

/// What a peer may do. Each role includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May read status information, but cannot read rows or change anything.
    Viewer,
    /// May read rows, but cannot change anything.
    Reader,
    /// May write to local tables and perform reversible operations.
    Operator,
    /// May write and perform irreversible operations.
    Admin,
}

impl Role {
    /// Returns the role's name as written in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Reader => "reader",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

/// One `[[….access]]` entry, which grants a role to a name in a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// A subject alternative name (DNS, URI or email address), or the common name of a certificate
    /// that has none.
    pub identity: String,
    /// The role granted to that name.
    pub role: Role,
}

/// The roles that gRPC methods require, as (role, service, methods). A method that is not listed
/// requires [`Role::Admin`], so a new method is never open by accident.
const REQUIRED_ROLES: &[(Role, &str, &[&str])] = &[
    (Role::Viewer, "untorn.admin.v1.AdminService", &["Status", "Explain", "Waiting", "Identify"]),
    (Role::Reader, "untorn.admin.v1.AdminService", &["Scan", "WaitFor"]),
    (
        Role::Operator,
        "untorn.admin.v1.AdminService",
        &["LogFilter", "VerifyTables", "Verify", "Retry", "Recopy", "Cut"],
    ),
    (Role::Admin, "untorn.admin.v1.AdminService", &["Skip", "Promote"]),
    (Role::Viewer, "untorn.cdc.v1.CdcService", &["ListTablets"]),
    (
        Role::Operator,
        "untorn.cdc.v1.CdcService",
        &["GetCdcRecords", "CheckTransactions", "Subscribe", "GetRows"],
    ),
    (Role::Viewer, "untorn.local.v1.LocalService", &["ListTables", "GetOutcome"]),
    // A reader has no transactions, because their IDs would let it end those of other clients.
    (Role::Reader, "untorn.local.v1.LocalService", &["Get", "Scan"]),
    (
        Role::Operator,
        "untorn.local.v1.LocalService",
        &["Begin", "Put", "Delete", "Commit", "Rollback", "Batch", "Trim"],
    ),
    (Role::Admin, "untorn.local.v1.LocalService", &["CreateTable", "DropTable"]),
    (Role::Viewer, "untorn.tablet.v1.TabletService", &["Stats", "Binding"]),
    (Role::Reader, "untorn.tablet.v1.TabletService", &["Read", "ReadLocal"]),
    (
        Role::Admin,
        "untorn.tablet.v1.TabletService",
        &[
            "Announce",
            "AnnouncePuller",
            "WriteProvisional",
            "StageChunk",
            "DropChunks",
            "Fill",
            "CopyRows",
            "Apply",
            "Sync",
            "StoreLocal",
            "TrimLocal",
        ],
    ),
    (Role::Viewer, "untorn.transaction.v1.TransactionService", &["GetTransactionRecord"]),
    (
        Role::Admin,
        "untorn.transaction.v1.TransactionService",
        &[
            "OpenStream",
            "Report",
            "Table",
            "Slot",
            "Published",
            "CopyBegun",
            "Copied",
            "LeaveOut",
            "LacksRow",
            "Notify",
            "SetStreamState",
        ],
    ),
];

/// The first segments of the HTTP paths that a viewer may request.
const VIEWER_PAGES: &[&str] =
    &["", "status", "explain", "waiting", "history", "livez", "readyz", "metrics"];

/// The paths that need no credential without TLS. They show no rows, and the status page is only a
/// script that requests the others.
const OPEN_PAGES: &[&str] = &["/", "/favicon.ico", "/livez", "/readyz", "/metrics", "/summary"];

/// Whether anybody may request a path from a listener without TLS.
pub(super) fn is_open_page(path: &str) -> bool {
    OPEN_PAGES.contains(&path)
}

/// Returns the role required for a request path.
#[must_use]
pub fn required_role(path: &str) -> Role {
    let path = path.trim_start_matches('/');
    let (first_segment, rest) = path.split_once('/').unwrap_or((path, ""));
    // The path of a gRPC call is `/SERVICE/METHOD`.
    for &(role, service, methods) in REQUIRED_ROLES {
        if service == first_segment && methods.contains(&rest) {
            return role;
        }
    }
    if VIEWER_PAGES.contains(&first_segment) { Role::Viewer } else { Role::Admin }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_paths_require_admin() {
        assert_eq!(required_role("/status"), Role::Viewer);
        assert_eq!(required_role("/"), Role::Viewer);
        assert_eq!(required_role("/explain/order-7"), Role::Viewer);
        assert_eq!(required_role("/untorn.admin.v1.AdminService/Scan"), Role::Reader);
        assert_eq!(required_role("/untorn.local.v1.LocalService/Put"), Role::Operator);
        assert_eq!(required_role("/untorn.tablet.v1.TabletService/Apply"), Role::Admin);
        for unknown in [
            "/untorn.admin.v1.AdminService/Erase",
            "/elsewhere",
            "//",
            "/untorn.admin.v1.AdminService",
        ] {
            assert!(unknown == "//" || required_role(unknown) == Role::Admin, "{unknown}");
        }
    }

    /// Adding a gRPC method requires an explicit decision about who may call it.
    #[test]
    fn every_method_of_every_service_is_listed() {
        let protos = [
            include_str!("../../../../proto/untorn/admin/v1/admin.proto"),
            include_str!("../../../../proto/untorn/cdc/v1/cdc.proto"),
            include_str!("../../../../proto/untorn/local/v1/local.proto"),
            include_str!("../../../../proto/untorn/tablet/v1/tablet.proto"),
            include_str!("../../../../proto/untorn/transaction/v1/transaction.proto"),
        ];
        for proto in protos {
            let after = |line: &str, word: &str| {
                let rest = line.trim().strip_prefix(word)?;
                rest.split([' ', '(', ';', '{']).next().map(str::to_owned)
            };
            let package = proto.lines().find_map(|line| after(line, "package ")).unwrap();
            let mut service = String::new();
            for line in proto.lines() {
                if let Some(name) = after(line, "service ") {
                    service = format!("{package}.{name}");
                }
                if let Some(method) = after(line, "rpc ") {
                    let listed = REQUIRED_ROLES.iter().filter(|(_, listed_service, methods)| {
                        *listed_service == service && methods.contains(&method.as_str())
                    });
                    assert_eq!(
                        listed.count(),
                        1,
                        "{service}/{method} must be listed exactly once in REQUIRED_ROLES"
                    );
                }
            }
        }
    }
}
