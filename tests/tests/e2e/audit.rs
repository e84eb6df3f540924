//! Tests that `etcdr audit` reports each kind of defect, and only at the levels that can detect it.
//!
//! The repository is created by real saves. Each case injects one defect into a copy of it.

mod runs;
mod sharing;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, files_under};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_upkeep::audit::kinds;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

const LEVELS: [&str; 5] = ["manifest", "object", "content", "structure", "semantic"];
const ALL_LEVELS: &[&str] = &LEVELS;
const OBJECT_AND_DEEPER: &[&str] = &["object", "content", "structure", "semantic"];
const CONTENT_AND_DEEPER: &[&str] = &["content", "structure", "semantic"];

/// A repository without defects that contains three signed snapshots of a live cluster.
struct HealthyRepository {
    backup: BackupFixture,
    /// The snapshot IDs, oldest first.
    ids: Vec<String>,
    /// The members of the cluster, which is no longer running.
    members: Vec<TestMember>,
}

impl HealthyRepository {
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        backup.use_cluster(&cluster);
        let key = backup.path("keys/signing.key");
        backup.set_env("ETCDR_SIGNING_KEY", &key);

        let mut ids = Vec::new();
        for round in 0..3 {
            cluster.put("/registry/x", round.to_string());
            ids.push(backup.save());
            // Snapshot IDs have a resolution of one second.
            wait_for_next_second();
        }

        backup.unset_env("ETCDR_SIGNING_KEY");
        Self { backup, ids, members: cluster.members.clone() }
    }

    /// Copies the repository to `copies/<name>`, so that a test can inject a defect.
    fn copy(&self, name: &str) -> RepositoryCopy<'_> {
        let source_root = PathBuf::from(self.backup.repository.trim_start_matches("file://"));
        let root = PathBuf::from(self.backup.path(&format!("copies/{name}")));
        copy_tree(source_root, &root);
        RepositoryCopy { base: self, root, env: Vec::new() }
    }
}

/// A copy of a [`HealthyRepository`] into which a test injects defects.
struct RepositoryCopy<'a> {
    base: &'a HealthyRepository,
    root: PathBuf,
    /// Extra environment variables for audits. An empty value unsets the variable.
    env: Vec<(&'static str, String)>,
}

impl RepositoryCopy<'_> {
    /// Returns the path of the manifest of the snapshot at `index`, where 0 is the oldest.
    fn manifest(&self, index: usize) -> PathBuf {
        self.root.join(format!("default/manifests/{}.json", self.base.ids[index]))
    }

    fn signature(&self, index: usize) -> PathBuf {
        self.root.join(format!("default/manifests/{}.json.minisig", self.base.ids[index]))
    }

    /// Returns the path of the snapshot data of the snapshot at `index`.
    fn image(&self, index: usize) -> PathBuf {
        self.root.join(format!("default/images/{}.db.zst.age", self.base.ids[index]))
    }

    /// Returns the path of the chunk checksums of the snapshot at `index`.
    fn chunk_list(&self, index: usize) -> PathBuf {
        self.root.join(format!("default/pieces/{}.sha256", self.base.ids[index]))
    }

    fn edit_manifest(&self, index: usize, change: impl FnOnce(&mut Value)) {
        let mut value: Value =
            serde_json::from_slice(&std::fs::read(self.manifest(index)).unwrap()).unwrap();
        change(&mut value);
        std::fs::write(self.manifest(index), serde_json::to_vec(&value).unwrap()).unwrap();
    }

    /// Changes the ID of a snapshot as if it had been saved under `id`, applies `change` to its
    /// manifest, and removes its signature.
    fn rename_snapshot(&self, index: usize, id: &str, change: impl FnOnce(&mut Value)) {
        let image = format!("default/images/{id}.db.zst.age");
        let chunk_list = format!("default/pieces/{id}.sha256");
        self.edit_manifest(index, |value| {
            value["id"] = json!(id);
            value["image"]["key"] = json!(image);
            value["image"]["pieces"]["key"] = json!(chunk_list);
            change(value);
        });

        std::fs::rename(self.image(index), self.root.join(&image)).unwrap();
        std::fs::rename(self.chunk_list(index), self.root.join(&chunk_list)).unwrap();
        let manifest = self.root.join(format!("default/manifests/{id}.json"));
        std::fs::rename(self.manifest(index), manifest).unwrap();
        std::fs::remove_file(self.signature(index)).unwrap();
    }

    /// Applies `change` to the last manifest, and dates its save too late to overlap the others.
    fn save_last_snapshot_later(&self, change: impl FnOnce(&mut Value)) {
        let saved: etcdr_schemas::SnapshotId = self.base.ids[2].parse().unwrap();
        let later = saved.time() + chrono::Duration::minutes(2);
        let id = format!("{}{}", later.format("%Y%m%dT%H%M%SZ"), &self.base.ids[2][16..]);
        self.rename_snapshot(2, &id, |value| {
            value["started_at"] = json!(later);
            value["finished_at"] = json!(later);
            change(value);
        });
    }

    fn write(&self, key: &str, bytes: &[u8]) {
        let path = self.root.join(key);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }

    /// Rewrites a manifest unchanged. An audit measures ages relative to the newest object in the
    /// repository, so this makes all earlier objects appear older.
    fn age_existing_objects(&self) {
        std::thread::sleep(std::time::Duration::from_millis(20));
        edit_bytes(&self.manifest(0), |_| {});
    }

    fn audit(&self, args: &[&str]) -> etcdr_tests::process::CommandOutput {
        let url = format!("file://{}", self.root.display());
        let args = [&["audit", "--repository", &url, "--output", "json"], args].concat();
        let mut command = self.base.backup.command(&args);
        for (name, value) in &self.env {
            match value.as_str() {
                "" => command.env_remove(name),
                value => command.env(name, value),
            };
        }
        etcdr_tests::process::run_to_exit(&mut command, &[])
    }

    /// Runs an audit at `level` and returns its finding codes and exit code.
    fn audit_codes(&self, level: &str, args: &[&str]) -> (BTreeSet<String>, i32) {
        let output = self.audit(&[&["--level", level, "--no-report"], args].concat());
        finding_codes(&output.json(), output.code)
    }

    /// Configures the public key for later audits, so that they check signatures.
    fn require_signatures(&mut self) {
        let key = self.base.backup.path("keys/signing.pub");
        self.env.push(("ETCDR_PUBLIC_KEY", key));
    }
}

/// Validates an audit report, and returns its finding codes together with `exit_code`.
fn finding_codes(report: &Value, exit_code: i32) -> (BTreeSet<String>, i32) {
    assert_matches_schema(report);
    let counts = report["counts"].as_object().unwrap_or_else(|| panic!("no counts in {report}"));
    (counts.keys().cloned().collect(), exit_code)
}

fn edit_bytes(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).unwrap();
    change(&mut bytes);
    std::fs::write(path, bytes).unwrap();
}

fn flip_middle_bit(path: &Path) {
    edit_bytes(path, |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
}

/// A defect and the result that an audit must report for it.
struct DefectCase(
    /// The code of the expected finding.
    &'static str,
    /// The levels that must report the finding. No other level may report it.
    &'static [&'static str],
    /// The exit code of an audit that reports the finding.
    i32,
    /// Extra arguments for `etcdr audit`.
    &'static [&'static str],
    /// The function that injects the defect.
    fn(&mut RepositoryCopy<'_>),
);

const NO_GRACE_ARGS: &[&str] = &["--grace", "1ms"];

fn defect_cases() -> Vec<DefectCase> {
    let mut cases = manifest_cases();
    cases.extend(snapshot_cases());
    cases.extend(trust_cases());
    cases.extend(object_cases());
    cases.extend(report_cases());
    cases
}

fn trust_cases() -> Vec<DefectCase> {
    vec![
        DefectCase("manifest.repository", ALL_LEVELS, 20, &[], |repo| {
            repo.edit_manifest(1, |value| value["repository_id"] = json!("0".repeat(32)));
        }),
        DefectCase("snapshot.missing", ALL_LEVELS, 3, &[], |repo| {
            let url = format!("file://{}", repo.root.display());
            repo.base.backup.run(&["--repository", &url, "snapshot", "show"]).assert_ok();
            for path in [repo.manifest(2), repo.signature(2), repo.image(2)] {
                std::fs::remove_file(path).unwrap();
            }
        }),
        DefectCase("repository.changed", ALL_LEVELS, 3, &[], |repo| {
            edit_bytes(&repo.root.join("etcdr.json"), |bytes| {
                let mut value: Value = serde_json::from_slice(bytes).unwrap();
                value["recipients"].as_array_mut().unwrap().push(json!("age1stranger"));
                *bytes = serde_json::to_vec(&value).unwrap();
            });
        }),
    ]
}

fn manifest_cases() -> Vec<DefectCase> {
    vec![
        DefectCase("manifest.damaged", ALL_LEVELS, 20, &[], |repo| {
            edit_bytes(&repo.manifest(1), |bytes| bytes[0] = b'x');
        }),
        DefectCase("manifest.format", ALL_LEVELS, 3, &[], |repo| {
            repo.edit_manifest(1, |value| value["format"] = json!(7));
        }),
        DefectCase("manifest.name", ALL_LEVELS, 20, &[], |repo| {
            std::fs::copy(repo.manifest(0), repo.manifest(1)).unwrap();
        }),
        DefectCase("manifest.name", ALL_LEVELS, 20, &[], |repo| {
            repo.edit_manifest(2, |value| value["started_at"] = json!("2026-01-01T00:00:00Z"));
        }),
        DefectCase("manifest.name", ALL_LEVELS, 20, &[], |repo| {
            let other_key = format!("default/images/{}.db.zst.age", repo.base.ids[0]);
            repo.edit_manifest(2, |value| value["image"]["key"] = json!(other_key));
        }),
        DefectCase("manifest.name", ALL_LEVELS, 20, &[], |repo| {
            repo.edit_manifest(2, |value| value["image"]["key"] = json!("../secrets"));
        }),
        DefectCase("manifest.name", ALL_LEVELS, 20, &[], |repo| {
            let other_key = format!("default/pieces/{}.sha256", repo.base.ids[0]);
            repo.edit_manifest(2, |value| value["image"]["pieces"]["key"] = json!(other_key));
        }),
        DefectCase("manifest.signature.wrong", ALL_LEVELS, 20, &[], |repo| {
            repo.require_signatures();
            edit_bytes(&repo.manifest(2), |bytes| bytes.push(b' '));
        }),
        DefectCase("manifest.signature.missing", ALL_LEVELS, 3, &[], |repo| {
            repo.require_signatures();
            std::fs::remove_file(repo.signature(2)).unwrap();
        }),
        DefectCase("manifest.signature.orphan", ALL_LEVELS, 3, NO_GRACE_ARGS, |repo| {
            std::fs::remove_file(repo.manifest(2)).unwrap();
            std::fs::remove_file(repo.image(2)).unwrap();
            repo.age_existing_objects();
        }),
        DefectCase("manifest.chain.broken", ALL_LEVELS, 3, &[], |repo| {
            for path in [repo.manifest(1), repo.signature(1), repo.image(1)] {
                std::fs::remove_file(path).unwrap();
            }
        }),
        DefectCase("ledger.unreadable", ALL_LEVELS, 3, &[], |repo| {
            repo.write("default/pruned/20261122T070000Z-00000007.json", br#"{"format":7}"#);
        }),
        DefectCase("manifest.chain.fork", ALL_LEVELS, 3, &[], |repo| {
            let mut previous = Value::Null;
            repo.edit_manifest(1, |value| previous = value["previous_manifest_sha256"].clone());
            repo.save_last_snapshot_later(|value| value["previous_manifest_sha256"] = previous);
        }),
        DefectCase("manifest.chain.restart", ALL_LEVELS, 3, &[], |repo| {
            repo.save_last_snapshot_later(|value| {
                value.as_object_mut().unwrap().remove("previous_manifest_sha256");
            });
        }),
    ]
}

fn snapshot_cases() -> Vec<DefectCase> {
    vec![
        DefectCase("snapshot.revision.back", ALL_LEVELS, 3, &[], save_after_data_loss),
        DefectCase("snapshot.cluster.changed", ALL_LEVELS, 0, &[], save_from_another_cluster),
        DefectCase("snapshot.clock.future", ALL_LEVELS, 3, &[], |repo| {
            let id = format!("20991231T235959Z{}", &repo.base.ids[2][16..]);
            repo.rename_snapshot(2, &id, |value| {
                value["started_at"] = json!("2099-12-31T23:59:59Z");
            });
        }),
        DefectCase("snapshot.clock.order", ALL_LEVELS, 3, &[], |repo| {
            repo.edit_manifest(2, |value| value["finished_at"] = json!("2001-01-01T00:00:00Z"));
        }),
        DefectCase("snapshot.suspect", ALL_LEVELS, 3, &[], |repo| {
            repo.edit_manifest(2, |value| value["suspect"] = json!(["member m1 disagreed"]));
        }),
        DefectCase("snapshot.stale", ALL_LEVELS, 3, &["--max-age", "1ms"], |_| {}),
        DefectCase(
            "snapshot.stale.verified",
            ALL_LEVELS,
            3,
            &["--max-verified-age", "1ms"],
            |_| {},
        ),
        DefectCase("snapshot.unverified", &["manifest"], 0, &[], |_| {}),
    ]
}

fn object_cases() -> Vec<DefectCase> {
    vec![
        DefectCase("image.missing", ALL_LEVELS, 20, &[], |repo| {
            std::fs::remove_file(repo.image(1)).unwrap();
        }),
        DefectCase("image.size", ALL_LEVELS, 20, &[], |repo| {
            edit_bytes(&repo.image(1), |bytes| bytes.push(0));
        }),
        DefectCase("image.orphan", ALL_LEVELS, 3, NO_GRACE_ARGS, |repo| {
            std::fs::remove_file(repo.manifest(2)).unwrap();
            std::fs::remove_file(repo.signature(2)).unwrap();
            repo.age_existing_objects();
        }),
        DefectCase("image.part", ALL_LEVELS, 0, NO_GRACE_ARGS, |repo| {
            repo.write("default/images/20260101T000000Z-00000001.part", b"half");
            repo.age_existing_objects();
        }),
        DefectCase("pieces.unusable", ALL_LEVELS, 3, &[], |repo| {
            std::fs::remove_file(repo.chunk_list(1)).unwrap();
        }),
        DefectCase("pieces.unusable", OBJECT_AND_DEEPER, 3, &[], |repo| {
            flip_middle_bit(&repo.chunk_list(1));
        }),
        DefectCase("files.unusable", OBJECT_AND_DEEPER, 3, &[], |repo| {
            let key = format!("default/files/{}.tar.age", repo.base.ids[2]);
            let files = json!({"key": key, "size": 1, "sha256": "0".repeat(64)});
            repo.edit_manifest(2, |value| value["files"] = files);
        }),
        DefectCase("pieces.orphan", ALL_LEVELS, 0, NO_GRACE_ARGS, |repo| {
            for path in [repo.manifest(2), repo.signature(2), repo.image(2)] {
                std::fs::remove_file(path).unwrap();
            }
            repo.age_existing_objects();
        }),
        DefectCase("image.plain", ALL_LEVELS, 3, &[], save_before_enabling_encryption),
        DefectCase("image.recipients", ALL_LEVELS, 3, &[], |repo| {
            repo.edit_manifest(2, |value| {
                let recipients = &mut value["image"]["codec"]["encryption"]["recipients"];
                recipients.as_array_mut().unwrap().push(json!("age1stranger"));
            });
        }),
        DefectCase("store.unconditional", ALL_LEVELS, 0, &[], |repo| {
            edit_bytes(&repo.root.join("etcdr.json"), |bytes| {
                let mut value: Value = serde_json::from_slice(bytes).unwrap();
                value["conditional_writes"] = json!(false);
                *bytes = serde_json::to_vec(&value).unwrap();
            });
        }),
        DefectCase("object.unknown", ALL_LEVELS, 3, &[], |repo| {
            repo.write("default/README", b"pay up");
        }),
        DefectCase("object.damaged", OBJECT_AND_DEEPER, 20, &[], |repo| {
            flip_middle_bit(&repo.image(1));
        }),
        DefectCase("content.damaged", CONTENT_AND_DEEPER, 20, &[], |repo| {
            repo.edit_manifest(1, |value| {
                value.as_object_mut().unwrap().remove("checksums").unwrap();
                value["image"]["plain_sha256"] = json!("00".repeat(32));
            });
        }),
        // A signed manifest has that hash in encrypted form.
        DefectCase("content.damaged", CONTENT_AND_DEEPER, 20, &[], |repo| {
            let other: Value =
                serde_json::from_slice(&std::fs::read(repo.manifest(0)).unwrap()).unwrap();
            repo.edit_manifest(1, |value| value["checksums"] = other["checksums"].clone());
        }),
        DefectCase("snapshot.key", CONTENT_AND_DEEPER, 12, &[], |repo| {
            repo.env.push(("ETCDR_IDENTITY", String::new()));
        }),
        DefectCase("audit.budget", OBJECT_AND_DEEPER, 3, &["--max-bytes", "1"], |_| {}),
    ]
}

fn report_cases() -> Vec<DefectCase> {
    vec![
        DefectCase("report.unsigned", ALL_LEVELS, 0, &[], |repo| {
            repo.audit(&[]).assert_ok();
            repo.require_signatures();
        }),
        DefectCase("report.signature", ALL_LEVELS, 20, &[], |repo| {
            let key = repo.base.backup.path("keys/signing.key");
            repo.audit(&["--signing-key", &key]).assert_ok();
            repo.require_signatures();
            let reports = repo.root.join("default/reports/audits");
            let report = files_under(&reports).into_iter().find(|name| name.ends_with(".json"));
            edit_bytes(&reports.join(report.unwrap()), |bytes| bytes.insert(1, b' '));
        }),
        DefectCase("report.damaged", ALL_LEVELS, 3, &[], |repo| {
            repo.write("default/reports/audits/20260101T000000Z-00000001-0001.json", b"{}");
        }),
    ]
}

/// Saves a snapshot of a new, unrelated cluster under the same cluster name.
fn save_from_another_cluster(repo: &mut RepositoryCopy<'_>) {
    save_from(repo, &Cluster::new(versions::newest(), 1, &repo.root.with_extension("live")));
}

/// Restarts the cluster with an empty data directory and saves a snapshot. The cluster ID stays the
/// same, because etcd derives it from the members' addresses.
fn save_after_data_loss(repo: &mut RepositoryCopy<'_>) {
    let mut members = repo.base.members.clone();
    for member in &mut members {
        member.data_dir = repo.root.with_extension(&member.name);
    }
    save_from(
        repo,
        &Cluster::from_members(versions::newest(), members, ClusterSettings::default()),
    );
}

fn save_from(repo: &RepositoryCopy<'_>, cluster: &Cluster) {
    let url = format!("file://{}", repo.root.display());
    let endpoint = cluster.endpoint().to_owned();
    repo.base
        .backup
        .run(&["--repository", &url, "snapshot", "save", "--endpoints", &endpoint])
        .assert_ok();
}

/// Replaces the copy with a repository that has one unencrypted snapshot and was given recipients
/// afterwards.
fn save_before_enabling_encryption(repo: &mut RepositoryCopy<'_>) {
    let backup = &repo.base.backup;
    let file = backup.path("plain.db");
    if !Path::new(&file).exists() {
        backup.run(&["snapshot", "export", "latest", &file]).assert_ok();
    }

    remove_tree(&repo.root).unwrap();
    let url = format!("file://{}", repo.root.display());
    backup.run(&["--repository", &url, "init", "--no-encryption"]).assert_ok();
    backup.run(&["--repository", &url, "snapshot", "import", &file]).assert_ok();

    let info_file = repo.root.join("etcdr.json");
    let mut value: Value = serde_json::from_slice(&std::fs::read(&info_file).unwrap()).unwrap();
    value["recipients"] = json!([backup.recipient()]);
    value["unencrypted"] = json!(false);
    std::fs::write(info_file, serde_json::to_vec(&value).unwrap()).unwrap();
    let recipient = backup.recipient();
    backup
        .run(&["--repository", &url, "repository", "accept", "--recipient", &recipient])
        .assert_ok();
}

/// The codes that need a different storage backend or a different way to inject the defect. Except
/// for `snapshot.gone`, each has a test below, in `lineages`, in `resolver` or in `compatibility`.
const CODES_WITHOUT_DEFECT_CASE: [&str; 7] = [
    "manifest.revision",
    "snapshot.only_in_secondary",
    "snapshot.unchecked",
    "snapshot.gone",
    "snapshot.cluster.interleaved",
    "report.unwritten",
    "cluster.unchecked",
];

#[test]
fn every_audit_code_has_a_defect_case() {
    let covered_codes: BTreeSet<&str> =
        defect_cases().iter().map(|case| case.0).chain(CODES_WITHOUT_DEFECT_CASE).collect();
    for kind in kinds::ALL {
        assert!(covered_codes.contains(kind.code), "{} has no row", kind.code);
        assert!(kind.advice.len() > 10, "{} has no advice", kind.code);
    }

    let codes: BTreeSet<&str> = kinds::ALL.iter().map(|kind| kind.code).collect();
    assert_eq!(codes.len(), kinds::ALL.len(), "a code is used twice");
}

#[test]
#[ignore = "extended: slow"]
fn each_defect_is_reported_only_at_its_levels() {
    let base = HealthyRepository::new();
    let clean = base.copy("clean");
    for level in LEVELS {
        let (codes, exit_code) = clean.audit_codes(level, &["--max-age", "1h"]);
        let expected: BTreeSet<String> =
            (level == "manifest").then(|| "snapshot.unverified".to_owned()).into_iter().collect();
        assert_eq!((codes, exit_code), (expected, 0), "{level}");
    }

    for (number, DefectCase(code, levels, expected_exit_code, args, inject_defect)) in
        defect_cases().into_iter().enumerate()
    {
        let mut repo = base.copy(&format!("{number}-{code}"));
        inject_defect(&mut repo);
        for level in LEVELS {
            let (codes, actual_exit_code) = repo.audit_codes(level, args);
            let reported = codes.contains(code);
            assert_eq!(reported, levels.contains(&level), "{code} at {level}: {codes:?}");
            if reported {
                assert_eq!(actual_exit_code, expected_exit_code, "{code} at {level}: {codes:?}");
            } else {
                assert!(actual_exit_code != 20, "{code} at {level}: {codes:?}");
            }
        }
    }
}

#[test]
fn audit_reports_several_defects_at_once_and_passes_the_intact_snapshot() {
    let base = HealthyRepository::new();
    let repo = base.copy("several");
    edit_bytes(&repo.manifest(0), |bytes| bytes[0] = b'x');
    flip_middle_bit(&repo.image(1));
    repo.write("default/README", b"x");

    let output = repo.audit(&["--level", "structure"]).assert_code(20);
    let report = output.json();
    for code in ["manifest.damaged", "object.damaged", "object.unknown"] {
        assert_eq!(report["counts"][code], 1, "{report}");
        assert!(output.stderr.contains(code), "{}", output.stderr);
    }

    assert_eq!(report["totals"]["good"], 1, "{report}");
    assert_eq!(report["totals"]["damaged"], 2, "{report}");
    assert_eq!(report["state"], "complete");
    let good = &report["results"][0];
    assert_eq!(
        (good["id"].as_str(), good["outcome"].as_str()),
        (Some(&*base.ids[2]), Some("good"))
    );
    assert_eq!(good["passed"], "structure");
}

#[test]
fn inaccessible_snapshot_data_is_reported_as_unchecked() {
    let rule: RequestFilter = Arc::new(|method: &Method, path: &str| {
        (*method == Method::HEAD && path.contains("/images/")).then_some(StatusCode::FORBIDDEN)
    });
    let base = HealthyRepository::new();
    let s3 = S3Server::start_with(rule, None);
    let backup = copy_to_s3(&base, &s3);

    for (level, reported) in LEVELS.into_iter().zip([false, true, true, true, true]) {
        let output = backup.run(&["audit", "--level", level, "--no-report", "-o", "json"]);
        let (codes, exit_code) = finding_codes(&output.json(), output.code);
        assert_eq!(codes.contains("snapshot.unchecked"), reported, "{level}: {codes:?}");
        assert_eq!(exit_code, if reported { 3 } else { 0 }, "{level}");
    }
}

#[test]
fn report_is_printed_even_if_it_cannot_be_stored() {
    let rule: RequestFilter = Arc::new(|method: &Method, path: &str| {
        (*method == Method::PUT && path.contains("/reports/")).then_some(StatusCode::FORBIDDEN)
    });
    let base = HealthyRepository::new();
    let s3 = S3Server::start_with(rule, None);
    let backup = copy_to_s3(&base, &s3);
    let objects_before = s3.object_keys();

    let output = backup
        .run(&["audit", "-o", "json"])
        .assert_code(3)
        .assert_stderr(wording("storage.denied"));
    let (codes, _) = finding_codes(&output.json(), output.code);
    assert_eq!(codes, BTreeSet::from(["report.unwritten".to_owned()]));
    assert_eq!(output.json()["totals"]["good"], 3);
    assert_eq!(s3.object_keys(), objects_before);

    let stopped_early = backup.run(&["audit", "--max-bytes", "1"]).assert_code(3).stdout_text();
    assert!(stopped_early.contains("remaining") && !stopped_early.contains("--resume"));

    backup.run(&["audit", "--no-report"]).assert_ok();
    assert_eq!(s3.object_keys(), objects_before);
}

/// Copies the repository into the bucket of `s3`, and returns a fixture that uses the copy.
fn copy_to_s3(base: &HealthyRepository, s3: &S3Server) -> BackupFixture {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCDR_REPOSITORY", &s3.url());
    backup.set_env("ETCDR_IDENTITY", &base.backup.path("keys/identity.txt"));
    for (name, value) in s3.env(&s3.address) {
        backup.set_env(name, &value);
    }

    let source_root = PathBuf::from(base.backup.repository.trim_start_matches("file://"));
    copy_tree(source_root, s3.bucket_dir().join("etcd"));
    backup
}

#[test]
fn all_clusters_audit_reports_each_cluster_including_unlistable_ones() {
    let base = HealthyRepository::new();
    let repo = base.copy("clusters");
    copy_tree(repo.root.join("default"), repo.root.join("other"));
    repo.write("README", b"x");

    // The manifests of `default` are invalid under another cluster's name, but this must not affect
    // the verdict for `default`.
    let output = repo.audit(&["--all-clusters"]).assert_code(20);
    let report_set = output.json();
    assert_matches_schema(&report_set);
    let audits = report_set["audits"].as_array().unwrap();
    assert_eq!(audits.len(), 2, "{report_set}");
    assert_eq!((&audits[0]["cluster"], &audits[0]["verdict"]), (&json!("default"), &json!("good")));
    assert_eq!(
        (&audits[1]["cluster"], &audits[1]["verdict"]),
        (&json!("other"), &json!("damaged"))
    );
    assert_eq!(audits[1]["counts"]["manifest.name"], 3);
    assert_eq!(report_set["findings"][0]["code"], "object.unknown");

    remove_tree(repo.root.join("other")).unwrap();
    std::fs::create_dir(repo.root.join("other")).unwrap();
    // A directory that contains a symlink to itself cannot be listed.
    std::os::unix::fs::symlink(repo.root.join("other"), repo.root.join("other/loop")).unwrap();
    std::fs::write(base.backup.path("etcdr.yaml"), "repository: {retry_for: 1s}").unwrap();
    let report_set = repo.audit(&["--all-clusters"]).assert_code(3).json();
    let codes: Vec<_> =
        report_set["findings"].as_array().unwrap().iter().map(|finding| &finding["code"]).collect();
    assert_eq!(codes, ["object.unknown", "cluster.unchecked"]);
    assert_eq!(report_set["audits"].as_array().unwrap().len(), 1);
}
