//! A socket that is read in bursts.
//!
//! A server sends every change separately, and each packet wakes the task that polls the socket. At
//! ten thousand transactions per second, the wakeups cost more than the reads, and the server bears
//! part of that cost. A busy socket is therefore deregistered from the reactor. The kernel buffers
//! the incoming data, which is read every two milliseconds until the traffic drops. The same
//! happens between the cycles of a steady load, for as long as the socket's gate is closed.

use crate::limits::{BURST_BYTES_PER_MS, BURST_PAUSE};
use std::future::Future;
use std::io::{self, ErrorKind, Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};
use untorn_pg_client::read_gate::ReadGate;

/// The socket of a replication connection.
pub struct BurstSocket {
    socket: Socket,
    /// Expires when a deregistered socket should be read again.
    pause: Pin<Box<Sleep>>,
    load: Load,
    gate: Arc<ReadGate>,
    /// An intermediate read buffer. The caller's buffer would have to be zeroed before every read.
    buffer: Box<[u8]>,
}

/// The size of one read: many frames per system call.
pub const READ_BYTES: usize = 64 << 10;

enum Socket {
    /// Incoming data wakes the reader.
    Registered(TcpStream),
    /// Incoming data causes no wakeup. The reader checks after each pause.
    Deregistered(std::net::TcpStream),
    /// Registering or deregistering the socket failed.
    Lost,
}

/// A socket's throughput, reevaluated every few milliseconds.
struct Load {
    since: Instant,
    bytes: usize,
    is_high: bool,
}

impl Load {
    /// Whether the last measured period was busy. Starts a new period after two milliseconds.
    fn is_high(&mut self) -> bool {
        let millis = self.since.elapsed().as_millis();
        if millis >= 2 {
            let is_high = self.bytes as u128 >= BURST_BYTES_PER_MS as u128 * millis;
            *self = Self { since: Instant::now(), bytes: 0, is_high };
        }
        self.is_high
    }
}

impl BurstSocket {
    #[must_use]
    pub fn new(socket: TcpStream, gate: Arc<ReadGate>) -> Self {
        let since = Instant::now();
        let load = Load { since, bytes: 0, is_high: false };
        let buffer = vec![0; READ_BYTES].into_boxed_slice();
        Self {
            socket: Socket::Registered(socket),
            pause: Box::pin(sleep_until(since)),
            load,
            gate,
            buffer,
        }
    }

    /// Deregisters the socket from the reactor.
    fn deregister(&mut self) -> io::Result<()> {
        if let Socket::Registered(socket) = std::mem::replace(&mut self.socket, Socket::Lost) {
            self.socket = Socket::Deregistered(socket.into_std()?);
        }
        self.pause.as_mut().reset(Instant::now() + BURST_PAUSE);
        Ok(())
    }

    /// Registers the socket with the reactor again.
    fn register(&mut self) -> io::Result<()> {
        if let Socket::Deregistered(socket) = std::mem::replace(&mut self.socket, Socket::Lost) {
            self.socket = Socket::Registered(TcpStream::from_std(socket)?);
        }
        Ok(())
    }
}

impl AsyncRead for BurstSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if this.gate.is_closed(cx.waker()) {
                return Poll::Pending;
            }
            match &mut this.socket {
                Socket::Registered(socket) => {
                    let before = into.filled().len();
                    if let Poll::Ready(read) = Pin::new(socket).poll_read(cx, into) {
                        this.load.bytes += into.filled().len() - before;
                        return Poll::Ready(read);
                    }
                    // The socket is drained. If it is busy, a timer replaces the reactor's wakeups.
                    if !this.gate.on_drained() && !this.load.is_high() {
                        return Poll::Pending;
                    }
                    this.deregister()?;
                }
                Socket::Deregistered(socket) => {
                    // The timer stays expired until it is reset, so a burst continues until the
                    // socket is drained.
                    ready!(this.pause.as_mut().poll(cx));
                    let capacity = into.remaining().min(this.buffer.len());
                    match socket.read(&mut this.buffer[..capacity]) {
                        Ok(read) => {
                            into.put_slice(&this.buffer[..read]);
                            this.load.bytes += read;
                            return Poll::Ready(Ok(()));
                        }
                        Err(error) if error.kind() == ErrorKind::Interrupted => {}
                        Err(error) if error.kind() != ErrorKind::WouldBlock => {
                            return Poll::Ready(Err(error));
                        }
                        Err(_) if this.gate.on_drained() => {}
                        Err(_) if this.load.is_high() => {
                            this.pause.as_mut().reset(Instant::now() + BURST_PAUSE)
                        }
                        // The traffic has dropped, so each packet may wake the reader again.
                        Err(_) => this.register()?,
                    }
                }
                Socket::Lost => return Poll::Ready(Err(ErrorKind::NotConnected.into())),
            }
        }
    }
}

impl AsyncWrite for BurstSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        loop {
            match &mut this.socket {
                Socket::Registered(socket) => return Pin::new(socket).poll_write(cx, from),
                Socket::Deregistered(socket) => match socket.write(from) {
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    // A writer that waits for buffer space needs a wakeup.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => this.register()?,
                    written => return Poll::Ready(written),
                },
                Socket::Lost => return Poll::Ready(Err(ErrorKind::NotConnected.into())),
            }
        }
    }

    /// Does nothing, because writes are not buffered here.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.socket, Socket::Deregistered(_)) {
            self.register()?;
        }
        match &mut self.socket {
            Socket::Registered(socket) => Pin::new(socket).poll_shutdown(cx),
            Socket::Deregistered(_) | Socket::Lost => {
                Poll::Ready(Err(ErrorKind::NotConnected.into()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    async fn pair() -> (TcpStream, BurstSocket) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        server.set_nodelay(true).unwrap();
        (server, BurstSocket::new(listener.accept().await.unwrap().0, Arc::default()))
    }

    impl BurstSocket {
        fn is_deregistered(&self) -> bool {
            matches!(self.socket, Socket::Deregistered(_))
        }

        /// Forces the load to be high or low for a while.
        fn set_load(&mut self, is_high: bool) {
            self.load = Load { since: Instant::now() + Duration::from_secs(60), bytes: 0, is_high };
        }
    }

    #[tokio::test]
    async fn a_busy_socket_is_deregistered_and_loses_nothing() {
        let (mut server, mut bursts) = pair().await;
        bursts.set_load(true);
        let sent = tokio::spawn(async move {
            for number in 0..5_000_u32 {
                server.write_all(&number.to_be_bytes()).await.unwrap();
                if number % 500 == 0 {
                    tokio::time::sleep(Duration::from_millis(3)).await;
                }
            }
            assert_eq!(server.read_u8().await.unwrap(), 7);
        });
        for number in 0..5_000_u32 {
            assert_eq!(bursts.read_u32().await.unwrap(), number);
        }
        assert!(bursts.is_deregistered(), "the server's first pause deregisters it");
        bursts.write_u8(7).await.unwrap();
        sent.await.unwrap();
        assert_eq!(bursts.read(&mut [0]).await.unwrap(), 0, "end of file is detected");
        assert!(bursts.is_deregistered());
    }

    #[tokio::test]
    async fn a_socket_is_deregistered_only_while_it_is_busy() {
        let (mut server, mut bursts) = pair().await;
        assert!(futures::poll!(std::pin::pin!(bursts.read_u8())).is_pending());
        assert!(!bursts.is_deregistered());
        bursts.set_load(true);
        assert!(futures::poll!(std::pin::pin!(bursts.read_u8())).is_pending());
        assert!(bursts.is_deregistered());
        bursts.set_load(false);
        let later = tokio::spawn(async move {
            tokio::time::sleep(BURST_PAUSE * 5).await;
            server.write_u8(1).await.unwrap();
        });
        assert_eq!(bursts.read_u8().await.unwrap(), 1, "new data wakes the reader again");
        assert!(!bursts.is_deregistered());
        later.await.unwrap();
    }

    #[tokio::test]
    async fn a_shutdown_leaves_the_socket_readable() {
        let (mut server, mut bursts) = pair().await;
        bursts.shutdown().await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        server.write_u8(1).await.unwrap();
        assert_eq!(bursts.read_u8().await.unwrap(), 1);
    }

    #[test]
    fn the_load_is_that_of_the_last_milliseconds() {
        let ago = |millis| Instant::now() - Duration::from_millis(millis);
        let mut load = Load { since: ago(10), bytes: 1 << 30, is_high: false };
        assert!(load.is_high());
        assert!(load.is_high(), "until the next evaluation");
        load.since = ago(10);
        assert!(!load.is_high(), "no data arrived");
    }
}
