//! No role of a source can read or do more at the replica than there.

mod closing;
mod roles;
mod rules_first;
mod seeded;

use crate::migrations::follow_schema::{Site, until_followed};
use serde_json::Value;

use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

/// A table into which `commit_logged` inserts a row, to tell when a transaction is visible.
const LOG: &str = "CREATE TABLE log (id uuid PRIMARY KEY DEFAULT gen_random_uuid())";

/// Returns how many rows a role gets from a table or function, or `None` if it lacks a privilege.
async fn count_as(server: &Postgres, role: &str, from: &str) -> Option<i64> {
    let session = server.connect().await;
    session.batch_execute(&format!("SET SESSION AUTHORIZATION {role}")).await.unwrap();
    match session.query_one(&format!("SELECT count(*) FROM {from}"), &[]).await {
        Ok(row) => Some(row.get(0)),
        Err(error) => {
            assert_eq!(error.code().map(|code| code.code()), Some("42501"), "{error:?}");
            None
        }
    }
}

impl Site {
    /// Starts with one source, and a replica that has been in use before.
    async fn start_beside(at_source: &str, at_replica: &str) -> Self {
        let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
        source.execute(&format!("{LOG}; {at_source}")).await;
        replica.execute(at_replica).await;
        let mut site = Self { daemon: Daemon::new(""), sources: vec![source], replica };
        site.init().await;
        site
    }

    async fn init_again(&mut self) {
        self.daemon.kill();
        self.init().await;
    }

    async fn init(&mut self) {
        let init = init_of(&self.daemon, &self.sources, &self.replica);
        assert_eq!(run_init(&self.daemon, init).errors, None);
        self.daemon.start();
        until_followed(&self.daemon).await;
    }

    /// Commits at a source, and returns a query that has a row once the transaction is visible.
    async fn commit_logged(&self, server: usize, statements: &str) -> String {
        let statements =
            format!("{statements}; RESET ROLE; INSERT INTO log DEFAULT VALUES RETURNING id");
        let id = self.sources[server].execute(&statements).await.pop().unwrap();
        format!("SELECT 1 FROM log WHERE id = '{id}'")
    }

    /// Commits at a source, and waits until the transaction's rows are visible.
    async fn deliver(&self, server: usize, statements: &str) {
        self.replica.until_rows(&self.commit_logged(server, statements).await).await;
    }

    /// Waits until the status lists a problem of this kind, and returns the problem.
    async fn until_trouble(&self, kind: &str) -> Value {
        let find = |status: &Value| {
            status["replication"]["troubles"]
                .as_array()?
                .iter()
                .find(|trouble| trouble["kind"] == kind)
                .cloned()
        };
        let status = self.daemon.until_status(kind, |status| find(status).is_some()).await;
        assert_ne!(status["replication"]["state"], "running");
        find(&status).unwrap()
    }
}
