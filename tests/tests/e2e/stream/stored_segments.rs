//! Stored segments of the change archive: verification, pruning, keys, key history and replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_backup::archive::reading::check::KINDS;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::trees::{remove_tree, replace_with_copy};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::Rng;
use hyper::{Method, StatusCode};
use serde_json::Value;

use super::{
    archiving_agent, durable_revision, grant_lease, lease_counts_by_ttl, restore_exact,
    segment_keys, start_archiving, wait_for_archive, write_changes,
};
use crate::reported_hash_kv;

/// Builds a change archive with at least three merged segments (packs) and some short segments, and
/// stops its agent. Also returns the last archived revision.
pub(crate) fn build_merged_archive() -> (BackupFixture, Cluster, i64) {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "2s".into();
    });

    let mut rng = Rng(3);
    wait_until(
        "three packs",
        || {
            drop(write_changes(&cluster, &mut rng, 6));
            segment_keys(&backup, "packs").len() >= 3
        },
        || agents[0].log(),
    );

    cluster.ctl(&["put", "/leased", "1", &grant_lease(&cluster)]);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].kill();
    (backup, cluster, last)
}

/// Returns the segment with `range` of its header replaced by `text`.
///
/// The last line of the header would reveal the edit, so it is emptied, as it is in older segments.
pub(crate) fn replace_in_header(bytes: &[u8], range: Range<usize>, text: &[u8]) -> Vec<u8> {
    let mut line_ends = (0..bytes.len()).filter(|index| bytes[*index] == b'\n');
    let third = line_ends.nth(2).unwrap();
    let fourth = line_ends.next().unwrap();
    [&bytes[..range.start], text, &bytes[range.end..=third], &bytes[fourth..]].concat()
}

/// Rewrites the JSON value that follows `prefix` in every segment header that contains `prefix`.
fn forge_headers(backup: &BackupFixture, prefix: &str, rewrite: impl Fn(&str) -> String) {
    let mut forged_count = 0;
    for key in ["live", "packs"].iter().flat_map(|kind| segment_keys(backup, kind)) {
        let bytes = std::fs::read(backup.object_path(&key)).unwrap();
        let offset = bytes.windows(prefix.len()).position(|window| window == prefix.as_bytes());
        let Some(start) = offset.map(|offset| offset + prefix.len()) else { continue };
        let length = bytes[start..].iter().position(|byte| b",}".contains(byte)).unwrap();
        let replacement = rewrite(std::str::from_utf8(&bytes[start..start + length]).unwrap());
        let bytes = replace_in_header(&bytes, start..start + length, replacement.as_bytes());
        std::fs::write(backup.object_path(&key), bytes).unwrap();
        forged_count += 1;
    }

    assert!(forged_count > 0, "no segment has {prefix}");
}

/// Removes the `begun` field, which records how a timeline started, from all segment headers.
/// Earlier versions did not write this field.
pub(crate) fn remove_timeline_origins(backup: &BackupFixture) {
    for key in ["live", "packs"].iter().flat_map(|kind| segment_keys(backup, kind)) {
        let bytes = std::fs::read(backup.object_path(&key)).unwrap();
        let position = |text: &[u8]| bytes.windows(text.len()).position(|window| window == text);
        let start = position(b",\"begun\":").unwrap();
        let end = start + bytes[start..].iter().position(|byte| *byte == b'}').unwrap() + 1;
        std::fs::write(backup.object_path(&key), replace_in_header(&bytes, start..end, b""))
            .unwrap();
    }
}

/// A defect in the change archive: its finding code, the lowest verification level that detects it,
/// the exit code of `verify`, and a function that injects it.
struct Defect(&'static str, &'static str, i32, fn(&BackupFixture, &Cluster));

const DEFECTS: [Defect; 9] = [
    Defect("stream.damaged", "object", 20, |backup, _| {
        let file = backup.object_path(&segment_keys(backup, "packs")[0]);
        let mut bytes = std::fs::read(&file).unwrap();
        let offset = bytes.len() - 40;
        bytes[offset] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }),
    Defect("stream.damaged", "manifest", 20, |backup, _| {
        let file = backup.object_path(&segment_keys(backup, "packs")[0]);
        std::fs::write(file, "etcdr-segment 1\nno head\n-\n\n").unwrap();
    }),
    Defect("stream.hole", "manifest", 20, |backup, _| {
        std::fs::remove_file(backup.object_path(&segment_keys(backup, "packs")[1])).unwrap();
    }),
    Defect("stream.missing", "manifest", 20, |backup, _| {
        let newest = segment_keys(backup, "packs").split_off(1);
        for key in newest.iter().chain(&segment_keys(backup, "live")) {
            std::fs::remove_file(backup.object_path(key)).unwrap();
        }
    }),
    Defect("stream.record", "manifest", 3, |backup, _| {
        let record = backup.object_keys().into_iter().find(|key| key.contains("/histories/"));
        std::fs::remove_file(backup.object_path(&record.unwrap())).unwrap();
    }),
    Defect("stream.unanchored", "manifest", 3, |backup, _| {
        let all_ids = backup.snapshot_ids();
        let ids: Vec<&str> = all_ids.iter().map(String::as_str).collect();
        let delete = [&["snapshot", "delete"], &ids[..], &["--force", "--yes"]].concat();
        let output = backup.run(&delete);
        assert!(matches!(output.code, 0 | 3), "{}", output.stderr);
    }),
    Defect("stream.ended", "manifest", 0, |backup, cluster| {
        forge_headers(backup, "\"to\":", |_| "\"2026-01-01T00:00:00Z\"".to_owned());
        cluster.put("/later", "1");
        backup.save();
    }),
    Defect("stream.dissent", "manifest", 3, |backup, _| {
        let dissent_field = "\"dissented\":[{\"member_id\":\"1\",\"hash\":1}]";
        forge_headers(backup, "\"agreed\":", |agreed| format!("{agreed},{dissent_field}"));
    }),
    Defect("stream.differs", "semantic", 20, |backup, _| {
        forge_headers(backup, "\"hash\":", |hash| (hash.parse::<u32>().unwrap() ^ 1).to_string());
    }),
];

/// A key rotation re-encrypts the archived changes as well as the snapshots, and loses none.
#[test]
#[ignore = "extended: slow"]
fn key_rotation_reencrypts_archived_changes() {
    let (mut backup, cluster, last) = build_merged_archive();
    let live_hash = cluster.hash_kv(last)[0];
    drop(cluster);

    let old_identity = backup.path("keys/identity.txt");
    let new_identity = backup.path("new/identity.txt");
    backup.run(&["keygen", "--dir", &backup.path("new")]).assert_ok();
    let new_recipient = backup.path("new/recipient.txt");

    let replica = format!("file://{}", backup.path("copies"));
    backup.run(&["--repository", &replica, "init", "--recipient", &backup.recipient()]).assert_ok();
    let copy_segments =
        || backup.run_json(&["copy", "--all", "--to", &replica])["changes"]["segments"].clone();
    let copied = copy_segments();

    backup.run(&["key", "add", &new_recipient]).assert_ok();
    backup.run(&["key", "remove", &backup.recipient()]).assert_ok();
    let identities = ["--identity", &old_identity, "--identity", &new_identity];
    let args = [&["key", "rotate", "--to", &new_recipient], &identities[..]].concat();
    let planned = backup.run_json(&[&args[..], &["--dry-run"]].concat());
    let report = backup.run_json(&args);
    assert!(planned["changes"]["segments"].as_u64().unwrap() > 2, "{planned}");
    assert_eq!(report["changes"], planned["changes"]);
    assert_eq!(backup.run_json(&args)["changes"]["segments"], 0, "it is done");

    // The next copy updates the replica, and the one after it has nothing to do.
    assert_eq!((copy_segments(), copy_segments()), (copied, 0.into()));

    let name = format!("@r{last}");
    let target = backup.path("refused");
    let restore = ["restore", &name, "--name", "m0", "--data-dir", &target];
    backup.run(&restore).assert_code(12);
    backup.set_env("ETCDR_IDENTITY", &new_identity);
    backup.run(&["verify", "--stream", "--level", "semantic"]).assert_ok();
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &name, "new")), live_hash);

    backup.run(&["--repository", &replica, "prune", "--keep-last", "9"]).assert_ok();
    let dir = backup.path("from-copies");
    let restore = ["--repository", &replica, "restore", &name, "--name", "m0", "--data-dir", &dir];
    assert_eq!(
        reported_hash_kv(&backup.run_json(&[&restore[..], &["--bump-revision", "0"]].concat())),
        live_hash
    );
}

#[test]
#[ignore = "extended: slow"]
fn verify_detects_each_archive_defect_from_its_minimum_level() {
    let (backup, cluster, last) = build_merged_archive();
    let codes = |report: &Value| -> BTreeSet<String> {
        let findings = report["findings"].as_array().unwrap();
        findings.iter().map(|finding| finding["code"].as_str().unwrap().to_owned()).collect()
    };
    let check = |level: &str| {
        let output = backup.run(&["verify", "--stream", "--level", level, "--output", "json"]);
        (output.code, output.json())
    };

    let (code, intact_report) = check("semantic");
    assert_eq!((code, codes(&intact_report)), (0, BTreeSet::new()), "{intact_report}");
    assert_eq!(intact_report["parts"][0]["last"], last);
    assert!(!intact_report["proven"].as_array().unwrap().is_empty(), "{intact_report}");

    let repository = backup.object_path("");
    let intact_copy = PathBuf::from(backup.path("sound"));
    replace_with_copy(&repository, &intact_copy);
    let levels = ["manifest", "object", "content", "semantic"];
    for Defect(code, min_level, exit_code, inject) in &DEFECTS {
        inject(&backup, &cluster);
        for level in levels {
            let (actual_code, report) = check(level);
            let min_depth = levels.iter().position(|other| other == min_level);
            let expected = levels.iter().position(|other| *other == level) >= min_depth;
            assert_eq!(codes(&report).contains(*code), expected, "{code} at {level}: {report}");
            assert_eq!(
                actual_code == *exit_code,
                expected || *exit_code == 0,
                "{code} at {level}: {report}"
            );
        }
        if *min_level == "manifest" {
            let audit = backup.run(&["audit", "--no-report", "--output", "json"]).json();
            assert!(codes(&audit).contains(*code), "{code}: {audit}");
        }
        if *code == "stream.differs" {
            backup
                .run(&["undelete", "now", "/leased", "--yes"])
                .assert_code(20)
                .assert_stderr("HashKV");
        }
        replace_with_copy(&intact_copy, &repository);
    }

    for kind in KINDS {
        assert!(DEFECTS.iter().any(|defect| defect.0 == kind.code), "{}", kind.code);
    }
}

/// An agent deletes the short segments of a pack only after writing the next pack. When the agent
/// stops, the short segments of its last pack are left behind.
#[test]
#[ignore = "extended: slow"]
fn prune_deletes_short_segments_that_were_merged() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "2s".into();
    });

    let wait_for_packs = |additional: usize, agents: &[Agent]| {
        let wanted = segment_keys(&backup, "packs").len() + additional;
        let has_enough_packs = || {
            cluster.put("/tick", "1");
            segment_keys(&backup, "packs").len() >= wanted
        };
        wait_until("packs", has_enough_packs, || agents[0].log());
    };

    // After a delay, a pack may have no short segments.
    let is_stopped_with_leftovers = || {
        wait_for_packs(1, &agents);
        agents[0].process().signal("STOP");
        let newest_pack = segment_keys(&backup, "packs").pop().unwrap();
        let has_leftovers =
            segment_keys(&backup, "live").contains(&newest_pack.replace("/packs/", "/live/"));
        if !has_leftovers {
            agents[0].process().signal("CONT");
        }
        has_leftovers
    };
    wait_until("a pack has short segments", is_stopped_with_leftovers, String::new);
    agents[0].kill();
    let leftovers = segment_keys(&backup, "live");
    agents[0].start(&backup);
    wait_for_packs(2, &agents);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let still_exists = |key: &&String| segment_keys(&backup, "live").contains(key);
    assert!(leftovers.iter().any(|key| still_exists(&key)));

    // Two concurrent prunes have the same result as one.
    let prune = || backup.run(&["prune", "--keep-last", "9"]).assert_ok();
    std::thread::scope(|scope| (0..2).for_each(|_| drop(scope.spawn(prune))));
    assert_eq!(leftovers.iter().find(still_exists), None);
    assert!(backup.run_json(&["verify", "--stream", "--level", "content"])["ok"] == true);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
}

/// Simulates a bucket with object lock, or credentials without permission to delete.
#[test]
#[ignore = "extended: slow"]
fn undeletable_segments_are_reported_and_pruned_later() {
    let denies_deletes = Arc::new(AtomicBool::new(true));
    let rule_flag = Arc::clone(&denies_deletes);
    let rule: RequestFilter = Arc::new(move |method: &Method, path: &str| {
        let is_batch_delete = *method == Method::POST && path.trim_end_matches('/') == "/backups";
        let is_delete = *method == Method::DELETE || is_batch_delete;
        (is_delete && rule_flag.load(Ordering::SeqCst)).then_some(StatusCode::FORBIDDEN)
    });

    let s3 = S3Server::start_with(rule, None);
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "2s".into();
    });

    let count_segments = |kind: &str| {
        let kind = format!("/deltas/{kind}/");
        s3.object_keys().into_iter().filter(|key| key.contains(&kind)).count()
    };
    let has_three_packs = || {
        cluster.put("/tick", "1");
        count_segments("packs") >= 3
    };
    wait_until("packs", has_three_packs, || agents[0].log());
    agents[0].kill();

    let short_count = count_segments("live");
    assert!(short_count >= 3, "they could not be deleted: {short_count}");
    let text = backup.run(&["prune", "--keep-last", "9"]).stdout_text();
    assert!(text.contains(wording("prune.segments-locked")), "{text}");
    assert_eq!(count_segments("live"), short_count);

    denies_deletes.store(false, Ordering::SeqCst);
    backup.run(&["prune", "--keep-last", "9"]).assert_ok();
    assert!(count_segments("live") < short_count);
    backup.run(&["verify", "--stream", "--level", "content"]).assert_ok();
}

#[test]
#[ignore = "extended: slow"]
fn releasing_a_hold_keeps_other_holds() {
    let (backup, _cluster, last) = build_merged_archive();
    let point_in_time = |revisions_back: i64| format!("@r{}", last - revisions_back);
    let hold = |args: &[&str]| backup.run(&[&["snapshot", "hold"], args].concat());
    hold(&[&point_in_time(3), "--reason", "evidence", "--by", "anna"]).assert_ok();
    hold(&[&point_in_time(1), "--reason", "a test", "--by", "bob"]).assert_ok();

    // A hold on a point in time is not released by the ID of the snapshot that it protects.
    let listed = backup.run_json(&["snapshot", "list"])["snapshots"].clone();
    let is_held = |snapshot: &&Value| {
        snapshot["held"].as_str().is_some_and(|reason| reason.contains("evidence"))
    };
    let id = listed.as_array().unwrap().iter().find(is_held).unwrap()["id"].as_str().unwrap();
    hold(&[id, "--release"]).assert_code(3).assert_stderr(wording("hold.other-hold"));
    hold(&[&point_in_time(2), "--release"]).assert_code(3).assert_stderr(&point_in_time(1));

    hold(&[&point_in_time(1), "--reason", "mine", "--by", "carl"]).assert_ok();
    let output = hold(&[&point_in_time(1), "--release"]).assert_code(3).assert_stderr("--by carl");
    assert!(output.stdout_text().contains(wording("hold.held")), "{}", output.stdout_text());
    hold(&[&point_in_time(1), "--release", "--by", "carl"]).assert_ok();
    let text = hold(&[&point_in_time(1), "--release"]).assert_ok().stdout_text();
    assert!(text.contains(&point_in_time(3)) && text.contains(wording("hold.held")), "{text}");
    let text = hold(&[&point_in_time(3), "--release"]).assert_ok().stdout_text();
    assert!(text.contains(wording("hold.not-held")), "{text}");

    // An unreadable hold can be released too.
    let key = format!("default/holds/{id}.json");
    std::fs::write(backup.object_path(&key), "?").unwrap();
    hold(&[id, "--release"]).assert_ok();
    assert!(!backup.object_keys().contains(&key));
}

/// Destroying the old decryption key after a key change must not lose the changes archived since.
#[test]
#[ignore = "extended: slow"]
fn a_running_agent_encrypts_changes_to_the_new_key_and_signs_with_it() {
    let mut backup = BackupFixture::new();
    let signing_key = backup.path("keys/signing.key");
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = signing_key.as_str().into();
    });

    let old_recipient = backup.recipient();
    let new_keys_dir = backup.path("new-keys");
    backup.run(&["keygen", "--quiet", "--dir", &new_keys_dir]).assert_ok();
    let new_recipient = std::fs::read_to_string(format!("{new_keys_dir}/recipient.txt")).unwrap();
    let new_recipient = new_recipient.lines().find(|line| line.starts_with("age1")).unwrap();
    backup.run(&["key", "add", new_recipient]).assert_ok();
    backup.run(&["key", "remove", &old_recipient]).assert_ok();

    let uses_new_recipient = || {
        cluster.put("/a", "1");
        wait_for_archive(&cluster, &agents);
        let newest = backup.object_path(segment_keys(&backup, "live").last().unwrap());
        let bytes = std::fs::read(newest).unwrap();
        let header = String::from_utf8_lossy(&bytes).lines().nth(1).unwrap().to_owned();
        header.contains(new_recipient) && !header.contains(&old_recipient)
    };
    wait_until("the new key is used", uses_new_recipient, || agents[0].log());

    std::fs::copy(format!("{new_keys_dir}/signing.key"), signing_key).unwrap();
    backup.set_env("ETCDR_PUBLIC_KEY", &format!("{new_keys_dir}/signing.pub"));
    let uses_new_signing_key = || {
        cluster.put("/a", "1");
        wait_for_archive(&cluster, &agents);
        let short_segments = segment_keys(&backup, "live");
        let verify = ["verify", "--stream", "--level", "manifest", "--output", "json"];
        let report = backup.run(&verify).stdout_text();
        assert!(report.contains(&short_segments[0]), "{report}");
        !report.contains(short_segments.last().unwrap())
    };
    wait_until("the new signing key is used", uses_new_signing_key, || agents[0].log());
}

#[test]
fn key_history_is_listed_and_merged_segments_keep_lease_ttls() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].config["stream"]["pack"] = "2s".into();
    agents[0].write_config();
    cluster.ctl(&["put", "/before", "1"]);
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    cluster.ctl(&["put", "/web/one", "12345"]);
    cluster.ctl(&["put", "/web/one", "123", &grant_lease(&cluster)]);
    cluster.ctl(&["put", "/other", "1"]);
    let before_delete = cluster.revision();
    cluster.ctl(&["del", "--prefix", "/web"]);
    wait_for_archive(&cluster, &agents);

    let changes = |args: &[&str]| {
        let report = backup.run_json(&[&["stream", "history"], args].concat());
        let changes = report["changes"].as_array().unwrap().clone();
        let revision_and_deleted =
            |change: &Value| (change["revision"].as_i64().unwrap(), change["deleted"] == true);
        changes.iter().map(revision_and_deleted).collect::<Vec<_>>()
    };
    let expected =
        [(before_delete - 2, false), (before_delete - 1, false), (before_delete + 1, true)];
    assert_eq!(changes(&["/web/one"]), expected);
    assert_eq!(changes(&["/web", "--prefix"]), expected);
    assert_eq!(changes(&["/web"]), []);
    let text = backup.run(&["stream", "history", "/web/one"]).assert_ok().stdout_text();
    assert!(
        text.contains(wording("history.created")) && text.contains(wording("history.deleted")),
        "{text}"
    );

    // Wait until the changes exist only in merged segments, which must preserve the lease's TTL.
    let short_count = || segment_keys(&backup, "live").len();
    wait_until(
        "two packs",
        || {
            cluster.put("/tick", "1");
            segment_keys(&backup, "packs").len() >= 2
        },
        || agents[0].log(),
    );

    let packs = segment_keys(&backup, "packs").len();
    wait_until(
        "another one",
        || {
            cluster.put("/tick", "1");
            segment_keys(&backup, "packs").len() > packs
        },
        || format!("{} short ones, {}", short_count(), agents[0].log()),
    );
    assert_eq!(
        lease_counts_by_ttl(&backup, &format!("@r{before_delete}"), "kept"),
        BTreeMap::from([(1800, 1)])
    );

    // With default flags, the restore omits the revision history, which it would compact anyway.
    let dir = backup.path("folded");
    let flags = ["--data-dir", &dir, "--name", "m0", "--dry-run"];
    let plan = backup.run_json(&[&["restore", "now"], &flags[..]].concat());
    assert_eq!(plan["rebuild"]["history"], "current", "{plan}");
}

/// With a public key configured, etcdr rejects changes that an attacker has put in the repository.
#[test]
fn unsigned_segments_are_rejected_with_public_key() {
    let mut backup = BackupFixture::new();
    let key = backup.path("keys/signing.key");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = key.into();
    });

    for n in 0..3 {
        cluster.put("/a", n.to_string());
        wait_for_archive(&cluster, &agents);
    }
    let last = cluster.revision();
    agents[0].kill();

    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, "now", "signed")),
        cluster.hash_kv(last)[0]
    );

    let segment = backup.object_path(segment_keys(&backup, "live").last().unwrap());
    let bytes = std::fs::read(&segment).unwrap();
    let line_ends: Vec<_> = (0..bytes.len()).filter(|index| bytes[*index] == b'\n').collect();
    std::fs::write(&segment, replace_in_header(&bytes, line_ends[1] + 1..line_ends[2], b"-"))
        .unwrap();
    let name = format!("@r{last}");
    let restore = ["restore", &name, "--data-dir", &backup.path("d"), "--name", "m0"];
    assert!(matches!(backup.run(&restore).code, 20 | 21));
    backup
        .run(&["verify", "--stream", "--level", "manifest"])
        .assert_code(20)
        .assert_stderr(wording("signature.missing"));

    backup.unset_env("ETCDR_PUBLIC_KEY");
    backup.run(&["verify", "--stream", "--level", "content"]).assert_ok();

    // An attacker deletes a segment, and forges a deletion log entry that marks it as expired.
    std::fs::write(&segment, bytes).unwrap();
    let first = &segment_keys(&backup, "live")[0];
    std::fs::remove_file(backup.object_path(first)).unwrap();
    let timeline = first.split('/').nth(3).unwrap();
    let deletion_log = serde_json::json!({
        "format": 1,
        "cluster": "default",
        "written_at": "2026-12-01T00:00:00Z",
        "snapshots": [],
        "changes": [{ "history": timeline, "until": last, "noted_at": "2026-12-01T00:00:00Z" }],
    });
    let key = backup.object_path("default/pruned/20261201T000000Z-00000001.json");
    std::fs::create_dir_all(key.parent().unwrap()).unwrap();
    std::fs::write(key, deletion_log.to_string()).unwrap();
    let verify = || backup.run(&["verify", "--stream", "--level", "manifest"]);
    let all_expired = verify().assert_code(3);
    assert_eq!(all_expired.stderr, "");

    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
    let verify = || backup.run(&["verify", "--stream", "--level", "manifest"]);
    verify().assert_code(20).assert_stderr("stream.hole");
}

/// An operator takes a snapshot manually, on a host without the signing key.
#[test]
fn unsigned_snapshot_blocks_neither_archiving_nor_restore() {
    let mut backup = BackupFixture::new();
    let key = backup.path("keys/signing.key");
    let public = backup.path("keys/signing.pub");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = key.into();
        config["repository"]["public_key"] = public.as_str().into();
    });
    cluster.ctl(&["put", "/a", "2"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    backup.run(&["snapshot", "save", "-o", "json"]).assert_ok().assert_notice("snapshot.unsigned");
    agents[0].start(&backup);
    wait_until("it archives", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    cluster.ctl(&["put", "/a", "3"]);
    let last = wait_for_archive(&cluster, &agents);

    backup.set_env("ETCDR_PUBLIC_KEY", &public);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
}

#[test]
#[ignore = "extended: slow"]
fn point_in_time_is_restored_from_replica() {
    let (backup, cluster, last) = build_merged_archive();
    let live_hash = cluster.hash_kv(last)[0];
    let replica = format!("file://{}", backup.path("second"));
    let recipient = backup.recipient();
    backup.run(&["--repository", &replica, "init", "--recipient", &recipient]).assert_ok();

    let planned = backup.run_json(&["copy", "--all", "--to", &replica, "--dry-run"]);
    let copied = backup.run_json(&["copy", "--all", "--to", &replica]);
    assert_eq!(planned["changes"], copied["changes"]);
    assert!(copied["changes"]["segments"].as_u64().unwrap() >= 3, "{copied}");
    let again = backup.run_json(&["copy", "--all", "--to", &replica]);
    assert_eq!(again["changes"]["segments"], 0, "{again}");

    remove_tree(backup.object_path("")).unwrap();
    let dir = backup.path("restored/second");
    let flags = ["--repository", &replica, "restore", "now", "--data-dir", &dir, "--name", "m0"];
    let receipt = backup.run_json(&[&flags[..], &["--bump-revision", "0"]].concat());
    assert_eq!(reported_hash_kv(&receipt), live_hash);
}

#[test]
fn folded_snapshot_survives_loss_of_change_archive() {
    let (backup, cluster, last) = build_merged_archive();
    let live_hash = cluster.hash_kv(last)[0];
    let kinds = || {
        let report = backup.run_json(&["timeline"]);
        let periods = report["periods"].as_array().unwrap();
        periods.iter().map(|period| period["kind"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(kinds(), ["changes"]);

    let id = backup.run(&["stream", "fold", "now"]).assert_ok().stdout_text().trim().to_owned();
    std::fs::remove_file(backup.object_path(&segment_keys(&backup, "packs")[1])).unwrap();
    // Changes are not replayed on a folded snapshot, so only a saved one ends the gap.
    assert_eq!(kinds(), ["changes", "snapshot"]);
    cluster.ctl(&["compact", "--physical", &last.to_string()]);
    backup.save();
    let mut periods = kinds();
    periods.retain(|kind| kind != "snapshot");
    assert_eq!(periods, ["changes", "gap", "changes"]);
    let text = backup.run(&["timeline"]).assert_ok().stdout_text();
    assert!(
        text.contains(wording("timeline.continuous")) && text.contains(wording("timeline.gap")),
        "{text}"
    );

    remove_tree(backup.object_path("default/deltas")).unwrap();
    assert!(kinds().iter().all(|kind| kind == "snapshot"), "{:?}", kinds());
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &id, "folded")), live_hash);
    assert_eq!(
        std::fs::read_dir(backup.dir()).unwrap().flatten().filter(is_point_in_time_temp).count(),
        0
    );
}

/// Returns `true` for a temporary entry that was created to build a point in time.
fn is_point_in_time_temp(entry: &std::fs::DirEntry) -> bool {
    entry.file_name().to_string_lossy().contains("etcdr-point")
}

#[test]
#[ignore = "extended: slow"]
fn auth_change_triggers_snapshot() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    super::raft_log::wait_for_saved_accounts(&backup, &cluster, &agents, |_| true);
    let before = backup.snapshot_ids().len();
    cluster.ctl(&["user", "add", "anna:anna-password"]);
    wait_until("a snapshot", || backup.snapshot_ids().len() > before, || agents[0].log());
    cluster.ctl(&["put", "/later", "1"]);
    wait_for_archive(&cluster, &agents);
    restore_exact(&backup, "now", "now");

    let user_count = |target_name: &str| {
        let report =
            backup.run_json(&["inspect", &backup.path(&format!("restored/{target_name}"))]);
        report["auth"]["users"].as_u64()
    };
    assert_eq!(user_count("now"), Some(1));

    // A user that is added while no agent is running also triggers a snapshot.
    agents[0].kill();
    let before = backup.snapshot_ids().len();
    cluster.ctl(&["user", "add", "berta:berta-password"]);
    agents[0].start(&backup);
    wait_until("another snapshot", || backup.snapshot_ids().len() > before, || agents[0].log());
    cluster.ctl(&["put", "/later", "2"]);
    wait_for_archive(&cluster, &agents);
    restore_exact(&backup, "now", "again");
    assert_eq!(user_count("again"), Some(2));

    // At most one such snapshot is taken every 5 minutes. Until the next one, a restore warns.
    cluster.ctl(&["user", "add", "clara:clara-password"]);
    let dir = backup.path("none");
    let restore = ["restore", "now", "--dry-run", "--name", "m0", "--data-dir", &dir];
    let restore_warns = || {
        cluster.put("/later", "3");
        wait_for_archive(&cluster, &agents);
        let output = backup.run(&restore);
        output.code == 3 && output.stderr.contains(wording("pitr.auth-changed"))
    };
    wait_until("a warning", restore_warns, || agents[0].log());
}

/// The name of a case, and a function that tampers with the change archive.
type TamperCase<'a> = (&'a str, &'a dyn Fn(&BackupFixture));

/// An attacker with write access can move valid segments to other keys, and edit their headers.
#[test]
#[ignore = "extended: slow"]
fn swapped_or_forged_segments_are_rejected() {
    let (backup, _cluster, last) = build_merged_archive();
    let archive_dir = backup.object_path("default/deltas");
    let intact_copy = PathBuf::from(backup.path("kept"));
    replace_with_copy(&archive_dir, &intact_copy);

    let file_of = |name: &str| backup.object_path(name);
    let swap_packs = |backup: &BackupFixture| {
        let packs = segment_keys(backup, "packs");
        let [first, second] =
            [&packs[0], &packs[1]].map(|key| std::fs::read(file_of(key)).unwrap());
        std::fs::write(file_of(&packs[0]), second).unwrap();
        std::fs::write(file_of(&packs[1]), first).unwrap();
    };
    let increment = |text: &str| (text.parse::<u64>().unwrap() + 1).to_string();
    let cases: [TamperCase<'_>; 6] = [
        ("swapped", &swap_packs),
        ("another sum", &|backup| forge_headers(backup, "\"crc32c\":", increment)),
        ("another end", &|backup| forge_headers(backup, "\"last\":", increment)),
        ("more rows", &|backup| forge_headers(backup, "\"rows\":", increment)),
        ("another cluster", &|backup| {
            forge_headers(backup, "\"cluster\":", |_| "\"other\"".to_owned());
        }),
        ("another history", &|backup| {
            forge_headers(backup, "\"history\":", |text| text.replace("-0000", "-0007"));
        }),
    ];

    for (case, tamper) in cases {
        tamper(&backup);
        let name = format!("@r{}", last - 1);
        let restore = ["restore", &name, "--data-dir", &backup.path("d"), "--name", "m0"];
        let output = backup.run(&restore);
        assert!(matches!(output.code, 20 | 21), "{case}: {output:?}");
        assert!(!Path::new(&backup.path("d")).exists(), "{case}");
        backup.run(&["verify", "--stream", "--level", "content"]).assert_code(20);
        replace_with_copy(&intact_copy, &archive_dir);
    }
}
