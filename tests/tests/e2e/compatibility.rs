//! Tests that repositories written by earlier versions remain fully usable, including every
//! snapshot, archived change and auxiliary object.
//!
//! `tests/repositories` contains these repositories unmodified, each with its own keys.

mod local_state;
mod wrong_revisions;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use etcdr_repository::{Identities, Repository, StoreOptions};
use etcdr_restore_engine::index::IndexSearch;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::Revision;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::command;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;

use crate::{boot_restored, one_member_layout, reported_hash_kv, restore};

/// A repository that an earlier version wrote, and its expected contents.
///
/// The hashes were computed by that version. The newest hash also matched the live member's.
pub(crate) struct ArchivedRepository {
    /// The name of the directory under `tests/repositories`.
    dir_name: &'static str,
    /// The name and HashKV of each recovery point, oldest first.
    recovery_points: &'static [(&'static str, u32)],
    snapshot_count: u64,
    /// The number of snapshots that were deleted by a prune.
    pruned_count: u64,
    /// The ID of the snapshot that has a hold.
    held_id: &'static str,
}

const ARCHIVED_REPOSITORIES: [ArchivedRepository; 12] = [
    // Signed, with an agent's locks, a hold, a prune and an audit.
    ArchivedRepository {
        dir_name: "snapshots",
        recovery_points: &[
            ("20261223T052042Z-r00000000000000000004-52f43d2e", 644_638_487),
            ("20261223T052044Z-r00000000000000000006-c4cda624", 1_269_675_255),
            ("latest", 3_006_836_465),
        ],
        snapshot_count: 3,
        pruned_count: 1,
        held_id: "20261223T052042Z-r00000000000000000004-52f43d2e",
    },
    // Signed, with archived changes, a hold, a prune, and reports of an audit and a drill.
    ArchivedRepository {
        dir_name: "with-changes",
        recovery_points: &[
            ("@r3", 2_643_294_859),
            ("@r4", 2_935_460_588),
            ("@r5", 183_820_458),
            ("@r6", 2_102_714_527),
            ("@r7", 4_019_790_061),
            ("@r8", 2_818_725_954),
            ("@r9", 158_101_945),
            ("@r10", 2_015_075_178),
            ("@r11", 749_495_790),
            ("@r12", 1_542_688_472),
            ("now", 183_292_374),
        ],
        snapshot_count: 3,
        pruned_count: 1,
        held_id: "20261223T041527Z-r00000000000000000011-1af5786a",
    },
    WITH_HOST_FILES,
    // Signed, with archived changes, and without lineage records.
    ArchivedRepository {
        dir_name: "before-lineages",
        recovery_points: &[
            ("20261227T065052Z-r00000000000000000005-04ff798d", 1_951_740_623),
            ("latest", 3_984_571_101),
            ("@r7", 1_425_236_877),
            ("@r8", 1_182_428_889),
            ("now", 1_045_259_232),
        ],
        snapshot_count: 3,
        pruned_count: 1,
        held_id: "20261227T065052Z-r00000000000000000005-04ff798d",
    },
    WITH_LINEAGES,
    WITH_POSITIONS,
    COMMIT_4C0D6582,
    COMMIT_78A751FE,
    COMMIT_A8672EA4,
    COMMIT_2A36FDA4,
    WITH_ENCRYPTED_CHECKSUMS,
    COMMIT_80F844F7,
];

/// A signed repository with archived changes, host files and key indexes. Its hashes were reported
/// by the live member.
pub(crate) const WITH_HOST_FILES: ArchivedRepository = ArchivedRepository {
    dir_name: "with-host-files",
    recovery_points: &[
        ("20261226T012716Z-r00000000000000000021-2b048f86", 2_341_850_823),
        ("20261226T012720Z-r00000000000000000021-7f47dc59", 2_341_850_823),
        ("@r22", 3_390_494_965),
        ("@r23", 3_116_720_844),
        ("@r24", 960_637_241),
        ("now", 4_007_475_742),
    ],
    snapshot_count: 3,
    pruned_count: 1,
    held_id: "20261226T012716Z-r00000000000000000021-2b048f86",
};

/// A signed repository with two lineages whose revisions overlap, each with snapshots and archived
/// changes. Its hashes were reported by the live member.
const WITH_LINEAGES: ArchivedRepository = ArchivedRepository {
    dir_name: "with-lineages",
    recovery_points: &[
        ("20261229T125754Z-r00000000000000000004-63348468", 2_928_014_596),
        ("@r6@1c45a069f3a1d796-0000", 2_711_065_094),
        ("latest@1c45a069f3a1d796", 3_666_908_868),
        ("@r10@1c45a069f3a1d796-0000", 115_833_217),
        ("@r6@2b5f23736515a0f5-0000", 2_038_867_890),
        ("latest", 3_064_203_643),
        ("now", 4_149_305_305),
    ],
    snapshot_count: 7,
    pruned_count: 1,
    held_id: "20261229T125754Z-r00000000000000000004-63348468",
};

/// A signed repository whose segments and snapshot manifests have positions. Its hashes were
/// reported by the live member.
const WITH_POSITIONS: ArchivedRepository = ArchivedRepository {
    dir_name: "with-positions",
    recovery_points: &[
        ("20261230T230441Z-r00000000000000000003-1b2e9878", 3_895_232_984),
        ("@r4", 3_823_783_207),
        ("20261230T230453Z-r00000000000000000005-d46d1436", 892_812_901),
        ("@r6", 3_381_941_945),
        ("latest", 1_737_256_614),
        ("now", 3_987_214_006),
    ],
    snapshot_count: 3,
    pruned_count: 2,
    held_id: "20261230T230453Z-r00000000000000000005-d46d1436",
};

/// A signed repository with archived changes, host files and reports. Its hashes were reported by
/// the live member.
const COMMIT_4C0D6582: ArchivedRepository = ArchivedRepository {
    dir_name: "4c0d6582",
    recovery_points: &[
        ("20270101T104006Z-r00000000000000000003-98fa6742", 3_150_266_975),
        ("@r4", 271_929_221),
        ("@r6", 604_391_668),
        ("latest", 4_062_624_193),
        ("now", 2_301_022_427),
    ],
    snapshot_count: 3,
    pruned_count: 2,
    held_id: "20270101T104006Z-r00000000000000000003-98fa6742",
};

/// Like [`COMMIT_4C0D6582`], from the next release.
const COMMIT_78A751FE: ArchivedRepository = ArchivedRepository {
    dir_name: "78a751fe",
    recovery_points: &[
        ("20270102T141727Z-r00000000000000000003-2135b8f6", 728_511_692),
        ("@r4", 2_966_990_949),
        ("@r6", 1_658_776_451),
        ("latest", 1_013_780_707),
        ("now", 2_127_751_065),
    ],
    snapshot_count: 4,
    pruned_count: 1,
    held_id: "20270102T141727Z-r00000000000000000003-2135b8f6",
};

/// Like [`COMMIT_78A751FE`], from the next release.
const COMMIT_A8672EA4: ArchivedRepository = ArchivedRepository {
    dir_name: "a8672ea4",
    recovery_points: &[
        ("20270103T151916Z-r00000000000000000003-c0ee5b7e", 2_144_530_912),
        ("@r4", 886_758_154),
        ("@r6", 1_510_381_689),
        ("latest", 522_399_476),
        ("now", 3_594_288_638),
    ],
    snapshot_count: 4,
    pruned_count: 1,
    held_id: "20270103T151916Z-r00000000000000000003-c0ee5b7e",
};

/// Like [`COMMIT_A8672EA4`], from the next release.
const COMMIT_2A36FDA4: ArchivedRepository = ArchivedRepository {
    dir_name: "2a36fda4",
    recovery_points: &[
        ("20270104T221126Z-r00000000000000000003-d84456df", 1_199_763_985),
        ("@r4", 2_125_417_894),
        ("@r6", 242_106_696),
        ("latest", 228_531_872),
        ("now", 1_138_498_107),
    ],
    snapshot_count: 3,
    pruned_count: 2,
    held_id: "20270104T221126Z-r00000000000000000003-d84456df",
};

/// Like [`COMMIT_2A36FDA4`], with encrypted checksums. Its hashes were reported by the live member.
const WITH_ENCRYPTED_CHECKSUMS: ArchivedRepository = ArchivedRepository {
    dir_name: "with-encrypted-checksums",
    recovery_points: &[
        ("20270105T180455Z-r00000000000000000003-b4493f87", 1_257_689_306),
        ("@r4", 1_968_843_703),
        ("@r6", 3_958_006_557),
        ("latest", 3_438_319_061),
        ("now", 2_588_552_443),
    ],
    snapshot_count: 4,
    pruned_count: 1,
    held_id: "20270105T180455Z-r00000000000000000003-b4493f87",
};

/// Like [`WITH_ENCRYPTED_CHECKSUMS`], with host files. Every snapshot and every archived revision
/// is listed, with the hash that the live member reported.
const COMMIT_80F844F7: ArchivedRepository = ArchivedRepository {
    dir_name: "80f844f7",
    recovery_points: &[
        ("20270108T185631Z-r00000000000000000002-261175ce", 930_324_479),
        ("20270108T185635Z-r00000000000000000003-87b48232", 1_608_840_082),
        ("@r4", 1_545_304_061),
        ("@r5", 1_716_635_804),
        ("@r6", 2_030_854_276),
        ("latest", 2_211_051_841),
        ("now", 3_451_272_343),
    ],
    snapshot_count: 3,
    pruned_count: 2,
    held_id: "20270108T185635Z-r00000000000000000003-87b48232",
};

/// Returns a fixture that uses a copy of the archived repository and its keys.
pub(crate) fn open_archived_repository(archived: &ArchivedRepository) -> BackupFixture {
    open_copy_of(archived.dir_name)
}

/// Returns a fixture that uses a copy of a directory under `tests/repositories`.
fn open_copy_of(dir_name: &str) -> BackupFixture {
    let mut backup = BackupFixture::without_repository();
    let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("repositories").join(dir_name);
    let copy_status = command("cp").arg("-r").arg(source_dir).arg(backup.path("written")).status();
    assert!(copy_status.unwrap().success());

    backup.repository = format!("file://{}", backup.path("written/repository"));
    backup.set_env("ETCDR_REPOSITORY", &backup.repository.clone());
    backup.set_env("ETCDR_IDENTITY", &backup.path("written/keys/identity.txt"));
    backup.set_env("ETCDR_CLUSTER", "prod");
    backup
}

/// Asserts that every recovery point passes semantic verification, which reads all of its records,
/// and has the expected hash.
#[track_caller]
fn assert_all_recovery_points_verify(backup: &BackupFixture, archived: &ArchivedRepository) {
    let public_key = backup.path("written/keys/signing.pub");
    for (recovery_point, hash) in archived.recovery_points {
        let args = ["verify", recovery_point, "--level", "semantic", "--public-key", &public_key];
        let report = backup.run_json(&args);
        assert_eq!(report["ok"], true, "{} {recovery_point}: {report:#}", archived.dir_name);
        let actual_hash = &report["contents"]["hash_kv"]["hash"];
        assert_eq!(actual_hash, hash, "{} {recovery_point}", archived.dir_name);
    }
}

#[test]
#[ignore = "extended: slow"]
fn every_recovery_point_of_an_earlier_version_verifies_and_the_newest_restores() {
    for archived in &ARCHIVED_REPOSITORIES {
        let backup = open_archived_repository(archived);
        let public_key = backup.path("written/keys/signing.pub");
        assert_all_recovery_points_verify(&backup, archived);

        let (newest, hash) = archived.recovery_points.last().unwrap();
        let extra_args = ["--bump-revision", "0", "--public-key", &public_key];
        let mut name = (*newest).to_owned();
        if archived.dir_name == WITH_LINEAGES.dir_name {
            // Its cluster is still behind the one that it has replaced.
            name = crate::offered_names(&backup, newest).pop().unwrap();
        }
        let receipt = restore(&backup, &[&name], &one_member_layout(&backup), &extra_args);
        assert_eq!(reported_hash_kv(&receipt).0, u64::from(*hash), "{}", archived.dir_name);

        let cluster = boot_restored(versions::newest(), one_member_layout(&backup));
        let actual_hash = cluster.hash_kv(cluster.revision())[0].0;
        assert_eq!(actual_hash, u64::from(*hash), "{}", archived.dir_name);
    }
}

#[test]
fn repository_of_an_earlier_version_supports_audit_import_and_prune() {
    for archived in &ARCHIVED_REPOSITORIES {
        let backup = open_archived_repository(archived);
        let audit = backup.run_json(&["audit", "--level", "semantic", "--no-report"]);
        assert_eq!(audit["verdict"], "good", "{}: {audit:#}", archived.dir_name);
        assert_eq!(
            audit["inventory"]["snapshots"], archived.snapshot_count,
            "{}",
            archived.dir_name
        );
        assert_eq!(audit["inventory"]["pruned"], archived.pruned_count, "{}", archived.dir_name);

        // A new snapshot can be added to the old ones, and a prune keeps the held snapshot.
        let source = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
        backup.run(&["snapshot", "import", &source]).assert_ok();
        // Not every repository has kept its signing key.
        backup.run(&["keygen", "--dir", "new"]).assert_ok();
        backup.run(&["prune", "--keep-last", "1", "--signing-key", "new/signing.key"]).assert_ok();
        let remaining_ids = backup.snapshot_ids();
        assert!(
            remaining_ids.iter().any(|id| id == archived.held_id),
            "{}: {remaining_ids:?}",
            archived.dir_name
        );
    }
}

#[test]
fn prune_keeps_the_end_of_a_lineage_that_an_earlier_version_recorded() {
    let mut backup = open_archived_repository(&WITH_LINEAGES);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("written/keys/signing.key"));
    backup.run(&["prune", "--keep-last", "1", "--grace", "0s"]).assert_ok();

    let (end, hash) = WITH_LINEAGES.recovery_points[3];
    let report = backup.run_json(&["verify", end, "--level", "semantic"]);
    assert_eq!(report["contents"]["hash_kv"]["hash"], hash, "{report:#}");
}

/// Post-quantum recipients cannot be mixed with other recipients, so all are replaced at once.
#[test]
fn repository_of_an_earlier_version_migrates_to_post_quantum_recipients() {
    let archived = &ARCHIVED_REPOSITORIES[1];
    let mut backup = open_archived_repository(archived);
    backup.set_env("ETCDR_SIGNING_KEY", &backup.path("written/keys/signing.key"));
    let old_identity = backup.path("written/keys/identity.txt");
    let new_identity = backup.path("new/identity.txt");
    let recipient = backup.path("new/recipient.txt");
    backup.run(&["keygen", "--post-quantum", "--dir", &backup.path("new")]).assert_ok();

    let rejected = backup.run(&["key", "add", &recipient]).assert_code(12);
    rejected.assert_stderr(wording("key.mixed-recipient-types")).assert_stderr("etcdr key replace");

    backup.run(&["key", "replace", &recipient]).assert_ok();
    backup
        .run(&["key", "rotate", "--identity", &old_identity, "--identity", &new_identity])
        .assert_ok();
    backup.set_env("ETCDR_IDENTITY", &new_identity);
    assert_all_recovery_points_verify(&backup, archived);
}

#[test]
fn host_files_of_an_earlier_version_are_exported() {
    let backup = open_archived_repository(&WITH_HOST_FILES);
    backup.run(&["snapshot", "export", "latest", "--files", &backup.path("host")]).assert_ok();

    let key = backup.dir().join("host/etc/kubernetes/pki/ca.key");
    assert_eq!(fs::read_to_string(&key).unwrap(), "not a real CA key\n");
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let manifest = fs::read_to_string(backup.path("host/etc/kubernetes/manifests/etcd.yaml"));
    assert!(manifest.unwrap().contains("--name=cp1"));
}

#[test]
fn host_files_are_exported_from_a_snapshot_with_encrypted_checksums() {
    let backup = open_archived_repository(&COMMIT_80F844F7);
    backup.run(&["snapshot", "export", "latest", "--files", &backup.path("host")]).assert_ok();

    let key = fs::read_to_string(backup.path("host/srv/pki/ca.key")).unwrap();
    assert_eq!(key, "not a real CA key\n");
}

/// `snapshot get` falls back to a full scan when it cannot read an index, so the index is also
/// searched directly.
#[test]
fn key_index_of_an_earlier_version_is_searchable() {
    const KEY: &str = "/registry/secrets/shop/db";
    let backup = open_archived_repository(&WITH_HOST_FILES);
    assert_eq!(backup.run(&["snapshot", "get", "latest", KEY]).assert_ok().stdout, b"indexed");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let image = runtime.block_on(async {
        let location = backup.repository.parse().unwrap();
        let repository = Repository::open(&location, &StoreOptions::default()).await.unwrap();
        let id = WITH_HOST_FILES.held_id.parse().unwrap();
        let loaded = repository.manifest(&"prod".parse().unwrap(), &id).await.unwrap();
        let identities = Identities::read(&[backup.path("written/keys/identity.txt")]).unwrap();
        repository.open_image(&loaded.manifest.image, &identities).await.unwrap()
    });

    let selector = Selector { keys: vec![KEY.into()], ..Selector::default() };
    let mut search = IndexSearch::new(&selector);
    image.read_index(&mut |entries| search.push(entries)).expect("an index");
    let candidates = &search.candidates[KEY.as_bytes()];
    assert_eq!(candidates.last().unwrap().main, Revision(21));
}
