//! Cases for the `node` configuration keys, which control the member that `etcdr node` supervises.

use super::{CoveredBy, KeyCase};

pub(super) fn cases() -> Vec<KeyCase> {
    const OUTLIVES_SUPERVISOR_TEST: &str =
        "etcd_survives_the_supervisor_and_the_next_supervisor_adopts_it";
    const STOPS_WITH_SUPERVISOR_TEST: &str = "etcd_stops_with_the_supervisor_if_configured";
    const VALIDATION_TEST: &str = "full_validation_checks_every_page_within_its_time_limit";
    const RESTART_BACKOFF_TEST: &str = "crash_loop_is_reported_and_restarts_back_off";

    let covered_by = |key, test| (key, "node", CoveredBy(test));
    vec![
        covered_by("node.flags", OUTLIVES_SUPERVISOR_TEST),
        covered_by("node.config_file", STOPS_WITH_SUPERVISOR_TEST),
        covered_by(
            "node.etcd_bin_dir",
            "etcd_version_that_is_incompatible_with_the_data_is_not_started",
        ),
        covered_by(
            "node.state_dir",
            "data_loss_is_distinguished_from_an_unexpected_disk_or_member",
        ),
        covered_by("node.on_data_loss", "member_that_lost_its_data_rejoins_as_a_new_member"),
        covered_by("node.validation", VALIDATION_TEST),
        covered_by("node.max_validation", VALIDATION_TEST),
        covered_by("node.on_supervisor_death", STOPS_WITH_SUPERVISOR_TEST),
        covered_by("node.grace", "unresponsive_etcd_is_killed_after_the_grace_period"),
        covered_by("node.recover_unasked", "nodes_recover_without_confirmation_if_configured"),
        covered_by("node.restarts", RESTART_BACKOFF_TEST),
    ]
}
