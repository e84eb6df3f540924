//! `etcdr snapshot restore FILE`: runs a normal restore with the flags and defaults of
//! `etcdutl snapshot restore`.

use std::path::PathBuf;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::plan::Bump;
use etcdr_schemas::{ExitCode, Subcommand, message};
use etcdr_setup::Error;
use etcdr_setup::support::stop::StopFlag;

use super::content::ContentFlags;
use super::replay::ReplayFlags;
use super::targets::{DEFAULT_PEER_URL, TargetFlags};
use super::{Args as RestoreArgs, parse_revision_bump};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;
use crate::resolve::PointFlags;

/// Restore a snapshot file, like `etcdutl snapshot restore`
///
/// Has the same flags as etcdutl, and separate runs produce the members of one cluster. Restore all
/// members with etcdr, because a member restored with etcdutl does not belong to the same cluster.
///
/// Unlike etcdutl, it bumps the revision of Kubernetes data by 1,000,000,000 and marks the earlier
/// revisions as compacted, because resumed watches would otherwise miss writes. If etcd has run on
/// an earlier restore into the directory, at a higher revision than the file's, that bump may be
/// too small. The command then exits with code 21, and prints the `etcdr restore` command to use.
///
/// It also exits with code 21 if the restored member would take the place of a member of a cluster
/// that is still serving. You can restore the members of a new cluster into new directories while
/// all of the old members are running.
///
/// `etcdr restore --file FILE` performs the same restore, but it bumps the revision of any data,
/// generates a new cluster token, and can restore all members at once.
///
/// If you run `snapshot restore FILE` a second time, it detects that the restore is already
/// complete and exits successfully.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot restore backup.db --data-dir /var/lib/etcd --name a \\
    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \\
    --initial-advertise-peer-urls http://10.0.0.1:2380")]
pub(in crate::commands) struct Args {
    /// Snapshot file or copy of member/snap/db; plain, .gz, .zst, .zip, .tar or .tar.gz
    file: PathBuf,

    /// Data directory to restore into [default: <name>.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// WAL directory [default: inside the data directory]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,

    /// Member name
    #[arg(long, value_name = "NAME", default_value = "default")]
    name: String,

    /// All members of the new cluster [default: <name>=http://localhost:2380]
    #[arg(long, value_name = "a=URL,b=URL,…")]
    initial_cluster: Option<String>,

    /// Cluster token
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,

    /// Peer URLs of this member; they must match --initial-cluster
    #[arg(long, value_name = "URL,…")]
    initial_advertise_peer_urls: Option<String>,

    /// Do not verify the checksum at the end of the snapshot (for a copy of member/snap/db)
    #[arg(long)]
    skip_hash_check: bool,

    /// Bump the revision by N, so that clients never see it go backward [default: 1000000000 with
    /// --mark-compacted for Kubernetes data, otherwise 0]
    #[arg(long, value_name = "N", value_parser = parse_revision_bump)]
    bump_revision: Option<Bump>,

    /// Mark all revisions before the bumped one as compacted
    #[arg(long)]
    mark_compacted: bool,

    /// Restore even if the old cluster is still serving
    #[arg(long)]
    force: bool,
}

impl Args {
    pub(in crate::commands) async fn run(
        self,
        global: &Global,
        stop: StopFlag,
    ) -> Result<ExitCode> {
        let is_snapshot_name = |text: &str| text.parse::<SnapshotName>().is_ok();
        if !self.file.exists() && self.file.to_str().is_some_and(is_snapshot_name) {
            return Err(CliError::usage(
                format!("no such file: {}", self.file.display()),
                message![
                    "Check the path. To restore a snapshot from a repository, use ",
                    Subcommand::Restore,
                    "."
                ],
            )
            .into());
        }

        let restored = RestoreArgs::from(self).run(global, stop).await;
        if let Err(error) = &restored
            && let Some(Error::Engine(EngineError::Digest { expected, actual })) =
                error.downcast_ref()
        {
            // Scripts written for etcd's tools match on this exact wording.
            output::print_stderr(format!("Error: expected sha256 {expected}, got {actual}"));
        }
        restored
    }
}

impl From<Args> for RestoreArgs {
    fn from(args: Args) -> Self {
        let data_dir = args.data_dir.unwrap_or_else(|| format!("{}.etcd", args.name).into());
        let urls =
            args.initial_advertise_peer_urls.as_deref().unwrap_or(DEFAULT_PEER_URL).split(',');
        let single_member_cluster: Vec<_> =
            urls.map(|url| format!("{}={url}", args.name)).collect();

        Self {
            snapshot: None,
            file: Some(args.file),
            targets: TargetFlags {
                data_dir: Some(data_dir),
                all_members: None,
                name: Some(args.name),
                initial_cluster: Some(
                    args.initial_cluster.unwrap_or_else(|| single_member_cluster.join(",")),
                ),
                initial_cluster_token: Some(args.initial_cluster_token),
                initial_advertise_peer_urls: args.initial_advertise_peer_urls,
                wal_dir: args.wal_dir,
            },
            content: ContentFlags::default(),
            replay: ReplayFlags::NO_REPLAY,
            skip_hash_check: args.skip_hash_check,
            bump_revision: args.bump_revision.unwrap_or(Bump::None),
            has_fixed_bump: args.bump_revision.is_none(),
            mark_compacted: args.mark_compacted,
            target_version: None,
            dry_run: false,
            replace: false,
            force: args.force,
            owner: None,
            fallback: false,
            point: PointFlags::default(),
            like_etcdutl: true,
        }
    }
}
