//! Tells from the cgroups of a process who manages it, without side effects.

use serde::{Deserialize, Serialize};

/// The length of a container's ID, in hexadecimal digits.
const CONTAINER_ID_LENGTH: usize = 64;

/// A container engine whose command line etcdr can print.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Engine {
    Docker,
    Podman,
}

impl Engine {
    pub(crate) const fn program(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }
}

/// The place of a process among the host's cgroups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Placement {
    /// A pod of Kubernetes, whatever its container runtime.
    Pod,
    /// A container with this ID. Only the engine can confirm that it is one of its own.
    Container(Engine, String),
    /// A service, a session, a rootless container or a container of another engine.
    Other,
}

/// Interprets the content of `/proc/PID/cgroup`, of cgroup v1 or v2.
pub(super) fn placement(cgroups: &str) -> Placement {
    let paths: Vec<_> = cgroups.lines().filter_map(|line| line.splitn(3, ':').nth(2)).collect();
    if paths.iter().any(|path| path.contains("kubepods")) {
        return Placement::Pod;
    }

    for path in paths {
        // A user's own instance of systemd runs that user's engine.
        if path.contains("/user@") {
            continue;
        }
        if let Some(container) = container_in(path) {
            return container;
        }
    }
    Placement::Other
}

fn container_in(path: &str) -> Option<Placement> {
    // The cgroupfs driver and the systemd driver of each engine, and podman's split cgroups.
    let prefixes = [
        ("/docker/", Engine::Docker),
        ("/docker-", Engine::Docker),
        ("/libpod-payload-", Engine::Podman),
        ("/libpod-", Engine::Podman),
    ];
    for (prefix, engine) in prefixes {
        if let Some((_, rest)) = path.split_once(prefix)
            && let Some(id) = rest.get(..CONTAINER_ID_LENGTH)
            && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return Some(Placement::Container(engine, id.to_owned()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_of_each_engine_and_driver_are_recognized() {
        let id = "0123456789abcdef".repeat(4);
        let docker = Placement::Container(Engine::Docker, id.clone());
        let podman = Placement::Container(Engine::Podman, id.clone());
        let cases = [
            ("0::/system.slice/docker-ID.scope", &docker),
            ("0::/docker/ID", &docker),
            ("4:cpu,cpuacct:/docker/ID\n0::/system.slice/containerd.service", &docker),
            ("0::/machine.slice/libpod-ID.scope/container", &podman),
            ("0::/libpod_parent/libpod-ID", &podman),
            ("0::/system.slice/etcd.service/libpod-payload-ID", &podman),
            ("0::/machine.slice/libpod-conmon-ID.scope", &Placement::Other),
            ("0::/user.slice/user-7.slice/user@7.service/docker-ID.scope", &Placement::Other),
            ("0::/user.slice/user-7.slice/user@7.service/libpod-ID.scope", &Placement::Other),
            // containerd without Kubernetes.
            ("0::/default/ID", &Placement::Other),
            ("0::/system.slice/nerdctl-ID.scope", &Placement::Other),
            ("0::/system.slice/ssh.service", &Placement::Other),
            ("0::/docker/short", &Placement::Other),
            ("", &Placement::Other),
            ("0::/kubepods.slice/kubepods-pod1.slice/cri-containerd-ID.scope", &Placement::Pod),
            ("0::/kubepods.slice/kubepods-pod1.slice/docker-ID.scope", &Placement::Pod),
            ("0::/kubepods/burstable/pod1/ID", &Placement::Pod),
            ("9:cpuset:/kubepods-besteffort-pod1.slice:cri-containerd:ID", &Placement::Pod),
        ];
        for (cgroups, expected) in cases {
            assert_eq!(&placement(&cgroups.replace("ID", &id)), expected, "{cgroups}");
        }
    }
}
