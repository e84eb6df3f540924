//! Versioned buckets on MinIO: the recovery guide, the example policies and the lifecycle rule.

use std::fs;
use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::minio::{ADMIN, Minio};
use etcdr_tests::process::{command, run_to_exit};
use serde_json::{Value, json};

use crate::docs::shell_blocks;
use crate::stream::{mark_point_in_time, start_archiving, wait_for_archive};

const GUIDE: &str = "docs/how-to/recover-old-versions.md";

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/s3").join(name)
}

/// The versioned bucket that the examples and the guide name.
struct Bucket(Minio);

impl Bucket {
    /// Creates the bucket, and a user for each of the named example policies.
    fn create(has_object_lock: bool, policies: &[&str]) -> Option<Self> {
        let mut minio = Minio::start()?;
        let setup: [&[&str]; 2] = if has_object_lock {
            [&["mb", "--with-lock"], &["retention", "set", "--default", "compliance", "1d"]]
        } else {
            [&["mb"], &["version", "enable"]]
        };
        for args in setup {
            minio.mc(&[args, &["admin/backups"]].concat(), &[]).assert_ok();
        }

        for name in policies {
            minio.add_user(name, &example(&format!("{name}-policy.json")));
        }
        Some(Self(minio))
    }

    /// Creates a signed repository, for which later commands have the credentials of `user`.
    fn init(&self, user: &str) -> BackupFixture {
        let mut backup = BackupFixture::without_repository();
        "s3://backups/etcd".clone_into(&mut backup.repository);
        backup.set_env("ETCDR_REPOSITORY", "s3://backups/etcd");
        backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
        backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
        self.log_in(&mut backup, user);
        backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
        backup
    }

    fn log_in(&self, backup: &mut BackupFixture, user: &str) {
        for (name, value) in self.0.env(user) {
            backup.set_env(name, &value);
        }
    }

    /// Runs `rclone` on a key or prefix in the repository, and returns its output.
    fn rclone(&self, args: &[&str], key: &str, input: &[u8]) -> Vec<u8> {
        let remote = format!(":s3:backups/etcd/{key}");
        self.0.rclone(ADMIN, &[args, &[&remote]].concat(), input).assert_ok().stdout
    }

    /// Returns the sorted lines of a recursive listing of `prefix`.
    fn list(&self, prefix: &str, flags: &[&str]) -> Vec<String> {
        let listing = self.rclone(&[&["lsf", "-R", "--files-only"], flags].concat(), prefix, &[]);
        let mut lines: Vec<_> = String::from_utf8_lossy(&listing).lines().map(Into::into).collect();
        lines.sort();
        lines
    }

    fn read(&self, key: &str) -> Vec<u8> {
        self.rclone(&["cat"], key, &[])
    }

    fn write(&self, key: &str, bytes: &[u8]) {
        self.rclone(&["rcat"], key, bytes);
    }

    fn delete(&self, key: &str) {
        self.rclone(&["deletefile"], key, &[]);
    }

    fn flip_last_byte(&self, key: &str) {
        let mut bytes = self.read(key);
        *bytes.last_mut().unwrap() ^= 1;
        self.write(key, &bytes);
    }

    /// Deletes or overwrites objects of every kind that a restore reads.
    fn damage(&self, snapshots: &[String], segments: &[String]) {
        let manifest = |id: &str| format!("default/manifests/{id}.json");
        let chunk_list = |id: &str| format!("default/pieces/{id}.sha256");
        let data = |id: &str| {
            let manifest: Value = serde_json::from_slice(&self.read(&manifest(id))).unwrap();
            manifest["image"]["key"].as_str().unwrap().to_owned()
        };
        let [held, deleted, overwritten, ..] = snapshots else { panic!("{snapshots:?}") };

        self.delete(&chunk_list(held));
        let signature = format!("{}.minisig", manifest(deleted));
        for key in [data(deleted), chunk_list(deleted), manifest(deleted), signature] {
            self.delete(&key);
        }
        self.flip_last_byte(&data(overwritten));
        self.write(&manifest(overwritten), b"garbage");

        let (timeline, _) = segments[0].split_once('/').unwrap();
        self.write(&format!("default/deltas/histories/{timeline}.json"), b"garbage");
        self.delete(&format!("default/deltas/live/{}", segments[1]));
        self.flip_last_byte(&format!("default/deltas/live/{}", segments[2]));
        self.write("etcdr.json", b"garbage");
    }
}

#[test]
#[ignore = "extended: needs MinIO"]
fn guide_recovers_a_versioned_bucket() {
    check_guide(false);
}

#[test]
#[ignore = "extended: needs MinIO"]
fn guide_recovers_a_bucket_with_object_lock() {
    check_guide(true);
}

fn check_guide(has_object_lock: bool) {
    let Some(bucket) = Bucket::create(has_object_lock, &["agent", "prune", "repair"]) else {
        return;
    };
    let mut backup = bucket.init("agent");
    let key = backup.path("keys/signing.key");
    let (cluster, mut agents) =
        start_archiving(&mut backup, |config| config["repository"]["signing_key"] = key.into());
    let archive = |value| {
        cluster.put("/key", value);
        wait_for_archive(&cluster, &agents);
    };

    let snapshots = ["1", "2", "3", "4"].map(|value| {
        archive(value);
        backup.save()
    });
    backup.run(&["snapshot", "hold", &snapshots[0], "--reason", "test"]).assert_ok();
    archive("earlier");
    let segments = bucket.list("default/deltas/live", &[]);
    let time = mark_point_in_time();

    // The repair must keep all of these later changes.
    backup.run(&["snapshot", "hold", &snapshots[0], "--release"]).assert_ok();
    backup.save();
    archive("later");
    agents[0].kill();
    bucket.log_in(&mut backup, "prune");
    backup.run(&["snapshot", "delete", &snapshots[3], "--yes"]).assert_ok();

    let checksums = || bucket.list("", &["--format", "ph"]);
    let intact = checksums();
    bucket.damage(&snapshots, &segments);
    let now = ["snapshot", "get", "now", "/key"];
    backup.run(&now).assert_code(20).assert_stderr(GUIDE);

    let host = tempfile::tempdir().unwrap();
    run_guide(&bucket, &backup, host.path(), time.trim_start_matches('@'));

    let restored = host.path().join("restored/member/snap/db").display().to_string();
    let earlier = backup.run(&["snapshot", "get", &restored, "/key"]);
    assert_eq!(earlier.stdout_text().trim(), "earlier", "{earlier:?}");
    assert_eq!(checksums(), intact);
    assert_eq!(backup.run(&now).assert_ok().stdout_text().trim(), "later");
}

/// Runs the guide on a new host, with only the permissions that it names. Only the time and the
/// directory of the keys are replaced.
fn run_guide(bucket: &Bucket, backup: &BackupFixture, host: &Path, time: &str) {
    // The guide repeats the repair, because a damaged manifest hides damage to its data.
    let steps = [
        "2. Copy the earlier state",
        "3. Audit the copy",
        "4. Restore from the copy",
        "5. Repair the bucket",
        "5. Repair the bucket",
        "6. Check the result",
    ];
    let commands = steps.map(|step| shell_blocks(GUIDE, &[step])).concat();
    let commands = commands
        .replace("TIME=2026-11-22T07:00:00Z", &format!("TIME={time}"))
        .replace("KEYS=/etc/etcdr/keys", &format!("KEYS={}", backup.path("keys")));

    let mut shell = command("sh");
    shell.args(["-euxc", &format!("etcdr() {{ \"$UNDER_TEST\" \"$@\"; }}\n{commands}")]);
    shell.env("UNDER_TEST", etcdr_binary()).env("HOME", host).envs(bucket.0.env("repair"));
    run_to_exit(shell.current_dir(host), &[]).assert_ok();
}

#[test]
#[ignore = "extended: needs MinIO"]
fn policies_allow_only_their_own_deletions() {
    let directories =
        ["deltas/live/t", "deltas/packs/t", "deltas/histories", "manifests", "images"];
    // Each policy, and the directories in which it can delete current versions.
    let cases = [
        ("agent", &directories[..0]),
        ("agent-cleanup", &directories[..1]),
        ("prune", &directories[..]),
        ("repair", &directories[..0]),
    ];
    let Some(bucket) = Bucket::create(false, &cases.map(|(policy, _)| policy)) else { return };

    let objects = tempfile::tempdir().unwrap();
    for directory in directories {
        let directory = objects.path().join(directory);
        fs::create_dir_all(&directory).unwrap();
        for name in ["batch", "single"] {
            fs::write(directory.join(name), name).unwrap();
        }
    }

    for (user, allowed) in cases {
        bucket.rclone(&["copy", &objects.path().display().to_string()], user, &[]);
        let remote = format!(":s3:backups/etcd/{user}");
        let alias = format!("{user}/backups/etcd/{user}");
        let versions = || bucket.list(user, &["--s3-versions"]).len();

        // mc deletes with DeleteObjects, and rclone with DeleteObject. The first round deletes the
        // current versions, and the second all versions.
        let rounds: [(&[&str], &[&str], _); 2] =
            [(&[], &[], "single HTTP"), (&["--versions"], &["--s3-versions"], "?versionId=")];
        for (mc_flags, rclone_flags, request) in rounds {
            let keys = directories.map(|directory| format!("{alias}/{directory}/batch"));
            let keys = keys.each_ref().map(String::as_str);
            let batch =
                bucket.0.mc(&[&["--debug", "rm", "--force"], mc_flags, &keys].concat(), &[]);
            let sent = batch.stdout_text() + &batch.stderr;
            assert!(sent.matches("POST /backups/?delete=").count() >= keys.len(), "{user}: {sent}");

            let args = ["delete", "--dump=headers", "--include=single*", &remote];
            let sent = bucket.0.rclone(user, &[&args, rclone_flags].concat(), &[]).stderr;
            let is_deletion = |line: &&str| line.contains("DELETE /") && line.contains(request);
            assert_eq!(sent.lines().filter(is_deletion).count(), keys.len(), "{user}: {sent}");

            let remaining = bucket.list(user, &[]);
            for directory in directories {
                let count = remaining.iter().filter(|key| key.starts_with(directory)).count();
                let expected = if allowed.contains(&directory) { 0 } else { 2 };
                assert_eq!(count, expected, "{user} in {directory}: {remaining:?}");
            }
            assert_eq!(versions(), 2 * directories.len(), "{user} has deleted a version");
        }
    }
}

#[test]
#[ignore = "extended: needs MinIO"]
fn agent_cleans_up_and_prune_reports_that_no_space_is_freed() {
    let Some(bucket) = Bucket::create(false, &["agent-cleanup", "prune"]) else { return };
    let mut backup = bucket.init("agent-cleanup");
    let key = backup.path("keys/signing.key");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = key.into();
        config["stream"]["pack"] = "3s".into();
    });

    let has_deleted_a_segment = || {
        cluster.put("/key", "value");
        let written = bucket.list("default/deltas/live", &["--s3-versions"]).len();
        bucket.list("default/deltas/live", &[]).len() < written
    };
    wait_until("a short segment is deleted", has_deleted_a_segment, || agents[0].log());
    agents[0].kill();
    for value in ["pruned", "kept"] {
        cluster.put("/key", value);
        backup.save();
    }

    bucket.log_in(&mut backup, "prune");
    let images = bucket.list("default/images", &[]).len();
    let report = backup.run(&["prune", "--keep-last", "1", "--grace", "0s", "-o", "json"]);
    report.assert_ok().assert_notice("prune.versions_kept");
    assert!(bucket.list("default/images", &[]).len() < images);
    assert_eq!(bucket.list("default/images", &["--s3-versions"]).len(), images);
}

#[test]
#[ignore = "extended: needs MinIO"]
fn lifecycle_example_is_accepted_and_expires_only_old_versions() {
    let Some(Bucket(minio)) = Bucket::create(false, &[]) else { return };
    let rules = fs::read(example("lifecycle.json")).unwrap();
    minio.mc(&["ilm", "rule", "import", "admin/backups"], &rules).assert_ok();

    let stored = minio.mc(&["ilm", "rule", "export", "admin/backups"], &[]).assert_ok().json();
    let [rule] = stored["Rules"].as_array().unwrap().as_slice() else { panic!("{stored}") };
    assert_eq!(rule["Status"], "Enabled");
    assert_eq!(rule["Expiration"], json!({"ExpiredObjectDeleteMarker": true}));
    assert_eq!(rule["NoncurrentVersionExpiration"], json!({"NoncurrentDays": 30}));
}
