//! Runs all commands of `docs/getting-started/quickstart.md` as one script.

use std::process::Command;
use untorn_support::daemon::{binary_path, free_port};
use untorn_support::postgres::{as_server, chown_to_server};

const PAGE: &str = include_str!("../../docs/getting-started/quickstart.md");

/// Returns the contents of the fenced code blocks in the language `kind`.
fn blocks(kind: &str) -> Vec<&'static str> {
    let begin = format!("```{kind}\n");
    PAGE.split(begin.as_str()).skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

#[test]
fn every_command_of_the_quick_start_does_what_it_says() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(binary_path(), dir.path().join("untorn")).unwrap();
    let mut page = blocks("sh").concat();
    for port in ["5441", "5442", "5443"] {
        page = page.replace(port, &free_port().to_string());
    }
    chown_to_server(dir.path());
    let [admin, metrics] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let output = as_server(Command::new("bash"))
        .args(["-c", &format!("set -e\n{page}")])
        .current_dir(dir.path())
        .env("PATH", path)
        .env("HOME", dir.path())
        .env("UNTORN__ADMIN__LISTEN", &admin)
        .env("UNTORN__METRICS__LISTEN", metrics)
        .env("UNTORN_ADMIN", format!("http://{admin}"))
        .output()
        .expect("could not start bash");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    let mut rest = &*stdout;
    let expected = blocks("text");
    assert_eq!(expected.len(), 2);
    for block in expected {
        let at = rest
            .find(block)
            .unwrap_or_else(|| panic!("{block} is not in the output:\n{stdout}{stderr}"));
        rest = &rest[at + block.len()..];
    }
    assert!(rest.contains("equal: 1 table"), "{rest}");
}
