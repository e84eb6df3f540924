//! Finds the credentials with which a recovery connects to etcd.

use std::path::Path;

use etcdr_node::ConnectOptions;
use etcdr_platform::saved::{find_saved_tls_files, use_saved_tls_files};
use etcdr_restore_engine::outfile::OutFile;

use super::facts::HostFacts;
use crate::Error;
use crate::recover::context::Context;

/// Returns the options for connecting to this host's member.
///
/// If the host has lost its certificates, or has those of another installation, the saved ones are
/// written to private temporary files.
/// These files exist until the returned handles are dropped.
pub(crate) fn connect_options(
    context: &Context<'_>,
    facts: &HostFacts,
) -> Result<(ConnectOptions, Vec<OutFile>), Error> {
    let mut connect = match &facts.member {
        Some(host) => host.connect.clone(),
        None => context.settings.own_member()?,
    };

    let paths = [&connect.cacert, &connect.cert, &connect.key];
    let has_credentials = paths.iter().all(|path| path.as_deref().is_some_and(Path::exists))
        && facts.host_health.other_installation.is_none();
    if has_credentials {
        return Ok((connect, Vec::new()));
    }

    let Some(saved) = &facts.backups.host_files else { return Ok((connect, Vec::new())) };
    let mut files = saved.etcd_credentials.clone();
    if files.is_none() && facts.member.is_some() {
        files = find_saved_tls_files(&connect, &saved.files);
    }
    let Some(files) = files else { return Ok((connect, Vec::new())) };

    let handles =
        use_saved_tls_files(&mut connect, &files, &|| create_temporary_file(context, facts))?;
    Ok((connect, handles))
}

/// Creates a file in the temporary directory, or else in the spare directory.
fn create_temporary_file(
    context: &Context<'_>,
    facts: &HostFacts,
) -> Result<OutFile, etcdr_backup::Error> {
    if let Ok(file) = (context.new_file)(None) {
        return Ok(file);
    }
    (context.new_file)(facts.spare_dir.as_deref())
}
