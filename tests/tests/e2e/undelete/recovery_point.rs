//! `undelete` without a recovery point, and the way to it from `stream history`.

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use serde_json::json;

use super::safety::put_object;
use super::{YES, put, value};
use crate::one_member_cluster;
use crate::stream::{archived, archiving};

const PRICES: &str = "configmaps/shop/prices";
const NAMESPACE: &str = "namespaces/shop";

fn mark(cluster: &Cluster, path: &str) {
    put_object(cluster, path, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
}

fn delete(cluster: &Cluster, path: &str) {
    cluster.ctl(&["del", &format!("/registry/{path}")]);
}

#[test]
fn the_archive_has_the_revision_before_the_deletion_began() {
    let mut place = Backup::new();
    let (cluster, mut agents) = archiving(&mut place, |_| ());
    let long = format!("secrets/shop/{}", "long-".repeat(20) + "name");
    for path in [NAMESPACE, PRICES, "configmaps/shop/old", &long] {
        put_object(&cluster, path, json!({}));
    }
    let before_old = cluster.revision();
    mark(&cluster, "configmaps/shop/old");
    delete(&cluster, "configmaps/shop/old");
    put_object(&cluster, PRICES, json!({"data": "last"}));
    put(&cluster, "/registry/leases/shop/leader", "{}");

    let before_namespace = cluster.revision();
    mark(&cluster, NAMESPACE);
    for path in [&long, PRICES, NAMESPACE] {
        delete(&cluster, path);
    }
    archived(&cluster, &agents);
    agents[0].kill();

    let cases = [("cm/old", before_old), ("cm/prices", before_namespace), ("-q", before_namespace)];
    for (word, revision) in cases {
        let report = place.json(&["undelete", word, "-n", "shop"]);
        let pinned = format!("etcdr undelete @r{revision} {word} -n shop --output json --yes");
        assert_eq!(report["pinned_command"], pinned.as_str());
    }
    place.run(&["undelete", "cm/typo", "-n", "shop"]).ends_with(1);
    assert_eq!(place.json(&["undelete", "-n", "shop", YES[0], YES[1]])["back"], 3);
    assert!(value(&cluster, &format!("/registry/{PRICES}")).contains("last"));

    place.set("COLUMNS", "80");
    let history = |flags: &[&str]| place.run(&[&["stream", "history", "/"], flags].concat()).ok();
    let table =
        history(&[]).saying(&format!("undelete @r{before_namespace} -n shop")).stdout_text();
    let mut rows = table.lines().filter(|line| line.starts_with("@r"));
    assert!(rows.all(|row| row.chars().count() <= 80), "{table}");
    assert!(table.contains("long-name") && !table.contains("leader"), "{table}");
    assert!(history(&["--all-kinds"]).stdout_text().contains("leader"));
    assert!(history(&["-o", "json"]).stdout_text().contains("leader"));
}

#[test]
fn without_an_archive_it_is_the_newest_snapshot_before_the_deletion() {
    let mut place = Backup::new();
    let cluster = one_member_cluster(&mut place);
    put_object(&cluster, NAMESPACE, json!({}));
    put_object(&cluster, PRICES, json!({}));
    place.save();
    put_object(&cluster, PRICES, json!({"data": "last"}));
    let intact = place.save();
    mark(&cluster, NAMESPACE);
    delete(&cluster, PRICES);
    place.save();
    delete(&cluster, NAMESPACE);
    place.save();

    let key = format!("/registry/{PRICES}");
    for words in [&["-n", "shop"][..], &["configmap/prices", "-n", "shop"], &[&key, "--prefix"]] {
        assert_eq!(place.json(&[&["undelete"], words].concat())["from"], intact.as_str());
    }
}
