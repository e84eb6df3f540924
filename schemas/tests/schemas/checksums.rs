//! A checksum of plaintext lets a reader of the bucket test a guess. Every checksum in an object
//! that is readable without a key must therefore be encrypted, or be declared public here.

use std::collections::BTreeSet;

use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::claim::ClaimRecord;
use etcdr_schemas::hold::Hold;
use etcdr_schemas::ledger::LedgerPage;
use etcdr_schemas::lineage::LineageRecord;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pause::PauseRecord;
use etcdr_schemas::recovery::{LossDeclaration, RecoveryPlan};
use etcdr_schemas::report::{AuditReport, DrillReport};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use etcdr_schemas::stream::{
    AccountsState, SegmentBody, SegmentWriter, TimelineBeginning, TimelineCheck,
};
use schemars::schema_for;
use serde_json::{Value, json};

/// The checksums that may be stored in the clear, each with what it covers.
const PUBLIC: [(&str, &str); 9] = [
    ("ChunkList.sha256", "checksums of the ciphertext"),
    ("FilesArchive.fingerprint", "paths, inode numbers and change times"),
    ("FilesArchive.sha256", "ciphertext"),
    ("Image.stored_sha256", "ciphertext"),
    ("LedgerEntry.manifest_sha256", "a stored manifest"),
    ("LedgerEntry.previous_manifest_sha256", "a stored manifest"),
    ("LineageRecord.fingerprint", "revisions and a UID, once its ranges are encrypted"),
    ("Manifest.previous_manifest_sha256", "a stored manifest"),
    ("SegmentBody.stored_sha256", "ciphertext"),
];

/// The words that mark a field of any type as a checksum.
const CHECKSUM_WORDS: [&str; 10] = [
    "hash",
    "hashes",
    "sha256",
    "crc",
    "crc32c",
    "digest",
    "sum",
    "checksum",
    "fingerprint",
    "mac",
];

/// The types that are stored as readable JSON. A segment header has its own checksums as
/// `Checksum`, and the end-to-end tests read whole repositories.
type Stored = (
    (Manifest, LineageRecord, TimelineCheck, LedgerPage, AuditReport, DrillReport),
    (RepositoryInfo, CopyRecord, Hold, ClaimRecord, PauseRecord, LossDeclaration, RecoveryPlan),
    (SegmentBody, SegmentWriter, TimelineBeginning, AccountsState),
);

fn is_checksum(name: &str) -> bool {
    name.split('_').any(|word| CHECKSUM_WORDS.contains(&word))
}

/// Calls `visit` with the name and value of every field at any depth.
fn visit_fields(value: &Value, visit: &mut dyn FnMut(&str, &Value)) {
    for item in value.as_array().into_iter().flatten() {
        visit_fields(item, visit);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        visit(name, field);
        visit_fields(field, visit);
    }
}

/// Returns a manifest with every kind of checksum that it can have.
fn sample_manifest() -> Manifest {
    let stored = include_bytes!(concat!(
        "../../../tests/repositories/78a751fe/repository/prod/manifests/",
        "20270102T141722Z-r00000000000000000002-6210a90a.json"
    ));
    let mut json: Value = serde_json::from_slice(stored).unwrap();
    let dissented = json!([{ "member_id": "2", "hash": 8 }]);
    json["hash_kv"] = json!({
        "revision": 2, "compact_revision": -1, "hash": 7, "agreed": ["1"], "dissented": dissented
    });
    json["agreement"] = json!({ "how": "cached", "compared": json["hash_kv"] });
    json["timelines"] = json!([{ "position": { "sum": { "crc32c": 9, "bytes": 1 } } }]);
    serde_json::from_value(json).unwrap()
}

fn encrypted(mut manifest: Manifest, secret: &ChecksumSecret) -> Manifest {
    manifest.encrypt_checksums(secret, secret.wrap(secret), Vec::new()).unwrap();
    manifest
}

fn checksum_names(json: &[u8]) -> BTreeSet<String> {
    let mut json: Value = serde_json::from_slice(json).unwrap();
    json["checksums"].take();
    let mut names = BTreeSet::new();
    visit_fields(&json, &mut |name, _| {
        if is_checksum(name) {
            names.insert(name.to_owned());
        }
    });
    names
}

#[test]
fn every_stored_checksum_is_encrypted_or_declared_public() {
    let plain = checksum_names(&sample_manifest().to_json().unwrap());
    let secret = ChecksumSecret::from_bytes([1; 32]);
    let stored = checksum_names(&encrypted(sample_manifest(), &secret).to_json().unwrap());
    let is_encrypted = |name: &str| plain.contains(name) && !stored.contains(name);

    let in_manifests = schema_for!((Manifest, LineageRecord, TimelineCheck)).to_value();
    let in_reports = schema_for!((AuditReport, DrillReport)).to_value();
    let mut readable = BTreeSet::new();
    for (owner, definition) in schema_for!(Stored).to_value()["$defs"].as_object().unwrap() {
        let is_encryptable =
            in_manifests["$defs"][owner].is_object() && in_reports["$defs"][owner].is_null();
        visit_fields(definition, &mut |keyword, properties| {
            let Some(properties) = properties.as_object() else { return };
            for (name, schema) in properties {
                let is_digest = schema.to_string().contains("$defs/Sha256Digest");
                if keyword == "properties"
                    && (is_checksum(name) || is_digest)
                    && !(is_encryptable && is_encrypted(name))
                {
                    readable.insert(format!("{owner}.{name}"));
                }
            }
        });
    }
    assert_eq!(readable, PUBLIC.map(|(field, _)| field.to_owned()).into());
}

#[test]
fn only_the_secret_restores_the_checksums_of_a_manifest() {
    let secret = ChecksumSecret::from_bytes([1; 32]);
    let manifest = encrypted(sample_manifest(), &secret);
    let mut read = Manifest::from_json(&manifest.to_json().unwrap()).unwrap();
    let checksums = read.encrypted_checksums().unwrap();

    read.decrypt_checksums(&checksums, &ChecksumSecret::from_bytes([2; 32]));
    assert!(read.has_locked_checksums());
    assert_eq!((read.image.plain_sha256, read.save_id()), (None, manifest.save_id()));
    read.decrypt_checksums(&checksums, &secret);
    assert_eq!(read, manifest);
}

#[test]
fn manifest_that_publishes_its_hash_beside_encrypted_checksums_keeps_it() {
    let stored = include_bytes!(concat!(
        "../../../tests/repositories/80f844f7/repository/prod/manifests/",
        "20270108T185643Z-r00000000000000000007-aecb5e1a.json"
    ));
    let manifest = Manifest::from_json(stored).unwrap();
    assert!(manifest.has_locked_checksums() && manifest.image.plain_sha256.is_some());
    assert_eq!(manifest.to_json().unwrap(), stored);
}
