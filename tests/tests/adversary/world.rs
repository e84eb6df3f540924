//! What there is before an attack: a live etcd, its repository with an object of each kind, and a
//! machine that knows it. Beside them lies what an attacker has: old copies, other repositories,
//! and one of his own. Every attack gets a copy of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_operations::state::StateFolder;
use etcdr_schemas::SnapshotId;
use etcdr_tests::backup::{Backup, etcdr, files_under};
use etcdr_tests::clock::next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::{Said, command, finish};
use etcdr_tests::versions;
use etcdr_tests::workload::Rng;
use serde_json::{Value, json};

/// Where a machine remembers, below its home.
const STATE: &str = ".local/state/etcdr";

/// All of it, made once for a test.
pub(crate) struct World {
    place: Backup,
    pub(crate) cluster: Cluster,
    /// Snapshots of the repository, the oldest first; the second one was deleted.
    pub(crate) ids: Vec<SnapshotId>,
    cases: AtomicUsize,
}

/// What somebody keeps a copy of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Copy {
    /// The repository itself.
    Now,
    /// The repository before its second snapshot was deleted.
    Earlier,
    /// Another repository with the same keys.
    Elsewhere,
    /// The attacker's own: it has the id and the recipients of the real one, and his signatures.
    Attackers,
}

impl Copy {
    const fn name(self) -> &'static str {
        match self {
            Self::Now => "repository",
            Self::Earlier => "earlier",
            Self::Elsewhere => "elsewhere",
            Self::Attackers => "attackers",
        }
    }
}

impl World {
    pub(crate) fn new() -> Self {
        let mut place = Backup::without_repository();
        let cluster = Cluster::new(versions::newest(), 1, &place.dir().join("live"));
        place.watch(&cluster);
        let mut world = Self { place, cluster, ids: Vec::new(), cases: AtomicUsize::new(0) };
        world.sign_with("keys");
        let (own, former) = (world.place.recipient(), world.stranger());
        world.place.run(&["init", "--recipient", &own, "--recipient", &former]).ok();
        world.begin();
        copy_tree(&world.root(Copy::Now), &world.root(Copy::Earlier));
        world.take_out_the_former_recipient(&own);
        world.go_on();
        world.make_others();
        world
    }

    fn begin(&mut self) {
        self.save();
        self.save();
        let first = self.ids[0].to_string();
        self.place.run(&["snapshot", "hold", &first, "--reason", "for a while"]).ok();
        self.place.run(&["audit", "--level", "manifest"]).ok();
    }

    /// The list before has a good signature, too.
    fn take_out_the_former_recipient(&self, own: &str) {
        edit(&self.root(Copy::Now).join("etcdr.json"), |info| info["recipients"] = json!([own]));
        next_second();
        self.place.run(&["repository", "accept", "--recipient", own]).ends_with(3);
        self.place.run(&["repository", "sign"]).ok();
    }

    /// What people and audits leave beside snapshots.
    fn go_on(&mut self) {
        let (first, second) = (self.ids[0].to_string(), self.ids[1].to_string());
        self.place.run(&["snapshot", "hold", &first, "--release"]).ok();
        (0..3).for_each(|_| self.save());
        self.place.run(&["snapshot", "delete", &second, "--yes"]).ok();
        let held = self.ids[2].to_string();
        self.place.run(&["snapshot", "hold", &held, "--reason", "before the upgrade"]).ok();
        self.place.run(&["prune", "--keep-last", "10"]).ok();
        self.place.run(&["audit", "--level", "object"]).ok();
        leave_traces("other", &|args| self.place.run(args));
    }

    fn save(&mut self) {
        let count = self.ids.len().to_string();
        // Images of all snapshots differ in size.
        let value = Rng(7).bytes(400 * (1 + self.ids.len()));
        self.cluster.ctl_with(&["put", &format!("/registry/pods/{count}")], &value);
        next_second();
        self.ids.push(self.place.save().parse().unwrap());
    }

    /// The other repositories. Whoever makes them is on another machine.
    fn make_others(&mut self) {
        let recipient = self.place.recipient();
        for copy in [Copy::Elsewhere, Copy::Attackers] {
            let (root, home) = (self.root(copy), self.place.path(&format!("home-{}", copy.name())));
            let run = |args: &[&str]| {
                let mut command = self.place.command(args);
                command.env("ETCDR_REPOSITORY", url(&root)).env("HOME", &home);
                if copy == Copy::Attackers {
                    command.env("ETCDR_SIGNING_KEY", self.place.path("stranger/signing.key"));
                    command.env("ETCDR_PUBLIC_KEY", self.place.path("stranger/signing.pub"));
                }
                finish(&mut command, &[]).ok()
            };
            run(&["init", "--recipient", &recipient]);
            if copy == Copy::Attackers {
                let own = read_json(&self.root(Copy::Now).join("etcdr.json"));
                edit(&root.join("etcdr.json"), |info| {
                    info["repository_id"] = own["repository_id"].clone();
                });
                fs::remove_file(root.join("etcdr.json.minisig")).unwrap();
                fs::remove_dir_all(&home).unwrap();
            }
            let value = Rng(8).bytes(9_000 * copy.name().len());
            self.cluster.ctl_with(&["put", "/registry/secrets/evil"], &value);
            leave_traces("default", &run);
        }
        self.cluster.ctl(&["del", "/registry/secrets/evil"]);
    }

    fn sign_with(&mut self, keys: &str) {
        let (secret, public) =
            (self.place.path(&format!("{keys}/signing.key")), self.place.path("keys/signing.pub"));
        self.place.set("ETCDR_SIGNING_KEY", &secret);
        self.place.set("ETCDR_PUBLIC_KEY", &public);
    }

    /// The attacker's keys; his recipient.
    fn stranger(&self) -> String {
        let dir = self.place.path("stranger");
        self.place.run(&["keygen", "--dir", &dir]).ok();
        let text = fs::read_to_string(format!("{dir}/recipient.txt")).unwrap();
        text.lines().find(|line| line.starts_with("age1")).unwrap().trim().to_owned()
    }

    /// The newest snapshot.
    pub(crate) fn newest(&self) -> SnapshotId {
        self.ids[self.ids.len() - 1]
    }

    /// One between others.
    pub(crate) fn middle(&self) -> SnapshotId {
        self.ids[self.ids.len() - 2]
    }

    pub(crate) fn root(&self, copy: Copy) -> PathBuf {
        PathBuf::from(self.place.path(copy.name()))
    }

    /// What was ever saved here on purpose: the digest of each snapshot's plain bytes.
    pub(crate) fn genuine(&self) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        for copy in [Copy::Now, Copy::Earlier] {
            let manifests = self.root(copy).join("default/manifests");
            for file in files_under(&manifests).iter().filter(|file| file.ends_with(".json")) {
                let manifest = read_json(&manifests.join(file));
                let id = manifest["id"].as_str().unwrap().to_owned();
                all.insert(id, manifest["image"]["plain_sha256"].clone());
            }
        }
        all
    }

    /// A machine with a repository of its own that looks like the real one.
    pub(crate) fn machine(&self, who: Who) -> Machine<'_> {
        let number = self.cases.fetch_add(1, Ordering::Relaxed);
        let home = PathBuf::from(self.place.path(&format!("case-{number}")));
        let root = home.join("repository");
        copy_tree(&self.root(Copy::Now), &root);
        if who.knows {
            let known = PathBuf::from(self.place.path(STATE)).join("repositories");
            let known = known.read_dir().unwrap().next().unwrap().unwrap().path();
            let own = StateFolder::of(&home.join(STATE), &url(&root), &BTreeMap::new());
            copy_tree(&known, own.pin_file().parent().unwrap());
        }
        Machine { world: self, who, home, root }
    }
}

/// An object of each kind in a cluster.
fn leave_traces(cluster: &str, run: &dyn Fn(&[&str]) -> Said) {
    let run = |args: &[&str]| {
        let said = run(&[&["--cluster", cluster], args].concat()).ok();
        said.stdout_text().trim().to_owned()
    };
    let save = || {
        next_second();
        run(&["snapshot", "save"])
    };
    let (first, second) = (save(), save());
    run(&["snapshot", "hold", &second, "--reason", "mine"]);
    run(&["snapshot", "delete", &first, "--yes", "--force"]);
    run(&["audit", "--level", "object"]);
}

/// Whose machine it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Who {
    /// It has used the repository before.
    pub(crate) knows: bool,
    /// It has the public key, and the signing key that belongs to it.
    pub(crate) key: bool,
}

/// A machine and its repository; removed when dropped.
pub(crate) struct Machine<'a> {
    pub(crate) world: &'a World,
    pub(crate) who: Who,
    pub(crate) home: PathBuf,
    pub(crate) root: PathBuf,
}

impl Machine<'_> {
    pub(crate) fn run(&self, args: &[&str]) -> Said {
        finish(&mut self.command(args), &[])
    }

    fn command(&self, args: &[&str]) -> Command {
        let key = |name: &str| self.world.place.path(&format!("keys/{name}"));
        let mut command = command(etcdr());
        command.args(args).env("HOME", &self.home).env("TMPDIR", &self.home);
        command.current_dir(&self.home).env("ETCDR_REPOSITORY", url(&self.root));
        command.env("ETCDR_IDENTITY", key("identity.txt"));
        command.env("ETCDCTL_ENDPOINTS", self.world.cluster.endpoint());
        if self.who.key {
            command.env("ETCDR_SIGNING_KEY", key("signing.key"));
            command.env("ETCDR_PUBLIC_KEY", key("signing.pub"));
        }
        command
    }

    /// Keys of the objects that are there.
    pub(crate) fn keys(&self) -> BTreeSet<String> {
        files_under(&self.root).into_iter().collect()
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.home);
    }
}

fn url(root: &Path) -> String {
    format!("file://{}", root.display())
}

pub(crate) fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in files_under(from) {
        let place = to.join(&file);
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        fs::copy(from.join(&file), place).unwrap();
    }
}

pub(crate) fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

pub(crate) fn edit(path: &Path, change: impl FnOnce(&mut Value)) {
    let mut value = read_json(path);
    change(&mut value);
    fs::write(path, serde_json::to_vec(&value).unwrap()).unwrap();
}
