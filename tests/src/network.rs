//! Simulated networks in which tests can partition nodes from each other.
//!
//! [`Network`] puts a proxy in front of each address. The proxy identifies the caller through
//! `/proc`, because all callers run on this host and all peers of a member use the same address.
//! [`Bridge`] instead gives each simulated host its own network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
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
    /// The open connections, by connection ID.
    connections: BTreeMap<u64, Connection>,
    last_connection_id: u64,
}

/// A connection through a proxy.
#[derive(Debug)]
struct Connection {
    /// The node or storage backend behind the proxy.
    target: String,
    /// The ports of the caller and of the proxy.
    ports: [u16; 2],
    /// The calling node, once it has been looked up. The name is empty for any other caller.
    caller: Option<String>,
    sockets: Arc<[TcpStream; 2]>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        for socket in self.sockets.iter() {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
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
        let (sender, accepted) = mpsc::sync_channel(128);
        thread::spawn(move || listener.incoming().flatten().try_for_each(|it| sender.send(it)));
        thread::spawn(move || {
            // On a busy host, etcd redials faster than callers can be looked up one at a time.
            while let Ok(first) = accepted.recv() {
                let clients = std::iter::once(first).chain(accepted.try_iter());
                let ids: Vec<_> =
                    clients.flat_map(|client| network.connect(client, &name, &upstream)).collect();
                network.close_partitioned_connections();
                ids.into_iter().for_each(|id| network.forward(id));
            }
        });
        address
    }

    /// Connects to `upstream` on behalf of `client`, and returns the connection ID.
    fn connect(&self, client: TcpStream, target: &str, upstream: &str) -> io::Result<u64> {
        let connection = Connection {
            target: target.to_owned(),
            ports: [client.peer_addr()?.port(), client.local_addr()?.port()],
            caller: None,
            sockets: Arc::new([client, TcpStream::connect(upstream)?]),
        };
        let mut state = self.state();
        state.last_connection_id += 1;
        let id = state.last_connection_id;
        state.connections.insert(id, connection);
        Ok(id)
    }

    /// Starts to copy data in both directions, unless the connection has been closed.
    fn forward(&self, id: u64) {
        let sockets = self.state().connections.get(&id).map(|it| Arc::clone(&it.sockets));
        let Some(sockets) = sockets else { return };
        for (from, to) in [(0, 1), (1, 0)] {
            let (network, sockets) = (self.clone(), Arc::clone(&sockets));
            thread::spawn(move || {
                let _ = io::copy(&mut &sockets[from], &mut &sockets[to]);
                network.state().connections.remove(&id);
            });
        }
    }

    fn close_partitioned_connections(&self) {
        let state = self.state();
        if state.partitions.is_empty() {
            return;
        }
        let unknown = state.connections.iter().filter(|(_, it)| it.caller.is_none());
        let ports: BTreeMap<_, _> = unknown.map(|(id, it)| (*id, it.ports)).collect();
        drop(state);
        let callers = if ports.is_empty() { BTreeMap::new() } else { find_callers() };

        let NetworkState { partitions, connections, .. } = &mut *self.state();
        connections.retain(|id, Connection { target, caller, .. }| {
            if let Some(port) = ports.get(id) {
                *caller = Some(callers.get(port).cloned().unwrap_or_default());
            }
            caller.as_ref().is_none_or(|caller| !partitions.contains(&sorted_pair(caller, target)))
        });
    }

    /// Partitions two nodes, or a node and a storage backend. Open connections between them are
    /// closed, and new ones are dropped.
    pub fn partition(&self, first: &str, second: &str) {
        self.state().partitions.insert(sorted_pair(first, second));
        self.close_partitioned_connections();
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.state().partitions.clear();
    }
}

/// Returns the name of the node whose etcd or etcdr process owns each connection, by its local and
/// remote port.
fn find_callers() -> BTreeMap<[u16; 2], String> {
    let entries = |dir: &Path| dir.read_dir().into_iter().flatten().flatten().map(|it| it.path());
    let mut owners = BTreeMap::new();
    for process in entries(Path::new("/proc")) {
        let cmdline = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        let Some(name) = parse_node_name(&cmdline) else { continue };
        let links = entries(&process.join("fd")).flat_map(fs::read_link);
        owners.extend(links.map(|link| (link.display().to_string(), name.clone())));
    }

    let table = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
    // Most rows are closed connections. State 01 is an established one.
    let rows = table.lines().filter(|line| line.contains(" 01 ")).filter_map(|line| {
        let row: Vec<_> = line.split_whitespace().collect();
        let port =
            |column: usize| u16::from_str_radix(row.get(column)?.split_once(':')?.1, 16).ok();
        Some(([port(1)?, port(2)?], owners.get(&format!("socket:[{}]", row.get(9)?))?.clone()))
    });
    rows.collect()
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
