//! This host's databases and its journal.

pub(super) mod host_control;
pub(super) mod journal;
pub(super) mod local;
pub(super) mod relocation;
