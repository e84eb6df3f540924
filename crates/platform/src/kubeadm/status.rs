//! Reads the state of etcd's static pod.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use etcdr_node::{ProcessFilter, ProcessStatus, response_timeout};
use etcdr_setup::support::go_yaml;
use etcdr_setup::support::text_file::read_text;
use serde_json::Value;
use tokio::net::UnixStream;

use super::obstacles::{stopped_runtime, unavailable_image};
use crate::etcd_log::{abbreviate, last_error_in_pod_log, newest_pod_log};
use crate::kubeadm::host::Host;
use crate::layout::ETCD;
use crate::status::{ProcessState, QUERY_TIMEOUT, ServiceStatus, query};

pub(super) const POD_LOGS_DIR: &str = "/var/log/pods";
pub(super) const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
pub(super) const KUBELET_FLAGS: &str = "/var/lib/kubelet/kubeadm-flags.env";
/// The time within which a restarted kubelet starts etcd. It first waits for requests to an API
/// server that hangs without etcd.
const KUBELET_START_TIME: Duration = Duration::from_secs(150);
/// The time within which the kubelet acts on a changed manifest, which it reads every 20 seconds.
const MANIFEST_CHANGE_TIME: Duration = Duration::from_secs(40);

/// The units and the sockets of the runtimes that kubeadm detects. The first is the default.
const RUNTIMES: [(&str, &str); 3] = [
    ("containerd", "/run/containerd/containerd.sock"),
    ("crio", "/var/run/crio/crio.sock"),
    ("cri-docker", "/var/run/cri-dockerd.sock"),
];
/// The reasons with which the kubelet reports that it cannot get an image.
const IMAGE_ERRORS: [&str; 4] =
    ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];

/// Reads the state of a static pod in `manifests` from the kubelet's log and its own.
pub(super) async fn of_pod(host: &Host, manifests: &Path) -> ServiceStatus {
    let mut status = if let Some((pid, _)) = host.etcd_process_filter().youngest()
        && let Some(process) = ProcessStatus::of(pid)
    {
        ServiceStatus::of_process(process)
    } else {
        of_absent_pod(host, manifests).await
    };

    if let Some(runtime) = find_stopped_runtime(manifests).await {
        let units = query("systemctl", &["show", "--property=Wants,Requires", "kubelet"]).await;
        status.obstacles.push(stopped_runtime(runtime, units.contains(runtime)));
    }
    status
}

async fn of_absent_pod(host: &Host, manifests: &Path) -> ServiceStatus {
    let log = newest_pod_log(Path::new(POD_LOGS_DIR), &format!("kube-system_etcd-{}_", host.name));
    let ages = PodAges {
        kubelet: ProcessFilter::in_host_network("kubelet").youngest().map(|(_, age)| age),
        manifest: age_of(&manifests.join(ETCD)),
        log: log.as_deref().and_then(age_of),
    };

    let since = format!("--since=-{}s", ages.of_kubelet_errors().as_secs());
    let recent = ["--unit=kubelet", &since, "--lines=3000", "--output=cat"];
    let from_kubelet = match host.etcd.image() {
        Some(image) => {
            kubelet_error(&query("journalctl", &recent).await, &host.name, image, manifests)
        }
        None => None,
    };

    let process = if let Some(state) = from_kubelet {
        state
    } else if ages.is_log_current()
        && let Some(log) = &log
        && let Some(error) = last_error_in_pod_log(log)
    {
        ProcessState::Failed(error)
    } else {
        ProcessState::default()
    };
    ServiceStatus { process, time_to_start: ages.time_to_start(), ..ServiceStatus::default() }
}

/// Returns the time since a file was last modified.
fn age_of(path: &Path) -> Option<Duration> {
    let modified = path.metadata().ok()?.modified().ok()?;
    modified.elapsed().ok()
}

/// The times since the kubelet started, and since etcd's manifest and its log last changed.
#[derive(Debug, Clone, Copy)]
struct PodAges {
    kubelet: Option<Duration>,
    manifest: Option<Duration>,
    log: Option<Duration>,
}

impl PodAges {
    /// Returns the age up to which an error of the kubelet still applies. The kubelet repeats such
    /// an error about every 15 seconds, and one from before etcd's last output has been overcome.
    fn of_kubelet_errors(self) -> Duration {
        let limit = Duration::from_secs(60);
        let since_restart = self.kubelet.unwrap_or(limit);
        let since_edit = self.manifest.unwrap_or(limit);
        let since_output = self.log.unwrap_or(limit);
        limit.min(since_restart).min(since_edit).min(since_output)
    }

    /// Returns `true` unless the operator may have fixed the error in etcd's log since.
    fn is_log_current(self) -> bool {
        let Some(log) = self.log else { return true };
        let is_restarted_since = self.kubelet.is_some_and(|age| age < log);
        let is_edited_since =
            self.manifest.is_some_and(|age| age < MANIFEST_CHANGE_TIME && age < log);
        !is_restarted_since && !is_edited_since
    }

    fn time_to_start(self) -> Option<Duration> {
        let after_restart = self.remaining_wait(self.kubelet, KUBELET_START_TIME);
        let after_edit = self.remaining_wait(self.manifest, MANIFEST_CHANGE_TIME);
        after_restart.max(after_edit)
    }

    /// Returns what is left of `limit` after an event of this `age`, unless etcd has logged since.
    fn remaining_wait(self, age: Option<Duration>, limit: Duration) -> Option<Duration> {
        let age = age?;
        if self.log.is_some_and(|log| log <= age) {
            return None;
        }
        limit.checked_sub(age)
    }
}

/// Returns the kubelet's last error about the etcd pod of `node`, unless etcd itself is crashing.
fn kubelet_error(log: &str, node: &str, image: &str, manifests: &Path) -> Option<ProcessState> {
    let error = last_sync_error(log, node)?.replace('\\', "");

    if IMAGE_ERRORS.iter().any(|reason| error.contains(reason)) {
        // An error about another image predates the last change of the manifest.
        if !error.contains(&format!("{image}\"")) {
            return None;
        }
        return Some(ProcessState::Obstructed(unavailable_image(image, manifests)));
    }
    if error.contains("CrashLoopBackOff") {
        return None;
    }
    Some(ProcessState::Failed(format!("kubelet: {}", abbreviate(error.trim_matches('"')))))
}

fn last_sync_error<'a>(log: &'a str, node: &str) -> Option<&'a str> {
    let pod = format!(" pod=\"kube-system/etcd-{node}\"");
    for line in log.lines().rev() {
        if line.contains("Error syncing pod")
            && let Some((before_pod, _)) = line.split_once(&pod)
            && let Some((_, error)) = before_pod.split_once(" err=")
        {
            return Some(error);
        }
    }
    None
}

/// Returns the unit of the container runtime, if the kubelet that runs `manifests` can reach none.
async fn find_stopped_runtime(manifests: &Path) -> Option<&'static str> {
    let config = read_text(Path::new(KUBELET_CONFIG)).unwrap_or_default();
    let flags = read_text(Path::new(KUBELET_FLAGS)).unwrap_or_default();
    let socket = runtime_socket(&config, &flags, manifests)?;

    // A flag in another file may select another runtime, so any that responds counts.
    for (_, known_socket) in RUNTIMES {
        if may_have_listener(known_socket).await {
            return None;
        }
    }
    if may_have_listener(&socket).await {
        return None;
    }

    let mut units = RUNTIMES.into_iter().map(|(unit, _)| unit);
    units.rfind(|unit| socket.contains(unit))
}

/// Returns `false` only if the socket does not exist or refuses a connection.
async fn may_have_listener(socket: &str) -> bool {
    let connection = response_timeout(QUERY_TIMEOUT, UnixStream::connect(socket)).await;
    let Ok(Err(error)) = connection else { return true };
    !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

/// Returns the socket of the container runtime, or `None` if the kubelet with this configuration
/// and these flags does not run `manifests`.
fn runtime_socket(config: &str, flags: &str, manifests: &Path) -> Option<String> {
    let config: Value = go_yaml::parse(config)?;
    if Path::new(config["staticPodPath"].as_str()?) != manifests {
        return None;
    }

    let mut words = flags.split(['"', ' ', '\n']);
    let flag = words.find_map(|word| word.strip_prefix("--container-runtime-endpoint="));
    let [(_, default), ..] = RUNTIMES;
    let endpoint = match flag.or(config["containerRuntimeEndpoint"].as_str()) {
        None | Some("") => default,
        Some(endpoint) => endpoint,
    };
    Some(endpoint.trim_start_matches("unix://").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_from_before_a_fix_is_replaced_by_a_wait() {
        // The ages of the kubelet, the manifest and the log. Then the age of usable errors of the
        // kubelet, whether the log counts, and the wait.
        let cases = [
            ([900, 900, 200], (60, true, None)),
            ([900, 900, 5], (5, true, None)),
            ([10, 900, 30], (10, false, Some(140))),
            ([10, 900, 5], (5, true, None)),
            ([900, 10, 30], (10, false, Some(30))),
            ([900, 100, 200], (60, true, None)),
            ([200, 900, 300], (60, false, None)),
        ];
        for (seconds, expected) in cases {
            let [kubelet, manifest, log] = seconds.map(|it| Some(Duration::from_secs(it)));
            let ages = PodAges { kubelet, manifest, log };
            let wait = ages.time_to_start().map(|it| it.as_secs());
            assert_eq!((ages.of_kubelet_errors().as_secs(), ages.is_log_current(), wait), expected);
        }
    }

    #[test]
    fn only_the_kubelets_last_error_about_this_pod_and_image_counts() {
        let line = |pod: &str, error: &str| {
            format!(
                "E1231 02:00:00.1 7 pod_workers.go:1324] \"Error syncing pod, skipping\" \
                 err=\"{error}\" pod=\"kube-system/{pod}\" podUID=\"1\"\n"
            )
        };
        let pull = |pod, image| {
            line(pod, &format!(r#"with ImagePullBackOff: \"pulling image \\\"{image}\\\"\""#))
        };
        let crash = line("etcd-cp1", "with CrashLoopBackOff");
        let unavailable =
            Some(ProcessState::Obstructed(unavailable_image("etcd:3.5", "/m".as_ref())));
        let cases = [
            (pull("etcd-cp1", "etcd:3.5"), unavailable.clone()),
            (crash.clone() + &pull("etcd-cp1", "etcd:3.5") + &line("dns", "x"), unavailable),
            (pull("etcd-cp1", "etcd:3.5") + &crash, None),
            (pull("etcd-cp1", "etcd:3.5.99"), None),
            (pull("etcd-cp10", "etcd:3.5"), None),
            (
                line("etcd-cp1", "no sandbox"),
                Some(ProcessState::Failed("kubelet: no sandbox".into())),
            ),
            (String::new(), None),
        ];
        for (log, expected) in cases {
            assert_eq!(kubelet_error(&log, "cp1", "etcd:3.5", "/m".as_ref()), expected, "{log}");
        }
    }

    #[test]
    fn runtime_is_that_of_the_kubelet_which_runs_the_manifests() {
        let flags = "KUBELET_KUBEADM_ARGS=\"--container-runtime-endpoint=unix:///flag\"\n";
        let cases = [
            ("{staticPodPath: /m/, containerRuntimeEndpoint: 'unix:///a'}", flags, Some("/flag")),
            ("{staticPodPath: /m, containerRuntimeEndpoint: 'unix:///a'}", "", Some("/a")),
            ("{staticPodPath: /m, containerRuntimeEndpoint: ''}", "", Some(RUNTIMES[0].1)),
            ("{staticPodPath: /other}", flags, None),
            ("[", flags, None),
            ("", "", None),
        ];
        for (config, flags, expected) in cases {
            let socket = runtime_socket(config, flags, Path::new("/m"));
            assert_eq!(socket.as_deref(), expected, "{config}");
        }
    }
}
