//! Transfers money between accounts on different servers with two-phase commit. The total never
//! changes.

use super::server::{BenchServer, PUBLISHER_SETTINGS};
use futures::future::{join, try_join_all};
use std::cell::Cell;
use std::io;
use std::path::Path;

/// The number of accounts on each server. Each starts with `BALANCE`.
pub(super) const ACCOUNTS: u64 = 1_000;
pub(super) const BALANCE: u64 = 100;
/// Concurrent clients. Each transfers between its own set of accounts.
pub(super) const TELLERS: u64 = 4;

/// Starts source servers that publish their accounts.
pub(super) async fn start_sources(
    pg_bin: &Path,
    servers: u16,
    dir: &Path,
) -> io::Result<Vec<BenchServer>> {
    let mut sources = Vec::new();
    for index in 0..servers {
        let dir = dir.join(format!("source-{index}"));
        let source = BenchServer::start(pg_bin, &dir, &PUBLISHER_SETTINGS).await?;
        let first = u64::from(index) * ACCOUNTS;
        let accounts = format!(
            "CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL);
             INSERT INTO accounts
             SELECT {first} + s, {BALANCE} FROM generate_series(0, {ACCOUNTS} - 1) s;
             CREATE PUBLICATION untorn FOR ALL TABLES"
        );
        source.connect("postgres").await?.run(&accounts).await?;
        sources.push(source);
    }
    Ok(sources)
}

/// Runs one teller's transfers while `should_continue` returns true.
pub(super) async fn transfers(
    sources: &[BenchServer],
    teller: u64,
    should_continue: impl AsyncFn() -> bool,
    transferred: &Cell<u64>,
) -> io::Result<()> {
    let sessions = try_join_all(sources.iter().map(|source| source.connect("postgres"))).await?;
    let servers = sources.len() as u64;
    let mut number = 0_u64;
    while should_continue().await {
        number += 1;
        // Knuth's multiplicative hash replaces a random number, so that every run has the same
        // transfers. Different bits of it select the two servers and the two accounts.
        let random = (number * TELLERS + teller).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
        let from = random % servers;

        // The offset is between 1 and `servers - 1`, so the two servers always differ.
        let to = (from + 1 + (random >> 8) % (servers - 1)) % servers;
        // Tellers never share an account, so they never wait for each other's row locks.
        let account = |server: u64, bits: u64| {
            let own_account = bits % (ACCOUNTS / TELLERS);
            server * ACCOUNTS + own_account * TELLERS + teller
        };

        let gid = format!("t{teller}-{number}");
        let branch = |account: u64, by: &str| {
            format!(
                "BEGIN; UPDATE accounts SET balance = balance {by} 1 WHERE id = {account}; \
                 PREPARE TRANSACTION '{gid}'"
            )
        };
        let debit = branch(account(from, random >> 20), "-");
        let credit = branch(account(to, random >> 32), "+");
        let Some(payer) = sessions.get(from as usize) else { continue };
        let Some(payee) = sessions.get(to as usize) else { continue };

        // Both sides must be prepared before either commits.
        let (debited, credited) = join(payer.run(&debit), payee.run(&credit)).await;
        debited.and(credited)?;
        let commit = format!("COMMIT PREPARED '{gid}'");
        let (one, other) = join(payer.run(&commit), payee.run(&commit)).await;
        one.and(other)?;
        transferred.set(transferred.get() + 1);
    }
    Ok(())
}
