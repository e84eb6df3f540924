//! Preflight checks, which reject a recovery before anything is stopped.

use std::fs;

use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::wording::{wording, wording_with};

use super::host::Host;
use crate::encodings::ENCRYPTED_INVENTED;
use crate::undelete::ENCRYPTED_OBJECT;

#[test]
fn failed_preflight_is_reported_and_changes_nothing() {
    run_isolated(|| {
        let host = Host::new();
        host.put("one");
        host.run(&["--undo", "--yes"])
            .assert_code(21)
            .assert_stderr(wording("recover.nothing-to-undo"));
        host.run(&["--to", "latest~7", "--restore", "--yes"]).assert_code(21);
        host.run(&["--join", &host.endpoint, "--wait", "--yes"])
            .assert_code(1)
            .assert_stderr(wording("recover.join-self"));

        host.save();
        let manifests = host.manifest().with_file_name("");
        let original = fs::read_to_string(host.manifest()).unwrap();
        let cases = [
            ("etcd.yaml.bak", original.clone(), "etcd.yaml.bak"),
            (
                "kube-apiserver.yaml",
                "- --client-ca-file=/no/ca.crt".into(),
                &wording_with("recover.file-missing", &[&"ca.crt"]),
            ),
            ("kube-apiserver.yaml", "{".into(), wording("recover.invalid-manifest")),
        ];
        for (name, text, reason) in cases {
            fs::write(manifests.join(name), text).unwrap();
            for mode in ["--dry-run", "--yes"] {
                host.run(&["--restore", mode]).assert_code(21).assert_stderr(reason);
            }
            fs::remove_file(manifests.join(name)).expect("the manifest is in place");
        }

        assert_eq!(host.value(), "one");
        assert_eq!(fs::read_to_string(host.manifest()).unwrap(), original);
    });
}

#[test]
fn printed_commands_keep_the_flags_of_the_request() {
    run_isolated(|| {
        let host = Host::new();
        host.save();
        let text = host.run(&["--restore", "--cluster", "default"]).assert_ok().stdout_text();
        let manifests = host.backup.path("kubernetes/manifests");
        let suggested_flags = format!("--restore --yes --cluster default --manifests {manifests}");
        assert!(text.contains(&suggested_flags), "{text}");
    });
}

#[test]
fn dry_run_checks_encryption_keys_by_their_secret_values() {
    run_isolated(|| {
        let host = Host::new();
        let secret = "/registry/secrets/default/db";
        // An old version of the Secret, encrypted with a retired key, is ignored.
        host.ctl(&["put", secret, "k8s:enc:aescbc:v1:retired:xxxxxxxxxxxxxxxx"]).assert_ok();
        host.ctl_with_input(&["put", secret], ENCRYPTED_OBJECT).assert_ok();
        host.save();

        let config = host.backup.path("encryption.yaml");
        let api_server = format!(
            "spec:
              containers:
              - command: [kube-apiserver, --encryption-provider-config, /keys/encryption.yaml]
                volumeMounts: [{{name: keys, mountPath: /keys}}]
              volumes: [{{name: keys, hostPath: {{path: {}}}}}]",
            host.backup.path("")
        );
        fs::write(host.manifest().with_file_name("kube-apiserver.yaml"), api_server).unwrap();

        let correct_secret = "MDEyMzQ1Njc4OWFiY2RlZg==";
        let wrong_secret = "ZmVkY2JhOTg3NjU0MzIxMA==";
        let yaml = |name: &str, secret: &str| {
            format!(
                "resources:\n- resources: [secrets]\n  providers:\n  - aescbc:\n      keys:\n      \
                 - name: {name}\n        secret: {secret}\n"
            )
        };
        let key =
            serde_json::json!({"aescbc": {"keys": [{"name": "old", "secret": correct_secret}]}});
        let json =
            serde_json::json!({"resources": [{"resources": ["secrets"], "providers": [key]}]});
        let cases = [
            (yaml("old", correct_secret), 3),
            (yaml("old # since May", correct_secret), 3),
            (json.to_string(), 3),
            (yaml("old", wrong_secret), 12),
            (yaml("new", correct_secret), 12),
        ];
        for (text, code) in cases {
            fs::write(&config, &text).unwrap();
            assert_eq!(host.run(&["--dry-run"]).code, code, "{text}");
        }

        // While the preflight fails, no command is suggested.
        let preview = host.report(&["--restore"], 3);
        assert_eq!(preview["instructions"], serde_json::json!([]));
        host.run(&["--restore", "--yes"]).assert_code(12).assert_stderr("aescbc:v1 old");
        assert!(host.manifest().exists());

        // An unknown encoding is no sign of a wrong key.
        host.ctl_with_input(&["put", secret], ENCRYPTED_INVENTED).assert_ok();
        host.save();
        fs::write(&config, yaml("old", correct_secret)).unwrap();
        host.run(&["--dry-run"]).assert_code(3).assert_stderr(wording("recover.keys-unchecked"));
    });
}

#[test]
fn api_servers_on_other_hosts_are_left_to_the_operator() {
    run_isolated(|| {
        let host = Host::new();
        let object = b"k8s\0\n\t\n\x02v1\x12\x03Foo";
        host.ctl_with_input(&["put", "/registry/configmaps/default/a"], object).assert_ok();
        host.put("one");
        host.save();
        host.put("two");

        let rollback = ["--to", "latest", "--restore"];
        host.run(&[&rollback[..], &["--yes"]].concat()).assert_code(21);
        assert_eq!(host.value(), "two");

        let preview = host.report(&rollback, 0);
        let first = preview["instructions"][0]["why"].as_str().unwrap();
        assert!(first.contains("kube-apiserver"), "{preview:#}");

        let text = host.run_suggested_command(&preview).assert_code(3).stdout_text();
        assert!(text.contains("Start the API servers") && !text.contains("and the API"), "{text}");
        assert_eq!(host.value(), "one");
    });
}
