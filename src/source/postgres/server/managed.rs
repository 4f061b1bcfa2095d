//! Managed services. Their servers have no superuser and no `ALTER SYSTEM`, and are configured
//! elsewhere.
//!
//! untorn recognizes a service by its administrative role, so that remedies can say where a setting
//! is changed.

use tokio_postgres::types::Type;
use untorn_pg_client::{Failure, Sql};

/// A managed service that can be detected from the catalog.
#[derive(Debug, PartialEq, Eq)]
pub struct ManagedService {
    /// A role that only its servers have.
    role: &'static str,
    /// The service's display name.
    pub name: &'static str,
    /// Where its servers are configured.
    settings_location: &'static str,
    /// Its equivalent of `wal_level = logical`.
    logical: &'static str,
    /// A role whose members may replicate, if the REPLICATION attribute cannot be granted.
    pub replication_role: Option<&'static str>,
    /// Whether the service rejects a hashed password. The error comes only at COMMIT.
    pub needs_plain_password: bool,
}

/// The first service whose role exists wins, because AlloyDB also has Cloud SQL's role.
const SERVICES: [ManagedService; 8] = [
    ManagedService {
        replication_role: Some("rds_replication"),
        ..service(
            "rds_superuser",
            "Amazon RDS",
            "the parameter group",
            "rds.logical_replication = 1",
        )
    },
    service("alloydbsuperuser", "AlloyDB", "the instance's flags", "alloydb.logical_decoding = on"),
    service(
        "cloudsqlsuperuser",
        "Cloud SQL",
        "the instance's flags",
        "cloudsql.logical_decoding = on",
    ),
    service(
        "azure_pg_admin",
        "Azure Database for PostgreSQL",
        "the server parameters",
        "wal_level = logical",
    ),
    ManagedService {
        needs_plain_password: true,
        ..service("neon_superuser", "Neon", "the project's settings", "Logical Replication")
    },
    service(
        "supabase_admin",
        "Supabase",
        "the dashboard, or with `supabase postgres-config update`",
        "wal_level = logical",
    ),
    service("avnadmin", "Aiven", "the service's advanced configuration", "wal_level = logical"),
    service("doadmin", "DigitalOcean", "the cluster's configuration", "wal_level = logical"),
];

const fn service(
    role: &'static str,
    name: &'static str,
    settings_location: &'static str,
    logical: &'static str,
) -> ManagedService {
    ManagedService {
        role,
        name,
        settings_location,
        logical,
        replication_role: None,
        needs_plain_password: false,
    }
}

impl ManagedService {
    /// Detects the service that hosts the server. Returns `None` for a self-hosted server.
    pub async fn detect(sql: &Sql) -> Result<Option<&'static Self>, Failure> {
        let roles: Vec<&str> = SERVICES.iter().map(|service| service.role).collect();
        let rows = sql
            .query_typed(
                // A replica also has the roles of a hosted source.
                "SELECT rolname::text FROM pg_catalog.pg_roles WHERE rolname = ANY ($1)
                    AND pg_catalog.starts_with(pg_catalog.shobj_description(oid, 'pg_authid'),
                        'created by untorn') IS NOT TRUE",
                &[(&roles, Type::TEXT_ARRAY)],
            )
            .await?;
        let found: Vec<&str> = rows.iter().map(|row| row.get("rolname")).collect();
        Ok(SERVICES.iter().find(|service| found.contains(&service.role)))
    }
}

/// Returns how to change a setting, as a hint to append to a message and an SQL statement. A
/// managed service gets only the hint, and any other server only the statement.
#[must_use]
pub fn how_to_set(
    service: Option<&ManagedService>,
    setting: &str,
    value: &str,
) -> (String, String) {
    match service {
        Some(ManagedService { name, settings_location, logical, .. }) => {
            let what = if setting == "wal_level" {
                (*logical).to_owned()
            } else {
                format!("{setting} = {value}")
            };
            (format!("; on {name}, set it in {settings_location}: {what}"), String::new())
        }
        None => {
            let quoted = value.parse::<u64>().is_err();
            let value = if quoted { format!("'{value}'") } else { value.to_owned() };
            (String::new(), format!("ALTER SYSTEM SET {setting} = {value};"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_changed_where_the_service_has_it() {
        let sql = |text: &str| (String::new(), text.to_owned());
        assert_eq!(
            how_to_set(None, "wal_level", "logical"),
            sql("ALTER SYSTEM SET wal_level = 'logical';")
        );
        assert_eq!(
            how_to_set(None, "max_wal_senders", "20"),
            sql("ALTER SYSTEM SET max_wal_senders = 20;")
        );
        let hint = |role: &str, setting, value| {
            let service = SERVICES.iter().find(|service| service.role == role);
            let (hint, sql) = how_to_set(service, setting, value);
            assert_eq!(sql, "", "{role} does not support ALTER SYSTEM");
            hint
        };
        let rds = "; on Amazon RDS, set it in the parameter group: rds.logical_replication = 1";
        assert_eq!(hint("rds_superuser", "wal_level", "logical"), rds);
        let flags = "; on Cloud SQL, set it in the instance's flags: max_wal_senders = 20";
        assert_eq!(hint("cloudsqlsuperuser", "max_wal_senders", "20"), flags);
    }
}
