//! `etcdr restore` and `etcdr inspect` on the data directories of killed and damaged members.

mod assumptions;
mod claims;
mod clusters;
mod damage;
mod history;
mod incomplete;
mod oracle;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use etcdr_restore_engine::bolt::Meta;
use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::process::CommandOutput;
use serde_json::Value;

use crate::{reported_hash_kv, try_restore};

/// The path of the database, relative to a data directory.
const DATABASE_PATH: &str = "member/snap/db";
/// The path of the first WAL segment, relative to a data directory.
const FIRST_WAL_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const PAGE_BYTES: u64 = 4096;

/// Returns flags with which etcd commits its database only when it has to, so that the database
/// lags behind the WAL.
fn lagging_database(extra_flags: &[&str]) -> ClusterSettings {
    let flags = ["--backend-batch-interval=1h"].iter().chain(extra_flags);
    ClusterSettings {
        server_args: flags.map(ToString::to_string).collect(),
        ..ClusterSettings::default()
    }
}

/// Writes `count` keys under `/<prefix>/`. Each value starts with `<prefix>-<number>-end`.
fn put_keys(cluster: &Cluster, prefix: &str, count: usize) {
    let gateway = Gateway::new(cluster.endpoint());
    for number in 0..count {
        gateway.put(&format!("/{prefix}/{number}"), format!("{prefix}-{number}-{:.<600}", "end"));
    }
}

/// Overwrites part of a file in place.
fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Replaces the database in a data directory with zeros.
fn zero_database(dir: &Path) {
    fs::write(dir.join(DATABASE_PATH), [0; 65_536]).unwrap();
}

/// Returns the page number and the content of the database's newest meta page.
fn newest_meta(dir: &Path) -> (u64, Meta) {
    let bytes = fs::read(dir.join(DATABASE_PATH)).unwrap();
    let metas = (0..2).zip(bytes.chunks(4096).map(|page| Meta::parse(page).unwrap()));
    metas.max_by_key(|(_, meta)| meta.txid).unwrap()
}

/// Simulates a root page that the last transaction never wrote.
fn zero_root_page(dir: &Path) {
    overwrite(&dir.join(DATABASE_PATH), newest_meta(dir).1.root * PAGE_BYTES, &[0; 4096]);
}

/// Returns the advice of `inspect` for `dir`, and runs its first restore command, if it has one.
fn recommended_restore(backup: &BackupFixture, dir: &Path) -> (String, Option<CommandOutput>) {
    let report = backup.run(&["inspect", dir.to_str().unwrap(), "--output=json"]).json();
    let parts = report["advice"]["next_parts"].as_array().into_iter().flatten();
    let mut commands = parts.map(|part| &part["command"]);
    let restore = commands.find(|command| command["subcommand"][0] == "restore").map(|command| {
        let quoted = command["args"].as_array().unwrap().iter().map(|arg| arg.as_str().unwrap());
        let args = quoted.map(|arg| arg.trim_matches('\''));
        backup.run(&["restore", "--output=json"].into_iter().chain(args).collect::<Vec<_>>())
    });
    (report["advice"]["next"].as_str().unwrap().to_owned(), restore)
}

/// The outcome of a restore without a revision bump.
struct RestoreOutcome {
    /// The exit code: 0, or 3 if the restore had warnings.
    code: i32,
    receipt: Value,
    /// The restored member, which has not been started.
    member: TestMember,
}

impl RestoreOutcome {
    /// Restores `source` into a new directory, and asserts that the restore succeeds.
    #[track_caller]
    fn from_source(backup: &BackupFixture, source: &[&str]) -> Self {
        let parent = tempfile::tempdir_in(backup.dir()).unwrap().keep();
        let member = TestMember::new("m0", parent.join("m0"));
        let output =
            try_restore(backup, source, std::slice::from_ref(&member), &["--bump-revision=0"]);
        assert!(matches!(output.code, 0 | 3), "{source:?}: {} {}", output.code, output.stderr);

        let receipt = output.json();
        assert_matches_schema(&receipt);
        Self { code: output.code, receipt, member }
    }

    /// Restores from the data directory `dir`.
    #[track_caller]
    fn from_dir(backup: &BackupFixture, dir: &Path) -> Self {
        Self::from_source(backup, &["--file", dir.to_str().unwrap()])
    }

    /// Returns the `salvage` section of the restore plan.
    fn salvage(&self) -> &Value {
        &self.receipt["plan"]["salvage"]
    }

    fn live_keys(&self) -> u64 {
        self.receipt["live_keys"].as_u64().unwrap()
    }

    /// Returns the revision and the HashKV of the restored database.
    fn revision_and_hash(&self) -> (i64, (u64, i64)) {
        (self.receipt["plan"]["revision"].as_i64().unwrap(), reported_hash_kv(&self.receipt))
    }

    /// Returns the codes of the plan's notices at `level`, such as `warning`.
    fn notice_codes(&self, level: &str) -> Vec<&str> {
        let notices = self.receipt["plan"]["notices"].as_array().unwrap().iter();
        let at_level = notices.filter(|notice| notice["level"] == level);
        at_level.map(|notice| notice["code"].as_str().unwrap()).collect()
    }
}

/// Returns the revision and the HashKV of a running cluster.
fn revision_and_hash(cluster: &Cluster) -> (i64, (u64, i64)) {
    (cluster.revision(), cluster.hash_kv(0)[0])
}
