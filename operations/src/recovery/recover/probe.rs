//! Collects the [`RecoveryFacts`] without changing anything on the host.

pub(super) mod addresses;
pub(super) mod archive_watch;
pub(super) mod backups;
mod comparison;
pub(super) mod declarations;
mod deleted;
pub(super) mod facts;
pub(super) mod former_data;
pub(super) mod health;
pub(super) mod identity;
pub(super) mod members;
mod new_address;
mod obstacles;
pub(super) mod overtaken;
mod relocation;
pub(super) mod replay;
pub(super) mod spare_dir;
pub(super) mod split;
pub(super) mod startup;
mod writable;

use std::io::Write as _;
use std::path::Path;

use etcdr_node::ConnectOptions;
use etcdr_repository::{HostFile, unpack};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{MemberId, NoticeKind, Revision};

use self::addresses::PeerAddresses;
use self::archive_watch::ArchiveWatch;
use self::backups::AvailableBackups;
use self::comparison::RecordReader;
use self::declarations::StopDeclarations;
use self::deleted::forget_undeleted_objects;
use self::facts::{JournalState, RecoveryFacts};
use self::former_data::find_former_database;
use self::health::read_host_health;
use self::members::{MemberState, Peer, is_same_host};
use super::context::Context;
use super::host::host_control::Recovery;
use super::host::journal::Journal;
use super::host::local::{self, LocalDatabase, WalReplayState};
use super::request::{Action, JoinOptions, RecoveryRequest};
use crate::Error;
use crate::platform::detect::{Detection, MemberSearch, detect};
use crate::platform::member::LocalMember;
use crate::platform::saved::HostView;
use crate::platform::saved::{find_saved_tls_files, regular_file_content};
use crate::platform::unmanaged::default_data_dir;
use crate::recovery::restore::open_source;
use crate::snapshots::resolve::{Source, snapshot_in_backup_directory};
use crate::support::file_stamp::changed_file_error;
use crate::support::skipped::SkippedData;
use crate::support::this_host;
use crate::support::wait::PollTimer;
use crate::systemd::{UnitSearch, is_systemd_running};

/// Examines this host, the backups and the members, and returns the results.
pub(crate) async fn gather_facts(
    request: &RecoveryRequest,
    context: &Context<'_>,
) -> Result<(RecoveryFacts, Recovery), Error> {
    let mut wait = PollTimer::start(context.on_event);
    // A unit cannot be read without the saved files, because a package's defaults look valid.
    let search = MemberSearch { units: None, ..member_search(request, context) };
    let host = detect(search, HostView::OnDisk)?.member;

    // Revisions only increase. Query the members after reading the backups, so that a healthy
    // member never appears to be behind them.
    let backups = AvailableBackups::read(request, context, host.as_ref());
    let backups = wait.run_attempt("the repository", backups).await;
    let archive_watch = ArchiveWatch::start(context);
    let mut facts = Box::pin(relocation::HostReader { request, context, backups }.read()).await?;
    check_requested_move(request, &facts)?;
    let recovery = Recovery::of(facts.member.as_ref(), &request.manifests);

    facts.spare_dir = spare_dir::find_spare_dir(context, &facts);
    read_packed_source(context, &mut facts).await;
    facts.set_foreign_backups_aside();

    let (connect, _credentials) = connect_options(context, &facts)?;
    let reader = RecordReader::new(context, &connect);
    // Backups at other addresses may turn out to be foreign only once their members have answered.
    loop {
        Box::pin(read_cluster(request, context, &connect, &reader, &recovery, &mut facts)).await;
        if !facts.set_foreign_backups_aside() {
            break;
        }
    }
    relocation::check_old_machine(&mut facts);
    check_requested_move(request, &facts)?;
    if facts.moving().is_none() {
        drop_cloned_cluster_peers(&mut facts);
    }
    check_journal(request, &mut facts).await;
    if facts.own_status_if_serving().is_some() || facts.serving_peer().is_some() {
        let search = Box::pin(facts.backups.finish_deletion_search(context));
        PollTimer::start(context.on_event).run_attempt("the repository", search).await;
    }
    Box::pin(forget_undeleted_objects(context, &connect, &mut facts)).await;
    let original = facts.original_if_repeated(&request.action, (context.clock)());
    facts.original_database = original.filter(|path| path.exists()).map(Path::to_owned);
    if request.action.replaces_data() {
        let mut wait = PollTimer::start(context.on_event);
        let comparison = Box::pin(find_splits(request, &reader, &mut facts));
        wait.run_attempt("the comparison of the data", comparison).await;
        let inspection = Box::pin(inspect_service(request, context, &mut facts));
        PollTimer::start(context.on_event).run_attempt("the state of etcd", inspection).await;
    }

    if facts.current_peers().any(|peer| !peer.state.is_running()) {
        facts.members_declared_stopped = read_stop_declarations(context, &facts).await;
    }
    facts.is_archive_advancing = archive_watch.is_advancing(request, context, &facts).await;
    Ok((facts, recovery))
}

fn check_requested_move(request: &RecoveryRequest, facts: &RecoveryFacts) -> Result<(), Error> {
    match &facts.move_obstacle {
        Some(obstacle) if request.move_from.is_some() => Err(obstacle.clone().into()),
        _ => Ok(()),
    }
}

/// Determines whether an interrupted recovery would still replace the data, and whether it may.
async fn check_journal(request: &RecoveryRequest, facts: &mut RecoveryFacts) {
    let pending = facts.journal.as_ref().filter(|it| it.awaits_replacement(&facts.data_dir));
    let Some(journal) = pending else { return };
    if let Some(data) = facts.database.as_mut().filter(|data| data.raft_position.is_none()) {
        data.read_wal_metadata().await;
    }

    facts.journal_state = JournalState::Pending;
    if let Some(reason) = overtaken::find_overtaking(&request.action, facts, journal) {
        let holds_api_server =
            facts.member.as_ref().is_some_and(|member| member.platform.is_api_server_held());
        facts.journal_state = JournalState::Abandoned { reason, holds_api_server };
        facts.is_stopped_with_original_data &= facts.is_held || holds_api_server;
    }
}

/// Reads what may keep this host's etcd from serving.
async fn inspect_service(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &mut RecoveryFacts,
) {
    let Some(member) = &facts.member else { return };
    let mut service = member.platform.inspect().await;
    if facts.own_member_state.status().is_none() {
        service.lock_holder = obstacles::find_lock_holder(member, &service);
    }
    service.rejected_certificate = obstacles::find_rejected_certificate(member).await;
    facts.service = Some(service);
    if facts.own_status_if_serving().is_some() {
        return;
    }

    facts.blocked_peer_urls = members::find_blocked_peer_urls(facts.current_peers()).await;
    if request.action == Action::Recover {
        facts.former_database = find_former_database(context, facts).await;
    }
}

/// Queries the members, compares them with the backups, and checks the local databases.
async fn read_cluster(
    request: &RecoveryRequest,
    context: &Context<'_>,
    connect: &ConnectOptions,
    reader: &RecordReader<'_>,
    recovery: &Recovery,
    facts: &mut RecoveryFacts,
) {
    let timer = || PollTimer::start(context.on_event);
    // Without a backup or a readable database, only the WAL shows that there are other members.
    if let Some(data) = facts.database.as_mut().filter(|data| data.members.is_empty())
        && facts.backups.snapshot_manifest.is_none()
    {
        timer()
            .run_attempt(
                "the replay of the WAL",
                replay::try_wal_replay(context, data, facts.spare_dir.as_deref()),
            )
            .await;
    }

    let members = read_members(request, context, connect, facts);
    let mut listed = timer().run_attempt("the members to respond", members).await;
    if request.action == Action::Recover {
        if Box::pin(startup::wait_for_own_member(context, connect, facts)).await {
            listed = Box::pin(read_members(request, context, connect, facts)).await;
        }
        mark_former_members(facts, listed.clone());
        if Box::pin(startup::wait_for_election(context, connect, facts)).await {
            listed = Box::pin(read_members(request, context, connect, facts)).await;
        }
        facts.api_server_problems = match &facts.member {
            Some(member) if facts.own_status_if_serving().is_some() => {
                let peers: Vec<_> = facts.current_peers().map(|peer| &peer.member).collect();
                member.platform.api_server_problems(&peers, context.on_event).await
            }
            _ => Vec::new(),
        };
    }
    if request.action.replaces_data() {
        let sampling = Box::pin(reader.sample_members(facts));
        timer().run_attempt("the comparison with the backups", sampling).await;
    }
    mark_former_members(facts, listed);

    let check = Box::pin(check_local_databases(request, context, recovery, facts));
    timer().run_attempt("the check of the local databases", check).await;
}

/// Reads the requested file again if it is compressed or encrypted.
async fn read_packed_source(context: &Context<'_>, facts: &mut RecoveryFacts) {
    let is_packed = |data: &&mut LocalDatabase| unpack::is_plain(&data.path).is_ok_and(|it| !it);
    let Some(data) = facts.requested_database.as_mut().filter(is_packed) else { return };

    let resolver = context.resolver(context.settings);
    let opening = Box::pin(open_source(&resolver, Source::File(data.path.clone()), false));
    match PollTimer::start(context.on_event).run_attempt("the file to be read", opening).await {
        Ok((opened, _)) => {
            (data.revision, data.corruption) = (Some(opened.source().facts.revision), None);
            data.load_members_and_alarms(opened.source());
        }
        Err(error) => facts.backups.notes.push(format!("Cannot read the source: {error}")),
    }
}

pub(crate) fn member_search<'a>(
    request: &'a RecoveryRequest,
    context: &'a Context<'_>,
) -> MemberSearch<'a> {
    let units = UnitSearch {
        name: request.unit.as_deref(),
        data_dir: request.data_dir.as_deref(),
        endpoint: Some(&context.settings.config.etcd.endpoint),
    };
    MemberSearch {
        host_name: &context.host_name,
        manifests: Some(&request.manifests),
        units: (!request.ignores_systemd && is_systemd_running()).then_some(units),
        settings: Some(context.settings),
    }
}

/// Builds the facts from this host's manifests, data directory and journal.
fn read_host_facts(
    request: &RecoveryRequest,
    context: &Context<'_>,
    mut backups: AvailableBackups,
    staged: &[HostFile],
) -> Result<RecoveryFacts, Error> {
    let view = HostView::Restored {
        saved: &mut backups.host_files,
        staged,
        has_backups: !backups.recovery_points.is_empty()
            || matches!(request.action, Action::RestoreDirectory(_)),
        keeps_unknown_files: request.action == Action::RestoreFiles,
    };
    let Detection { member: host, problem } = detect(member_search(request, context), view)?;
    let saved_files = backups.host_files.as_ref();
    let recovery = Recovery::of(host.as_ref(), &request.manifests);
    let is_held = host.as_ref().is_some_and(|host| host.platform.is_held());
    let name = host.as_ref().map_or(&context.host_name, |host| &host.name).clone();
    let data_dir = match (&host, &request.data_dir) {
        (Some(host), _) => host.data_dir.clone(),
        (None, Some(directory)) => directory.clone(),
        (None, None) => default_data_dir(saved_files),
    };

    let now = (context.clock)();
    let health = read_host_health(&recovery.layout, host.as_ref(), &data_dir, saved_files, now);

    let is_stub = |data: &LocalDatabase| {
        let has_wal = data.wal_dir.is_some();
        data.revision == Some(Revision::FIRST)
            && host.as_ref().is_some_and(|it| it.platform.leaves_empty_database(has_wal, &health))
    };
    let wal_dir = host.as_ref().and_then(|host| host.wal_dir.as_deref());
    let data = LocalDatabase::from_data_dir(&data_dir, wal_dir).filter(|data| !is_stub(data));

    let journal = recovery.journal()?;
    let unfinished = journal.as_ref().filter(|journal| journal.is_unfinished());
    let is_untouched = match (unfinished, &host) {
        (Some(journal), Some(host)) => journal.is_untouched_in(&host.data_dir),
        _ => is_held,
    };

    Ok(RecoveryFacts {
        is_stopped_with_original_data: is_untouched
            && data.as_ref().is_some_and(|data| data.revision.is_some()),
        is_held,
        is_file_requested: matches!(&request.action, Action::RestoreDirectory(it) if it.is_file()),
        requested_database: requested_database(&request.action, journal.as_ref(), host.as_ref()),
        member: host,
        unit_problem: problem.map(|problem| problem.to_string()),
        host_health: health,
        database: data,
        backups,
        journal,
        ..RecoveryFacts::new(name, data_dir)
    })
}

/// Opens the database that `--from` or `--undo` refers to.
fn requested_database(
    action: &Action,
    journal: Option<&Journal>,
    host: Option<&LocalMember>,
) -> Option<LocalDatabase> {
    match action {
        Action::RestoreDirectory(path) => {
            let file = snapshot_in_backup_directory(path).or_else(|| local::database_in(path));
            let file = file.or(path.is_file().then(|| path.clone()));
            let opened = file.and_then(|file| file.canonicalize().ok()).map(LocalDatabase::open);
            opened.or_else(|| LocalDatabase::from_data_dir(path, None))
        }
        Action::Undo => journal?.moved_aside_from(&host?.data_dir).map(LocalDatabase::open),
        _ => None,
    }
}

/// Returns the options for connecting to this host's member.
///
/// If the host has lost its certificates, the saved certificates are written to private temporary
/// files. These files exist until the returned handles are dropped.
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
    let paths = [&mut connect.cacert, &mut connect.cert, &mut connect.key];
    let has_credentials = paths.iter().all(|path| path.as_deref().is_some_and(Path::exists));
    let saved = facts.backups.host_files.as_ref().and_then(|saved| saved.etcd_credentials.as_ref());
    let replacements =
        saved.or(of_member.as_ref()).filter(|_| !has_credentials).into_iter().flatten();

    let mut handles = Vec::new();
    for (path, file) in paths.into_iter().zip(replacements) {
        let mut handle =
            (context.new_file)(None).or_else(|_| (context.new_file)(facts.spare_dir.as_deref()))?;
        handle.write_all(regular_file_content(file).unwrap_or_default())?;
        handle.flush()?;
        *path = Some(handle.current_path());
        handles.push(handle);
    }
    Ok((connect, handles))
}

/// Queries this host's member, and every member listed in the backups, on disk, in the journal or
/// by another member. This host's member list is not enough, because a member that has lost its
/// data may have started a new cluster. Returns the members that are listed anywhere but in the
/// journal.
async fn read_members(
    request: &RecoveryRequest,
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &mut RecoveryFacts,
) -> Vec<Member> {
    let is_own = |member: &Member| match &facts.member {
        Some(host) => identity::is_own_member(facts, host, member),
        None => is_on_this_host(&context.host_name, connect, member),
    };

    let readdress = |member| match facts.moving() {
        Some(record) => record.readdress(member),
        None => member,
    };
    let snapshot = facts.backups.snapshot_manifest.as_ref();
    let in_snapshot = facts.backups.members.clone();
    let on_disk = facts.database.as_ref().map(|data| data.members.clone()).unwrap_or_default();
    let mut listed =
        members::merge_member_lists(in_snapshot.into_iter().chain(on_disk).map(readdress));
    if listed.is_empty() {
        listed = facts.member.as_ref().map(LocalMember::initial_members).unwrap_or_default();
    }

    let in_journal = facts.journal.iter().flat_map(|journal| journal.peers.clone());
    let mut others =
        members::merge_member_lists(listed.iter().cloned().chain(in_journal.map(readdress)));
    let known = PeerAddresses::of(&others).with_urls(facts.own_peer_urls());
    others.retain(|member| !is_own(member));

    let (own_state, mut peers) = tokio::join!(
        query_own_member(request, connect, facts),
        members::query_peers(connect, others, &known, &request.give_up)
    );
    if identity::may_meet_strangers(facts) {
        identity::dismiss_strangers(facts, connect, &mut peers).await;
    }

    // Running members also list the members that were added after the last snapshot.
    let states = std::iter::once(&own_state).chain(peers.iter().map(|peer| &peer.state));
    let live = states.filter_map(MemberState::status).flat_map(|status| status.members.clone());
    listed = members::merge_member_lists(listed.into_iter().chain(live.map(readdress)));
    let is_new = |member: &&Member| {
        !is_own(member) && !peers.iter().any(|peer| is_same_host(&peer.member, member))
    };
    let added = listed.iter().filter(is_new).cloned().collect();
    let known = known.with_urls(listed.iter().flat_map(|it| &it.peer_urls).map(String::as_str));
    peers.extend(members::query_peers(connect, added, &known, &request.give_up).await);

    // On a host without static pod manifests, the peers may include this host's member under
    // another address.
    let own_ids = own_state.status().map(|status| (status.cluster_id, status.member_id));
    peers.retain(|peer| {
        peer.state
            .status()
            .is_none_or(|status| Some((status.cluster_id, status.member_id)) != own_ids)
    });
    // A member whose data has moved here has left nothing at its old address to give up.
    if let Some(record) = facts.moving().filter(|record| !record.is_new_machine) {
        let is_clone = |peer: &Peer| peer.state.is_running() && !record.is_old_address_reused();
        peers.retain(|peer| peer.member.name != record.host || is_clone(peer));
    }
    peers.sort_by(|first, second| first.member.name.cmp(&second.member.name));

    facts.stop_declarations = StopDeclarations {
        cluster_id: snapshot.and_then(|snapshot| snapshot.cluster_id).or(own_ids.map(|ids| ids.0)),
        own_member: listed.iter().find(|member| is_own(member)).cloned(),
        other_members: peers.iter().map(|peer| peer.member.clone()).collect(),
    };
    (facts.own_member_state, facts.peers) = (own_state, peers);
    complete_changing_database(facts);
    listed
}

async fn query_own_member(
    request: &RecoveryRequest,
    connect: &ConnectOptions,
    facts: &RecoveryFacts,
) -> MemberState {
    if facts.member.as_ref().is_some_and(|it| identity::leads_elsewhere(it, &connect.endpoint)) {
        return MemberState::ConnectionRefused;
    }
    let listed = facts.database.as_ref().map_or(&[][..], |data| &data.members);
    members::query_member_state(&members::own_probe_options(connect, listed, &request.give_up))
        .await
}

/// Takes the metadata of a database that changed too fast to be opened from its member.
fn complete_changing_database(facts: &mut RecoveryFacts) {
    let unopened = facts.database.as_mut().filter(|it| it.is_unchecked && it.revision.is_none());
    let Some(data) = unopened else { return };
    data.skipped.clear();
    if let Some(status) = facts.own_member_state.status() {
        data.revision = Some(status.revision);
        data.members.clone_from(&status.members);
    } else {
        let error = changed_file_error(&data.path);
        data.skipped.push(SkippedData::unreadable_file(data.path.display(), error));
    }
}

/// Finds the breaks that determine what a restore or a join would discard.
async fn find_splits(
    request: &RecoveryRequest,
    reader: &RecordReader<'_>,
    facts: &mut RecoveryFacts,
) {
    facts.peer_split = reader.find_peer_split(facts).await;

    let is_serving = facts.own_status_if_serving().is_some() || facts.serving_peer().is_some();
    if !is_serving && !matches!(request.action, Action::Join(..)) {
        facts.backup_splits = reader.find_backup_splits(facts).await;
    }
}

/// Marks the peers that have left the cluster. The member list of a serving cluster takes
/// precedence over the `listed` members.
fn mark_former_members(facts: &mut RecoveryFacts, listed: Vec<Member>) {
    let peer_status = facts.serving_peer().map(|(_, status)| status);
    let mut current_members = peer_status
        .or(facts.own_status_if_serving())
        .map_or(listed, |status| status.members.clone());
    if let Some(record) = facts.moving() {
        current_members = current_members.into_iter().map(|it| record.readdress(it)).collect();
    }
    for peer in &mut facts.peers {
        peer.is_former_member =
            !current_members.iter().any(|member| is_same_host(member, &peer.member));
    }
}

/// Returns `true` if a member uses the configured client port on an address of this host.
fn is_on_this_host(host_name: &str, connect: &ConnectOptions, member: &Member) -> bool {
    let port = |url: &str| url.rsplit_once(':').map(|(_, port)| port.to_owned());
    let has_own_port = |url: &String| port(url) == port(&connect.endpoint);
    member.client_urls.iter().any(|url| has_own_port(url) && this_host::has_url(host_name, url))
}

/// Checks every page of the local databases, unless the cluster is healthy and no restore was
/// requested.
async fn check_local_databases(
    request: &RecoveryRequest,
    context: &Context<'_>,
    recovery: &Recovery,
    facts: &mut RecoveryFacts,
) {
    let may_restore = match request.action {
        Action::RestoreBackup(_) | Action::RestoreDirectory(_) | Action::Undo => true,
        Action::Recover => request.force || facts.own_status_if_serving().is_none(),
        Action::Join(..) => false,
        Action::RestoreFiles | Action::Stop | Action::ReclaimSpace => return,
    };

    let is_serving = facts.own_member_state.status_if_serving().is_some();
    if let Some(data) = facts.database.as_mut().filter(|_| may_restore || !is_serving) {
        data.check_integrity().await;
        data.read_wal_metadata().await;
    }

    let is_restore_explicit = request.force || request.action != Action::Recover;
    let lists_sources = may_restore && (is_restore_explicit || facts.serving_peer().is_none());
    let may_discard_wal = match request.action {
        Action::Join(_, options) => !options.rollback && facts.may_join_other_cluster(options),
        _ => facts.may_join_other_cluster(JoinOptions::default()) && !is_serving,
    };

    // A member that is running on an intact database has already applied its WAL.
    let is_running = facts.own_member_state.is_running();
    if let Some(data) = facts.database.as_mut().filter(|_| lists_sources || may_discard_wal)
        && (!is_running || data.corruption.is_some())
    {
        replay::try_wal_replay(context, data, facts.spare_dir.as_deref()).await;
    }
    // A join replays that WAL after the stop, when a refusal would come too late.
    if let Some(data) = facts.database.as_mut().filter(|_| may_discard_wal && !may_restore)
        && matches!(data.wal, WalReplayState::NotExamined | WalReplayState::Locked)
        && let Some(error) = data.read_wal_metadata().await
    {
        data.skipped.extend(
            data.wal_dir.as_ref().map(|it| SkippedData::unreadable_file(it.display(), error)),
        );
    }
    if !lists_sources {
        return;
    }
    facts.database_copies = local::find_database_copies(&facts.data_dir, &recovery.layout).await;

    if let Some(requested) = &mut facts.requested_database {
        match facts.database.as_ref().filter(|data| data.path == requested.path) {
            Some(data) => requested.clone_from(data),
            None => replay::try_wal_replay(context, requested, facts.spare_dir.as_deref()).await,
        }
    }
}

/// Detects whether the backups come from a clone, and if so removes the clone's members from the
/// peers.
///
/// A clone that was restored at other addresses may save backups under the same cluster name. It
/// does not replace this cluster, so a host that has its own data ignores the clone's members and
/// revisions.
fn drop_cloned_cluster_peers(facts: &mut RecoveryFacts) {
    let (Some(snapshot), Some(data)) = (&facts.backups.snapshot_manifest, &facts.database) else {
        return;
    };
    let uid =
        facts.own_member_state.status().map_or(&data.cluster_uid, |status| &status.cluster_uid);
    let last_move = facts.journal.as_ref().and_then(|journal| journal.moved.as_ref());
    let has_moved_since = last_move
        .is_some_and(|moved| snapshot.members.iter().any(|it| it.peer_urls == moved.old_peer_urls));
    let in_journal = facts.journal.iter().flat_map(|journal| &journal.peers);
    let own_members: Vec<_> = data.members.iter().chain(in_journal).collect();
    let is_own_member = |member: &Member| own_members.iter().any(|own| is_same_host(own, member));

    facts.are_backups_from_clone = uid.is_some()
        && !has_moved_since
        && *uid == facts.backups.cluster_uid
        && !own_members.is_empty()
        && !snapshot.members.is_empty()
        && !snapshot.members.iter().any(is_own_member);
    if !facts.are_backups_from_clone {
        return;
    }

    facts.peers.retain(|peer| is_own_member(&peer.member));
    for peer in &mut facts.peers {
        peer.is_former_member =
            !data.members.iter().any(|member| is_same_host(member, &peer.member));
    }
}

/// Returns the members that have recorded in the repository that they are stopped. A read error is
/// reported as a notice.
async fn read_stop_declarations(context: &Context<'_>, facts: &RecoveryFacts) -> Vec<MemberId> {
    if facts.backups.snapshot_manifest.is_none() {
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
