//! Hosts without kubeadm's manifests, for which `recover` prints the steps.

use std::fs;

use etcdr_tests::namespaces::isolated;
use etcdr_tests::process::{finish, wrapped};
use serde_json::Value;

use super::host::Host;

/// Runs the commands for this host, with a `systemctl` that only prints its arguments.
fn type_in(host: &Host, report: &Value) -> String {
    let commands = report["next"].as_array().unwrap().iter().map(|line| line.as_str().unwrap());
    let commands = commands.collect::<Vec<_>>().join(" && ");
    let script = format!(r#"systemctl() {{ echo "<$*>"; }}; {commands}"#);
    finish(&mut wrapped(&host.place.command(&[]), &["sh", "-c", &script]), &[]).stdout_text()
}

#[test]
fn the_steps_for_systemd_restore_the_chosen_source_and_stop_at_the_first_failure() {
    isolated(|| {
        let mut host = Host::new();
        host.put("one");
        host.save();
        host.put("two");
        host.flush();
        host.power_off();

        let [nowhere, data, config] =
            ["none", "etcd", "host.yaml"].map(|name| host.place.path(name));
        fs::write(&config, format!("etcd: {{endpoint: '{}'}}", host.endpoint)).unwrap();
        let words = ["recover", "--manifests", &nowhere, "--data-dir", &data, "--config", &config];
        host.place.run(&[&words[..], &["--yes"]].concat()).ends_with(21);

        let rows: [(&[&str], _); 3] =
            [(&["--to", "latest~7"], None), (&[], Some("two")), (&["--to", "now"], Some("one"))];
        for (source, value) in rows {
            let output = type_in(&host, &host.place.json(&[&words, source].concat()));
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
fn a_new_k3s_server_must_get_the_saved_token() {
    isolated(|| {
        let mut host = Host::new();
        let token = host.place.dir().join("rancher/k3s/server/token");
        fs::create_dir_all(token.parent().unwrap()).unwrap();
        fs::write(&token, "first").unwrap();
        let config = format!("etcd: {{endpoint: '{}'}}\nfiles: [{token:?}]", host.endpoint);
        fs::write(host.place.path("host.yaml"), config).unwrap();
        host.place.set("ETCDR_CONFIG", &host.place.path("host.yaml"));
        host.put("one");
        host.save();

        host.power_off();
        fs::remove_file(host.manifest()).unwrap();
        fs::write(&token, "second").unwrap();
        let blocked = host.report(&[], 3);
        assert_eq!(blocked["situation"], "other_authorities");

        let command = blocked["instead"]["command"].as_str().unwrap();
        let moved = finish(&mut wrapped(&host.place.command(&[]), &["sh", "-c", command]), &[]);
        // The token is the only file that is missing now, and its path shows the platform.
        assert!(moved.ok().stdout_text().contains("k3s server --cluster-reset"));

        assert!(type_in(&host, &host.report(&[], 0)).contains("Done"));
        assert_eq!(fs::read_to_string(token).unwrap(), "first");
        assert!(host.place.dir().join("etcd-restore.db").exists());
    });
}

#[test]
fn without_any_source_no_restore_is_suggested() {
    isolated(|| {
        let mut host = Host::new();
        host.place.unset("ETCDR_REPOSITORY");
        host.power_off();
        fs::remove_file(host.manifest()).unwrap();

        let report = host.report(&["--data-dir", &host.place.path("none")], 3);
        assert_eq!(report["instructions"], serde_json::json!([]));
    });
}
