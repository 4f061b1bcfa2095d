//! A PostgreSQL primary with a synchronous standby. After a failover, the former primary is
//! replaced by a new standby, so the two addresses take turns.

use super::Fault;
use super::cluster::{signal, until};
use super::link::{Link, free_ports};
use crate::bench::process::children;
use crate::bench::server::BenchServer;
use std::io;
use std::path::{Path, PathBuf};

pub(super) struct PostgresPair {
    pg_bin: PathBuf,
    dir: PathBuf,
    /// Each server's port, and the proxy through which the daemons reach it.
    addresses: [(u16, Link); 2],
    /// The index of the primary's address.
    turn: usize,
    primary: BenchServer,
    /// The standby, or after a failover the former primary.
    other: Option<BenchServer>,
    frozen: Vec<u32>,
}

impl PostgresPair {
    pub(super) async fn start(pg_bin: &Path, dir: &Path) -> io::Result<Self> {
        let mut ports = free_ports().skip(8);
        let mut address = async || {
            let port = ports.next().unwrap_or_default();
            Link::to(format!("127.0.0.1:{port}")).await.map(|link| (port, link))
        };
        let addresses = [address().await?, address().await?];
        let primary = BenchServer::start_on(addresses[0].0, pg_bin, &dir.join("0"), &[]).await?;
        let (pg_bin, dir, frozen) = (pg_bin.to_owned(), dir.to_owned(), Vec::new());
        let mut pair = Self { pg_bin, dir, addresses, turn: 0, primary, other: None, frozen };
        pair.repair().await?;
        Ok(pair)
    }

    pub(super) fn section(&self) -> String {
        let [first, second] = self.addresses.each_ref().map(|(_, link)| link.address);
        let url = format!("postgres://postgres@{first},{second}/postgres?sslmode=disable");
        format!("[log]\nkind = 'postgres'\nurl = '{url}'")
    }

    pub(super) async fn fail(&mut self, fault: Fault) -> io::Result<()> {
        let standby = self.other.take().ok_or_else(|| io::Error::other("there is no standby"))?;
        let failed = self.other.insert(std::mem::replace(&mut self.primary, standby));
        match fault {
            Fault::MemberKilled => self.other = None,
            Fault::MemberFrozen => {
                // The postmaster first, so that it starts no further children.
                signal("STOP", &[failed.pid()])?;
                self.frozen = [vec![failed.pid()], children(failed.pid())].concat();
                signal("STOP", &self.frozen)?;
            }
            _ => self.addresses[self.turn].1.cut(),
        }
        self.turn = 1 - self.turn;
        self.primary.connect("postgres").await?.run("SELECT pg_promote()").await.map(drop)
    }

    pub(super) async fn repair(&mut self) -> io::Result<()> {
        signal("CONT", &std::mem::take(&mut self.frozen))?;
        let (port, link) = &self.addresses[1 - self.turn];
        link.restore();
        self.other = None;
        // The copy is taken before the setting changes, so it accepts commits when it is promoted.
        let dir = self.dir.join((1 - self.turn).to_string());
        self.other = Some(self.primary.start_standby(*port, &self.pg_bin, &dir).await?);
        let session = self.primary.connect("postgres").await?;
        session.run("ALTER SYSTEM SET synchronous_standby_names = '*'").await?;
        session.run("SELECT pg_reload_conf()").await?;
        let query = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'";
        until("a synchronous standby", async || matches!(session.run(query).await, Ok(Some(_))))
            .await
    }
}

impl Drop for PostgresPair {
    /// A frozen server would never finish its shutdown.
    fn drop(&mut self) {
        signal("CONT", &self.frozen).ok();
    }
}
