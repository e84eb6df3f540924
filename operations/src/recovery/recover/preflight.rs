//! Checks that a plan can succeed before anything is stopped. Nothing on the host is changed.

pub(super) mod admission;
pub(super) mod clients;
mod encryption;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::check::structure::is_damage_beyond_freelist;
use etcdr_schemas::report::{Finding, History, Level, VerifyReport};
use etcdr_schemas::{Diagnose as _, ExitCode, HasNotices as _, NoticeKind};

use self::admission::check_can_join_cluster;
use self::clients::ClientImpact;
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
use crate::archive::FoundMoment;
use crate::recovery::restore::{Fallback, OpenedSource};
use crate::snapshots::resolve::{self, BuildOptions, Reference};

/// The maximum number of corrupt sources to skip before giving up.
const MAX_SOURCE_FALLBACKS: usize = 5;

/// Checks that a task can succeed. For a restore, replaces the candidate sources with a single
/// verified source, under a name that keeps referring to the same data.
pub(crate) async fn run_preflight_checks(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    task: &mut RecoveryTask,
) -> Result<ClientImpact, Error> {
    let mut impact = ClientImpact::default();
    if matches!(task, RecoveryTask::Restore(sources) if sources.is_empty()) {
        return Err(RecoverError::NoSource.into());
    }
    let Some(host) = &facts.member else {
        pin_unverified_source(context, task).await;
        return Ok(impact);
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
            check_host(facts, host)?;
            let may_fall_back = request.action == Action::Recover;
            let verification =
                first_intact_source(context, facts, std::mem::take(sources), may_fall_back);
            let mut wait = PollTimer::start(context.on_event);
            let source;
            (source, impact) =
                wait.run_attempt("the verification of the source", verification).await?;
            *sources = vec![source];
        }
        RecoveryTask::JoinCluster(url, options) => {
            check_host(facts, host)?;
            let (connect, _credentials) = connect_options(context, facts)?;
            let expectation = ExpectedCluster::new(facts, *options, request.force);
            check_can_join_cluster(host, &connect, url, &expectation, context.on_event).await?;
        }
        RecoveryTask::ResumeInterrupted(_) => {
            host.unit().map(|unit| check_unit(facts, unit)).transpose()?;
        }
        _ => {}
    }
    Ok(impact)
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

/// Checks that no host files are missing, that etcd's manifest can be edited, and that the disk is
/// not full.
fn check_host(facts: &RecoveryFacts, host: &LocalMember) -> Result<(), Error> {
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
    check_disk_space(facts, 0)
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
) -> Result<(RestoreSource, ClientImpact), Error> {
    let mut last_error = Error::from(RecoverError::NoSource);

    for _ in 0..=MAX_SOURCE_FALLBACKS {
        if sources.is_empty() {
            break;
        }
        let source = sources.remove(0);
        last_error = match Box::pin(verify_source(context, facts, &source)).await {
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
) -> Result<(RestoreSource, ClientImpact), Error> {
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

    let progress = &resolver.progress;
    let options = BuildOptions { history: History::All, file: &new_file, progress };
    let resolution = resolver.build(&reference, options).await;
    context.report_warnings(&resolution.notices);
    let built = resolution.result?;
    let pinned = pinned_name(&built, |built| &built.found).map(SourceLocation::Backup);

    let mut report = resolver.verify(built, Level::Semantic, &new_file, &context.stop).await?;
    if let Reference::Path(file) = &reference
        && first_corruption(&report).is_some()
    {
        // A running etcd can reuse pages while they are being read, so report corruption only if a
        // second check also finds it.
        let same_file = resolve::Source::File(file.clone());
        report = resolver.verify(same_file, Level::Semantic, &new_file, &context.stop).await?;
    }
    if let Some(Finding { code, place, message, .. }) = first_corruption(&report) {
        let finding = format!("{code}: {place}: {message}");
        return Err(RecoverError::CorruptSource { name: source.name(), finding }.into());
    }

    check_disk_space(facts, report.plain_size.unwrap_or_default())?;
    if facts.kubeadm_host().is_some_and(|host| host.api_server.is_some()) {
        let config = encryption::load_encryption_config(facts)?;
        let resolved = resolver.find(&reference).await.result?;
        let keys = resolver.unchecked_keys(resolved, &new_file).await?;
        encryption::check_decryptable(config, keys.source).await?;
    }

    let revision = match source.location {
        SourceLocation::Backup(_) => report.revision,
        SourceLocation::Database { .. } => report.revision.max(source.revision),
    };
    let source =
        RestoreSource { location: pinned.unwrap_or_else(|| source.location.clone()), revision };
    if facts.unit().is_none() {
        return Ok((source, ClientImpact::default()));
    }

    let resolved = resolver.find(&reference).await.result?;
    let keys = resolver.unchecked_keys(resolved, &new_file).await?;
    let impact = ClientImpact::read(facts, &source, keys.source).await?;
    Ok((source, impact))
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
