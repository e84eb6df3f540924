//! A mass deletion is found in a real change archive, and the suggested `undelete` reverses it.

use std::path::PathBuf;

use chrono::DateTime;
use etcdr_backup::archive::{Finder, MassDeletion, last_mass_deletion};
use etcdr_repository::{Identities, Location, Repository, StoreOptions};
use etcdr_schemas::ClusterName;
use etcdr_tests::backup::BackupFixture;
use serde_json::json;

use super::{start_archiving, wait_for_archive};

/// Reads the last mass deletion from the change archive.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn read_deletion(backup: &BackupFixture) -> MassDeletion {
    let identities = Identities::read(&[PathBuf::from(backup.path("keys/identity.txt"))]).unwrap();
    let location: Location = backup.repository.parse().unwrap();
    let cluster = ClusterName::default();

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let repository = Repository::open(&location, &StoreOptions::default()).await.unwrap();
        let finder = Finder::new(&repository, &cluster, &identities, chrono::Utc::now());
        last_mass_deletion(&finder, DateTime::UNIX_EPOCH).await.unwrap().unwrap().mass.unwrap()
    })
}

#[test]
#[ignore = "extended: an agent and many etcdctl calls"]
fn suggested_undelete_uses_revision_before_namespace_deletion_timestamp() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let put = |key: &str, deleted_at: Option<&str>| {
        let object =
            json!({"metadata": {"name": "x", "uid": "7", "deletionTimestamp": deleted_at}});
        cluster.put(&format!("/registry/{key}"), object.to_string());
    };
    let delete = |key: &str| cluster.ctl(&["del", &format!("/registry/{key}")]);

    for key in ["namespaces/shop", "secrets/shop/db", "events/blog/e", "secrets/blog/old"] {
        put(key, None);
    }
    delete("secrets/blog/old");

    let before = cluster.revision();
    put("namespaces/shop", Some("2026-12-24T01:43:40Z"));
    for key in ["secrets/shop/db", "events/blog/e", "namespaces/shop"] {
        delete(key);
    }
    wait_for_archive(&cluster, &agents);

    let deletion = read_deletion(&backup);
    assert_eq!(deletion.before.0, before);
    assert_eq!(deletion.keys, ["/registry/namespaces/shop", "/registry/secrets/shop/db"]);
    let hint = format!("get {} ", super::pinned_name(&backup, before));
    backup.run(&["stream", "history", "/"]).assert_ok().assert_stderr(&hint);

    // Selecting by namespace and selecting by prefix restore the same objects.
    let by_prefix = MassDeletion { namespace: None, ..deletion.clone() };
    for arguments in [deletion.undelete_arguments(), by_prefix.undelete_arguments()] {
        let source = format!("@r{before}");
        let mut command = vec!["undelete", &source, "--yes"];
        command.extend(arguments.iter().map(String::as_str));
        backup.run(&command).assert_ok();

        let keys = cluster.ctl(&["get", "/registry/", "--prefix", "--keys-only"]);
        assert_eq!(keys.split_whitespace().collect::<Vec<_>>(), deletion.keys, "{arguments:?}");
        cluster.ctl(&["del", "/registry/", "--prefix"]);
    }
}
