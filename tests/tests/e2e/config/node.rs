//! Keys of the member that a node runs.

use super::{By, Row};

pub(super) fn rows() -> Vec<Row> {
    const OUTLIVES: &str = "etcd_outlives_etcdr_and_the_next_one_takes_care_of_it";
    const STOPS: &str = "one_that_is_to_stop_with_etcdr_does";
    const CHECKED: &str = "every_page_is_checked_where_that_is_asked_for_and_there_is_time";
    const ENDS: &str = "an_etcd_that_ends_again_and_again_is_said_and_tried_ever_more_rarely";
    let by = |key, test| (key, "node", By(test));
    vec![
        by("node.flags", OUTLIVES),
        by("node.config_file", STOPS),
        by("node.etcd_bin_dir", "an_etcd_that_does_not_fit_the_data_is_not_started"),
        by("node.state_dir", "damage_is_told_from_what_could_not_be_looked_at"),
        by("node.on_data_loss", "a_member_that_lost_its_data_comes_back_as_a_new_one"),
        by("node.validation", CHECKED),
        by("node.max_validation", CHECKED),
        by("node.on_supervisor_death", STOPS),
        by("node.grace", "an_etcd_that_does_not_end_is_ended_after_the_grace"),
        by("node.recover_unasked", "nodes_recover_unasked_where_that_is_configured"),
        by("node.restarts", ENDS),
    ]
}
