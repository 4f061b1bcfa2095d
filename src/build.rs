//! Determines the commit that `untorn version` prints: `UNTORN_REVISION` if it is set, as in the
//! image build, otherwise Git's `HEAD`.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .args(arguments)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn commit() -> Option<String> {
    // If the sources were unpacked inside another repository, that repository's commit does not
    // describe them.
    if !Path::new(".git").exists() {
        return None;
    }
    if let Some(log) =
        git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists())
    {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn main() {
    // Tests start the program thousands of times, and relocating it takes half of each start.
    if std::env::var_os("CARGO_FEATURE_SHARED_BUILD").is_some()
        && std::env::var("TARGET").is_ok_and(|target| target.ends_with("linux-gnu"))
    {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    println!("cargo::rerun-if-env-changed=UNTORN_REVISION");
    let revision = std::env::var("UNTORN_REVISION").ok().or_else(commit);
    println!("cargo::rustc-env=UNTORN_REVISION={}", revision.as_deref().unwrap_or("unknown"));
}
