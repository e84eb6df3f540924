//! Builds the manual restore steps for hosts on which etcdr cannot run the recovery.

use std::path::Path;

use etcdr_repository::SnapshotName;
use etcdr_schemas::Subcommand;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::message::{SuggestedCommand, quote};
use etcdr_schemas::report::RecoverInstruction;

use super::server_commands::ServerCommands;
use crate::instructions::{host_instruction, instruction_without_host};

/// The inputs for describing a restore that the operator runs manually.
pub struct ManualRestore<'a> {
    /// The name of this host.
    pub host_name: &'a str,
    /// The data directory to restore into.
    pub data_dir: &'a Path,
    /// The systemd unit that runs etcd, if the operator has named it.
    pub unit: Option<&'a str>,
    /// The URL at which other hosts reach this host's etcd.
    pub client_url: &'a str,
    /// The command that verifies the source, or `None` if the source is known to be corrupt.
    pub verify_command: Option<SuggestedCommand>,
    /// The `etcdr restore` command, with the arguments that select the source.
    pub base_restore_command: SuggestedCommand,
    /// The name of the source if it is a backup, or `None` for a local database.
    pub backup_name: Option<&'a SnapshotName>,
    /// `true` if the source is this host's data directory, and its database is intact.
    pub is_intact_data_dir: bool,
    /// `true` if the data belongs to a Kubernetes cluster.
    pub is_kubernetes: bool,
    /// The command that restores missing host files, if there are any.
    pub restore_files_command: Option<String>,
    /// The function that adds this run's global arguments to a command and renders it.
    pub render_command: &'a dyn Fn(SuggestedCommand) -> String,
}

impl ManualRestore<'_> {
    /// Returns the restore steps for a `server` of k3s or RKE2, or else for a plain etcd.
    pub fn instructions(&self, server: Option<&ServerCommands>) -> Vec<RecoverInstruction> {
        match server {
            Some(server) => self.server_steps(server),
            None => self.etcd_steps(),
        }
    }

    fn instruction_for_this_host(&self, why: &str, commands: Vec<String>) -> RecoverInstruction {
        RecoverInstruction { host: Some(self.host_name.to_owned()), why: why.to_owned(), commands }
    }

    /// Returns the command that restores the source into the data directory.
    fn restore_command(&self) -> String {
        let mut restore =
            self.base_restore_command.clone().args(["--data-dir"]).value(self.data_dir.display());
        if self.is_kubernetes {
            restore = restore.args(["--kubernetes"]);
        }
        (self.render_command)(restore.args(["--replace", "--warnings-ok"]))
    }

    /// Returns the steps for an etcd that is a program of its own.
    fn etcd_steps(&self) -> Vec<RecoverInstruction> {
        let mut steps = Vec::new();

        let mut prepare = Vec::new();
        if let Some(command) = &self.restore_files_command {
            prepare.push(command.clone());
        }
        if let Some(verify) = &self.verify_command {
            prepare.push((self.render_command)(verify.clone().args(["--warnings-ok"])));
        }
        if !prepare.is_empty() {
            steps.push(self.instruction_for_this_host("Prepare the restore:", prepare));
        }

        if self.is_kubernetes {
            let why = "If Cluster API manages this cluster, pause the Cluster object. Then \
                       stop every kube-apiserver.";
            steps.push(instruction_without_host(why, []));
        }

        let directory = quote(&self.data_dir.to_string_lossy());
        let mut restore = vec![self.restore_command(), format!("test -d {directory}/member")];
        let restore_why = "Restore this member. If etcd does not run as root, make sure that its \
                           user owns the data directory:";
        if let Some(unit) = self.unit {
            let unit = quote(unit.trim_end_matches(".service"));
            let stop = format!("systemctl stop {unit}");
            steps.push(instruction_without_host("On every other etcd host:", [stop.clone()]));

            restore.insert(0, stop);
            restore.push(format!("systemctl start {unit}"));
            steps.push(self.instruction_for_this_host(restore_why, restore));
        } else {
            let stop_why = "Stop etcd on every host, including this one, and keep it from \
                            restarting. If a unit runs it, pass --unit to get the commands.";
            steps.push(instruction_without_host(stop_why, []));
            steps.push(self.instruction_for_this_host(restore_why, restore));
            steps.push(instruction_without_host("Start etcd on this host.", []));
        }

        steps.push(instruction_without_host(
            "Add the other members with the commands that the restore prints. Start each one \
             with an empty data directory, and promote it before you add the next.",
            [],
        ));

        if self.is_kubernetes {
            let why = "Start the API servers. Restart every controller manager, \
                       scheduler and kubelet, because their caches are newer than the restored \
                       data.";
            steps.push(instruction_without_host(why, []));
        }
        steps
    }

    fn server_steps(&self, server: &ServerCommands) -> Vec<RecoverInstruction> {
        const EXPORT_PATH: &str = "$PWD/etcd-restore.db";
        let program = server.distribution;

        let mut prepare = Vec::new();
        if let Some(command) = &self.restore_files_command {
            prepare.push(command.clone());
        }
        let mut reset = Vec::new();
        let mut finish = Vec::new();
        if let Some(name) = self.backup_name {
            let export = Subcommand::SnapshotExport.command().value(name);
            let export = export.args([EXPORT_PATH, "--bump-revision", "--warnings-ok"]);
            prepare.push((self.render_command)(export));
            reset.push(server.reset(Some(EXPORT_PATH)));
            finish.push(format!("rm {EXPORT_PATH}"));
        } else {
            // Without a snapshot, the reset keeps the data that is in the directory.
            if !self.is_intact_data_dir {
                reset.push(self.restore_command());
            }
            reset.push(server.reset(None));
        }
        reset.push(server.start());
        finish.push((self.render_command)(Subcommand::SnapshotSave.command()));

        let untested = format!(
            "These steps are based on the source code of {program} and are UNTESTED. On a new \
             host, first install {program} without starting it, and give it the old settings. \
             `etcdr snapshot export latest --files DIR` extracts them."
        );
        let reset_why = format!(
            "Remove any `server:` from {} and its drop-ins; otherwise the reset is refused. A \
             second restore at one address repeats the cluster ID, so expect etcdr's rollback \
             alarm then:",
            server.config_file.display()
        );
        let rejoin_why = "On each other server in turn, make sure that it has this host's token, \
            and that its unit has no --server. Then join it without its old data:";
        let finish_why =
            "Delete any exported file, which contains every Secret, and take a snapshot:";

        vec![
            self.instruction_for_this_host(&untested, prepare),
            instruction_without_host("On every server, including this one:", server.stop()),
            self.instruction_for_this_host(&reset_why, reset),
            instruction_without_host(rejoin_why, server.rejoin(self.client_url)),
            instruction_without_host(
                "On every agent node, discard the caches of the old cluster:",
                [format!("systemctl restart {program}-agent")],
            ),
            self.instruction_for_this_host(finish_why, finish),
        ]
    }
}

/// Returns the steps that replace the member on `host` with a new one of the cluster at `url`.
pub fn rejoin_steps(host: &str, url: &str, server: Option<&ServerCommands>) -> RecoverInstruction {
    let Some(server) = server else {
        let why = format!(
            "Replace only the member {host}: follow docs/how-to/restore-one-member.md. To list \
             the members:"
        );
        let command = format!("etcdctl --endpoints {} member list", quote(url));
        return host_instruction(host, why, command);
    };
    RecoverInstruction {
        host: Some(host.to_owned()),
        why: format!(
            "Replace only the member {host} (UNTESTED). On a healthy server, remove it with \
             `kubectl delete node`. Make sure that this server has that one's token, and that its \
             unit has no --server. Then run:"
        ),
        commands: [server.stop(), server.rejoin(url)].concat(),
    }
}

/// Returns the steps that rebuild the control-plane host `name` from the files that hosts share.
/// They remove its `old_member` and its Node through a `serving` member, and add the host again.
pub fn rebuild_steps(
    name: &str,
    serving: Option<&Member>,
    old_member: Option<&Member>,
) -> [RecoverInstruction; 2] {
    let mut commands = Vec::new();
    // kubeadm refuses to join while the cluster lists a member or a ready Node of this name.
    if let Some(peer) = serving
        && let Some(member) = old_member
    {
        let pki = "/etc/kubernetes/pki/etcd";
        commands.push(format!(
            "kubectl -n kube-system exec {} -- etcdctl --cacert {pki}/ca.crt --cert \
             {pki}/server.crt --key {pki}/server.key member remove {}",
            quote(&format!("etcd-{}", peer.name)),
            member.id
        ));
    }
    commands.push(format!("kubectl delete node {} --ignore-not-found", quote(name)));
    commands.push("kubeadm token create --print-join-command".to_owned());

    let prepare = RecoverInstruction {
        host: serving.map(|peer| peer.name.clone()),
        why: "On a working control-plane host, remove the old member and Node of the host that \
                 you are rebuilding:"
            .to_owned(),
        commands,
    };
    let why = "Run the `kubeadm join` command that the previous step prints, and add \
                   --control-plane to it:";
    [prepare, host_instruction(name, why, "kubeadm join JOIN-ARGUMENTS --control-plane".to_owned())]
}
