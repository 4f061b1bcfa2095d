//! Python's clients, from PyPI.

use super::schemas::Shop;
use std::process::Command;
use untorn_support::daemon::token_at;
use untorn_support::python::python;

#[tokio::test(flavor = "multi_thread")]
async fn adbc_asyncpg_and_pandas_work() {
    let python = python("tests/support/peers/clients").join("python");
    let shop = Shop::start("").await;
    let script = untorn_support::repository().join("tests/support/peers/clients/check.py");
    let arguments = [shop.port.to_string(), token_at(shop.port)];
    let output = Command::new(python).arg(script).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
