//! `etcdr demo`: backs up, destroys and restores a temporary cluster on this host, and prints the
//! duration of each step.

mod objects;
mod stage_log;
mod steps;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use etcdr_node::EtcdBinary;
use etcdr_schemas::ExitCode;
use etcdr_schemas::message::quote;
use etcdr_schemas::report::DemoReport;
use steps::DemoSetup;

use crate::failure::{FailureContext as _, Result};
use crate::options::Global;
use crate::{context, output};

/// Back up, destroy and restore a temporary etcd cluster
///
/// Starts its own etcd in a temporary directory, saves and verifies a snapshot, destroys the data,
/// restores it and compares the result. It touches nothing else and cleans up afterward, even on
/// Ctrl-C.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of Kubernetes-like keys to write
    #[arg(
        long,
        default_value_t = 20_000,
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
        let current_dir = context::absolute_path(Path::new("."))?;
        output::print(global.output, report, |report| render_conclusion(report, &current_dir))?;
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

/// Renders the verdict and the suggested next steps. The commands use absolute paths, so they work
/// in any directory.
fn render_conclusion(report: &DemoReport, current_dir: &Path) -> String {
    let verdict = if report.identical {
        "The restored three-member cluster has exactly the same data as the original."
    } else {
        "THE RESTORED CLUSTER DIFFERS FROM THE ORIGINAL. Please report this bug."
    };
    let quoted_path = |name: &str| quote(&current_dir.join(name).display().to_string());
    let repository = quote(&format!("file://{}", current_dir.join("etcdr-repository").display()));

    format!(
        "\n{verdict}\n\nTo back up your own cluster:\n  \
         etcdr keygen --dir {keys}\n  \
         export ETCDR_REPOSITORY={repository} ETCDR_IDENTITY={identity}\n  \
         etcdr init --recipient {recipient}\n  \
         etcdr snapshot save --endpoints ENDPOINT --cacert CA_FILE --cert CERT_FILE \
         --key KEY_FILE\n  \
         etcdr verify latest\n  \
         etcdr restore now --dry-run --all-members {new} \
         --initial-cluster a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,\
         c=https://10.0.0.3:2380\n\
         Replace these placeholders in the commands:\n  \
         ENDPOINT   etcd's client URL, such as https://127.0.0.1:2379\n  \
         CA_FILE    etcd's CA certificate; for http://, omit --cacert, --cert and --key\n  \
         CERT_FILE  your client certificate\n  \
         KEY_FILE   the private key of the client certificate",
        keys = quoted_path("etcdr-keys"),
        identity = quoted_path("etcdr-keys/identity.txt"),
        recipient = quoted_path("etcdr-keys/recipient.txt"),
        new = quoted_path("etcd-new"),
    )
}
