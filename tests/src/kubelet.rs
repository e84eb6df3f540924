//! A simulated kubelet, which runs a real etcd from a static pod manifest.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use crate::network::Namespace;
use crate::process::{BackgroundProcess, command};
use crate::versions::newest;

/// The path of the data directory inside etcd's container.
pub const CONTAINER_DATA_DIR: &str = "/var/lib/etcd";
/// The minimum time between two starts of etcd.
const CRASH_BACKOFF: Duration = Duration::from_millis(300);

/// A simulated kubelet that has not reached an API server since a power failure.
///
/// It keeps restarting the etcd pod even after the pod's manifest is removed. When the kubelet
/// itself restarts, it forgets that pod but leaves the etcd process running.
#[derive(Debug)]
pub struct Kubelet {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Kubelet {
    /// Starts the program `bin/kubelet` under `root`, and runs the pod in
    /// `kubernetes/manifests/etcd.yaml` whenever that file exists.
    #[must_use]
    pub fn start(root: PathBuf, namespace: Option<Namespace>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let start_process = {
            let root = root.clone();
            move || {
                let mut kubelet = command(root.join("bin/kubelet"));
                kubelet.arg("3600");
                BackgroundProcess::start(
                    &mut wrap_in_namespace(namespace, kubelet),
                    &root.join("kubelet.log"),
                )
            }
        };
        let mut process = start_process();

        let thread = thread::spawn(move || {
            let mut pod = None;
            let mut etcd = None::<(BackgroundProcess, Instant)>;
            while !is_stopped.load(Ordering::Relaxed) {
                // etcd is checked first, so that a kubelet that exited before it cannot restart it.
                let is_due = etcd.as_mut().is_none_or(|(etcd, started)| {
                    !etcd.is_running() && started.elapsed() > CRASH_BACKOFF
                });
                if !process.is_running() {
                    (process, pod) = (start_process(), None);
                }
                pod = fs::read_to_string(root.join("kubernetes/manifests/etcd.yaml")).ok().or(pod);

                if let Some(pod) = pod.as_deref().filter(|_| is_due && !root.join("held").exists())
                {
                    let mut command = wrap_in_namespace(namespace, etcd_command(&root, pod));
                    etcd = Some((
                        BackgroundProcess::start(&mut command, &root.join("etcd.log")),
                        Instant::now(),
                    ));
                }
                sleep(Duration::from_millis(20));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Builds the etcd command from a static pod manifest. If the file `mounted` exists in `root`, it
/// names a data directory that overrides the manifest's volume.
#[must_use]
pub fn etcd_command(root: &Path, pod: &str) -> Command {
    let volume = pod.lines().find_map(|line| line.trim().strip_prefix("path: "));
    let mounted = fs::read_to_string(root.join("mounted")).ok();
    let data_dir = mounted.as_deref().or(volume).unwrap_or(CONTAINER_DATA_DIR);

    let flags = pod.lines().filter_map(|line| line.trim().strip_prefix("- --")?.split(" #").next());
    let mut etcd = command(newest().tool("etcd"));
    etcd.args(flags.map(|flag| format!("--{flag}").replace(CONTAINER_DATA_DIR, data_dir)));
    etcd
}

/// Returns `command`, changed to run in `namespace` if there is one.
#[must_use]
pub fn wrap_in_namespace(namespace: Option<Namespace>, command: Command) -> Command {
    namespace.map(|namespace| namespace.enter(&command)).unwrap_or(command)
}
