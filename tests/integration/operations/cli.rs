//! The binary as scripts use it: exit codes, and what goes to standard output and standard error.

use std::process::{Command, Output};
use untorn_support::daemon::{Daemon, binary, isolate_in};

fn untorn(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_untorn"));
    // Configuration keys in the developer's environment must not affect the tests.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("UNTORN")) {
        command.env_remove(name);
    }
    command.args(args).output().unwrap()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn check_says_what_each_switch_loses() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("untorn.toml");
    let check = |replica: &str, format| {
        let text = format!(
            "data_dir = 'data'
             log = {{ kind = 'postgres', url = 'postgres://u@127.0.0.1:1/r' }}
             [source]
             kind = 'postgres'
             servers = [{{ name = 'a', url = 'postgres://u@127.0.0.1:1/a', publication = 'p', slot = 's' }}]
             [replica]
             kind = 'postgres'
             servers = [{{ name = 'r', url = 'postgres://u@127.0.0.1:1/r' }}]
             staging = 'log'
             {replica}"
        );
        std::fs::write(&file, text).unwrap();
        let mut command = binary();
        isolate_in(command.args(["check", "--format", format, "--config"]).arg(&file), dir.path());
        let output = command.output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let lost_keys = |replica: &str| {
        let report: serde_json::Value = serde_json::from_str(&check(replica, "json")).unwrap();
        assert_eq!(report["set_up"]["name"], "PostgreSQL into PostgreSQL");
        let losses = report["set_up"]["losses"].as_array().unwrap().iter();
        Vec::from_iter(losses.map(|loss| loss["key"].as_str().unwrap().to_owned()))
    };

    let standard = "follow_schema = true";
    assert!(lost_keys(standard).is_empty());
    assert!(check(standard, "text").starts_with("no faults"));
    assert_eq!(lost_keys("check_rate = 0"), ["replica.follow_schema", "replica.check_rate"]);
    for (key, value) in
        [("hold", "false"), ("release", "'atomic'"), ("synchronous_commit", "false")]
    {
        let replica = format!("{standard}\n{key} = {value}");
        assert_eq!(lost_keys(&replica), [format!("replica.{key}")]);
        assert!(check(&replica, "text").contains(&format!("\n  replica.{key}: ")));
    }
}

/// `--force` reopens the old primary, so it must never take effect as part of another request.
#[test]
fn switchover_rejects_force_without_unlock() {
    for other in ["--check", "--lock-out", "--accept-gaps", "--to=west", "--back=b.toml", "--yes"] {
        assert_eq!(code(&untorn(&["switchover", "--force", other])), 2, "{other}");
    }
}

#[test]
fn usage_exits_2() {
    for args in
        [&["nonsense"][..], &["scan"], &["explain"], &["scan", "--table", "t", "--at", "noon"], &[]]
    {
        assert_eq!(code(&untorn(args)), 2, "{args:?}");
    }
    assert_eq!(code(&untorn(&["--version"])), 0);
    assert!(untorn(&["version"]).stdout.starts_with(&untorn(&["--version"]).stdout));
}

#[test]
fn an_invalid_configuration_exits_64_and_reports_all_errors() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("untorn.toml");
    std::fs::write(
        &file,
        "memory_budget = 5\n[log]\nkind = \"paper\"\n[admin]\nlisten = \"0.0.0.0:1\"\n",
    )
    .unwrap();
    let output = untorn(&["check", "--config", file.to_str().unwrap()]);
    assert_eq!(code(&output), 64);
    assert!(output.stdout.is_empty());
    let stderr = text(&output.stderr);
    for key in ["memory_budget: ", "data_dir: ", "log.kind: ", "admin.listen: "] {
        assert!(stderr.lines().any(|line| line.starts_with(key)), "{key} in {stderr}");
    }
    assert_eq!(stderr.lines().count(), 4, "{stderr}");
    assert_eq!(code(&untorn(&["check", "--config", "/nonexistent/untorn.toml"])), 64);
}

#[test]
fn the_sample_configuration_is_good() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/untorn.sample.toml");
    let dir = tempfile::tempdir().unwrap();
    let mut command = binary();
    isolate_in(command.args(["check", "--config", sample]), dir.path());
    let output = command.output().unwrap();
    assert_eq!((code(&output), text(&output.stderr)), (0, ""));
    assert_eq!(
        text(&output.stdout),
        "no faults: 1 stream (1 pulled by this process) into 3 embedded tablets; this process is \
         the transaction leader\n"
    );
}

#[test]
fn the_binary_includes_its_sample_its_manual_and_completions() {
    let dir = tempfile::tempdir().unwrap();
    let sample = untorn(&["config"]).stdout;
    std::fs::write(dir.path().join("untorn.toml"), sample).unwrap();
    let mut check = binary();
    isolate_in(check.arg("check").current_dir(dir.path()), dir.path());
    let checked = check.output().unwrap();
    assert_eq!(
        (code(&checked), text(&checked.stderr)),
        (0, ""),
        "the file should be found in the default location"
    );
    let manual = untorn(&["man"]).stdout;
    let completions = ["bash", "zsh", "fish"].map(|shell| untorn(&["completions", shell]).stdout);
    for command in ["status", "explain", "recopy", "log\\-level"] {
        assert!(
            text(&manual).contains(&format!(".SS untorn {command}"))
                || text(&manual).contains(command),
            "{command}"
        );
    }
    for shell in completions {
        assert!(text(&shell).contains("explain"), "{shell:?}");
    }
}

#[test]
fn unreachable_servers_are_reported_under_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("untorn.toml");
    let config = "data_dir = \"d\"\n[source]\nkind = \"cdc\"\n[[source.tablets]]\nname = \"a\"\nurl = \
         \"http://127.0.0.1:1\"\n[replica]\nkind = \"grpc\"\n[[replica.tablets]]\nname = \"r0\"\n\
         url = \"http://127.0.0.1:1\"\n";
    std::fs::write(&file, config).unwrap();
    let check = |arguments: &[&str]| {
        let mut command = binary();
        isolate_in(command.arg("check").args(arguments).arg("--config").arg(&file), dir.path());
        command.output().unwrap()
    };
    assert_eq!(code(&check(&[])), 0);
    let output = check(&["--connect"]);
    assert_eq!(code(&output), 64);
    let stderr = text(&output.stderr);
    for key in ["source.tablets[0].url: ", "replica.tablets[0].url: "] {
        assert!(
            stderr.lines().any(|line| line.starts_with(key) && line.contains("Connection refused")),
            "{stderr}"
        );
    }
}

#[test]
fn no_daemon_exits_1_with_nothing_on_standard_output() {
    let admin = ["--admin", "http://127.0.0.1:1", "--format", "json"];
    for command in [&["status"][..], &["explain", "x1"], &["scan", "--table", "public.t"]] {
        let output = untorn(&[command, &admin].concat());
        assert_eq!(code(&output), 1, "{command:?}");
        assert!(output.stdout.is_empty());
        assert!(
            text(&output.stderr)
                .starts_with("could not connect to the daemon at http://127.0.0.1:1"),
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_port_is_named_as_the_wrong_one_and_the_log_names_the_end() {
    let mut daemon = Daemon::new("");
    daemon.start();
    daemon.until_ready().await;
    let output = untorn(&["status", "--admin", &format!("127.0.0.1:{}", daemon.metrics_port())]);
    assert!(text(&output.stderr).starts_with("this is not untorn's admin address"), "{output:?}");
    assert!(daemon.terminate().success());
    assert!(daemon.log().contains("untorn has stopped"), "{}", daemon.log());
}
