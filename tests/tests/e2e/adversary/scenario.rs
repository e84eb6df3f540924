//! The scenario that every attack starts from.
//!
//! The scenario has a running etcd, a repository with an object of each kind, and a host with local
//! state for that repository. It also has the attacker's material: an old copy of the repository,
//! another repository with the same keys, and the attacker's own repository. Each attack runs on a
//! separate copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_schemas::SnapshotId;
use etcdr_setup::state::StateFolder;
use etcdr_tests::backup::{BackupFixture, etcdr_binary, files_under};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::versions;
use etcdr_tests::workload::Rng;
use serde_json::{Value, json};

/// The local state directory, relative to a host's home directory.
const LOCAL_STATE_DIR: &str = ".local/state/etcdr";

/// The etcd cluster and the repositories that all attacks in a test share.
pub(crate) struct Scenario {
    backup: BackupFixture,
    pub(crate) cluster: Cluster,
    /// The IDs of all saved snapshots, oldest first. The second snapshot has been deleted.
    pub(crate) snapshot_ids: Vec<SnapshotId>,
    /// The plaintext SHA-256 of every snapshot ever saved to the genuine repository, by ID.
    pub(crate) genuine_checksums: BTreeMap<String, Value>,
    next_host_id: AtomicUsize,
}

/// One of the repositories in the scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepositoryVariant {
    /// The genuine repository in its current state.
    Current,
    /// A copy of the genuine repository from before its second snapshot was deleted.
    Earlier,
    /// Another repository with the same keys.
    SameKeys,
    /// The attacker's repository, which has the genuine ID and recipients but the attacker's
    /// signatures.
    Attacker,
}

impl RepositoryVariant {
    const fn name(self) -> &'static str {
        match self {
            Self::Current => "repository",
            Self::Earlier => "earlier",
            Self::SameKeys => "elsewhere",
            Self::Attacker => "attackers",
        }
    }
}

impl Scenario {
    pub(crate) fn new() -> Self {
        let mut backup = BackupFixture::without_repository();
        let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
        backup.use_cluster(&cluster);

        let mut scenario = Self {
            backup,
            cluster,
            snapshot_ids: Vec::new(),
            genuine_checksums: BTreeMap::new(),
            next_host_id: AtomicUsize::new(0),
        };
        scenario.use_signing_keys("keys");
        let own_recipient = scenario.backup.recipient();
        let attacker_recipient = scenario.generate_attacker_keys();
        scenario
            .backup
            .run(&["init", "--recipient", &own_recipient, "--recipient", &attacker_recipient])
            .assert_ok();

        scenario.add_early_snapshots();
        copy_tree(
            scenario.root(RepositoryVariant::Current),
            scenario.root(RepositoryVariant::Earlier),
        );
        scenario.remove_attacker_recipient(&own_recipient);
        scenario.add_later_snapshots();

        scenario.create_other_repositories();
        scenario
    }

    fn add_early_snapshots(&mut self) {
        self.save();
        self.save();
        let first = self.snapshot_ids[0].to_string();
        self.backup.run(&["snapshot", "hold", &first, "--reason", "for a while"]).assert_ok();
        self.backup.run(&["audit", "--level", "manifest"]).assert_ok();
    }

    /// Removes the attacker from the recipients. The earlier list, which includes the attacker,
    /// keeps its valid signature and can be replayed.
    fn remove_attacker_recipient(&self, own_recipient: &str) {
        edit_json(&self.root(RepositoryVariant::Current).join("etcdr.json"), |info| {
            info["recipients"] = json!([own_recipient]);
        });
        wait_for_next_second();
        self.backup.run(&["repository", "accept", "--recipient", own_recipient]).assert_code(3);
        self.backup.run(&["repository", "sign"]).assert_ok();
    }

    /// Adds more snapshots, a deletion, a hold and an audit report, and fills a second cluster.
    fn add_later_snapshots(&mut self) {
        let first = self.snapshot_ids[0].to_string();
        let second = self.snapshot_ids[1].to_string();
        self.backup.run(&["snapshot", "hold", &first, "--release"]).assert_ok();
        (0..3).for_each(|_| self.save());
        self.backup.run(&["snapshot", "delete", &second, "--yes"]).assert_ok();
        let held = self.snapshot_ids[2].to_string();
        self.backup.run(&["snapshot", "hold", &held, "--reason", "before the upgrade"]).assert_ok();
        self.backup.run(&["prune", "--keep-last", "10"]).assert_ok();
        self.backup.run(&["audit", "--level", "object"]).assert_ok();
        create_object_of_each_kind("other", &|args| self.backup.run(args));
    }

    fn save(&mut self) {
        let count = self.snapshot_ids.len().to_string();
        // Give each snapshot a different size.
        let value = Rng(7).bytes(400 * (1 + self.snapshot_ids.len()));
        self.cluster.ctl_with_stdin(&["put", &format!("/registry/pods/{count}")], &value);
        wait_for_next_second();
        let saved = self.backup.run(&["snapshot", "save", "-o", "json"]).assert_ok().json();
        let id = saved["manifest"]["id"].as_str().unwrap();
        let sha256 = saved["manifest"]["image"]["plain_sha256"].as_str().unwrap();
        self.genuine_checksums.insert(id.to_owned(), sha256.into());
        self.snapshot_ids.push(id.parse().unwrap());
    }

    /// Creates the repository with the same keys and the attacker's repository. Each uses its own
    /// home directory, as if on another host.
    fn create_other_repositories(&mut self) {
        let recipient = self.backup.recipient();
        for variant in [RepositoryVariant::SameKeys, RepositoryVariant::Attacker] {
            let root = self.root(variant);
            let home = self.backup.path(&format!("home-{}", variant.name()));

            let run = |args: &[&str]| {
                let mut command = self.backup.command(args);
                command.env("ETCDR_REPOSITORY", file_url(&root)).env("HOME", &home);
                if variant == RepositoryVariant::Attacker {
                    command.env("ETCDR_SIGNING_KEY", self.backup.path("stranger/signing.key"));
                    command.env("ETCDR_PUBLIC_KEY", self.backup.path("stranger/signing.pub"));
                }
                run_to_exit(&mut command, &[]).assert_ok()
            };

            run(&["init", "--recipient", &recipient]);
            if variant == RepositoryVariant::Attacker {
                let genuine_info =
                    read_json(&self.root(RepositoryVariant::Current).join("etcdr.json"));
                edit_json(&root.join("etcdr.json"), |info| {
                    info["repository_id"] = genuine_info["repository_id"].clone();
                });
                fs::remove_file(root.join("etcdr.json.minisig")).unwrap();
                remove_tree(&home).unwrap();
            }

            let value = Rng(8).bytes(9_000 * variant.name().len());
            self.cluster.ctl_with_stdin(&["put", "/registry/secrets/evil"], &value);
            create_object_of_each_kind("default", &run);
        }
        self.cluster.ctl(&["del", "/registry/secrets/evil"]);
    }

    fn use_signing_keys(&mut self, keys_dir: &str) {
        let signing_key = self.backup.path(&format!("{keys_dir}/signing.key"));
        let public_key = self.backup.path("keys/signing.pub");
        self.backup.set_env("ETCDR_SIGNING_KEY", &signing_key);
        self.backup.set_env("ETCDR_PUBLIC_KEY", &public_key);
    }

    /// Generates the attacker's keys and returns the attacker's recipient.
    fn generate_attacker_keys(&self) -> String {
        let dir = self.backup.path("stranger");
        self.backup.run(&["keygen", "--dir", &dir]).assert_ok();
        let text = fs::read_to_string(format!("{dir}/recipient.txt")).unwrap();
        text.lines().find(|line| line.starts_with("age1")).unwrap().trim().to_owned()
    }

    /// Returns the ID of the newest snapshot.
    pub(crate) fn newest_snapshot(&self) -> SnapshotId {
        self.snapshot_ids[self.snapshot_ids.len() - 1]
    }

    /// Returns the ID of the second newest snapshot, which is in the middle of the chain.
    pub(crate) fn middle_snapshot(&self) -> SnapshotId {
        self.snapshot_ids[self.snapshot_ids.len() - 2]
    }

    pub(crate) fn root(&self, variant: RepositoryVariant) -> PathBuf {
        PathBuf::from(self.backup.path(variant.name()))
    }

    /// Creates a host with its own copy of the genuine repository.
    pub(crate) fn create_host(&self, profile: HostProfile) -> Host<'_> {
        let number = self.next_host_id.fetch_add(1, Ordering::Relaxed);
        let home = PathBuf::from(self.backup.path(&format!("case-{number}")));
        let root = home.join("repository");
        copy_tree(self.root(RepositoryVariant::Current), &root);

        if profile.has_local_state {
            let genuine_state =
                PathBuf::from(self.backup.path(LOCAL_STATE_DIR)).join("repositories");
            let genuine_state = genuine_state.read_dir().unwrap().next().unwrap().unwrap().path();
            let host_state =
                StateFolder::new(&home.join(LOCAL_STATE_DIR), &file_url(&root), &BTreeMap::new());
            copy_tree(&genuine_state, host_state.pin_file().parent().unwrap());
        }
        Host { scenario: self, profile, home, root }
    }
}

/// Runs commands that leave an object of each kind under `cluster`.
fn create_object_of_each_kind(cluster: &str, run: &dyn Fn(&[&str]) -> CommandOutput) {
    let run = |args: &[&str]| {
        let output = run(&[&["--cluster", cluster], args].concat()).assert_ok();
        output.stdout_text().trim().to_owned()
    };
    let save = || {
        wait_for_next_second();
        run(&["snapshot", "save"])
    };

    let first = save();
    let second = save();
    run(&["snapshot", "hold", &second, "--reason", "mine"]);
    run(&["snapshot", "delete", &first, "--yes", "--force"]);
    run(&["audit", "--level", "object"]);
}

/// The state and keys that a simulated host has before the attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostProfile {
    /// Whether the host has used the repository before.
    pub(crate) has_local_state: bool,
    /// Whether the host has the signing key and the matching public key.
    pub(crate) has_keys: bool,
}

/// A simulated host with its own home directory and copy of the repository. Removed on drop.
pub(crate) struct Host<'a> {
    pub(crate) scenario: &'a Scenario,
    pub(crate) profile: HostProfile,
    pub(crate) home: PathBuf,
    /// The directory of the host's copy of the repository.
    pub(crate) root: PathBuf,
}

impl Host<'_> {
    pub(crate) fn run(&self, args: &[&str]) -> CommandOutput {
        run_to_exit(&mut self.command(args), &[])
    }

    fn command(&self, args: &[&str]) -> Command {
        let key_path = |name: &str| self.scenario.backup.path(&format!("keys/{name}"));
        let mut command = command(etcdr_binary());
        command.args(args).env("HOME", &self.home).env("TMPDIR", &self.home);
        command.current_dir(&self.home).env("ETCDR_REPOSITORY", file_url(&self.root));
        command.env("ETCDR_IDENTITY", key_path("identity.txt"));
        command.env("ETCDCTL_ENDPOINTS", self.scenario.cluster.endpoint());
        // A prune needs the signing key, which alone verifies nothing.
        if self.profile.has_keys || args.first() == Some(&"prune") {
            command.env("ETCDR_SIGNING_KEY", key_path("signing.key"));
        }
        if self.profile.has_keys {
            command.env("ETCDR_PUBLIC_KEY", key_path("signing.pub"));
        }
        command
    }

    /// Returns the keys of all objects in the host's repository.
    pub(crate) fn object_keys(&self) -> BTreeSet<String> {
        files_under(&self.root).into_iter().collect()
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        let _ = remove_tree(&self.home);
    }
}

fn file_url(root: &Path) -> String {
    format!("file://{}", root.display())
}

pub(crate) fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Applies `change` to the JSON file at `path`.
pub(crate) fn edit_json(path: &Path, change: impl FnOnce(&mut Value)) {
    let mut value = read_json(path);
    change(&mut value);
    fs::write(path, serde_json::to_vec(&value).unwrap()).unwrap();
}
