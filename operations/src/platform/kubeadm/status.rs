//! Reads the state of etcd's static pod.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use etcdr_node::{ProcessFilter, ProcessStatus};
use serde_json::Value;
use tokio::net::UnixStream;

use super::obstacles::{stopped_runtime, unavailable_image};
use crate::platform::etcd_log::{abbreviate, last_error_in_pod_log, newest_pod_log};
use crate::platform::kubeadm::host::{ETCD, Host};
use crate::platform::status::{ProcessState, QUERY_TIMEOUT, ServiceStatus, query};
use crate::support::go_yaml;
use crate::support::response_timeout::response_timeout;
use crate::support::text_file::read_text;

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
    let process = host.etcd_process_filter().youngest();
    let mut status = match process.and_then(|(pid, _)| ProcessStatus::of(pid)) {
        Some(process) => ServiceStatus::of_process(process),
        None => of_absent_pod(host, manifests).await,
    };
    if let Some(runtime) = find_stopped_runtime(manifests).await {
        let units = query("systemctl", &["show", "--property=Wants,Requires", "kubelet"]).await;
        status.obstacles.push(stopped_runtime(runtime, units.contains(runtime)));
    }
    status
}

async fn of_absent_pod(host: &Host, manifests: &Path) -> ServiceStatus {
    let log = newest_pod_log(Path::new(POD_LOGS_DIR), &format!("kube-system_etcd-{}_", host.name));
    let age_of = |path: &Path| path.metadata().ok()?.modified().ok()?.elapsed().ok();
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
    let from_etcd = || if ages.is_log_current() { last_error_in_pod_log(&log?) } else { None };
    let process =
        from_kubelet.or_else(|| from_etcd().map(ProcessState::Failed)).unwrap_or_default();
    ServiceStatus { process, time_to_start: ages.time_to_start(), ..ServiceStatus::default() }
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
        let events = [self.kubelet, self.manifest, self.log];
        events.into_iter().flatten().fold(Duration::from_secs(60), Duration::min)
    }

    /// Returns `true` unless the operator may have fixed the error in etcd's log since.
    fn is_log_current(self) -> bool {
        let edit = self.manifest.filter(|age| *age < MANIFEST_CHANGE_TIME);
        [self.kubelet, edit].into_iter().flatten().all(|fix| self.log <= Some(fix))
    }

    fn time_to_start(self) -> Option<Duration> {
        let remaining = |age: Option<Duration>, limit: Duration| {
            limit.checked_sub(age.filter(|age| self.log.is_none_or(|log| log > *age))?)
        };
        remaining(self.kubelet, KUBELET_START_TIME)
            .max(remaining(self.manifest, MANIFEST_CHANGE_TIME))
    }
}

/// Returns the kubelet's last error about the etcd pod of `node`, unless etcd itself is crashing.
fn kubelet_error(log: &str, node: &str, image: &str, manifests: &Path) -> Option<ProcessState> {
    let pod = format!(" pod=\"kube-system/etcd-{node}\"");
    let mut errors = log.lines().rev().filter(|line| line.contains("Error syncing pod"));
    let error = errors.find_map(|line| line.split_once(&pod)?.0.split_once(" err="))?.1;
    let error = error.replace('\\', "");

    if IMAGE_ERRORS.iter().any(|reason| error.contains(reason)) {
        // An error about another image predates the last change of the manifest.
        let is_current = error.contains(&format!("{image}\""));
        return is_current.then(|| ProcessState::Obstructed(unavailable_image(image, manifests)));
    }
    let text = format!("kubelet: {}", abbreviate(error.trim_matches('"')));
    (!error.contains("CrashLoopBackOff")).then_some(ProcessState::Failed(text))
}

/// Returns the unit of the container runtime, if the kubelet that runs `manifests` can reach none.
async fn find_stopped_runtime(manifests: &Path) -> Option<&'static str> {
    let read = |path| read_text(Path::new(path)).unwrap_or_default();
    let socket = runtime_socket(&read(KUBELET_CONFIG), &read(KUBELET_FLAGS), manifests)?;

    // A flag in another file may select another runtime, so any that responds counts.
    for socket in RUNTIMES.map(|(_, socket)| socket).into_iter().chain([socket.as_str()]) {
        let error =
            response_timeout(QUERY_TIMEOUT, UnixStream::connect(socket)).await.ok()?.err()?;
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused).then_some(())?;
    }
    let mut units = RUNTIMES.into_iter().map(|(unit, _)| unit);
    units.rfind(|unit| socket.contains(unit))
}

/// Returns the socket of the container runtime, or `None` if the kubelet with this configuration
/// and these flags does not run `manifests`.
fn runtime_socket(config: &str, flags: &str, manifests: &Path) -> Option<String> {
    let config: Value = go_yaml::parse(config)?;
    (Path::new(config["staticPodPath"].as_str()?) == manifests).then_some(())?;

    let mut words = flags.split(['"', ' ', '\n']);
    let flag = words.find_map(|word| word.strip_prefix("--container-runtime-endpoint="));
    let endpoint = flag.or(config["containerRuntimeEndpoint"].as_str()).filter(|it| !it.is_empty());
    let [(_, default), ..] = RUNTIMES;
    Some(endpoint.unwrap_or(default).trim_start_matches("unix://").to_owned())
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
