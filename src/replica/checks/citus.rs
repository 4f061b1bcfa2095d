//! The additional checks on a Citus coordinator. `untorn init`, `untorn check --connect` and the
//! status all probe the workers with [`worker_faults`].

use crate::sessions::citus::is_distributed;
use crate::tables::names::quoted;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::TableSchema;
use untorn_pg_client::{Failure, Sql, citus_version, literal};

/// Why the session's role cannot use a worker.
pub struct WorkerFault {
    /// Its host and port.
    pub worker: String,
    /// The statements that it lacks, or Citus's error if the role could not ask it.
    missing_grants: Result<String, String>,
}

impl WorkerFault {
    /// Citus does not always say why a login has failed.
    #[must_use]
    pub fn may_need_password(&self) -> bool {
        self.missing_grants.is_err()
    }

    /// Returns what an administrator must run at the coordinator, if privileges are missing.
    #[must_use]
    pub fn grant_sql(&self) -> Option<String> {
        let grants = self.missing_grants.as_ref().ok()?;
        let block = format!("BEGIN SET LOCAL citus.enable_ddl_propagation = off; {grants} END");
        let command = literal(&format!("DO {}", literal(&block)));
        Some(format!("SELECT run_command_on_workers({command});"))
    }

    fn problem(&self) -> Problem {
        let worker = &self.worker;
        let problem = match &self.missing_grants {
            Ok(grants) => Problem::new(
                Kind::ReplicaPrivilege,
                format!("the Citus worker {worker} lacks {}", grants.trim_end_matches(';')),
            )
            .with_remedy("run `untorn init` again, or this at the coordinator"),
            Err(error) => Problem::new(
                Kind::ReplicaUnavailable,
                format!("the role cannot use the Citus worker {worker}: {error}"),
            )
            .with_remedy(
                "check that it runs, and its pg_hba.conf; if it asks for a password, `untorn \
                 init` stores that in pg_dist_authinfo",
            ),
        };
        problem.with_sql(self.grant_sql().unwrap_or_default())
    }
}

/// Probes every worker as the session's current role.
pub async fn worker_faults(sql: &mut Sql) -> Result<Vec<WorkerFault>, Failure> {
    let mut faults = Vec::new();
    for row in sql.query(include_str!("citus_workers.sql"), &[]).await? {
        let result = row.try_get("result")?;
        let missing_grants = if row.try_get("success")? { Ok(result) } else { Err(result) };
        faults.push(WorkerFault { worker: row.try_get("worker")?, missing_grants });
    }
    Ok(faults)
}

pub(crate) async fn probe_workers(sql: &mut Sql) -> Result<Vec<Problem>, Failure> {
    Ok(worker_faults(sql).await?.iter().map(WorkerFault::problem).collect())
}

/// Checks the workers' privileges and the distributed tables. Finds nothing without Citus.
pub(super) async fn findings(
    sql: &mut Sql,
    tables: &[TableSchema],
    has_several_servers: bool,
) -> Result<Vec<Problem>, Failure> {
    let mut found = Vec::new();
    if citus_version(sql).await?.is_none() {
        return Ok(found);
    }
    found.extend(probe_workers(sql).await?);

    for table in tables {
        let has_key = table.columns.iter().any(|column| column.key);
        if has_key && !has_several_servers {
            continue;
        }
        let name = quoted(&table.name);
        if is_distributed(sql, &name).await? {
            let cause = if has_several_servers {
                "Citus cannot prepare a transaction that writes to it; make this the only \
                     replica server"
            } else {
                "it has no key, so its first UPDATE or DELETE stops replication"
            };
            let text = format!("table {name} is distributed: {cause}");
            found.push(Problem::from(text).error_if(has_several_servers));
        }
    }
    Ok(found)
}
