//! Reserves TCP ports for the servers that tests start.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use tokio::net::TcpSocket;

/// The ports to choose from. They lie below the ephemeral range that outgoing connections use.
const PORTS: Range<u16> = 10_000..30_000;
/// The number of ports that one reservation, and so one file descriptor, covers.
const BLOCK_SIZE: u16 = 200;

/// Returns an unused TCP port, which no other call in any process returns while this process lives.
///
/// # Panics
/// Panics if no port is free.
#[must_use]
pub fn free_port() -> u16 {
    static POOL: Mutex<PortPool> = Mutex::new(PortPool::new());
    POOL.lock().unwrap_or_else(PoisonError::into_inner).take().expect("a free port")
}

/// Blocks of ports that are reserved until the pool is dropped.
struct PortPool {
    reservations: Vec<UnixDatagram>,
    unused: Range<u16>,
}

impl PortPool {
    const fn new() -> Self {
        Self { reservations: Vec::new(), unused: 0..0 }
    }

    fn take(&mut self) -> Option<u16> {
        loop {
            if let Some(port) = self.unused.find(|port| can_bind(*port)) {
                return Some(port);
            }

            let mut starts = PORTS.step_by(BLOCK_SIZE.into());
            let (start, reservation) = starts.find_map(|start| Some((start, reserve(start)?)))?;
            self.reservations.push(reservation);
            self.unused = start..start + BLOCK_SIZE;
        }
    }
}

/// Reserves the block that begins at `start`, or returns `None` if it is taken.
///
/// Like a port, an abstract socket name belongs to the network namespace, is shared by all users,
/// and is released when its process dies.
fn reserve(start: u16) -> Option<UnixDatagram> {
    let name = net::SocketAddr::from_abstract_name(format!("etcdr-test-ports-{start}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// Returns `true` if the port can be bound.
///
/// The socket must not listen. If another thread forks at this instant, the child holds a copy of
/// the socket until it calls `exec`. A listening copy would keep the real server from binding the
/// port, and would accept a test's first connection only to reset it.
fn can_bind(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("SO_REUSEADDR");
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;
    use crate::process::command;

    /// Pools share nothing but the kernel, so two of them behave like two processes.
    #[test]
    fn separate_pools_never_return_the_same_port() {
        let mut pools = [PortPool::new(), PortPool::new()];
        let count = usize::from(BLOCK_SIZE) * 3;
        let ports: BTreeSet<_> = (0..count).map(|n| pools[n % 2].take().unwrap()).collect();
        assert_eq!(ports.len(), count);
    }

    #[test]
    fn port_of_another_server_is_passed_over() {
        let mut pool = PortPool::new();
        let occupied = pool.take().unwrap();
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, occupied)).unwrap();
        pool.unused.start = occupied;
        assert_ne!(pool.take(), Some(occupied));
    }

    #[test]
    fn checked_port_accepts_no_connection_while_other_threads_start_processes() {
        let port = free_port();
        let done = AtomicBool::new(false);
        let failures = thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        command("true").status().unwrap();
                    }
                });
            }

            let is_unused = || can_bind(port) && TcpStream::connect(("127.0.0.1", port)).is_err();
            let failures = (0..10_000).filter(|_| !is_unused()).count();
            done.store(true, Ordering::Relaxed);
            failures
        });
        assert_eq!(failures, 0);
    }
}
