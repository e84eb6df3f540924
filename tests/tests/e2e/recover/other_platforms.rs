//! On hosts without kubeadm's static pod manifests, `recover` prints the steps to run manually.

use std::fs;
use std::process::Command;

use etcdr_tests::backup::files_under;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{run, run_to_exit, wrap_command};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::newest;
use serde_json::Value;

use super::host::Host;

/// Runs the commands that a report suggests, with a stub `systemctl` that only prints its
/// arguments. Returns their stdout.
fn run_printed_steps(host: &Host, report: &Value) -> String {
    let commands = report["next"].as_array().unwrap().iter().map(|line| line.as_str().unwrap());
    let commands = commands.collect::<Vec<_>>().join(" && ");
    let script = format!(r#"systemctl() {{ echo "<$*>"; }}; {commands}"#);
    run_to_exit(&mut wrap_command(&host.backup.command(&[]), &["sh", "-c", &script]), &[])
        .stdout_text()
}

#[test]
fn systemd_steps_restore_the_chosen_source_and_stop_at_the_first_failure() {
    run_isolated(|| {
        let mut host = Host::new();
        host.put("one");
        host.save();
        host.put("two");
        host.wait_for_flush();
        host.power_off();

        let [missing_dir, data_dir, config] =
            ["none", "etcd", "host.yaml"].map(|name| host.backup.path(name));
        fs::write(&config, format!("etcd: {{endpoint: '{}'}}", host.endpoint)).unwrap();
        let args =
            ["recover", "--manifests", &missing_dir, "--data-dir", &data_dir, "--config", &config];
        host.backup.run(&[&args[..], &["--yes"]].concat()).assert_code(21);
        let steps = host.backup.run_json(&args)["instructions"].to_string();
        assert!(!steps.contains("systemctl") && steps.contains("first try to start"), "{steps}");

        let args = [&args[..], &["--unit", "etcd"]].concat();

        let cases: [(&[&str], _); 3] =
            [(&["--to", "latest~7"], None), (&[], Some("two")), (&["--to", "now"], Some("one"))];
        for (source, value) in cases {
            let output =
                run_printed_steps(&host, &host.backup.run_json(&[&args[..], source].concat()));
            assert_eq!(output.contains("<stop etcd>"), value.is_some(), "{output}");
            assert_eq!(output.contains("<start etcd>"), value.is_some(), "{output}");

            if let Some(value) = value {
                host.power_on();
                host.wait_for_etcd();
                assert_eq!(host.value(), value);
                host.power_off();
            }
        }
    });
}

#[test]
fn new_k3s_server_must_use_the_saved_token() {
    run_isolated(|| {
        let mut host = Host::new();
        let token = host.backup.dir().join("rancher/k3s/server/token");
        fs::create_dir_all(token.parent().unwrap()).unwrap();
        fs::write(&token, "first").unwrap();
        let config = format!("etcd: {{endpoint: '{}'}}\nfiles: [{token:?}]", host.endpoint);
        fs::write(host.backup.path("host.yaml"), config).unwrap();
        host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
        host.put("one");
        host.save();

        host.power_off();
        fs::remove_file(host.manifest()).unwrap();
        fs::write(&token, "second").unwrap();
        let blocked = host.report(&[], 3);
        assert_eq!(blocked["situation"], "other_authorities");

        let command = blocked["instead"]["command"].as_str().unwrap();
        let moved =
            run_to_exit(&mut wrap_command(&host.backup.command(&[]), &["sh", "-c", command]), &[]);
        // Only the token is missing at this point, and its path identifies the platform as k3s.
        assert!(moved.assert_ok().stdout_text().contains("k3s server --cluster-reset"));

        assert!(run_printed_steps(&host, &host.report(&[], 0)).contains("Done"));
        assert_eq!(fs::read_to_string(token).unwrap(), "first");
        // k3s restores the file with the library behind `etcdutl snapshot restore`.
        let [file, data_dir] = ["etcd-restore.db", "reset"].map(|name| host.backup.path(name));
        run(&newest().restore_tool(), &["snapshot", "restore", &file, "--data-dir", &data_dir])
            .assert_ok();
        let members = vec![TestMember::new("default", data_dir.into())];
        let cluster = Cluster::from_members(newest(), members, ClusterSettings::default());
        assert!(cluster.revision() > 1_000_000_000);
        assert_eq!(cluster.ctl(&["get", "a"]), "a\none\n");
        assert_ne!(cluster.ctl_at(cluster.endpoint(), &["get", "a", "--rev", "2"]).code, 0);
    });
}

#[test]
fn server_gets_its_own_files_or_only_the_shared_token() {
    run_isolated(|| {
        let mut host = Host::new();
        let root = host.backup.dir().join("rancher/k3s/server");
        let config = format!("etcd: {{endpoint: '{}'}}\nfiles: [{root:?}]", host.endpoint);
        fs::write(host.backup.path("host.yaml"), config).unwrap();
        host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
        let run_on = |name: &str, command: &Command| {
            let script = format!("echo {name} >/proc/sys/kernel/hostname && exec \"$@\"");
            let wrapper = ["unshare", "--uts", "sh", "-c", &script, "sh"];
            run_to_exit(&mut wrap_command(command, &wrapper), &[]).assert_ok()
        };

        for name in ["server-1", "server-2"] {
            fs::create_dir_all(&root).unwrap();
            fs::write(root.join("token"), "shared").unwrap();
            fs::write(root.join(format!("{name}.yaml")), name).unwrap();
            host.put(name);
            run_on(name, &host.etcdr(&["snapshot", "save"]));
            remove_tree(&root).unwrap();
        }

        let manifests = host.backup.path("none");
        let restore_files = host.etcdr(&["recover", "--manifests", &manifests, "--files", "--yes"]);
        let cases: [(_, &[&str]); 3] = [
            ("server-1", &["server-1.yaml", "token"]),
            ("Server-2.example", &["server-2.yaml", "token"]),
            ("server-3", &["token"]),
        ];
        for (name, expected) in cases {
            run_on(name, &restore_files);
            assert_eq!(files_under(&root), expected, "{name}");
            remove_tree(&root).unwrap();
        }
    });
}

#[test]
fn control_plane_host_gets_its_files_and_is_sent_to_the_external_etcd() {
    run_isolated(|| {
        let mut host = Host::new();
        let api_server = host.manifest().with_file_name("kube-apiserver.yaml");
        host.put("one");
        host.save();

        fs::write(&api_server, "['--etcd-servers=https://192.0.2.1:2379']").unwrap();
        let config = format!("etcd: {{endpoint: '{}'}}\nfiles: [{api_server:?}]", host.endpoint);
        fs::write(host.backup.path("host.yaml"), config).unwrap();
        host.backup.set_env("ETCDR_CONFIG", &host.backup.path("host.yaml"));
        host.save();
        host.power_off();
        fs::remove_file(host.manifest()).unwrap();

        let report = host.report(&[], 3);
        assert_eq!(report["situation"], "etcd_elsewhere");
        let [step] = &report["instructions"].as_array().unwrap()[..] else { panic!("{report:#}") };
        assert!(step["why"].as_str().unwrap().contains("192.0.2.1"), "{report:#}");
        host.run(&["--yes"]).assert_code(21);

        fs::remove_file(&api_server).unwrap();
        let report = host.report(&[], 3);
        assert_eq!(report["situation"], "etcd_elsewhere");
        assert!(report["instructions"][0]["commands"][0].as_str().unwrap().contains("--files"));
        host.run(&["--files", "--yes"]).assert_ok();
        assert!(api_server.exists());
    });
}

#[test]
fn without_any_source_no_restore_is_suggested() {
    run_isolated(|| {
        let mut host = Host::new();
        host.backup.unset_env("ETCDR_REPOSITORY");
        host.power_off();
        fs::remove_file(host.manifest()).unwrap();

        let report = host.report(&["--data-dir", &host.backup.path("none")], 3);
        assert_eq!(report["instructions"], serde_json::json!([]));
    });
}
