//! `--all-clusters`: status ordering, request counts, and work that is divided into shards.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::Method;

use super::{external_fixture, format_rows, run_json, snapshot_bytes, write_file};

/// Creates a fixture whose regular etcdr repository has one snapshot of each given cluster.
fn fixture_with_clusters(clusters: &[&str]) -> BackupFixture {
    let (mut backup, _) = external_fixture();
    backup.set_env("ETCDR_REPOSITORY", &backup.repository.clone());
    write_file(backup.dir(), "a.db", &snapshot_bytes());
    for cluster in clusters {
        run_json(&backup, &format!("snapshot import a.db --cluster {cluster}"), 0);
    }
    backup
}

#[test]
fn status_lists_all_clusters_with_the_least_healthy_first() {
    let backup = fixture_with_clusters(&["lost-image", "unproven", "vanishes"]);
    run_json(&backup, "snapshot import a.db --cluster good --signing-key keys/signing.key", 0);
    run_json(&backup, "snapshot import a.db --cluster old --taken-at 2024-04-19T00:00:00Z", 0);

    let live = ["a", "b"].map(|name| Cluster::new(versions::newest(), 1, &backup.dir().join(name)));
    for cluster in [&live[0], &live[1], &live[0]] {
        // Snapshot IDs are ordered with a resolution of one second.
        std::thread::sleep(std::time::Duration::from_secs(1));
        backup.run_json(&[
            "snapshot",
            "save",
            "--cluster",
            "shared",
            "--endpoints",
            cluster.endpoint(),
        ]);
    }

    let drill = run_json(&backup, "drill --cluster good", 0);
    run_json(&backup, "audit --cluster good", 0);
    run_json(&backup, "status --all-clusters --only gone", 0);
    remove_tree(backup.object_path("vanishes")).unwrap();
    remove_tree(backup.object_path("lost-image/images")).unwrap();

    let clusters = &run_json(&backup, "status --all-clusters", 3)["clusters"];
    let expected = [
        "vanishes false gone stale",
        "lost-image true stale unreadable",
        "old true stale unproven",
        "shared true two_clusters unproven",
        "unproven true unproven",
        "good false",
    ];
    assert_eq!(
        format_rows(clusters, &["cluster", "unsigned", "problems/0/kind", "problems/1/kind"]),
        expected
    );
    assert_eq!(
        (&clusters[5]["proven_at"], &clusters[5]["audit"]),
        (&drill["ended_at"], &"good".into())
    );

    let stale = run_json(&backup, "status --all-clusters --only stale", 3);
    assert_eq!(format_rows(&stale["clusters"], &["cluster"]), ["vanishes", "lost-image", "old"]);

    fs::remove_file(backup.object_path("etcdr.json")).unwrap();
    let text = backup.run(&["status", "--all-clusters"]).assert_code(1).stdout_text();
    assert!(
        text.contains(wording("status.one-repository-unreachable")) && text.contains("good"),
        "{text}"
    );
}

#[test]
fn status_needs_one_listing_per_cluster_and_caches_the_result() {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let count_request = move |_: &Method, _: &str| {
        counter.fetch_add(1, Ordering::Relaxed);
        None
    };
    let s3 = S3Server::start_with(Arc::new(count_request), None);
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));

    write_file(backup.dir(), "a.db", &snapshot_bytes());
    (0..5).for_each(|_| drop(run_json(&backup, "snapshot import a.db", 0)));
    (1..50).for_each(|number| {
        drop(write_file(&s3.bucket_dir(), format!("etcd/c{number}/holds/x"), b"x"));
    });

    // The requests are for etcdr.json, the cluster names, one listing per cluster, and three
    // manifests.
    for (flag, expected) in [("", 2 + 50 + 3), ("", 0), (" --refresh", 55)] {
        requests.store(0, Ordering::Relaxed);
        let status = run_json(&backup, &format!("status --all-clusters{flag}"), 3);
        assert_eq!(status["clusters"][49]["snapshots"], 5);
        assert_eq!(requests.load(Ordering::Relaxed), expected);
        assert_eq!(status["repositories"][0]["notes"].is_array(), expected == 0, "{status}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn shards_cover_every_cluster_exactly_once() {
    let clusters = ["a", "b", "d"];
    let mut backup = fixture_with_clusters(&clusters);
    backup
        .run(&["init", "--repository", "./second", "--recipient", &backup.recipient()])
        .assert_ok();
    backup.run(&["keygen", "--dir", "new"]).assert_ok();
    let rotate = "key rotate --to new/recipient.txt --untried --warnings-ok";

    for (command, list_field) in [
        ("audit", "audits"),
        ("drill", "drills"),
        ("copy --all --to ./second", "copies"),
        (rotate, "snapshots"),
    ] {
        let mut covered = Vec::new();
        for index in ["0", "1"] {
            let first =
                run_json(&backup, &format!("{command} --all-clusters --shard {index}/2"), 0);
            let shard_clusters = format_rows(&first[list_field], &["cluster"]);
            assert!(!shard_clusters.is_empty(), "{first}");
            covered.extend(shard_clusters);

            let before = backup.object_keys();
            backup.set_env("JOB_COMPLETION_INDEX", index);
            let repeated = run_json(&backup, &format!("{command} --all-clusters --shard 2"), 0);
            assert_eq!(backup.object_keys(), before, "{command}");
            match list_field {
                "copies" => assert_eq!(repeated[list_field][0]["totals"]["copied"], 0),
                "snapshots" => assert!(repeated[list_field][0].is_null(), "{repeated}"),
                _ => assert_eq!(repeated, first),
            }
        }

        covered.sort();
        assert_eq!(covered, clusters, "{command}");
    }
}

#[test]
fn shard_resumes_only_its_own_unfinished_audit() {
    let backup = fixture_with_clusters(&["a"]);
    let audit = |extra_args: &str, code| {
        let report =
            run_json(&backup, &format!("audit --all-clusters --shard 0/1 {extra_args}"), code);
        format_rows(&report["audits"], &["state", "audit"]).remove(0)
    };

    let partial = audit("--max-bytes 1", 3);
    let completed = audit("--quiet", 0);
    assert_eq!(completed, partial.replace("out_of_budget", "complete"));
    assert_ne!(audit("--repeat-after 1ms", 0), completed);

    let content_audit = run_json(&backup, "audit --all-clusters --shard 0/1 --level content", 0);
    assert_eq!(content_audit["audits"][0]["results"][0]["passed"], "content");
}
