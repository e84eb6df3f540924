//! Simulated networks in which tests can partition nodes from each other.
//!
//! [`Network`] puts a proxy in front of each address. The proxy identifies the caller through
//! `/proc`, because all callers run on this host and all peers of a member use the same address.
//! [`Bridge`] instead gives each simulated host its own network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io, thread};

use crate::fleet::wait_until;
use crate::process::{BackgroundProcess, command, run_to_exit, wrap_command};
use crate::{namespaces, skip};

/// A set of TCP proxies that can partition any two nodes. The proxies run until the test ends.
#[derive(Debug, Clone, Default)]
pub struct Network(Arc<Mutex<NetworkState>>);

/// The partitions and open connections of a [`Network`].
#[derive(Debug, Default)]
struct NetworkState {
    /// The pairs of node names that cannot reach each other.
    partitions: BTreeSet<[String; 2]>,
    /// The node names, client socket and server socket of each open connection, by connection ID.
    connections: BTreeMap<u64, ([String; 2], TcpStream, TcpStream)>,
    last_connection_id: u64,
}

fn sorted_pair(first: &str, second: &str) -> [String; 2] {
    let mut pair = [first.to_owned(), second.to_owned()];
    pair.sort();
    pair
}

impl Network {
    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock().expect("no thread panics with it")
    }

    /// Starts a proxy for `upstream` (`host:port`) and returns the proxy's address. `name`
    /// identifies the node or storage backend behind the proxy.
    ///
    /// # Panics
    /// Panics if no port is free.
    #[must_use]
    pub fn add_proxy(&self, name: &str, upstream: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();

        let network = self.clone();
        let name = name.to_owned();
        let upstream = upstream.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let port = client.peer_addr().map_or(0, |address| address.port());
                let caller = find_caller(port).unwrap_or_default();
                if let Ok(server) = TcpStream::connect(&upstream) {
                    // A connection across a partition is dropped.
                    let _ = network.forward_connection(sorted_pair(&caller, &name), client, server);
                }
            }
        });
        address
    }

    fn forward_connection(
        &self,
        node_pair: [String; 2],
        client: TcpStream,
        server: TcpStream,
    ) -> io::Result<()> {
        let pipes = [
            (client.try_clone()?, server.try_clone()?),
            (server.try_clone()?, client.try_clone()?),
        ];

        let mut state = self.state();
        if state.partitions.contains(&node_pair) {
            return Ok(());
        }
        state.last_connection_id += 1;
        let id = state.last_connection_id;
        state.connections.insert(id, (node_pair, client, server));
        drop(state);

        for (mut from, mut to) in pipes {
            let network = self.clone();
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
                network.state().connections.remove(&id);
            });
        }
        Ok(())
    }

    /// Partitions two nodes, or a node and a storage backend. Open connections between them are
    /// closed, and new ones are dropped.
    pub fn partition(&self, first: &str, second: &str) {
        let node_pair = sorted_pair(first, second);
        let mut state = self.state();
        for (_, client, server) in
            state.connections.values().filter(|(pair, ..)| *pair == node_pair)
        {
            let _ = (client.shutdown(Shutdown::Both), server.shutdown(Shutdown::Both));
        }
        state.partitions.insert(node_pair);
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.state().partitions.clear();
    }
}

/// Returns the name of the node whose etcd or etcdr process owns the connection from `port`.
fn find_caller(port: u16) -> Option<String> {
    let local_address = format!("0100007F:{port:04X}");
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    // Most rows are closed connections, which accumulate at about a thousand per minute.
    let matching_lines = table.lines().filter(|line| line.contains(&local_address));
    let mut rows = matching_lines.map(|line| line.split_whitespace().collect::<Vec<_>>());
    // A closed connection has no socket inode (column 9), and its port may have been reused.
    let row =
        rows.find(|row| row.get(1) == Some(&local_address.as_str()) && row.get(9) != Some(&"0"))?;
    let socket = format!("socket:[{}]", row.get(9)?);

    let owns_socket = |process: &Path| {
        let files = process.join("fd").read_dir().into_iter().flatten().flatten();
        files
            .filter_map(|file| file.path().read_link().ok())
            .any(|link| link.as_os_str() == &*socket)
    };

    let mut processes = Path::new("/proc").read_dir().ok()?.flatten().map(|entry| entry.path());
    processes.find_map(|process| {
        let name = parse_node_name(&fs::read_to_string(process.join("cmdline")).ok()?)?;
        owns_socket(&process).then_some(name)
    })
}

/// Extracts the node name `a` from the NUL-separated command line of `etcd --name=a` or `etcdr node
/// --config /dir/a.yaml`.
fn parse_node_name(cmdline: &str) -> Option<String> {
    let mut args = cmdline.split('\0');
    let program = args.next()?.rsplit('/').next()?.to_owned();
    args.find_map(|arg| {
        let name = match program.as_str() {
            "etcd" => arg.strip_prefix("--name="),
            "etcdr" => arg.strip_suffix(".yaml").and_then(|file| file.rsplit('/').next()),
            _ => None,
        };
        name.map(str::to_owned)
    })
}

// Simulated hosts: one network namespace per host, connected by a bridge in another namespace.

/// The network namespace of a simulated host, identified by the PID of a process inside it.
#[derive(Debug, Clone, Copy)]
pub struct Namespace(u32);

impl Namespace {
    /// Returns a command that runs `inner` in this namespace.
    #[must_use]
    pub fn enter(self, inner: &Command) -> Command {
        wrap_command(
            inner,
            &["nsenter", "-U", "-n", "--preserve-credentials", "-t", &self.0.to_string()],
        )
    }

    /// Brings the host's network interface up or down.
    pub fn set_connected(self, connected: bool) {
        self.run_ip(if connected { "link set eth0 up" } else { "link set eth0 down" });
    }

    fn run_ip(self, commands: &str) {
        run_to_exit(&mut self.enter(command("ip").args(["-batch", "-"])), commands.as_bytes())
            .assert_ok();
    }
}

/// An isolated network of simulated hosts, which exists until it is dropped.
#[derive(Debug)]
pub struct Bridge {
    /// The namespace and IP address of each host.
    pub hosts: Vec<(Namespace, String)>,
    keepalive_processes: Vec<BackgroundProcess>,
}

impl Bridge {
    /// Creates a network of `count` hosts. If namespaces are unavailable, records a skip and
    /// returns `None`.
    ///
    /// # Panics
    /// Panics if the network cannot be set up.
    #[must_use]
    pub fn new(count: usize, log: &Path) -> Option<Self> {
        if !namespaces::available() || !skip::has_tools(&["ip"]) {
            return None;
        }

        let mut bridge = Self { hosts: Vec::new(), keepalive_processes: Vec::new() };
        let switch = bridge.create_namespace(command("unshare").arg("-Urn"), log);
        switch.run_ip("link add switch type bridge\nlink set switch up");

        for number in 1..=count {
            let host =
                bridge.create_namespace(&mut switch.enter(command("unshare").arg("-n")), log);
            switch.run_ip(&format!(
                "link add port{number} type veth peer name eth0 netns {}",
                host.0
            ));
            switch.run_ip(&format!("link set port{number} master switch up"));
            let address = format!("10.0.0.{number}");
            host.run_ip(&format!("address add {address}/24 dev eth0\nlink set lo up"));
            host.set_connected(true);
            bridge.hosts.push((host, address));
        }
        Some(bridge)
    }

    /// Creates a namespace with `unshare`, and leaves a process in it to keep the namespace alive.
    fn create_namespace(&mut self, unshare: &mut Command, log: &Path) -> Namespace {
        let process = BackgroundProcess::start(
            unshare.args(["sh", "-c", "echo ready; exec sleep 3600"]),
            log,
        );
        wait_until("there is a namespace", || process.log().contains("ready"), || process.log());
        let namespace = Namespace(process.id());
        self.keepalive_processes.push(process);
        namespace
    }
}
