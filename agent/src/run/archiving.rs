//! Runs continuous backup, which records every change between snapshots in the change archive.
//! Takes a base snapshot immediately whenever the archive needs one.

use std::sync::Arc;

use etcdr_backup::Error;
use etcdr_backup::archive::writing::accounts::Accounts;
use etcdr_backup::archive::{ArchiveProgress, Archiver, Backlog, BaseSnapshotThrottle};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{NoProgress, Progress, SnapshotId};
use etcdr_upkeep::maintenance::ObservedMember;
use etcdr_upkeep::prune;
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::{SharedState, saving};
use crate::event::{ArchiveUpdate, Event};

mod election;

use election::ArchiveWriterElection;

/// Archives changes until the agent stops or continuous backup is disabled.
pub(super) async fn archive_changes(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let pace = BaseSnapshotThrottle::default();
    let election = ArchiveWriterElection::default();
    let mut backlog = Backlog::default();
    let mut settings_updates = shared.settings.subscribe();
    let accounts = Accounts::default();

    while !*stop.borrow_and_update() {
        let settings = Arc::clone(&settings_updates.borrow_and_update());
        if !settings.config.stream.enabled {
            shared.upkeep.accounts_note.send_replace(None);
            return shared.emit_event(&Event::Stream(ArchiveUpdate::Off));
        }

        let on_progress = |archived: ArchiveProgress| {
            election.record_usable_timeline(archived.writes);
            shared.upkeep.accounts_note.send_replace(accounts.note());
            report_archive_progress(&shared, archived);
        };
        let on_hash_compared = |hash: &StreamHash| {
            shared.outvoted_members().record(hash.revision, &hash.agreed, &hash.dissented);
            shared.emit_event(&Event::Stream(ArchiveUpdate::Compared(hash.clone())));
            if hash.agreed.len() + hash.dissented.len() > 1 {
                let members = hash.dissented.iter().map(|dissent| dissent.member_id).collect();
                shared.emit_event(&Event::Dissent { members, revision: hash.revision });
            }
        };
        let on_failure = |error: &Error| {
            shared.emit_event(&Event::Stream(ArchiveUpdate::Failed(error.to_string())));
        };
        let may_begin = || may_start_timeline(&shared, &election).boxed();
        let take_base = || take_paced_base_snapshot(&shared, &pace).boxed();
        let prune = || prune::delete_expired_changes(&settings, (shared.clock)()).boxed();
        let fallback = || fallback_members(&shared);

        let archiver = Archiver {
            settings: &settings,
            agent: &shared.identity.name,
            instance: &shared.identity.instance_id,
            clock: &*shared.clock,
            others: &fallback,
            rank: &|| election.agent_rank(&shared),
            heard_other: &|| election.record_peer_is_writing(),
            may_begin: &may_begin,
            take_base: &take_base,
            prune: &prune,
            accounts: &|| accounts.seen(),
            compared: &on_hash_compared,
            hear: &on_progress,
            report_lost: &|error| report_archiving_failure(&shared, error),
        };

        // Signal the archiver to stop instead of dropping it, so that it stores the changes it has
        // read.
        let (end_sender, end_receiver) = watch::channel(false);
        let request_end = async {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                _ = settings_updates.changed() => {}
                () = wait_for_local_member_recovery(&shared) => {}
                never = accounts.follow(&archiver) => never,
            }
            end_sender.send_replace(true);
        };
        tokio::join!(archiver.resume(&mut backlog, end_receiver, &on_failure), request_end);
        if stop.has_changed().is_err() {
            return;
        }
    }
}

async fn may_start_timeline(shared: &SharedState, election: &ArchiveWriterElection) -> bool {
    shared.living_ancestor().is_none() && election.should_start_timeline(shared).await
}

fn report_archive_progress(shared: &SharedState, archived: ArchiveProgress) {
    let previous = shared.archive_progress.send_replace(Some(archived));
    if previous.is_none_or(|previous| previous.timeline != archived.timeline) {
        // A new timeline changes which points in time can be restored.
        shared.repository_changed.notify_one();
    }
    shared.emit_event(&Event::Stream(ArchiveUpdate::Archived(archived)));
}

fn report_archiving_failure(shared: &SharedState, error: &Error) {
    shared.archive_progress.send_replace(None);
    // The repository monitor reports the missing data.
    shared.repository_changed.notify_one();
    shared.emit_event(&Event::Stream(ArchiveUpdate::Lost(error.to_string())));
}

/// Returns `true` if the local member did not respond to the last probe.
fn is_local_member_down(members: &[ObservedMember]) -> bool {
    members.iter().any(|member| member.own && member.state.is_err())
}

/// Returns the reachable voting members if the local member is down, and no members otherwise.
fn fallback_members(shared: &SharedState) -> Vec<Member> {
    let members = shared.members.borrow();
    let reachable = members.iter().filter(|member| member.voter && member.state.is_ok());
    if is_local_member_down(&members) {
        reachable.map(ObservedMember::member).collect()
    } else {
        Vec::new()
    }
}

/// Waits until the local member has gone down and come back. During the outage, the archiver may
/// read from another member.
async fn wait_for_local_member_recovery(shared: &SharedState) {
    let mut members = shared.members.subscribe();
    let recovery = async {
        members.wait_for(|members| is_local_member_down(members)).await?;
        members.wait_for(|members| !is_local_member_down(members)).await.map(drop)
    };
    if recovery.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Takes a base snapshot if `pace` allows it. The refusal of a restored copy puts no load on etcd,
/// however long the check took, so it does not delay the archive after a takeover.
async fn take_paced_base_snapshot(
    shared: &Arc<SharedState>,
    pace: &BaseSnapshotThrottle,
) -> Result<SnapshotId, String> {
    let result = pace.take(take_base_snapshot(shared)).await;
    if shared.living_ancestor().is_some() {
        pace.reset().await;
    }
    result
}

/// Takes the snapshot from which a new timeline starts.
async fn take_base_snapshot(shared: &Arc<SharedState>) -> Result<SnapshotId, String> {
    tracing::info!("taking a base snapshot for the change archive");
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    match saving::take_on_demand_snapshot(shared, &progress).await {
        Ok(saved) => {
            let first = saved.first().map(|saved| saved.manifest.id);
            first.ok_or_else(|| "no snapshot was taken".to_owned())
        }
        Err(error) => {
            shared.report_snapshot_failure(None, &error, true);
            Err(error.to_string())
        }
    }
}
