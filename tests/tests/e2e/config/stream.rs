//! Cases for the `stream` configuration keys, which control continuous backup.

use super::{CoveredBy, KeyCase};

pub(super) fn cases() -> Vec<KeyCase> {
    const EVERY_REVISION_TEST: &str = "every_restored_revision_matches_the_original_cluster";
    const RETENTION_TEST: &str = "manual_prune_respects_the_agents_change_retention";

    let covered_by = |key, test| (key, "agent", CoveredBy(test));
    vec![
        covered_by("stream.enabled", EVERY_REVISION_TEST),
        covered_by("stream.interval", EVERY_REVISION_TEST),
        covered_by(
            "stream.pack",
            "short_segments_are_merged_and_corrupt_segments_are_not_restored",
        ),
        covered_by("stream.keep", RETENTION_TEST),
        covered_by("stream.memory", "changes_over_the_memory_limit_are_covered_by_a_new_snapshot"),
        covered_by("stream.spool", "storage_outage_loses_no_changes_even_across_a_restart"),
        covered_by(
            "stream.prove",
            "short_segments_are_merged_and_corrupt_segments_are_not_restored",
        ),
        covered_by("stream.witness", "witness_member_detects_diverging_changes"),
    ]
}
