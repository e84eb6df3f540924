//! A TCP proxy that simulates network faults: dropped, stalled or slow connections, and outages.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The fault that the proxy injects. Byte limits apply to the total of all connections in both
/// directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Forwards all data.
    None,
    /// Closes any connection that would exceed this many bytes.
    CutAfter(u64),
    /// Stops forwarding at the read that exceeds this many bytes, but keeps connections open.
    StallAfter(u64),
    /// Limits each direction of a connection to this many bytes per second.
    Slow(u64),
}

/// A running TCP proxy, which stops when dropped.
#[derive(Debug)]
pub struct Proxy {
    /// The proxy's address, such as `127.0.0.1:1234`.
    pub address: String,
    stop: Arc<AtomicBool>,
    transferred: Arc<AtomicU64>,
    connections: Arc<Connections>,
}

/// The proxy's connections, and whether an outage is being simulated.
#[derive(Debug, Default)]
struct Connections {
    is_cut: AtomicBool,
    sockets: Mutex<Vec<TcpStream>>,
}

impl Connections {
    /// Registers a connection so that it can be cut later. During an outage, registers nothing and
    /// returns `false`.
    fn try_register(&self, sockets: [&TcpStream; 2]) -> bool {
        let mut open_sockets = self.sockets.lock().expect("no thread panics with it");
        if self.is_cut.load(Ordering::Relaxed) {
            return false;
        }
        open_sockets.extend(sockets.into_iter().filter_map(|socket| socket.try_clone().ok()));
        true
    }
}

impl Proxy {
    /// Starts a proxy for `upstream` (`host:port`).
    ///
    /// # Panics
    /// Panics if no port is free.
    #[must_use]
    pub fn start(upstream: &str, fault: Fault) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (stop, transferred, connections) = Default::default();
        let proxy = Self { address, stop, transferred, connections };

        let stop = Arc::clone(&proxy.stop);
        let transferred = Arc::clone(&proxy.transferred);
        let connections = Arc::clone(&proxy.connections);
        let upstream = upstream.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                if let Ok(server) = TcpStream::connect(&upstream)
                    && connections.try_register([&client, &server])
                {
                    start_forwarding(&client, &server, fault, &transferred, &stop);
                }
            }
        });
        proxy
    }

    /// Starts an outage: closes all connections, and closes new ones immediately.
    ///
    /// # Panics
    /// Panics if a proxy thread has panicked.
    pub fn cut(&self) {
        let mut open_sockets = self.connections.sockets.lock().expect("no thread panics with it");
        self.connections.is_cut.store(true, Ordering::Relaxed);
        for socket in open_sockets.drain(..) {
            // The connection may already be closed.
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    /// Ends the outage, so that new connections succeed.
    pub fn heal(&self) {
        self.connections.is_cut.store(false, Ordering::Relaxed);
    }

    /// Returns the number of bytes transferred so far, in both directions.
    #[must_use]
    pub fn bytes_transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // Wake the accept loop so that it sees the flag.
        drop(TcpStream::connect(&self.address));
    }
}

fn start_forwarding(
    client: &TcpStream,
    server: &TcpStream,
    fault: Fault,
    transferred: &Arc<AtomicU64>,
    stop: &Arc<AtomicBool>,
) {
    for (from, to) in [(client, server), (server, client)] {
        let (Ok(from), Ok(to)) = (from.try_clone(), to.try_clone()) else { return };
        let transferred = Arc::clone(transferred);
        let stop = Arc::clone(stop);
        thread::spawn(move || forward_bytes(from, to, fault, &transferred, &stop));
    }
}

fn forward_bytes(
    mut from: TcpStream,
    mut to: TcpStream,
    fault: Fault,
    transferred: &AtomicU64,
    stop: &AtomicBool,
) {
    let mut buffer = [0; 4096];
    while let Ok(read_len @ 1..) = from.read(&mut buffer) {
        let read_bytes = u64::try_from(read_len).unwrap_or(0);
        let total_before = transferred.fetch_add(read_bytes, Ordering::Relaxed);
        let forward_len = match fault {
            Fault::CutAfter(limit) if total_before + read_bytes > limit => {
                limit.saturating_sub(total_before)
            }
            _ => read_bytes,
        };

        match fault {
            Fault::StallAfter(limit) if total_before + read_bytes > limit => {
                block_until_stopped(stop);
            }
            Fault::Slow(rate) => {
                thread::sleep(Duration::from_micros(read_bytes * 1_000_000 / rate.max(1)));
            }
            _ => {}
        }

        let forward_len = usize::try_from(forward_len).unwrap_or(read_len);
        if to.write_all(&buffer[..forward_len]).is_err() || forward_len < read_len {
            break;
        }
    }

    drop(from.shutdown(Shutdown::Both));
    drop(to.shutdown(Shutdown::Both));
}

/// Blocks until the proxy is stopped, which keeps the caller's connection open but idle.
fn block_until_stopped(stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(20));
    }
}
