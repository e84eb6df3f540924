//! Stops and starts an etcd that runs as a systemd unit, without editing the unit's own files.
//!
//! | Drop-in | Location | Exists | Effect |
//! |---|---|---|---|
//! | `zz-etcdr-hold.conf` | `/etc` | While etcd is held down | No start while a marker exists |
//! | `zz-etcdr-join.conf` | `/run` | During a join | The first start of a new member |
//! | `etcdr-require-data.conf` | `/etc` | From the first start on | No start without a WAL |

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, io};

use etcdr_repository::HostFile;
use etcdr_restore_engine::check::data_dir::is_in_use;
use etcdr_restore_engine::durable::{self, create_dirs};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_setup::support::wait::{EventCallback, PollTimer};
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::control::ETCD_GRACE_PERIOD;
use crate::layout::host_file_error;
use crate::process_settings::StartCommand;
use crate::program::run_program;
use crate::systemd::units::{RUNTIME_UNITS_DIR, TEMPORARY_DROP_IN_PREFIX, Unit, replaces_template};

/// The maximum number of times that a failing etcd is started.
const MAX_STARTS: u32 = 5;
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The control of one unit.
#[derive(Debug)]
pub(crate) struct UnitControl {
    unit: Unit,
    /// The number of times that this run has started the unit.
    starts: AtomicU32,
}

impl UnitControl {
    pub(crate) const fn new(unit: Unit) -> Self {
        Self { unit, starts: AtomicU32::new(0) }
    }

    pub(crate) fn journal_dir(&self) -> PathBuf {
        Path::new("/var/lib/etcdr-recovery").join(&self.unit.name)
    }

    /// The marker is not under `/run`, so that it holds etcd down after a reboot.
    fn hold_marker(&self) -> PathBuf {
        self.journal_dir().join("hold")
    }

    fn hold_drop_in(&self) -> PathBuf {
        self.unit.drop_in_path(&format!("{TEMPORARY_DROP_IN_PREFIX}hold.conf"))
    }

    pub(crate) fn join_file(&self, extension: &str) -> PathBuf {
        let name = format!("{}.d/{TEMPORARY_DROP_IN_PREFIX}join.{extension}", self.unit.name);
        Path::new(RUNTIME_UNITS_DIR).join(name)
    }

    /// Holds the unit down, and moves the package's templates out of the way of the `saved` files.
    pub(crate) async fn prepare_for_settings(&self, saved: &[&HostFile]) -> Result<(), Error> {
        self.hold().await?;
        for file in saved.iter().filter(|file| replaces_template(file)) {
            let mut aside = file.path.clone().into_os_string();
            aside.push(".etcdr-before");
            fs::rename(&file.path, aside).map_err(host_file_error(&file.path))?;
        }
        Ok(())
    }

    /// Removing either file lets the unit start.
    pub(crate) fn is_held(&self) -> bool {
        self.hold_marker().exists() && self.hold_drop_in().exists()
    }

    /// Keeps the unit from starting. An assertion makes a start fail visibly, unlike a condition.
    async fn hold(&self) -> Result<(), Error> {
        let marker = self.hold_marker();
        let text = format!(
            "# `etcdr recover` holds etcd down. Run it to see how to continue.\n\
             [Unit]\nAssertPathExists=!{}\n",
            marker.display()
        );
        write_synced(&self.hold_drop_in(), &text, 0o644)?;
        self.remove_join_settings().await?;
        write_synced(&marker, "", 0o600)
    }

    pub(crate) async fn stop(&self, on_event: EventCallback<'_>) -> Result<(), Error> {
        self.hold().await?;

        // A new machine gets the unit's file only once it is held.
        let is_absent = self.show("LoadState").await? == "not-found" && !self.is_running().await;
        if !is_absent {
            PollTimer::start(on_event).run_attempt("etcd to exit", self.stop_or_kill()).await?;
        }

        let data_dir = self.unit.settings.data_dir();
        if is_in_use(&data_dir).unwrap_or(false) {
            let directory = data_dir.display();
            return Err(self.failure(format!("it is stopped, but {directory} is still in use")));
        }
        Ok(())
    }

    /// Without a quorum, etcd can hang in its shutdown, and systemd would wait for 90 s or more.
    async fn stop_or_kill(&self) -> Result<String, Error> {
        if let Ok(stopped) = timeout(ETCD_GRACE_PERIOD, self.systemctl(&["stop"])).await {
            return stopped;
        }

        // The other processes of such a unit, as of k3s, run the host's containers.
        let spares_others = self.show("KillMode").await? == "process";
        let target = if spares_others { "--kill-who=main" } else { "--kill-who=all" };
        // This fails if etcd has just exited.
        let _ = self.systemctl(&["kill", "--signal=KILL", target]).await;
        self.systemctl(&["stop"]).await
    }

    /// Starts etcd on its data, or once with the `first_command`. The hold ends before the
    /// member can vote, so that a reboot does not cost the cluster its quorum.
    pub(crate) async fn start(&self, first_command: Option<&StartCommand>) -> Result<(), Error> {
        if self.starts.load(Ordering::Relaxed) > 0 && !self.is_held() {
            return self.keep_running().await;
        }

        self.prepare_directories().await?;
        let (path, directive) = self.unit.require_data_drop_in();
        let text = format!(
            "# Added by `etcdr recover`: without data, etcd would start a new, empty cluster.\n\
             [Unit]\n{directive}\n"
        );
        write_synced(&path, &text, 0o644)?;

        if let Some(command) = first_command {
            let config_path = self.join_file("json");
            if let Some(content) = &command.config_file {
                write_synced(&config_path, content, 0o600)?;
                self.give_to_user(&config_path).await?;
            }
            write_synced(&self.join_file("conf"), &self.unit.join_drop_in(command), 0o600)?;
        }

        if self.show("UnitFileState").await? == "disabled" {
            self.systemctl(&["enable"]).await?;
        }
        self.end_hold().await
    }

    /// Starts etcd on its existing data.
    pub(crate) async fn end_hold(&self) -> Result<(), Error> {
        remove_synced(&self.hold_marker())?;
        remove_synced(&self.hold_drop_in())?;
        self.reload().await?;
        self.start_unit().await
    }

    /// Starts the unit without waiting, because etcd is not ready until it has a quorum.
    async fn start_unit(&self) -> Result<(), Error> {
        self.starts.fetch_add(1, Ordering::Relaxed);
        // This fails for a unit that systemd has unloaded, which has no failure to reset.
        let _ = self.systemctl(&["reset-failed"]).await;
        self.systemctl(&["start", "--no-block"]).await?;
        Ok(())
    }

    pub(crate) async fn keep_running(&self) -> Result<(), Error> {
        let is_down = ["inactive", "failed"].contains(&self.show("ActiveState").await?.as_str());
        let restarts: u32 = self.show("NRestarts").await?.parse().unwrap_or(0);
        let starts = self.starts.load(Ordering::Relaxed);

        if (is_down && starts >= MAX_STARTS) || (starts > 0 && restarts >= MAX_STARTS) {
            return Err(self.failure("etcd exits whenever it is started".to_owned()));
        }
        if is_down {
            sleep(RESTART_DELAY).await;
            self.start_unit().await?;
        }
        Ok(())
    }

    pub(crate) async fn is_running(&self) -> bool {
        self.show("MainPID").await.is_ok_and(|pid| pid != "0")
    }

    /// Removes the settings of a join. etcd keeps running, and ignores them once it has data.
    pub(crate) async fn remove_join_settings(&self) -> Result<(), Error> {
        remove_synced(&self.join_file("conf"))?;
        remove_synced(&self.join_file("json"))?;
        self.reload().await
    }

    pub(crate) async fn reload(&self) -> Result<(), Error> {
        self.run("systemctl", &["daemon-reload"]).await?;
        Ok(())
    }

    /// Creates etcd's directories if they are missing, and gives them to the unit's user.
    pub(crate) async fn prepare_directories(&self) -> Result<(), Error> {
        let mut directories = vec![self.unit.settings.data_dir()];
        if let Some(wal_dir) = self.unit.settings.path("wal-dir") {
            directories.push(wal_dir);
        }

        for directory in &directories {
            create_dirs(directory, 0o700).map_err(host_file_error(directory))?;
            let real = directory.canonicalize().map_err(host_file_error(directory))?;
            self.give_to_user(&real).await?;
            if Path::new("/sys/fs/selinux/enforce").exists() {
                self.run("restorecon", &["-R", &real.to_string_lossy()]).await?;
            }
        }
        Ok(())
    }

    async fn give_to_user(&self, path: &Path) -> Result<(), Error> {
        if self.unit.user.is_some() {
            self.run("chown", &["-hR", "--", &self.unit.owner(), &path.to_string_lossy()]).await?;
        }
        Ok(())
    }

    pub(crate) async fn show(&self, property: &str) -> Result<String, Error> {
        let line = self.systemctl(&["show", "--property", property]).await?;
        let (_, value) = line.split_once('=').unwrap_or_default();
        Ok(value.trim().to_owned())
    }

    async fn systemctl(&self, arguments: &[&str]) -> Result<String, Error> {
        self.run("systemctl", &[arguments, &["--", &self.unit.name]].concat()).await
    }

    async fn run(&self, program: &str, arguments: &[&str]) -> Result<String, Error> {
        run_program(program, arguments).await.map_err(|reason| self.failure(reason))
    }

    pub(crate) fn failure(&self, reason: String) -> Error {
        Error::UnitFailed { unit: self.unit.name.clone(), reason }
    }
}

pub(crate) fn write_synced(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    create_dirs(path.parent().unwrap_or(path), 0o755).map_err(host_file_error(path))?;
    let mut file = OutFile::in_place_of(path).map_err(Error::HostWrite)?;
    io::Write::write_all(&mut file, text.as_bytes()).map_err(host_file_error(path))?;
    file.set_mode(mode).map_err(Error::HostWrite)?;
    file.commit().map_err(Error::HostWrite)
}

pub(crate) fn remove_synced(path: &Path) -> Result<(), Error> {
    match durable::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(host_file_error(path)),
    }
}
