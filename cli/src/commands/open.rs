//! `etcdr open`: serves a recovery point from a temporary etcd and API server until Ctrl-C.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcdr_recovery::drill::open::{self, ApiServerRequest, OpenRequest};
use etcdr_recovery::drill::{Caller, EtcdChoice};
use etcdr_schemas::message::quote;
use etcdr_schemas::report::OpenReport;
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_setup::support::stop::{Interrupted, StopFlag};

use super::objects;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{child, context, output, progress, resolve, scratch};

/// The time allowed for removing the sandbox after a stop signal.
const SANDBOX_TEARDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Browse a backup in a temporary etcd and API server
///
/// Restores a recovery point into a sandbox and serves it on a private Unix socket. Ctrl-C stops
/// the servers and removes the sandbox. Leases do not expire while it runs. With --kube-apiserver,
/// you get read-only access with `kubectl get`, `describe` and `diff`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr open latest
  etcdr open @02:40 --kube-apiserver /usr/local/bin/kube-apiserver")]
pub(super) struct Args {
    /// Recovery point, snapshot file or data directory. A recovery point is latest, latest~N, a
    /// snapshot ID or a unique part of one, @TIME, @rREVISION or now. With a change archive, the
    /// last three select an exact point in time
    #[arg(value_name = "NAME|FILE")]
    from: String,

    /// Also start this kube-apiserver binary, and print a KUBECONFIG for it
    ///
    /// Use a `kube-apiserver` binary that matches the cluster's version.
    ///
    /// The temporary cluster does not include webhook configurations, conversion webhooks or remote
    /// APIServices. Because there are no conversion webhooks, you must request each custom resource
    /// in the API version that it is stored in. The temporary API server does not connect to nodes
    /// or pods.
    ///
    /// The generated kubeconfig allows you to get, list and watch objects. With Kubernetes 1.30 and
    /// later, it also allows the dry-run writes that `kubectl diff` needs. An admission policy
    /// rejects all other writes.
    ///
    /// You will see some objects that are not part of the backup. To enforce the kubeconfig's
    /// permissions, etcdr adds a policy, a role and bindings named `etcdr-open`. The API server
    /// also creates its usual objects at startup.
    #[arg(long, value_name = "PATH")]
    kube_apiserver: Option<PathBuf>,

    /// The API server's EncryptionConfiguration file, for values that are encrypted at rest
    #[arg(long, value_name = "FILE", requires = "kube_apiserver")]
    encryption_config: Option<PathBuf>,

    /// Serve etcd on a private Unix socket. With `--socket=false`, it listens on a loopback port,
    /// where every user of this host can read the data
    #[arg(long, value_name = "BOOL")]
    #[arg(action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true", hide_possible_values = true)]
    socket: bool,

    /// Directory to create the sandbox in [config: drills.sandbox]
    #[arg(long, value_name = "DIR")]
    sandbox: Option<PathBuf>,

    /// Directory that contains the etcd binary. If it has several versions, the newest is used
    /// [config: drills.etcd_bin_dirs]
    #[arg(long, value_name = "DIR", env = "ETCD_BIN_DIR", value_delimiter = ':')]
    etcd_bin_dir: Vec<PathBuf>,

    #[command(flatten)]
    point: PointFlags,

    /// Additional flags for the API server
    #[arg(last = true, value_name = "FLAG", requires = "kube_apiserver")]
    flags: Vec<String>,
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let request = self.build_request(global)?;
        let create_file = || {
            std::fs::create_dir_all(&request.sandbox)?;
            scratch::create_file_in(&request.sandbox)
        };
        let lookup = RecoveryPointLookup::new(global, self.point);
        let reference = resolve::parse_backup_reference(global, Path::new(&self.from))?;
        let source = lookup.find_and_build_source(&reference, &create_file).await?.value;

        let caller = Caller {
            clock: Arc::new(context::now),
            progress: progress::for_stderr(global.quiet),
            stop: stop.clone(),
            starter: Some(child::child_process_launcher()),
            nonce: u64::from_le_bytes(context::random_bytes()?),
            tool_version: context::VERSION.to_owned(),
            by: None,
        };

        drop(stop.request_grace_period(SANDBOX_TEARDOWN_TIMEOUT));
        // The servers receive Ctrl-C too, so check for a stop first: their exit is then not a
        // failure.
        let mut running = tokio::select! {
            biased;
            () = stop.raised() => return Err(Interrupted.into()),
            running = Box::pin(open::open(&lookup.resolver, source, &request, &caller)) => running?,
        };

        output::print_notices(&running.notices, false);
        if !self.socket && !global.quiet {
            output::print_notice(&NoticeKind::OpenLocalAccess.with(
                "all users of this host can connect to this etcd, because of --socket=false",
            ));
        }
        output::print(global.output, running.report.clone(), render_text)?;

        tokio::select! {
            biased;
            () = stop.raised() => Ok(ExitCode::Done),
            error = running.wait_for_exit() => Err(error.into()),
        }
    }

    /// Builds the request from the flags, with defaults from the `drills` settings.
    fn build_request(&self, global: &Global) -> Result<OpenRequest> {
        let drills = &global.settings.config.drills;
        let bin_dirs = if self.etcd_bin_dir.is_empty() {
            drills.etcd_bin_dirs.iter().map(PathBuf::from).collect()
        } else {
            self.etcd_bin_dir.clone()
        };

        // The paths must be absolute, because the servers run in the sandbox directory.
        let bin_dirs =
            bin_dirs.iter().map(|dir| context::absolute_path(dir)).collect::<Result<_, _>>()?;
        let sandbox = self.sandbox.clone().or_else(|| drills.sandbox.as_ref().map(PathBuf::from));

        Ok(OpenRequest {
            sandbox: sandbox.unwrap_or_else(std::env::temp_dir),
            etcd: EtcdChoice { dirs: bin_dirs, path: std::env::var_os("PATH"), minor: None },
            socket: self.socket,
            api_server: self
                .kube_apiserver
                .as_deref()
                .map(|path| self.build_api_server_request(path))
                .transpose()?,
        })
    }

    /// Builds the request to start the kube-apiserver binary at `program`.
    fn build_api_server_request(&self, program: &Path) -> Result<ApiServerRequest> {
        if !program.is_file() {
            let what = format!("kube-apiserver binary not found: {}", program.display());
            let next = "Set --kube-apiserver to the path of a binary that matches the cluster's \
                Kubernetes version.";
            return Err(CliError::usage(what, next).into());
        }

        let config_path =
            self.encryption_config.as_deref().map(context::absolute_path).transpose()?;
        let config_flag = config_path
            .iter()
            .map(|file| format!("--encryption-provider-config={}", file.display()));
        Ok(ApiServerRequest {
            program: context::absolute_path(program)?,
            flags: config_flag.chain(self.flags.iter().cloned()).collect(),
            encryption: objects::read_encryption_config(config_path.as_deref())?,
            token: context::random_hex::<24>()?,
        })
    }
}

fn render_text(OpenReport { source, revision, endpoint, kubeconfig }: &OpenReport) -> String {
    let kubeconfig = kubeconfig.as_ref().map(|file| format!("\nexport KUBECONFIG={}", quote(file)));
    format!(
        "# Serving {source} (revision {revision}) until Ctrl-C. In another shell, run:\nexport \
         ETCDCTL_ENDPOINTS={}{}",
        quote(endpoint),
        kubeconfig.unwrap_or_default()
    )
}
