//! Tests that `etcdr demo` reports accurate results and cleans up, even when it is interrupted.

use std::path::Path;
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};

/// Returns the command lines of all processes that mention the directory of `backup`.
fn running_processes(backup: &BackupFixture) -> Vec<String> {
    let dir = backup.dir().display().to_string();
    let entries = Path::new("/proc").read_dir().unwrap().flatten();
    let lines = entries.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    let lines = lines.map(|line| String::from_utf8_lossy(&line).replace('\0', " "));
    lines.filter(|line| line.contains(&dir)).collect()
}

fn leftover_dirs(backup: &BackupFixture) -> Vec<String> {
    let entries = backup.dir().read_dir().unwrap().flatten();
    let names = entries.map(|entry| entry.file_name().display().to_string());
    names.filter(|name| name.starts_with("etcdr-demo")).collect()
}

fn demo_restores_identical_data(version: &EtcdVersion) {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCD_BIN_DIR", &version.dir.display().to_string());

    let output = backup.run(&["demo", "--keys", "2000", "--output", "json"]).assert_ok();
    for shown in ["$ etcdr agent &", "spec.replicas: 3 -> 0", "$ etcdr undelete", "restore now"] {
        assert!(output.stderr.contains(shown), "{shown}: {}", output.stderr);
    }
    let report = output.json();
    assert_matches_schema(&report);
    assert_eq!(report["identical"], true, "{report}");
    assert_eq!(report["etcd_version"], version.text());
    assert!(report["stages"].as_array().unwrap().len() > 5, "{report}");
    assert_eq!(running_processes(&backup), Vec::<String>::new());
    assert_eq!(leftover_dirs(&backup), Vec::<String>::new());
}
test_each_version!(demo_restores_identical_data);

#[test]
#[ignore = "extended: slow"]
fn demo_cleans_up_when_interrupted_at_any_stage() {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());

    let mut interruptions_with_state = 0;
    for delay_ms in [0, 900, 2200, 3700] {
        let mut running = backup.spawn(&["demo", "--keys", "2000"]);
        let has_started = || !leftover_dirs(&backup).is_empty() || !running.is_running();
        wait_until("the demo has a directory", has_started, String::new);
        std::thread::sleep(Duration::from_millis(delay_ms));
        if running.is_running() {
            interruptions_with_state += usize::from(!leftover_dirs(&backup).is_empty());
            running.signal("INT");
            let code = running.wait();
            assert!(matches!(code, 0 | 130), "{code}: {}", running.log());
        }

        wait_until(
            &format!("no process is left after {delay_ms} ms"),
            || running_processes(&backup).is_empty(),
            || format!("{:?}", running_processes(&backup)),
        );
        assert_eq!(leftover_dirs(&backup), Vec::<String>::new(), "after {delay_ms} ms");
    }
    assert!(
        interruptions_with_state > 0,
        "it was never interrupted while it had something to clean up"
    );
}

#[test]
fn demo_without_etcd_reports_what_to_install() {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCD_BIN_DIR", &backup.path("keys"));
    backup.run(&["demo"]).assert_code(1).assert_stderr("etcd");
}
