//! A real Citus cluster, from the `postgres` program that `UNTORN_CITUS` names.

use crate::postgres::Postgres;
use futures::future::join_all;
use std::path::PathBuf;

const SETTINGS: [&str; 5] = [
    "shared_preload_libraries=citus",
    "citus.enable_statistics_collection=off",
    "citus.shard_count=6",
    "max_connections=100",
    "max_prepared_transactions=100",
];

pub fn programs() -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os("UNTORN_CITUS")?).with_file_name(""))
}

/// Starts this many nodes, of which the first is the coordinator. Returns `None` without Citus.
pub async fn start(count: usize) -> Option<Vec<Postgres>> {
    let programs = programs()?;
    let nodes =
        join_all((0..count).map(|_| Postgres::start_from(programs.clone(), &SETTINGS))).await;
    for (group, node) in nodes.iter().enumerate() {
        node.execute("CREATE EXTENSION citus").await;
        let add = if group == 0 { "citus_set_coordinator_host" } else { "citus_add_node" };
        nodes[0].execute(&format!("SELECT {add}('127.0.0.1', {})", node.port())).await;
    }
    Some(nodes)
}
