//! The restore steps for hosts whose etcd is not a static pod of kubeadm (pure).

use std::path::{Path, PathBuf};

use etcdr_repository::SnapshotName;
use etcdr_schemas::Subcommand;
use etcdr_schemas::message::{SuggestedCommand, quote};
use etcdr_schemas::report::RecoverInstruction;

use super::files::{SavedFiles, is_server_token};

/// Where packages and distributions keep etcd's data.
const DATA_DIRS: [&str; 4] = [
    "/var/lib/etcd",
    "/var/lib/etcd/default",
    "/var/lib/rancher/k3s/server/db/etcd",
    "/var/lib/rancher/rke2/server/db/etcd",
];

/// How etcd is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Platform {
    Systemd,
    K3s,
    Rke2,
}

impl Platform {
    /// Detects the platform from the path of the data directory or of the saved server token.
    pub(super) fn detect(data_dir: &Path, saved: Option<&SavedFiles>) -> Self {
        let paths = || std::iter::once(data_dir).chain(saved_token(saved));
        let has = |name: &str| paths().any(|path| path.iter().any(|part| part == name));
        if has("k3s") {
            Self::K3s
        } else if has("rke2") {
            Self::Rke2
        } else {
            Self::Systemd
        }
    }
}

fn saved_token(saved: Option<&SavedFiles>) -> Option<&Path> {
    saved?.files.iter().map(|file| file.path.as_path()).find(|path| is_server_token(path))
}

/// Returns the data directory of a host without static pods. This reads the file system.
pub(super) fn default_data_dir(saved: Option<&SavedFiles>) -> PathBuf {
    if let Some(token) = saved_token(saved) {
        return token.with_file_name("db/etcd");
    }
    let has_data = |dir: &&&str| Path::new(dir).join("member").is_dir();
    let is_installed = |dir: &&&str| Path::new(dir.trim_end_matches("/db/etcd")).is_dir();
    let found = DATA_DIRS.iter().find(has_data).or_else(|| DATA_DIRS.iter().rfind(is_installed));
    found.unwrap_or(&DATA_DIRS[0]).into()
}

/// A restore that the operator runs manually.
pub(super) struct ManualRestore<'a> {
    pub(super) host: &'a str,
    pub(super) data_dir: &'a Path,
    /// The command that checks the source, unless that is known to be damaged.
    pub(super) verify: Option<SuggestedCommand>,
    /// `etcdr restore` with the arguments that select the source.
    pub(super) restore: SuggestedCommand,
    /// The source, if it is a backup.
    pub(super) backup: Option<&'a SnapshotName>,
    pub(super) is_intact_data_dir: bool,
    pub(super) is_kubernetes: bool,
    /// The command that restores missing host files, if there are any.
    pub(super) restore_files: Option<String>,
    pub(super) render: &'a dyn Fn(SuggestedCommand) -> String,
}

impl ManualRestore<'_> {
    pub(super) fn instructions(&self, platform: Platform) -> Vec<RecoverInstruction> {
        match platform {
            Platform::Systemd => self.systemd(),
            Platform::K3s => self.rancher("k3s", "k3s", "k3s-agent"),
            Platform::Rke2 => self.rancher("rke2", "rke2-server", "rke2-agent"),
        }
    }

    fn here(&self, why: &str, commands: Vec<String>) -> RecoverInstruction {
        RecoverInstruction { host: Some(self.host.to_owned()), why: why.to_owned(), commands }
    }

    fn restore_in_place(&self) -> String {
        let restore = self.restore.clone().args(["--data-dir"]).value(self.data_dir.display());
        let restore = restore.args(self.is_kubernetes.then_some("--kubernetes"));
        (self.render)(restore.args(["--replace", "--warnings-ok"]))
    }

    fn systemd(&self) -> Vec<RecoverInstruction> {
        let directory = quote(&self.data_dir.to_string_lossy());
        let verify =
            self.verify.clone().map(|verify| (self.render)(verify.args(["--warnings-ok"])));
        let commands = self.restore_files.iter().cloned().chain(verify).chain([
            "systemctl stop etcd".to_owned(),
            self.restore_in_place(),
            format!("test -d {directory}/member"),
            "systemctl start etcd".to_owned(),
        ]);

        let stop_kubernetes = "If Cluster API manages this cluster, pause the Cluster object. Then \
                               stop every kube-apiserver.";
        let start_kubernetes = "Start the API servers. Restart every controller manager, \
            scheduler and kubelet, because their caches are newer than the restored data.";
        let steps = [
            self.is_kubernetes.then(|| elsewhere(stop_kubernetes, [])),
            Some(elsewhere("On every other etcd host:", ["systemctl stop etcd".to_owned()])),
            Some(self.here("Restore this member:", commands.collect())),
            Some(elsewhere(
                "Add the other members one at a time, with the commands that the restore prints.",
                [],
            )),
            self.is_kubernetes.then(|| elsewhere(start_kubernetes, [])),
        ];
        steps.into_iter().flatten().collect()
    }

    fn rancher(&self, program: &str, unit: &str, agent_unit: &str) -> Vec<RecoverInstruction> {
        const EXPORT: &str = "$PWD/etcd-restore.db";
        let config = format!("/etc/rancher/{program}/config.yaml");
        let db_dir = quote(&self.data_dir.parent().unwrap_or(self.data_dir).to_string_lossy());

        let mut stop = vec![format!("systemctl stop {unit}")];
        // Stopping RKE2's unit leaves its static pods running, and etcd is one of them.
        stop.extend((program == "rke2").then(|| "rke2-killall.sh".to_owned()));

        let mut prepare: Vec<_> = self.restore_files.iter().cloned().collect();
        let mut reset = format!("{program} server --cluster-reset");
        if let Some(name) = self.backup {
            let export = Subcommand::SnapshotExport.command().value(name);
            prepare.push((self.render)(export.args([EXPORT, "--warnings-ok"])));
            reset += &format!(" --cluster-reset-restore-path={EXPORT} --etcd-s3=false");
        }
        // Without a snapshot, the reset keeps the data that is in the directory.
        let needs_restore = self.backup.is_none() && !self.is_intact_data_dir;
        let restore = needs_restore.then(|| self.restore_in_place());

        let untested = format!(
            "These steps are based on the source code of {program} and are UNTESTED. On a new \
             host, first install {program} without starting it."
        );
        let reset_why = format!(
            "Remove `server:` from {config} for now; otherwise the reset is refused. Add any \
             flags that are set only in the systemd unit. Put `server:` back after the service \
             has started:"
        );
        let rejoin_why = "On each other server in turn, set `server:` to this host, and move the \
            old data aside so that the old cluster cannot form again:";
        let start = format!("systemctl start {unit}");

        let mut steps = vec![
            self.here(&untested, prepare),
            elsewhere("On every server, including this one:", stop),
            self.here(&reset_why, restore.into_iter().chain([reset, start.clone()]).collect()),
            elsewhere(rejoin_why, [format!("mv -T {db_dir} {db_dir}.$(date +%s)"), start]),
            elsewhere(
                "The reset does not bump the revision. On every agent node:",
                [format!("systemctl restart {agent_unit}")],
            ),
        ];
        let remove = self.backup.map(|_| format!("rm {EXPORT}"));
        let save = (self.render)(Subcommand::SnapshotSave.command());
        let why = "Delete any exported file, which contains every Secret, and take a snapshot:";
        steps.push(self.here(why, remove.into_iter().chain([save]).collect()));
        steps
    }
}

/// Creates an instruction whose explanation says where to run it.
pub(super) fn elsewhere(
    why: &str,
    commands: impl IntoIterator<Item = String>,
) -> RecoverInstruction {
    RecoverInstruction { host: None, why: why.to_owned(), commands: commands.into_iter().collect() }
}
