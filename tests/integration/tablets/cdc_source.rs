//! CDC services written in Python that undergo splits, failovers and faults during bank transfers.
//! Every read checks the total.

mod postgres_replica;

use crate::install::slot_ownership::on_tablet_server;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use untorn_support::daemon::{Daemon, free_port};
use untorn_support::python::python;

const TABLE: &str = "public.accounts";

/// A Python process with a line-based protocol on its standard input and output. It is killed on
/// drop.
struct Service {
    process: Child,
    responses: BufReader<ChildStdout>,
}

impl Service {
    fn start(program: &str, arguments: &str) -> Self {
        let mut command = Command::new(python("tests/support/peers/cdc").join("python"));
        command
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .arg(program)
            .args(arguments.split_whitespace());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { responses: BufReader::new(process.stdout.take().unwrap()), process }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.responses.read_line(&mut line).unwrap() > 0, "the service has exited");
        line
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }
}

/// The test store `tests/support/peers/cdc/store.py` and a daemon that replicates it.
struct World {
    store: Service,
    daemon: Daemon,
}

/// Returns a process's standard output followed by its standard error.
pub fn output_text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Returns the rows at safe time if the replica is readable, and asserts that their second column
/// adds up to `total`.
pub fn balanced_rows(daemon: &Daemon, total: i64) -> Option<BTreeSet<String>> {
    let rows = daemon.scan(TABLE, "safe", "csv").ok()?;
    let balances = rows.lines().map(|row| row.split(',').nth(1).unwrap().parse::<i64>().unwrap());
    assert_eq!(balances.sum::<i64>(), total, "torn read\n{rows}\n{}", daemon.log());
    Some(rows.lines().map(str::to_owned).collect())
}

/// Returns the first cause that contains `needle` among the streams in `state`.
pub fn cause(status: &Value, state: &str, needle: &str) -> Option<String> {
    let streams = status["streams"].as_array()?.iter().filter(|stream| stream["state"] == state);
    streams
        .filter_map(|stream| stream["cause"].as_str())
        .find(|cause| cause.contains(needle))
        .map(str::to_owned)
}

impl World {
    /// Starts the store but not the daemon. The second server is configured only for a store that
    /// does not list its servers.
    fn new(flaws: &str, entries: &str) -> Self {
        Self::with_sections(flaws, entries, "")
    }

    fn with_sections(flaws: &str, entries: &str, sections: &str) -> Self {
        let first = free_port();
        let second = free_port();
        let more = if flaws.contains("released") {
            format!(", 127.0.0.1:{second}")
        } else {
            String::new()
        };
        let entry = |name| {
            format!(
                "[[source.tablets]]\nname = \"{name}\"\nurl = \"http://127.0.0.1:{first}{more}\"\n"
            )
        };
        let entries: String = entries.split(' ').map(entry).collect();
        let store = Service::start(
            "tests/support/peers/cdc/store.py",
            &format!("{first} {second} {flaws}"),
        );
        let mut world = Self {
            store,
            daemon: Daemon::new(&format!("[source]\nkind = \"cdc\"\n{entries}{sections}")),
        };
        world.store("resume");
        world
    }

    async fn running(flaws: &str, entries: &str) -> Self {
        let mut world = Self::new(flaws, entries);
        world.daemon.start();
        world.until_equal("at first").await;
        world
    }

    fn store(&mut self, command: &str) -> String {
        writeln!(self.store.process.stdin.as_ref().unwrap(), "{command}").unwrap();
        self.store.line().trim().to_owned()
    }

    fn untorn(&self, command: &str) -> String {
        let output = self.daemon.admin_command(&command.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{command}: {}", output_text(&output));
        output_text(&output)
    }

    fn rows(&self) -> Option<BTreeSet<String>> {
        balanced_rows(&self.daemon, 60_000)
    }

    /// Waits until the replica's rows have changed twice, and then until they equal the store's.
    async fn until_equal(&mut self, when: &str) {
        for _ in 0..2 {
            let before = self.rows();
            self.daemon
                .until(when, || self.rows().filter(|rows| Some(rows) != before.as_ref()))
                .await;
        }
        self.until_rows_match(when).await;
    }

    async fn until_rows_match(&mut self, when: &str) {
        let expected = self.store("pause").split(' ').map(str::to_owned).collect();
        self.daemon.until(when, || self.rows().filter(|rows| *rows == expected)).await;
        self.store("resume");
    }

    /// Waits until the replica is readable and a stream is in `state` with a cause that contains
    /// `needle`.
    async fn until_cause(&self, state: &str, says: &str) -> String {
        self.daemon
            .until(says, || self.rows().and_then(|_| cause(&self.daemon.status()?, state, says)))
            .await
    }

    async fn until_applied(&self, name: &str) {
        self.daemon
            .until(name, || {
                self.daemon.explain(name).pop().filter(|found| found["status"] == "APPLIED")
            })
            .await;
    }

    async fn retry_until_running(&self) {
        let runs = || {
            self.untorn("retry");
            cause(&self.daemon.status()?, "stopped", "").is_none().then_some(())
        };
        self.daemon.until("every stream runs", runs).await;
    }

    async fn until_streams(&self, names: &str) {
        let has = |status: &Value| {
            let streams = status["streams"]
                .as_array()
                .unwrap()
                .iter()
                .filter_map(|stream| stream["name"].as_str());
            streams.collect::<BTreeSet<_>>() == names.split(' ').collect()
        };
        self.daemon.until_status(names, has).await;
    }

    fn check(&self) -> (bool, String) {
        let output = self.daemon.config_command(&["check", "--connect"]);
        (output.status.success(), output_text(&output))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_is_replicated_and_another_one_at_its_address_is_noticed() {
    let port = free_port().to_string();
    let mut example = Service::start("examples/cdc_service.py", &port);
    let mut daemon = Daemon::new(&(0..6).map(|_| example.line()).skip(1).collect::<String>());
    let checked = output_text(&daemon.config_command(&["check", "--connect"]));
    assert!(
        checked.contains("odd: ")
            && checked.contains("serves copies")
            && checked.contains("no faults"),
        "{checked}"
    );
    daemon.start();
    let first = daemon.until("rows", || balanced_rows(&daemon, 100_000)).await;
    daemon
        .until("transfers arrive", || balanced_rows(&daemon, 100_000).filter(|rows| *rows != first))
        .await;
    drop(example);
    let _another = Service::start("examples/cdc_service.py", &port);
    daemon
        .until("the stream stops", || {
            cause(&daemon.status()?, "stopped", "has a different history")
        })
        .await;
    let last = balanced_rows(&daemon, 100_000).unwrap();
    assert!(daemon.admin_command(&["recopy", "--server", "even"]).status.success());
    daemon
        .until("the stream resumes", || {
            Some(balanced_rows(&daemon, 100_000).unwrap()).filter(|rows| *rows != last)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_merges_and_moves_need_no_operator() {
    for (flaws, entries) in [("", "a"), ("released", "a b c")] {
        let mut world = World::running(flaws, entries).await;
        for change in ["split a a1,a2", "move b", "split a2,b m"] {
            world.store(change);
            world.until_equal(change).await;
        }
        world.daemon.kill();
        for change in ["split m m1,m2", "split m1,c n", "move a1"] {
            world.store(change);
        }
        world.daemon.start();
        world.until_equal("after a restart").await;
        world.until_streams("a1 m2 n").await;
        assert!(!world.daemon.log().contains("the stream stopped"), "{}", world.daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_lost_records_stops_and_is_recopied_while_clients_read() {
    let mut world = World::running("", "a").await;
    world.store("fail_over");
    world.until_equal("a standby that had everything").await;
    world.store("back_up");
    world.store("split a a1,a2");
    world.until_equal("after the backup").await;
    world.store("restore");
    let cause = world.until_cause("stopped", "has a different history after").await;
    assert!(cause.contains("untorn recopy --server"), "{cause}");
    world.store("slow_copies 0.5");
    world.untorn("recopy --server b");
    let before = world.rows().unwrap();
    let time = world.daemon.safe_time();
    world
        .daemon
        .until("readers are served", || (world.rows().unwrap() != before).then_some(()))
        .await;
    world.until_equal("restored").await;
    world.until_streams("a b c").await;
    let past = world.daemon.scan(TABLE, &time, "csv").unwrap();
    assert_eq!(past.lines().map(str::to_owned).collect::<BTreeSet<_>>(), before);
    let gap = world
        .daemon
        .scan(TABLE, &(time.parse::<u64>().unwrap() + 1).to_string(), "csv")
        .unwrap_err();
    assert!(gap.contains("has no data as of"), "{gap}");
    assert_eq!(world.store("kept_for"), "1", "one reader, over tablets and generations");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_stream_does_not_make_invalid_records_of_other_streams_visible() {
    let mut world = World::running("whole-rows", "a").await;
    for change in ["pause", "hang b", "back_up", "transfer 0 1 b"] {
        world.store(change);
    }
    let builds_on_it = world.store("transfer 0 2 a");
    world.until_cause("waiting", "has not responded for").await;
    world.until_applied(&builds_on_it).await;
    world.store("restore");
    world.until_cause("stopped", "has a different history after").await;
    world.store("hang");
    let checkpoint = || {
        world.rows().unwrap();
        let status = world.daemon.status()?;
        Some(status["streams"].as_array()?.iter().find(|stream| stream["name"] == "b")?["checkpointed"].clone())
    };
    for _ in 0..5 {
        let before = checkpoint();
        world.daemon.until("b resumes", || (checkpoint() != before).then_some(())).await;
    }
    world.untorn("recopy --server a");
    // Equal rows alone prove nothing: they may be those from before the copy.
    world.store("resume");
    world.until_equal("restored").await;

    world.store("hang b");
    let half = world.store("spoil tablet");
    world.until_applied(&half).await;
    world.store("hang");
    world.until_cause("stopped", "it is already committed").await;
    assert!(
        !world.daemon.admin_command(&["skip", &half]).status.success(),
        "skipping would make half of the transaction visible"
    );
    world.store("repair");
    world.untorn("recopy --server a");
    world.until_equal("a Commit record that left out a tablet").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_garbage_collected_log_is_rejoined_despite_kills_and_splits() {
    let mut world = World::running("", "a b c").await;
    world.daemon.kill();
    for change in ["split a a1,a2", "load", "forget", "slow_copies 0.5"] {
        world.store(change);
    }
    world.daemon.start();
    world.until_cause("stopped", "untorn recopy --server").await;
    world.untorn("recopy --server b");
    let copies = |status: &Value| {
        status["streams"].as_array().unwrap().iter().any(|s| s["copy"]["rows"].as_u64() > Some(0))
    };
    world.daemon.until_status("rows arrive", copies).await;
    world.store("split b b1,b2");
    world.daemon.kill();
    world.daemon.start();
    world.until_equal("joined again").await;
    world.until_streams("a1 a2 b1 b2 c").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_recopied_while_its_streams_run() {
    let mut world = World::running("", "a").await;
    world.store("split a a1,a2");
    world.store("slow_copies 0.3");
    world.until_equal("split").await;
    world.untorn("recopy --table public.accounts");
    world.store("split b,c m");
    let is_done = |status: &Value| {
        status["streams"].as_array().unwrap().iter().all(|s| s["copy"]["state"] == "done")
    };
    world
        .daemon
        .until("the table is copied", || {
            world.rows().map(|_| world.daemon.status().filter(is_done)).unwrap()
        })
        .await;
    world.until_equal("copied under load").await;

    world.store("pause");
    world.store("load");
    let loaded: u64 = world.store("now").parse().unwrap();
    world
        .daemon
        .until("safe time", || {
            (world.daemon.safe_time().parse::<u64>().ok()? > loaded).then_some(())
        })
        .await;
    world.untorn("recopy --table public.accounts");
    world.until_rows_match("rows that no record carried").await;
    world.store("pause");
    world.store("load announced");
    world.until_rows_match("a Recopy record").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_resume_after_the_service_corrects_its_records() {
    let mut world = World::running("released", "a b c").await;
    // The wrong Commit record conflicts with the Applying record: whichever arrives second is
    // rejected.
    for later in ["b", "c"] {
        world.store(&format!("hang {later}"));
        let name = world.store("spoil count");
        world.until_cause("waiting", "has not responded for").await;
        world.daemon.until_waits_for(&name, "not-polled", Some(later)).await;
        world.store("hang");
        world.until_cause("stopped", &format!("untorn skip {name}")).await;
        world.store("correct");
        world.retry_until_running().await;
        world.until_equal("corrected").await;
    }
    for (how, expected) in
        [("no-write", "but 0 were received"), ("key", "does not match the row's key")]
    {
        world.store(&format!("spoil {how}"));
        world.store("pause");
        world.until_cause("stopped", expected).await;
        world.store("repair");
        world.retry_until_running().await;
        world.until_rows_match(how).await;
    }
    let refused = output_text(&world.daemon.admin_command(&["recopy", "--server", "a"]));
    assert!(refused.contains("does not support copying"), "{refused}");
    world.until_equal("after the rejected recopy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uncorrected_transaction_can_be_skipped_and_is_reported() {
    let mut world = World::running("", "a").await;
    assert!(
        !world.daemon.admin_command(&["skip", "t1"]).status.success(),
        "a healthy transaction must not be skipped"
    );
    for how in ["count", "clock", "future", "key", "no-applying"] {
        world.store("pause");
        // Delay c, so that the daemon first learns what the transaction wrote.
        world.store("hang c");
        let name = world.store(&format!("spoil {how}"));
        let spoiled: u64 = world.store("now").parse().unwrap();
        world
            .daemon
            .until("a's part", || {
                world.daemon.explain(&name).pop().filter(|e| e["involved"][0]["tablet"] == "a")
            })
            .await;
        world.store("hang");
        world.until_cause("stopped", &format!("untorn skip {name}")).await;
        let skipped = world.untorn(&format!("skip {name}"));
        assert!(skipped.contains("omitted on a: 1 write"), "{how}: {skipped}");
        let advances =
            || world.rows().filter(|_| world.daemon.safe_time().parse::<u64>().unwrap() > spoiled);
        world.daemon.until(how, advances).await;
        assert!(world.untorn("status").contains(&format!("transaction {name} was skipped")));
        assert!(
            world.daemon.log().contains(&format!("{name}; omitted on a")),
            "{}",
            world.daemon.log()
        );
        world.untorn("recopy --table public.accounts");
        world.until_rows_match(how).await;
        assert!(!world.untorn("status").contains("was skipped"));
    }
    world.store("spoil unknown-row");
    world
        .daemon
        .until("the stream stops", || {
            cause(&world.daemon.status()?, "stopped", "unchanged columns of row (999)")
        })
        .await;
    world.untorn("recopy --server b");
    world.until_equal("a row that was never sent").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tablet_that_the_copy_missed_stops_its_stream() {
    let mut world = World::new("hides-c", "a");
    world.store("pause");
    // Wait until c has sent a SafeTime record.
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    world.daemon.start();
    world.daemon.until_ready().await;
    world.store("reveal");
    world
        .daemon
        .until("the status reports it", || {
            cause(&world.daemon.status()?, "stopped", "the replica lacks its rows")
        })
        .await;
    let rows = || world.daemon.scan(TABLE, "safe", "csv").ok().map(|rows| rows.lines().count());
    let lacking = rows();
    world.untorn("recopy --server c");
    world.daemon.until("the new copy", || rows().filter(|rows| Some(*rows) > lacking)).await;
    world.store("resume");
    world.until_equal("after the copy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_the_usual_mistakes() {
    let mut correct = World::new("", "a");
    let (passes, output) = correct.check();
    assert!(
        passes && output.contains("c: ") && output.contains(" Write; public.accounts; SafeTime "),
        "{output}"
    );
    assert_eq!(correct.store("kept_for"), "0");
    drop(correct);
    for (flaws, entries, command, passes, expected) in [
        ("released", "a b c", "resume", true, "reports no history"),
        ("released", "a b", "resume", true, "lists tablet \"c\", but no entry reads it"),
        ("no-copies", "a", "resume", true, "\nc: "),
        ("released", "a b c", "forget", false, "a new replica cannot be initialized"),
        ("released", "a b c", "spoil count", false, "carries 2 of its writes, but 1 were received"),
        ("released", "a b c", "spoil key", false, "(rule \"rows\")"),
        ("released plain-micros", "a b c", "resume", false, "is in plain microseconds"),
        ("no-safe-time", "a", "pause", false, "has sent no SafeTime record"),
    ] {
        let mut world = World::new(flaws, entries);
        world.store(command);
        let (passed, output) = world.check();
        assert!(passed == passes && output.contains(expected), "{flaws}, {command}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_compares_both_sides_as_of_one_time() {
    let mut world = World::running("", "a").await;
    assert!(world.untorn("verify").contains("equal"));
    world.store("pause");
    world.store("load");
    let differs = || {
        Some(world.daemon.admin_command(&["verify"]))
            .filter(|output| output.status.code() == Some(1))
    };
    let printed = output_text(&world.daemon.until("the stamps differ", differs).await);
    assert!(printed.contains("stamp"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_copy_goes_into_a_tablet_that_has_lost_its_directory() {
    let (mut server, port) = Daemon::tablets(&["r0"]);
    let mut world = World::with_sections("", "a", &on_tablet_server(port));
    world.daemon.start();
    world.until_equal("at first").await;

    let volume = server.directory().join("volume");
    server.terminate();
    std::fs::rename(server.data(), &volume).unwrap();
    server.start();
    let is_lost = |status: &Value| status.to_string().contains("lost acknowledged writes");
    world.daemon.until_status("the loss is noticed", is_lost).await;
    let refusal = output_text(&world.daemon.admin_command(&["recopy", "--server", "a"]));
    assert!(refusal.contains("a copy cannot repair this"), "{refusal}");

    server.terminate();
    std::fs::remove_dir_all(server.data()).unwrap();
    std::fs::rename(&volume, server.data()).unwrap();
    server.start();
    world.untorn("retry");
    world.until_equal("after the restore").await;
}
