//! Finds the first source of a restore that passes verification.

use std::cmp::Reverse;
use std::path::Path;

use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::writing::accounts::stale_accounts_warning;
use etcdr_backup::archive::{BuiltPoint, Finder, FoundPoint, MakeFile, PointName};
use etcdr_backup::get::Check;
use etcdr_backup::lookup::depth::Depth;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::{
    self, Ambiguity, BuildOptions, Choice, Locate, Lookup, PendingChoice, Purpose, Reference,
    Resolver,
};
use etcdr_backup::verify::restorable::{require_intact, require_intact_output};
use etcdr_platform::server_token::{BootstrapKeys, Token};
use etcdr_recovery::restore::{Fallback, OpenedSource, previous_snapshot};
use etcdr_repository::{Identities, SnapshotName};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::semantic::kinds;
use etcdr_schemas::report::{FindingKind, History, Level, SalvageBase, VerifyReport};
use etcdr_schemas::{Diagnose as _, ExitCode, NoticeKind, SnapshotId};
use etcdr_setup::OperationError as _;
use etcdr_setup::backup_cache::is_unreadable_object;
use etcdr_setup::support::file_stamp::{FileStamp, changed_file_error};
use etcdr_setup::support::skipped::{SkipReason, SkippedData};
use etcdr_setup::support::wait::PollTimer;
use tokio::sync::OnceCell;

use super::clients::ClientImpact;
use super::encryption;
use super::live_copy::copy_running_member;
use super::server_token::find_token;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::context::Context;
use crate::recover::host::journal::Journal;
use crate::recover::host::local::used_bytes_of;
use crate::recover::omissions::means_newest;
use crate::recover::plan::{RestoreSource, SourceLocation};
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::probe::replay;
use crate::recover::probe::spare_dir::has_ample_room;
use crate::recover::request::Action;

/// The history of a restored point in time: only the current version of each key. The restore marks
/// all revision history as compacted, and replaying that history could exceed etcd's quota.
pub(crate) const RESTORED_HISTORY: History = History::Current;

/// The maximum number of unusable sources to skip before giving up.
const MAX_SOURCE_FALLBACKS: usize = 5;

/// A source that has passed its checks, under a name that keeps referring to the same data.
pub(crate) struct CheckedSource {
    pub(crate) source: RestoreSource,
    pub(crate) impact: ClientImpact,
    /// The verified database of a point in time, if it was built for a data directory.
    pub(crate) built: Option<Choice<BuiltPoint>>,
    /// The other data that the source's moving name could mean. It prevents the restore.
    pub(crate) ambiguity: Option<Box<Ambiguity>>,
    /// The reason why a time may not have the users and roles of that time.
    pub(crate) accounts_warning: Option<String>,
    /// The server token that the data needs.
    pub(crate) token: Option<Token>,
    /// The subjects of the checks that have passed, apart from the source itself.
    pub(crate) verified: Vec<&'static str>,
    /// The size of the database file, or 0 if it was not read.
    pub(super) file_bytes: u64,
    /// The size without the space that etcd has preallocated, if that differs.
    pub(super) used_bytes: Option<u64>,
    pub(super) is_point_in_time: bool,
    /// `true` if the source is a stopped member's database, to which its WAL adds nothing.
    pub(super) is_complete_file: bool,
}

impl CheckedSource {
    /// Returns a source whose data has not been read.
    pub(crate) fn unread(source: RestoreSource) -> Self {
        Self {
            source,
            impact: ClientImpact::default(),
            built: None,
            ambiguity: None,
            accounts_warning: None,
            token: None,
            verified: Vec::new(),
            file_bytes: 0,
            used_bytes: None,
            is_point_in_time: false,
            is_complete_file: false,
        }
    }

    /// Says which checks have passed, and that the keys of the Secrets were not among them if only
    /// other hosts have those.
    pub(crate) fn describe_checks(&self) -> String {
        let text = match self.verified.as_slice() {
            [] => "Verified the source".to_owned(),
            [only] => format!("Verified the source and {only}"),
            [others @ .., last] => format!("Verified the source, {} and {last}", others.join(", ")),
        };
        if self.impact.has_api_servers_elsewhere() && self.token.is_none() {
            return format!("{text}, but not the encryption keys, which the API servers have");
        }
        text
    }
}

/// The search for a usable source.
pub(super) struct SourceSearch<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) facts: &'a RecoveryFacts,
    /// The selection of the repository for the name that the request stands for.
    pub(super) choice: Option<&'a PendingChoice>,
    /// The directory for which a point in time is built, if it is to be restored.
    pub(super) data_dir: Option<&'a Path>,
    /// The data that could not be used so far.
    pub(super) skipped: Vec<SkippedData>,
}

impl SourceSearch<'_> {
    /// Checks the source of an interrupted restore again.
    pub(super) async fn source_of(&self, journal: &Journal) -> Result<CheckedSource, Error> {
        let Self { context, facts, data_dir, .. } = *self;
        let source = RestoreSource::from_journal(journal).ok_or(RecoverError::NoSource)?;
        let secondary = journal.secondary_settings(context.settings);
        let context = &context.with_settings(secondary.as_ref().unwrap_or(context.settings));

        let mut skipped = Vec::new();
        let checked = check_source(context, facts, (&source, None), data_dir, &mut skipped).await;
        for data in &skipped {
            context.report_notice(&data.notice());
        }
        checked
    }

    /// Checks the sources in order, and returns the first usable one, or else the first error.
    ///
    /// A corrupt source is skipped only if etcdr chose it. An unreadable one is skipped to find
    /// the source that the operator can name instead.
    pub(super) async fn first_usable(
        &mut self,
        action: &Action,
        mut sources: Vec<RestoreSource>,
    ) -> Result<CheckedSource, Error> {
        let Self { context, facts, choice, data_dir, .. } = *self;
        let is_automatic = *action == Action::Recover;
        let wants_newest =
            is_automatic || matches!(action, Action::RestoreBackup(name) if means_newest(name));
        let mut first_error = None;
        let mut tried = Vec::new();

        while tried.len() <= MAX_SOURCE_FALLBACKS && !sources.is_empty() {
            let source = sources.remove(0);
            let mut skipped = Vec::new();
            let checked =
                check_source(context, facts, (&source, choice), data_dir, &mut skipped).await;
            let error = match checked {
                Ok(checked) => {
                    self.skipped.extend(skipped);
                    return Ok(checked);
                }
                Err(error) => error,
            };

            match self.record_failure(&source, &error, skipped) {
                Some(SkipReason::Corrupt) if is_automatic => {
                    if let Some(older) = older_backup(context, &source, &error).await {
                        sources.push(older);
                    }
                    if !sources.is_empty() {
                        let text = format!("skipping {}: {error}", source.name());
                        context.report_notice(&NoticeKind::RecoverSourceSkipped.with(text));
                    }
                }
                Some(SkipReason::Unreadable) if wants_newest => {
                    sources.extend(Box::pin(self.readable_backups(&source)).await);
                }
                _ => return Err(error),
            }

            first_error.get_or_insert(error);
            tried.push(source.location);
            sources.retain(|source| !tried.contains(&source.location));
            sources.sort_by_key(|source| Reverse(source.revision));
        }
        Err(first_error.unwrap_or(RecoverError::NoSource.into()))
    }

    /// Records the objects that made a source fail, or else the source itself. Returns `None` if
    /// the source is not at fault, as when the disk is full.
    fn record_failure(
        &mut self,
        source: &RestoreSource,
        error: &Error,
        mut skipped: Vec<SkippedData>,
    ) -> Option<SkipReason> {
        let is_at_fault = error.exit_code() == ExitCode::Damaged
            || error.repository_error().is_some_and(is_unreadable_object)
            || matches!(
                error,
                Error::Backup(BackupError::NotCovered { .. })
                    | Error::Backup(BackupError::Gone { .. })
            ) && !skipped.is_empty();
        if is_at_fault && skipped.is_empty() {
            let failed = SkippedData::from_error(source.name(), error);
            let reaches = if failed.is_unreadable() { None } else { source.revision };
            skipped.push(failed.reaching(reaches));
        }

        let is_unreadable = skipped.iter().any(SkippedData::is_unreadable);
        self.skipped.extend(skipped);
        if !is_at_fault {
            None
        } else if is_unreadable {
            Some(SkipReason::Unreadable)
        } else {
            Some(SkipReason::Corrupt)
        }
    }

    /// Returns the backups that may be readable although `failed` is not. They are only offered to
    /// the operator, so an error merely shortens the list.
    async fn readable_backups(&self, failed: &RestoreSource) -> Vec<RestoreSource> {
        let Context { settings, clock, .. } = self.context;
        let SourceLocation::Backup(name) = &failed.location else { return Vec::new() };
        let Ok(repository) = settings.open().await else { return Vec::new() };
        let cluster = &settings.config.cluster;
        let identities = Identities::none();
        let cluster_id = name.cluster_id().or(self.facts.backups.cluster_id);

        let mut sources = Vec::new();
        if name.is_now() {
            let finder = Finder::new(&repository, cluster, &identities, clock());
            if let Ok(Some(point)) = finder.newest_point_without(cluster_id, &self.skipped).await {
                sources.push(RestoreSource::from_name(point));
            }
        }

        if let Some(part) = name.part()
            && let Ok(id) = part.parse()
        {
            if let Ok(Some(previous)) = previous_snapshot(&repository, cluster, &id, clock()).await
            {
                sources.push(RestoreSource::from_name(previous.into()));
            }
        } else if let Some(manifest) = &self.facts.backups.snapshot_manifest {
            sources.push(RestoreSource::from_name(manifest.id.into()));
        }
        sources
    }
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
    context.report_warnings(&fallback.notices);
    match has_older {
        Ok(true) => Some(RestoreSource::from_name(fallback.name)),
        Ok(false) | Err(_) => None,
    }
}

/// A source, with the selection of the repository that has preceded the run.
type NamedSource<'a> = (&'a RestoreSource, Option<&'a PendingChoice>);

/// Resolves `reference`, and continues the `pending` choice if that is for the same name.
async fn choose<P>(
    resolver: &Resolver<'_>,
    reference: &Reference,
    pending: Option<&PendingChoice>,
    depth: impl Depth<P>,
) -> Lookup<Choice<P>> {
    match (reference, pending) {
        (Reference::Name(name), Some(pending)) if *name == pending.selection.name => {
            pending.resolve(resolver, name, depth).await
        }
        _ => resolver.choose(reference, depth).await,
    }
}

/// Verifies a source, or only resolves its name if the operator restores it manually.
async fn check_source(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    (source, pending): NamedSource<'_>,
    data_dir: Option<&Path>,
    skipped: &mut Vec<SkippedData>,
) -> Result<CheckedSource, Error> {
    if facts.member.is_some() {
        let verification =
            Box::pin(verify_source_or_copy(context, facts, (source, pending), data_dir, skipped));
        let mut wait = PollTimer::start(context.on_event);
        return wait.run_attempt("the verification of the source", verification).await;
    }

    let mut source = source.clone();
    let mut ambiguity = None;
    if let SourceLocation::Backup(name) = &mut source.location {
        let resolver = context.resolver(context.settings);
        let reference = Reference::Name(name.clone());
        let lookup = Box::pin(choose(&resolver, &reference, pending, Locate)).await;
        if let Some(position) = lookup.position() {
            source.revision = Some(position.revision);
        }
        let choice = lookup.record_in(skipped).result?;
        ambiguity = choice.ambiguity();
        let found = choice.for_checks();

        // Only a time lets the restore choose between snapshots that differ in their accounts.
        let keeps_time = match found {
            lookup::Source::PointInTime(_, point) => {
                name.time().is_some_and(|time| point.base.time() >= time)
            }
            _ => false,
        };
        if !keeps_time && let Some(pinned) = pinned_name(found, |point| point) {
            *name = pinned;
        }
    }
    Ok(CheckedSource { ambiguity, ..CheckedSource::unread(source) })
}

/// Like [`verify_source`], but turns to the member's snapshot stream if a check has failed while
/// the member was writing to its database.
async fn verify_source_or_copy(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    (source, pending): NamedSource<'_>,
    data_dir: Option<&Path>,
    skipped: &mut Vec<SkippedData>,
) -> Result<CheckedSource, Error> {
    let SourceLocation::Database { file, directory, .. } = &source.location else {
        return Box::pin(verify_source(context, facts, (source, pending), data_dir, skipped)).await;
    };

    let stamp = FileStamp::of(file);
    let result =
        Box::pin(verify_source(context, facts, (source, pending), data_dir, skipped)).await;
    if result.is_ok() || !stamp.has_changed() {
        return result;
    }
    if !source.is_data_dir(facts) || facts.own_member_state.status().is_none() {
        return Err(changed_file_error(file).into());
    }

    let copy = copy_running_member(context, facts).await?;
    let location = SourceLocation::Database {
        file: copy.current_path(),
        directory: directory.clone(),
        replay: None,
    };
    let copied = RestoreSource { location, revision: source.revision };
    let mut checked =
        Box::pin(verify_source(context, facts, (&copied, None), data_dir, skipped)).await?;
    checked.source.location = source.location.clone();
    // The restore copies the whole file, including the space that etcd has preallocated.
    checked.file_bytes = file.metadata()?.len();
    Ok(checked)
}

/// Checks that the control plane on this host can decrypt the data. Returns what was checked, and
/// any server token that the data needs.
async fn check_keys(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    data: impl Future<Output = Result<Keyspace, Error>>,
) -> Result<(Vec<&'static str>, Option<Token>), Error> {
    // With its token, such a server takes the keys of the Secrets from the data itself.
    if let Some(tokens) = facts.tokens() {
        let data = data.await?;
        let keys = BootstrapKeys::of_database(move || data.open_mvcc_records()).await?;
        let token = find_token(context, facts, tokens, &keys).await?;
        return Ok((vec!["the server token"], Some(token)));
    }
    if !facts.has_api_server() {
        return Ok((Vec::new(), None));
    }
    let config = encryption::load_encryption_config(facts)?;
    if let Some(warning) = encryption::check_decryptable(config, data.await?).await? {
        context.report_notice(&warning);
        return Ok((Vec::new(), None));
    }
    Ok((vec!["the encryption keys"], None))
}

/// Verifies every record of a source, and checks the encryption keys. Returns the source with its
/// pinned name and its verified revision.
async fn verify_source(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    (source, pending): NamedSource<'_>,
    data_dir: Option<&Path>,
    skipped: &mut Vec<SkippedData>,
) -> Result<CheckedSource, Error> {
    let resolver = context.resolver(context.settings);
    let create_file = context.new_file;
    let spare_dir = facts.spare_dir.as_deref();
    let new_file = move || create_file(spare_dir);

    let replayed = replay_wal(context, facts, source).await?;
    let reference = to_reference(source, replayed.as_ref());

    let data_dir = data_dir.filter(|dir| has_ample_room(context, facts, Some(dir)));
    let create_file = move || match data_dir {
        Some(dir) => create_file(Some(dir)),
        None => create_file(spare_dir).map(lookup::encrypted),
    };
    let options = BuildOptions {
        purpose: Purpose::Restore,
        history: RESTORED_HISTORY,
        file: &create_file,
        progress: &resolver.progress,
    };
    let lookup = Box::pin(choose(&resolver, &reference, pending, options)).await;
    // The diagnosis has checked only the first choice, and not the backup before a corrupt one.
    if lookup.unverified().is_some() && facts.backups.unverified.is_none() {
        skipped.push(SkippedData::untrusted(source.name()));
    }
    let resolution = lookup.record_in(skipped);
    context.report_warnings(&resolution.notices);
    let choice = resolution.result?;
    let built = choice.for_checks();
    let location = match pinned_name(built, |built| &built.found) {
        Some(pinned) => SourceLocation::Backup(pinned),
        None => source.location.clone(),
    };

    let report = verify_records(context, source, built, replayed.as_ref(), &new_file).await?;
    let revision = match source.location {
        SourceLocation::Backup(_) => report.revision,
        SourceLocation::Database { .. } => report.revision.max(source.revision),
    };
    let source = RestoreSource { location, revision };

    let reference = match built.snapshot_id() {
        Some(id) => Reference::Name(id.into()),
        None => reference,
    };
    // The keys are opened by the first check that needs them.
    let opened = OnceCell::new();
    let keys = || async {
        let open = || Box::pin(open_keys(&resolver, built, &reference, &new_file));
        opened.get_or_try_init(open).await.cloned()
    };
    let (verified, token) = Box::pin(check_keys(context, facts, keys())).await?;
    let impact = Box::pin(ClientImpact::read(facts, &source, keys())).await?;

    let is_backup = matches!(source.location, SourceLocation::Backup(_));
    if is_backup && impact.has_api_servers_elsewhere() && token.is_none() {
        let keys = keys().await?;
        let note =
            encryption::unsaved_keys_note(context.settings, keys, revision.unwrap_or_default());
        // The API servers may have the keys, so host files that cannot be read prevent nothing.
        if let Ok(Some(note)) = Box::pin(note).await {
            context.report_notice(&note);
        }
    }

    let is_point_in_time = matches!(built, lookup::Source::PointInTime(..));
    let is_reusable = data_dir.is_some() && is_point_in_time;
    let accounts_warning = accounts_warning(built)?;
    Ok(CheckedSource {
        token,
        verified,
        source,
        impact,
        ambiguity: choice.ambiguity(),
        built: if is_reusable { Some(choice) } else { None },
        accounts_warning,
        file_bytes: report.plain_size.unwrap_or_default(),
        used_bytes: if let Reference::Path(path) = &reference { used_bytes_of(path) } else { None },
        is_point_in_time,
        is_complete_file: replayed.is_some_and(|opened| opened.written_database_path().is_none()),
    })
}

/// Opens the keys of the verified source `built`, to which `reference` refers.
async fn open_keys(
    resolver: &Resolver<'_>,
    built: &lookup::Source<BuiltPoint>,
    reference: &Reference,
    new_file: &MakeFile<'_>,
) -> Result<Keyspace, Error> {
    if let lookup::Source::PointInTime(_, built) = built {
        return Ok(Keyspace::from_file(built.written.reader()?));
    }

    let resolved = resolver.look_up(reference, Locate).await.into_resolution().result?;
    Ok(resolver.open_keyspace(resolved, Check::None, new_file, &mut Vec::new()).await?)
}

/// Returns the reference to a source, or to the database that its `replayed` WAL has produced.
fn to_reference(source: &RestoreSource, replayed: Option<&OpenedSource>) -> Reference {
    match &source.location {
        SourceLocation::Backup(name) => Reference::Name(name.clone()),
        SourceLocation::Database { file, .. } => {
            let replayed_file = replayed.and_then(OpenedSource::written_database_path);
            Reference::Path(replayed_file.unwrap_or(file).to_owned())
        }
    }
}

/// Where the database of a source comes from.
enum Origin<'a> {
    Stored,
    /// etcdr has replayed changes on this snapshot, on this database file, or on another base.
    Built {
        snapshot: Option<SnapshotId>,
        file: Option<&'a Path>,
    },
}

impl<'a> Origin<'a> {
    fn of(
        source: &'a RestoreSource,
        built: &lookup::Source<BuiltPoint>,
        replayed: Option<&OpenedSource>,
    ) -> Self {
        if let lookup::Source::PointInTime(_, built) = built {
            return Self::Built { snapshot: Some(built.found.base), file: None };
        }
        if let SourceLocation::Database { file, replay: Some(replay), .. } = &source.location
            && let Some(replayed) = replayed
            && replayed.written_database_path().is_some()
            && let Some(salvage) = replayed.salvage()
        {
            return match salvage.base {
                SalvageBase::Snapshot => Self::Built { snapshot: replay.snapshot, file: None },
                SalvageBase::Empty | SalvageBase::SnapDb => {
                    Self::Built { snapshot: None, file: None }
                }
                _ => Self::Built { snapshot: None, file: Some(file) },
            };
        }
        Self::Stored
    }
}

async fn verify_records(
    context: &Context<'_>,
    source: &RestoreSource,
    built: &lookup::Source<BuiltPoint>,
    replayed: Option<&OpenedSource>,
    new_file: &MakeFile<'_>,
) -> Result<VerifyReport, Error> {
    let resolver = context.resolver(context.settings);
    let report = resolver.verify_borrowed(built, Level::Semantic, new_file, &context.stop).await?;
    match Origin::of(source, built, replayed) {
        Origin::Stored => require_intact(&source.name(), &report)?,
        Origin::Built { snapshot, file } => {
            let verify_base = async {
                let base = match (snapshot, file) {
                    (Some(id), _) => Reference::Name(id.into()),
                    (None, Some(file)) => Reference::Path(file.to_owned()),
                    (None, None) => return Ok(None),
                };
                let options = BuildOptions {
                    purpose: Purpose::Restore,
                    history: RESTORED_HISTORY,
                    file: new_file,
                    progress: &resolver.progress,
                };
                let base = resolver.look_up(&base, options).await.into_resolution().result?;
                resolver.verify(base, Level::Semantic, new_file, &context.stop).await.map(Some)
            };
            require_intact_output(&source.name(), &report, snapshot, Box::pin(verify_base)).await?;
        }
    }

    if let Some(description) = finding_message(&report, kinds::CONTENTS_UNKNOWN) {
        let backup = match source.location {
            SourceLocation::Backup(_) => Some(source.name()),
            SourceLocation::Database { .. } => None,
        };
        return Err(EngineError::UnknownContents { description, backup }.into());
    }
    if let Some(text) = finding_message(&report, kinds::VERSION_UNTESTED) {
        context.report_notice(&NoticeKind::RestoreUntestedVersion.with(text));
    }
    Ok(report)
}

/// Returns the warning about the accounts at a time. The pinned revision would not repeat it.
fn accounts_warning(source: &lookup::Source<BuiltPoint>) -> Result<Option<String>, Error> {
    match source {
        lookup::Source::PointInTime(_, built) if matches!(built.found.name, PointName::At(_)) => {
            Ok(stale_accounts_warning(&built.found, &built.written)?)
        }
        _ => Ok(None),
    }
}

/// Replays the WAL of a local source. Returns `None` if the probe did not replay that WAL, for
/// example because etcd is running on it.
async fn replay_wal(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    source: &RestoreSource,
) -> Result<Option<OpenedSource>, Error> {
    let SourceLocation::Database { replay: Some(replay), file, .. } = &source.location else {
        return Ok(None);
    };
    let database =
        facts.requested_database.iter().chain(&facts.database).find(|data| data.path == *file);
    if database.is_some_and(|database| database.wal_replay_summary().is_none()) {
        return Ok(None);
    }

    let opened =
        replay::build_database_from_wal(context, replay, facts.spare_dir.as_deref()).await?;
    context.report_warnings(&replay::wal_replay_warnings(&opened));
    Ok(Some(opened))
}

fn finding_message(report: &VerifyReport, kind: FindingKind) -> Option<String> {
    let finding = report.findings.iter().find(|finding| finding.code == kind.code)?;
    Some(finding.message.clone())
}

/// Returns a name that keeps referring to the same data, unlike `now` and `latest`. Returns `None`
/// if the source should keep its original name.
fn pinned_name<P>(
    source: &lookup::Source<P>,
    to_point: impl Fn(&P) -> &FoundPoint,
) -> Option<SnapshotName> {
    match source {
        lookup::Source::PointInTime(_, point) => to_point(point).pinned_name().parse().ok(),
        _ => source.snapshot_id().map(Into::into),
    }
}
