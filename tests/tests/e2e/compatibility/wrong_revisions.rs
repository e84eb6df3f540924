//! Tests that snapshots to which an earlier version gave a wrong revision are reported, and remain
//! restorable.
//!
//! That version misread the key of the newest record if a page ended within it.

use etcdr_tests::versions;
use serde_json::Value;

use super::open_copy_of;
use crate::{boot_restored, one_member_layout, reported_hash_kv, try_restore};

const TOO_HIGH: &str = "20261230T230445Z-r00000000000000000010-a68ee974";
const TOO_LOW: &str = "20261230T230454Z-r00000000000000000010-95610c0b";
const CORRECT: &str = "20261230T230440Z-r00000000000000000002-23ab6dab";

fn reports_wrong_revision(report: &Value) -> bool {
    let findings = report["findings"].as_array().into_iter().flatten();
    findings.map(|finding| &finding["code"]).any(|code| code == "manifest.revision")
}

#[test]
fn verify_and_audit_warn_about_a_wrong_revision() {
    let backup = open_copy_of("wrong-revisions");
    for (id, revision, exit_code) in [(TOO_HIGH, 4, 3), (TOO_LOW, 22, 3), (CORRECT, 2, 0)] {
        let report = backup.run(&["verify", id, "-o=json"]).assert_code(exit_code).json();
        assert_eq!(report["revision"], revision, "{report:#}");
        assert_eq!(reports_wrong_revision(&report), id != CORRECT, "{report:#}");
    }

    let audit = backup.run(&["audit", "--level=structure", "--no-report", "-o=json"]);
    let audit = audit.assert_code(3).json();
    assert_eq!(audit["counts"]["manifest.revision"], 2, "{audit:#}");
}

/// The hashes were reported by the live member.
#[test]
fn snapshot_with_a_wrong_revision_is_restored_at_its_true_revision() {
    // The save marked `TOO_LOW` as suspect, which is a warning for every restore that uses it.
    let cases = [
        (TOO_HIGH, 0, 4, 3_395_139_036),
        (TOO_LOW, 3, 22, 735_567_525),
        ("@r20", 3, 20, 1_129_543_510),
        ("now", 3, 23, 1_437_248_905),
    ];
    for (name, exit_code, revision, hash) in cases {
        let backup = open_copy_of("wrong-revisions");
        let members = one_member_layout(&backup);
        let output = try_restore(&backup, &[name], &members, &["--bump-revision=0"]);
        assert_eq!(reported_hash_kv(&output.assert_code(exit_code).json()).0, hash, "{name}");

        let cluster = boot_restored(versions::newest(), members);
        assert_eq!(cluster.revision(), revision, "{name}");
        assert_eq!(cluster.hash_kv(revision)[0].0, hash, "{name}");
    }
}
