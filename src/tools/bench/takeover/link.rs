//! A TCP proxy that can be cut. While it is cut, nothing is delivered and nothing is closed, as
//! with packet loss.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) struct Link {
    pub(super) address: SocketAddr,
    /// Connections are cut if their first bytes contain this text.
    cut: watch::Sender<Option<String>>,
    _task: JoinSet<()>,
}

impl Link {
    pub(super) async fn to(server: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, (cut, state), mut task) =
            (listener.local_addr()?, watch::channel(None), JoinSet::new());
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, server.clone(), state.clone()));
            }
        });
        Ok(Self { address, cut, _task: task })
    }

    pub(super) fn cut(&self) {
        self.cut_mentioning("");
    }

    pub(super) fn cut_mentioning(&self, text: &str) {
        self.cut.send_replace(Some(text.to_owned()));
    }

    pub(super) fn restore(&self) {
        self.cut.send_replace(None);
    }
}

async fn forward(
    mut client: TcpStream,
    server: String,
    mut cut: watch::Receiver<Option<String>>,
) -> io::Result<()> {
    let mut first = Vec::with_capacity(4 << 10);
    client.read_buf(&mut first).await?;
    let text = String::from_utf8_lossy(&first).into_owned();
    let is_cut = |cut: &Option<String>| cut.as_ref().is_some_and(|cut| text.contains(cut));
    let mut copying = pin!(async {
        let mut server = TcpStream::connect(server).await?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        server.write_all(&first).await?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
    });
    while cut.wait_for(|cut| !is_cut(cut)).await.is_ok() {
        tokio::select! {
            biased;
            _ = cut.changed() => {}
            result = &mut copying => return result,
        }
    }
    Ok(())
}

/// Returns unused ports below the ephemeral range, where no outgoing connection takes a server's
/// port while it is down.
pub(super) fn free_ports() -> impl Iterator<Item = u16> {
    (2_000 + (std::process::id() % 500) as u16 * 16..)
        .filter(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
}
