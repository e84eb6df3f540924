//! Tests of an agent's first start, which may happen before `etcdr init`.

use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::wording::wording;
use serde_json::json;

use crate::one_member_cluster;

#[test]
fn overdue_run_logs_the_snapshot_that_it_reuses() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "first", cluster.endpoint(), "@yearly");
    agent.config["schedules"] =
        json!([{"name": "one", "cron": "@yearly"}, {"name": "two", "cron": "@yearly"}]);
    agent.write_config();
    agent.start(&backup);

    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());
    let id = backup.snapshot_ids().remove(0);
    let mentions_run_and_snapshot = |line: &str| line.contains("tick") && line.contains(&id);
    wait_until(
        "the reuse is logged",
        || agent.log().lines().any(mentions_run_and_snapshot),
        || agent.log(),
    );
    assert_eq!(backup.snapshot_ids().len(), 1, "{}", agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn agent_waits_quietly_for_init_and_then_archives() {
    let mut backup = BackupFixture::without_repository();
    let cluster = one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "early", cluster.endpoint(), "@yearly");
    agent.config["stream"] = json!({"enabled": true});
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_log(wording("log.repository-unusable"));
    std::thread::sleep(Duration::from_secs(17));

    let log = agent.log();
    // One warning is for the repository, and one for the change archive.
    assert_eq!(log.matches("WARN").count(), 2, "{log}");
    assert!(log.contains("repository.url") && !log.contains("--repository"), "{log}");

    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    let is_archiving = || agent.status()["stream"]["until"].is_string();
    wait_until("changes are archived", is_archiving, || agent.log());
}

#[test]
fn log_lines_have_priorities_only_if_stderr_is_the_journal() {
    let backup = BackupFixture::new();
    let endpoint = format!("http://127.0.0.1:{}", etcdr_tests::etcd::free_port());
    for (file, expected) in [("/proc/$$/fd/2", ["<3>", "<6>"]), ("/dev/null", ["", ""])] {
        let mut agent = Agent::new(&backup, "one", &endpoint, "@daily");
        let script = format!("export JOURNAL_STREAM=$(stat -Lc %d:%i {file}); exec \"$@\"");
        agent.start_wrapped(&backup, &["sh", "-c", &script, "sh"]);
        agent.wait_for_log(" ERROR ");

        let log = agent.log();
        let prefixes = [" ERROR ", " INFO "].map(|level| {
            let line = log.lines().find(|line| line.contains(level)).unwrap();
            &line[..line.find('>').filter(|_| line.starts_with('<')).map_or(0, |end| end + 1)]
        });
        assert_eq!(prefixes, expected, "{log}");
    }
}
