//! Reads this host's settings, data directory and journal.

use std::path::Path;

use etcdr_backup::lookup::snapshot_in_backup_directory;
use etcdr_platform::detect::{Detection, MemberSearch, detect};
use etcdr_platform::external_etcd::ExternalEtcd;
use etcdr_platform::installation::SetAside;
use etcdr_platform::member::LocalMember;
use etcdr_platform::observed::record::Record;
use etcdr_platform::saved::HostView;
use etcdr_platform::unmanaged::default_data_dir;
use etcdr_repository::HostFile;
use etcdr_schemas::Revision;

use super::backups::AvailableBackups;
use super::facts::HostFacts;
use super::health::read_host_health;
use super::login::add_login;
use super::search::member_search;
use crate::Error;
use crate::recover::context::Context;
use crate::recover::host::host_control::Recovery;
use crate::recover::host::journal::Journal;
use crate::recover::host::local::{self, LocalDatabase};
use crate::recover::request::{Action, Request};

/// Builds the facts from this host's manifests, data directory and journal.
pub(super) fn read_host_facts(
    request: &Request,
    context: &Context<'_>,
    mut backups: AvailableBackups,
    record: Option<&Record>,
    staged: &[HostFile],
) -> Result<HostFacts, Error> {
    let view = HostView::Restored {
        saved: &mut backups.host_files,
        staged,
        members: &backups.members,
        has_backups: !backups.recovery_points.is_empty()
            || matches!(request.action, Action::RestoreDirectory(_)),
        keeps_unknown_files: request.action == Action::RestoreFiles,
    };
    let search = MemberSearch { record, ..member_search(request, context) };
    let Detection { member: mut host, problem } = detect(search, view)?;
    let saved_files = backups.host_files.as_ref();
    if let Some(host) = &mut host {
        add_login(&mut host.connect, context.settings, backups.saved_files())?;
    }

    let is_described =
        request.data_dir.is_some() || request.unit.is_some() || request.move_from.is_some();
    let external_etcd = if host.is_none() && !is_described {
        ExternalEtcd::read(&request.manifests, &context.host_name, saved_files)?
    } else {
        None
    };

    let recovery = Recovery::of(host.as_ref(), &request.manifests);
    let is_held = host.as_ref().is_some_and(|host| host.platform.is_held());
    let name = match &host {
        Some(host) => host.name.clone(),
        None => context.host_name.clone(),
    };
    let data_dir = match (&host, &request.data_dir) {
        (Some(host), _) => host.data_dir.clone(),
        (None, Some(directory)) => directory.clone(),
        (None, None) => default_data_dir(saved_files),
    };

    let now = (context.clock)();
    let health = read_host_health(&recovery.layout, host.as_ref(), &data_dir, saved_files, now);

    let wal_dir = host.as_ref().and_then(|host| host.wal_dir.as_deref());
    let mut database = LocalDatabase::from_data_dir(&data_dir, wal_dir);
    if let Some(data) = &database
        && let Some(host) = &host
        && data.revision == Some(Revision::FIRST)
        && host.platform.leaves_empty_database(data.wal_dir.is_some(), &health)
    {
        database = None;
    }

    let journal = recovery.journal()?;
    let is_untouched = if let Some(journal) = &journal
        && journal.is_unfinished()
        && let Some(host) = &host
    {
        journal.is_untouched_in(&host.data_dir)
    } else {
        is_held
    };

    let is_file_requested =
        matches!(&request.action, Action::RestoreDirectory(path) if path.is_file());
    Ok(HostFacts {
        // The database may be unreadable: a member that has just joined has written only its WAL.
        is_stopped_with_original_data: is_untouched && database.is_some(),
        is_held,
        is_file_requested,
        requested_database: requested_database(&request.action, journal.as_ref(), host.as_ref()),
        member: host,
        external_etcd,
        unit_problem: problem.map(|problem| problem.to_string()),
        host_health: health,
        database,
        backups,
        journal,
        set_aside: if request.ignores_units { None } else { SetAside::read()? },
        member_name: name,
        data_dir,
        ..HostFacts::default()
    })
}

/// Opens the database that `--from` or `--undo` refers to.
fn requested_database(
    action: &Action,
    journal: Option<&Journal>,
    host: Option<&LocalMember>,
) -> Option<LocalDatabase> {
    match action {
        Action::RestoreDirectory(path) => open_path(path),
        Action::Undo => journal?.moved_aside_from(&host?.data_dir).map(LocalDatabase::open),
        _ => None,
    }
}

/// Opens the database in a backup directory or a data directory, or the file at `path` itself.
fn open_path(path: &Path) -> Option<LocalDatabase> {
    let mut file = snapshot_in_backup_directory(path);
    if file.is_none() {
        file = local::database_in(path);
    }
    if file.is_none() && path.is_file() {
        file = Some(path.to_owned());
    }

    if let Some(file) = file
        && let Ok(file) = file.canonicalize()
    {
        return Some(LocalDatabase::open(file));
    }
    LocalDatabase::from_data_dir(path, None)
}
