//! Every point in time stays restorable while keys and credentials are rotated.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::run_to_exit;
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::{RequestFilter, S3Server};
use hyper::Method;

use super::forks::rotate_key;
use super::outages::timeline_count;
use super::{restore_exact, segment_keys, start_archiving, wait_for_archive};

#[test]
fn new_key_restores_from_a_replica_that_has_both_copies() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    // The order of a snapshot and its copy is random.
    let mut saved = Vec::new();
    for _ in 0..5 {
        cluster.put("/a", "saved");
        backup.save();
        saved.push(format!("@r{}", cluster.revision()));
    }
    cluster.ctl(&["put", "/a", "archived"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let replica = format!("file://{}", backup.path("replica"));
    backup.run(&["init", "--repository", &replica, "--recipient", &backup.recipient()]).assert_ok();
    let copy = ["copy", "--all", "--to", &replica, "--warnings-ok"];
    backup.run(&copy).assert_ok();
    backup.run(&["audit", "--repository", &replica]).assert_ok();
    rotate_key(&mut backup);
    backup.run(&copy).assert_ok();

    for name in saved.iter().map(String::as_str).chain(["now", "latest"]) {
        let get = ["snapshot", "get", name, "/a", "--repository", &replica];
        backup.run(&get).assert_ok();
        backup.run(&[&get[..], &["--snapshot-only"]].concat()).assert_ok();
    }
}

#[test]
fn copy_during_any_step_of_a_rotation_is_completed_by_the_next_one() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    for _ in 0..4 {
        cluster.put("/a", "archived");
        wait_for_archive(&cluster, &agents);
    }
    agents[0].kill();

    let keys = segment_keys(&backup, "live");
    let paths: Vec<_> = keys.iter().map(|key| backup.object_path(key)).collect();
    let read_all = || paths.iter().map(|path| std::fs::read(path).unwrap()).collect::<Vec<_>>();
    let old = read_all();
    rotate_key(&mut backup);
    let new = read_all();
    // An agent has written the last segment with the new key, and the rotation does the others.
    let mut order: Vec<_> = (0..paths.len() - 1).collect();
    order.sort_by_key(|index| (paths[*index].metadata().unwrap().modified().unwrap(), !index));

    for (done, was_copied) in (0..order.len()).flat_map(|done| [(done, false), (done, true)]) {
        let replica = backup.path(&format!("replica-{done}-{was_copied}"));
        let init = ["init", "--repository", &replica, "--recipient", "new/recipient.txt"];
        backup.run(&init).assert_ok();
        let copy_after = |done: usize| {
            for (step, index) in order.iter().enumerate() {
                let contents = if step < done { &new } else { &old };
                std::fs::write(&paths[*index], &contents[*index]).unwrap();
            }
            backup.run(&["copy", "--all", "--to", &replica, "--warnings-ok"]).assert_ok();
        };
        if was_copied {
            copy_after(0);
        }
        copy_after(done);
        copy_after(order.len());

        for (key, expected) in keys.iter().zip(&new) {
            let copy = std::fs::read(format!("{replica}/{key}")).unwrap();
            assert!(copy == *expected, "{key} is outdated in {replica}");
        }
    }
}

#[test]
fn segment_that_is_merged_while_it_is_rotated_is_no_failure() {
    // The writes of each segment. The second is the rotation's, and a merge then deletes it.
    let writes = Mutex::new(Vec::new());
    let root = Arc::new(OnceLock::<PathBuf>::new());
    let server_root = Arc::clone(&root);
    let filter: RequestFilter = Arc::new(move |method: &Method, path: &str| {
        let mut writes = writes.lock().unwrap();
        if method == Method::PUT && path.contains(".seg") {
            writes.push(path.to_owned());
        } else if writes.iter().filter(|written| *written == path).count() == 2 {
            drop(std::fs::remove_file(server_root.get()?.join(&path[1..])));
        }
        None
    });
    let s3 = S3Server::start_with(filter, None);
    root.set(s3.bucket_dir().parent().unwrap().to_owned()).unwrap();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "archived"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    rotate_key(&mut backup);
    let value = backup.run(&["snapshot", "get", "now", "/a"]).assert_ok().stdout_text();
    assert!(value.contains("archived"), "{value}");
}

#[test]
fn archive_follows_a_replaced_credentials_file() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let file = backup.path("store.env");
    let use_address = |address: &str| {
        let lines = s3.env(address).into_iter().map(|(name, value)| format!("{name}={value}\n"));
        std::fs::write(&file, lines.collect::<String>()).unwrap();
    };
    let proxy = Proxy::start(&s3.address, Fault::None);
    use_address(&proxy.address);
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["repository"]["credentials_file"] = file.clone().into();
    });
    cluster.ctl(&["put", "/a", "before"]);
    wait_for_archive(&cluster, &agents);

    use_address(&s3.address);
    proxy.cut();
    cluster.ctl(&["put", "/a", "after"]);
    wait_for_archive(&cluster, &agents);
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());
}

/// The agent keeps running, and the timeline has more segments under the old keys than a reader
/// tries at its start.
#[test]
#[ignore = "extended: slow"]
fn new_keys_alone_restore_now_once_the_agent_has_saved() {
    let mut backup = BackupFixture::new();
    let signing_key = backup.path("keys/signing.key");
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = signing_key.clone().into();
    });
    let write = || {
        cluster.put("/a", "value");
        wait_for_archive(&cluster, &agents)
    };
    let before = (0..18).map(|_| write()).max().unwrap();

    backup.run(&["keygen", "--dir", "new"]).assert_ok();
    backup.run(&["key", "replace", "new/recipient.txt"]).assert_ok();
    std::fs::rename(backup.path("new/signing.key"), signing_key).unwrap();
    let agent = format!("unix://{}", backup.path("one.sock"));
    backup.run(&["snapshot", "save", "--agent", &agent, "--warnings-ok"]).assert_ok();

    // Each restore runs on a host that has never seen the repository.
    let restore = |keys: &str, code| {
        let home = tempfile::tempdir().unwrap();
        let mut restore = backup.command(&["restore", "now", "--bump-revision=0", "-o", "json"]);
        restore.arg(format!("--identity={keys}/identity.txt")).env("HOME", home.path());
        restore.arg(format!("--public-key={keys}/signing.pub"));
        restore.arg("--data-dir").arg(home.path().join("etcd"));
        run_to_exit(&mut restore, &[]).assert_code(code)
    };
    assert_eq!(restore("new", 0).json()["hash_kv"]["revision"], before);
    let after = write();
    assert_eq!(restore("new", 0).json()["hash_kv"]["revision"], after);
    restore("keys", 21).assert_stderr(segment_keys(&backup, "live").last().unwrap());
}

/// The snapshot is ahead of the archive, so only their records can place it on the timeline.
#[test]
fn new_key_alone_restores_now_from_a_snapshot_with_unarchived_changes() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.put("/a", "under the lost key");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    backup.run(&["keygen", "--dir", "new"]).assert_ok();
    backup.run(&["key", "replace", "new/recipient.txt"]).assert_ok();
    cluster.put("/a", "before the snapshot");
    backup.save();
    agents[0].start(&backup);
    cluster.put("/a", "after the snapshot");
    let last = wait_for_archive(&cluster, &agents);

    backup.set_env("ETCDR_IDENTITY", &backup.path("new/identity.txt"));
    assert_eq!(restore_exact(&backup, "now", "m0")["hash_kv"]["revision"], last);
}

#[test]
fn timeline_under_an_untrusted_key_is_named_if_it_is_newer() {
    let mut backup = BackupFixture::new();
    let signing_key = backup.path("keys/signing.key");
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = signing_key.into();
    });
    cluster.ctl(&["put", "/a", "trusted"]);
    let trusted = wait_for_archive(&cluster, &agents);
    backup.run(&["keygen", "--dir", "new"]).assert_ok();
    backup.run(&["snapshot", "save", "--signing-key=new/signing.key", "--warnings-ok"]).assert_ok();
    cluster.ctl(&["put", "/a", "untrusted"]);
    wait_for_archive(&cluster, &agents);

    backup.set_env("XDG_STATE_HOME", &backup.path("new-host"));
    backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("new/signing.pub"));
    let receipt = restore_exact(&backup, "now", "m0");
    assert_eq!(receipt["hash_kv"]["revision"], trusted);
    let names: Vec<_> =
        receipt["unevaluated"].as_array().unwrap().iter().map(|it| &it["name"]).collect();
    assert_eq!(names, [segment_keys(&backup, "live").last().unwrap().as_str()]);
}
