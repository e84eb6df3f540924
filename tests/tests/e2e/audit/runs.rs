//! Tests of audits that are killed, interrupted, sampled, limited by a budget or signed, and of the
//! reports that they store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use hyper::{Method, StatusCode};
use serde_json::Value;

/// Imports the same snapshot file `count` times and returns the sorted IDs. The file has enough
/// data to remain sizable after compression.
fn import_snapshots(backup: &BackupFixture, count: usize) -> Vec<String> {
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let import_one =
        |_| backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text().trim().to_owned();
    let mut ids: Vec<String> = (0..count).map(import_one).collect();
    ids.sort();
    ids
}

/// Starts an S3 server that counts the GET requests for each snapshot data object. Returns the
/// server and the counts by object name.
fn start_counting_s3() -> (S3Server, Arc<Mutex<BTreeMap<String, u32>>>) {
    let read_counts: Arc<Mutex<BTreeMap<String, u32>>> = Arc::default();
    let shared_counts = Arc::clone(&read_counts);
    let rule: RequestFilter = Arc::new(move |method: &Method, path: &str| {
        if *method == Method::GET && path.contains("/images/") {
            let name = path.rsplit('/').next().unwrap_or_default().to_owned();
            *shared_counts.lock().unwrap().entry(name).or_default() += 1;
        }
        None::<StatusCode>
    });
    (S3Server::start_with(rule, None), read_counts)
}

/// Returns the snapshot IDs in the array `field` of a report. Its entries are IDs, or objects with
/// an `id`.
fn snapshot_ids(report: &Value, field: &str) -> Vec<String> {
    let entries = report[field].as_array().unwrap_or_else(|| panic!("no {field} in {report}"));
    let id_of = |entry: &Value| entry.as_str().or(entry["id"].as_str()).unwrap().to_owned();
    entries.iter().map(id_of).collect()
}

fn count_reports(s3: &S3Server) -> usize {
    s3.object_keys().iter().filter(|key| key.contains("/audits/") && key.ends_with(".json")).count()
}

#[test]
#[ignore = "extended: slow"]
fn resumed_audit_does_not_reread_verified_snapshots() {
    let (s3, read_counts) = start_counting_s3();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let ids = import_snapshots(&backup, 8);
    let image_key = s3.object_keys().into_iter().find(|key| key.ends_with(".age")).unwrap();
    let image_metadata = std::fs::metadata(s3.bucket_dir().join(image_key)).unwrap();
    let size: usize = image_metadata.len().try_into().unwrap();
    read_counts.lock().unwrap().clear();

    // Limit the bandwidth to a few snapshots per second.
    let rate = u64::try_from(size).unwrap() * 3 + 100_000;
    let proxy = Proxy::start(&s3.address, Fault::Slow(rate));
    for (name, value) in s3.env(&proxy.address) {
        backup.set_env(name, &value);
    }

    let mut report_count = 0;
    for (round, signal) in ["KILL", "INT", "TERM"].into_iter().enumerate() {
        let args = ["audit", "--resume", "--checkpoint", "1ms", "-o", "json"];
        let mut running = backup.spawn(&args);
        // Wait until a new checkpoint covers one more snapshot, so that the next one is being read.
        while count_reports(&s3) < report_count + 1 && running.is_running() {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(
            running.is_running(),
            "round {round} was over before it could be stopped: {}",
            running.log()
        );

        running.signal(signal);
        let code = running.wait();
        assert_eq!(code, if signal == "KILL" { -1 } else { 130 }, "{}", running.log());
        report_count = count_reports(&s3);
    }

    let interrupted = backup.run_json(&["audit", "--last"]);
    assert_eq!(interrupted["state"], "interrupted");
    assert!(!snapshot_ids(&interrupted, "pending").is_empty());

    let completed = backup.run_json(&["audit", "--resume"]);
    assert_eq!(
        (&completed["state"], &completed["audit"]),
        (&"complete".into(), &interrupted["audit"])
    );
    let mut covered = snapshot_ids(&completed, "results");
    covered.sort();
    assert_eq!(covered, ids, "each once");
    assert_eq!(completed["totals"]["good"], 8);

    // Each interruption may cause one snapshot to be read again: the one that was in progress.
    let read_counts = read_counts.lock().unwrap();
    let chunks = size.div_ceil(2 << 20);
    let total: usize = read_counts.values().map(|count| *count as usize).sum();
    assert!(total <= (8 + 3) * chunks, "{total} reads of {chunks} for each of 8: {read_counts:?}");
    assert_eq!(read_counts.len(), 8);
}

#[test]
#[ignore = "extended: slow"]
fn sample_is_reproducible_from_its_seed_and_budgets_are_respected() {
    let backup = BackupFixture::new();
    let ids = import_snapshots(&backup, 10);
    let first = backup.run_json(&["audit", "--sample", "30%"]);
    let seed = first["settings"]["seed"].as_str().unwrap();
    let repeated = backup.run_json(&["audit", "--sample", "30%", "--seed", seed]);
    assert_eq!(snapshot_ids(&first, "results"), snapshot_ids(&repeated, "results"));
    assert_eq!(snapshot_ids(&first, "results").len(), 3);
    assert!(snapshot_ids(&first, "results").is_sorted_by(|a, b| a > b), "newest first");
    assert_eq!(snapshot_ids(&backup.run_json(&["audit", "--sample", "4"]), "results").len(), 4);

    let seeds = ["1", "2", "3", "4", "5", "6", "7", "8"];
    let samples: BTreeSet<_> = seeds
        .iter()
        .map(|seed| {
            snapshot_ids(&backup.run_json(&["audit", "--sample", "4", "--seed", seed]), "results")
        })
        .collect();
    assert!(samples.len() > 4, "samples do not differ: {samples:?}");

    let full_audit = backup.run_json(&["audit"]);
    let bytes = full_audit["totals"]["bytes_read"].as_u64().unwrap();
    let limit = (bytes / 3).to_string();
    let partial_audit =
        backup.run_json(&["audit", "--max-bytes", &limit, "--order", "oldest-verified"]);
    assert_eq!(partial_audit["state"], "out_of_budget");
    assert!(partial_audit["totals"]["bytes_read"].as_u64().unwrap() <= bytes / 3);

    // The snapshots that the budget did not cover have the oldest verification, so the next audit
    // starts with them.
    let pending = snapshot_ids(&partial_audit, "pending");
    let next_audit =
        backup.run_json(&["audit", "--max-bytes", &limit, "--order", "oldest-verified"]);
    let verified: Vec<_> = snapshot_ids(&next_audit, "results");
    assert!(verified.iter().all(|id| pending.contains(id)), "{verified:?} of {pending:?}");
    assert_eq!(backup.snapshot_ids().len(), ids.len());

    let timed_out = backup.run(&["audit", "--max-time", "1ms", "-o", "json"]).assert_code(3).json();
    assert_eq!(timed_out["state"], "out_of_budget");

    // Only an audit that stores its report can be resumed.
    for (flags, is_resumable) in [(&[][..], true), (&["--no-report"], false)] {
        let output = backup.run(&[&["audit", "--max-time", "1ms"], flags].concat()).assert_code(3);
        assert_eq!(output.stdout_text().contains("--resume"), is_resumable, "{output:?}");
    }
}

#[test]
fn reports_have_minisign_signatures_and_tampering_is_detected() {
    let mut backup = BackupFixture::new();
    import_snapshots(&backup, 2);
    let key = backup.path("keys/signing.key");
    let output = backup.run(&["audit", "--signing-key", &key, "-o", "json"]).assert_ok();
    let printed = output.json();
    assert_matches_schema(&printed);

    let report_key = backup
        .object_keys()
        .into_iter()
        .find(|key| key.contains("/audits/") && key.ends_with(".json"));
    let report_key = report_key.expect("a report");
    assert!(output.stderr.contains(&report_key), "{}", output.stderr);
    let bytes = std::fs::read(backup.object_path(&report_key)).unwrap();
    let stored_report: Value = serde_json::from_slice(&bytes).unwrap();
    assert_matches_schema(&stored_report);
    assert_eq!(stored_report, printed, "what is printed is what is kept");
    assert_minisign_compatible(&backup, &report_key);

    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    // The audit's own report is trusted, although it reports the imported snapshots as unsigned.
    assert_eq!(backup.run_json(&["audit", "--last"])["audit"], printed["audit"]);

    let mut forged = bytes.clone();
    let offset = forged.windows(6).position(|window| window == b"\"good\"").unwrap();
    forged[offset + 1] ^= 0x20;
    std::fs::write(backup.object_path(&report_key), &forged).unwrap();
    backup.run(&["audit", "--last"]).assert_code(20).assert_stderr(wording("signature.invalid"));

    std::fs::write(backup.object_path(&report_key), &bytes).unwrap();
    backup.run(&["audit", "--last"]).assert_ok();

    std::fs::remove_file(backup.object_path(&format!("{report_key}.minisig"))).unwrap();
    backup.run(&["audit", "--last"]).assert_code(12).assert_stderr(wording("signature.missing"));

    backup.unset_env("ETCDR_PUBLIC_KEY");
    backup.run(&["audit", "--last"]).assert_ok();
    backup.run(&["--cluster", "other", "audit", "--last"]).assert_code(21);
}

/// Asserts that the signature of a report has minisign's four-line format. If `minisign` is
/// installed, also verifies the signature with it.
fn assert_minisign_compatible(backup: &BackupFixture, report_key: &str) {
    let signature = backup.object_path(&format!("{report_key}.minisig"));
    let text = std::fs::read_to_string(&signature).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 4, "{text}");
    assert!(lines[0].starts_with("untrusted comment: "), "{text}");
    assert_eq!((lines[1].len(), lines[3].len()), (100, 88));
    let name = report_key.rsplit('/').next().unwrap().trim_end_matches(".json");
    assert_eq!(lines[2], format!("trusted comment: etcdr audit default {name}"));

    let minisign = ["/usr/bin/minisign", "/usr/local/bin/minisign"].map(PathBuf::from);
    if let Some(program) = minisign.into_iter().find(|path| path.exists()) {
        let mut verify: Command = etcdr_tests::process::command(program);
        verify.arg("-Vp").arg(backup.path("keys/signing.pub"));
        verify.arg("-m").arg(backup.object_path(report_key)).arg("-x").arg(signature);
        etcdr_tests::process::run_to_exit(&mut verify, &[]).assert_ok();
    }
}

#[test]
fn audit_prints_a_table_and_rejects_an_empty_repository() {
    let backup = BackupFixture::new();
    backup.run(&["audit"]).assert_code(21);
    backup.run(&["audit", "--max-age", "1h"]).assert_code(3).assert_stderr("snapshot.stale");
    // The report of that audit is not a backup.
    backup.run(&["audit"]).assert_code(21);

    let ids = import_snapshots(&backup, 2);
    let output = backup.run(&["audit", "--level", "structure"]).assert_ok();
    let table = output.stdout_text();
    assert!(ids.iter().all(|id| table.contains(id.as_str())), "{table}");
    assert!(table.contains(&wording_with("audit.totals", &[&2, &0])), "{table}");
    assert!(output.stderr.contains("default/reports/audits/"), "{}", output.stderr);

    let yaml = backup.run(&["audit", "--no-report", "-o", "yaml"]).assert_ok().stdout_text();
    assert!(yaml.contains("schema: etcdr/audit/v1"), "{yaml}");

    for args in [
        &["audit", "--sample", "0"][..],
        &["audit", "--sample", "101%"],
        &["audit", "--max-bytes", "lots"],
        &["audit", "--last", "--resume"],
        &["audit", "--seed", "xyz"],
    ] {
        backup.run(args).assert_code(2);
    }

    let help = backup.run(&["audit", "--help"]).assert_ok().stdout_text();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    for word in ["--resume", "--sample", "oldest-verified", " 20 "] {
        assert!(help.contains(word), "{word} is not in:\n{help}");
    }
}

/// Where objects cannot be renamed, snapshot data keeps the key under which it was uploaded.
#[test]
fn deleted_data_under_a_staging_key_is_not_an_abandoned_upload() {
    let backup = BackupFixture::new();
    let id = import_snapshots(&backup, 2).remove(0);
    let parts: Vec<_> = id.split('-').collect();
    let (name, staged) = (format!("{id}.db.zst.age"), format!("{}-{}.part", parts[0], parts[2]));
    let [image, part] =
        [&name, &staged].map(|it| backup.object_path(&format!("default/images/{it}")));
    std::fs::rename(image, &part).unwrap();
    let long_ago = std::time::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
    std::fs::File::open(part).unwrap().set_modified(long_ago).unwrap();
    let manifest = backup.object_path(&format!("default/manifests/{id}.json"));
    let text = std::fs::read_to_string(&manifest).unwrap().replace(&name, &staged);
    std::fs::write(manifest, text).unwrap();

    backup.run(&["snapshot", "delete", &id, "--yes", "--force", "--warnings-ok"]).assert_ok();
    let report = backup.run(&["audit", "-o", "json"]).json();
    assert!(!report["findings"].to_string().contains("\"image."), "{report:#}");
}
