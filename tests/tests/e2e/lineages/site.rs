//! A cluster with an agent that can be cut off from the repository.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::fleet::{Agent, wait_until};
use serde_json::Value;

use super::history::History;
use crate::stream::{archiving_agent, durable_revision, wait_for_archive};

/// The time for which an agent may try to archive while the other side of a split does too.
const CONTESTED_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Site {
    agent: Agent,
    pub(super) history: History,
    /// The symbolic link through which the agent reaches the repository.
    link: PathBuf,
    pub(super) state_dir: PathBuf,
}

impl Site {
    pub(super) fn new(backup: &BackupFixture, name: &str, history: History) -> Self {
        let link = backup.dir().join(format!("{name}.link"));
        let state_dir = backup.dir().join(format!("{name}.state"));
        let mut agent = archiving_agent(backup, name, history.cluster().endpoint());
        agent.config["repository"]["url"] = format!("file://{}/repository", link.display()).into();
        agent.config["agent"]["state_dir"] = state_dir.to_str().into();

        let site = Self { agent, history, link, state_dir };
        site.reconnect();
        site
    }

    /// Starts or restarts the agent, so that its status is about the current cluster.
    pub(super) fn start_agent(&mut self, backup: &BackupFixture) {
        self.agent.config["etcd"]["endpoint"] = self.history.cluster().endpoint().into();
        self.agent.write_config();
        self.agent.start(backup);
    }

    pub(super) fn kill_agent(&mut self) {
        self.agent.kill();
    }

    pub(super) fn cut_off(&self) {
        std::fs::remove_file(&self.link).unwrap();
    }

    pub(super) fn reconnect(&self) {
        std::os::unix::fs::symlink(".", &self.link).unwrap();
    }

    /// Returns the agent's status, or null if the agent is not running.
    pub(super) fn status(&self) -> Value {
        if self.agent.http_get("/status.json").0 == 200 { self.agent.status() } else { Value::Null }
    }

    pub(super) fn wait_for_archive(&self) {
        wait_for_archive(self.history.cluster(), std::slice::from_ref(&self.agent));
    }

    /// Returns `true` if the agent reports all writes as archived in time. During a split, it may
    /// have to leave the archive to the other side.
    pub(super) fn try_to_archive(&self) -> bool {
        let revision = self.history.cluster().revision();
        let is_archived = || durable_revision(&self.agent) >= Some(revision);
        let start = Instant::now();
        while !is_archived() && start.elapsed() < CONTESTED_ARCHIVE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(200));
        }
        is_archived()
    }

    pub(super) fn wait_for_spool(&self) {
        let revision = self.history.cluster().revision();
        let is_spooled = || has_segment_ending_at(&self.state_dir, revision);
        wait_until(&format!("revision {revision} is spooled"), is_spooled, || self.agent.log());
    }
}

/// Returns `true` if a file under `dir` is a segment that ends at `revision`.
pub(super) fn has_segment_ending_at(dir: &std::path::Path, revision: i64) -> bool {
    let read_header = |name: &String| {
        let bytes = std::fs::read(dir.join(name)).ok()?;
        serde_json::from_slice::<Value>(bytes.split(|byte| *byte == b'\n').nth(1)?).ok()
    };
    // A hidden file is still being written, or has been set aside.
    let is_queued = |name: &&String| !name.split('/').any(|part| part.starts_with('.'));
    let names = if dir.exists() { files_under(dir) } else { Vec::new() };
    names.iter().filter(is_queued).filter_map(read_header).any(|it| it["last"] == revision)
}
