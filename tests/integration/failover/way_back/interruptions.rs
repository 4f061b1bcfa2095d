//! Kills the command, and sometimes the daemon, during switchovers beside an application.

use super::Site;
use super::application::{Application, order};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;
use untorn_support::installation::REPLICA_NAME;

/// The lines after which each part of a switchover begins.
const PARTS: [&str; 3] =
    ["locked the application out", "applications can write", "writes are rejected"];

/// Runs a switchover, and kills it `delay` milliseconds after it has printed `line`.
fn kill_after(site: &Site, switchover: &str, line: &str, delay: u64) {
    let mut command = site.daemon.program();
    command.args(switchover.split(' ')).arg("--config").arg(site.daemon.config());
    tokio::task::block_in_place(|| {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let is_found = lines.any(|printed| printed.unwrap().contains(line));
        std::thread::sleep(Duration::from_millis(delay));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_found, "{line}\n{}", site.daemon.log());
    });
}

/// Each kill has a line of the output, a delay after it in milliseconds, and whether the daemon is
/// killed too.
async fn survive(kills: impl IntoIterator<Item = (&'static str, u64, bool)>) {
    let mut site = Site::start("").await;
    let mut application = Application::start([&site.sources[0], &site.replica]);
    let mut names = ["shard-a", REPLICA_NAME];
    for (line, delay, kills_daemon) in kills {
        names.reverse();
        let switchover = format!("switchover --lock-out --to {}", names[0]);
        kill_after(&site, &switchover, line, delay);
        if kills_daemon {
            site.daemon.kill();
            site.daemon.start();
        }

        // At most one side may accept writes (rule "one primary"). Repeating the command finishes
        // it.
        let orders = [order(&site.sources[0]).await, order(&site.replica).await];
        assert!(
            orders.iter().any(Result::is_err),
            "both sides accept writes {delay} ms after: {line}"
        );
        println!("{delay} ms after {line:?}:\n{}", site.run(&switchover, 0, "the primary is"));
        application.until_it_writes().await;
        site.daemon.until_green();
    }

    let primary = if names[0] == REPLICA_NAME { &site.replica } else { &site.sources[0] };
    application.assert_accounted_for(primary, "SELECT id FROM orders").await;
    site.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_switchover_finishes() {
    survive([(PARTS[0], 0, false), (PARTS[1], 0, true), (PARTS[2], 700, false)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn a_repeated_switchover_finishes_after_a_kill_at_any_moment() {
    let moments = PARTS
        .into_iter()
        .zip([50, 50, 200])
        .flat_map(|(line, step)| (1..=6).map(move |n| (line, n * step, n % 3 == 0)));
    survive(moments).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_primary_can_be_reopened_if_the_new_one_is_lost_before_it_replicates() {
    let mut site = Site::start("").await;
    kill_after(&site, "switchover --lock-out", PARTS[2], 0);

    // Reopening is refused while the new primary responds, and needs `--force` afterward.
    site.run("switchover --unlock --force", 1, "the replica responds");
    site.replica.kill();
    order(&site.sources[0]).await.unwrap_err();
    site.run("switchover --unlock", 1, "--unlock --force");
    site.run("switchover --unlock --force", 0, "applications can write to shard-a");
    assert_eq!(order(&site.sources[0]).await, Ok(1));

    // The lost server returns without the new order, so the switchover must not continue.
    site.replica.start_server().await;
    site.run("switchover", 1, "lacks transactions of shard-a");
    assert_eq!(order(&site.sources[0]).await, Ok(2));
}

/// Returns the port that `psql` chooses among both servers, listed in either order.
fn chosen_ports(site: &Site) -> [Option<u16>; 2] {
    let ports = [site.sources[0].port(), site.replica.port()];
    [0, 1].map(|first| {
        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", ports[first], ports[1 - first]);
        let url = format!("postgres://app@{hosts}/postgres?target_session_attrs=read-write");
        let insert = "INSERT INTO orders DEFAULT VALUES RETURNING inet_server_port()";
        let output =
            std::process::Command::new("psql").args(["-XqAt", &url, "-c", insert]).output();
        String::from_utf8(output.unwrap().stdout).unwrap().trim().parse().ok()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_daemon_finishes_an_abandoned_switchover_and_clients_find_the_primary() {
    let mut site = Site::start("").await;
    assert_eq!(chosen_ports(&site), [Some(site.sources[0].port()); 2]);

    // Without the old primary, the daemon can only say what is wrong.
    let switchover = "switchover --lock-out --then-unlock";
    kill_after(&site, switchover, PARTS[0], 0);
    site.sources[0].kill();
    site.daemon.until_status("its failure", |it| it.to_string().contains("could not finish")).await;
    let status = super::output_text(&site.daemon.config_command(&["status"]));
    assert!(status.starts_with("nobody can write"), "{status}");

    site.sources[0].start_server().await;
    let has_moved = || (chosen_ports(&site) == [Some(site.replica.port()); 2]).then_some(());
    site.daemon.until("the new primary", has_moved).await;
    let old = super::application::connect(site.sources[0].port()).await.unwrap();
    let forced = old.batch_execute("BEGIN READ WRITE; INSERT INTO orders DEFAULT VALUES").await;
    assert!(format!("{:?}", forced.unwrap_err()).contains("is a replica"));
    drop(old);

    // Repeating the interrupted command does not switch back. The next one does.
    site.run(switchover, 0, &format!("the primary is {REPLICA_NAME}"));
    site.run(switchover, 0, "the primary is shard-a");
    assert_eq!(chosen_ports(&site), [Some(site.sources[0].port()); 2]);
    site.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejoin_removes_all_of_a_lost_migration() {
    let mut site = Site::start("").await;
    site.daemon.kill();
    let migration = "SET ROLE app; CREATE SCHEMA extra; CREATE TYPE extra.mood AS ENUM ('glad'); CREATE SEQUENCE numbers;
        CREATE TABLE moods (id serial PRIMARY KEY, mood extra.mood DEFAULT 'glad'); INSERT INTO moods DEFAULT VALUES;
        ALTER TABLE orders ADD mood extra.mood, ALTER item SET DEFAULT 'x'; CREATE VIEW glad AS TABLE orders;
        CREATE FUNCTION cheer() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.mood = ''glad''; RETURN NEW; END';
        CREATE TRIGGER cheer BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION cheer()";
    site.sources[0].execute(migration).await;
    let saved = site.sources[0].execute("SELECT 'moods'::regclass::oid").await.concat();
    site.sources[0].kill();
    site.daemon.start();
    let promote = || site.daemon.config_command(&["promote", "--accept-loss"]).status.success();
    site.daemon.until("the promotion", || promote().then_some(())).await;
    site.sources[0].start_server().await;
    site.run("rejoin", 0, "never arrived");
    site.sources[0].until_rows("SELECT 1 WHERE to_regnamespace('extra') IS NULL").await;
    site.run("switchover --lock-out", 0, "the primary is shard-a");

    order(&site.sources[0]).await.unwrap();
    assert_eq!(
        site.sources[0].execute(&format!("TABLE untorn.missing_table_{saved}")).await,
        ["1|glad"]
    );
    site.sources[0].execute(migration).await;
}
