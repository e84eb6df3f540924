//! `etcdr snapshot save` against live etcd clusters.

mod etcd_failures;
mod etcd_load;
mod hash_comparison;
mod host_files;
pub(crate) mod member_consistency;
mod optional_requests;
mod v2_keys;
pub(crate) mod without_quorum;
