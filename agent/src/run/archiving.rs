//! Archives every change between two snapshots, as long as the configuration asks for it. A
//! snapshot that the archive needs to go on from is taken at once.

use std::sync::Arc;
use std::time::Duration;

use etcdr_operations::archive::accounts::Accounts;
use etcdr_operations::archive::{Archived, Archiver, BasePace, Error};
use etcdr_operations::prune;
use etcdr_operations::settings::Settings;
use etcdr_repository::StoreFault;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{Hidden, Progress, SnapshotId};
use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Shared, capturing};
use crate::claims;
use crate::event::{ArchiveSeen, Event, MemberSeen};

/// How often it is looked whether the history is still there: whoever can write to the store can
/// delete it.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// Archives until the agent stops.
pub(super) async fn follow(shared: Arc<Shared>, mut stop: watch::Receiver<bool>) {
    let pace = BasePace::default();
    let (mut changed, accounts) = (shared.settings.subscribe(), Accounts::default());
    while !*stop.borrow_and_update() {
        let settings = Arc::clone(&changed.borrow_and_update());
        if !settings.config.stream.enabled {
            return shared.emit(&Event::Stream(ArchiveSeen::Off));
        }
        let rank = || rank(&shared);
        let heard_other = || shared.archive_silence.heard();
        let hear = |archived: Archived| {
            let before = shared.archived.send_replace(Some(archived));
            if before.is_none_or(|before| before.history != archived.history) {
                // What is lost, or can be restored, shows in the histories.
                shared.stored.notify_one();
            }
            shared.emit(&Event::Stream(ArchiveSeen::Archived(archived)));
        };
        let compared = |said: &StreamHash| {
            shared.emit(&Event::Stream(ArchiveSeen::Compared(said.clone())));
            if said.agreed.len() + said.dissented.len() > 1 {
                let members = said.dissented.iter().map(|one| one.member_id).collect();
                shared.emit(&Event::Dissent { members, revision: said.revision });
            }
        };
        let failed =
            |error: &Error| shared.emit(&Event::Stream(ArchiveSeen::Failed(error.to_string())));
        let take_base = || pace.take(take_base(&shared)).boxed();
        let prune = || prune::old_changes(&settings, (shared.clock)()).boxed();
        let others = || other_members(&shared);
        let archiver = Archiver {
            settings: &settings,
            agent: &shared.identity.agent,
            instance: &shared.identity.instance,
            clock: &*shared.clock,
            others: &others,
            rank: &rank,
            heard_other: &heard_other,
            take_base: &take_base,
            prune: &prune,
            accounts: &|| accounts.seen(),
            compared: &compared,
            hear: &hear,
        };
        tokio::select! {
            () = archiver.keep_on(stop.clone(), &failed) => {}
            never = accounts.follow(&archiver) => match never {},
            _ = changed.changed() => {}
            () = own_member_is_back(&shared) => {}
            () = history_is_gone(&shared, &settings) => {}
        }
    }
}

/// Whether the member beside this agent was silent when it was asked last.
fn is_own_away(members: &[MemberSeen]) -> bool {
    members.iter().any(|member| member.own && member.state.is_err())
}

/// The members that answered last, while the own one does not.
fn other_members(shared: &Shared) -> Vec<Member> {
    let members = shared.members.borrow();
    let others = members.iter().filter(|member| member.voter && member.state.is_ok());
    if is_own_away(&members) { others.map(MemberSeen::member).collect() } else { Vec::new() }
}

/// Waits until the own member is away and answers again. Meanwhile, another one may be read.
async fn own_member_is_back(shared: &Shared) {
    let mut members = shared.members.subscribe();
    let seen = async {
        members.wait_for(|members| is_own_away(members)).await?;
        members.wait_for(|members| !is_own_away(members)).await.map(drop)
    };
    if seen.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Waits until the record of the history is gone that is written on, as when somebody has deleted
/// what is archived. The monitor of the store says what is missing, and the archive goes on from
/// what is left, or from a new snapshot.
async fn history_is_gone(shared: &Shared, settings: &Settings) {
    let cluster = &settings.config.cluster;
    loop {
        sleep(LOOK_EVERY).await;
        let archived = *shared.archived.borrow();
        let Some(Archived { history, .. }) = archived else { continue };
        let looked = async {
            let repository = settings.open().await?;
            Ok::<_, Error>(repository.history(cluster, history).await?)
        };
        let is_gone = |error: &Error| match error {
            Error::Repository(error) => error.store_fault() == Some(StoreFault::Missing),
            _ => false,
        };
        if looked.await.is_err_and(|error| is_gone(&error)) {
            shared.stored.notify_one();
            return;
        }
    }
}

/// How many agents come before this one and may be alive. Each has one `takeover` to be heard of:
/// there may be no agent beside the other members.
pub(super) fn rank(shared: &Shared) -> usize {
    let settings = shared.settings();
    let config = &settings.config;
    let rank = {
        let members = shared.members.borrow();
        let own = members.iter().find(|member| member.own).map(|member| member.id);
        if members.is_empty() {
            // Nobody is known yet: another one may come first.
            usize::MAX
        } else {
            claims::rank(&members, own, config.capture.max_lag)
        }
    };
    let waits = config.agent.takeover.0.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX));
    if shared.archive_silence.since(rank).elapsed() >= waits { 0 } else { rank }
}

/// Takes a snapshot that the archive goes on from.
async fn take_base(shared: &Arc<Shared>) -> Result<SnapshotId, String> {
    let progress: Arc<dyn Progress> = Arc::new(Hidden);
    match capturing::on_demand(shared, &progress).await {
        Ok(saved) => {
            let first = saved.first().map(|saved| saved.manifest.id);
            first.ok_or_else(|| "no snapshot was taken".to_owned())
        }
        Err(error) => {
            shared.capture_failed(None, &error, true);
            Err(error.to_string())
        }
    }
}
