//! `etcdr demo`: takes back a deletion in a temporary cluster on this host, and then destroys and
//! restores that cluster.

mod objects;
mod stage_log;
mod steps;
mod terminal;

use std::path::PathBuf;
use std::sync::OnceLock;

use etcdr_node::EtcdBinary;
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::DemoReport;
use steps::DemoSetup;

use crate::failure::{FailureContext as _, Result};
use crate::options::Global;
use crate::output;

/// Back up, destroy and restore a temporary etcd cluster
///
/// Starts its own etcd and an agent in a temporary directory. It finds a bad edit and a deletion,
/// puts the deleted object back, destroys the cluster, and restores it up to the last write. It
/// touches nothing else and cleans up afterward, even on Ctrl-C.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of Kubernetes-like keys to write
    #[arg(
        long,
        default_value_t = 2_000,
        value_parser = clap::value_parser!(u32).range(100..=2_000_000)
    )]
    keys: u32,

    /// Directory that contains the etcd binary [default: search PATH]
    #[arg(long, value_name = "DIR", env = "ETCD_BIN_DIR")]
    etcd_bin_dir: Option<PathBuf>,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let path = std::env::var_os("PATH");
        let etcd_binary = EtcdBinary::locate(self.etcd_bin_dir.as_deref(), path.as_deref()).await?;

        let dir = tempfile::Builder::new().prefix("etcdr-demo-").tempdir()?;
        DEMO_DIR.get_or_init(|| dir.path().to_owned());

        let setup =
            DemoSetup { key_count: self.keys, etcd_binary, root_dir: dir.path().to_owned() };
        let report = steps::run(&setup, global.quiet).await?;
        dir.close().context("cannot remove the demo's temporary directory")?;

        let identical = report.identical;
        output::print(global.output, report, render_conclusion)?;
        Ok(if identical { ExitCode::Done } else { ExitCode::Failed })
    }
}

/// The demo's temporary directory, once it has been created.
static DEMO_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Removes the demo's temporary directory. Call this after all threads have exited, because a write
/// that was still in progress after a signal may have recreated the directory.
pub(crate) fn remove_demo_dir() {
    if let Some(dir) = DEMO_DIR.get() {
        let _ = std::fs::remove_dir_all(dir);
    }
}

/// Renders the verdict and the next step.
fn render_conclusion(report: &DemoReport) -> String {
    if !report.identical {
        return "\nTHE RESTORED CLUSTER DIFFERS FROM THE ORIGINAL. Please report this bug.".into();
    }
    "\nThe three new members have every key, up to the last write.\n\n\
     To protect your own cluster, install an agent next to each etcd member:\n  \
     etcdr agent install --help"
        .to_owned()
}
