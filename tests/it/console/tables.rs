//! Tables of one's own within a session's transactions.

use super::raw::{execute, run};
use super::{Console, code};

const CREATE: &str = "CREATE TABLE t (id int PRIMARY KEY, v text)";

#[tokio::test(flavor = "multi_thread")]
async fn create_table_waits_for_commit_and_fails_there() {
    let console = Console::start().await;
    let (mut session, mut other, begun) = (console.raw(), console.raw(), format!("BEGIN; {CREATE}"));
    session.holds(&[
        ("BEGIN; SELECT 1; COMMIT; SELCT", "!42601 <I>"),
        (&format!("{CREATE}; SELECT 1"), "!25001 <I>"),
        (&begun, "BEGIN CREATE TABLE <T>"),
        ("INSERT INTO t VALUES (1)", "!25000 <E>"),
        ("COMMIT", "ROLLBACK <I>"),
        (&begun, "BEGIN CREATE TABLE <T>"),
    ]);
    other.holds(&[("SELECT * FROM t", "!42P01 <I>")]);
    session.holds(&[("COMMIT", "COMMIT <I>"), (&begun, "BEGIN CREATE TABLE <T>"), ("COMMIT", "!42P07 <I>")]);
    other.holds(&[("SELECT * FROM t", "T SELECT 0 <I>")]);
    other.pipes(&[run("INSERT INTO t VALUES (1)"), run("DROP TABLE t")], "1 2 INSERT 0 1 1 2 !25001 <I>");
    assert_eq!(console.psql("", &["BEGIN", "DROP TABLE t", "COMMIT", "SHOW TABLES"]), "BEGIN\nDROP TABLE\nCOMMIT\n");
    assert!(console.audited(&["CREATE TABLE t", "failed"]) && console.audited(&["DROP TABLE t", "done"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_share_the_fate_of_their_transaction() {
    let console = Console::start().await;
    let (mut session, mut other) = (console.raw(), console.raw());
    let count = "SELECT count(*) FROM t";
    session.holds(&[
        (CREATE, "CREATE TABLE <I>"),
        ("INSERT INTO t VALUES (1); BEGIN; SHOW nothing", "INSERT 0 1 BEGIN !42704 <E>"),
        ("COMMIT", "ROLLBACK <I>"),
        ("BEGIN; SAVEPOINT a; RELEASE a; SAVEPOINT b", "BEGIN SAVEPOINT RELEASE SAVEPOINT <T>"),
        ("INSERT INTO t VALUES (1); ROLLBACK TO b", "INSERT 0 1 !0A000 <E>"),
        ("COMMIT", "ROLLBACK <I>"),
    ]);
    session.pipes(&[run("INSERT INTO t VALUES (1)"), run("SHOW nothing")], "1 2 INSERT 0 1 !42704 <I>");
    session.pipes(&[run("INSERT INTO t VALUES (1)"), execute("", 0)], "1 2 INSERT 0 1 !55000 <I>");
    session.holds(&[(&format!("BEGIN; {count}"), "BEGIN T (0) SELECT 1 <T>")]);
    other.pipes(
        &[run("INSERT INTO t VALUES (1)"), run("INSERT INTO t VALUES (2)")],
        "1 2 INSERT 0 1 1 2 INSERT 0 1 <I>",
    );
    session.holds(&[
        (&format!("INSERT INTO t VALUES (3); {count}; COMMIT"), "INSERT 0 1 T (1) SELECT 1 COMMIT <I>"),
        (&format!("{count}; SET read_point = latest"), "T (3) SELECT 1 !25001 <I>"),
        ("BEGIN READ ONLY; SELECT 1; DELETE FROM t", "BEGIN T (1) SELECT 1 !25006 <E>"),
        ("ROLLBACK; SET transaction_rule = strict", "ROLLBACK SET <I>"),
        (&format!("{count}; DELETE FROM t"), "T (3) SELECT 1 !25006 <I>"),
        (&format!("DELETE FROM t; SELECT 1; {count}"), "DELETE 3 T (1) SELECT 1 !25000 <I>"),
    ]);

    let client = console.connect("user=ada").await.unwrap();
    assert_eq!(client.execute("UPDATE t SET v = $1 WHERE id = $2", &[&"é", &2_i32]).await.unwrap(), 1);
    let row = client.query_one("SELECT id, v FROM t WHERE v = $1", &[&"é"]).await.unwrap();
    assert_eq!((row.get(0), row.get(1)), (2_i32, "é"));
    assert_eq!(code(client.execute("INSERT INTO t VALUES ($1)", &[&2_i32]).await), "23505");
}
