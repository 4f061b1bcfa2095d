//! Checks the dependency policy in CONTRIBUTING.md, *Dependencies*.

use serde_json::Value;
use std::process::Command;

/// Licenses that let anyone use, modify and sell the product.
const ALLOWED: [&str; 9] = [
    "0BSD",
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];

/// Whether an SPDX expression can be satisfied with allowed licenses only.
fn is_allowed(expression: &str) -> bool {
    let choice = |licenses: &str| {
        let licenses = licenses.trim_matches(['(', ')', ' ']).replace('/', " OR ");
        licenses.split(" OR ").any(|license| ALLOWED.contains(&license.trim()))
    };
    expression.split(" AND ").all(choice)
}

#[test]
fn dependencies_come_from_crates_io_under_allowed_licenses() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let packages = metadata["packages"].as_array().expect("packages");
    assert!(packages.len() > 100, "{} packages", packages.len());
    for package in packages {
        let of_crates_io = "registry+https://github.com/rust-lang/crates.io-index";
        assert!(
            package["source"].is_null() || package["source"] == of_crates_io,
            "{} is not from crates.io",
            package["id"]
        );
        let license = package["license"].as_str().unwrap_or_default();
        assert!(
            is_allowed(license),
            "{} has the licence {license:?}; allowed are {ALLOWED:?}",
            package["id"]
        );
    }
}
