//! Dumps a database as "Backups" in `docs/concepts/application-impact.md` describes, and restores
//! it on a server that untorn has never seen.

use super::site::application;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use tokio_postgres::Client;
use untorn_harness::process::{run, without_user_settings};
use untorn_support::postgres::{Postgres, execute};

/// What a dump contains.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scope {
    Everything,
    /// This is for a replica, and for both sides of an installation with a way back.
    WithoutUntorn,
    Table(&'static str),
}

/// One server for each version, because a dump need not restore on another version.
pub struct RestoreServers(Vec<Postgres>);

impl RestoreServers {
    pub async fn start(versions: BTreeSet<PathBuf>) -> Self {
        let mut servers = Vec::new();
        for programs in versions {
            let server = Postgres::start_from(programs, &[]).await;
            server.execute("CREATE ROLE app LOGIN; CREATE ROLE untorn_writer").await;
            servers.push(server);
        }
        Self(servers)
    }

    /// Restores a dump of `server` in place of the previous one, and connects the application.
    pub async fn restore(&self, server: &Postgres, scope: Scope) -> std::io::Result<Client> {
        let programs = server.programs();
        let target = self.0.iter().find(|target| target.programs() == programs).unwrap();
        let session = target.connect().await;
        execute(&session, "DROP DATABASE IF EXISTS restored WITH (FORCE)").await;
        execute(&session, "CREATE DATABASE restored OWNER app STRATEGY file_copy").await;

        let file = tempfile::NamedTempFile::new()?;
        let mut dump = without_user_settings(Command::new(programs.join("pg_dump")));
        dump.args(["--format=custom", "--file"]).arg(file.path());
        dump.args(match scope {
            Scope::Everything => None,
            Scope::WithoutUntorn => Some("--exclude-schema=untorn".to_owned()),
            Scope::Table(name) => Some(format!("--table={name}")),
        });
        run(dump.arg(server.url("postgres")))?;

        let mut restore = without_user_settings(Command::new(programs.join("pg_restore")));
        restore.args(["--single-transaction", "--dbname", &target.url("restored")]);
        run(restore.arg(file.path()))?;
        Ok(application(target, "restored").await)
    }
}
