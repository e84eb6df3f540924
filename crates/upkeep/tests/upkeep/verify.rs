//! Tests that verification reads intact snapshot data once, and attributes each defect to the right
//! level.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use etcdr_backup::verify;
use etcdr_schemas::report::Level;
use etcdr_schemas::{Progress, Sha256Digest};
use object_store::memory::InMemory;

use crate::support::{AgeKeys, save, test_seal_options};

const SNAPSHOT: &[u8] = include_bytes!("../../../../restore-engine/tests/data/busy-3.5.30.db");

/// A progress reporter that counts the passes over the snapshot data.
#[derive(Default)]
struct PassCounter(AtomicU32);

impl Progress for PassCounter {
    fn begin(&self, _: &'static str, _: Option<u64>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn advance(&self, _: u64) {}

    fn end(&self) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn intact_data_is_read_once_and_each_defect_fails_its_own_level() {
    let database = &SNAPSHOT[..SNAPSHOT.len() / 512 * 512];
    let with_digest = |bytes: &[u8]| [bytes, Sha256Digest::of(bytes).as_bytes()].concat();
    let mut renumbered = database.to_vec();
    renumbered.chunks_mut(4096).skip(2).for_each(|page| page[7] = 1);

    // In every case, the stored data matches the checksums in its manifest.
    let cases = [
        (with_digest(database), Level::Structure, 1),
        ([database, &[0; 32]].concat(), Level::Object, 2),
        (with_digest(&renumbered), Level::Content, 2),
    ];
    for (bytes, last_passed, expected_passes) in cases {
        let keys = AgeKeys::new();
        let repository =
            crate::support::init_test_repository(Arc::new(InMemory::new()), &keys).await;
        let manifest = save(&repository, 0, &bytes, test_seal_options(&keys), None).await.unwrap();

        let passes = Arc::new(PassCounter::default());
        let progress = Arc::clone(&passes) as Arc<dyn Progress>;
        let (report, result) =
            verify::image(&repository, &manifest, Level::Structure, &keys.identities, &progress)
                .await;
        result.unwrap();

        assert_eq!(report.passed.last(), Some(&last_passed), "{report:?}");
        assert_eq!(passes.0.load(Ordering::Relaxed), expected_passes, "{report:?}");
    }
}
