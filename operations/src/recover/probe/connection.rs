//! Finds the credentials with which a recovery connects to etcd.

use std::path::Path;

use etcdr_node::ConnectOptions;
use etcdr_restore_engine::outfile::OutFile;

use super::facts::RecoveryFacts;
use crate::Error;
use crate::platform::saved::{find_saved_tls_files, use_saved_tls_files};
use crate::recover::context::Context;

/// Returns the options for connecting to this host's member.
///
/// If the host has lost its certificates, or has those of another installation, the saved ones are
/// written to private temporary files.
/// These files exist until the returned handles are dropped.
pub(crate) fn connect_options(
    context: &Context<'_>,
    facts: &RecoveryFacts,
) -> Result<(ConnectOptions, Vec<OutFile>), Error> {
    let mut connect = match &facts.member {
        Some(host) => host.connect.clone(),
        None => context.settings.own_member()?,
    };

    let of_member = facts
        .member
        .as_ref()
        .and(facts.backups.host_files.as_ref())
        .and_then(|saved| find_saved_tls_files(&connect, &saved.files));
    let paths = [&connect.cacert, &connect.cert, &connect.key];
    let has_credentials = paths.iter().all(|path| path.as_deref().is_some_and(Path::exists))
        && facts.host_health.other_installation.is_none();
    let saved = facts.backups.host_files.as_ref().and_then(|saved| saved.etcd_credentials.as_ref());
    let Some(files) = saved.or(of_member.as_ref()) else { return Ok((connect, Vec::new())) };
    if has_credentials {
        return Ok((connect, Vec::new()));
    }

    let new_file =
        || (context.new_file)(None).or_else(|_| (context.new_file)(facts.spare_dir.as_deref()));
    let handles = use_saved_tls_files(&mut connect, files, &new_file)?;
    Ok((connect, handles))
}
