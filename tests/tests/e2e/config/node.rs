//! Cases for the `node` configuration keys, which control the member that `etcdr node` supervises.

use super::{CoveredBy, KeyCase};

pub(super) fn cases() -> Vec<KeyCase> {
    const OUTLIVES_SUPERVISOR_TEST: &str =
        "etcd_survives_the_supervisor_and_the_next_supervisor_adopts_it";
    const STOPS_WITH_SUPERVISOR_TEST: &str = "one_that_is_to_stop_with_etcdr_does";
    const VALIDATION_TEST: &str = "every_page_is_checked_where_that_is_asked_for_and_there_is_time";
    const RESTART_BACKOFF_TEST: &str =
        "an_etcd_that_ends_again_and_again_is_said_and_tried_ever_more_rarely";

    let covered_by = |key, test| (key, "node", CoveredBy(test));
    vec![
        covered_by("node.flags", OUTLIVES_SUPERVISOR_TEST),
        covered_by("node.config_file", STOPS_WITH_SUPERVISOR_TEST),
        covered_by("node.etcd_bin_dir", "an_etcd_that_does_not_fit_the_data_is_not_started"),
        covered_by("node.state_dir", "damage_is_told_from_what_could_not_be_looked_at"),
        covered_by("node.on_data_loss", "a_member_that_lost_its_data_comes_back_as_a_new_one"),
        covered_by("node.validation", VALIDATION_TEST),
        covered_by("node.max_validation", VALIDATION_TEST),
        covered_by("node.on_supervisor_death", STOPS_WITH_SUPERVISOR_TEST),
        covered_by("node.grace", "an_etcd_that_does_not_end_is_ended_after_the_grace"),
        covered_by("node.recover_unasked", "nodes_recover_unasked_where_that_is_configured"),
        covered_by("node.restarts", RESTART_BACKOFF_TEST),
    ]
}
