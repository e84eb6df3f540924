//! Recoveries after etcd has restarted empty or on older data, and clients have written to it.

use std::fs;

use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{run, run_to_exit, wrap_command};
use etcdr_tests::trees::{copy_tree, move_tree, remove_tree};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use super::host::Host;
use crate::docs::assert_guide_shows;

fn put_keys(host: &Host, prefix: &str, count: usize) {
    for number in 0..count {
        host.ctl(&["put", &format!("/{prefix}/{number}"), prefix]).assert_ok();
    }
}

/// Returns the words with which `recover` counts the changes on one side of a break.
pub(super) fn own_changes(count: u64) -> String {
    wording_with("recover.own-changes", &[&etcdr_schemas::plural::counted(count, "change")])
}

/// Saves a snapshot, which may warn about the break before it.
fn save_after_break(host: &Host) {
    run_to_exit(&mut host.etcdr(&["snapshot", "save", "--warnings-ok"]), &[]).assert_ok();
}

/// Asserts that `recover` reports both sides and changes nothing, and returns its report.
#[track_caller]
fn assert_choice(host: &Host, situation: &str, last_point: &str, changes: [u64; 2]) -> Value {
    let report = host.report(&["--yes"], 3);
    assert_eq!(report["situation"], situation, "{report:#}");
    assert_eq!(report["steps"], serde_json::json!([]));

    let found = report["found"].to_string();
    assert!(found.contains(&wording_with("recover.last-point", &[&last_point])), "{report:#}");
    for count in changes {
        assert!(found.contains(&own_changes(count)), "{report:#}");
    }
    assert!(!host.run(&[]).stdout_text().contains(wording("recover.not-needed")));
    report
}

/// Runs the preview of the option at `index`, and then the command that the preview prints.
fn choose(host: &Host, report: &Value, index: usize) {
    let command = report["instructions"][index]["commands"][0].as_str().unwrap();
    let script = ["sh", "-c", &format!("{command} -o json")];
    let preview = run_to_exit(&mut wrap_command(&host.backup.command(&[]), &script), &[]);
    let restored = host.run_suggested_command(&preview.assert_ok().json());
    assert!(matches!(restored.code, 0 | 3), "{restored:?}");
}

#[test]
fn empty_cluster_that_overtook_the_backups_is_replaced_only_by_choice() {
    run_isolated(|| {
        let host = Host::new();
        put_keys(&host, "old", 3);
        host.put("old");
        let id = host.save();
        host.lose_data();
        put_keys(&host, "new", 9);
        assert_choice(&host, "empty_cluster", &id, [4, 9]);
        assert_guide_shows("recover.md", "Choose a side", &[&host.run(&[])]);

        host.ctl(&["compact", "10", "--physical"]).assert_ok();
        assert_choice(&host, "empty_cluster", &id, [4, 9]);

        save_after_break(&host);
        put_keys(&host, "unsaved", 2);
        choose(&host, &assert_choice(&host, "empty_cluster", &id, [4, 11]), 0);
        assert_eq!(host.value(), "old");
        assert_eq!(host.report(&[], 3)["situation"], "healthy");

        let ids = host.backup.snapshot_ids();
        let has_unsaved = |id| host.backup.run(&["snapshot", "get", id, "/unsaved/1"]).code != 1;
        assert_eq!(ids.iter().filter(|id| has_unsaved(id.as_str())).count(), 1, "{ids:?}");
    });
}

#[test]
fn reverted_disk_is_reported_while_serving_and_while_stopped() {
    run_isolated(|| {
        let mut host = Host::new();
        let [data_dir, copy] = ["etcd", "copy"].map(|name| host.backup.path(name));
        put_keys(&host, "shared", 2);
        host.wait_for_flush();
        copy_tree(&data_dir, &copy);
        put_keys(&host, "lost", 3);
        let id = host.save();

        host.power_off();
        move_tree(&copy, &data_dir);
        host.power_on();
        host.wait_for_etcd();
        put_keys(&host, "later", 6);
        host.put("later");
        assert_choice(&host, "behind", &id, [3, 7]);

        host.run(&["--stop", "--yes"]).assert_ok();
        let report = host.report(&["--yes"], 3);
        let found = report["found"].to_string();
        assert!(found.contains(&own_changes(7)), "{report:#}");
        choose(&host, &report, 1);
        assert_eq!(host.value(), "later");
    });
}

#[test]
fn small_revision_bump_is_not_counted_as_changes() {
    if etcdr_tests::versions::newest().number < (3, 5, 10) {
        return eprintln!("skipped: this version of etcd cannot raise the revision");
    }
    run_isolated(|| {
        let mut host = Host::new();
        let [data_dir, file] = ["etcd", "stock.db"].map(|name| host.backup.path(name));
        put_keys(&host, "shared", 2);
        host.ctl(&["snapshot", "save", &file]).assert_ok();
        put_keys(&host, "lost", 3);
        let id = host.save();

        let manifest = fs::read_to_string(host.manifest()).unwrap();
        let is_identity = |word: &&str| {
            ["--name=", "--initial-cluster=", "--initial-advertise-peer-urls="]
                .iter()
                .any(|flag| word.starts_with(flag))
        };
        let mut args = vec!["snapshot", "restore", &file, "--data-dir", &data_dir];
        args.extend(["--bump-revision", "1000", "--mark-compacted"]);
        args.extend(manifest.split_whitespace().filter(is_identity));
        host.power_off();
        remove_tree(&data_dir).unwrap();
        run(&etcdr_tests::versions::newest().restore_tool(), &args).assert_ok();
        host.power_on();
        host.wait_for_etcd();
        put_keys(&host, "later", 5);
        host.wait_for_flush();
        assert_choice(&host, "behind", &id, [3, 5]);

        host.run(&["--stop", "--yes"]).assert_ok();
        let report = host.report(&["--yes"], 3);
        assert!(report["found"].to_string().contains(&own_changes(5)), "{report:#}");
    });
}
