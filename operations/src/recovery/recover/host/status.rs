//! Reads the state of etcd's service, and names the commands that control it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::{ProcessFilter, ProcessStatus};
use etcdr_schemas::message::quote;
use serde_json::Value;
use tokio::net::UnixStream;

use super::etcd_log::{abbreviate, last_error_in_journal, last_error_in_pod_log, newest_pod_log};
use super::member::LocalMember;
use crate::kubernetes::kubeadm::{ETCD, Host};
use crate::support::response_timeout::response_timeout;
use crate::systemd::{Unit, read_text, run_program};

/// The maximum time to wait for `systemctl`, `journalctl` or the container runtime.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const POD_LOGS_DIR: &str = "/var/log/pods";
const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
const KUBELET_FLAGS: &str = "/var/lib/kubelet/kubeadm-flags.env";
/// The time within which a restarted kubelet starts etcd. It first waits for requests to an API
/// server that hangs without etcd.
const KUBELET_START_TIME: Duration = Duration::from_secs(150);
/// The time within which the kubelet acts on a changed manifest, which it reads every 20 seconds.
const MANIFEST_CHANGE_TIME: Duration = Duration::from_secs(40);
/// The time within which a new etcd process opens its database and finds a leader.
const ETCD_START_TIME: Duration = Duration::from_secs(60);

/// The units and the sockets of the runtimes that kubeadm detects. The first is the default.
const RUNTIMES: [(&str, &str); 3] = [
    ("containerd", "/run/containerd/containerd.sock"),
    ("crio", "/var/run/crio/crio.sock"),
    ("cri-docker", "/var/run/cri-dockerd.sock"),
];
/// The reasons with which the kubelet reports that it cannot get an image.
const IMAGE_ERRORS: [&str; 4] =
    ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];

/// The state of etcd's process, as far as its service shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Running,
    /// etcd was stopped, or has not been started.
    Stopped,
    /// etcd has exited or cannot be started, with this error.
    Failed(String),
    /// etcd runs, but is suspended. This command resumes it.
    Frozen(String),
    /// etcd was killed in this way, and has logged no error.
    Killed(String),
    /// systemd refuses further starts, and etcd has logged no error.
    StartLimit,
    /// The kubelet cannot get this image.
    ImageUnavailable(String),
    /// etcd is not running, and no log has the reason.
    #[default]
    Unknown,
}

/// The state of etcd's service.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceStatus {
    pub(crate) process: ProcessState,
    /// The unit of the container runtime, if that is not running.
    pub(crate) stopped_runtime: Option<&'static str>,
    /// `true` if starting the kubelet also starts that unit.
    pub(crate) kubelet_starts_runtime: bool,
    /// The name of etcd's unit, if it is masked.
    pub(crate) masked_unit: Option<String>,
    /// The user of etcd's unit, if it does not exist.
    pub(crate) missing_user: Option<String>,
    /// The time that etcd, or what starts it, may still need without help.
    pub(crate) time_to_start: Option<Duration>,
    /// `true` if systemd has given up on the unit, possibly at its start limit.
    pub(crate) has_failed_unit: bool,
    /// The ID of etcd's process.
    pub(crate) pid: Option<i32>,
    /// The ID and the name of another process that has locked the database.
    pub(crate) lock_holder: Option<(i32, String)>,
    /// The peer certificate and its problem, if the other members would reject it.
    pub(crate) rejected_certificate: Option<(PathBuf, &'static str)>,
}

impl ServiceStatus {
    fn of_process(process: ProcessStatus) -> Self {
        let ProcessStatus { pid, age, is_suspended, .. } = process;
        Self {
            process: if is_suspended {
                ProcessState::Frozen(format!("kill -CONT {pid}"))
            } else {
                ProcessState::Running
            },
            pid: Some(pid),
            time_to_start: ETCD_START_TIME.checked_sub(age),
            ..Self::default()
        }
    }

    /// Reads the state of a unit, and the journal of its last start if that failed.
    pub(super) async fn of_unit(unit: &Unit) -> Self {
        let properties = "--property=LoadState,ActiveState,SubState,FreezerState,Result,NRestarts,\
                          MainPID,ExecMainPID,ExecMainStatus,ExecMainStartTimestampMonotonic";
        let shown = query("systemctl", &["show", properties, "--", &unit.name]).await;
        let get = |name: &str| shown.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("");

        let mut status = Self::default();
        if let Some(process) = get("MainPID=").parse().ok().and_then(ProcessStatus::of) {
            status = Self::of_process(process);
        } else if get("ActiveState=") == "inactive" {
            status.process = ProcessState::Stopped;
        } else if get("SubState=") == "start-pre" {
            status.time_to_start = Some(ETCD_START_TIME);
        } else {
            let started = get("ExecMainStartTimestampMonotonic=");
            status.process = match last_unit_error(unit, get("ExecMainPID="), started).await {
                Some(error) => ProcessState::Failed(error),
                None => symptom(get("Result="), get("ExecMainStatus=")),
            };
        }
        if get("FreezerState=") == "frozen" {
            status.process = ProcessState::Frozen(format!("systemctl thaw {}", quote(&unit.name)));
        }

        Self {
            // A process that systemd keeps restarting is always young.
            time_to_start: status.time_to_start.filter(|_| get("NRestarts=") == "0"),
            has_failed_unit: get("ActiveState=") == "failed",
            masked_unit: (get("LoadState=") == "masked").then(|| unit.name.clone()),
            missing_user: find_missing_user(unit).await,
            ..status
        }
    }

    /// Reads the state of a static pod in `manifests` from the kubelet's log and its own.
    pub(super) async fn of_pod(host: &Host, manifests: &Path) -> Self {
        let process = host.etcd_process_filter().youngest();
        let mut status = match process.and_then(|(pid, _)| ProcessStatus::of(pid)) {
            Some(process) => Self::of_process(process),
            None => Self::of_absent_pod(host, manifests).await,
        };
        status.stopped_runtime = find_stopped_runtime(manifests).await;
        if let Some(runtime) = status.stopped_runtime {
            let units = query("systemctl", &["show", "--property=Wants,Requires", "kubelet"]).await;
            status.kubelet_starts_runtime = units.contains(runtime);
        }
        status
    }

    async fn of_absent_pod(host: &Host, manifests: &Path) -> Self {
        let log =
            newest_pod_log(Path::new(POD_LOGS_DIR), &format!("kube-system_etcd-{}_", host.name));
        let age_of = |path: &Path| path.metadata().ok()?.modified().ok()?.elapsed().ok();
        let ages = PodAges {
            kubelet: ProcessFilter::in_host_network("kubelet").youngest().map(|(_, age)| age),
            manifest: age_of(&manifests.join(ETCD)),
            log: log.as_deref().and_then(age_of),
        };

        let since = format!("--since=-{}s", ages.of_kubelet_errors().as_secs());
        let recent = ["--unit=kubelet", &since, "--lines=3000", "--output=cat"];
        let from_kubelet = match host.etcd.image() {
            Some(image) => kubelet_error(&query("journalctl", &recent).await, &host.name, image),
            None => None,
        };
        let from_etcd = || last_error_in_pod_log(&log.filter(|_| ages.is_log_current())?);
        let process =
            from_kubelet.or_else(|| from_etcd().map(ProcessState::Failed)).unwrap_or_default();
        Self { process, time_to_start: ages.time_to_start(), ..Self::default() }
    }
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

/// Returns the error of the unit's last process, which `started` that many microseconds after boot.
async fn last_unit_error(unit: &Unit, pid: &str, started: &str) -> Option<String> {
    let started = Duration::from_micros(started.parse().ok()?);
    // If a process exits at once, journald may record neither its unit nor its invocation ID.
    let [by_unit, by_pid] = [format!("_SYSTEMD_UNIT={}", unit.name), format!("_PID={pid}")];
    let filter = ["--boot", "--output=json", "--lines=500", &by_unit, "+", &by_pid];
    last_error_in_journal(&query("journalctl", &filter).await, started)
}

/// Interprets a unit's `Result` and `ExecMainStatus`.
fn symptom(result: &str, status: &str) -> ProcessState {
    match result {
        "signal" | "core-dump" => ProcessState::Killed(format!("by signal {status}")),
        "oom-kill" => ProcessState::Killed("for lack of memory".to_owned()),
        "timeout" | "watchdog" => ProcessState::Killed("by systemd after a timeout".to_owned()),
        "start-limit-hit" => ProcessState::StartLimit,
        _ => ProcessState::Unknown,
    }
}

/// The commands and the files with which an operator controls etcd.
pub(crate) struct ServiceCommands {
    /// Starts etcd with its current settings, without waiting for a quorum.
    pub(crate) start: String,
    /// The text to append to an explanation of `start`, if the start is slow.
    pub(crate) start_delay: &'static str,
    pub(crate) show_log: String,
    /// Renews the certificates, if a tool manages them.
    pub(crate) renew_certificates: Option<&'static str>,
    /// The setting that selects the data directory.
    pub(crate) data_dir_setting: &'static str,
    pub(crate) settings_files: Vec<PathBuf>,
}

impl ServiceCommands {
    pub(crate) fn new(
        member: Option<&LocalMember>,
        status: Option<&ServiceStatus>,
        manifests: &Path,
    ) -> Self {
        let Some(unit) = member.and_then(LocalMember::unit) else {
            return Self {
                // This also ends the kubelet's back-off.
                start: "systemctl restart kubelet".to_owned(),

                start_delay: ". The kubelet can take two minutes",
                show_log: format!(
                    "journalctl -u kubelet -n 20 --no-pager && \
                     tail -n 20 {POD_LOGS_DIR}/kube-system_etcd-*/etcd/*.log"
                ),
                renew_certificates: Some("kubeadm certs renew all"),
                data_dir_setting: "the hostPath of etcd's data volume",
                settings_files: vec![manifests.join(ETCD)],
            };
        };
        let name = quote(&unit.name);
        let has_failed = status.is_some_and(|it| it.has_failed_unit);
        let reset =
            if has_failed { format!("systemctl reset-failed {name} && ") } else { String::new() };
        Self {
            start: format!("{reset}systemctl daemon-reload && systemctl restart --no-block {name}"),
            start_delay: "",
            show_log: format!("journalctl -u {name} -n 50 --no-pager"),
            renew_certificates: None,
            data_dir_setting: "etcd's data-dir setting",
            settings_files: unit.definition_files.clone(),
        }
    }
}

/// Returns the output of a program, or nothing if the program fails.
async fn query(program: &str, arguments: &[&str]) -> String {
    let output = response_timeout(QUERY_TIMEOUT, run_program(program, arguments)).await;
    output.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns the unit's user if the user database responds, and does not have it.
async fn find_missing_user(unit: &Unit) -> Option<String> {
    // systemd accepts a numeric ID without an entry.
    let user = unit.user.as_ref().filter(|user| user.parse::<u32>().is_err())?;
    let arguments = ["passwd", "--", user];
    response_timeout(QUERY_TIMEOUT, run_program("getent", &arguments)).await.ok()?.err()?;
    (!query("getent", &["passwd", "0"]).await.is_empty()).then(|| user.clone())
}

/// Returns the kubelet's last error about the etcd pod of `node`, unless etcd itself is crashing.
fn kubelet_error(log: &str, node: &str, image: &str) -> Option<ProcessState> {
    let pod = format!(" pod=\"kube-system/etcd-{node}\"");
    let mut errors = log.lines().rev().filter(|line| line.contains("Error syncing pod"));
    let error = errors.find_map(|line| line.split_once(&pod)?.0.split_once(" err="))?.1;
    let error = error.replace('\\', "");

    if IMAGE_ERRORS.iter().any(|reason| error.contains(reason)) {
        // An error about another image predates the last change of the manifest.
        let is_current = error.contains(&format!("{image}\""));
        return is_current.then(|| ProcessState::ImageUnavailable(image.to_owned()));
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
    let config: Value = serde_saphyr::from_str(config).ok()?;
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
        let unavailable = Some(ProcessState::ImageUnavailable("etcd:3.5".into()));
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
            assert_eq!(kubelet_error(&log, "cp1", "etcd:3.5"), expected, "{log}");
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
