//! Determines whether this host is meant to run an etcd member, even while that member is down.

use std::path::Path;

use crate::detect::{Detection, MemberSearch, detect};
use crate::kubeadm::host::MANIFESTS;
use crate::program::run_program;
use crate::saved::HostView;
use crate::systemd::units::{UnitProblem, is_systemd_running};

/// Returns `true` if a systemd unit is running, or starts at boot.
pub async fn is_in_use(unit: &str) -> bool {
    run_program("systemctl", &["is-active", unit]).await.is_ok()
        || run_program("systemctl", &["is-enabled", unit]).await.is_ok()
}

/// Returns the static pod or the unit that runs etcd. A package's disabled unit does not count.
pub async fn find_member(host_name: &str) -> Option<String> {
    let Ok(Detection { member, problem }) = detect(MemberSearch::new(host_name), HostView::OnDisk)
    else {
        // A manifest that etcdr cannot use still runs a member.
        let pod = Path::new(MANIFESTS).join("etcd.yaml");
        return if pod.exists() { Some(pod.display().to_string()) } else { None };
    };

    let mut units = if let Some(member) = member {
        let runner = member.profile.runner;
        let Some(unit) = runner.unit else { return Some(format!("a {}", runner.name)) };
        vec![unit]
    } else {
        match problem {
            Some(UnitProblem::Ambiguous(units)) => units,
            Some(UnitProblem::Unusable { unit, .. } | UnitProblem::Masked(unit)) => vec![unit],
            Some(UnitProblem::NoEtcd { .. }) | None => Vec::new(),
        }
    };
    if !is_systemd_running() {
        return None;
    }

    // The etcd of a running drill is no member.
    units.retain(|unit| !unit.contains("etcdr-drill"));
    units.push("etcd.service".to_owned());
    units.push("etcdr-node.service".to_owned());
    for unit in units {
        if is_in_use(&unit).await {
            return Some(unit);
        }
    }
    None
}
