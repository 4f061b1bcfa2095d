//! A TCP proxy that can be cut. While it is cut, nothing is delivered and nothing is closed, as
//! with packet loss.

use futures::stream::{FuturesUnordered, StreamExt};
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) struct Link {
    pub(super) address: SocketAddr,
    pub(super) is_cut: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl Link {
    pub(super) async fn to(server: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, (is_cut, mut state), mut task) =
            (listener.local_addr()?, watch::channel(false), JoinSet::new());
        task.spawn(async move {
            let mut connections = FuturesUnordered::new();
            while state.wait_for(|is_cut| !is_cut).await.is_ok() {
                tokio::select! {
                    _ = state.changed() => {}
                    Some(_) = connections.next() => {}
                    Ok((client, _)) = listener.accept() => {
                        connections.push(forward(client, server.clone()));
                    }
                }
            }
        });
        Ok(Self { address, is_cut, _task: task })
    }
}

async fn forward(mut client: TcpStream, server: String) -> io::Result<(u64, u64)> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await
}
