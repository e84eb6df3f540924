//! One whole backup cycle on Azurite, Microsoft's emulator of Azure Blob Storage.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::skip;

use crate::reported_hash_kv;
use crate::stream::{restore_exact, start_archiving, wait_for_archive};

#[test]
#[ignore = "extended: needs Azurite, which `make test-azure` starts"]
fn azure_holds_snapshots_and_changes_through_a_prune() {
    let variables =
        ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ENDPOINT"];
    let Ok(container) = std::env::var("ETCDR_TEST_AZURE_CONTAINER") else {
        return skip::record("needs Azurite; run `make test-azure`");
    };
    let env = variables.map(|name| (name, std::env::var(name).unwrap()));
    let mut backup = BackupFixture::with_repository(&format!("az://{container}/cycle"), &env);

    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let mut saved = Vec::new();
    for value in ["one", "two", "three", "four"] {
        saved.push(backup.save());
        cluster.put("/key", value);
    }
    let revision = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let report = backup.run_json(&["prune", "--keep-last", "1", "--grace", "0s"]);
    let count = |total: &str| report["totals"][total].as_u64().unwrap();
    assert!(count("deleted") >= 2 && count("swept") >= 2 && count("withheld") == 0, "{report:#}");
    assert!(!backup.snapshot_ids().contains(&saved[1]));

    backup.run(&["audit", "--level", "semantic"]).assert_ok();
    let restored = restore_exact(&backup, "now", "now");
    assert_eq!(reported_hash_kv(&restored), cluster.hash_kv(revision)[0]);
}
