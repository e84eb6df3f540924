//! Tests that `etcdr.json` keeps a valid signature while its recipients change.

use std::sync::Arc;

use etcdr_repository::{InfoSignature, Location, Repository, SigningKey, sign};
use object_store::memory::InMemory;

use crate::support::fault::{FailureMode, Fault, FaultStore};
use crate::support::{AgeKeys, init_test_repository, test_retry_policy, time_at_hour};

/// More requests than a change makes.
const MAX_REQUESTS: u64 = 40;

/// Each round continues with what the last interruption has left.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_changes_leave_a_valid_signature() {
    let store = FaultStore::new(Arc::new(InMemory::new()));
    let signer = SigningKey::parse(&sign::generate().unwrap().secret_file, "test").unwrap();
    let mut repository = init_test_repository(Arc::new(store.clone()), &AgeKeys::new()).await;
    repository.sign_info(&signer, time_at_hour(0)).await.unwrap();

    let mut unfinished_changes = 0;
    for from in (0..=MAX_REQUESTS).chain((0..MAX_REQUESTS).rev()) {
        let recipients = AgeKeys::new().recipients;
        store.set_fault(Some(Fault { from, to: u64::MAX, mode: FailureMode::PermissionDenied }));
        let result =
            repository.change_recipients(&recipients, Some(&signer), time_at_hour(1)).await;
        store.set_fault(None);

        let location = Location::memory();
        let opened = Repository::open_on(Arc::new(store.clone()), &location, test_retry_policy());
        repository = opened.await.unwrap();
        let signature = repository.info_signature(Some(&signer)).await.unwrap();
        assert!(matches!(signature, InfoSignature::Good { .. }), "from {from}: {signature:?}");

        let is_changed = repository.info().recipients == recipients.texts();
        assert!(is_changed || result.is_err(), "from {from}");
        assert!(result.is_ok() || from < MAX_REQUESTS, "the faults do not reach the last request");
        unfinished_changes += u32::from(is_changed && result.is_err());
    }
    assert!(unfinished_changes > 0);
}
