//! `etcdr snapshot save` against live etcd clusters.

mod etcd_failures;
mod etcd_load;
mod hash_comparison;
mod host_files;
pub(crate) mod member_consistency;
mod optional_requests;
mod page_boundaries;
pub(crate) mod v2_keys;
pub(crate) mod without_quorum;

/// Makes the saves of `backup` keep their priority. By default, a save yields the CPU to other
/// processes, so that its run time would measure the load on the host.
fn save_at_normal_priority(backup: &etcdr_tests::backup::BackupFixture) {
    std::fs::write(backup.path("etcdr.yaml"), "capture: {nice: 0}").unwrap();
}
