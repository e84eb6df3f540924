//! Reads the configuration of an etcd that runs as a systemd service.
//!
//! The unit's files are parsed here, because `systemctl show` does not expand environment files and
//! cannot read the files that were saved with a snapshot.

mod files;
mod notes;
mod ports;
mod search;
mod service;
mod specifiers;
mod syntax;
mod unit;

#[cfg(test)]
mod tests;

pub(crate) use files::{
    LOCAL_UNITS_DIR, RUNTIME_UNITS_DIR, TEMPORARY_DROP_IN_PREFIX, UnitError, UnitFiles,
    replaces_template,
};
pub use notes::{bootstrap_note, restore_note};
pub use ports::unit_using_port;
pub(crate) use search::{UnitProblem, UnitSearch, is_systemd_running, serves_endpoint, service_of};
pub(crate) use service::{Service, defining_files};
pub(crate) use syntax::{parse_environment_file, split_words};
pub(crate) use unit::{Unit, missing_mount, real};
