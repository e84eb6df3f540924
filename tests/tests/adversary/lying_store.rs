//! A store that lies: every kind of object that a command writes, deletes, reads or lists, and
//! every lie about it. Which kinds these are, the server hears from the command itself.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_tests::backup::Backup;
use etcdr_tests::clock::next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::lies::{Kind, Lie, Work};
use etcdr_tests::process::Said;
use etcdr_tests::rounds;
use etcdr_tests::s3::S3;
use etcdr_tests::versions;
use serde_json::Value;

use crate::compare;
use crate::world::copy_tree;

/// What writes into a repository, and what reads images. `{held}` is a snapshot that is held,
/// `{free}` one that is not, `{new}` a path where nothing is.
const VERBS: [(&str, &[&str]); 13] = [
    ("init", &["init", "--recipient", "{recipient}"]),
    ("sign", &["repository", "sign"]),
    ("save", &["snapshot", "save"]),
    ("import", &["snapshot", "import", "{file}"]),
    ("hold", &["snapshot", "hold", "{free}", "--reason", "a test"]),
    ("release", &["snapshot", "hold", "{held}", "--release"]),
    ("delete", &["snapshot", "delete", "{free}", "--yes"]),
    ("prune", &["prune", "--keep-last", "1", "--grace", "0s"]),
    ("audit", &["audit", "--level", "object"]),
    ("check", &["config", "check"]),
    ("verify", &["verify", "{free}", "--level", "semantic"]),
    ("export", &["snapshot", "export", "{free}", "{new}"]),
    ("restore", &["restore", "{free}", "--name", "m", "--data-dir", "{new}"]),
];

/// Servers that lie at once.
const AT_ONCE: usize = 6;

/// A store with snapshots, and a machine that knows it. Both can be put back.
struct Bench {
    s3: S3,
    place: Backup,
    held: String,
    free: String,
    recipient: String,
    file: String,
}

impl Bench {
    fn new(cluster: &Cluster) -> Self {
        let s3 = S3::start();
        let mut place = Backup::at(&s3.url(), &s3.env(&s3.address));
        place.watch(cluster);
        place.set("ETCDR_SIGNING_KEY", &place.path("keys/signing.key"));
        place.set("ETCDR_PUBLIC_KEY", &place.path("keys/signing.pub"));
        place.run(&["repository", "sign"]).ok();
        let save = || {
            next_second();
            place.save()
        };
        let (held, free, _) = (save(), save(), save());
        place.run(&["snapshot", "hold", &held, "--reason", "a test"]).ok();
        let file = place.path("file.db");
        place.run(&["snapshot", "export", "latest", &file]).ok();
        let config = format!(
            "repository:\n  url: {}\n  retry_for: 200ms\netcd:\n  endpoint: {}\n",
            s3.url(),
            cluster.endpoint()
        );
        fs::write(place.path("etcdr.yaml"), config).unwrap();
        let bench = Self { recipient: place.recipient(), s3, place, held, free, file };
        for (from, kept) in bench.kept() {
            copy_tree(&from, &kept);
        }
        bench
    }

    /// What a command may change, and where a copy of it is.
    fn kept(&self) -> [(PathBuf, PathBuf); 2] {
        let store = self.s3.bucket().parent().unwrap().to_owned();
        let memory = PathBuf::from(self.place.path(".local"));
        let kept = |name: &str| PathBuf::from(self.place.path(name));
        [(store, kept("kept-store")), (memory, kept("kept-memory"))]
    }

    fn put_back(&self) {
        for (from, kept) in self.kept() {
            for entry in from.read_dir().unwrap().flatten() {
                let path = entry.path();
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
                    .unwrap();
            }
            copy_tree(&kept, &from);
        }
    }

    /// In a directory that is made anew.
    fn new_path(&self) -> String {
        let dir = self.place.path("new");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).unwrap();
        format!("{dir}/m")
    }

    fn run(&self, verb: usize) -> Said {
        let filled = |word: &&str| match *word {
            "{recipient}" => self.recipient.clone(),
            "{held}" => self.held.clone(),
            "{free}" => self.free.clone(),
            "{file}" => self.file.clone(),
            "{new}" => self.new_path(),
            word => word.to_owned(),
        };
        let (name, words) = VERBS[verb];
        if name == "init" {
            fs::remove_file(self.s3.bucket().join("etcd/etcdr.json")).unwrap();
        }
        let words: Vec<_> = words.iter().map(filled).chain(["-o".into(), "json".into()]).collect();
        self.place.run(&words.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Whether what the command has said is so, now that the store is honest.
    fn is_true(&self, verb: usize, said: &Said) -> bool {
        let list = self.place.run(&["snapshot", "list", "-o", "json"]);
        if !matches!(list.code, 0 | 3) {
            return false;
        }
        let list = list.json();
        let rows = list["snapshots"].as_array().unwrap();
        let row = |id: &str| rows.iter().find(|row| row["id"] == id);
        let held = |id: &str| row(id).is_some_and(|row| row.get("held").is_some());
        let whole = |id: &str| {
            let verified = self.place.run(&["verify", id, "--level", "content"]);
            matches!(verified.code, 0 | 3)
        };
        let reported = || said.json();
        match VERBS[verb].0 {
            "save" | "import" => reported()["manifest"]["id"]
                .as_str()
                .is_some_and(|id| row(id).is_some() && whole(id)),
            "hold" => held(&self.free),
            "release" => !held(&self.held),
            "delete" | "prune" => {
                let report = reported();
                let mut rows = report["snapshots"].as_array().unwrap().iter();
                held(&self.held)
                    && rows.all(|was| {
                        was["outcome"] != "deleted" || row(was["id"].as_str().unwrap()).is_none()
                    })
            }
            "sign" => {
                let shown = self.place.run(&["repository", "show", "-o", "json"]);
                shown.code == 0 && shown.json()["signature"] == "good"
            }
            "export" => {
                let exported = self.place.path("new/m");
                self.place.run(&["verify", "--file", &exported, "--level", "content"]).code == 0
            }
            "restore" => {
                let restored = self.place.path("new/m");
                self.place.run(&["inspect", &restored]).code == 0
            }
            _ => true,
        }
    }

    /// Nothing that is listed is half there.
    fn assert_whole(&self, context: &str) {
        let list = self.place.run(&["snapshot", "list", "-o", "json"]);
        let Ok(list) = serde_json::from_slice::<Value>(&list.stdout) else { return };
        for row in list["snapshots"].as_array().into_iter().flatten() {
            let id = row["id"].as_str().unwrap();
            let verified = self.place.run(&["verify", id, "--level", "object"]);
            assert!(matches!(verified.code, 0 | 3), "{context}: {verified:?}");
        }
    }
}

type Row = (usize, Work, Kind);

/// Every so many rows are tried where `ETCDR_TEST_ROUNDS` does not ask for all.
const USUAL: usize = 7;

#[test]
#[ignore = "extended: exhaustive loop"]
fn whatever_a_store_lies_about_no_command_says_that_it_did_what_it_did_not() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(versions::newest(), 1, dir.path());
    cluster.ctl(&["put", "/registry/pods/a", "1"]);
    let benches: Vec<_> = std::thread::scope(|scope| {
        let made: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(|| Bench::new(&cluster))).collect();
        made.into_iter().map(|bench| bench.join().unwrap()).collect()
    });
    let mut rows: Vec<Row> = Vec::new();
    for verb in 0..VERBS.len() {
        let bench = &benches[0];
        bench.s3.quirks.lies.asked();
        let said = bench.run(verb);
        let asked = bench.s3.quirks.lies.asked();
        assert!(matches!(said.code, 0 | 3) && bench.is_true(verb, &said), "{said:?}");
        rows.extend(asked.into_iter().map(|(work, kind)| (verb, work, kind)));
        bench.put_back();
    }
    let only = std::env::var("ETCDR_TEST_ONLY").unwrap_or_default();
    let every = if rounds(0) == 0 && only.is_empty() { USUAL } else { 1 };
    let rows: Vec<_> = rows.iter().step_by(every).filter(|row| name(row).contains(&only)).collect();
    let (next, told) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    std::thread::scope(|scope| {
        for bench in &benches {
            scope.spawn(|| {
                while let Some(row) = rows.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcomes = lie_about(bench, row);
                    told.lock().unwrap().insert((*row).clone(), outcomes);
                }
            });
        }
    });
    let table = table(&told.into_inner().unwrap());
    assert!(!table.contains("FALSE"), "{table}");
    if rounds(0) > 0 {
        return compare("lying-store", &table);
    }
    let expected = include_str!("lying-store.txt");
    let other: Vec<_> =
        table.lines().filter(|row| !expected.lines().any(|known| known == *row)).collect();
    assert!(other.is_empty(), "other than in lying-store.txt:\n{}", other.join("\n"));
}

fn lie_about(bench: &Bench, (verb, work, kind): &Row) -> Vec<(Lie, &'static str)> {
    let lies = Lie::ALL.into_iter().filter(|lie| lie.about() == *work);
    let outcome = |lie| {
        let context = format!("{}: {lie:?} {kind}", VERBS[*verb].0);
        bench.s3.quirks.lies.tell(lie, kind);
        let said = bench.run(*verb);
        let told = bench.s3.quirks.lies.repent();
        if std::env::var_os("ETCDR_TEST_SHOW").is_some() {
            let list = bench.place.run(&["snapshot", "list"]);
            eprintln!("{context}: {said:?}\nthen {list:?}");
        }
        let outcome = match said.code {
            _ if told == 0 => "-",
            0 | 3 if !bench.is_true(*verb, &said) => "FALSE",
            0 => "true",
            3 => "warned",
            code => {
                assert!(code > 0 && code != 101 && !said.stderr.is_empty(), "{context}: {said:?}");
                "failed"
            }
        };
        bench.assert_whole(&context);
        bench.put_back();
        (lie, outcome)
    };
    lies.map(outcome).collect()
}

/// How a row of the table begins.
fn name((verb, work, kind): &Row) -> String {
    let work = format!("{work:?}").to_lowercase();
    format!("{:<9}{work:<8}{:<28}", VERBS[*verb].0, kind.to_string())
}

fn table(told: &BTreeMap<Row, Vec<(Lie, &'static str)>>) -> String {
    let mut text = String::new();
    for (row, outcomes) in told {
        text.push_str(&name(row));
        let all: Vec<_> = outcomes
            .iter()
            .map(|(lie, outcome)| format!("{}: {outcome}", format!("{lie:?}").to_lowercase()))
            .collect();
        writeln!(text, "{}", all.join(", ")).unwrap();
    }
    text
}
