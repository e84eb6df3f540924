//! Determines whether this host is meant to run an etcd member, even while that member is down.

use std::path::Path;

use crate::kubernetes::kubeadm::MANIFESTS;
use crate::systemd::{UnitProblem, UnitSearch, is_systemd_running, run_program};

pub(super) async fn is_in_use(unit: &str) -> bool {
    run_program("systemctl", &["is-active", unit]).await.is_ok()
        || run_program("systemctl", &["is-enabled", unit]).await.is_ok()
}

/// Returns the static pod or the unit that runs etcd. A package's disabled unit does not count.
pub(super) async fn find_member(host_name: &str) -> Option<String> {
    let pod = Path::new(MANIFESTS).join("etcd.yaml");
    if pod.exists() {
        return Some(pod.display().to_string());
    }
    if !is_systemd_running() {
        return None;
    }
    let search = UnitSearch { name: None, data_dir: None, endpoint: None };
    let units = match search.find_on_host(host_name) {
        Ok(unit) => Vec::from_iter(unit.map(|unit| unit.name)),
        Err(UnitProblem::Ambiguous(units)) => units,
        Err(UnitProblem::Unusable { unit, .. }) => vec![unit],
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
