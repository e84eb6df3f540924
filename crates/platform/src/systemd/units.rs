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

pub use files::{LOCAL_UNITS_DIR, RUNTIME_UNITS_DIR, UnitFiles};
pub(crate) use files::{TEMPORARY_DROP_IN_PREFIX, UnitError, replaces_template};
pub use notes::{bootstrap_note, restore_note};
pub use ports::unit_using_port;
pub use search::{UnitProblem, UnitSearch};
pub(crate) use search::{is_systemd_running, serves_endpoint, service_of};
pub(crate) use service::{Service, defining_files};
pub(crate) use syntax::parse_environment_file;
pub use syntax::split_words;
pub use unit::missing_mount;
pub(crate) use unit::{Unit, real};
