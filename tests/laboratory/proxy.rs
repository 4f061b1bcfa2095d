//! A small TCP proxy that injects network faults.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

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
    /// Delays all data.
    Delay(Duration),
}

/// A proxy that listens on its own port. Dropping it closes every connection.
pub struct Proxy {
    /// The port that it listens on, at 127.0.0.1.
    pub port: u16,
    fault: watch::Sender<Fault>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy to a port on 127.0.0.1.
    pub async fn to(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listen_port = listener.local_addr().unwrap().port();
        let (fault, faults) = watch::channel(Fault::None);
        let task = tokio::spawn(async move {
            loop {
                let Ok((client, _)) = listener.accept().await else { return };
                tokio::spawn(connection(
                    client,
                    SocketAddr::from(([127, 0, 0, 1], port)),
                    faults.clone(),
                ));
            }
        });
        Self { port: listen_port, fault, task }
    }

    /// Sets the current fault.
    pub fn set_fault(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connection(client: TcpStream, to: SocketAddr, faults: watch::Receiver<Fault>) {
    let Ok(server) = TcpStream::connect(to).await else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let sockets = Arc::new((
        socket2::SockRef::from(&client).try_clone(),
        socket2::SockRef::from(&server).try_clone(),
    ));
    let passed = Arc::new(AtomicU64::new(0));
    let ((from_client, to_client), (from_server, to_server)) =
        (client.into_split(), server.into_split());
    let up = pump(from_client, to_server, false, faults.clone(), Arc::clone(&passed));
    let down = pump(from_server, to_client, true, faults.clone(), passed);
    let reset = tokio::select! {
        reset = up => reset,
        reset = down => reset,
    };
    if reset && let (Ok(client), Ok(server)) = &*sockets {
        let _ = (client.set_linger(Some(Duration::ZERO)), server.set_linger(Some(Duration::ZERO)));
    }
}

/// Forwards data in one direction. Returns whether the connection should end with a reset.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    down: bool,
    mut faults: watch::Receiver<Fault>,
    passed: Arc<AtomicU64>,
) -> bool {
    let mut buffer = vec![0; 16 << 10];
    let mut dead = false;
    loop {
        let fault = *faults.borrow_and_update();
        dead |= fault == Fault::HalfOpen && down;
        let mut limit = buffer.len();
        match fault {
            Fault::Reset => return true,
            Fault::Blackhole => {
                if faults.changed().await.is_err() {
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
        let read = tokio::select! {
            biased;
            changed = faults.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return false,
            },
            read = from.read(&mut buffer[..limit]) => read,
        };
        let Ok(read @ 1..) = read else { return false };
        match fault {
            Fault::Delay(delay) => sleep(delay).await,
            Fault::Bandwidth(_) => sleep(Duration::from_millis(50)).await,
            _ => {}
        }
        passed.fetch_add(read as u64, Ordering::Relaxed);
        if !dead && to.write_all(&buffer[..read]).await.is_err() {
            return false;
        }
    }
}
