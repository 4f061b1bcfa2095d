//! Checks totals through the console during transfers at the sources and in a local table, while
//! the daemon is killed.

use super::Console;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage};
use untorn_support::daemon::source_of;
use untorn_support::local::eventually;
use untorn_support::postgres::{Postgres, execute};

const ACCOUNTS: u64 = 20;

/// The state that the four clients share: a local writer, a summing reader, and two subscribers.
struct Load {
    port: u16,
    stops: AtomicBool,
    /// The number of iterations that each client has completed.
    iterations: [AtomicU64; 4],
}

impl Load {
    /// Runs a client, and reconnects it whenever it loses its session.
    async fn run_reconnecting(&self, client: impl AsyncFn(&Client) -> Result<(), Error>) {
        let address = format!("host=127.0.0.1 port={} user=ada", self.port);
        while !self.stops.load(Relaxed) {
            let (session, connection) = eventually("a session", async || {
                tokio_postgres::connect(&address, NoTls).await.ok()
            })
            .await;
            tokio::spawn(connection);
            let error = client(&session).await.err();
            let code = error.as_ref().and_then(Error::code).map_or("", |code| code.code());
            // Kills cause errors, but never an internal error (XX) or an invalid statement (42).
            assert!(!code.starts_with("XX") && !code.starts_with("42"), "{error:?}");
        }
    }

    /// Counts one iteration of a client, and returns whether the client should stop.
    fn finish_iteration(&self, client: usize) -> bool {
        self.iterations[client].fetch_add(1, Relaxed);
        self.stops.load(Relaxed)
    }

    async fn transfer_at_sources(&self, servers: &[Postgres; 2]) {
        let sessions = [servers[0].connect().await, servers[1].connect().await];
        for turn in (0..).take_while(|_| !self.stops.load(Relaxed)) {
            for (session, change) in sessions.iter().zip(["+", "-"]) {
                let update = format!(
                    "UPDATE accounts SET balance = balance {change} 1.01 WHERE id / 2 = {}",
                    turn % 10
                );
                execute(session, &format!("BEGIN; {update}; PREPARE TRANSACTION 't{turn}'")).await;
            }
            for session in &sessions {
                execute(session, &format!("COMMIT PREPARED 't{turn}'")).await;
            }
        }
    }

    async fn transfer_locally(&self, session: &Client) -> Result<(), Error> {
        loop {
            let turn = self.iterations[0].load(Relaxed);
            let update = |change, id| {
                format!("UPDATE purses SET balance = balance {change} 0.07 WHERE id = {id}")
            };
            let plus = update("+", turn % ACCOUNTS);
            let minus = update("-", turn * 7 % ACCOUNTS);
            session.batch_execute(&format!("BEGIN; {plus}; {minus}; COMMIT")).await?;
            if self.finish_iteration(0) {
                return Ok(());
            }
        }
    }

    async fn sum(&self, session: &Client) -> Result<(), Error> {
        let query = "SELECT count(*), sum(a.balance) = 0, sum(p.balance) = 0 FROM accounts a JOIN purses \
             p USING (id)";
        loop {
            let row = session.query_one(query, &[]).await?;
            assert_eq!((row.get(0), row.get(1), row.get(2)), (ACCOUNTS as i64, true, true));
            if self.finish_iteration(1) {
                return Ok(());
            }
        }
    }

    /// Rebuilds a table from a subscription. After every `FETCH ALL`, its balances must add up to
    /// zero.
    async fn follow(&self, client: usize, table: &str, session: &Client) -> Result<(), Error> {
        session
            .batch_execute(&format!(
                "BEGIN; DECLARE c CURSOR FOR SUBSCRIBE {table} WITH (PROGRESS)"
            ))
            .await?;
        let mut cents = HashMap::new();
        let mut newest = 0;
        loop {
            let mut has_changed = false;
            for message in session.simple_query("FETCH ALL c").await? {
                let SimpleQueryMessage::Row(row) = message else { continue };
                let time: u64 = row.get(0).unwrap().parse().unwrap();
                assert!(time >= std::mem::replace(&mut newest, time));
                // A progress row has no ID.
                let Some(id) = row.get(3) else { continue };
                cents.insert(
                    id.to_owned(),
                    row.get(4).unwrap().replace('.', "").parse::<i64>().unwrap(),
                );
                has_changed = true;
            }
            assert_eq!(
                (cents.len() as u64, cents.values().sum::<i64>()),
                (ACCOUNTS, 0),
                "{table}: {cents:?}"
            );
            if has_changed && self.finish_iteration(client) || self.stops.load(Relaxed) {
                return Ok(());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_and_subscribers_see_atomic_transactions_across_kills() {
    let servers = [Postgres::start().await, Postgres::start().await];
    let filled = |table: &str, first: u64, step: u64| {
        let rows: Vec<_> =
            (first..ACCOUNTS).step_by(step as usize).map(|id| format!("({id}, 0)")).collect();
        let create = format!("CREATE TABLE {table} (id int PRIMARY KEY, balance numeric(12, 2))");
        [create, format!("INSERT INTO {table} VALUES {}", rows.join(", "))]
    };
    // One source has the even IDs, and the other the odd ones.
    for (server, first) in servers.iter().zip(0..) {
        server.execute(&filled("accounts", first, 2).join("; ")).await;
        server.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    }
    let mut console = Console::start_with(&source_of(&servers)).await;
    let session = console.connect("user=ada").await.unwrap();
    for statement in filled("purses", 0, 1) {
        execute(&session, &statement).await;
    }

    let load = Load { port: console.port, stops: false.into(), iterations: Default::default() };
    let kills = async {
        for kill in 0..=4 {
            for counter in &load.iterations {
                let target = counter.load(Relaxed) + 5;
                eventually("each client makes progress", async || {
                    (counter.load(Relaxed) >= target).then_some(())
                })
                .await;
            }
            if kill < 4 {
                console.daemon.kill();
                console.daemon.start();
            }
        }
        load.stops.store(true, Relaxed);
    };
    tokio::join!(
        kills,
        load.transfer_at_sources(&servers),
        load.run_reconnecting(async |session| load.transfer_locally(session).await),
        load.run_reconnecting(async |session| load.sum(session).await),
        load.run_reconnecting(async |session| load.follow(2, "accounts", session).await),
        load.run_reconnecting(async |session| load.follow(3, "purses", session).await),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_read_while_it_is_copied_again() {
    let servers = [Postgres::start().await];
    servers[0]
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 100)",
        )
        .await;
    servers[0].execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let console = Console::start_with(&source_of(&servers)).await;
    let session = console.connect("user=ada").await.unwrap();
    let open = console.connect("user=ada").await.unwrap();
    let count = async |session: &Client| {
        session.query_one("SELECT count(*) FROM t", &[]).await.unwrap().get::<_, i64>(0)
    };

    // This transaction's snapshot must stay readable through three more copies.
    execute(&open, "BEGIN").await;
    assert_eq!(count(&open).await, 100);

    for copies in 2..=4 {
        execute(&session, "RECOPY TABLE t").await;
        let mut after_the_copy = 0;
        while after_the_copy < 10 {
            assert_eq!(count(&session).await, 100);
            let scan = console.daemon.admin_command(&["scan", "--table", "public.t"]);
            assert!(scan.status.success(), "{scan:?}");
            after_the_copy += usize::from(
                console.daemon.log().matches("finished copying a table").count() >= copies,
            );
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }

    assert_eq!(count(&open).await, 100);
}
