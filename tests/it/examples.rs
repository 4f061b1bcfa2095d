//! The examples run as they are written, and show what they say.

use super::support::daemon::built;
use super::support::process::free_ports;
use std::process::Command;

#[test]
fn transfers_appear_as_a_whole() {
    // Its metrics have the port above.
    let port = free_ports(2);
    let ran = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/quickstart.sh"))
        .args(["--seconds", "3"])
        .env("UNTORN", built())
        .env("PORT", port.to_string())
        .output()
        .expect("it starts");
    let (said, errors) = (String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    assert!(ran.status.success(), "{said}{errors}");
    let balances = |part: &str| part.lines().filter_map(|line| line.split_once('|')?.1.trim().parse().ok()).collect();
    let shown: Vec<Vec<i32>> = said.split("== ").map(balances).filter(|shown: &Vec<i32>| !shown.is_empty()).collect();
    assert_eq!(shown, [[100, 100], [100, 100], [70, 130]], "{said}");
    assert!(said.contains("none torn"), "{said}");
}
