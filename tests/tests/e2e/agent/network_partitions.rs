//! Tests of network partitions that affect a single agent. The agent reaches the storage backend or
//! its member through its own proxy, which the test cuts and heals.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, agent_per_member, snapshots_by_tick, wait_until};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;

/// A limit in bytes per second on each storage connection. It makes a snapshot take several
/// seconds, so the test can interrupt the upload.
const SLOW_CONNECTION: Fault = Fault::Slow(3 << 20);
/// The amount of snapshot data that is uploaded before the test cuts the connection.
const BYTES_BEFORE_CUT: u64 = 4 << 20;

fn combined_logs(agents: &[Agent]) -> String {
    agents.iter().map(|agent| format!("== {}\n{}", agent.name, agent.log())).collect()
}

#[test]
#[ignore = "extended: slow"]
fn agent_that_loses_storage_mid_snapshot_is_replaced_without_a_duplicate() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 71, 20);

    // The only scheduled run is long overdue, and no other run becomes due during the test.
    let mut agents = agent_per_member(&backup, &cluster, "@yearly");
    let proxies: Vec<_> =
        agents.iter().map(|_| Proxy::start(&s3.address, SLOW_CONNECTION)).collect();
    for (agent, proxy) in agents.iter_mut().zip(&proxies) {
        agent.config["repository"]["retries"] = 0.into();
        agent.write_config();
        backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", proxy.address));
        agent.start(&backup);
    }
    backup.set_env("AWS_ENDPOINT_URL", &format!("http://{}", s3.address));

    let find_saving_agent = |agents: &[Agent]| {
        agents.iter().position(|agent| agent.log().contains(wording("log.snapshot-started")))
    };
    wait_until("one works", || find_saving_agent(&agents).is_some(), || combined_logs(&agents));
    let worker = find_saving_agent(&agents).unwrap();
    let bytes_at_start = proxies[worker].bytes_transferred();
    wait_until(
        "it is in the middle",
        || proxies[worker].bytes_transferred() > bytes_at_start + BYTES_BEFORE_CUT,
        || combined_logs(&agents),
    );
    proxies[worker].cut();
    assert_eq!(backup.snapshot_ids().len(), 0, "cut too late\n{}", combined_logs(&agents));

    wait_until(
        "another has taken it over",
        || !backup.snapshot_ids().is_empty(),
        || combined_logs(&agents),
    );
    let others =
        || agents.iter().enumerate().filter(|(index, _)| *index != worker).map(|(_, agent)| agent);
    let successors = others().filter(|agent| agent.log().contains(wording("log.run-taken-over")));
    assert_eq!(successors.count(), 1, "{}", combined_logs(&agents));
    assert!(
        !agents[worker].log().contains(wording("log.snapshot-saved")),
        "{}",
        agents[worker].log()
    );
    wait_until(
        "it says it is not ready",
        || agents[worker].http_get("/readyz").0 == 503,
        || combined_logs(&agents),
    );
    assert_eq!(agents[worker].http_get("/livez").0, 200);

    let run_by_other_message = wording("log.schedule-run-by-other-agent");
    proxies[worker].heal();
    agents[worker].wait_for_log(run_by_other_message);
    wait_until(
        "it is ready again",
        || agents[worker].http_get("/readyz").0 == 200,
        || combined_logs(&agents),
    );

    let ids = backup.snapshot_ids();
    assert_eq!(ids.len(), 1, "{}", combined_logs(&agents));
    assert_eq!(snapshots_by_tick(&backup).len(), 1);
    backup.run(&["verify", &ids[0], "--level", "content"]).assert_ok();
    assert!(
        !agents[worker].log().contains(wording("log.snapshot-saved")),
        "{}",
        agents[worker].log()
    );
    for agent in &mut agents {
        assert!(agent.process().is_running(), "{}", agent.log());
    }
}

/// Returns the ID of the member from which the latest snapshot was taken.
fn latest_source_member(backup: &BackupFixture) -> String {
    let details = backup.run_json(&["snapshot", "show", "latest"]);
    details["manifest"]["source"]["member_id"].as_str().expect("a member").to_owned()
}

#[test]
#[ignore = "extended: slow"]
fn agent_that_loses_its_member_ranks_last_and_saves_from_another_member() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agents = agent_per_member(&backup, &cluster, "@every 2s");
    let proxy = Proxy::start(cluster.endpoints[0].trim_start_matches("http://"), Fault::None);
    agents[0].config["etcd"]["endpoint"] = format!("http://{}", proxy.address).into();
    agents[0].write_config();
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    wait_until("it is ready", || agents[0].http_get("/readyz").0 == 200, || combined_logs(&agents));
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || combined_logs(&agents));

    proxy.cut();
    // The agent can still save from another member, and its status reports this.
    agents[0].wait_for_log(wording("log.local-member-down"));
    wait_until(
        "the page says so",
        || agents[0].http_get("/status.json").1.contains("member.own_down"),
        || combined_logs(&agents),
    );
    assert_eq!(agents[0].http_get("/readyz").0, 200, "{}", agents[0].http_get("/readyz").1);
    assert_eq!(agents[0].http_get("/livez").0, 200);
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "ticks go on",
        || backup.snapshot_ids().len() > count_before + 1,
        || combined_logs(&agents),
    );
    assert!(
        snapshots_by_tick(&backup).values().all(|ids| ids.len() == 1),
        "{:?}",
        snapshots_by_tick(&backup)
    );
    let saves_before = agents[0].log().matches(wording("log.snapshot-saved")).count();

    // An agent without its member still saves when it is the only one left.
    agents.drain(1..).for_each(drop);
    let save_count = || agents[0].log().matches(wording("log.snapshot-saved")).count();
    wait_until(
        "it saves from another member",
        || save_count() > saves_before + 1,
        || agents[0].log(),
    );
    let status = cluster.ctl_json(&["endpoint", "status"]);
    let local_member_id =
        format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
    assert_ne!(latest_source_member(&backup), local_member_id);
    assert!(
        snapshots_by_tick(&backup).values().all(|ids| ids.len() == 1),
        "{:?}",
        snapshots_by_tick(&backup)
    );

    proxy.heal();
    agents[0].wait_for_log(wording("log.member-up"));
    wait_until(
        "it saves from its own",
        || latest_source_member(&backup) == local_member_id,
        || agents[0].log(),
    );
}
