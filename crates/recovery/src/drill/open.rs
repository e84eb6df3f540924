//! Serves a recovery point from a temporary etcd in a sandbox, for browsing.
//!
//! The copy has the same revisions and revision history as its source. Authentication is disabled,
//! and leases last at least a year so that no key expires while the copy is in use.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_server::ApiServer;
use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::lookup::{Resolver, Source};
use etcdr_node::{ClusterOptions, LocalCluster, MemberSpec, socket_peer_url};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::patch::{Patch, apply};
use etcdr_restore_engine::buckets;
use etcdr_restore_engine::check::records;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Target};
use etcdr_restore_engine::replay::lease_row;
use etcdr_schemas::report::OpenReport;
use etcdr_schemas::{HasNotices as _, Message, Notice, NoticeLevel};
use tokio::task::spawn_blocking;

use super::boot::{backend_quota_flag, member_ready_timeout};
use super::request::{Caller, EtcdChoice};
use super::runner::database_path;
use super::sandbox::{Sandbox, clean};
use crate::Error;
use crate::restore::open_unconfirmed;

mod api_server;
mod isolation;

pub use api_server::ApiServerRequest;

/// The name of the only etcd member.
const MEMBER_NAME: &str = "open";
/// The minimum TTL of the leases in the copy: one year.
const MIN_LEASE_TTL_SECONDS: i64 = 365 * 86_400;
/// The interval between checks on a child process.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The options for opening a recovery point.
pub struct OpenRequest {
    /// The directory in which the sandbox is created.
    pub sandbox: PathBuf,
    /// The locations to search for etcd. The newest version is used.
    pub etcd: EtcdChoice,
    /// Whether etcd listens on a Unix socket in the sandbox instead of the loopback interface.
    pub socket: bool,
    /// The Kubernetes API server to start on top of etcd, if any.
    pub api_server: Option<ApiServerRequest>,
}

/// A recovery point that is being served. Dropping it stops the processes and then removes the
/// sandbox.
pub struct TemporaryCluster {
    /// The endpoint, kubeconfig and revision of the copy.
    pub report: OpenReport,
    /// The warnings and notes.
    pub notices: Vec<Notice>,
    api_server: Option<ApiServer>,
    etcd: LocalCluster,
    _sandbox: Sandbox,
}

/// Restores `source` into a sandbox, and starts etcd and the optional API server on it.
///
/// # Errors
/// Fails if the restore fails or a process does not start. No process or file is left behind.
pub async fn open(
    resolver: &Resolver<'_>,
    source: Source<BuiltPoint>,
    request: &OpenRequest,
    caller: &Caller,
) -> Result<TemporaryCluster, Error> {
    let (source, _built_database) = open_unconfirmed(resolver, source, false).await?;
    let binary = request
        .etcd
        .locate_binaries()
        .await?
        .into_iter()
        .max_by_key(etcdr_node::EtcdBinary::version);
    let binary = binary.ok_or_else(|| {
        Error::unfit(
            "cannot find an etcd binary",
            "Install etcd, or use --etcd-bin-dir to specify the directory that contains it.",
        )
    })?;

    clean(&request.sandbox, false).await;
    let sandbox = Sandbox::create(&request.sandbox, &format!("open-{:016x}", caller.nonce));
    let sandbox = sandbox.map_err(|abort| {
        Error::unfit(format!("cannot create the sandbox: {}", abort.found), abort.advice)
    })?;

    let data_dir = sandbox.path().join(MEMBER_NAME);
    let planned = source.plan(restore_options(&data_dir, caller)?)?;
    let clock = Arc::clone(&caller.clock);
    let progress = Arc::clone(&caller.progress);
    let plan = planned.carry_out(clock, progress, &caller.stop).await?.plan;
    let db_path = database_path(&data_dir);
    let db_size = spawn_blocking(move || extend_leases_and_disable_auth(&db_path))
        .await
        .map_err(Error::from)??;

    let options = ClusterOptions {
        ready_timeout: member_ready_timeout(db_size),
        // Any web page could use the JSON gateway, which has no protection against that.
        extra_args: vec![backend_quota_flag(db_size), "--enable-grpc-gateway=false".to_owned()],
        sockets: request.socket.then(|| sandbox.path().to_owned()),
        starter: caller.starter.clone(),
        ..ClusterOptions::default()
    };
    let etcd =
        LocalCluster::start(&binary, &[MemberSpec::new(MEMBER_NAME, data_dir)], &options).await?;
    let endpoint = etcd.connect_options(0)?.endpoint;

    let mut warnings = plan.notices_at(NoticeLevel::Warning);
    let mut api_server = None;
    if let Some(server_request) = &request.api_server {
        let copy = isolation::SandboxKubernetesData::isolate(
            etcd.client(0).await?,
            &server_request.encryption,
        )
        .await?;
        warnings.extend(copy.check_secrets_readable().await?);
        let mut server =
            ApiServer::start(server_request, &endpoint, copy.key_prefix, sandbox.path(), caller)?;
        warnings.extend(server.grant_read_access(&copy).await?);
        api_server = Some(server);
    }
    let kubeconfig = api_server.as_ref().map(ApiServer::write_kubeconfig).transpose()?;
    let report = OpenReport { source: plan.source, revision: plan.revision, endpoint, kubeconfig };

    Ok(TemporaryCluster { report, notices: warnings, api_server, etcd, _sandbox: sandbox })
}

impl TemporaryCluster {
    /// Waits until etcd or the API server exits, and returns the reason.
    pub async fn wait_for_exit(&mut self) -> Error {
        loop {
            if let Err(error) = self.etcd.check_alive(0).await {
                return error.into();
            }
            let Some(api_server) = &mut self.api_server else {
                tokio::time::sleep(PROCESS_POLL_INTERVAL).await;
                continue;
            };
            if let Err(error) = api_server.expect_alive_for(PROCESS_POLL_INTERVAL).await {
                return error;
            }
        }
    }
}

fn restore_options(data_dir: &Path, caller: &Caller) -> Result<RestoreOptions, Error> {
    let name = MEMBER_NAME.to_owned();
    let data_dir = data_dir.to_owned();
    let cluster =
        InitialCluster::parse(&format!("{MEMBER_NAME}={}", socket_peer_url(MEMBER_NAME)))?;
    let token = format!("etcdr-open-{:016x}", caller.nonce);
    let targets = vec![Target { name, data_dir, wal_dir: None, advertise: None }];
    let options =
        RestoreOptions::new("etcdr open".into(), cluster, token, targets, (caller.clock)());
    Ok(RestoreOptions { bump: Bump::None, ..options })
}

/// Extends the lease TTLs and disables authentication. Returns the database size in bytes.
fn extend_leases_and_disable_auth(path: &Path) -> etcdr_restore_engine::Result<u64> {
    let db = Db::open(LocalFile::open(path)?)?;
    let leases = records(&db)?
        .leases
        .into_iter()
        .map(|(id, ttl)| lease_row(id, ttl.max(MIN_LEASE_TTL_SECONDS)));
    let auth = [(buckets::auth::ENABLED.to_vec(), vec![0])];

    let insert =
        [(buckets::LEASE.to_vec(), leases.collect()), (buckets::AUTH.to_vec(), auth.into())];
    apply(path, &Patch { insert: insert.into(), ..Patch::default() })?;
    Ok(db.size())
}

impl Error {
    /// Creates the error of a sandbox or an API server that is unfit for a recovery point.
    fn unfit(problem: impl Into<String>, advice: impl Into<Message>) -> Self {
        etcdr_backup::Error::Unfit { what: problem.into(), next: advice.into() }.into()
    }
}
