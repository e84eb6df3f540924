//! Finds the keys whose stored values differ between two keyspaces.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_restore_engine::kubernetes::{
    self, ComparedState, Continuation, KeyFilter, Summarize, VisitDifference,
};
use etcdr_restore_engine::plan::Selection;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// Two keyspaces that are being compared.
pub(crate) struct KeyComparison {
    before: Keyspace,
    after: Keyspace,
    restored: Selection,
    continuation: Option<Continuation>,
    downloads: Mutex<JoinSet<()>>,
    stops_downloads: Arc<AtomicBool>,
    runtime: Handle,
}

/// The keys of one comparison, and what is kept of their values.
pub(crate) struct KeptValues<'a, S> {
    pub(crate) includes: &'a KeyFilter<'a>,
    /// Selects the keys for which a checksum is not enough.
    pub(crate) needs_value: &'a KeyFilter<'a>,
    /// The memory for the values of each keyspace. Further ones are summarized.
    pub(crate) max_bytes: usize,
    pub(crate) summarize: &'a Summarize<'a, S>,
}

impl KeyComparison {
    /// Starts to download what the comparison needs. Keys of `before` that `restored` excludes
    /// count as absent, as they would be after a restore.
    pub(crate) fn start(before: &Keyspace, after: &Keyspace, restored: &Selection) -> Self {
        let continuation =
            if restored.has_all_keys() { after.continuation_of(before) } else { None };

        // The changes are scanned first, which leaves time to download the snapshot.
        let mut downloads = JoinSet::new();
        let stops_downloads = Arc::new(AtomicBool::new(false));
        if continuation.is_some() {
            downloads.spawn(before.clone().download_ahead(Arc::clone(&stops_downloads)));
        }
        Self {
            before: before.clone(),
            after: after.clone(),
            restored: restored.clone(),
            continuation,
            downloads: Mutex::new(downloads),
            stops_downloads,
            runtime: Handle::current(),
        }
    }

    /// Visits the keys that differ, and returns the number of included keys. This function blocks.
    pub(crate) fn visit<S: Send>(
        &self,
        kept: &KeptValues<'_, S>,
        visit: &mut VisitDifference<'_, S>,
    ) -> etcdr_restore_engine::Result<u64> {
        let KeptValues { includes, needs_value, max_bytes, summarize } = *kept;
        let open_before = || {
            // A chunk whose download is aborted would be downloaded twice.
            self.stops_downloads.store(true, Ordering::Relaxed);
            let mut downloads = self.downloads.lock().unwrap_or_else(PoisonError::into_inner);
            self.runtime.block_on(downloads.join_next());
            self.before.open_mvcc_records()
        };
        let restored = &self.restored;
        let before = ComparedState {
            open: &open_before,
            includes: &|key| includes(key) && is_restored(restored, key),
            continuation: None,
        };
        let after = ComparedState {
            open: &|| self.after.open_mvcc_records(),
            includes,
            continuation: self.continuation.as_ref(),
        };
        kubernetes::compare(&before, &after, needs_value, max_bytes, summarize, visit)
    }
}

fn is_restored(selection: &Selection, key: &[u8]) -> bool {
    let has_prefix = |prefix: &String| key.starts_with(prefix.as_bytes());
    (selection.only_prefixes.is_empty() || selection.only_prefixes.iter().any(has_prefix))
        && !selection.exclude_prefixes.iter().any(has_prefix)
}
