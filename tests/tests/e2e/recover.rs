//! `etcdr recover` with real etcd and a simulated kubelet. `tests/kube` uses real hosts.

mod busy;
mod disks;
mod host;
mod lineages;
mod moves;
mod other_platforms;
mod overtaken;
mod preflight;
mod salvage;
mod second_day;
mod several_hosts;
mod single_host;
mod source_check;
mod sweep;

use std::path::Path;

use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::stream::RestoreSource;
use etcdr_schemas::Revision;

/// Returns the revision of a database file, or `None` if the file cannot be read.
pub(crate) fn revision_of(database: &Path) -> Option<Revision> {
    let file = LocalFile::open(database).ok()?;
    Some(RestoreSource::inspect(String::new(), file, None, true).ok()?.facts.revision)
}
