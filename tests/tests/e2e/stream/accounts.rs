//! The users of a point in time, on a cluster whose keys did not change together with them.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::notice_text;
use etcdr_tests::versions::newest;

use super::{mark_point_in_time, start_archiving, wait_for_archive};
use crate::{boot_restored, one_member_layout, restore};

#[test]
fn time_before_the_deletion_of_a_user_restores_that_user() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "2"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    cluster.ctl(&["user", "add", "app:secret"]);
    backup.save();
    let time = mark_point_in_time();

    // A later snapshot with the same accounts is no reason to warn.
    backup.save();
    backup.run(&["restore", &time, "--data-dir", "unchanged"]).assert_ok();
    etcdr_tests::clock::wait_for_next_second();
    cluster.ctl(&["user", "delete", "app"]);
    let later = backup.save();

    // The other hosts must restore the same accounts.
    let peers = "--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    let plan = backup.run_json(&["restore", &time, "--data-dir=a", "--name=a", peers, "--dry-run"]);
    let commands = plan["member_commands"].to_string();
    let pinned = commands.split([' ', '\'']).find(|word| word.starts_with('@')).unwrap();

    let members = one_member_layout(&backup);
    let receipt = restore(&backup, &[pinned], &members, &[]);
    assert!(notice_text(&receipt["plan"], "restore.older_auth").contains(&later));
    assert_eq!(boot_restored(newest(), members).ctl(&["user", "list"]).trim(), "app");
}
