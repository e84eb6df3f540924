//! Cases for the `stream` configuration keys, which control continuous backup.

use super::{CoveredBy, KeyCase};

pub(super) fn cases() -> Vec<KeyCase> {
    const EVERY_REVISION_TEST: &str = "every_revision_is_restored_as_the_cluster_held_it";
    const RETENTION_TEST: &str = "changes_stay_as_long_as_the_agents_keep_them";

    let covered_by = |key, test| (key, "agent", CoveredBy(test));
    vec![
        covered_by("stream.enabled", EVERY_REVISION_TEST),
        covered_by("stream.interval", EVERY_REVISION_TEST),
        covered_by("stream.pack", "short_segments_are_packed_and_damage_is_no_moment"),
        covered_by("stream.keep", RETENTION_TEST),
        covered_by("stream.memory", "what_is_too_much_at_once_is_in_a_new_snapshot"),
        covered_by("stream.spool", "an_outage_of_the_store_costs_no_change_also_over_a_restart"),
        covered_by("stream.prove", "short_segments_are_packed_and_damage_is_no_moment"),
        covered_by(
            "stream.witness",
            "a_second_member_notices_that_the_first_one_has_other_changes",
        ),
    ]
}
