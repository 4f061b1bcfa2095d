//! A small TCP proxy that injects network faults.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// How many reads may be on their way in one direction of a connection.
const DELAYED_MAX: usize = 1024;

/// A fault that the proxy applies to its traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// No fault.
    None,
    /// Closes each connection after this many bytes, counting both directions.
    CutAt(u64),
    /// Silently drops all data to the client. Existing connections stay broken after the fault is
    /// healed.
    HalfOpen,
    /// Resets every connection, including new ones.
    Reset,
    /// Silently blocks both directions until the fault is healed.
    Blackhole,
    /// Limits the bandwidth, in bytes per second.
    Bandwidth(u64),
    /// Delays all data by this time in each direction, as a long line does.
    Delay(Duration),
}

/// A fault of the connections whose first bytes contain a text.
struct Rule {
    fault: Fault,
    text: String,
}

/// A proxy for a protocol in which the client speaks first. Dropping it closes every connection.
pub struct Proxy {
    /// Where it listens.
    pub address: SocketAddr,
    rule: watch::Sender<Rule>,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy to `HOST:PORT`.
    pub async fn to(server: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (rule, rules) = watch::channel(Rule { fault: Fault::None, text: String::new() });
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, server.clone(), rules.clone()));
            }
        });
        Ok(Self { address, rule, _task: task })
    }

    /// Sets the fault of all connections.
    pub fn set_fault(&self, fault: Fault) {
        self.rule.send_replace(Rule { fault, text: String::new() });
    }

    /// Delivers nothing and closes nothing, as with packet loss.
    pub fn cut(&self) {
        self.set_fault(Fault::Blackhole);
    }

    /// Cuts only the connections whose first bytes contain this text.
    pub fn cut_mentioning(&self, text: &str) {
        self.rule.send_replace(Rule { fault: Fault::Blackhole, text: text.to_owned() });
    }

    pub fn restore(&self) {
        self.set_fault(Fault::None);
    }
}

/// What the two directions of a connection share.
struct Connection {
    first_bytes: String,
    rules: watch::Receiver<Rule>,
    passed: AtomicU64,
}

impl Connection {
    fn fault(&self, rule: &Rule) -> Fault {
        if self.first_bytes.contains(&rule.text) { rule.fault } else { Fault::None }
    }
}

async fn forward(
    mut client: TcpStream,
    server: String,
    mut rules: watch::Receiver<Rule>,
) -> io::Result<()> {
    let mut first = vec![0; 4 << 10];
    let length = client.peek(&mut first).await?;
    let connection = Connection {
        first_bytes: String::from_utf8_lossy(&first[..length]).into_owned(),
        rules: rules.clone(),
        passed: AtomicU64::new(0),
    };
    rules
        .wait_for(|rule| connection.fault(rule) != Fault::Blackhole)
        .await
        .map_err(io::Error::other)?;
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let reset = tokio::select! {
        reset = pump(from_client, to_server, false, &connection) => reset,
        reset = pump(from_server, to_client, true, &connection) => reset,
    };
    if reset {
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
        socket2::SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
    }
    Ok(())
}

/// Forwards data in one direction. Returns whether the connection should end with a reset.
async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    down: bool,
    connection: &Connection,
) -> bool {
    let mut rules = connection.rules.clone();
    let passed = &connection.passed;
    let mut buffer = vec![0; 16 << 10];
    let mut dead = false;
    // An empty read is the end of the connection.
    let mut delayed: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    loop {
        let fault = connection.fault(&rules.borrow_and_update());
        dead |= fault == Fault::HalfOpen && down;
        let mut limit = buffer.len();
        match fault {
            Fault::Reset => return true,
            Fault::Blackhole => {
                if rules.changed().await.is_err() {
                    return false;
                }
                continue;
            }
            Fault::CutAt(at) => {
                limit = limit.min(at.saturating_sub(passed.load(Ordering::Relaxed)) as usize)
            }
            Fault::Bandwidth(bytes) => limit = limit.min((bytes / 20).max(1) as usize),
            Fault::None | Fault::HalfOpen | Fault::Delay(_) => {}
        }
        if limit == 0 {
            return false;
        }
        let due = delayed.front().map(|(due, _)| *due);
        let has_ended = delayed.back().is_some_and(|(_, data)| data.is_empty());
        let read = tokio::select! {
            biased;
            changed = rules.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return false,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let data = delayed.pop_front().map(|(_, data)| data).unwrap_or_default();
                if data.is_empty() || !dead && to.write_all(&data).await.is_err() {
                    return false;
                }
                continue;
            }
            read = from.read(&mut buffer[..limit]), if !has_ended && delayed.len() < DELAYED_MAX => read,
        };
        let read = read.unwrap_or_default();
        if read > 0 && matches!(fault, Fault::Bandwidth(_)) {
            sleep(Duration::from_millis(50)).await;
        }
        passed.fetch_add(read as u64, Ordering::Relaxed);
        if let Fault::Delay(delay) = fault {
            delayed.push_back((Instant::now() + delay, buffer[..read].to_vec()));
        } else if due.is_some() {
            delayed.push_back((Instant::now(), buffer[..read].to_vec()));
        } else if read == 0 || !dead && to.write_all(&buffer[..read]).await.is_err() {
            return false;
        }
    }
}
