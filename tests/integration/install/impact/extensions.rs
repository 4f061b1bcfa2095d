//! pg_repack and pg_cron, from Debian's packages.

use super::{Setup, open_transaction, replicating};
use crate::operations::green::until_true;
use std::process::Command;
use untorn_support::installation::init;
use untorn_support::postgres::{Postgres, execute, program};

#[tokio::test(flavor = "multi_thread")]
async fn pg_repack_works_and_leaves_nothing_at_the_replica() {
    Postgres::start().await.require_extension("pg_repack").await;
    let tables = "CREATE EXTENSION pg_repack; CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0), (2, 0)";
    let site = replicating(Setup::default(), tables).await;
    let source = &site.sources[0];
    // pg_repack keeps its work tables until older transactions have ended.
    let (older, _) = open_transaction(source, "SELECT").await;
    let mut command = Command::new(program("pg_repack"));
    command.args([
        "-h",
        "127.0.0.1",
        "-U",
        "postgres",
        "-t",
        "t",
        "-p",
        &source.port().to_string(),
        "postgres",
    ]);
    let repack = tokio::task::spawn_blocking(move || command.output().unwrap());
    let work_tables = "SELECT count(*) FROM pg_tables WHERE schemaname = 'repack'";
    until_true(source, &format!("SELECT ({work_tables}) = 2")).await;
    source.execute("UPDATE t SET n = 1; DELETE FROM t WHERE id = 2").await;
    crate::migrations::follow_schema::until_followed(&site.daemon).await;
    assert_eq!(site.replica().execute(work_tables).await, ["0"]);

    execute(&older, "COMMIT").await;
    let output = repack.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    source.execute("UPDATE t SET n = 2").await;
    site.green("the repacked table").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_jobs_wait_for_the_promotion() {
    Postgres::start().await.require_extension("pg_cron").await;
    let settings = ["shared_preload_libraries=pg_cron"];
    let (source, replica) =
        tokio::join!(Postgres::start_with(&settings), Postgres::start_replica_with(&settings));
    // February 30 never comes, so no job runs.
    let schedule = |name| format!("SELECT cron.schedule('{name}', '0 0 30 2 *', 'SELECT')");
    source
        .execute(&format!("CREATE EXTENSION pg_cron; {}; {}", schedule("fees"), schedule("gone")))
        .await;
    let mut daemon = init(std::slice::from_ref(&source), &replica);
    daemon.start();
    daemon.until_green();
    let jobs = "SELECT jobname, active, nodeport = inet_server_port() FROM cron.job ORDER BY 1";
    assert!(replica.execute(jobs).await.is_empty());

    // Recreate the state of version 0.2.0, which kept the jobs in pg_cron's own table.
    assert!(daemon.terminate().success());
    replica
        .execute(
            r#"UPDATE untorn.relations SET name = '"cron"."job"' WHERE name ~ 'cron_job';
           INSERT INTO cron.job TABLE untorn.cron_job; DROP TABLE untorn.cron_job;
           DROP FUNCTION untorn.schema_version"#,
        )
        .await;
    daemon.start();
    daemon.until_green();
    assert!(replica.execute(jobs).await.is_empty());

    // The replica's own job has the ID of one of the source's. The promotion must keep both, and
    // point the source's jobs at the replica's port.
    replica.execute(&format!("{}; UPDATE cron.job SET jobid = 1", schedule("local"))).await;
    source
        .execute(&format!(
            "SELECT cron.unschedule('gone'); {}; UPDATE cron.job SET active = jobname = 'fees'",
            schedule("paused")
        ))
        .await;
    daemon.until_green();
    assert_eq!(replica.execute(jobs).await, ["local|t|t"]);

    for command in [&["verify"][..], &["promote", "--accept-loss"]] {
        let output = daemon.admin_command(command);
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(replica.execute(jobs).await, ["fees|t|t", "local|t|t", "paused|f|t"]);
}
