//! Two etcdr commands that run concurrently. If one command changes the repository between the
//! other's listing and its reads, the other reports neither a warning nor corruption.
//!
//! The first command uses an S3 server. When it requests a chosen object, the server runs the
//! second command to completion on the bucket's directory before responding.

use std::path::Path;
use std::sync::{Arc, Mutex};

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::{remove_tree, replace_with_copy};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::{Method, StatusCode};

/// A callback that the S3 server runs at most once, when a matching request arrives.
type Hook = Arc<Mutex<Option<Box<dyn FnOnce() + Send>>>>;

/// Starts an S3 server that runs `hook` on the first GET request whose path contains `path_part`.
fn start_s3_with_hook(path_part: &'static str, hook: &Hook) -> S3Server {
    let hook = Arc::clone(hook);
    let rule = move |method: &Method, path: &str| -> Option<StatusCode> {
        if *method == Method::GET
            && path.contains(path_part)
            && let Some(callback) = hook.lock().unwrap().take()
        {
            callback();
        }
        None
    };
    S3Server::start_with(Arc::new(rule), None)
}

/// Runs an etcdr command line on the repository in the directory `root`, and asserts that it
/// succeeds.
fn run_on_directory(root: &Path, config: &str, line: &str) {
    let mut process = command(etcdr_binary());
    process.args(line.split(' ')).env("ETCDR_CONFIG", config);
    process.env("ETCDR_REPOSITORY", format!("file://{}", root.display()));
    let output = run_to_exit(&mut process, &[]);
    assert_eq!(output.code, 0, "{line}: {output:?}");
}

/// The commands under test, each with the part of an object key at which it is interrupted.
const INTERRUPTED_COMMANDS: [(&str, &str); 7] = [
    ("audit --level manifest", "/manifests/"),
    ("audit --level object", "/manifests/"),
    ("audit --level object", "/images/"),
    ("snapshot list", "/manifests/"),
    ("prune --keep-last 4", "/manifests/"),
    ("verify OLDEST --level object", "/images/"),
    ("verify NEWEST --level object", "/images/"),
];

/// The commands that run while a command under test is interrupted.
const CONCURRENT_COMMANDS: [&str; 7] = [
    "prune --keep-last 1",
    "prune --keep-last 1 --grace 1ms",
    "snapshot delete OLDEST --yes",
    "snapshot hold OLDEST --reason x",
    "audit --level manifest",
    "snapshot list",
    "snapshot save --endpoints ENDPOINT",
];

#[test]
#[ignore = "extended: slow"]
fn concurrent_changes_by_another_command_cause_no_warnings() {
    let scratch = BackupFixture::without_repository();
    let cluster = Cluster::new(versions::newest(), 1, &scratch.dir().join("live"));

    for (first, path_part) in INTERRUPTED_COMMANDS {
        let hook = Hook::default();
        let s3 = start_s3_with_hook(path_part, &hook);
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        backup.use_cluster(&cluster);
        let mut ids: Vec<String> = (0..4).map(|_| backup.save()).collect();
        ids.sort();
        let root = s3.bucket_dir().join("etcd");
        let pristine = backup.dir().join("sound");
        replace_with_copy(&root, &pristine);

        for second in CONCURRENT_COMMANDS {
            replace_with_copy(&pristine, &root);
            // Clears the local state and cache, which describe objects from the previous case.
            for state_dir in [".local", ".cache"] {
                drop(remove_tree(backup.path(state_dir)));
            }

            let expand_placeholders = |line: &str| {
                let line = line.replace("OLDEST", &ids[0]).replace("NEWEST", &ids[3]);
                line.replace("ENDPOINT", cluster.endpoint())
            };
            let root = root.clone();
            let line = expand_placeholders(second);
            let config = backup.path("none.yaml");
            std::fs::write(&config, "").unwrap();
            *hook.lock().unwrap() = Some(Box::new(move || run_on_directory(&root, &config, &line)));

            let line = expand_placeholders(first);
            let output = backup.run(&line.split(' ').collect::<Vec<_>>());
            assert!(hook.lock().unwrap().is_none(), "{second} did not run inside {first}");

            // The requested snapshot may have been deleted, which `verify` reports with exit code
            // 21.
            let was_deleted = output.code == 21 && first.starts_with("verify OLDEST");
            assert!(output.code == 0 || was_deleted, "{first} beside {second}: {output:?}");
            for unexpected in [
                "warning:",
                wording("verify.not-checked"),
                wording("verify.damaged"),
                wording("list.damaged-mark"),
            ] {
                assert!(
                    !output.stderr.contains(unexpected),
                    "{first} beside {second}: {}",
                    output.stderr
                );
            }
        }
    }
}

#[test]
fn concurrent_deletion_outside_of_etcdr_is_still_reported() {
    let scratch = BackupFixture::without_repository();
    let cluster = Cluster::new(versions::newest(), 1, &scratch.dir().join("live"));
    let hook = Hook::default();
    let s3 = start_s3_with_hook("/images/", &hook);
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    backup.use_cluster(&cluster);
    let ids: Vec<String> = (0..3).map(|_| backup.save()).collect();

    let manifest = s3.bucket_dir().join(format!("etcd/default/manifests/{}.json", ids[0]));
    let image = s3.bucket_dir().join(format!("etcd/default/images/{}.db.zst.age", ids[0]));
    *hook.lock().unwrap() = Some(Box::new(move || {
        for file in [manifest, image] {
            std::fs::remove_file(file).unwrap();
        }
    }));

    let output = backup.run(&["audit", "--level", "object"]);
    assert!(matches!(output.code, 3 | 20), "no ledger says that it was on purpose: {output:?}");
}
