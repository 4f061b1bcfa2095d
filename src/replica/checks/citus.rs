//! The additional checks of `untorn check --connect` on a Citus coordinator.

use crate::sessions::citus::is_distributed;
use crate::tables::names::quoted;
use untorn_core::problem::Problem;
use untorn_core::record::TableSchema;
use untorn_pg_client::{Failure, Sql, citus_version};

/// Returns the GRANT to run if a worker lacks it. Citus 12 does not propagate this grant to its
/// workers.
const MISSING_WORKER_GRANT: &str = "
    SELECT pg_catalog.format('SELECT run_command_on_workers(%L);',
               pg_catalog.format(
                   'GRANT SET ON PARAMETER session_replication_role TO %I', current_user))
    FROM pg_catalog.run_command_on_workers(
        $$SELECT has_parameter_privilege('session_replication_role', 'SET')$$)
    WHERE result = 'f' LIMIT 1";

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
    if let Some(grant) = sql.text(MISSING_WORKER_GRANT).await? {
        let text = "the role may not set session_replication_role on the Citus workers".to_owned();
        found.push(Problem::from(text).with_sql(grant));
    }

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
