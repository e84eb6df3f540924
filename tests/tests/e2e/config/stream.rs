//! Keys of continuous archiving.

use super::{By, Row};

pub(super) fn rows() -> Vec<Row> {
    const EVERY: &str = "every_revision_is_restored_as_the_cluster_held_it";
    const KEPT: &str = "changes_stay_as_long_as_the_agents_keep_them";
    let by = |key, test| (key, "agent", By(test));
    vec![
        by("stream.enabled", EVERY),
        by("stream.interval", EVERY),
        by("stream.pack", "short_segments_are_packed_and_damage_is_no_moment"),
        by("stream.keep", KEPT),
        by("stream.memory", "what_is_too_much_at_once_is_in_a_new_snapshot"),
        by("stream.spool", "an_outage_of_the_store_costs_no_change_also_over_a_restart"),
        by("stream.prove", "short_segments_are_packed_and_damage_is_no_moment"),
        by("stream.witness", "a_second_member_notices_that_the_first_one_has_other_changes"),
    ]
}
