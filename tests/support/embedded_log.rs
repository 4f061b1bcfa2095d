//! Transaction logs in a directory.

use std::path::Path;
use untorn_api::txn_log::TransactionLog;
use untorn_txn_log::{EngineConfig, engine};

/// Returns a transaction log of the engine `name` in `dir`.
pub fn log(name: &str, dir: &Path) -> Box<dyn TransactionLog> {
    let config = match name {
        "sled" => EngineConfig::Sled { dir: dir.join("log") },
        "sqlite" => EngineConfig::Sqlite { file: dir.join("log.sqlite") },
        other => panic!("unknown engine {other}"),
    };
    engine(config).unwrap()
}
