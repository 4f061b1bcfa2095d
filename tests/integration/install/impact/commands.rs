//! A command acts only on the installation that it is meant for.

use super::{Setup, replicating};
use crate::tablets::cdc_source::output_text;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use untorn_support::daemon::{Daemon, binary, binary_path};
use untorn_support::installation::init_of;
use untorn_support::replica::by_hand;

/// Runs a command on a pseudo-terminal, and returns everything that it printed.
fn on_terminal(directory: &Path, arguments: &str, answer: &str) -> String {
    let line = format!("'{}' {arguments}", binary_path().display());
    let mut command = Command::new("script");
    command.args(["--quiet", "--command", &line, "/dev/null"]).current_dir(directory);
    command.env_remove("UNTORN_ADMIN").env_remove("UNTORN_CONFIG");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(answer.as_bytes()).unwrap();
    output_text(&child.wait_with_output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_installation_is_refused_and_a_terminal_is_asked() {
    let site = replicating(Setup::default(), "CREATE TABLE t (id int PRIMARY KEY)").await;
    let own = site.daemon.directory();
    let elsewhere = tempfile::tempdir().unwrap();
    let run = |arguments: &str| {
        binary().args(arguments.split(' ')).current_dir(&elsewhere).output().unwrap()
    };
    let text = std::fs::read_to_string(site.daemon.config()).unwrap();
    let file = elsewhere.path().join("untorn.toml");

    // A copy of the file is enough, without the passwords.
    std::fs::write(&file, &text).unwrap();
    assert!(run("status").status.success());

    // With another replica in the file, the daemon at its admin address is another installation.
    std::fs::write(&file, text.replace(&format!(":{}/", site.replica().port()), ":1/")).unwrap();
    for arguments in [
        "status --wait",
        "top",
        "promote",
        "recopy --all",
        "skip x",
        "retry",
        "verify",
        "cut",
        "trim",
        "log-level",
        "explain x",
        "scan --table t",
    ] {
        let output = run(arguments);
        assert!(
            output.status.code() == Some(1)
                && output_text(&output).contains("another installation"),
            "{arguments}: {output:?}"
        );
    }

    // An explicit address or file overrides the file in the current directory.
    assert!(run(&format!("status --admin {}", site.daemon.admin_url())).status.success());
    assert_eq!(run("status --config misspelled.toml").status.code(), Some(64));
    let mut verify = binary();
    verify
        .args(["verify", "--schema"])
        .current_dir(&elsewhere)
        .env("UNTORN_CONFIG", site.daemon.config());
    assert!(verify.output().unwrap().status.success());

    // On a terminal, a destructive command names the replica and asks first.
    let replica = format!("replica: 127.0.0.1:{}/postgres", site.replica().port());
    for arguments in ["promote", "recopy --all", "skip x", "source drop --force", "source retire"] {
        let printed = on_terminal(own, arguments, "n\n");
        assert!(printed.contains(&replica) && printed.contains("nothing was changed"), "{printed}");
    }
    for arguments in ["promote --accept-loss 2>&1 | cat", "skip x 2>&1 | cat"] {
        let printed = on_terminal(own, arguments, "n\n");
        assert!(printed.contains("[y/N]") && printed.contains("nothing was changed"), "{printed}");
    }
    site.at_source("INSERT INTO t VALUES (1)").await;
    site.green("the refusals").await;

    assert!(on_terminal(own, "promote --accept-loss", "y\n").contains("promoted at"));
    assert!(on_terminal(own, "promote --yes", "").starts_with("promoted at"));
}

#[tokio::test(flavor = "multi_thread")]
async fn exchanged_servers_get_no_advice_to_delete_rows() {
    let site = replicating(
        Setup::default(),
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)",
    )
    .await;

    // Swap the source and the replica by mistake, first for `init`, and then in a configuration.
    let source = &site.sources[0];
    let replicas = std::slice::from_ref(site.replica());
    let back = Daemon::new(&by_hand(source, replicas, ""));
    let mut init = init_of(&back, replicas, source).command(&back.directory().join("back.toml"));
    let printed = output_text(&init.args(["--yes", "--prefix", "back"]).output().unwrap());
    assert!(printed.contains("cannot become a replica"), "{printed}");
    assert!(source.execute("SELECT 1 FROM pg_roles WHERE rolname ~ '^back'").await.is_empty());

    site.at_replica("CREATE PUBLICATION untorn FOR TABLE t").await;
    let printed = output_text(&back.config_command(&["check", "--connect"]));
    assert!(printed.contains("is a source for another replica"), "{printed}");
    assert!(
        !["TRUNCATE", "DELETE", "recopy"].iter().any(|word| printed.contains(word)),
        "{printed}"
    );
}
