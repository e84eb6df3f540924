//! Checks that a plan can succeed before anything is stopped. Nothing on the host is changed.

pub(super) mod admission;
pub(super) mod clients;
mod encryption;

use std::path::Path;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::check::structure::is_damage_beyond_freelist;
use etcdr_schemas::report::{Finding, History, Level, VerifyReport};
use etcdr_schemas::{Diagnose as _, ExitCode, HasNotices as _, NoticeKind};

use self::admission::check_can_join_cluster;
use self::clients::ClientImpact;
use super::cause::find_blocker;
use super::context::Context;
use super::error::RecoverError;
use super::host::host_control::pod_for_existing_cluster;
use super::host::member::LocalMember;
use super::host::member::Runner;
use super::plan::target::ExpectedCluster;
use super::plan::{RecoveryTask, RestoreSource, SourceLocation};
use super::probe::connect_options;
use super::probe::facts::RecoveryFacts;
use super::probe::health::MIN_FREE_BYTES;
use super::probe::replay;
use super::probe::unit_probe::check_unit;
use super::request::{Action, RecoveryRequest};
use super::wait::PollTimer;
use crate::Error;
use crate::archive::{BuiltMoment, FoundMoment};
use crate::recovery::restore::{Fallback, OpenedSource};
use crate::snapshots::get::KeySource;
use crate::snapshots::resolve::{self, BuildOptions, Reference};

/// The history of a restored point in time: only the current version of each key. The restore marks
/// all revision history as compacted, and replaying that history could exceed etcd's quota.
pub(super) const RESTORED_HISTORY: History = History::Current;

/// The maximum number of corrupt sources to skip before giving up.
const MAX_SOURCE_FALLBACKS: usize = 5;

/// The results of the checks that a restore needs.
#[derive(Default)]
pub(crate) struct CheckedSource {
    pub(crate) impact: ClientImpact,
    /// The verified database of a point in time, if it was built for a data directory.
    pub(crate) built: Option<resolve::Source<BuiltMoment>>,
}

/// Checks that a task can succeed. For a restore, replaces the candidate sources with a single
/// verified source, under a name that keeps referring to the same data.
///
/// A point in time is built in a temporary file. If that is to be restored, pass the `data_dir`.
pub(crate) async fn run_preflight_checks(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    task: &mut RecoveryTask,
    data_dir: Option<&Path>,
) -> Result<CheckedSource, Error> {
    let mut checked = CheckedSource::default();
    if matches!(task, RecoveryTask::Restore(sources) if sources.is_empty()) {
        return Err(RecoverError::NoSource.into());
    }
    let Some(host) = &facts.member else {
        pin_unverified_source(context, task).await;
        return Ok(checked);
    };
    if matches!(
        task,
        RecoveryTask::Restore(_)
            | RecoveryTask::JoinCluster(..)
            | RecoveryTask::ResumeInterrupted(_)
            | RecoveryTask::StopPods
    ) && let Some(copy) = facts.host_health.duplicate_manifests.first()
    {
        return Err(RecoverError::DuplicateManifest(copy.clone()).into());
    }

    match task {
        RecoveryTask::Restore(sources) => {
            check_host(facts, host, false)?;
            let may_fall_back = request.action == Action::Recover;
            let verification = first_intact_source(
                context,
                facts,
                std::mem::take(sources),
                may_fall_back,
                data_dir,
            );
            let mut wait = PollTimer::start(context.on_event);
            let source;
            (source, checked) =
                wait.run_attempt("the verification of the source", verification).await?;
            *sources = vec![source];
        }
        RecoveryTask::JoinCluster(url, options) => {
            check_host(facts, host, true)?;
            let (connect, _credentials) = connect_options(context, facts)?;
            let expectation = ExpectedCluster::new(facts, *options, request.force);
            check_can_join_cluster(host, &connect, url, &expectation, context.on_event).await?;
        }
        RecoveryTask::ResumeInterrupted(_) => {
            host.unit().map(|unit| check_unit(facts, unit)).transpose()?;
        }
        _ => {}
    }
    Ok(checked)
}

/// Pins the backup that the manual steps restore. A name that cannot be resolved is kept, because
/// the first of those steps reports the error.
async fn pin_unverified_source(context: &Context<'_>, task: &mut RecoveryTask) {
    let RecoveryTask::Restore(sources) = task else { return };
    let Some(RestoreSource { location: SourceLocation::Backup(name), .. }) = sources.first_mut()
    else {
        return;
    };

    let resolver = context.resolver(context.settings);
    let found = Box::pin(resolver.find(&Reference::Name(name.clone()))).await.result;
    if let Some(pinned) = found.ok().and_then(|found| pinned_name(&found, |point| point)) {
        *name = pinned;
    }
}

/// Checks that no host files are missing, that etcd's manifest can be edited, that the disk is not
/// full, and that nothing is known to keep etcd from serving afterward.
fn check_host(facts: &RecoveryFacts, host: &LocalMember, is_join: bool) -> Result<(), Error> {
    if let Some(file) = facts.host_health.missing_files.first() {
        return Err(Error::MissingFile(file.clone()));
    }
    if let Some(address) = facts.host_health.lost_address {
        return Err(RecoverError::AddressLost(address).into());
    }
    match &host.runner {
        Runner::StaticPod(pods) => {
            pod_for_existing_cluster(&pods.etcd, &host.single_member_initial_cluster())?;
        }
        Runner::Systemd(unit) => check_unit(facts, unit)?,
    }
    check_disk_space(facts, 0)?;
    match find_blocker(facts, is_join) {
        Some(cause) => Err(RecoverError::EtcdCannotServe(cause.describe()).into()),
        None => Ok(()),
    }
}

/// Checks that the disk has space for a database of `database_bytes`, plus a minimum reserve.
fn check_disk_space(facts: &RecoveryFacts, database_bytes: u64) -> Result<(), Error> {
    let needed = database_bytes.saturating_add(MIN_FREE_BYTES);
    match facts.host_health.free_disk_bytes {
        Some(free) if free < needed => Err(Error::NoRoom { needed, free }),
        _ => Ok(()),
    }
}

/// Verifies the sources in order, and returns the first intact one. A corrupt source is skipped
/// only if `may_fall_back` is `true`.
async fn first_intact_source(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    mut sources: Vec<RestoreSource>,
    may_fall_back: bool,
    data_dir: Option<&Path>,
) -> Result<(RestoreSource, CheckedSource), Error> {
    let mut last_error = Error::from(RecoverError::NoSource);

    for _ in 0..=MAX_SOURCE_FALLBACKS {
        if sources.is_empty() {
            break;
        }
        let source = sources.remove(0);
        last_error = match Box::pin(verify_source(context, facts, &source, data_dir)).await {
            Err(error) if may_fall_back && error.exit_code() == ExitCode::Damaged => error,
            result => return result,
        };

        // Try an older backup last, after the data directory, whose revision is known.
        sources.extend(older_backup(context, &source, &last_error).await);
        if !sources.is_empty() {
            let text = format!("skipping {}: {last_error}", source.name());
            context.report_notice(&NoticeKind::RecoverSourceSkipped.with(text));
        }
    }
    Err(last_error)
}

/// Returns the backup that precedes a corrupt one, or `None` if there is none or the corrupt source
/// is not a backup.
async fn older_backup(
    context: &Context<'_>,
    corrupt: &RestoreSource,
    error: &Error,
) -> Option<RestoreSource> {
    let SourceLocation::Backup(name) = &corrupt.location else { return None };
    let mut fallback = Fallback::new(name.clone(), false);

    let scratch = std::env::temp_dir();
    let has_older = fallback.step_back(context.settings, error, &scratch, (context.clock)()).await;
    context.report_warnings(&fallback.notices());
    has_older.ok()?.then_some(RestoreSource {
        location: SourceLocation::Backup(fallback.name),
        revision: None,
    })
}

/// Verifies every record of a source, and checks the disk space and the encryption keys. Returns
/// the source with its pinned name and its verified revision.
async fn verify_source(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    source: &RestoreSource,
    data_dir: Option<&Path>,
) -> Result<(RestoreSource, CheckedSource), Error> {
    let resolver = context.resolver(context.settings);
    let new_file = context.new_file;
    let new_file = move || new_file(None);
    let replayed = replay_wal(context, facts, source).await?;
    let reference = match &source.location {
        SourceLocation::Backup(name) => Reference::Name(name.clone()),
        SourceLocation::Database { file, .. } => {
            let replayed_file = replayed.as_ref().and_then(OpenedSource::written_database_path);
            Reference::Path(replayed_file.unwrap_or(file).to_owned())
        }
    };

    let data_dir = data_dir.filter(|dir| can_build_next_to(context, facts, dir));
    let create_file = context.new_file;
    let create_file = move || match data_dir {
        Some(dir) => create_file(Some(dir)),
        None => create_file(None).map(resolve::encrypted),
    };
    let options = BuildOptions {
        history: RESTORED_HISTORY,
        file: &create_file,
        progress: &resolver.progress,
    };
    let resolution = resolver.build(&reference, options).await;
    context.report_warnings(&resolution.notices);
    let built = resolution.result?;
    let pinned = pinned_name(&built, |built| &built.found).map(SourceLocation::Backup);

    let verify = || resolver.verify_borrowed(&built, Level::Semantic, &new_file, &context.stop);
    let mut report = verify().await?;
    if matches!(reference, Reference::Path(_)) && first_corruption(&report).is_some() {
        // A running etcd can reuse pages while they are being read, so report corruption only if a
        // second check also finds it.
        report = verify().await?;
    }
    if let Some(Finding { code, place, message, .. }) = first_corruption(&report) {
        let finding = format!("{code}: {place}: {message}");
        return Err(RecoverError::CorruptSource { name: source.name(), finding }.into());
    }

    let open_keys = || async {
        if let resolve::Source::PointInTime(_, built) = &built {
            return Ok(KeySource::from_file(built.written.reader()?));
        }
        let resolved = resolver.find(&reference).await.result?;
        resolver.unchecked_keys(resolved, &new_file).await.map(|keys| keys.source)
    };
    check_disk_space(facts, report.plain_size.unwrap_or_default())?;
    if facts.kubeadm_host().is_some_and(|host| host.api_server.is_some()) {
        let config = encryption::load_encryption_config(facts)?;
        encryption::check_decryptable(config, open_keys().await?).await?;
    }

    let revision = match source.location {
        SourceLocation::Backup(_) => report.revision,
        SourceLocation::Database { .. } => report.revision.max(source.revision),
    };
    let source =
        RestoreSource { location: pinned.unwrap_or_else(|| source.location.clone()), revision };
    let impact = match facts.unit() {
        Some(_) => ClientImpact::read(facts, &source, open_keys().await?).await?,
        None => ClientImpact::default(),
    };
    let is_reusable = data_dir.is_some() && matches!(built, resolve::Source::PointInTime(..));
    Ok((source, CheckedSource { impact, built: is_reusable.then_some(built) }))
}

/// Returns `true` if the disk of `data_dir` is writable and has ample room for a database. etcd may
/// still be running on that disk, and would exit if it filled up.
fn can_build_next_to(context: &Context<'_>, facts: &RecoveryFacts, data_dir: &Path) -> bool {
    let saved_bytes = facts.backups.snapshot_manifest.as_ref().map(|manifest| manifest.db_size);
    saved_bytes.is_some_and(|bytes| check_disk_space(facts, bytes.saturating_mul(2)).is_ok())
        && (context.new_file)(Some(data_dir)).is_ok()
}

/// Replays the WAL of a local source. Returns `None` if the probe did not replay that WAL, for
/// example because etcd is running on it.
async fn replay_wal(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    source: &RestoreSource,
) -> Result<Option<OpenedSource>, Error> {
    let SourceLocation::Database { replay: Some(replay), .. } = &source.location else {
        return Ok(None);
    };
    let database = facts.requested_database.as_ref().or(facts.database.as_ref());
    if database.is_none_or(|database| database.wal_replay_summary().is_none()) {
        return Ok(None);
    }

    let opened = replay::build_database_from_wal(context, replay, None).await?;
    context.report_warnings(&replay::wal_replay_warnings(&opened));
    Ok(Some(opened))
}

fn first_corruption(report: &VerifyReport) -> Option<&Finding> {
    report.findings.iter().find(|finding| is_damage_beyond_freelist(finding))
}

/// Returns a name that keeps referring to the same data, unlike `now` and `latest`. Returns `None`
/// if the source should keep its original name.
fn pinned_name<P>(
    source: &resolve::Source<P>,
    to_point: impl Fn(&P) -> &FoundMoment,
) -> Option<SnapshotName> {
    match source {
        resolve::Source::Snapshot(_, snapshot) => Some(snapshot.id.into()),
        resolve::Source::External(file) => Some(file.file.facts.id.into()),
        resolve::Source::PointInTime(_, point) => to_point(point).pinned_name().parse().ok(),
        _ => None,
    }
}
