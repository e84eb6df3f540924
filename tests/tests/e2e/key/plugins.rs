//! Keys that an age plugin holds, tested with a stand-in plugin.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::workload::write_bulk;

const RECIPIENT: &str = "age1standin1qqqqqqqqz5nh3f";
const IDENTITY: &str = "AGE-PLUGIN-STANDIN-1QQQQQQQQF749KX";

/// Speaks both halves of age's plugin protocol, and stores the file key without encrypting it.
const PLUGIN: &str = r#"#!/bin/sh
while read -r line; do
    case $line in
        '-> wrap-file-key') read -r key; reply='recipient-stanza 0 standin' ;;
        '-> recipient-stanza 0 standin') read -r key; reply='file-key 0' ;;
        '-> done') read -r line; break ;;
    esac
done
if [ -n "$reply" ]; then
    printf '%s\n' "-> $reply" "$key"
    read -r line
    read -r line
fi
printf '%s\n\n' '-> done'
"#;

#[test]
fn plugin_key_encrypts_and_decrypts_and_a_missing_plugin_is_named() {
    let mut backup = BackupFixture::without_repository();
    let plugin = backup.path("age-plugin-standin");
    fs::write(&plugin, PLUGIN).unwrap();
    fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(backup.path("plugin-recipient.txt"), RECIPIENT).unwrap();
    fs::write(backup.path("plugin-identity.txt"), IDENTITY).unwrap();
    backup.set_env("PATH", &backup.path(""));
    backup.unset_env("ETCDR_IDENTITY");

    let source = SourceSnapshot::for_version(versions::newest());
    let import = ["snapshot", "import", source.file.to_str().unwrap()];
    let verify =
        |identity| backup.run(&["verify", "latest", "--level", "content", "--identity", identity]);
    backup
        .run(&["init", "--recipient", "plugin-recipient.txt", "--recipient", "keys/recipient.txt"])
        .assert_ok();
    backup.run(&import).assert_ok();
    backup.run(&["key", "test", "--identity", "plugin-identity.txt"]).assert_ok();
    verify("plugin-identity.txt").assert_ok();

    fs::remove_file(plugin).unwrap();
    for output in [backup.run(&import), verify("plugin-identity.txt")] {
        output.assert_code(etcdr_schemas::ExitCode::Key as i32).assert_stderr("age-plugin-standin");
    }
    assert_eq!(backup.snapshot_ids().len(), 1);
    verify("keys/identity.txt").assert_ok();
}

/// A hardware key may need a touch for each.
#[test]
fn each_command_unwraps_the_key_of_a_snapshot_once() {
    let mut backup = BackupFixture::without_repository();
    let counting = "case $1 in *identity*) echo >>\"$HOME/unwrapped\";; esac\nwhile read";
    let plugin = backup.path("age-plugin-standin");
    fs::write(&plugin, PLUGIN.replacen("while read", counting, 1)).unwrap();
    fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(backup.path("plugin-recipient.txt"), RECIPIENT).unwrap();
    fs::write(backup.path("plugin-identity.txt"), IDENTITY).unwrap();
    backup.set_env("PATH", &backup.path(""));
    backup.set_env("HOME", &backup.path(""));
    backup.set_env("ETCDR_IDENTITY", &backup.path("plugin-identity.txt"));
    backup.run(&["init", "--recipient", "plugin-recipient.txt"]).assert_ok();
    let cluster = crate::one_member_cluster(&mut backup);
    write_bulk(&cluster, 1, 10);
    backup.save();

    for line in ["verify latest --level=semantic", "restore latest --name=m --data-dir=data"] {
        fs::write(backup.path("unwrapped"), "").unwrap();
        backup.run(&line.split(' ').collect::<Vec<_>>()).assert_ok();
        assert_eq!(fs::read_to_string(backup.path("unwrapped")).unwrap(), "\n", "{line}");
    }
}

#[test]
fn rotation_and_audit_run_one_plugin_at_a_time() {
    let mut backup = BackupFixture::without_repository();
    // Like a hardware key, this plugin fails while another instance is decrypting.
    let exclusive = "case $1 in *identity*)
        /bin/mkdir \"$HOME/busy\" || exit 1; /bin/sleep 0.1; /bin/rmdir \"$HOME/busy\";;
        esac\nwhile read";
    let plugin = backup.path("age-plugin-standin");
    fs::write(&plugin, PLUGIN.replacen("while read", exclusive, 1)).unwrap();
    fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(backup.path("plugin-recipient.txt"), RECIPIENT).unwrap();
    fs::write(backup.path("plugin-identity.txt"), IDENTITY).unwrap();
    backup.set_env("PATH", &backup.path(""));
    backup.set_env("ETCDR_IDENTITY", &backup.path("plugin-identity.txt"));
    backup.run(&["init", "--recipient", "plugin-recipient.txt"]).assert_ok();
    let _cluster = crate::one_member_cluster(&mut backup);
    for _ in 0..3 {
        backup.save();
    }

    assert_eq!(backup.run_json(&["audit", "--level=content"])["totals"]["good"], 3);
    backup.run(&["key", "replace", "keys/recipient.txt", "--warnings-ok"]).assert_ok();
    let keys = ["--identity=plugin-identity.txt", "--identity=keys/identity.txt"];
    let report = backup.run_json(&[&["key", "rotate"], &keys[..]].concat());
    let rows = report["snapshots"].as_array().unwrap().iter();
    assert_eq!(rows.filter(|row| row["outcome"] == "rotated").count(), 3, "{report}");
}
