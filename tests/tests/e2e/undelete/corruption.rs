//! Corruption stops an `undelete` that it could affect, with a way forward, and no other.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::workload::Rng;

use super::get_value;
use super::incidents::undelete;
use crate::one_member_cluster;
use crate::stream::{segment_keys, start_archiving, wait_for_archive};

/// Flips a bit in the middle of a stored object.
fn corrupt(backup: &BackupFixture, key: &str) {
    let path = backup.object_path(key);
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

fn corrupt_snapshot(backup: &BackupFixture, id: &str) {
    let mut keys = backup.object_keys().into_iter();
    corrupt(backup, &keys.find(|key| key.contains("/images/") && key.contains(id)).unwrap());
}

/// Runs an undelete whose refusal lists its commands as data.
fn refused(backup: &BackupFixture, selection: &str) -> CommandOutput {
    undelete(backup, &format!("{selection} -o json"))
}

fn run_first_suggestion(backup: &BackupFixture, refusal: &CommandOutput) -> CommandOutput {
    let command = refusal.suggested_commands().remove(0);
    backup.run(&command.iter().map(String::as_str).collect::<Vec<_>>())
}

fn delete(cluster: &Cluster, prefix: &str) {
    cluster.ctl(&["del", prefix, "--prefix"]);
}

#[test]
fn older_value_is_written_only_by_the_printed_command() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let mut ids = Vec::new();
    for value in ["oldest", "old", "current"] {
        cluster.put("/app/password", value);
        ids.push(backup.save());
    }

    corrupt_snapshot(&backup, &ids[0]);
    delete(&cluster, "/app/");
    undelete(&backup, "/app/password").assert_ok();
    assert_eq!(get_value(&cluster, "/app/password"), "current");

    corrupt_snapshot(&backup, &ids[2]);
    for selection in ["/app/password", "/app/ --prefix"] {
        delete(&cluster, "/app/");
        let refusal = refused(&backup, selection).assert_code(21).assert_stderr(&ids[2]);
        assert_eq!(get_value(&cluster, "/app/password"), "", "{selection}");
        run_first_suggestion(&backup, &refusal).assert_ok();
        assert_eq!(get_value(&cluster, "/app/password"), "old", "{selection}");
    }

    // A key that no readable backup has may be in the corrupt ones.
    undelete(&backup, "/app/other").assert_code(20).assert_stderr(&ids[2]);
}

#[test]
fn archive_gets_around_a_corrupt_snapshot_but_not_around_a_corrupt_segment() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.put("/password", "old");
    wait_for_archive(&cluster, &agents);
    let base = backup.save();
    cluster.put("/password", "current");
    delete(&cluster, "/password");
    wait_for_archive(&cluster, &agents);

    corrupt_snapshot(&backup, &base);
    undelete(&backup, "/password --warnings-ok").assert_ok();
    assert_eq!(get_value(&cluster, "/password"), "current");

    wait_for_archive(&cluster, &agents);
    let intact = segment_keys(&backup, "live");
    cluster.put("/password", "newest");
    delete(&cluster, "/password");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    for key in segment_keys(&backup, "live").iter().filter(|key| !intact.contains(key)) {
        corrupt(&backup, key);
    }
    undelete(&backup, "/password").assert_code(21);
    assert_eq!(get_value(&cluster, "/password"), "");
}

#[test]
#[ignore = "extended: a snapshot that is large enough for a key index"]
fn corrupt_part_of_a_snapshot_affects_only_the_keys_that_it_may_have() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.put("/hit/13", "old");
    backup.save();

    cluster.put("/before/a", "intact");
    let mut rng = Rng(1);
    for number in 0..28 {
        let filler = format!("/filler/{number}");
        cluster.ctl_with_stdin(&["put", &filler], &rng.bytes(1 << 20));
        if number == 13 {
            cluster.put("/hit/13", "current");
            cluster.put("/rewritten", "lost");
        }
    }
    cluster.put("/rewritten", "intact");
    // Defragmenting puts the leaf pages in order.
    cluster.ctl(&["defrag", "--command-timeout=2m"]);
    let id = backup.save();
    corrupt_snapshot(&backup, &id);

    let harmless = [
        ("/before/a", "/before/a"),
        ("/before/ --prefix", "/before/a"),
        ("latest /before/ --prefix", "/before/a"),
        ("latest /rewritten", "/rewritten"),
    ];
    for (selection, key) in harmless {
        delete(&cluster, key);
        undelete(&backup, selection).assert_code(20);
        assert_eq!(get_value(&cluster, key), "intact", "{selection}");
    }

    for (selection, code) in [("/hit/13", 21), ("latest /hit/13", 20), ("latest /hit --prefix", 20)]
    {
        delete(&cluster, "/hit/");
        let refusal = refused(&backup, selection).assert_code(code);
        assert_eq!(get_value(&cluster, "/hit/13"), "", "{selection}");
        run_first_suggestion(&backup, &refusal).assert_ok();
        assert_eq!(get_value(&cluster, "/hit/13"), "old", "{selection}");
    }
}
