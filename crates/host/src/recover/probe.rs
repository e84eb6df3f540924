//! Collects the [`RecoveryFacts`] without changing anything on the host.
//!
//! The probe works in rounds, because the backups name the members to query, and the members
//! determine which databases need a check. Each part reads the facts of the earlier rounds, whose
//! type it takes, and returns its own value. Only the rounds put those values together.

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
use etcdr_platform::detect::{MemberSearch, detect};
use etcdr_platform::layout::HostLayout;
use etcdr_platform::observed::observation::current_record;
use etcdr_platform::saved::HostView;
use etcdr_repository::ReadMemory;
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::{MemberId, NoticeKind};
use etcdr_setup::support::wait::PollTimer;
use etcdr_upkeep::maintenance::reclaim::describe_filling_kind;

use self::archive_watch::ArchiveWatch;
use self::backups::AvailableBackups;
use self::comparison::RecordReader;
pub(crate) use self::connection::connect_options;
use self::databases::RestoreCandidates;
use self::facts::{ClusterFacts, HistoryFacts, HostFacts, JournalState, RecoveryFacts};
pub(crate) use self::search::member_search;
use self::split::Split;
use super::context::Context;
use super::host::host_control::Recovery;
use super::request::{Action, Mode, Request};
use crate::Error;

/// The inputs of the rounds that query the members.
struct Probe<'a> {
    request: &'a Request,
    context: &'a Context<'a>,
    connect: &'a ConnectOptions,
    layout: &'a HostLayout,
    reader: RecordReader<'a>,
}

/// Examines this host, the backups and the members, and returns the results. `memory` keeps what
/// the first round has read from the repository.
pub(crate) async fn gather_facts(
    request: &Request,
    context: &Context<'_>,
    memory: &ReadMemory,
) -> Result<(RecoveryFacts, Recovery), Error> {
    // Revisions only increase. Query the members after reading the backups, so that a healthy
    // member never appears to be behind them.
    let settings = context.settings.remembering(memory);
    let backups = Box::pin(read_backups(request, &context.with_settings(&settings))).await?;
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
    let facts = Box::pin(probe.outage_round(facts, archive_watch)).await;
    Ok((facts, recovery))
}

async fn read_backups(request: &Request, context: &Context<'_>) -> Result<AvailableBackups, Error> {
    let mut wait = PollTimer::start(context.on_event);
    // A unit cannot be read without the saved files, because a package's defaults look valid.
    let search = MemberSearch { units: None, ..member_search(request, context) };
    let host = detect(search, HostView::OnDisk)?.member;

    let backups = AvailableBackups::read(request, context, host.as_ref());
    Ok(wait.run_attempt("the repository", backups).await)
}

/// Reads this host's settings, files and journal, and the database that the request names.
async fn host_round(
    request: &Request,
    context: &Context<'_>,
    backups: AvailableBackups,
) -> Result<HostFacts, Error> {
    let record = if request.ignores_units { None } else { Box::pin(current_record()).await? };
    let reader = relocation::HostReader { request, context, backups, record };
    let mut facts = Box::pin(reader.read()).await?;
    check_requested_move(request, &facts)?;

    facts.spare_dir = spare_dir::find_spare_dir(context, &facts);
    match databases::read_packed_source(context, &facts).await {
        Ok(database) => facts.requested_database = database,
        Err(error) => facts.backups.notes.push(format!("Cannot read the source: {error}")),
    }
    if facts.has_backups_of_neighbor() {
        return Ok(facts.without_backups());
    }
    Ok(facts)
}

fn check_requested_move(request: &Request, facts: &HostFacts) -> Result<(), Error> {
    let is_requested = request.move_from.is_some() || request.rehearsal;
    if is_requested && let Some(obstacle) = &facts.move_obstacle {
        return Err(obstacle.clone().into());
    }
    Ok(())
}

impl Probe<'_> {
    /// Runs `work`, and reports what the probe is waiting for if that takes long.
    async fn wait_for<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        PollTimer::start(self.context.on_event).run_attempt(what, work).await
    }

    /// Finds the members and their states, and checks the local databases.
    async fn cluster_rounds(&self, facts: HostFacts) -> Result<ClusterFacts, Error> {
        let mut facts = Box::pin(self.cluster_round(facts)).await;
        // Backups at other addresses may turn out to be foreign only once their members answer.
        if facts.has_foreign_backups() {
            facts = Box::pin(self.cluster_round(facts.host.without_backups())).await;
        }

        if let Some(obstacle) = relocation::find_running_old_machine(&facts) {
            facts.move_obstacle = Some(obstacle);
        }
        check_requested_move(self.request, &facts)?;

        if let Some(peers) = survey::peers_apart_from_clone(&facts) {
            facts.peers = peers;
            facts.are_backups_from_clone = true;
        }
        Ok(facts)
    }

    async fn cluster_round(&self, mut facts: HostFacts) -> ClusterFacts {
        let Self { request, context, .. } = *self;
        let replay = Box::pin(databases::with_members_from_wal(context, &facts));
        facts.database = self.wait_for("the replay of the WAL", replay).await;

        let members = Box::pin(self.query_members(facts));
        let (mut facts, mut listed) = self.wait_for("the members to respond", members).await;
        if request.action == Action::Recover {
            (facts, listed) = Box::pin(self.settling_round(facts, listed)).await;
        }

        if request.action.replaces_data() {
            let sampling = Box::pin(self.reader.sample_members(&facts));
            (facts.own_member_state, facts.peers) =
                self.wait_for("the comparison with the backups", sampling).await;
        }
        facts.peers = survey::with_former_members(&facts, listed);

        self.wait_for("the check of the local databases", Box::pin(self.data_round(facts))).await
    }

    /// Returns the facts with the answers of the members, and the listed members.
    async fn query_members(&self, facts: HostFacts) -> (ClusterFacts, Vec<Member>) {
        Box::pin(survey::read_members(self.request, self.context, self.connect, facts)).await
    }

    /// Waits for a start or an election that is under way, and then checks the API servers.
    async fn settling_round(
        &self,
        mut facts: ClusterFacts,
        mut listed: Vec<Member>,
    ) -> (ClusterFacts, Vec<Member>) {
        let Self { context, connect, .. } = *self;
        let (database, is_still_starting) =
            Box::pin(startup::wait_for_own_member(context, connect, &facts)).await;
        facts.database = database;
        let has_waited_for_start = is_still_starting.is_some();
        if has_waited_for_start {
            (facts, listed) = Box::pin(self.query_members(facts.host)).await;
        }
        let is_starting = is_still_starting == Some(true);
        facts.is_own_member_starting = is_starting;

        facts.peers = survey::with_former_members(&facts, listed.clone());
        let has_waited_for_election =
            Box::pin(startup::wait_for_election(context, connect, &facts)).await;
        if has_waited_for_election {
            (facts, listed) = Box::pin(self.query_members(facts.host)).await;
            facts.is_own_member_starting = is_starting;
        }

        let problems = obstacles::find_api_server_problems(context, &facts).await;
        facts.api_server_problems = Some(problems);
        (facts, listed)
    }

    /// Checks this host's databases, as far as the request depends on them.
    async fn data_round(&self, mut facts: ClusterFacts) -> ClusterFacts {
        let Self { request, context, layout, .. } = *self;
        if !request.action.replaces_data() {
            return facts;
        }

        facts.database = databases::check_own(request, &facts).await;
        let RestoreCandidates { database, database_copies, requested_database } =
            Box::pin(databases::find_candidates(request, context, layout, &facts)).await;
        let host = HostFacts { database, requested_database, ..facts.host };
        ClusterFacts { host, database_copies, ..facts }
    }

    /// Finds out what has happened since the last recovery, which objects were deleted, and where
    /// the data has split.
    async fn history_round(&self, mut facts: ClusterFacts) -> HistoryFacts {
        let Self { request, context, connect, .. } = *self;
        facts.database = databases::with_raft_position(&facts).await;
        let journal_state = overtaken::find_journal_state(&request.action, &facts);
        if let JournalState::Abandoned { holds_api_server, .. } = journal_state
            && !holds_api_server
            && !facts.is_held
        {
            facts.is_stopped_with_original_data = false;
        }

        if facts.is_cluster_serving() {
            let search = Box::pin(facts.host.backups.with_deferred_deletion_search(context));
            facts.host.backups = self.wait_for("the repository", search).await;
        }
        facts.backups.recent_mass_deletion =
            Box::pin(deleted::find_remaining_deletion(context, connect, &facts)).await;

        let original = facts.original_if_repeated(&request.action, (context.clock)());
        let original_database = original.filter(|path| path.exists()).map(Path::to_owned);
        let comparison = Box::pin(self.find_splits(&facts));
        let (peer_split, backup_splits) =
            self.wait_for("the comparison of the data", comparison).await;
        HistoryFacts { cluster: facts, journal_state, original_database, backup_splits, peer_split }
    }

    /// Finds the breaks that determine what a restore or a join would discard.
    async fn find_splits(&self, facts: &ClusterFacts) -> (Option<Split>, Vec<Split>) {
        let action = &self.request.action;
        if !action.replaces_data() {
            return (None, Vec::new());
        }

        let peer_split = self.reader.find_peer_split(facts).await;
        if facts.is_cluster_serving() || matches!(action, Action::Join(..)) {
            return (peer_split, Vec::new());
        }
        (peer_split, self.reader.find_backup_splits(facts).await)
    }

    /// Finds what may keep this host's etcd from serving, and what runs elsewhere.
    async fn outage_round(&self, facts: HistoryFacts, archive: ArchiveWatch) -> RecoveryFacts {
        let Self { request, context, connect, .. } = *self;
        let mut outage = None;
        if request.action.replaces_data() {
            let inspection = Box::pin(obstacles::inspect_service(request, context, &facts));
            outage = self.wait_for("the state of etcd", inspection).await;
        }

        let members_declared_stopped = read_stop_declarations(context, &facts).await;
        let is_archive_advancing = archive.is_advancing(request, context, &facts).await;
        let mut filling_kind = None;
        if request.mode == Mode::Diagnose
            && let Some(status) = facts.own_status_if_serving()
            && status.alarms.iter().any(Alarm::is_no_space)
        {
            filling_kind = describe_filling_kind(connect).await;
        }
        RecoveryFacts {
            history: facts,
            outage,
            members_declared_stopped,
            is_archive_advancing,
            filling_kind,
        }
    }
}

/// Returns the members that have recorded in the repository that they are stopped. A read error is
/// reported as a notice.
async fn read_stop_declarations(context: &Context<'_>, facts: &HistoryFacts) -> Vec<MemberId> {
    let is_any_down = facts.current_peers().any(|peer| !peer.state.is_running());
    if !is_any_down || facts.backups.snapshot_manifest.is_none() {
        return Vec::new();
    }

    // The hosts that stopped for an abandoned recovery may have been started since.
    let now = (context.clock)();
    let since = if facts.abandoned_journal().is_some() {
        Some(now)
    } else {
        facts.journal.as_ref().and_then(|journal| journal.abandoned_at)
    };

    match facts.stop_declarations.read_stopped_members(context.settings, since, now).await {
        Ok(stopped) => stopped,
        Err(error) => {
            let text = format!("cannot determine which hosts have stopped: {error}");
            context.report_notice(&NoticeKind::RecoverStopsUnreadable.with(text));
            Vec::new()
        }
    }
}
