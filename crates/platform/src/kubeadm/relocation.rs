//! Plans the files of a control-plane host that moves. The manifests are edited rather than
//! generated, so that they keep what was changed by hand.

use std::path::{Path, PathBuf};

use super::certificates::{KUBECONFIGS, find_due};
use super::kubelet;
use super::pods::StaticPods;
use super::status::{KUBELET_CONFIG, KUBELET_FLAGS};
use crate::kubeadm::host::Host;
use crate::layout::{API_SERVER, ETCD};
use crate::relocation::{FileChanges, Move, MoveObstacle, text_of, with_text};
use crate::systemd::units::UnitFiles;

const MANIFESTS: [&str; 4] =
    [ETCD, API_SERVER, "kube-controller-manager.yaml", "kube-scheduler.yaml"];

pub(super) fn plan_move(
    host: &Host,
    pods: &StaticPods,
    planned: &Move<'_>,
) -> Result<FileChanges, MoveObstacle> {
    let mut paths = Vec::from(MANIFESTS.map(|name| pods.manifests_dir.join(name)));
    paths.extend(KUBECONFIGS.map(|name| pods.kubernetes_dir().join(format!("{name}.conf"))));
    paths.extend([KUBELET_CONFIG, KUBELET_FLAGS].map(PathBuf::from));

    let units = UnitFiles { saved: planned.saved, ..UnitFiles::on_disk(planned.name) };
    let kubelet_files = kubelet::own_files(&units)
        .map_err(|error| MoveObstacle::new(error.to_string(), "Make the file readable."))?;
    for (path, _) in kubelet_files {
        if path.is_absolute() && !paths.contains(&path) {
            paths.push(path);
        }
    }

    let mut changes = FileChanges::default();
    for path in paths {
        let Some(file) = planned.read(&path)? else { continue };
        let mut edited = planned.readdress(&file).unwrap_or_else(|| file.clone());
        if planned.is_new_machine && path == Path::new(KUBELET_FLAGS) {
            let named = with_text(&edited, with_node_name(&text_of(&edited), planned.name));
            if named != edited {
                changes.node_name = Some(planned.name.to_owned());
            }
            edited = named;
        }
        if edited != file {
            changes.edited.push(edited);
        }
    }

    for due in find_due(host, pods, planned)? {
        // Only a person uses super-admin.conf.
        if due.is_expired && !due.file.path.ends_with("super-admin.conf") {
            changes.expired.push(due.file.path.clone());
        }
        changes.reissued.push(due.file.path);
    }
    Ok(changes)
}

/// Makes the kubelet keep its Node, whose labels and certificate a new one would lack.
fn with_node_name(flags: &str, name: &str) -> String {
    const START: &str = "KUBELET_KUBEADM_ARGS=\"";
    if flags.contains("--hostname-override") {
        return flags.to_owned();
    }
    flags.replacen(START, &format!("{START}--hostname-override={name} "), 1)
}
