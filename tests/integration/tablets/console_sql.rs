//! Compares the console's SQL with PostgreSQL's by running the same statements on the same rows.

mod clients;
mod generated;
mod limits;
mod schemas;

use std::process::Command;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};
use untorn_support::daemon::{Daemon, free_port, share_token, source_of, token_at};
use untorn_support::postgres::{Postgres, execute, program};

/// A source server and a daemon that replicates it.
struct Both {
    source: Postgres,
    daemon: Daemon,
    port: u16,
}

fn conninfo(port: u16) -> String {
    let token = token_at(port);
    format!("host=127.0.0.1 port={port} user=postgres dbname=postgres password='{token}'")
}

async fn connect(port: u16) -> Client {
    let (client, connection) = tokio_postgres::connect(&conninfo(port), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Starts a daemon that the kernel ends if it takes far more memory than its limits allow.
async fn console(sections: &str, keys: &str) -> (Daemon, u16) {
    let port = free_port();
    let mut daemon =
        Daemon::new(&format!("{sections}[console]\nlisten = '127.0.0.1:{port}'\n{keys}"));
    daemon.start_under(&["prlimit".into(), format!("--data={}", 3_u64 << 30), "--core=0".into()]);
    daemon.until_ready().await;
    share_token(daemon.admin_port(), port);
    (daemon, port)
}

impl Both {
    async fn start() -> Self {
        let source = Postgres::start().await;
        source.execute(include_str!("console_sql/rows.sql")).await;
        source
            .execute("CREATE PUBLICATION untorn FOR TABLES IN SCHEMA public; CREATE SCHEMA local")
            .await;
        let (daemon, port) = console(&source_of(std::slice::from_ref(&source)), "").await;
        Self { source, daemon, port }
    }

    /// Runs a file's statements on both, after `setting`.
    async fn compare(&self, setting: &str, statements: &str) {
        let theirs = self.source.connect().await;
        let ours = connect(self.port).await;
        execute(&theirs, setting).await;
        execute(&ours, setting).await;
        let mut differences = Vec::new();
        for statement in statements_of(statements) {
            let expected = result_lines(&theirs, &statement).await;
            let found = result_lines(&ours, &statement).await;
            let first = (0..expected.len().max(found.len()))
                .find(|line| expected.get(*line) != found.get(*line));
            differences.extend(first.map(|line| {
                format!(
                    "{statement}\n  PostgreSQL: {:?}\n  untorn:     {:?}",
                    expected.get(line),
                    found.get(line)
                )
            }));
        }
        assert!(differences.is_empty(), "after {setting}:\n{}", differences.join("\n"));
    }
}

fn statements_of(file: &str) -> Vec<String> {
    file.lines().filter(|line| !line.starts_with("--")).map(str::to_owned).collect()
}

/// Whether the statement has `ORDER BY` outside all parentheses.
fn is_ordered(statement: &str) -> bool {
    let is_outside = |before: &str| before.matches('(').count() == before.matches(')').count();
    statement.match_indices("ORDER BY").any(|(at, _)| is_outside(&statement[..at]))
}

fn code(error: &tokio_postgres::Error) -> String {
    error.code().unwrap_or_else(|| panic!("{error:?}")).code().to_owned()
}

async fn failure(client: &Client, statement: &str) -> String {
    client.simple_query(statement).await.map_or_else(|error| code(&error), |_| "none".into())
}

/// Returns the parameter types, the columns, the rows and the row count, or else the SQLSTATE.
async fn result_lines(client: &Client, statement: &str) -> Vec<String> {
    let prepared = match client.prepare(statement).await {
        Ok(prepared) => prepared,
        Err(error) => return vec![code(&error)],
    };
    // The console reports the source's user-defined types as `text`.
    let builtin = |ty: &Type| Type::from_oid(ty.oid()).unwrap_or(Type::TEXT);
    let parameters: Vec<_> = prepared.params().iter().map(builtin).collect();
    let columns: Vec<_> =
        prepared.columns().iter().map(|column| (column.name(), builtin(column.type_()))).collect();
    let description = format!("{parameters:?} {columns:?}");
    let messages = match prepared.params() {
        [] => client.simple_query(statement).await,
        _ => Ok(Vec::new()),
    };
    let line = |message| match message {
        SimpleQueryMessage::Row(row) => {
            Some(format!("{:?}", (0..row.len()).map(|at| row.get(at)).collect::<Vec<_>>()))
        }
        SimpleQueryMessage::CommandComplete(count) => Some(format!("{count} rows")),
        _ => None,
    };
    let mut lines: Vec<_> = match messages {
        Ok(messages) => messages.into_iter().filter_map(line).collect(),
        Err(error) => return vec![code(&error)],
    };
    if !is_ordered(statement) {
        lines.sort();
    }
    [vec![description], lines].concat()
}

fn psql(port: u16, commands: &[&str]) -> String {
    let mut psql = Command::new(program("psql"));
    psql.env_clear().arg("-Xw").arg(conninfo(port));
    let output = psql.args(commands.iter().flat_map(|command| ["-c", command])).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_answer_as_postgresql_does_or_are_refused() {
    let both = Both::start().await;
    both.compare("SET TimeZone = 'UTC'", include_str!("console_sql/values.sql")).await;
    both.compare("SET TimeZone = 'UTC'", include_str!("console_sql/queries.sql")).await;
    for zone in ["UTC", "Europe/Berlin", "America/St_Johns"] {
        both.compare(&format!("SET TimeZone = '{zone}'"), include_str!("console_sql/zones.sql"))
            .await;
    }
    let ours = connect(both.port).await;
    for statement in statements_of(include_str!("console_sql/refused.sql")) {
        assert_eq!(failure(&ours, &statement).await, "0A000", "{statement}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_see_the_catalog_of_a_postgresql_server() {
    let both = Both::start().await;
    both.compare("SET search_path = public", include_str!("console_sql/catalog.sql")).await;
    both.source.execute("DROP PUBLICATION untorn").await;
    let same = ["\\d", "\\dt", "\\di", "\\d accounts", "\\d pairs", "\\d times", "\\d pairs_pkey"];
    assert_eq!(psql(both.port, &same), psql(both.source.port(), &same));
    let others = [
        "\\dn",
        "\\l",
        "\\dv untorn.*",
        "\\d untorn.streams",
        "\\d+ others",
        "\\dt+",
        "\\du",
        "\\df",
        "\\dx",
    ];
    let output = psql(both.port, &others);
    assert!(
        ["local ", "UTF8", "streams", "mood", "int4range"].iter().all(|word| output.contains(word)),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_do_what_they_do_in_postgresql_but_to_replicated_tables() {
    let both = Both::start().await;
    both.compare(
        "SET search_path = local, public; SET TimeZone = 'UTC'",
        include_str!("console_sql/writes.sql"),
    )
    .await;
    let ours = connect(both.port).await;
    for statement in [
        "DELETE FROM accounts WHERE false",
        "UPDATE accounts SET id = 0 WHERE id = -1",
        "DROP TABLE accounts",
    ] {
        assert_eq!(failure(&ours, statement).await, "25006", "{statement}");
    }
    assert_eq!(failure(&ours, "DELETE FROM untorn.streams").await, "42809");
    assert_eq!(failure(&ours, "CREATE TABLE public.mine (a int)").await, "42501");
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_statements_follow_their_parameters_tables_and_times() {
    let both = Both::start().await;
    let ours = connect(both.port).await;
    let by_key = ours.prepare("SELECT owner FROM accounts WHERE id = $1").await.unwrap();
    assert_eq!(ours.query_one(&by_key, &[&98_i64]).await.unwrap().get::<_, &str>(0), "owner 1");
    assert!(ours.query(&by_key, &[&None::<i64>]).await.unwrap().is_empty());
    let among = ours
        .query("SELECT id FROM accounts WHERE id = ANY ($1)", &[&vec![1_i64, 2, 0]])
        .await
        .unwrap();
    assert_eq!(among.len(), 2);

    execute(&ours, "CREATE TABLE mine (a int)").await;
    let all = ours.prepare("SELECT * FROM mine").await.unwrap();
    for statement in ["DROP TABLE mine", "CREATE TABLE mine (a int)", "INSERT INTO mine VALUES (7)"]
    {
        execute(&ours, statement).await;
    }
    assert_eq!(ours.query_one(&all, &[]).await.unwrap().get::<_, i32>(0), 7);
    execute(&ours, "DROP TABLE mine").await;
    assert_eq!(code(&ours.query(&all, &[]).await.unwrap_err()), "42P01");
    execute(&ours, "CREATE TABLE mine (a text)").await;
    let stale = ours.query(&all, &[]).await.unwrap_err();
    assert_eq!(
        (&*code(&stale), stale.as_db_error().unwrap().routine()),
        ("0A000", Some("RevalidateCachedQuery"))
    );

    let before = both.daemon.safe_time();
    both.source.execute("DELETE FROM pairs").await;
    both.daemon
        .until("the rows are gone", || {
            psql(both.port, &["TABLE pairs"]).contains("(0 rows)").then_some(())
        })
        .await;
    assert_eq!(execute(&ours, &format!("SELECT count(*) FROM pairs AS OF {before}")).await, ["3"]);
    assert_eq!(
        execute(&ours, &format!("SELECT b FROM pairs WHERE a = 2 AND b = 'x' AS OF '{before}'"))
            .await,
        ["x"]
    );
    assert_eq!(failure(&ours, "TABLE pairs AS OF 'soon'").await, "22007");
    let before_the_copy =
        both.daemon.scan("public.pairs", "2020-01-01 00:00:00", "csv").unwrap_err();
    assert!(before_the_copy.contains("has no data as of"), "{before_the_copy}");
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_that_are_too_complex_fail_and_the_session_goes_on() {
    let (_daemon, port) = console("", "").await;
    let ours = connect(port).await;
    let nested = |open: &str, close: &str, times| {
        format!("SELECT {}1{}", open.repeat(times), close.repeat(times))
    };
    let doubling: String =
        (1..40).map(|n| format!(", t{n} AS (TABLE t{0} UNION ALL TABLE t{0})", n - 1)).collect();
    for statement in [
        nested("(", ")", 100_000),
        nested("", " + 1", 100_000),
        nested("NOT ", "", 100_000),
        nested("(SELECT ", ")", 10_000),
        nested("", " UNION SELECT 1", 10_000),
        nested("", "::int", 100_000),
        format!("SELECT ARRAY[0{}]", ", 1e5000".repeat(100_000)),
        format!("WITH t0 AS (SELECT 1){doubling} TABLE t39"),
    ] {
        assert_eq!(failure(&ours, &statement).await, "54001", "{}", &statement[..40]);
    }
    for statement in
        [nested("abs(", ")", 490), nested("(SELECT ", ")", 120), nested("", " UNION SELECT 1", 450)]
    {
        assert_eq!(execute(&ours, &statement).await, ["1"], "{}", &statement[..40]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_that_are_too_large_fail_and_the_session_goes_on() {
    let (_daemon, port) = console("", "query_memory = '16MiB'\n").await;
    let ours = connect(port).await;
    let wide = "(SELECT n, repeat('x', 2000) || n AS t FROM generate_series(1, 30000) n)";
    for statement in [
        format!("SELECT * FROM {wide} w ORDER BY t"),
        format!("SELECT DISTINCT t FROM {wide} w"),
        format!("SELECT count(DISTINCT t) FROM {wide} w"),
        format!("SELECT count(*) FROM {wide} a JOIN {wide} b USING (t)"),
        format!("SELECT t, count(*) OVER () FROM {wide} w"),
        format!("SELECT 'x' IN (SELECT t FROM {wide} w)"),
        "SELECT repeat('x', 1000000) FROM generate_series(1, 1000)".to_owned(),
    ] {
        assert_eq!(failure(&ours, &statement).await, "53200", "{statement}");
    }
    assert_eq!(failure(&ours, "SELECT repeat('x', 2000000000)").await, "54000");
    // All of the memory is free again.
    let fitting =
        format!("SELECT count(*) FROM (SELECT * FROM {wide} w WHERE n <= 1500 ORDER BY t) sorted");
    assert_eq!(execute(&ours, &fitting).await, ["1500"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_never_ends_ends_with_its_statement() {
    let (daemon, port) = console("", "").await;
    let ours = connect(port).await;
    execute(&ours, "SET statement_timeout = 100").await;
    for statement in [
        "SELECT count(*) FROM generate_series(1, 9000000000000000000)",
        "WITH RECURSIVE t (n) AS (SELECT 1 UNION ALL SELECT n FROM t) SELECT max(n) FROM t",
        "SELECT count(*) FROM generate_series(1, 3000) a, generate_series(1, 9000000000) b WHERE \
         a + b < 0",
        "SELECT to_char(now(), repeat('Month', 10000000))",
        "SELECT repeat('a', 3000000) LIKE '%' || repeat('a', 1000000) || 'b'",
    ] {
        assert_eq!(failure(&ours, statement).await, "57014", "{statement}");
    }
    daemon
        .until("no thread runs a query", || {
            (!daemon.threads().contains(&"query".to_owned())).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_sequence_value_is_issued_twice_across_kills() {
    let (mut daemon, port) = console("", "").await;
    execute(&connect(port).await, "CREATE TABLE notes (id serial PRIMARY KEY)").await;
    let mut issued = std::collections::BTreeSet::new();
    for _ in 0..3 {
        let writer = async || {
            let client = connect(port).await;
            let mut ids = Vec::new();
            for end in ["COMMIT", "ROLLBACK"].repeat(20) {
                ids.extend(
                    execute(
                        &client,
                        &format!("BEGIN; INSERT INTO notes DEFAULT VALUES RETURNING id; {end}"),
                    )
                    .await,
                );
            }
            ids
        };
        let ids = futures::future::join_all([writer(), writer(), writer()]).await.concat();
        assert!(ids.len() == 120 && ids.into_iter().all(|id| issued.insert(id)));
        daemon.kill();
        daemon.start();
        daemon.until_ready().await;
    }
    let ours = connect(port).await;
    let lookup = ["Delete on local.notes", "  ->  Key Lookup on local.notes"];
    assert_eq!(execute(&ours, "EXPLAIN DELETE FROM notes WHERE id = 1").await, lookup);
    assert_eq!(execute(&ours, "SELECT count(*) FROM notes").await, ["180"]);
    execute(&ours, "DROP TABLE notes").await;
    assert_eq!(execute(&ours, "SELECT count(*) FROM untorn_sequences").await, ["0"]);
}
