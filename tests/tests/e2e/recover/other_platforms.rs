//! On hosts without kubeadm's static pod manifests, `recover` prints the steps to run manually.

use std::fs;

use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{run_to_exit, wrap_command};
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

        let cases: [(&[&str], _); 3] =
            [(&["--to", "latest~7"], None), (&[], Some("two")), (&["--to", "now"], Some("one"))];
        for (source, value) in cases {
            let output = run_printed_steps(&host, &host.backup.run_json(&[&args, source].concat()));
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
        assert!(host.backup.dir().join("etcd-restore.db").exists());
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
