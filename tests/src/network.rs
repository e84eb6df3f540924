//! A network between the nodes of a fleet, in which any two can be parted.
//!
//! Each address gets a proxy in front of it. Who calls, it finds out from `/proc`: all of them call
//! from this machine, and a member has one address for all others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io, thread};

use crate::fleet::until;
use crate::process::{Running, command, finish, wrapped};
use crate::{namespaces, skip};

/// The network; its proxies run until the test ends.
#[derive(Debug, Clone, Default)]
pub struct Network(Arc<Mutex<Lines>>);

/// What is parted, and what is connected.
#[derive(Debug, Default)]
struct Lines {
    parted: BTreeSet<[String; 2]>,
    open: BTreeMap<u64, ([String; 2], TcpStream, TcpStream)>,
    opened: u64,
}

fn pair(one: &str, other: &str) -> [String; 2] {
    let mut pair = [one.to_owned(), other.to_owned()];
    pair.sort();
    pair
}

impl Network {
    fn lines(&self) -> MutexGuard<'_, Lines> {
        self.0.lock().expect("no thread panics with it")
    }

    /// Puts a proxy in front of `upstream`, `host:port`, and gives its address. It belongs to the
    /// node, or the store, of this name.
    ///
    /// # Panics
    /// When no port can be had.
    #[must_use]
    pub fn front(&self, name: &str, upstream: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (network, name, upstream) = (self.clone(), name.to_owned(), upstream.to_owned());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let port = client.peer_addr().map_or(0, |address| address.port());
                let who = caller(port).unwrap_or_default();
                if let Ok(server) = TcpStream::connect(&upstream) {
                    // One that is parted is dropped.
                    let _ = network.join(pair(&who, &name), client, server);
                }
            }
        });
        address
    }

    fn join(&self, ends: [String; 2], client: TcpStream, server: TcpStream) -> io::Result<()> {
        let pipes = [
            (client.try_clone()?, server.try_clone()?),
            (server.try_clone()?, client.try_clone()?),
        ];
        let mut lines = self.lines();
        if lines.parted.contains(&ends) {
            return Ok(());
        }
        lines.opened += 1;
        let number = lines.opened;
        lines.open.insert(number, (ends, client, server));
        drop(lines);
        for (mut from, mut to) in pipes {
            let network = self.clone();
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
                network.lines().open.remove(&number);
            });
        }
        Ok(())
    }

    /// Parts two nodes, or a node and a store: what is connected breaks, and nothing new gets
    /// through.
    pub fn part(&self, one: &str, other: &str) {
        let ends = pair(one, other);
        let mut lines = self.lines();
        for (_, client, server) in lines.open.values().filter(|(open, ..)| *open == ends) {
            let _ = (client.shutdown(Shutdown::Both), server.shutdown(Shutdown::Both));
        }
        lines.parted.insert(ends);
    }

    /// Everything gets through again.
    pub fn heal(&self) {
        self.lines().parted.clear();
    }
}

/// The node whose etcd or etcdr has a connection from this port.
fn caller(port: u16) -> Option<String> {
    let from = format!("0100007F:{port:04X}");
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    // Most rows are connections that are over: a thousand a minute.
    let lines = table.lines().filter(|line| line.contains(&from));
    let mut rows = lines.map(|line| line.split_whitespace().collect::<Vec<_>>());
    // A connection that is over has no socket any more, and its port may be in use again.
    let row = rows.find(|row| row.get(1) == Some(&from.as_str()) && row.get(9) != Some(&"0"))?;
    let socket = format!("socket:[{}]", row.get(9)?);
    let has = |process: &Path| {
        let files = process.join("fd").read_dir().into_iter().flatten().flatten();
        files
            .filter_map(|file| file.path().read_link().ok())
            .any(|link| link.as_os_str() == &*socket)
    };
    let mut processes = Path::new("/proc").read_dir().ok()?.flatten().map(|entry| entry.path());
    processes.find_map(|process| {
        let name = node_of(&fs::read_to_string(process.join("cmdline")).ok()?)?;
        has(&process).then_some(name)
    })
}

/// The node that a process is of: `etcd --name=a`, or `etcdr node --config /place/a.yaml`.
fn node_of(command: &str) -> Option<String> {
    let mut words = command.split('\0');
    let program = words.next()?.rsplit('/').next()?.to_owned();
    words.find_map(|word| {
        let name = match program.as_str() {
            "etcd" => word.strip_prefix("--name="),
            "etcdr" => word.strip_suffix(".yaml").and_then(|file| file.rsplit('/').next()),
            _ => None,
        };
        name.map(str::to_owned)
    })
}

// Hosts on one machine: a network namespace for each, joined by a bridge in one more.

/// The network of one host.
#[derive(Debug, Clone, Copy)]
pub struct Namespace(u32);

impl Namespace {
    /// The command, run on this host.
    #[must_use]
    pub fn enter(self, inner: &Command) -> Command {
        wrapped(
            inner,
            &["nsenter", "-U", "-n", "--preserve-credentials", "-t", &self.0.to_string()],
        )
    }

    /// Pulls the cable of this host, or plugs it in again.
    pub fn set_connected(self, connected: bool) {
        self.ip(if connected { "link set eth0 up" } else { "link set eth0 down" });
    }

    fn ip(self, lines: &str) {
        finish(&mut self.enter(command("ip").args(["-batch", "-"])), lines.as_bytes()).ok();
    }
}

/// Hosts that reach one another and nothing else, until this is dropped.
#[derive(Debug)]
pub struct Bridge {
    /// Each host with its address.
    pub hosts: Vec<(Namespace, String)>,
    holders: Vec<Running>,
}

impl Bridge {
    /// Returns `None`, and records a skip, where namespaces are unavailable.
    ///
    /// # Panics
    /// When the network cannot be set up.
    #[must_use]
    pub fn new(count: usize, log: &Path) -> Option<Self> {
        if !namespaces::available() || !skip::has_tools(&["ip"]) {
            return None;
        }
        let mut bridge = Self { hosts: Vec::new(), holders: Vec::new() };
        let switch = bridge.hold(command("unshare").arg("-Urn"), log);
        switch.ip("link add switch type bridge\nlink set switch up");
        for number in 1..=count {
            let host = bridge.hold(&mut switch.enter(command("unshare").arg("-n")), log);
            switch.ip(&format!("link add port{number} type veth peer name eth0 netns {}", host.0));
            switch.ip(&format!("link set port{number} master switch up"));
            let address = format!("10.0.0.{number}");
            host.ip(&format!("address add {address}/24 dev eth0\nlink set lo up"));
            host.set_connected(true);
            bridge.hosts.push((host, address));
        }
        Some(bridge)
    }

    /// A namespace lives as long as a process is in it.
    fn hold(&mut self, unshare: &mut Command, log: &Path) -> Namespace {
        let holder = Running::start(unshare.args(["sh", "-c", "echo ready; exec sleep 3600"]), log);
        until("there is a namespace", || holder.log().contains("ready"), || holder.log());
        let namespace = Namespace(holder.id());
        self.holders.push(holder);
        namespace
    }
}
