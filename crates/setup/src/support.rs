//! Small building blocks that do not depend on any operation.

pub mod alternative;
pub mod at_rest;
pub(crate) mod download_cache;
pub(crate) mod fan_out;
pub(crate) mod file_stamp;
pub(crate) mod go_yaml;
pub(crate) mod key_prefix;
pub(crate) mod memory;
pub(crate) mod object_keys;
pub(crate) mod peer_addresses;
pub(crate) mod response_timeout;
pub mod schedule;
pub(crate) mod skipped;
pub mod stop;
pub(crate) mod text_file;
pub mod wait;
pub mod webhook;
pub(crate) mod yaml_edit;

/// etcd's default quota, which applies without `--quota-backend-bytes`.
pub(crate) const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
