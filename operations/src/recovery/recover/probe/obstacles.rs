//! Finds the causes for which etcd waits, instead of exiting with an error.

use std::path::PathBuf;

use etcdr_node::find_certificate_problem;
use etcdr_restore_engine::LockHolder;

use crate::platform::member::LocalMember;
use crate::platform::status::{ProcessState, ServiceStatus};
use crate::snapshots::resolve::DATABASE;

/// Returns the ID and the name of a process outside the service that has locked the database.
pub(super) fn find_lock_holder(
    member: &LocalMember,
    service: &ServiceStatus,
) -> Option<(i32, String)> {
    let holder = LockHolder::of(&member.data_dir.join(DATABASE))?;
    let program = holder.program()?;
    // An etcd in a crash loop may have started since the service was read.
    let may_be_own = match service.pid {
        Some(pid) => pid == holder.pid,
        None => {
            program.trim_end_matches("-server") == member.profile.process.program
                && service.process != ProcessState::Stopped
        }
    };
    // etcdr takes the lock only for a moment, to test it.
    (!may_be_own && program != "etcdr").then_some((holder.pid, program))
}

/// Returns the peer certificate and its problem, if members with the same CA would reject it.
pub(super) async fn find_rejected_certificate(
    member: &LocalMember,
) -> Option<(PathBuf, &'static str)> {
    let url = member.peer_urls.split(',').find(|url| url.starts_with("https"))?;
    let cert = member.setting_path("peer-cert-file")?;
    let cacert = member.setting_path("peer-trusted-ca-file");
    let problem = find_certificate_problem(&cert, cacert.as_deref(), url).await?;
    Some((cert, problem))
}
