//! The table of commands, and how to tell which data each has produced.

use std::collections::BTreeSet;
use std::path::PathBuf;

use etcdr_schemas::SnapshotId;
use etcdr_tests::backup::files_under;
use etcdr_tests::process::{CommandOutput, run_to_exit};
use etcdr_tests::wording::wording;
use serde_json::Value;

use self::Expected::{Archived, BeforeDeletion, Everything, NewestSnapshot};
use super::faults::Role::{
    self, Archive, Database, File, Hold, Listing, Old, Other, Segment, Snapshot, Spool, Wal,
};
use super::scene::{DELETED_KEY, Scene};
use crate::stream::segment_keys;

const BACKUPS: &[Role] = &[Segment, Archive, Snapshot, Listing];
const SNAPSHOTS: &[Role] = &[Snapshot, Listing];
const MEMBER: &[Role] = &[Wal, Database];
const SOURCES: &[Role] = &[Wal, Database, Segment, Archive, Snapshot, Listing];
const REPOSITORY: &[Role] = &[Segment, Archive, Snapshot, Listing, Old, Hold, Other];
const SPOOLED: &[Role] = &[Spool, Segment, Archive, Snapshot, Listing];

pub(super) const RESTORES: &[Case] = &[
    case(Kind::Restore, "now", Archived, BACKUPS),
    case(Kind::Restore, "$TIME", BeforeDeletion, BACKUPS),
    case(Kind::Restore, "$PINNED", BeforeDeletion, BACKUPS),
    case(Kind::Restore, "latest --snapshot-only", NewestSnapshot, SNAPSHOTS),
    case(Kind::Restore, "$SNAPSHOT", NewestSnapshot, SNAPSHOTS),
    case(Kind::Restore, "latest --replay $PWD/etcd", Everything, &[Wal, Snapshot, Listing]),
    case(Kind::Restore, "--file $PWD/etcd", Everything, MEMBER),
    case(Kind::Restore, "--file $PWD/files/snapshot.db", NewestSnapshot, &[File]),
    case(Kind::Restore, "latest --repository files+file://$PWD/files", NewestSnapshot, &[File]),
];
pub(super) const DIAGNOSES: &[Case] = &[
    case(Kind::Diagnose, "--manifests $MANIFESTS", Everything, SOURCES),
    case(Kind::Diagnose, "--data-dir $PWD/new", Archived, BACKUPS),
    Case { is_new_host: true, ..case(Kind::Diagnose, "--manifests=$MANIFESTS", Archived, BACKUPS) },
];
pub(super) const RECOVERIES: &[Case] = &[
    case(Kind::Recover, "", Everything, SOURCES),
    Case { is_new_host: true, ..case(Kind::Recover, "--restore", Archived, BACKUPS) },
    // The WAL has writes that the restored cluster lacks, so the join must be refused.
    Case { code: 21, ..case(Kind::Join, "--join $URL", Everything, MEMBER) },
];
pub(super) const OTHERS: &[Case] = &[
    case(Kind::Undelete, "undelete /deleted --yes --endpoints $URL", BeforeDeletion, REPOSITORY),
    case(Kind::NodeRecover, "node recover --yes", Archived, REPOSITORY),
    case(Kind::Drill, "drill now --members 1 -o json", Archived, BACKUPS),
    case(Kind::Copy, "copy --all --to file://$PWD/replica", Archived, REPOSITORY),
    case(Kind::Prune, "prune --keep-last 1", Archived, REPOSITORY),
    case(Kind::Status, "status --all-clusters -o json", NewestSnapshot, REPOSITORY),
];
pub(super) const STORAGES: &[Case] = &[
    case(Kind::Restore, "now", Archived, BACKUPS).on(Storage::Bucket),
    case(Kind::Diagnose, "--data-dir $PWD/new", Archived, BACKUPS).on(Storage::Bucket),
    case(Kind::Restore, "now", Archived, BACKUPS).on(Storage::LaggingReplica),
    case(Kind::Restore, "latest --snapshot-only", NewestSnapshot, SNAPSHOTS)
        .on(Storage::LaggingReplica),
    case(Kind::Diagnose, "--data-dir $PWD/new", Archived, BACKUPS).on(Storage::LaggingReplica),
    Case { code: 21, ..case(Kind::Restore, "now", BeforeDeletion, SPOOLED).on(Storage::Spool) },
    case(Kind::Upload, "stream upload", Archived, &[Spool]).on(Storage::Spool),
    case(Kind::Prune, "prune --keep-last 2 --grace 0s", Archived, REPOSITORY).on(Storage::Staged),
];

/// Where the backups are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Directory,
    Bucket,
    /// A bucket with one more snapshot, whose data has kept its staging key.
    Staged,
    /// A directory, and a second one that lacks the newest snapshot and changes.
    LaggingReplica,
    /// A directory, whose last segment is still in this host's spool.
    Spool,
}

pub(super) struct Case {
    pub(super) kind: Kind,
    /// The arguments for a shell, apart from those that the kind implies.
    pub(super) arguments: &'static str,
    /// The exit code and the data without a fault.
    pub(super) code: i32,
    pub(super) expected: Expected,
    pub(super) needed_roles: &'static [Role],
    /// Whether the command runs without the data directory and the local state.
    pub(super) is_new_host: bool,
    pub(super) storage: Storage,
}

pub(super) const fn case(
    kind: Kind,
    arguments: &'static str,
    expected: Expected,
    needed_roles: &'static [Role],
) -> Case {
    Case {
        kind,
        arguments,
        code: 0,
        expected,
        needed_roles,
        is_new_host: false,
        storage: Storage::Directory,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Restore,
    Diagnose,
    Recover,
    Join,
    Undelete,
    NodeRecover,
    Drill,
    Copy,
    Upload,
    Prune,
    Status,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    NewestSnapshot,
    BeforeDeletion,
    Archived,
    Everything,
}

impl Expected {
    pub(super) fn revision(self, scene: &Scene) -> i64 {
        match self {
            NewestSnapshot => scene.newest_snapshot().revision().0,
            BeforeDeletion => scene.before_deletion,
            Archived => scene.archived,
            Everything => scene.last_revision(),
        }
    }
}

/// The result of one command.
pub(super) struct Run {
    pub(super) output: CommandOutput,
    /// The JSON output, or null.
    pub(super) report: Value,
    /// The revision of the data that the command has produced, kept, reported or offered.
    pub(super) revision: Option<i64>,
    pub(super) opened: BTreeSet<PathBuf>,
    /// The keys of the objects that the command has deleted from the repository.
    pub(super) deleted: BTreeSet<String>,
    /// The snapshots in the replica, and the holds on them.
    pub(super) protected: BTreeSet<String>,
}

impl Case {
    pub(super) const fn on(self, storage: Storage) -> Self {
        Self { storage, ..self }
    }

    pub(super) fn needs(&self, role: Role) -> bool {
        matches!(role, Role::Settings | Role::Space | Role::Clock)
            || self.needed_roles.contains(&role)
    }

    pub(super) const fn starts_etcd(&self) -> bool {
        matches!(self.kind, Kind::Recover | Kind::Join | Kind::Drill)
    }

    pub(super) fn command_line(&self) -> String {
        let implied = match self.kind {
            Kind::Restore => "restore --data-dir $PWD/out/m --name m -o json",
            Kind::Diagnose => "recover -o json",
            Kind::Recover => "recover --manifests $MANIFESTS --yes -o json",
            Kind::Join => {
                "recover --manifests $MANIFESTS --seed-revision $ARCHIVED --restore --yes -o json"
            }
            _ => "",
        };
        format!("etcdr {implied} {}", self.arguments)
    }

    pub(super) fn prepare(&self, scene: &Scene) {
        scene.reset();
        if self.is_new_host {
            scene.shell("rm -r etcd/member .local");
        }
        if self.storage == Storage::Staged {
            scene.add_staged_snapshot();
        }
        if self.storage == Storage::Spool {
            let last = segment_keys(&scene.host.backup, "live").pop().unwrap();
            scene.shell(&format!("rm -rf .local repository/{last}"));
        }
    }

    /// Runs a command line of this case's kind under the current fault.
    pub(super) fn run(&self, scene: &mut Scene, line: &str) -> Run {
        if matches!(self.kind, Kind::Join | Kind::Undelete) {
            scene.start_restored_cluster();
        }
        if line.contains("--manifests") {
            scene.host.power_on();
        }

        let mut deleted = BTreeSet::from_iter(scene.host.backup.object_keys());
        let mut command =
            scene.script(&format!("export LD_PRELOAD=$LD_PRELOAD:{}; {line}", scene.clock_library));
        command.env("MANIFESTS", scene.path("kubernetes/manifests"));
        let mut stored = scene.path("repository");
        match self.storage {
            Storage::Directory => {}
            Storage::Bucket | Storage::Staged => {
                scene.bucket.serve(&stored, &mut command);
                stored = scene.bucket.repository_dir();
            }
            Storage::LaggingReplica => {
                command
                    .env("ETCDR_CONFIG", scene.path("lagging.yaml"))
                    .env_remove("ETCDR_REPOSITORY");
            }
            Storage::Spool => {
                command.env("ETCDR_CONFIG", scene.path("spooling.yaml"));
            }
        }

        let (output, mut opened) = scene.faults.run_traced(&mut command);
        opened.extend(scene.bucket.take_requested().iter().map(|key| scene.path("").join(key)));
        let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
        scene.host.power_off();
        deleted.retain(|key| !stored.join(key).exists());
        let copied = files_under(&scene.path("replica")).into_iter();
        let copied = copied.filter(|key| key.contains("/holds/") || key.contains("/manifests/"));
        // A re-encrypted snapshot has another suffix.
        let protected = copied.filter_map(|key| Some(key.rsplit_once('-')?.0.to_owned())).collect();

        let revision = self.observe(scene, &output, &report);
        Run { output, report, revision, opened, deleted, protected }
    }

    fn observe(&self, scene: &mut Scene, output: &CommandOutput, report: &Value) -> Option<i64> {
        let has_succeeded = matches!(output.code, 0 | 3);
        let of_snapshot = |id: &str| Some(id.parse::<SnapshotId>().ok()?.revision().0);
        match self.kind {
            Kind::Join if report["running"] != true => Some(scene.last_revision()),
            Kind::Join => scene.restored_cluster.take().map(|_| scene.revision_in("etcd")),
            Kind::Undelete => {
                let cluster = scene.restored_cluster.as_ref()?;
                let deleted = cluster.ctl(&["del", DELETED_KEY, "--prev-kv"]);
                deleted.trim().rsplit_once("value-")?.1.parse().ok()
            }
            Kind::Restore if !output.offered_names().is_empty() => {
                let (_, resolved) = output.stderr.rsplit_once(wording("restore.choice"))?;
                resolved.trim_start().split(')').next()?.parse().ok()
            }
            _ if !has_succeeded => None,
            Kind::Restore => Some(scene.revision_in("out/m")),
            Kind::Diagnose => report["source"]["revision"].as_i64(),
            Kind::Recover => (report["running"] == true).then(|| scene.revision_in("etcd")),
            Kind::NodeRecover => output.stdout_text().split_whitespace().find_map(of_snapshot),
            Kind::Drill => report["scenarios"][0]["snapshot"]["revision"].as_i64(),
            Kind::Status => of_snapshot(report["clusters"][0]["newest"].as_str()?),
            // Only its deletions are compared.
            Kind::Prune => Some(scene.archived),
            Kind::Copy | Kind::Upload => {
                let target = if self.kind == Kind::Copy { "replica" } else { "repository" };
                let restore = "rm -rf out/*; etcdr restore now --repository file://$PWD/$TARGET \
                    --identity keys/identity.txt --identity other/identity.txt \
                    --data-dir out/m --name m --warnings-ok";
                let code = run_to_exit(scene.script(restore).env("TARGET", target), &[]).code;
                (code == 0).then(|| scene.revision_in("out/m"))
            }
        }
    }
}
