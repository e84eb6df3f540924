//! A repository that looks as if agents had written to it for a long time, and never deleted
//! anything.
//!
//! A real agent archives the newest changes of a real etcd. The time before its base snapshot is
//! filled with generated objects, whose headers and checksums are valid but whose bodies contain no
//! records.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::{Revision, Sha256Digest, SnapshotId};
use serde_json::{Value, json};

use crate::backup::BackupFixture;
use crate::etcd::{Cluster, ClusterSettings, TestMember, initial_cluster};
use crate::fleet::{Agent, wait_until};
use crate::memory_bucket::{self, Clones, MemoryBucket, Object, Series};
use crate::process::run_to_exit;
use crate::versions;

/// The seconds from one short segment to the next. Each has one revision.
const SECONDS_PER_SEGMENT: i64 = 5;
/// The number of short segments in a merged segment.
pub const SEGMENTS_PER_MERGE: usize = 60;
/// The number of short segments that are written in a day.
pub const SEGMENTS_PER_DAY: usize = 17_280;

/// The flags with which `copy`, run in the fixture's directory, writes to the replica.
pub const REPLICA_FLAGS: &str = "--config=replica.yaml --to=replica";

/// A bucket with a short timeline that can be extended into the past, and the etcd that it is of.
#[derive(Debug)]
pub struct AgedRepository {
    /// The bucket.
    pub bucket: MemoryBucket,
    /// The keys and the environment for commands.
    pub backup: BackupFixture,
    /// The cluster, whose last change is archived.
    pub cluster: Cluster,
    /// The objects that the real agent wrote.
    original: BTreeMap<String, Object>,
}

impl AgedRepository {
    /// Starts etcd at a revision above a billion, and archives a few changes.
    ///
    /// # Panics
    /// Panics if etcd or the agent fails.
    #[must_use]
    pub fn start() -> Self {
        let mut seed = BackupFixture::new();
        let empty = Cluster::new(versions::newest(), 1, &PathBuf::from(seed.path("empty")));
        seed.use_cluster(&empty);
        seed.run_json(&["snapshot", "save"]);
        drop(empty);

        let bucket = MemoryBucket::start();
        let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
        let members = vec![TestMember::new("m0", backup.path("live").into())];
        let (dir, peers) = (backup.path("live"), initial_cluster(&members));
        seed.run_json(&[
            "restore",
            "latest",
            "--data-dir",
            &dir,
            "--name",
            "m0",
            "--initial-cluster",
            &peers,
        ]);
        let cluster =
            Cluster::from_members(versions::newest(), members, ClusterSettings::default());
        cluster.put("/old", "1");
        cluster.put("/base", "1");
        let base = cluster.revision().to_string();
        backup.use_cluster(&cluster);

        let mut aged = Self { bucket, backup, cluster, original: BTreeMap::new() };
        let mut agent = aged.start_agent("first", "1s");
        for number in 0..3 {
            aged.cluster.put("/new", number.to_string());
            let revision = aged.cluster.revision();
            agent.wait_for_status("the change", |status| status["stream"]["durable"] == revision);
        }
        agent.kill();
        // An agent that joins the timeline compares only what etcd has not compacted.
        aged.cluster.ctl(&["compaction", &base]);
        aged.original = aged.bucket.contents().objects.clone();
        aged
    }

    /// Starts an agent without a schedule or local state, and waits until it archives.
    ///
    /// # Panics
    /// Panics if the agent does not archive in time.
    #[must_use]
    pub fn start_agent(&self, name: &str, interval: &str) -> Agent {
        let mut agent = Agent::new(&self.backup, name, self.cluster.endpoint(), "@daily");
        agent.config["schedules"] = json!([]);
        agent.config["stream"] = json!({ "enabled": true, "interval": interval });
        agent.config["agent"]["state_dir"] = self.backup.path(&format!("{name}.state")).into();
        agent.write_config();
        agent.start(&self.backup);
        agent.wait_until_listening();
        let is_archiving = || agent.status()["stream"]["durable"].is_i64();
        wait_until("the agent archives", is_archiving, || agent.log());
        agent
    }

    /// Resets the bucket, and extends its timeline into the past by this many short segments, which
    /// must be a multiple of [`SEGMENTS_PER_MERGE`]. It gets hourly locks too, and a snapshot for
    /// every quarter of an hour of its last day and for each earlier day.
    ///
    /// # Panics
    /// Panics if the agent's objects are not as expected.
    pub fn set_age(&self, segments: usize) {
        self.generate_past(segments, |age| {
            age.is_multiple_of(if age < SEGMENTS_PER_DAY { 180 } else { SEGMENTS_PER_DAY })
        });
    }

    /// Resets the bucket to `count` equal clusters with `hours` hourly snapshots each. With
    /// `has_archive`, each snapshot is followed by twelve merged segments.
    pub fn set_clusters(&self, count: usize, hours: usize, has_archive: bool) {
        let per_hour = SEGMENTS_PER_DAY / 24;
        self.generate_past(hours * per_hour, |age| age.is_multiple_of(per_hour));

        let mut contents = self.bucket.contents();
        contents.objects.retain(|key, _| {
            let is_real = key.contains('/') && self.original.contains_key(key);
            !is_real || has_archive && key.contains("/histories/")
        });
        let omitted = if has_archive { "/live/" } else { "/deltas/" };
        contents.series.retain(|series| !(series.entry)(0).0.contains(omitted));
        contents.clones = Clones::new(count);
    }

    /// Resets the bucket to `hours` hourly snapshots before the real one. With `has_archive`, each
    /// is followed by twelve merged segments, and otherwise no changes are archived at all.
    ///
    /// # Panics
    /// Panics if the agent's objects are not as expected.
    pub fn set_hours(&self, hours: usize, has_archive: bool) {
        let per_hour = SEGMENTS_PER_DAY / 24;
        self.generate_past(hours * per_hour, |age| age.is_multiple_of(per_hour));

        let mut contents = self.bucket.contents();
        let mut series = std::mem::take(&mut contents.series);
        series.retain(|series| has_archive && (series.entry)(0).0.contains("/packs/"));
        // Stored objects are listed with their true sizes.
        for series in series {
            for index in 0..series.exists.len() {
                let (key, modified) = (series.entry)(index);
                contents.objects.insert(key, Object { bytes: (series.bytes)(index), modified });
            }
        }
        if !has_archive {
            contents.objects.retain(|key, _| !key.contains("/deltas/") && !key.contains("/holds/"));
        }
    }

    /// Saves a snapshot with the host files under `path`, and makes every snapshot refer to them as
    /// those of the host `host`.
    ///
    /// # Panics
    /// Panics if the save fails.
    pub fn add_host_files(&self, path: &str, host: &str) {
        let config = self.backup.path("files.yaml");
        std::fs::write(&config, json!({ "files": [path] }).to_string()).expect("a file");
        let save = ["snapshot", "save", "--warnings-ok", "--config", &config];
        self.backup.run(&save).assert_ok();

        let mut contents = self.bucket.contents();
        let mut files = Value::Null;
        let manifests = contents.objects.iter_mut().filter(|it| it.0.contains("/manifests/"));
        for (_, object) in manifests.rev() {
            let mut manifest: Value = serde_json::from_slice(&object.bytes).expect("JSON");
            if files.is_null() {
                files = manifest["files"].take();
                files["host"] = host.into();
            }
            manifest["files"] = files.clone();
            object.bytes = manifest.to_string().into();
        }
    }

    /// Starts a second bucket with an empty repository, which [`REPLICA_FLAGS`] makes the
    /// destination of a copy. Also returns its entry for the setting `repositories`.
    ///
    /// # Panics
    /// Panics if the repository cannot be created.
    #[must_use]
    pub fn start_replica(&self) -> (MemoryBucket, Value) {
        let bucket = MemoryBucket::start();
        let [credentials, config] = ["replica.env", "replica.yaml"].map(|it| self.backup.path(it));
        let lines = bucket.env().into_iter().map(|(name, value)| format!("{name}={value}"));
        std::fs::write(&credentials, lines.collect::<Vec<_>>().join("\n")).expect("a file");
        let entry = json!({
            "name": "replica", "url": format!("{}/replica", memory_bucket::URL),
            "credentials_file": credentials,
        });
        std::fs::write(&config, json!({ "repositories": [entry] }).to_string()).expect("a file");

        let recipient = self.backup.recipient();
        let init = ["--config", &config, "--repository=replica", "init", "--recipient", &recipient];
        let home = tempfile::tempdir().expect("a temporary directory");
        run_to_exit(self.backup.command(&init).env("HOME", home.path()), &[]).assert_ok();
        drop(bucket.take_log());
        (bucket, entry)
    }

    /// Generates `segments` short segments, and a snapshot at each age that `has_snapshot` selects.
    fn generate_past(&self, segments: usize, has_snapshot: impl Fn(usize) -> bool) {
        let find = |directory: &str| {
            let (key, object) =
                self.original.iter().find(|it| it.0.contains(directory)).expect("it");
            (key.clone(), serde_json::from_slice::<Value>(&object.bytes).expect("JSON"))
        };
        let (record_key, mut record) = find("/histories/");
        let (manifest_key, mut manifest) = find("/manifests/");
        // These would show that the generated past never happened.
        for field in ["lineage", "raft_index"] {
            manifest.as_object_mut().expect("an object").remove(field);
        }
        let newest: SnapshotId =
            record["base"].as_str().and_then(|id| id.parse().ok()).expect("it");
        let past = Past { newest, segments };

        let mut objects = self.original.clone();
        objects.get_mut(&manifest_key).expect("a manifest").bytes = manifest.to_string().into();
        let is_saved = |age: &usize| *age == segments || has_snapshot(*age);
        for age in (SEGMENTS_PER_MERGE..=segments).step_by(SEGMENTS_PER_MERGE).filter(is_saved) {
            let (revision, time) = past.change(segments - age);
            let id = SnapshotId::new(time, Revision(revision), 0);
            self.copy_snapshot(&manifest, newest, id, &mut objects);
            (record["base"], record["begun_at"]) = (json!(id), json!(time));
        }
        objects.get_mut(&record_key).expect("a record").bytes = record.to_string().into();

        let history = record["history"].as_str().expect("a timeline");
        let mut contents = self.bucket.contents();
        contents.objects = objects;
        contents.series = vec![
            past.segments(history, "live", 1),
            past.segments(history, "pack", SEGMENTS_PER_MERGE),
            past.locks(manifest["cluster_id"].as_str().expect("a cluster ID")),
        ];
        contents.log.clear();
    }

    /// Adds a copy of the snapshot `newest` under the ID `id`.
    fn copy_snapshot(
        &self,
        manifest: &Value,
        newest: SnapshotId,
        id: SnapshotId,
        objects: &mut BTreeMap<String, Object>,
    ) {
        let rename = |text: &str| text.replace(&newest.to_string(), &id.to_string());
        let mut manifest: Value =
            serde_json::from_str(&rename(&manifest.to_string())).expect("JSON");
        for field in ["hash_kv", "agreement", "compact_revision"] {
            manifest.as_object_mut().expect("an object").remove(field);
        }
        manifest["revision"] = json!(id.revision());
        (manifest["started_at"], manifest["finished_at"]) = (json!(id.time()), json!(id.time()));

        for (key, object) in self.original.iter().filter(|it| it.0.contains(&newest.to_string())) {
            let bytes = match key {
                _ if key.contains("/holds/") => continue,
                _ if key.contains("/manifests/") => manifest.to_string().into(),
                _ => object.bytes.clone(),
            };
            objects.insert(rename(key), Object { bytes, modified: id.time() });
        }
    }
}

/// The generated part of a timeline, which ends at the snapshot `newest`.
#[derive(Debug, Clone, Copy)]
struct Past {
    newest: SnapshotId,
    segments: usize,
}

impl Past {
    /// Returns the revision and the time after this many generated changes.
    fn change(self, count: usize) -> (i64, DateTime<Utc>) {
        let age = i64::try_from(self.segments - count).expect("a small number");
        let time = self.newest.time() - TimeDelta::seconds(age * SECONDS_PER_SEGMENT);
        (self.newest.revision().0 - age, time)
    }

    /// Returns the segments of one kind, each with `length` revisions.
    fn segments(self, history: &str, kind: &'static str, length: usize) -> Series {
        let directory = if kind == "live" { "live" } else { "packs" };
        let prefix = format!("default/deltas/{directory}/{history}");
        let ends = move |index: usize| {
            (self.change(index * length + 1), self.change((index + 1) * length))
        };
        let history = history.to_owned();
        let body = "no records";
        let checksum = Sha256Digest::of(body.as_bytes());

        let bytes = move |index| {
            let ((first, from), (last, to)) = ends(index);
            let header = json!({
                "format": 1, "kind": kind, "cluster": "default", "history": history,
                "first": first, "last": last, "rows": length, "sum": { "crc32c": 0, "bytes": 0 },
                "from": from, "to": to, "until": to,
                "writer": { "agent": "a", "instance": "a", "member": "1", "server": "3.5.0" },
                "body": { "stored_size": body.len(), "stored_sha256": checksum, "frames": 1 },
            });
            let lines = format!("etcdr-segment 1\n{header}\n-\n");
            let digest = Sha256Digest::of(lines.as_bytes()).to_string();
            Bytes::from(format!("{lines}{}\n{body}", &digest[..16]))
        };
        let entry = move |index| {
            let ((first, _), (_, to)) = ends(index);
            (format!("{prefix}/{first:020}.seg.zst.age"), to)
        };
        Series {
            exists: vec![true; self.segments / length],
            entry: Box::new(entry),
            bytes: Box::new(bytes),
        }
    }

    /// Returns the lock of each hour's scheduled run.
    fn locks(self, cluster_id: &str) -> Series {
        let per_hour = SEGMENTS_PER_DAY / 24;
        let prefix = format!("default/claims/hourly.{cluster_id}");
        let time = move |index: usize| self.change(index * per_hour).1;
        let entry = move |index| {
            (format!("{prefix}/{}/0000.json", time(index).format("%Y%m%dT%H%M%SZ")), time(index))
        };
        let bytes = move |index| {
            let lock = json!({
                "stage": "done", "ids": [], "instance": "a", "agent": "a",
                "written_at": time(index),
            });
            Bytes::from(lock.to_string())
        };
        Series {
            exists: vec![true; self.segments / per_hour],
            entry: Box::new(entry),
            bytes: Box::new(bytes),
        }
    }
}
