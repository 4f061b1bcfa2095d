//! The configuration of a test's daemon.

use untorn_support::daemon::source_tablet;
use untorn_support::postgres::Postgres;

pub const SOURCE_NAMES: [&str; 3] = ["shard-a", "shard-b", "shard-c"];
pub const REPLICA_NAME: &str = "reports";

/// Creates the role that the manual describes, which owns only its schema on the replica. Table
/// privileges are granted separately.
pub const WRITER_ROLE: &str = "CREATE ROLE writer LOGIN; CREATE SCHEMA untorn AUTHORIZATION writer;
    GRANT SET ON PARAMETER session_replication_role TO writer";

#[derive(Clone, Copy, PartialEq)]
pub enum Replica {
    Embedded,
    Postgres,
}

pub struct Setup {
    pub replica: Replica,
    pub sources: usize,
    pub source_role: &'static str,
    pub replica_role: &'static str,
    /// Additional keys for `[source]`.
    pub source_keys: &'static str,
    /// Additional keys for `[replica]`.
    pub replica_keys: &'static str,
    /// A published table that is not replicated.
    pub excluded: Option<&'static str>,
    /// Whether a PostgreSQL replica creates missing tables and adds missing columns.
    pub follows_schema: bool,
}

impl Setup {
    pub fn new(replica: Replica) -> Self {
        Self {
            replica,
            sources: 1,
            source_role: "postgres",
            replica_role: "postgres",
            source_keys: "",
            replica_keys: "",
            excluded: None,
            follows_schema: false,
        }
    }

    pub fn sections(&self, sources: &[Postgres], replica: Option<&Postgres>) -> String {
        let mut text = format!("[source]\nkind = 'postgres'\n{}\n", self.source_keys);
        if let Some(table) = self.excluded {
            text += &format!("exclude = ['{table}']\n");
        }
        for (name, server) in SOURCE_NAMES.iter().zip(sources) {
            text += &source_tablet(name, &url(server, self.source_role));
        }
        text += &format!("[replica]\n{}\n", self.replica_keys);
        if let Some(server) = replica {
            text += "kind = 'postgres'\n";
            if self.follows_schema {
                text += "missing_tables = 'create'\nmissing_columns = 'add'\n";
            }
            text += &format!(
                "[[replica.servers]]\nname = '{REPLICA_NAME}'\nurl = '{}'\n",
                url(server, self.replica_role)
            );
        }
        text
    }
}

fn url(server: &Postgres, role: &str) -> String {
    server.url("postgres").replace("postgres@", &format!("{role}@"))
}
