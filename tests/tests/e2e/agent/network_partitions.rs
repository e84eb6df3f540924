//! Tests of network partitions that affect a single agent. The agent reaches the storage backend or
//! its member through its own proxy, which the test cuts and heals.

use std::path::PathBuf;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, beside_each, by_tick, until};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::S3;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;

/// A limit in bytes per second on each storage connection. It makes a snapshot take several
/// seconds, so the test can interrupt the upload.
const SLOW_CONNECTION: Fault = Fault::Slow(3 << 20);
/// The amount of snapshot data that is uploaded before the test cuts the connection.
const BYTES_BEFORE_CUT: u64 = 4 << 20;

fn combined_logs(agents: &[Agent]) -> String {
    agents.iter().map(|agent| format!("== {}\n{}", agent.name, agent.said())).collect()
}

#[test]
#[ignore = "extended: slow"]
fn agent_that_loses_storage_mid_snapshot_is_replaced_without_a_duplicate() {
    let s3 = S3::start();
    let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 71, 20);

    // The only scheduled run is long overdue, and no other run becomes due during the test.
    let mut agents = beside_each(&backup, &cluster, "@yearly");
    let proxies: Vec<_> =
        agents.iter().map(|_| Proxy::start(&s3.address, SLOW_CONNECTION)).collect();
    for (agent, proxy) in agents.iter_mut().zip(&proxies) {
        agent.config["repository"]["retries"] = 0.into();
        agent.write();
        backup.set("AWS_ENDPOINT_URL", &format!("http://{}", proxy.address));
        agent.start(&backup);
    }
    backup.set("AWS_ENDPOINT_URL", &format!("http://{}", s3.address));

    let find_saving_agent = |agents: &[Agent]| {
        agents.iter().position(|agent| agent.said().contains(wording("log.snapshot-started")))
    };
    until("one works", || find_saving_agent(&agents).is_some(), || combined_logs(&agents));
    let worker = find_saving_agent(&agents).unwrap();
    let bytes_at_start = proxies[worker].moved();
    until(
        "it is in the middle",
        || proxies[worker].moved() > bytes_at_start + BYTES_BEFORE_CUT,
        || combined_logs(&agents),
    );
    proxies[worker].cut();
    assert_eq!(backup.ids().len(), 0, "cut too late\n{}", combined_logs(&agents));

    until("another has taken it over", || !backup.ids().is_empty(), || combined_logs(&agents));
    let others =
        || agents.iter().enumerate().filter(|(index, _)| *index != worker).map(|(_, agent)| agent);
    let successors = others().filter(|agent| agent.said().contains(wording("log.run-taken-over")));
    assert_eq!(successors.count(), 1, "{}", combined_logs(&agents));
    assert!(
        !agents[worker].said().contains(wording("log.snapshot-saved")),
        "{}",
        agents[worker].said()
    );
    until(
        "it says it is not ready",
        || agents[worker].get("/readyz").0 == 503,
        || combined_logs(&agents),
    );
    assert_eq!(agents[worker].get("/livez").0, 200);

    let run_by_other_message = wording("log.schedule-run-by-other-agent");
    proxies[worker].heal();
    agents[worker].says(run_by_other_message);
    until(
        "it is ready again",
        || agents[worker].get("/readyz").0 == 200,
        || combined_logs(&agents),
    );

    let ids = backup.ids();
    assert_eq!(ids.len(), 1, "{}", combined_logs(&agents));
    assert_eq!(by_tick(&backup).len(), 1);
    backup.run(&["verify", &ids[0], "--level", "content"]).ok();
    assert!(
        !agents[worker].said().contains(wording("log.snapshot-saved")),
        "{}",
        agents[worker].said()
    );
    for agent in &mut agents {
        assert!(agent.process().alive(), "{}", agent.said());
    }
}

/// Returns the ID of the member from which the latest snapshot was taken.
fn latest_source_member(backup: &Backup) -> String {
    let details = backup.json(&["snapshot", "show", "latest"]);
    details["manifest"]["source"]["member_id"].as_str().expect("a member").to_owned()
}

#[test]
#[ignore = "extended: slow"]
fn agent_that_loses_its_member_ranks_last_and_saves_from_another_member() {
    let backup = Backup::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agents = beside_each(&backup, &cluster, "@every 2s");
    let proxy = Proxy::start(cluster.endpoints[0].trim_start_matches("http://"), Fault::None);
    agents[0].config["etcd"]["endpoint"] = format!("http://{}", proxy.address).into();
    agents[0].write();
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    until("it is ready", || agents[0].get("/readyz").0 == 200, || combined_logs(&agents));
    until("a snapshot", || !backup.ids().is_empty(), || combined_logs(&agents));

    proxy.cut();
    // The agent can still save from another member, and its status reports this.
    agents[0].says(wording("log.local-member-down"));
    until(
        "the page says so",
        || agents[0].get("/status.json").1.contains("member.own_down"),
        || combined_logs(&agents),
    );
    assert_eq!(agents[0].get("/readyz").0, 200, "{}", agents[0].get("/readyz").1);
    assert_eq!(agents[0].get("/livez").0, 200);
    let count_before = backup.ids().len();
    until("ticks go on", || backup.ids().len() > count_before + 1, || combined_logs(&agents));
    assert!(by_tick(&backup).values().all(|ids| ids.len() == 1), "{:?}", by_tick(&backup));
    let saves_before = agents[0].said().matches(wording("log.snapshot-saved")).count();

    // An agent without its member still saves when it is the only one left.
    agents.drain(1..).for_each(drop);
    let save_count = || agents[0].said().matches(wording("log.snapshot-saved")).count();
    until("it saves from another member", || save_count() > saves_before + 1, || agents[0].said());
    let status = cluster.ask(&["endpoint", "status"]);
    let local_member_id =
        format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().unwrap());
    assert_ne!(latest_source_member(&backup), local_member_id);
    assert!(by_tick(&backup).values().all(|ids| ids.len() == 1), "{:?}", by_tick(&backup));

    proxy.heal();
    agents[0].says(wording("log.member-up"));
    until(
        "it saves from its own",
        || latest_source_member(&backup) == local_member_id,
        || agents[0].said(),
    );
}
