//! Measures every command that reads a repository or etcd (`ETCDR_BENCH_ONLY=width`).
//!
//! Each command runs once as a new host, on two sizes of a repository, in a directory and in a
//! distant bucket. The snapshots are tiny, so that the requests dominate. The whole benchmark runs
//! in namespaces of its own, because `recover` examines and changes its host.

mod new_machine;
mod row;

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::ensure;
use etcdr_tests::aged::{AgedRepository, REPLICA_FLAGS};
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::trees::remove_tree;
use row::measure_row;
use serde_json::{Value, json};

use crate::Settings;
use crate::aging::copy_to_directory;
use crate::downloading::rclone_copy;

/// The variable that marks the process inside the namespaces.
const ISOLATED_VARIABLE: &str = "ETCDR_BENCH_ISOLATED";

/// The commands that leave the backups as they are, or add little. `{out}` is an unused path.
const COMMANDS: [&str; 23] = [
    "snapshot list",
    "snapshot show latest",
    "snapshot status latest",
    "snapshot get latest /base",
    "snapshot export latest {out} --snapshot-only",
    "timeline",
    "status --all-clusters",
    "stream status",
    "repository show",
    "key list",
    "inspect latest",
    "diff latest now",
    "verify latest",
    "verify --stream --level=object",
    "restore latest --snapshot-only --data-dir={out}",
    "restore now --data-dir={out}",
    "undelete now /new",
    "recover --manifests={out}",
    "audit",
    "snapshot hold latest --reason=benchmark",
    "snapshot save",
    // A drill rejects the generated manifests, so it tests the snapshot that was just saved.
    "drill latest",
    "drill history",
];

const ROTATE: &str = "key rotate --identity=keys/identity.txt --identity=new/identity.txt";

pub(crate) fn run(settings: &Settings) -> anyhow::Result<Value> {
    if std::env::var_os(ISOLATED_VARIABLE).is_none() {
        return Err(restart_isolated(settings));
    }

    let sizes = std::env::var("ETCDR_BENCH_HOURS").unwrap_or("8,80".to_owned());
    let aged = AgedRepository::start();
    aged.backup.run(&["keygen", "--dir=new"]).assert_ok();
    let mut results = Vec::new();
    for hours in sizes.split(',').filter(|hours| !hours.is_empty()) {
        for is_bucket in [false, true] {
            let site = Site { settings, aged: &aged, is_bucket };
            results.push(site.measure_commands(hours.parse()?)?);
        }
    }
    Ok(json!({ "repositories": results, "new_machine": new_machine::run(settings, aged)? }))
}

/// Replaces this process with one that has its own processes, network, `/etc` and `/run`.
fn restart_isolated(settings: &Settings) -> anyhow::Error {
    let script = r#"mount -t tmpfs none /run
        mkdir /run/etc
        cp /etc/passwd /etc/group /etc/hosts /run/etc
        [ ! -d /etc/alternatives ] || cp -RP /etc/alternatives /run/etc
        mount --bind /run/etc /etc
        ip link set lo up
        "$0"
        exit"#;
    let mut unshare = Command::new("unshare");
    unshare.args(["-Urmnpf", "--mount-proc", "--kill-child", "/bin/sh", "-ec", script]);
    unshare.args(std::env::current_exe()).env(ISOLATED_VARIABLE, "1");
    anyhow::Error::new(unshare.env("ETCDR_BIN", &settings.etcdr).exec())
        .context("cannot run unshare")
}

/// The generated backups, in the bucket or in a directory.
struct Site<'a> {
    settings: &'a Settings,
    aged: &'a AgedRepository,
    is_bucket: bool,
}

impl Site<'_> {
    fn measure_commands(&self, hours: usize) -> anyhow::Result<Value> {
        let place = if self.is_bucket { "a bucket 50 ms away" } else { "a directory" };
        println!("\n== {hours} hourly snapshots and {} merged segments in {place} ==", 12 * hours);
        let mut rows = Vec::new();
        self.reset(hours, true)?;
        for line in COMMANDS {
            rows.push(self.measure(line, line, None)?);
        }
        self.reset(hours, true)?;
        rows.extend(self.measure_copies()?);

        // Generated segments cannot be decrypted, and so cannot be re-encrypted either.
        self.reset(hours, false)?;
        self.prepare("key replace new/recipient.txt --warnings-ok")?;
        rows.push(self.measure(&format!("key rotate, {hours} snapshots alone"), ROTATE, None)?);

        let count = 10 * hours;
        self.reset(count, false)?;
        for line in ["audit", "prune --keep-last=10"] {
            rows.push(self.measure(&format!("{line}, {count} snapshots alone"), line, None)?);
        }
        Ok(json!({ "hours": hours, "place": place, "rows": rows }))
    }

    /// Measures a first and a repeated copy to a second repository of the same kind, and rclone.
    fn measure_copies(&self) -> anyhow::Result<Vec<Value>> {
        let [copy, peer] = ["copy", "peer"].map(|name| self.aged.backup.path(name));
        let (replica, _) = self.aged.start_replica();
        let mut line = format!("copy --all {REPLICA_FLAGS}");
        let mut paths = [":s3:bucket/default", ":s3:bucket/peer"].map(str::to_owned);
        if !self.is_bucket {
            self.prepare(&format!(
                "--repository=file://{copy} init --recipient=keys/recipient.txt"
            ))?;
            line = format!("copy --all --to=file://{copy}");
            paths = [self.aged.backup.path("directory"), peer.clone()];
        }

        let mut rows = Vec::new();
        for name in ["copy --all", "copy --all, again"] {
            rows.push(self.measure(name, &line, Some(&replica))?);
        }
        if std::env::var_os("ETCDR_BENCH_NO_PEER").is_none() {
            // Between two providers, rclone cannot copy within the bucket either.
            let mut rclone = rclone_copy(&self.aged.bucket);
            rclone.args(["--disable=copy", "--s3-list-version=2", "--quiet"]).args(paths);
            rows.push(measure_row("rclone copyto", &mut rclone, &self.buckets(None)));
        }
        for directory in [copy, peer] {
            drop(remove_tree(directory));
        }
        Ok(rows)
    }

    fn reset(&self, hours: usize, has_archive: bool) -> anyhow::Result<()> {
        self.aged.set_hours(hours, has_archive);
        if !self.is_bucket {
            let directory = self.aged.backup.path("directory");
            drop(remove_tree(&directory));
            copy_to_directory(self.aged, directory.as_ref())?;
        }
        Ok(())
    }

    fn prepare(&self, line: &str) -> anyhow::Result<()> {
        let home = tempfile::tempdir()?;
        let output = run_to_exit(self.command(line).env("HOME", home.path()), &[]);
        ensure!(output.code == 0, "{line}: {output:?}");
        Ok(())
    }

    fn measure(
        &self,
        name: &str,
        line: &str,
        replica: Option<&MemoryBucket>,
    ) -> anyhow::Result<Value> {
        let home = tempfile::tempdir()?;
        let line = line.replace("{out}", &home.path().join("out").to_string_lossy());
        let mut command = self.command(&line);
        command.env("HOME", home.path()).arg("--quiet");
        Ok(measure_row(name, &mut command, &self.buckets(replica)))
    }

    fn command(&self, line: &str) -> Command {
        let directory = format!("file://{}", self.aged.backup.path("directory"));
        let url = if self.is_bucket { memory_bucket::URL } else { &directory };
        let mut command = self.aged.backup.command(&line.split(' ').collect::<Vec<_>>());
        command.env("ETCDR_REPOSITORY", url).env("ETCD_BIN_DIR", &self.settings.etcd);
        command
    }

    fn buckets<'b>(&'b self, replica: Option<&'b MemoryBucket>) -> Vec<&'b MemoryBucket> {
        if !self.is_bucket {
            return Vec::new();
        }
        replica.into_iter().chain([&self.aged.bucket]).collect()
    }
}
