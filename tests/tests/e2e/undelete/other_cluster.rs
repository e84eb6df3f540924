//! `undelete` refuses an unrelated cluster, but not one that descends from the backup's source.

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::run_to_exit;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;

use super::{APPLY_FLAGS, get_value};
use crate::one_member_cluster;

#[test]
fn unrelated_cluster_is_written_only_by_the_printed_command() {
    let mut backup = BackupFixture::new();
    let production = one_member_cluster(&mut backup);
    (0..40).for_each(|n| production.put("/counter", n.to_string()));
    production.put("/password", "secret");
    backup.save();
    let export = backup.run(&["undelete", "latest", "/password", "--to", "-"]).assert_ok().stdout;

    let staging = Cluster::new(versions::newest(), 1, &backup.dir().join("staging"));
    backup.use_cluster(&staging);
    let preview = backup.run(&["undelete", "/password", "-o", "json"]).assert_code(3).json();
    assert_matches_schema(&preview);
    assert_eq!(preview["target"]["unrelated"], true);
    let pinned: Vec<_> = preview["pinned_command"].as_str().unwrap().split(' ').skip(1).collect();

    // Staging is first behind the backup's oldest key, and then has other records.
    for source in [&["latest", "/password"], &["--from", "-"]] {
        let before = staging.revision();
        let args = [&["undelete", "-o", "json"], &source[..], &APPLY_FLAGS].concat();
        let input = if source[0] == "--from" { &export[..] } else { &[] };
        let refused = run_to_exit(&mut backup.command(&args), input).assert_code(21);
        assert_eq!(staging.revision(), before, "{source:?}");

        let [confirmed] = &refused.suggested_commands()[..] else { panic!("{refused:?}") };
        let confirmed: Vec<_> = confirmed.iter().map(String::as_str).collect();
        run_to_exit(&mut backup.command(&confirmed), input).assert_ok();
        assert_eq!(get_value(&staging, "/password"), "secret", "{source:?}");
        staging.ctl(&["del", "/password"]);
    }
    assert_eq!(backup.run(&pinned).assert_ok().json()["back"], 1);
}

#[test]
fn compaction_does_not_make_a_cluster_look_related() {
    let mut backup = BackupFixture::new();
    let production = one_member_cluster(&mut backup);
    production.put("/password", "secret");
    production.put("/config", "production");
    backup.save();
    let file = backup.path("production.db");
    backup.run(&["snapshot", "export", "latest", &file]).assert_ok();

    let staging = Cluster::new(versions::newest(), 1, &backup.dir().join("staging"));
    backup.use_cluster(&staging);
    (0..20).for_each(|n| staging.put("/other", n.to_string()));
    staging.ctl(&["compact", &staging.revision().to_string()]);

    // A file has no cluster ID.
    for source in ["latest", &file] {
        let args = ["undelete", source, "/password", "--yes"];
        backup.run(&args).assert_code(21).assert_stderr("--allow-other-cluster");
        assert_eq!(get_value(&staging, "/password"), "", "{source}");
    }
}

#[test]
fn rolled_back_cluster_needs_no_flag_although_it_has_no_sampled_record() {
    let mut backup = BackupFixture::new();
    let mut cluster = one_member_cluster(&mut backup);
    (0..3).for_each(|n| cluster.put("/counter", n.to_string()));
    let early = backup.save();
    (3..50).for_each(|n| cluster.put("/counter", n.to_string()));
    cluster.put("/password", "secret");
    let late = backup.save();

    // Without a bump, the cluster is behind the samples. With one, they are compacted.
    for flags in [&["--bump-revision", "0"][..], &["--bump-revision", "1000", "--mark-compacted"]] {
        cluster.kill();
        let member = &cluster.members[0];
        remove_tree(&member.data_dir).unwrap();
        let members = etcdr_tests::etcd::initial_cluster(&cluster.members);
        let data_dir = member.data_dir.to_str().unwrap();
        let restore = ["restore", &early, "--data-dir", data_dir, "--name", &member.name];
        let membership = ["--initial-cluster", &members, "--warnings-ok"];
        backup.run(&[&restore[..], &membership, flags].concat()).assert_ok();
        cluster.start_member(0);

        let args = ["undelete", &late, "/password", "-o", "json", "--warnings-ok"];
        let report = backup.run(&[&args[..], &APPLY_FLAGS].concat()).assert_ok().json();
        assert_eq!(report["target"]["relation"], "other", "{flags:?}");
        assert_eq!(get_value(&cluster, "/password"), "secret", "{flags:?}");
    }
}
