//! With default settings, no command exposes a secret or trusts a stranger.

mod commands;
mod lookalikes;
mod signatures;

use std::fs;
use std::os::unix::fs::{chown, lchown, symlink};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::skip;
use etcdr_tests::trees::remove_tree;
use serde_json::json;

use crate::one_member_cluster;

const STRANGER: u32 = 65534;

#[test]
fn configuration_of_another_user_is_used_only_by_name() {
    let mut backup = BackupFixture::new();
    backup.unset_env("ETCDR_REPOSITORY");
    let (file, target) = (backup.path("etcdr.yaml"), backup.path("target.yaml"));
    let config = json!({"repository": {"url": backup.repository}}).to_string();
    fs::write(&file, &config).unwrap();
    let list = |flags: &[&str], sudo_uid: &str| {
        let mut command = backup.command(&[&["snapshot", "list"], flags].concat());
        run_to_exit(command.env_remove("ETCDR_CONFIG").env("SUDO_UID", sudo_uid), &[])
    };
    list(&[], "").assert_ok();

    if chown(&file, Some(STRANGER), None).is_err() {
        return skip::record("needs root");
    }
    list(&[], "").assert_code(64).assert_stderr("--config");
    list(&[], "1000").assert_code(64);
    list(&[], &STRANGER.to_string()).assert_ok();
    list(&["--config", &file], "").assert_ok();

    // Whoever owns either end of a link chooses the contents.
    for (link_owner, file_owner) in [(STRANGER, 0), (0, STRANGER)] {
        fs::remove_file(&file).unwrap();
        fs::write(&target, &config).unwrap();
        symlink(&target, &file).unwrap();
        lchown(&file, Some(link_owner), None).unwrap();
        chown(&target, Some(file_owner), None).unwrap();
        list(&[], "").assert_code(64);
    }
}

/// Replaces `etcdr.json` with that of an unencrypted repository, as anyone with write access can.
fn disable_encryption(backup: &BackupFixture) {
    let other = backup.path("unencrypted");
    backup.run(&["init", "--repository", &other, "--no-encryption", "--warnings-ok"]).assert_ok();
    fs::copy(format!("{other}/etcdr.json"), backup.object_path("etcdr.json")).unwrap();
    remove_tree(other).unwrap();
}

/// Saves through the agent, and asserts that the repository has only encrypted snapshots.
#[track_caller]
fn assert_agent_encrypts(backup: &BackupFixture, agent: &Agent, case: &str) {
    let socket = format!("unix://{}", backup.path(&format!("{}.sock", agent.name)));
    let save = || backup.run(&["snapshot", "save", "--agent", &socket, "--warnings-ok"]).code == 0;
    wait_until("a snapshot", save, || agent.log());

    let mut images = backup.object_keys();
    images.retain(|key| key.contains("/images/"));
    let is_encrypted =
        |key: &String| fs::read(backup.object_path(key)).unwrap().starts_with(b"age");
    assert!(!images.is_empty() && images.iter().all(is_encrypted), "{case}: {images:?}");
}

#[test]
fn agent_keeps_encrypting_without_a_configured_state_directory() {
    for (is_usable, restarts, loses_snapshots) in
        [(true, true, true), (false, false, true), (false, true, false)]
    {
        let case = format!("usable: {is_usable}, restart: {restarts}, wiped: {loses_snapshots}");
        let mut backup = BackupFixture::new();
        let cluster = one_member_cluster(&mut backup);
        let state = backup.path("agent-state");
        if !is_usable {
            fs::write(&state, "not a directory").unwrap();
        }
        let variable = format!("XDG_STATE_HOME={state}");
        let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
        agent.start_wrapped(&backup, &["env", &variable]);
        assert_agent_encrypts(&backup, &agent, &case);

        if restarts {
            agent.kill();
        }
        if loses_snapshots {
            remove_tree(backup.object_path("default")).unwrap();
            disable_encryption(&backup);
        } else {
            let file = backup.object_path("etcdr.json");
            let mut info: serde_json::Value =
                serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            (info["recipients"], info["unencrypted"]) = (json!([]), json!(true));
            fs::write(file, info.to_string()).unwrap();
        }
        if restarts {
            agent.start_wrapped(&backup, &["env", &variable]);
        }
        assert_agent_encrypts(&backup, &agent, &case);
    }
}
