//! Finds the data of a member that has started empty because its settings name another directory.

use std::path::PathBuf;

use etcdr_platform::peer_urls::has_any_peer_url;
use etcdr_platform::unmanaged::DEFAULT_DATA_DIRS;
use etcdr_schemas::Revision;

use super::facts::HistoryFacts;
use super::replay::try_wal_replay;
use crate::recover::context::Context;
use crate::recover::host::local::{LocalDatabase, WalReplayState};

/// The data directory in the settings of Red Hat's package.
const RPM_DATA_DIR: &str = "/var/lib/etcd/default.etcd";

/// Returns the newest intact data of this host's member in the directories of the saved settings
/// and in the default ones.
pub(super) async fn find_former_database(
    context: &Context<'_>,
    facts: &HistoryFacts,
) -> Option<LocalDatabase> {
    let member = facts.member.as_ref()?;
    // A container may have the default URLs, like a package's etcd in the default directories.
    if facts.manual_control().is_some() || !may_have_moved(facts) {
        return None;
    }

    let defaults = DEFAULT_DATA_DIRS.into_iter().chain([RPM_DATA_DIR]).map(PathBuf::from);
    let mut found = Vec::new();
    let mut seen = Vec::new();
    if let Some(data) = &facts.database {
        seen.push(data.path.clone());
    }

    for directory in facts.backups.saved_data_dirs.iter().cloned().chain(defaults) {
        let Some(mut data) = LocalDatabase::from_data_dir(&directory, None) else { continue };
        // Another etcd on this host has other peer URLs.
        let is_own = data.members.iter().any(|listed| has_any_peer_url(listed, &member.peer_urls));
        if !is_own || seen.contains(&data.path) {
            continue;
        }
        seen.push(data.path.clone());

        data.check_integrity().await;
        try_wal_replay(context, &mut data, facts.spare_dir.as_deref()).await;
        if data.intact_revision().is_some()
            && data.wal != WalReplayState::Locked
            && !facts.is_foreign_cluster(data.cluster_uid.as_deref())
        {
            found.push(data);
        }
    }

    found.retain(|data| data.restorable_revision() > Some(Revision::FIRST));
    found.into_iter().max_by_key(LocalDatabase::restorable_revision)
}

/// Returns `true` if the member is empty, unless the backups show that it last served from its
/// current directory. Any other directory then has only an old copy.
pub(crate) fn may_have_moved(facts: &HistoryFacts) -> bool {
    facts.has_started_empty() && facts.backups.saved_data_dirs.last() != Some(&facts.data_dir)
}
