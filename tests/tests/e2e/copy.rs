//! Tests of `etcdr copy` and of replicas.
//!
//! Snapshots must be copied byte for byte despite failures and interruptions, and a restore must
//! find the copies when the primary repository is lost.

mod agent;
mod change_archive;
mod primary_lost;
mod same_location;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::s3::S3Server;
use etcdr_tests::silent_faults::{SilentFault, StoreOperation, StoredObjectKind};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::Rng;
use etcdr_tests::{rounds, versions};
use serde_json::{Value, json};

use crate::{one_member_cluster, run_in_namespace};

/// A primary repository and two replicas, with a configuration file that lists all three.
struct ReplicaFixture {
    backup: BackupFixture,
    s3: S3Server,
}

impl ReplicaFixture {
    /// Creates the primary repository in a directory, the replica `bucket` on S3 with its own
    /// credentials, and the replica `usb` in another directory. The replicas have a different
    /// recipient than the primary.
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        let s3 = S3Server::start();

        let lines =
            s3.env(&s3.address).into_iter().map(|(name, value)| format!("{name}={value}\n"));
        std::fs::write(backup.path("bucket.env"), lines.collect::<String>()).unwrap();
        let url = |name: &str| format!("file://{}", backup.path(name));
        let config = json!({
            "repository": {"url": backup.repository, "retry_for": "3s"},
            "repositories": [
                {"name": "bucket", "url": s3.url(), "credentials_file": backup.path("bucket.env")},
                {"name": "usb", "url": url("usb")},
            ],
        });
        std::fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

        backup.run(&["keygen", "--dir", &backup.path("others")]).assert_ok();
        let other_recipient = backup.path("others/recipient.txt");
        // Commands find the repositories through `etcdr.yaml` in the working directory.
        backup.unset_env("ETCDR_REPOSITORY");
        for name in ["bucket", "usb"] {
            backup
                .run(&["init", "--repository", name, "--recipient", &other_recipient])
                .assert_ok();
        }
        Self { backup, s3 }
    }

    /// Imports a snapshot file into the primary repository and returns the snapshot ID.
    fn import(&self, extra_args: &[&str]) -> String {
        let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
        let args = [&["snapshot", "import", &file], extra_args].concat();
        self.backup.run(&args).assert_ok().stdout_text().trim().to_owned()
    }

    fn ids(&self, repository: &str) -> Vec<String> {
        let list = self.backup.run_json(&["snapshot", "list", "--repository", repository]);
        let snapshots = list["snapshots"].as_array().unwrap().iter();
        snapshots.map(|snapshot| snapshot["id"].as_str().unwrap().to_owned()).collect()
    }

    fn copy(&self, args: &[&str]) -> CommandOutput {
        self.backup.run(&[&["copy", "--output", "json"], args].concat())
    }

    /// Runs `etcdr copy`, asserts that it succeeds, and returns the `totals` of its report.
    #[track_caller]
    fn copy_totals(&self, args: &[&str]) -> Value {
        let report = self.copy(args).assert_ok().json();
        etcdr_tests::backup::assert_matches_schema(&report);
        report["totals"].clone()
    }
}

#[test]
fn snapshots_are_copied_from_a_directory_to_a_bucket_and_back() {
    let fixture = ReplicaFixture::new();
    let ids = [fixture.import(&[]), fixture.import(&["--taken-at", "2026-01-01T00:00:00Z"])];

    let plan_totals = fixture.copy_totals(&["--all", "--to", "bucket", "--dry-run"]);
    assert_eq!((plan_totals["copied"].as_u64(), fixture.ids("bucket").len()), (Some(2), 0));
    assert_eq!(fixture.copy_totals(&["--all", "--to", "bucket"])["copied"], 2);

    let repeated = fixture.copy_totals(&["--all", "--to", "bucket"]);
    assert_eq!((&repeated["copied"], &repeated["there"]), (&json!(0), &json!(2)));
    let primary_ids = fixture.ids("primary");
    assert_eq!(fixture.ids("bucket"), primary_ids);

    // Copies stay encrypted to the primary's recipient, not to the replica's.
    let verify = |id: &str, extra_args: &[&str]| {
        let args = ["verify", id, "--repository", "bucket", "--level", "content"];
        fixture.backup.run(&[&args, extra_args].concat())
    };
    verify(&ids[0], &[]).assert_ok();
    let other_identity = fixture.backup.path("others/identity.txt");
    verify(&ids[0], &["--identity", &other_identity]).assert_code(12);

    // Copy from one replica to the other, and from there into a new repository.
    assert_eq!(
        fixture.copy_totals(&["--all", "--repository", "bucket", "--to", "usb"])["copied"],
        2
    );
    let new_url = format!("file://{}", fixture.backup.path("fresh"));
    fixture.copy(&["--all", "--to", &new_url]).assert_code(10);
    fixture.backup.run(&["init", "--repository", &new_url, "--no-encryption"]).assert_ok();
    let first_id = &ids[0];
    assert_eq!(
        fixture.copy_totals(&[first_id, "--repository", "usb", "--to", &new_url])["copied"],
        1
    );
    assert_eq!(fixture.ids(&new_url), [first_id.as_str()]);

    for repository in ["bucket", "usb", &new_url] {
        let audit = ["audit", "--level", "object", "--no-report", "--repository", repository];
        let report = fixture.backup.run_json(&audit);
        assert_eq!(report["totals"]["damaged"], 0, "{report}");
    }

    // Copying back to the primary skips existing snapshots and restores the missing one.
    std::fs::remove_file(fixture.backup.object_path(&format!("default/manifests/{first_id}.json")))
        .unwrap();
    assert_eq!(
        fixture.copy_totals(&["--all", "--repository", "usb", "--to", "primary"])["copied"],
        1
    );
    assert_eq!(fixture.ids("primary"), primary_ids);

    fixture
        .copy(&["--all", "--to", "primary"])
        .assert_code(2)
        .assert_stderr(wording("copy.same-repository"));
    fixture.copy(&["--all", "--to", "buckte"]).assert_code(2).assert_stderr("primary");
    fixture.copy(&["--to", "bucket"]).assert_code(2);
}

#[test]
fn copy_selects_snapshots_by_id_age_and_cluster() {
    let fixture = ReplicaFixture::new();
    let ids = [fixture.import(&[]), fixture.import(&[]), fixture.import(&[])];
    let other_id = fixture.import(&["--cluster", "other"]);

    assert_eq!(fixture.copy_totals(&[&ids[1], "--to", "usb"])["copied"], 1);
    assert_eq!(fixture.ids("usb"), [ids[1].clone()]);
    assert_eq!(
        fixture.copy_totals(&["--since", "2999-01-01T00:00:00Z", "--to", "usb"])["copied"],
        0
    );
    assert_eq!(fixture.copy_totals(&["--since", "1h", "--to", "usb"])["copied"], 2);
    assert_eq!(fixture.copy_totals(&["--all", "--cluster", "other", "--to", "usb"])["copied"], 1);

    let list_args = ["snapshot", "list", "--repository", "usb", "--cluster", "other"];
    let list = fixture.backup.run_json(&list_args);
    assert_eq!(list["snapshots"][0]["id"], other_id.as_str());
    assert_eq!(fixture.ids("usb").len(), 3);

    fixture.copy(&["--all", "--cluster", "nobody", "--to", "usb"]).assert_code(21);
}

/// Checks how audits and prunes handle the manifest chain, deletion log, retention and holds of a
/// replica.
#[test]
#[ignore = "extended: slow"]
fn replica_is_pruned_independently_and_its_manifest_chain_stays_valid() {
    let mut fixture = ReplicaFixture::new();
    let cluster = one_member_cluster(&mut fixture.backup);
    let ids: Vec<String> = (0..6)
        .map(|round| {
            cluster.put("/n", round.to_string());
            let id = fixture.backup.save();
            if round == 0 {
                // The snapshot without a predecessor must be the oldest, but IDs have a resolution
                // of one second.
                std::thread::sleep(Duration::from_secs(1));
            }
            id
        })
        .collect();

    let chain_findings = |repository: &str| {
        let audit = ["audit", "--level", "manifest", "--no-report", "--repository", repository];
        let report = fixture.backup.run_json(&audit);
        let counts = report["counts"].as_object().unwrap().clone();
        counts.keys().filter(|code| code.starts_with("manifest.chain")).cloned().collect::<Vec<_>>()
    };

    // Copy two non-adjacent snapshots, and then one whose predecessor has been deleted.
    assert_eq!(fixture.copy_totals(&[&ids[0], &ids[3], "--to", "usb"])["copied"], 2);
    assert_eq!(chain_findings("usb"), [""; 0]);
    fixture.backup.run(&["snapshot", "delete", &ids[4], "--yes"]).assert_ok();
    fixture.backup.run(&["snapshot", "hold", &ids[1], "--reason", "precious"]).assert_ok();
    assert_eq!(fixture.copy_totals(&["--all", "--to", "usb"])["copied"], 3);
    assert_eq!(
        fixture.ids("usb").len(),
        5,
        "what was deleted here is not deleted there, nor copied"
    );
    assert_eq!(chain_findings("usb"), [""; 0]);

    // Without the deletion log, the audit reports the deleted snapshot as a broken chain.
    let deletion_log = fixture.backup.path("usb/default/pruned");
    std::fs::rename(&deletion_log, fixture.backup.path("ledger")).unwrap();
    assert_eq!(chain_findings("usb"), ["manifest.chain.broken"]);
    std::fs::rename(fixture.backup.path("ledger"), &deletion_log).unwrap();

    // The replica is pruned by its own rules, but keeps the snapshot that is held in the primary.
    // The next copy does not bring back the pruned snapshots.
    let prune = ["prune", "--keep-last", "1", "--repository", "usb"];
    fixture.backup.run(&prune).assert_ok();
    assert_eq!(fixture.ids("usb"), [ids[5].clone(), ids[1].clone()]);
    let planned = fixture.copy_totals(&["--all", "--to", "usb", "--dry-run"]);
    let repeated = fixture.copy_totals(&["--all", "--to", "usb"]);
    assert_eq!((&repeated["copied"], &repeated["deleted_there"]), (&json!(0), &json!(3)));
    assert_eq!(planned, repeated, "a dry run must not count the size of skipped snapshots");
    assert_eq!(fixture.ids("primary").len(), 5);
    assert_eq!(fixture.copy_totals(&[&ids[2], "--to", "usb"])["copied"], 1, "it was named");
    assert_eq!(chain_findings("usb"), [""; 0]);
}

#[test]
fn corrupt_snapshot_is_not_copied_and_is_repaired_from_a_replica() {
    let fixture = ReplicaFixture::new();
    let ids = [fixture.import(&[]), fixture.import(&[]), fixture.import(&[])];
    assert_eq!(fixture.copy_totals(&[&ids[1], "--to", "bucket"])["copied"], 1);

    let is_second_image = |key: &String| key.contains("/images/") && key.contains(&ids[1]);
    let image_key = fixture.backup.object_keys().into_iter().find(is_second_image);
    let image = fixture.backup.object_path(&image_key.unwrap());
    let mut bytes = std::fs::read(&image).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&image, &bytes).unwrap();

    let output = fixture.copy(&["--all", "--to", "usb"]).assert_code(20);
    let report = output.json();
    assert_eq!((&report["totals"]["copied"], &report["totals"]["damaged"]), (&json!(2), &json!(1)));
    assert!(output.stdout_text().contains("SHA-256"), "{output:?}");
    assert!(!fixture.ids("usb").contains(&ids[1]));
    let replica_files = files_under(Path::new(&fixture.backup.path("usb")));
    assert!(!replica_files.iter().any(|key| key.contains(&ids[1])), "{replica_files:?}");

    // `verify` names the replica that has the snapshot, and prints a command that repairs it.
    let verify = ["verify", &ids[1], "--level", "object"];
    let output = fixture
        .backup
        .run(&verify)
        .assert_code(20)
        .assert_stderr(&wording_with("replica.has-snapshot", &[&"bucket"]));

    let stderr = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    let command = stderr.split('`').find(|span| span.starts_with("etcdr copy")).unwrap().to_owned();
    let args: Vec<_> = command.split(' ').skip(1).collect();
    fixture.backup.run(&args).assert_ok();
    fixture.backup.run(&verify).assert_ok();
}

#[test]
#[ignore = "extended: randomized loop"]
fn killed_copy_resumes_without_copying_anything_twice() {
    let fixture = ReplicaFixture::new();
    let ids: Vec<_> = (0..6).map(|_| fixture.import(&[])).collect();

    let start = Instant::now();
    fixture.copy_totals(&["--all", "--to", "usb"]);
    let full_copy_time = start.elapsed();

    let mut rng = Rng(41);
    let mut killed_count = 0;
    for round in 0..rounds(6) {
        let target = if round % 2 == 0 { "usb" } else { "bucket" };
        let cluster_dir = match target {
            "usb" => Path::new(&fixture.backup.path("usb")).join("default"),
            _ => fixture.s3.bucket_dir().join("etcd/default"),
        };
        drop(remove_tree(&cluster_dir));

        let image_write_times = |ids: &[String]| -> BTreeMap<String, SystemTime> {
            let images = files_under(&cluster_dir.join("images"));
            let committed =
                images.iter().filter(|name| ids.iter().any(|id| name.starts_with(&**id)));
            let modified_time =
                |name: &String| cluster_dir.join("images").join(name).metadata()?.modified();
            committed.map(|name| (name.clone(), modified_time(name).unwrap())).collect()
        };

        let mut previous_times = BTreeMap::new();
        for _ in 0..3 {
            let mut running = fixture.backup.spawn(&["copy", "--all", "--to", target]);
            std::thread::sleep(full_copy_time.mul_f64(rng.next_u64() as f64 / u64::MAX as f64));
            killed_count += usize::from(running.is_running());
            running.kill();

            let copied_ids = fixture.ids(target);
            for id in &copied_ids {
                fixture
                    .backup
                    .run(&["verify", id, "--level", "object", "--repository", target])
                    .assert_ok();
            }

            let current_times = image_write_times(&copied_ids);
            let is_unchanged =
                previous_times.iter().all(|(name, time)| current_times.get(name) == Some(time));
            assert!(is_unchanged, "written twice: {previous_times:?}, then {current_times:?}");
            previous_times = current_times;
        }

        fixture.copy_totals(&["--all", "--to", target]);
        let current_times = image_write_times(&ids);
        assert!(previous_times.iter().all(|(name, time)| current_times.get(name) == Some(time)));
        assert_eq!(fixture.ids(target), fixture.ids("primary"));
    }
    assert!(killed_count > 0, "every copy was over before it could be killed");
}

#[test]
#[ignore = "extended: slow"]
fn faulty_target_receives_no_copy_and_is_named_in_the_error() {
    let mut fixture = ReplicaFixture::new();
    let id = fixture.import(&["--signing-key", &fixture.backup.path("keys/signing.key")]);
    let signing_key = fixture.backup.path("keys/signing.key");

    for object in [
        "images/x.db.zst.age",
        "pieces/x.sha256",
        "manifests/x.json",
        "manifests/x.json.minisig",
        "copies/x.json",
    ] {
        let kind = StoredObjectKind::from_key(&format!("bucket/prefix/default/{object}")).unwrap();
        for lie in
            SilentFault::ALL.into_iter().filter(|lie| lie.operation() == StoreOperation::Write)
        {
            // Remove the objects from the previous attempt. They would not be written again, so the
            // fault would not be triggered.
            drop(remove_tree(fixture.s3.bucket_dir().join("etcd/default")));
            fixture.s3.quirks.silent_faults.inject(lie, &kind);
            let output = fixture.copy(&["--all", "--to", "bucket", "--signing-key", &signing_key]);
            assert!(fixture.s3.quirks.silent_faults.stop_injecting() > 0, "{kind} {lie:?}");
            assert_ne!(output.code, 0, "{kind} {lie:?}");
            let output =
                output.assert_stderr(wording("copy.target-rejects")).assert_stderr("s3://");
            assert!(output.stderr.contains(wording("copy.source-unchanged")), "{output:?}");
            assert_eq!(fixture.ids("bucket"), [""; 0], "{kind} {lie:?}");
        }
    }

    fixture.s3.stop();
    fixture.copy(&["--all", "--to", "bucket"]).assert_code(1);
    fixture.s3.restart();

    let signed = fixture.copy_totals(&["--all", "--to", "bucket", "--signing-key", &signing_key]);
    assert_eq!(signed["copied"], 1);
    let public_key = fixture.backup.path("keys/signing.pub");
    let verify = ["verify", &id, "--repository", "bucket", "--public-key", &public_key];
    fixture.backup.run(&[&verify[..], &["--level", "manifest"]].concat()).assert_ok();

    // A reader that checks signatures accepts copies only if the copy itself was signed.
    let to_usb = ["copy", "--all", "--to", "usb"];
    fixture.backup.run(&to_usb).assert_code(3).assert_stderr("--signing-key");
    let verify = ["verify", &id, "--repository", "usb", "--public-key", &public_key];
    fixture
        .backup
        .run(&verify)
        .assert_code(20)
        .assert_stderr(wording("repository.foreign-manifest"));
    fixture.backup.run(&[&to_usb[..], &["--public-key", &public_key]].concat()).assert_code(12);
    fixture.backup.run(&[&to_usb[..], &["--signing-key", &signing_key]].concat()).assert_ok();
    fixture.backup.run(&[&verify[..], &["--level", "manifest"]].concat()).assert_ok();
}

#[test]
fn target_on_a_full_disk_contains_only_complete_copies() {
    let fixture = ReplicaFixture::new();
    fixture.import(&[]);
    fixture.import(&[]);
    let bulk = Rng(42).bytes(4 << 20);
    std::fs::write(fixture.backup.path("filler"), bulk).unwrap();
    std::fs::create_dir_all(fixture.backup.path("small")).unwrap();

    for filler_kib in ["3900", "4064", "4088"] {
        let script = format!(
            "mount -t tmpfs -o size=4m none small || exit 99
             export ETCDR_REPOSITORY=primary
             to=file://$PWD/small/repository
             \"$1\" init --repository $to --no-encryption >&2 || exit 98
             head -c {filler_kib}k filler > small/filler 2>/dev/null
             \"$1\" copy --all --to $to >&2; code=$?
             for id in $(\"$1\" snapshot list -q --repository $to | grep -o '^2[^ ]*'); do
                 \"$1\" verify $id --level object --repository $to >&2 || exit 97
             done
             rm small/filler
             \"$1\" copy --all --to $to >&2 || exit 96
             exit $code"
        );
        let Some(output) = run_in_namespace(&fixture.backup, &script) else { return };
        assert!(output.code <= 1, "{output:?}");
        if output.code == 1 {
            assert!(output.stderr.to_lowercase().contains("space"), "{}", output.stderr);
        }
    }
}
