//! A moment as a running etcd, to look at: restored into a sandbox, and gone with it.
//!
//! The copy has the revisions and the history of its source. Its leases last for a year, so that
//! no key ends while somebody looks, and its authentication is off.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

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

use super::boot::{patience, quota_flag};
use super::rehearsal::database;
use super::request::{Caller, EtcdChoice};
use super::sandbox::{Sandbox, clean};
pub use crate::Error;
use crate::recovery::restore::Opened;
use api_server::ApiServer;

mod api_server;
mod copy;

pub use api_server::ApiServerRequest;

/// The name of the one member.
const MEMBER: &str = "open";
/// Time to live of every lease, in seconds.
const A_YEAR: i64 = 365 * 86_400;
/// Time between two looks at a program.
const POLL: Duration = Duration::from_millis(200);

/// How a moment is opened.
pub struct OpenRequest {
    /// Where the sandbox is made.
    pub sandbox: PathBuf,
    /// Where etcd is looked for; the newest one is started.
    pub etcd: EtcdChoice,
    /// Whether etcd listens on a socket in the sandbox, and not on loopback.
    pub socket: bool,
    /// The API server that is started on it.
    pub api_server: Option<ApiServerRequest>,
}

/// A moment that answers. Dropping it ends the programs, and then removes their files.
pub struct Running {
    /// Where it answers.
    pub report: OpenReport,
    /// What a person must know.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    api_server: Option<ApiServer>,
    etcd: LocalCluster,
    _sandbox: Sandbox,
}

/// Restores a source, and starts the programs.
///
/// # Errors
/// [`Error`]; nothing is left then.
pub async fn open(
    source: Opened,
    request: &OpenRequest,
    caller: &Caller,
) -> Result<Running, Error> {
    let binary =
        request.etcd.locate().await?.into_iter().max_by_key(etcdr_node::EtcdBinary::version);
    let binary = binary.ok_or_else(|| {
        Error::unfit(
            "cannot find an etcd binary",
            "Install etcd, or use --etcd-bin-dir to specify the directory that contains it.",
        )
    })?;
    clean(&request.sandbox, false).await;
    let sandbox = Sandbox::make(&request.sandbox, &format!("open-{:016x}", caller.nonce));
    let sandbox = sandbox.map_err(|abort| {
        Error::unfit(format!("cannot create the sandbox: {}", abort.found), abort.next)
    })?;
    let data_dir = sandbox.path().join(MEMBER);
    let planned = source.plan(restore_options(&data_dir, caller)?)?;
    let (clock, progress) = (Arc::clone(&caller.clock), Arc::clone(&caller.progress));
    let plan = planned.carry_out(clock, progress, &caller.stop).await?.plan;
    let db = database(&data_dir);
    let size = spawn_blocking(move || prepare(&db)).await.map_err(Error::from)??;
    let options = ClusterOptions {
        ready_timeout: patience(size),
        extra_args: vec![quota_flag(size)],
        sockets: request.socket.then(|| sandbox.path().to_owned()),
        starter: caller.starter.clone(),
        ..ClusterOptions::default()
    };
    let etcd = LocalCluster::start(&binary, &[MemberSpec::new(MEMBER, data_dir)], &options).await?;
    let endpoint = etcd.connect_options(0)?.endpoint;
    let mut warnings = plan.notices_at(NoticeLevel::Warning);
    let mut api_server = None;
    if let Some(wanted) = &request.api_server {
        let copy = copy::Store::isolate(etcd.client(0).await?, &wanted.encryption).await?;
        warnings.extend(copy.unreadable_secrets().await?);
        let mut started = ApiServer::start(wanted, &endpoint, copy.prefix, sandbox.path(), caller)?;
        warnings.extend(started.let_reader_in(&copy).await?);
        api_server = Some(started);
    }
    let kubeconfig = api_server.as_ref().map(ApiServer::write_kubeconfig).transpose()?;
    let report = OpenReport { source: plan.source, revision: plan.revision, endpoint, kubeconfig };
    Ok(Running {
        report,
        warnings: Vec::new(),
        notices: Vec::new(),
        api_server,
        etcd,
        _sandbox: sandbox,
    }
    .with_notices(warnings))
}

impl Running {
    /// Waits until one of the programs ends, and says why.
    pub async fn ended(&mut self) -> Error {
        loop {
            if let Err(error) = self.etcd.check_alive(0).await {
                return error.into();
            }
            let Some(api_server) = &mut self.api_server else {
                tokio::time::sleep(POLL).await;
                continue;
            };
            if let Err(error) = api_server.runs_for(POLL).await {
                return error;
            }
        }
    }
}

fn restore_options(data_dir: &Path, caller: &Caller) -> Result<RestoreOptions, Error> {
    let (name, data_dir) = (MEMBER.to_owned(), data_dir.to_owned());
    let cluster = InitialCluster::parse(&format!("{MEMBER}={}", socket_peer_url(MEMBER)))?;
    let token = format!("etcdr-open-{:016x}", caller.nonce);
    let targets = vec![Target { name, data_dir, wal_dir: None, advertise: None }];
    let options =
        RestoreOptions::new("etcdr open".into(), cluster, token, targets, (caller.clock)());
    Ok(RestoreOptions { bump: Bump::None, ..options })
}

/// Raises the leases and switches authentication off. Gives the bytes of the database.
fn prepare(path: &Path) -> etcdr_restore_engine::Result<u64> {
    let db = Db::open(LocalFile::open(path)?)?;
    let leases = records(&db)?.leases.into_iter().map(|(id, ttl)| lease_row(id, ttl.max(A_YEAR)));
    let auth = [(buckets::auth::ENABLED.to_vec(), vec![0])];
    let insert =
        [(buckets::LEASE.to_vec(), leases.collect()), (buckets::AUTH.to_vec(), auth.into())];
    apply(path, &Patch { insert: insert.into(), ..Patch::default() })?;
    Ok(db.size())
}

impl Error {
    fn unfit(what: impl Into<String>, next: impl Into<Message>) -> Self {
        let (next, next_parts) = next.into().into_fields();
        Self::Unfit { what: what.into(), next, next_parts }
    }
}

etcdr_schemas::has_notices!(Running { warnings: Warning });
