//! Collects the [`RecoveryFacts`] without changing anything on the host.
//!
//! The probe works in rounds, because the backups name the members to query, and the members
//! determine which databases need a check. Each part reads the facts of the earlier rounds and
//! returns its own value. Only the rounds put those values together.

pub(super) mod archive_watch;
pub(super) mod backups;
mod comparison;
mod connection;
mod databases;
pub(super) mod declarations;
mod deleted;
pub(super) mod facts;
pub(super) mod former_data;
pub(super) mod health;
mod host;
pub(super) mod identity;
mod login;
mod new_address;
mod obstacles;
pub(super) mod overtaken;
pub(super) mod rehearsal;
pub(super) mod relocation;
pub(super) mod replay;
mod search;
pub(super) mod spare_dir;
pub(super) mod split;
pub(super) mod startup;
mod survey;
mod writable;

use std::path::Path;

use etcdr_node::ConnectOptions;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{MemberId, NoticeKind};

use self::archive_watch::ArchiveWatch;
use self::backups::AvailableBackups;
use self::comparison::RecordReader;
pub(crate) use self::connection::connect_options;
use self::databases::RestoreCandidates;
use self::facts::{JournalState, RecoveryFacts};
pub(crate) use self::search::member_search;
use super::context::Context;
use super::host::host_control::Recovery;
use super::request::{Action, RecoveryRequest};
use crate::Error;
use crate::platform::detect::{MemberSearch, detect};
use crate::platform::layout::HostLayout;
use crate::platform::observed::observation::current_record;
use crate::platform::saved::HostView;
use crate::support::wait::PollTimer;

/// The inputs of the rounds that query the members.
struct Probe<'a> {
    request: &'a RecoveryRequest,
    context: &'a Context<'a>,
    connect: &'a ConnectOptions,
    layout: &'a HostLayout,
    reader: RecordReader<'a>,
}

/// Examines this host, the backups and the members, and returns the results.
pub(crate) async fn gather_facts(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<(RecoveryFacts, Recovery), Error> {
    // Revisions only increase. Query the members after reading the backups, so that a healthy
    // member never appears to be behind them.
    let backups = Box::pin(read_backups(request, context)).await?;
    let archive_watch = ArchiveWatch::start(context);
    let facts = Box::pin(host_round(request, context, backups)).await?;
    let mut recovery = Recovery::of(facts.member.as_ref(), &request.manifests);
    if facts.external_etcd.is_some() {
        // No restore on this host would release a parked manifest.
        recovery.layout.manifests_dir = None;
    }

    let (connect, _credentials) = connect_options(context, &facts)?;
    let reader = RecordReader::new(context, &connect);
    let probe = Probe { request, context, connect: &connect, layout: &recovery.layout, reader };
    let facts = Box::pin(probe.cluster_rounds(facts)).await?;
    let facts = Box::pin(probe.history_round(facts)).await;
    let facts = Box::pin(probe.outage_round(facts)).await;

    let members_declared_stopped = read_stop_declarations(context, &facts).await;
    let is_archive_advancing = archive_watch.is_advancing(request, context, &facts).await;
    Ok((RecoveryFacts { members_declared_stopped, is_archive_advancing, ..facts }, recovery))
}

async fn read_backups(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<AvailableBackups, Error> {
    let mut wait = PollTimer::start(context.on_event);
    // A unit cannot be read without the saved files, because a package's defaults look valid.
    let search = MemberSearch { units: None, ..member_search(request, context) };
    let host = detect(search, HostView::OnDisk)?.member;

    let backups = AvailableBackups::read(request, context, host.as_ref());
    Ok(wait.run_attempt("the repository", backups).await)
}

/// Reads this host's settings, files and journal, and the database that the request names.
async fn host_round(
    request: &RecoveryRequest,
    context: &Context<'_>,
    backups: AvailableBackups,
) -> Result<RecoveryFacts, Error> {
    let record = if request.ignores_units { None } else { Box::pin(current_record()).await? };
    let reader = relocation::HostReader { request, context, backups, record };
    let facts = Box::pin(reader.read()).await?;
    check_requested_move(request, &facts)?;

    let facts = RecoveryFacts { spare_dir: spare_dir::find_spare_dir(context, &facts), ..facts };
    let facts = match databases::read_packed_source(context, &facts).await {
        Ok(requested_database) => RecoveryFacts { requested_database, ..facts },
        Err(error) => {
            let backups = facts.backups.with_note(format!("Cannot read the source: {error}"));
            RecoveryFacts { backups, ..facts }
        }
    };
    Ok(facts.without_foreign_backups())
}

fn check_requested_move(request: &RecoveryRequest, facts: &RecoveryFacts) -> Result<(), Error> {
    match &facts.move_obstacle {
        Some(obstacle) if request.move_from.is_some() || request.rehearsal => {
            Err(obstacle.clone().into())
        }
        _ => Ok(()),
    }
}

impl Probe<'_> {
    /// Runs `work`, and reports what the probe is waiting for if that takes long.
    async fn wait_for<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        PollTimer::start(self.context.on_event).run_attempt(what, work).await
    }

    /// Finds the members and their states, and checks the local databases.
    async fn cluster_rounds(&self, facts: RecoveryFacts) -> Result<RecoveryFacts, Error> {
        let facts = Box::pin(self.cluster_round(facts)).await;
        // Backups at other addresses may turn out to be foreign only once their members answer.
        let facts = if facts.has_foreign_backups() {
            Box::pin(self.cluster_round(facts.without_foreign_backups())).await
        } else {
            facts
        };

        let move_obstacle = relocation::find_running_old_machine(&facts).or(facts.move_obstacle);
        let facts = RecoveryFacts { move_obstacle, ..facts };
        check_requested_move(self.request, &facts)?;

        Ok(match survey::peers_apart_from_clone(&facts) {
            Some(peers) => RecoveryFacts { peers, are_backups_from_clone: true, ..facts },
            None => facts,
        })
    }

    async fn cluster_round(&self, facts: RecoveryFacts) -> RecoveryFacts {
        let Self { request, context, connect, .. } = *self;
        let replay = Box::pin(databases::with_members_from_wal(context, &facts));
        let facts = RecoveryFacts {
            database: self.wait_for("the replay of the WAL", replay).await,
            ..facts
        };

        let members = Box::pin(survey::read_members(request, context, connect, &facts));
        let (facts, listed) = self.wait_for("the members to respond", members).await.add_to(facts);
        let (facts, listed) = if request.action == Action::Recover {
            Box::pin(self.settling_round(facts, listed)).await
        } else {
            (facts, listed)
        };

        let facts = if request.action.replaces_data() {
            let sampling = Box::pin(self.reader.sample_members(&facts));
            let (own_member_state, peers) =
                self.wait_for("the comparison with the backups", sampling).await;
            RecoveryFacts { own_member_state, peers, ..facts }
        } else {
            facts
        };
        let facts = RecoveryFacts { peers: survey::with_former_members(&facts, listed), ..facts };
        self.wait_for("the check of the local databases", Box::pin(self.data_round(facts))).await
    }

    /// Waits for a start or an election that is under way, and then checks the API servers.
    async fn settling_round(
        &self,
        facts: RecoveryFacts,
        listed: Vec<Member>,
    ) -> (RecoveryFacts, Vec<Member>) {
        let Self { request, context, connect, .. } = *self;
        let query_again = async |facts: RecoveryFacts| {
            Box::pin(survey::read_members(request, context, connect, &facts)).await.add_to(facts)
        };

        let (database, waited) =
            Box::pin(startup::wait_for_own_member(context, connect, &facts)).await;
        let facts =
            RecoveryFacts { database, is_own_member_starting: waited == Some(true), ..facts };
        let (facts, listed) =
            if waited.is_some() { Box::pin(query_again(facts)).await } else { (facts, listed) };

        let peers = survey::with_former_members(&facts, listed.clone());
        let facts = RecoveryFacts { peers, ..facts };
        let has_waited = Box::pin(startup::wait_for_election(context, connect, &facts)).await;
        let (facts, listed) =
            if has_waited { Box::pin(query_again(facts)).await } else { (facts, listed) };

        let api_server_problems = obstacles::find_api_server_problems(context, &facts).await;
        (RecoveryFacts { api_server_problems, ..facts }, listed)
    }

    /// Checks this host's databases, as far as the request depends on them.
    async fn data_round(&self, facts: RecoveryFacts) -> RecoveryFacts {
        let Self { request, context, layout, .. } = *self;
        if !request.action.replaces_data() {
            return facts;
        }
        let facts =
            RecoveryFacts { database: databases::check_own(request, &facts).await, ..facts };

        let RestoreCandidates { database, database_copies, requested_database } =
            Box::pin(databases::find_candidates(request, context, layout, &facts)).await;
        RecoveryFacts { database, database_copies, requested_database, ..facts }
    }

    /// Finds out what has happened since the last recovery, and which objects were deleted.
    async fn history_round(&self, facts: RecoveryFacts) -> RecoveryFacts {
        let Self { request, context, connect, .. } = *self;
        let facts =
            RecoveryFacts { database: databases::with_raft_position(&facts).await, ..facts };
        let journal_state = overtaken::find_journal_state(&request.action, &facts);
        let is_released = matches!(
            journal_state,
            JournalState::Abandoned { holds_api_server: false, .. } if !facts.is_held
        );
        let is_stopped_with_original_data = facts.is_stopped_with_original_data && !is_released;
        let facts = RecoveryFacts { journal_state, is_stopped_with_original_data, ..facts };

        let facts = if facts.is_cluster_serving() {
            let search = Box::pin(facts.backups.with_deferred_deletion_search(context));
            RecoveryFacts { backups: self.wait_for("the repository", search).await, ..facts }
        } else {
            facts
        };
        let recent_mass_deletion =
            Box::pin(deleted::find_remaining_deletion(context, connect, &facts)).await;

        let original = facts.original_if_repeated(&request.action, (context.clock)());
        RecoveryFacts {
            original_database: original.filter(|path| path.exists()).map(Path::to_owned),
            backups: AvailableBackups { recent_mass_deletion, ..facts.backups },
            ..facts
        }
    }

    /// Finds the breaks that determine what a restore or a join would discard, and what may keep
    /// this host's etcd from serving.
    async fn outage_round(&self, facts: RecoveryFacts) -> RecoveryFacts {
        let Self { request, context, reader, .. } = self;
        if !request.action.replaces_data() {
            return facts;
        }

        let may_restore =
            !facts.is_cluster_serving() && !matches!(request.action, Action::Join(..));
        let comparison = Box::pin(async {
            let peer_split = reader.find_peer_split(&facts).await;
            let backup_splits =
                if may_restore { reader.find_backup_splits(&facts).await } else { Vec::new() };
            (peer_split, backup_splits)
        });
        let (peer_split, backup_splits) =
            self.wait_for("the comparison of the data", comparison).await;
        let facts = RecoveryFacts { peer_split, backup_splits, ..facts };

        let inspection = Box::pin(obstacles::inspect_service(request, context, &facts));
        let obstacles::Inspection { service, blocked_peer_urls, former_database } =
            self.wait_for("the state of etcd", inspection).await;
        RecoveryFacts { service, blocked_peer_urls, former_database, ..facts }
    }
}

/// Returns the members that have recorded in the repository that they are stopped. A read error is
/// reported as a notice.
async fn read_stop_declarations(context: &Context<'_>, facts: &RecoveryFacts) -> Vec<MemberId> {
    let is_any_down = facts.current_peers().any(|peer| !peer.state.is_running());
    if !is_any_down || facts.backups.snapshot_manifest.is_none() {
        return Vec::new();
    }
    // The hosts that stopped for an abandoned recovery may have been started since.
    let now = (context.clock)();
    let earlier = facts.journal.as_ref().and_then(|journal| journal.abandoned_at);
    let since = facts.abandoned_journal().map(|_| now).or(earlier);
    facts.stop_declarations.read_stopped_members(context.settings, since, now).await.unwrap_or_else(
        |error| {
            let text = format!("cannot determine which hosts have stopped: {error}");
            context.report_notice(&NoticeKind::RecoverStopsUnreadable.with(text));
            Vec::new()
        },
    )
}
