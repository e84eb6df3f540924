//! Changes around a healthy member: a new address, a new etcdr binary, enabled authentication, and
//! a port that is temporarily in use.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::process::{find_processes, run};
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::{
    etcdctl, start_single_node, start_three_nodes, try_etcdctl, wait_for_member_id,
    wait_until_serving,
};

/// Configures a new peer URL for a node, as if its host had a new address, and returns that URL.
fn change_peer_url(node: &mut Node) -> String {
    let url = format!("http://127.0.0.1:{}", free_port());
    for flag in ["listen-peer-urls", "initial-advertise-peer-urls"] {
        node.config["node"]["flags"][flag] = json!(url);
    }
    node.write_config();
    url
}

fn peer_urls(version: &EtcdVersion, node: &Node) -> Vec<String> {
    let output = try_etcdctl(version, node, &["member", "list", "--write-out=json"]);
    let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let members = list["members"].as_array().cloned().unwrap_or_default();
    members.iter().filter_map(|member| Some(member["peerURLs"][0].as_str()?.to_owned())).collect()
}

#[test]
#[ignore = "extended: slow"]
fn cluster_survives_a_rolling_change_of_addresses() {
    for version in versions::versions() {
        let backup = BackupFixture::new();
        let mut nodes = start_three_nodes(&backup, version, "fail");
        nodes.iter().for_each(|node| {
            wait_for_member_id(node);
        });

        for index in [2, 1, 0] {
            nodes[index].stop();
            let url = change_peer_url(&mut nodes[index]);
            nodes[index].start(&backup);
            let other = &nodes[(index + 1) % 3];
            let is_updated = || peer_urls(version, other).contains(&url);
            wait_until("the others know its new address", is_updated, || nodes[index].log());
            wait_until_serving(version, &nodes[index]);
        }

        // After a restart, the cluster no longer depends on any old address.
        nodes[0].stop();
        nodes[0].start(&backup);
        nodes.iter().for_each(|node| wait_until_serving(version, node));
        assert_eq!(nodes[0].status()["why"], wording("node.healthy"));
        nodes.iter_mut().for_each(Node::stop);
    }
}

#[test]
#[ignore = "extended: slow"]
fn members_report_when_all_addresses_changed_at_once() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = start_three_nodes(&backup, version, "fail");
    let mut old_urls = Vec::new();
    for node in &mut nodes {
        wait_for_member_id(node);
        node.stop();
        old_urls
            .push(node.config["node"]["flags"]["listen-peer-urls"].as_str().unwrap().to_owned());
        change_peer_url(node);
    }

    for (node, old_url) in nodes.iter_mut().zip(&old_urls) {
        node.start(&backup);
        node.wait_for_phase("running", &wording_with("node.address-changed", &[&old_url]));
        assert!(node.status()["next"].as_str().unwrap().contains(wording("node.restore-address")));
    }

    // Follows the supervisor's advice to listen on the old address as well.
    for (node, old_url) in nodes.iter_mut().zip(&old_urls) {
        node.stop();
        let flag = &mut node.config["node"]["flags"]["listen-peer-urls"];
        *flag = json!(format!("{},{old_url}", flag.as_str().unwrap()));
        node.write_config();
        node.start(&backup);
    }

    let is_updated = || old_urls.iter().all(|url| !peer_urls(version, &nodes[0]).contains(url));
    nodes.iter().for_each(|node| wait_until_serving(version, node));
    wait_until("all know the new addresses", is_updated, || nodes[0].log());
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "extended: slow"]
fn rejoining_member_is_promoted_when_authentication_is_enabled() {
    for version in versions::versions() {
        let backup = BackupFixture::new();
        fs::write(backup.path("password"), "secret\n").unwrap();
        let mut nodes = Node::new_cluster(&backup, version, &["a", "b", "c"]);
        for node in &mut nodes {
            node.config["etcd"]["user"] = json!("root");
            node.config["etcd"]["password_file"] = json!(backup.path("password"));
            node.config["node"]["on_data_loss"] = json!("join");
            node.write_config();
            node.start(&backup);
        }
        nodes.iter().for_each(|node| wait_until_serving(version, node));

        for args in [
            &["user", "add", "root:secret"][..],
            &["role", "add", "root"],
            &["user", "grant-role", "root", "root"],
            &["auth", "enable"],
        ] {
            // The result is ignored, because newer versions already have the root role.
            let _ = etcdctl(version, &nodes[0], args);
        }
        assert_ne!(etcdctl(version, &nodes[0], &["get", "k"]).code, 0, "nobody needs a password");

        let old_id = wait_for_member_id(&nodes[2]);
        nodes[2].kill_etcd_and_delete_data();
        let is_replaced = || {
            let args = ["--user=root:secret", "member", "list", "--write-out=json"];
            let output = try_etcdctl(version, &nodes[0], &args);
            let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let members = list["members"].as_array().cloned().unwrap_or_default();
            let voters = members.iter().filter(|member| member["isLearner"] != true);
            let ids: Vec<_> = voters.filter_map(|member| member["ID"].as_u64()).collect();
            ids.len() == 3 && !ids.contains(&old_id)
        };
        wait_until("there are three voters again", is_replaced, || nodes[2].log());
        nodes[2].wait_for_phase("running", wording("node.healthy"));
        nodes.iter_mut().for_each(Node::stop);
    }
}

/// The supervisor keeps retrying, so that no operator has to run `node retry`.
#[test]
fn etcd_starts_automatically_once_its_port_is_free() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    let address = node.client_url.trim_start_matches("http://").to_owned();
    let occupied_port = TcpListener::bind(&address).unwrap();
    node.config["node"]["restarts"] = json!(1);
    node.write_config();

    node.start(&backup);
    node.wait_for_phase("waiting", &wording_with("node.crash-loop-port-in-use", &[&2, &address]));

    drop(occupied_port);
    wait_until_serving(version, &node);
    node.stop();
}

/// With either `on_supervisor_death` setting, a reload switches to the installed etcdr binary and
/// keeps etcd running.
#[test]
#[ignore = "extended: slow"]
fn reload_switches_to_the_new_binary_and_keeps_etcd_running() {
    for on_death in ["run_on", "stop"] {
        let backup = BackupFixture::new();
        let version = versions::newest();
        let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
        node.config["node"]["on_supervisor_death"] = json!(on_death);
        node.write_config();

        let installed = backup.path("etcdr-installed");
        let staged = backup.path("etcdr-unpacked");
        let releases = ["etcdr-1", "etcdr-2"].map(|name| backup.path(name));
        // A process that another test forks could keep a copy made here open, and so unexecutable.
        for release in &releases {
            run(Path::new("cp"), &[etcdr_binary(), Path::new(release)]).assert_ok();
        }
        fs::hard_link(&releases[0], &installed).unwrap();

        let script = format!("shift; exec {installed} \"$@\"");
        node.start_wrapped(&backup, &["/bin/sh", "-c", &script, "sh"]);
        node.wait_for_phase("running", "");
        wait_until_serving(version, &node);
        wait_for_member_id(&node);

        let etcd_pid = node.etcd_pid().unwrap();
        let supervisor_pid = node.process().id();
        let running_binary =
            || fs::read_link(format!("/proc/{supervisor_pid}/exe")).unwrap().display().to_string();
        let start_count = |node: &Node| node.log().matches("config=").count();
        for round in 1..=2 {
            // Replaces the binary with a rename, as a package manager does.
            fs::hard_link(&releases[round % 2], &staged).unwrap();
            fs::rename(&staged, &installed).unwrap();
            assert!(running_binary().ends_with("(deleted)"), "{}", running_binary());

            let before = start_count(&node);
            node.reload();
            let is_reloaded = || start_count(&node) > before && running_binary() == installed;
            wait_until("the new program runs", is_reloaded, || node.log());
            node.wait_for_phase("running", "");
            assert_eq!(
                node.etcd_pid(),
                Some(etcd_pid),
                "{on_death}, round {round}: {}",
                node.log()
            );
            wait_until_serving(version, &node);
        }

        // A reload with an invalid configuration is rejected.
        let valid_config = node.config.clone();
        node.config["agent"]["no_such_key"] = json!(1);
        node.write_config();
        node.process().signal("HUP");
        let is_rejected = || node.log().contains(wording("node.reload-rejected"));
        wait_until("the reload is refused", is_rejected, || node.log());
        node.config = valid_config;
        node.write_config();
        assert!(node.process().is_running(), "{}", node.log());
        assert_eq!(node.etcd_pid(), Some(etcd_pid), "{:#}\n{}", node.status(), node.log());

        node.stop();
        assert!(!Path::new(&format!("/proc/{etcd_pid}")).exists(), "etcd ends with its node");
    }
}

/// A new supervisor is told to stop before it has found the etcd that its predecessor left running.
#[test]
#[ignore = "extended: slow"]
fn stop_during_supervisor_startup_also_stops_etcd() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let mut node = start_single_node(&backup, version);
    for delay in [0, 1, 5, 20, 60, 150, 400] {
        let etcd_pid = node.etcd_pid().unwrap();
        node.kill();
        node.start(&backup);
        node.wait_for_signal_handler();
        sleep(Duration::from_millis(delay));
        node.stop();

        let has_exited = !Path::new(&format!("/proc/{etcd_pid}/exe")).exists();
        assert!(has_exited, "after {delay} ms, etcd runs on: {}", node.log());
        let remaining_processes = find_processes(&node.data_dir().display().to_string());
        assert!(remaining_processes.is_empty(), "after {delay} ms: {remaining_processes:?}");

        node.start(&backup);
        node.wait_for_phase("running", "");
        wait_until_serving(version, &node);
    }
    node.stop();
}
