//! Runs a cluster of etcd processes on this host, for drills, demos and tests.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;
use crate::locate::EtcdBinary;
use crate::options::ConnectOptions;
use crate::process::{ChildProcess, ChildStarter, SpawnOptions};

/// The number of times that a single member is started before a port conflict is reported.
const MAX_PORT_CONFLICT_ATTEMPTS: u32 = 5;
const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster of etcd processes on this host. Dropping the cluster kills the processes.
#[derive(Debug)]
pub struct LocalCluster {
    binary: EtcdBinary,
    options: ClusterOptions,
    members: Vec<LocalMember>,
}

/// A member of a [`LocalCluster`], which may be running or stopped.
#[derive(Debug)]
struct LocalMember {
    name: String,
    /// The URL at which this process connects to the member.
    client_url: String,
    peer_url: String,
    args: Vec<String>,
    process: Option<ChildProcess>,
}

impl LocalCluster {
    /// Starts the members, and waits until each one is ready. A member is ready once a linearizable
    /// read, which needs a leader, succeeds or fails with an authentication error.
    ///
    /// If another process takes a chosen port before etcd binds it, a single-member cluster is
    /// restarted on other ports. A larger cluster is not, because its data directories may already
    /// contain the original ports.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if `specs` is empty, and [`Error::PortTaken`], [`Error::Run`] or
    /// [`Error::System`] if a member cannot be started. Returns [`Error::Died`] or
    /// [`Error::NotReady`], with the end of the log, if a member does not become ready.
    pub async fn start(
        binary: &EtcdBinary,
        specs: &[MemberSpec],
        options: &ClusterOptions,
    ) -> Result<Self, Error> {
        if specs.is_empty() {
            return Err(Error::Config { what: "a cluster needs at least one member".into() });
        }

        let max_attempts = if specs.len() == 1 { MAX_PORT_CONFLICT_ATTEMPTS } else { 1 };
        let mut attempt = 1;
        loop {
            match Self::start_without_retry(binary, specs, options).await {
                Err(Error::PortTaken { .. }) if attempt < max_attempts => attempt += 1,
                other => return other,
            }
        }
    }

    async fn start_without_retry(
        binary: &EtcdBinary,
        specs: &[MemberSpec],
        options: &ClusterOptions,
    ) -> Result<Self, Error> {
        let mut cluster = Self::launch(binary, specs, options)?;
        for index in 0..cluster.members.len() {
            cluster.wait_ready(index).await?;
        }
        Ok(cluster)
    }

    /// Starts the members without waiting for them to become ready.
    ///
    /// # Errors
    /// Returns [`Error::Run`] or [`Error::System`] if a member cannot be started.
    pub fn launch(
        binary: &EtcdBinary,
        specs: &[MemberSpec],
        options: &ClusterOptions,
    ) -> Result<Self, Error> {
        let members = plan_members(specs, options, &[])?;
        let mut cluster = Self { binary: binary.clone(), options: options.clone(), members };
        for index in 0..cluster.members.len() {
            cluster.spawn_member(index)?;
        }
        Ok(cluster)
    }

    /// Starts a member that has already been added to the cluster's membership, and returns its
    /// index without waiting for it to become ready. etcd creates the data directory.
    ///
    /// # Errors
    /// Returns [`Error::Run`] or [`Error::System`] if the member cannot be started.
    pub fn join(&mut self, spec: &MemberSpec) -> Result<usize, Error> {
        let existing_members: Vec<_> =
            self.members.iter().map(LocalMember::initial_cluster_entry).collect();
        let new_members =
            plan_members(std::slice::from_ref(spec), &self.options, &existing_members)?;
        self.members.extend(new_members);

        let index = self.members.len() - 1;
        self.spawn_member(index)?;
        Ok(index)
    }

    /// Stops tracking a member that has been removed from the cluster, and kills its process if it
    /// is still running.
    pub fn forget(&mut self, index: usize) {
        if index < self.members.len() {
            self.members.remove(index);
        }
    }

    /// Sets the etcd binary for members that are started later. Running members are not affected.
    pub fn use_binary(&mut self, binary: &EtcdBinary) {
        self.binary = binary.clone();
    }

    /// Returns the members' client URLs, in the order in which the members were specified.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_url.clone()).collect()
    }

    /// Returns the process IDs of the running members.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| member.process.as_ref()?.id()).collect()
    }

    /// Returns the command line of each member: the etcd binary, followed by its arguments.
    pub fn command_lines(&self) -> impl Iterator<Item = Vec<String>> {
        let program = self.binary.path().display().to_string();
        self.members
            .iter()
            .map(move |member| std::iter::once(&program).chain(&member.args).cloned().collect())
    }

    /// Returns the last lines of a member's log.
    #[must_use]
    pub fn log(&self, index: usize) -> String {
        let process = self.members.get(index).and_then(|member| member.process.as_ref());
        process.map(ChildProcess::last_stderr_lines).unwrap_or_default()
    }

    /// Returns the options for connecting to a member.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if `index` is out of range.
    pub fn connect_options(&self, index: usize) -> Result<ConnectOptions, Error> {
        let member = self.members.get(index).ok_or_else(|| unknown_member_index_error(index))?;
        Ok(self.options.connect.with_endpoint(&member.client_url))
    }

    /// Connects to a member.
    ///
    /// # Errors
    /// Returns an error if `index` is out of range or [`Client::connect`] fails.
    pub async fn client(&self, index: usize) -> Result<Client, Error> {
        Client::connect(&self.connect_options(index)?).await
    }

    /// Stops a member gracefully. The member keeps its index and can be restarted.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if `index` is out of range, and [`Error::System`] if the process
    /// cannot be stopped.
    pub async fn stop_member(&mut self, index: usize) -> Result<(), Error> {
        let grace = self.options.stop_grace;
        let member =
            self.members.get_mut(index).ok_or_else(|| unknown_member_index_error(index))?;
        match member.process.take() {
            Some(mut process) => process.stop(grace).await,
            None => Ok(()),
        }
    }

    /// Kills a member with SIGKILL to simulate a crash. The member keeps its index and can be
    /// restarted.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if `index` is out of range, and [`Error::System`] if the process
    /// cannot be killed.
    pub async fn kill_member(&mut self, index: usize) -> Result<(), Error> {
        let member =
            self.members.get_mut(index).ok_or_else(|| unknown_member_index_error(index))?;
        match member.process.take() {
            Some(mut process) => process.kill().await,
            None => Ok(()),
        }
    }

    /// Suspends a member with SIGSTOP, so that it stays alive but does not respond.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if `index` is out of range, and [`Error::System`] if the signal
    /// cannot be sent.
    pub fn freeze_member(&mut self, index: usize) -> Result<(), Error> {
        let member =
            self.members.get_mut(index).ok_or_else(|| unknown_member_index_error(index))?;
        member.process.as_mut().map_or(Ok(()), ChildProcess::suspend)
    }

    /// Restarts a stopped member on the same ports, and waits until it is ready.
    ///
    /// # Errors
    /// Returns the same errors as [`LocalCluster::start`].
    pub async fn start_member(&mut self, index: usize) -> Result<(), Error> {
        self.spawn_member(index)?;
        self.wait_ready(index).await
    }

    /// Stops all members, killing any that do not exit within the grace period.
    ///
    /// # Errors
    /// Returns [`Error::System`] if a process cannot be stopped.
    pub async fn stop(mut self) -> Result<(), Error> {
        for index in 0..self.members.len() {
            self.stop_member(index).await?;
        }
        Ok(())
    }

    /// Starts a member's process unless it has already been started.
    fn spawn_member(&mut self, index: usize) -> Result<(), Error> {
        let member =
            self.members.get_mut(index).ok_or_else(|| unknown_member_index_error(index))?;
        if member.process.is_some() {
            return Ok(());
        }

        // Remove the sockets left by a killed member, which etcd 3.4 would treat as still in use.
        if let Some(socket_dir) = &self.options.sockets {
            for port in ["2379", "2380"] {
                let _ = std::fs::remove_file(socket_dir.join(format!("{}:{port}", member.name)));
            }
        }

        let spawn_options = self.options.spawn_options();
        let process = ChildProcess::spawn(self.binary.path(), &member.args, &spawn_options)?;
        member.process = Some(process);
        Ok(())
    }

    /// Waits until a member responds to requests, whether or not it has a leader.
    ///
    /// # Errors
    /// Returns the same errors as [`LocalCluster::start`].
    pub async fn wait_up(&mut self, index: usize) -> Result<(), Error> {
        self.wait_until_probe_passes(index, probe_reachable).await
    }

    /// Waits until a member can serve linearizable reads.
    ///
    /// # Errors
    /// Returns the same errors as [`LocalCluster::start`].
    pub async fn wait_ready(&mut self, index: usize) -> Result<(), Error> {
        self.wait_until_probe_passes(index, probe_ready).await
    }

    /// Checks that a member's process has not exited unexpectedly.
    ///
    /// # Errors
    /// Returns [`Error::Died`] or [`Error::PortTaken`] if the process has exited, and
    /// [`Error::Config`] if `index` is out of range.
    pub async fn check_alive(&mut self, index: usize) -> Result<(), Error> {
        self.members
            .get_mut(index)
            .ok_or_else(|| unknown_member_index_error(index))?
            .check_alive()
            .await
    }

    /// Polls a member until `probe` succeeds, the process exits, or the ready timeout expires.
    async fn wait_until_probe_passes(
        &mut self,
        index: usize,
        probe: impl AsyncFn(&ConnectOptions) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let options = self.connect_options(index)?;
        let timeout = self.options.ready_timeout;
        let deadline = Instant::now() + timeout;
        let member =
            self.members.get_mut(index).ok_or_else(|| unknown_member_index_error(index))?;

        loop {
            member.check_alive().await?;

            let expired = tokio::time::sleep_until(deadline);
            let result = tokio::select! {
                result = probe(&options) => result,
                () = expired => Err(Error::Timeout {
                    endpoint: options.endpoint.clone(),
                    call: "readiness check",
                    after: timeout,
                }),
            };

            let Err(reason) = result else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(Error::NotReady {
                    member: member.name.clone(),
                    after: timeout,
                    reason: reason.to_string(),
                    log: member.last_log_lines(),
                });
            }
            tokio::time::sleep(MEMBER_POLL_INTERVAL).await;
        }
    }
}

impl LocalMember {
    /// Returns the member's `name=peer-url` entry for `--initial-cluster`.
    fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url)
    }

    fn last_log_lines(&self) -> String {
        self.process.as_ref().map(ChildProcess::last_stderr_lines).unwrap_or_default()
    }

    async fn check_alive(&mut self) -> Result<(), Error> {
        let Some(status) = self.process.as_mut().and_then(ChildProcess::try_exit_status) else {
            return Ok(());
        };

        // Give the log reader time to drain the final output from the pipe.
        tokio::time::sleep(MEMBER_POLL_INTERVAL).await;
        let member = self.name.clone();
        let log = self.last_log_lines();
        self.process = None;

        if log.contains("address already in use") {
            return Err(Error::PortTaken { member });
        }
        Err(Error::Died { member, status: status.to_string(), log })
    }
}

/// Checks that a member responds to requests. The probe does not log in, because a learner cannot
/// authenticate users, and it accepts an authentication error as a response.
async fn probe_reachable(options: &ConnectOptions) -> Result<(), Error> {
    let anonymous = ConnectOptions { user: None, password: None, ..options.clone() };
    match Client::connect(&anonymous).await?.status().await {
        Err(error) if !error.is_auth_error() => Err(error),
        _ => Ok(()),
    }
}

/// Checks that a member can serve a linearizable read. An authentication error counts as success,
/// since the member would serve an authorized user.
async fn probe_ready(options: &ConnectOptions) -> Result<(), Error> {
    let attempt = async {
        let client = Client::connect(options).await?;
        client.current_revision().await
    };
    match attempt.await {
        Err(error) if !error.is_auth_error() => Err(error),
        _ => Ok(()),
    }
}

fn unknown_member_index_error(index: usize) -> Error {
    Error::Config { what: format!("the local cluster has no member with index {index}") }
}

// Configuration of a local cluster.

/// The name, directories and URLs of a member to start.
#[derive(Debug, Clone)]
pub struct MemberSpec {
    /// The member name. For an existing data directory, this must be the name that the directory
    /// was created for.
    pub name: String,
    /// The data directory, which etcd creates if it does not exist.
    pub data_dir: PathBuf,
    /// The WAL directory, or `None` if the WAL is inside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The URL for client connections, or `None` to use a free loopback port.
    pub client_url: Option<String>,
    /// The URL for peer connections, or `None` to use a free loopback port. Members that were
    /// restored as one cluster must use the URLs that the restore wrote.
    pub peer_url: Option<String>,
}

impl MemberSpec {
    /// Creates a spec for a member that listens on free loopback ports.
    pub fn new(name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            data_dir: data_dir.into(),
            wal_dir: None,
            client_url: None,
            peer_url: None,
        }
    }
}

/// The TLS files with which members serve their client ports.
#[derive(Debug, Clone)]
pub struct ServerTls {
    /// The path of the PEM server certificate.
    pub cert: PathBuf,
    /// The path of the server's PEM private key.
    pub key: PathBuf,
    /// The path of the PEM CA bundle for verifying clients. If set, clients must present a
    /// certificate.
    pub client_ca: Option<PathBuf>,
}

/// Settings shared by all members of a [`LocalCluster`].
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// The maximum time to wait for a member to become ready.
    pub ready_timeout: Duration,
    /// The time that a member has to exit after SIGTERM before it is killed.
    pub stop_grace: Duration,
    /// The `--initial-cluster-token` for data directories that etcd creates.
    pub token: String,
    /// The TLS files for the client ports, or `None` to serve plain HTTP.
    pub tls: Option<ServerTls>,
    /// The TLS files, user and timeouts for connecting to the members. The endpoint is ignored.
    pub connect: ConnectOptions,
    /// Additional etcd flags for every member.
    pub extra_args: Vec<String>,
    /// A directory in which the members listen on Unix sockets instead of TCP ports. Only users
    /// with access to the directory can then connect, as clients or as peers.
    pub sockets: Option<PathBuf>,
    /// A wrapper that makes the members exit with this process, even if this process is killed.
    pub starter: Option<ChildStarter>,
    /// The members' nice value, from 0 (unchanged) to 19 (lowest priority). Requires `starter`.
    pub nice: u8,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            ready_timeout: Duration::from_secs(60),
            stop_grace: Duration::from_secs(10),
            token: "etcdr-local".into(),
            tls: None,
            connect: ConnectOptions::new(String::new()),
            extra_args: Vec::new(),
            sockets: None,
            starter: None,
            nice: 0,
        }
    }
}

impl ClusterOptions {
    fn spawn_options(&self) -> SpawnOptions {
        SpawnOptions {
            dir: self.sockets.clone(),
            starter: self.starter.clone(),
            nice: self.nice,
            ..SpawnOptions::default()
        }
    }
}

// Listen URLs and command-line flags.

/// The backend quota, set to etcd's recommended maximum database size. With the default of 2 GiB, a
/// larger database would raise a NOSPACE alarm.
const BACKEND_QUOTA_BYTES: u64 = 8 << 30;

/// Returns the peer URL of a member that listens on Unix sockets. etcd joins the URL's host and
/// path into a file name relative to its working directory.
#[must_use]
pub fn socket_peer_url(name: &str) -> String {
    format!("unix://{name}:2380")
}

/// Assigns any missing URLs, and builds each member's command line. `existing_members` holds the
/// `--initial-cluster` entries of the cluster to join, and is empty for a new cluster.
fn plan_members(
    specs: &[MemberSpec],
    options: &ClusterOptions,
    existing_members: &[String],
) -> Result<Vec<LocalMember>, Error> {
    let member_urls = match &options.sockets {
        Some(_) => specs.iter().map(|spec| ListenUrls::on_unix_sockets(&spec.name)).collect(),
        None => ListenUrls::on_tcp_ports(specs, options.tls.is_some())?,
    };

    let mut entries = existing_members.to_vec();
    for (spec, urls) in specs.iter().zip(&member_urls) {
        entries.push(format!("{}={}", spec.name, urls.peer));
    }
    let initial_cluster = InitialClusterFlags {
        members: entries.join(","),
        joins_existing: !existing_members.is_empty(),
    };

    let plan_member = |(spec, urls): (&MemberSpec, ListenUrls)| LocalMember {
        name: spec.name.clone(),
        args: build_member_args(spec, options, &urls, &initial_cluster),
        client_url: match &options.sockets {
            Some(dir) => format!("unix://{}/{}:2379", dir.display(), spec.name),
            None => urls.client,
        },
        peer_url: urls.peer,
        process: None,
    };
    Ok(specs.iter().zip(member_urls).map(plan_member).collect())
}

/// The client and peer URLs on which a member listens.
struct ListenUrls {
    client: String,
    peer: String,
}

impl ListenUrls {
    fn on_unix_sockets(name: &str) -> Self {
        Self { client: format!("unix://{name}:2379"), peer: socket_peer_url(name) }
    }

    fn on_tcp_ports(specs: &[MemberSpec], uses_tls: bool) -> Result<Vec<Self>, Error> {
        let mut unused_urls = free_urls(specs.len() * 2)?.into_iter();
        let mut choose_url = |configured: &Option<String>, scheme: &str| {
            let unused_url = unused_urls.next().unwrap_or_default().replace("http://", scheme);
            configured.clone().unwrap_or(unused_url)
        };

        let client_scheme = if uses_tls { "https://" } else { "http://" };
        let urls = specs.iter().map(|spec| Self {
            client: choose_url(&spec.client_url, client_scheme),
            peer: choose_url(&spec.peer_url, "http://"),
        });
        Ok(urls.collect())
    }
}

/// The values of `--initial-cluster` and `--initial-cluster-state`.
struct InitialClusterFlags {
    members: String,
    /// Whether the members are joining an existing cluster.
    joins_existing: bool,
}

/// Builds a member's etcd arguments, using only flags that etcd 3.4 to 3.7 all support.
fn build_member_args(
    spec: &MemberSpec,
    options: &ClusterOptions,
    urls: &ListenUrls,
    initial: &InitialClusterFlags,
) -> Vec<String> {
    let mut args = vec![
        format!("--name={}", spec.name),
        format!("--data-dir={}", spec.data_dir.display()),
        format!("--listen-client-urls={}", urls.client),
        format!("--advertise-client-urls={}", urls.client),
        format!("--listen-peer-urls={}", urls.peer),
        format!("--initial-advertise-peer-urls={}", urls.peer),
        format!("--initial-cluster={}", initial.members),
        format!("--initial-cluster-token={}", options.token),
        format!(
            "--initial-cluster-state={}",
            if initial.joins_existing { "existing" } else { "new" }
        ),
        format!("--quota-backend-bytes={BACKEND_QUOTA_BYTES}"),
        "--logger=zap".to_owned(),
        "--log-outputs=stderr".to_owned(),
    ];
    args.extend(spec.wal_dir.iter().map(|dir| format!("--wal-dir={}", dir.display())));

    if let Some(tls) = &options.tls {
        args.push(format!("--cert-file={}", tls.cert.display()));
        args.push(format!("--key-file={}", tls.key.display()));
        if let Some(ca) = &tls.client_ca {
            args.push(format!("--trusted-ca-file={}", ca.display()));
            args.push("--client-cert-auth=true".to_owned());
        }
    }

    if options.sockets.is_some() {
        // The gRPC gateway would derive the wrong path for the socket.
        args.push("--enable-grpc-gateway=false".to_owned());
    }

    args.extend(options.extra_args.iter().cloned());
    args
}

// Free ports.

/// Returns `count` loopback URLs with distinct free ports. The caller must handle the case that
/// another process takes a port before it is used.
///
/// # Errors
/// Returns [`Error::System`] if the operating system cannot allocate a port.
pub fn free_urls(count: usize) -> Result<Vec<String>, Error> {
    let system_error = |source| Error::System { action: "cannot find a free port", source };

    // Keep every listener open until the end, or the same port could be allocated twice.
    let listeners: Result<Vec<_>, _> =
        (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let listeners = listeners.map_err(system_error)?;

    listeners
        .iter()
        .map(|listener| {
            listener.local_addr().map(|address| format!("http://{address}")).map_err(system_error)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn free_urls_are_distinct() {
        let urls = free_urls(20).unwrap();
        assert_eq!(urls.iter().collect::<BTreeSet<_>>().len(), 20);
    }
}
