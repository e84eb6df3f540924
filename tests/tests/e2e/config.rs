//! Every key of the configuration has an effect that somebody can observe. The table names for each
//! key what runs and what is seen, and a key without a row fails.

mod agent;
mod capture;
mod drills;
mod etcd;
mod node;
mod repository;
mod secrets;
mod stream;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use etcdr_tests::backup::{Backup, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::Said;
use etcdr_tests::versions;
use serde_json::{Value, json};

/// How the effect of a key is observed.
enum Seen {
    /// Here, by a run with the key and one without.
    Here(fn(&Stage)),
    /// By the test of this name.
    By(&'static str),
}
use Seen::{By, Here};

/// Key, what obeys it, how that is seen.
type Row = (&'static str, &'static str, Seen);

fn rows() -> Vec<Row> {
    let care = [drills::rows(), agent::rows(), node::rows(), stream::rows()];
    [etcd::rows(), repository::rows(), capture::rows()].into_iter().chain(care).flatten().collect()
}

/// All keys of the schema that hold a value.
fn keys() -> BTreeSet<String> {
    fn walk(root: &Value, schema: &Value, path: &str, found: &mut BTreeSet<String>) {
        let mut schema = schema;
        loop {
            let any = schema["anyOf"].as_array().and_then(|all| all.first());
            let reference = schema["$ref"].as_str().and_then(|at| at.strip_prefix('#'));
            match (reference, any) {
                (Some(at), _) => schema = root.pointer(at).unwrap(),
                (None, Some(one)) if one.get("$ref").is_some() => schema = one,
                _ => break,
            }
        }
        let dot = |name: &str| if path.is_empty() { name.into() } else { format!("{path}.{name}") };
        if let Some(fields) = schema["properties"].as_object() {
            fields.iter().for_each(|(name, inner)| walk(root, inner, &dot(name), found));
        } else if schema["items"].get("$ref").is_some() {
            walk(root, &schema["items"], &format!("{path}[]"), found);
        } else {
            found.insert(path.to_owned());
        }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../schemas/json/config.v1.json");
    let schema: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let mut found = BTreeSet::new();
    walk(&schema, &schema, "", &mut found);
    found
}

#[test]
fn every_key_of_the_schema_has_a_row_and_every_row_a_key() {
    let rows: Vec<Row> = rows();
    let named: BTreeSet<String> = rows.iter().map(|(key, ..)| (*key).to_owned()).collect();
    assert_eq!(named.len(), rows.len(), "a key has two rows");
    let keys = keys();
    assert!(keys.contains("schedules[].cron") && keys.contains("capture.spool.max_size"));
    assert_eq!(keys, named);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut sources = String::new();
    for part in ["schemas", "node", "repository", "operations", "agent", "tests"] {
        for file in files_under(&root.join(part)).iter().filter(|file| file.ends_with(".rs")) {
            sources.push_str(&std::fs::read_to_string(root.join(part).join(file)).unwrap());
        }
    }
    for (key, _, seen) in rows {
        let By(name) = seen else { continue };
        assert!(sources.contains(&format!("fn {name}(")), "{key}: there is no test {name}");
    }
}

/// Shows the effect of each key. A test for each part of the table: they run side by side.
fn have_effects(rows: Vec<Row>) {
    let stage = Stage::new();
    for (key, who, seen) in rows {
        if let Here(case) = seen {
            eprintln!("{key}: {who}");
            case(&stage);
        }
    }
}

#[test]
#[ignore = "extended: slow"]
fn keys_of_etcd_and_the_store_have_their_effect() {
    have_effects([etcd::rows(), repository::rows()].into_iter().flatten().collect());
}

#[test]
#[ignore = "extended: slow"]
fn keys_of_captures_have_their_effect() {
    have_effects(capture::rows());
}

#[test]
#[ignore = "extended: slow"]
fn keys_of_drills_and_the_stream_have_their_effect() {
    have_effects([drills::rows(), stream::rows()].into_iter().flatten().collect());
}

#[test]
#[ignore = "extended: slow"]
fn keys_of_agents_and_nodes_have_their_effect() {
    have_effects([agent::rows(), node::rows()].into_iter().flatten().collect());
}

/// A cluster, a repository, and a configuration that leads to both. Nothing is in the environment.
struct Stage {
    place: Backup,
    cluster: Cluster,
}

impl Stage {
    fn new() -> Self {
        let mut place = Backup::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(place.path("live")));
        etcdr_tests::workload::write_bulk(&cluster, 7, 12);
        place.unset("ETCDR_REPOSITORY");
        place.unset("ETCDR_IDENTITY");
        Self { place, cluster }
    }

    /// Runs a command with the configuration of the stage, changed by `patch`.
    fn run(&self, patch: Value, args: &[&str]) -> Said {
        self.place.run(&[&["--config", &self.file(patch)], args].concat())
    }

    fn save(&self, patch: Value) -> Said {
        self.run(patch, &["snapshot", "save"])
    }

    fn json(&self, patch: Value, args: &[&str]) -> Value {
        let said = self.run(patch, &[args, &["--output", "json"]].concat());
        assert!(matches!(said.code, 0 | 3), "{said:?}");
        said.json()
    }

    fn file(&self, patch: Value) -> String {
        let mut config = json!({
            "etcd": {"endpoint": self.cluster.endpoint()},
            "repository": {"url": self.place.repository},
        });
        merge(&mut config, patch);
        let file = self.place.path("case.yaml");
        std::fs::write(&file, config.to_string()).unwrap();
        file
    }

    fn text(&self, name: &str, text: &str) -> String {
        let file = self.place.path(name);
        std::fs::write(&file, text).unwrap();
        file
    }
}

fn merge(into: &mut Value, patch: Value) {
    match (into, patch) {
        (Value::Object(into), Value::Object(patch)) => {
            for (name, value) in patch {
                merge(into.entry(name).or_insert(Value::Null), value);
            }
        }
        (into, patch) => *into = patch,
    }
}

/// A listener that answers every request with this text, or never, and counts.
struct Answering {
    address: String,
    asked: Arc<AtomicUsize>,
}

impl Answering {
    /// `body` gets the number of the request.
    fn with(body: Option<fn(usize) -> String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let asked = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&asked);
        thread::spawn(move || {
            let mut silent = Vec::new();
            for mut stream in listener.incoming().flatten() {
                let number = count.fetch_add(1, Ordering::SeqCst);
                let Some(body) = body else {
                    silent.push(stream);
                    continue;
                };
                let _ = stream.read(&mut [0; 4096]);
                let text = body(number);
                let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\n";
                let length = text.len();
                let _ = write!(stream, "{head}Content-Length: {length}\r\n\r\n{text}");
            }
        });
        Self { address, asked }
    }

    fn url(&self) -> String {
        format!("http://{}/metrics", self.address)
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }
}
