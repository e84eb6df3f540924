//! `etcdr restore` and `etcdr inspect` on the data directories of killed and damaged members.

mod clusters;
mod damage;
mod history;
mod oracle;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::bolt::Meta;
use etcdr_tests::backup::{Backup, assert_valid};
use etcdr_tests::etcd::{Cluster, Extra, MemberAt};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::process::{command, finish};
use serde_json::Value;

use crate::{hash_of, try_restore};

const DATABASE: &str = "member/snap/db";
const FIRST_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const PAGE: u64 = 4096;

/// Returns flags with which etcd commits its database only when it has to, so that the database
/// lags behind the WAL.
fn lagging_database(more: &[&str]) -> Extra {
    let flags = ["--backend-batch-interval=1h"].iter().chain(more);
    Extra { server_args: flags.map(ToString::to_string).collect(), ..Extra::default() }
}

fn put_keys(cluster: &Cluster, prefix: &str, count: usize) {
    let gateway = Gateway::new(cluster.endpoint());
    for number in 0..count {
        gateway.put(&format!("/{prefix}/{number}"), format!("{prefix}-{number}-{:.<600}", "end"));
    }
}

/// Copies a data directory without filling in the preallocated part of its WAL.
fn copy_dir(from: &Path, to: &str) -> PathBuf {
    finish(command("cp").args(["-a", "--sparse=always"]).arg(from).arg(to), &[]).ok();
    to.into()
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

fn zero_database(dir: &Path) {
    fs::write(dir.join(DATABASE), [0; 65_536]).unwrap();
}

/// Returns the number and the content of the newest meta page.
fn newest_meta(dir: &Path) -> (u64, Meta) {
    let bytes = fs::read(dir.join(DATABASE)).unwrap();
    let metas = (0..2).zip(bytes.chunks(4096).map(|page| Meta::parse(page).unwrap()));
    metas.max_by_key(|(_, meta)| meta.txid).unwrap()
}

/// Simulates a root page that the last transaction never wrote.
fn zero_root_page(dir: &Path) {
    overwrite(&dir.join(DATABASE), newest_meta(dir).1.root * PAGE, &[0; 4096]);
}

/// The outcome of a restore without a revision bump.
struct Restored {
    code: i32,
    receipt: Value,
    member: MemberAt,
}

impl Restored {
    #[track_caller]
    fn from(place: &Backup, source: &[&str]) -> Self {
        let parent = tempfile::tempdir_in(place.dir()).unwrap().keep();
        let member = MemberAt::new("m0", parent.join("m0"));
        let said =
            try_restore(place, source, std::slice::from_ref(&member), &["--bump-revision=0"]);
        assert!(matches!(said.code, 0 | 3), "{source:?}: {} {}", said.code, said.stderr);

        let receipt = said.json();
        assert_valid(&receipt);
        Self { code: said.code, receipt, member }
    }

    #[track_caller]
    fn from_dir(place: &Backup, dir: &Path) -> Self {
        Self::from(place, &["--file", dir.to_str().unwrap()])
    }

    fn salvage(&self) -> &Value {
        &self.receipt["plan"]["salvage"]
    }

    fn live_keys(&self) -> u64 {
        self.receipt["live_keys"].as_u64().unwrap()
    }

    /// Returns the revision and the HashKV.
    fn position(&self) -> (i64, (u64, i64)) {
        (self.receipt["plan"]["revision"].as_i64().unwrap(), hash_of(&self.receipt))
    }

    fn codes(&self, level: &str) -> Vec<&str> {
        let notices = self.receipt["plan"]["notices"].as_array().unwrap().iter();
        let at_level = notices.filter(|notice| notice["level"] == level);
        at_level.map(|notice| notice["code"].as_str().unwrap()).collect()
    }
}

/// Returns the revision and the HashKV of a running cluster.
fn position(cluster: &Cluster) -> (i64, (u64, i64)) {
    (cluster.revision(), cluster.hash_kv(0)[0])
}
