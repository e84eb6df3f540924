//! Small building blocks that do not depend on any operation.

pub(crate) mod alternative;
pub(crate) mod at_rest;
pub(crate) mod byte_size;
pub(crate) mod download_cache;
pub(crate) mod egress;
pub(crate) mod fan_out;
pub(crate) mod file_flags;
pub(crate) mod file_stamp;
pub(crate) mod go_yaml;
pub(crate) mod instructions;
pub(crate) mod key_prefix;
pub(crate) mod mountinfo;
pub(crate) mod process_settings;
pub(crate) mod program;
pub(crate) mod response_timeout;
pub mod schedule;
pub(crate) mod skipped;
pub(crate) mod steps;
pub mod stop;
pub(crate) mod text_file;
pub mod this_host;
pub(crate) mod wait;
pub mod webhook;
pub(crate) mod yaml_edit;
