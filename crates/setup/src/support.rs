//! Small building blocks that do not depend on any operation.

pub mod alternative;
pub mod at_rest;
pub mod download_cache;
pub mod fan_out;
pub mod file_stamp;
pub mod go_yaml;
pub mod key_prefix;
pub mod peer_addresses;
pub mod schedule;
pub mod skipped;
pub mod stop;
pub mod text_file;
pub mod wait;
pub mod webhook;
pub mod yaml_edit;

/// etcd's default quota, which applies without `--quota-backend-bytes`.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
