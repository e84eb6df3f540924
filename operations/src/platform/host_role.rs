//! Determines whether this host is meant to run an etcd member, even while that member is down.

use std::path::Path;

use crate::platform::detect::{Detection, MemberSearch, detect};
use crate::platform::kubeadm::host::MANIFESTS;
use crate::platform::program::run_program;
use crate::platform::saved::HostView;
use crate::platform::systemd::units::{UnitProblem, is_systemd_running};

pub(crate) async fn is_in_use(unit: &str) -> bool {
    run_program("systemctl", &["is-active", unit]).await.is_ok()
        || run_program("systemctl", &["is-enabled", unit]).await.is_ok()
}

/// Returns the static pod or the unit that runs etcd. A package's disabled unit does not count.
pub(crate) async fn find_member(host_name: &str) -> Option<String> {
    let Ok(Detection { member, problem }) = detect(MemberSearch::new(host_name), HostView::OnDisk)
    else {
        // A manifest that etcdr cannot use still runs a member.
        let pod = Path::new(MANIFESTS).join("etcd.yaml");
        return pod.exists().then(|| pod.display().to_string());
    };
    let units = match (member.map(|member| member.profile.runner), problem) {
        (Some(runner), _) if runner.unit.is_none() => return Some(format!("a {}", runner.name)),
        _ if !is_systemd_running() => return None,
        (Some(runner), _) => Vec::from_iter(runner.unit),
        (None, Some(UnitProblem::Ambiguous(units))) => units,
        (None, Some(UnitProblem::Unusable { unit, .. } | UnitProblem::Masked(unit))) => vec![unit],
        (None, None | Some(UnitProblem::NoEtcd { .. })) => Vec::new(),
    };
    // The etcd of a running drill is no member.
    let units = units.into_iter().filter(|unit| !unit.contains("etcdr-drill"));
    for unit in units.chain(["etcd.service", "etcdr-node.service"].map(Into::into)) {
        if is_in_use(&unit).await {
            return Some(unit);
        }
    }
    None
}
