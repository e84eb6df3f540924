//! Recoveries that replay the WAL after a power failure.

use std::fs;

use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::wording::wording;

use super::host::Host;

/// Writes the value "two", powers the host off, zeroes its database, and powers it on again.
fn lose_database(host: &mut Host) {
    host.put("two");
    host.power_off();
    let size = fs::metadata(host.database()).unwrap().len();
    fs::write(host.database(), vec![0; size.try_into().unwrap()]).unwrap();
    host.power_on();
}

#[test]
fn zeroed_database_is_recovered_from_a_snapshot_and_the_wal() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        let id = host.save();
        lose_database(&mut host);

        let preview = host.wait_for_diagnosis("quorum_lost");
        assert_eq!(preview["source"]["revision"], 3);
        assert!(preview["found"].to_string().contains(&id), "{preview:#}");
        let position = wording("recover.wal-position");
        assert!(preview["found"].to_string().contains(position), "{preview:#}");
        for (flags, is_printed) in [(&[][..], false), (&["--wide"], true)] {
            let output = host.run(flags);
            assert_eq!(output.stdout_text().contains(position), is_printed, "{output:?}");
        }

        host.kill_after_step(
            wording("recover.step-stopped"),
            &["--from", &host.backup.path("etcd"), "--yes"],
        );
        host.run_suggested_command(&preview).assert_ok();
        assert_eq!(host.value(), "two");
    });
}

#[test]
fn without_a_repository_the_wal_alone_is_only_used_on_request() {
    run_isolated(|| {
        let mut host = Host::new();
        host.backup.unset_env("ETCDR_REPOSITORY");
        host.put("one");
        lose_database(&mut host);

        let refused = host.report(&["--yes"], 3);
        let data_dir = host.backup.path("etcd");
        assert!(refused["instead"]["command"].as_str().unwrap().contains(&data_dir), "{refused:#}");

        let recovered = host.report(&["--from", &data_dir, "--yes"], 3);
        assert_eq!(recovered["running"], true);
        assert_eq!(host.value(), "two");
    });
}

#[test]
fn warnings_of_the_replay_are_reported_by_the_run_that_finishes() {
    run_isolated(|| {
        for step in ["recover.step-stopped", "recover.step-restored", "recover.step-started"] {
            let mut host = Host::new();
            host.backup.unset_env("ETCDR_REPOSITORY");
            host.put("one");
            lose_database(&mut host);

            let args = ["--from", &host.backup.path("etcd"), "--yes"];
            host.kill_after_step(wording(step), &args);
            let resumed = host.report(&args, 3).to_string();
            let warning = format!("Check your data: {}", wording("recover.wal-alone"));
            assert!(resumed.contains(&warning), "{step}: {resumed}");
            assert_eq!(host.value(), "two");
        }
    });
}

#[test]
fn writes_that_only_reached_the_wal_are_restored() {
    run_isolated(|| {
        let mut host = Host::with_flags("    - --backend-batch-interval=1h\n");
        host.put("one");
        host.save();
        host.put("two");
        host.power_off();
        assert_eq!(crate::recover::revision_of(&host.database()).unwrap().0, 2);

        host.run(&["--stop", "--yes"]).assert_ok();
        host.power_on();
        host.run(&["--yes"]).assert_ok();
        assert_eq!(host.value(), "two");
    });
}
