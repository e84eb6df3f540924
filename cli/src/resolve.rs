//! Runs the resolver for a command, and prints its warnings and notes.

use std::path::Path;

use etcdr_backup::archive::{BuiltPoint, Finder, FoundPoint, MakeFile};
use etcdr_backup::lookup::{
    self, BuildOptions, Locate, Lookup, Purpose, Reference, Resolution, Resolver, Scope, Selection,
    Source,
};
use etcdr_platform::layout::DATABASE;
use etcdr_repository::{Identities, Repository, SnapshotName};
use etcdr_schemas::report::History;
use etcdr_schemas::{ExitCode, Notice, SnapshotId};
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::exit_code;

use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::{context, name_cache, output, progress, replicas, times};

/// The flag that controls whether a name may refer to a point in time between two snapshots.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct PointFlags {
    /// Ignore the change archive. @TIME and @rREVISION then select the last snapshot at or before
    /// that point
    #[arg(long)]
    pub(crate) snapshot_only: bool,
}

impl PointFlags {
    /// The flags for commands that operate only on snapshots.
    pub(crate) const SNAPSHOT_ONLY: Self = Self { snapshot_only: true };
}

/// Parses a `NAME|FILE|DIR` argument.
///
/// An existing path takes precedence over a snapshot name. The exception is a directory with a
/// relative snapshot name, such as `latest`, that is not an etcd data directory.
pub(crate) fn parse_backup_reference(global: &Global, argument: &Path) -> Result<Reference> {
    let text = argument.to_string_lossy();
    let is_relative_name = || text.parse().is_ok_and(|name: SnapshotName| name.is_relative());
    let is_unrelated_directory =
        argument.is_dir() && is_relative_name() && !argument.join(DATABASE).exists();
    if argument.exists() && !is_unrelated_directory {
        return Ok(Reference::Path(argument.to_owned()));
    }

    // In a `files+` repository, the relative path of a file is a name too.
    let name = times::parse_snapshot_name(&text);
    let is_name = match &name {
        Ok(name) => !name.is_file_name() || global.settings.config.repository.has_files(),
        Err(_) => !text.contains('/'),
    };
    if !is_name {
        let message = format!("no such file or directory: {text}");
        return Err(CliError::usage(message, "Check the path.").into());
    }
    Ok(Reference::Name(name?))
}

/// A value returned by the resolver, whose notices have already been printed.
pub(crate) struct ResolvedWithNotices<T> {
    /// The resolved name or source.
    pub(crate) value: T,
    /// The command's options, switched to the repository that contains the value.
    pub(crate) global: Global,
    /// The warnings and notes from the resolver.
    pub(crate) notices: Vec<Notice>,
}

impl<T> ResolvedWithNotices<T> {
    /// Returns the exit code that the notices imply for a command that otherwise succeeded. Does
    /// not apply to restores.
    pub(crate) fn exit_code(&self) -> ExitCode {
        exit_code::of_resolution(&self.notices)
    }
}

/// A resolver that is configured from a command's options and prints its notices.
pub(crate) struct RecoveryPointLookup<'a> {
    global: &'a Global,
    /// The underlying resolver, which prints no notices.
    pub(crate) resolver: Resolver<'a>,
}

impl<'a> RecoveryPointLookup<'a> {
    /// Creates a lookup for a read-only command. It searches every repository, unless the user
    /// chose one.
    pub(crate) fn new(global: &'a Global, flags: PointFlags) -> Self {
        let scope = if global.has_explicit_repository() {
            Scope::OneRepository
        } else {
            Scope::AllRepositories
        };
        let resolver = Resolver {
            settings: &global.settings,
            scope,
            snapshot_only: flags.snapshot_only,
            scratch: std::env::temp_dir(),
            progress: progress::for_stderr(global.quiet),
            now: context::now(),
        };
        Self { global, resolver }
    }

    /// Creates a lookup that is limited to the current repository, for a command that modifies the
    /// repository or has already selected one.
    pub(crate) fn in_one_repository(global: &'a Global, flags: PointFlags) -> Self {
        let mut lookup = Self::new(global, flags);
        lookup.resolver.scope = Scope::OneRepository;
        lookup
    }

    /// Selects the repository for `name`, and returns the name to resolve in that repository.
    pub(crate) async fn select_repository(
        &self,
        name: &SnapshotName,
    ) -> Result<ResolvedWithNotices<SnapshotName>> {
        let (mut selection, left_behind) = self.resolver.select(name).await;
        selection.notices.extend(left_behind.notices());
        self.report_selection(selection)
    }

    /// Prints the notices of a selection, and switches to its repository.
    pub(crate) fn report_selection(
        &self,
        selection: Selection,
    ) -> Result<ResolvedWithNotices<SnapshotName>> {
        output::print_notices(&selection.notices, self.global.quiet);

        let global = self.global.with_secondary_repository(selection.secondary)?;
        Ok(ResolvedWithNotices { value: selection.name, global, notices: selection.notices })
    }

    /// Resolves a reference. For a point in time, the database is not built.
    pub(crate) async fn find_source(
        &self,
        reference: &Reference,
    ) -> Result<ResolvedWithNotices<Source<FoundPoint>>> {
        self.require_repository(reference)?;
        self.report_lookup(reference, self.resolver.look_up(reference, Locate).await).await
    }

    /// Resolves a reference. For a point in time, builds the database with its full revision
    /// history.
    pub(crate) async fn find_and_build_source(
        &self,
        reference: &Reference,
        file: &MakeFile<'_>,
    ) -> Result<ResolvedWithNotices<Source<BuiltPoint>>> {
        self.require_repository(reference)?;
        self.report_lookup(reference, self.resolver.look_up(reference, self.to_read(file)).await)
            .await
    }

    /// Returns the options that build a point in time in `file`, with its full revision history.
    pub(crate) fn to_read<'f>(&'f self, file: &'f MakeFile<'f>) -> BuildOptions<'f> {
        BuildOptions {
            purpose: Purpose::Read,
            history: History::All,
            file,
            progress: &self.resolver.progress,
        }
    }

    /// Prints the notices of a lookup, and returns its source.
    async fn report_lookup<P>(
        &self,
        reference: &Reference,
        lookup: Lookup<Source<P>>,
    ) -> Result<ResolvedWithNotices<Source<P>>> {
        let resolved = self.report_resolution(reference, lookup.into_resolution()).await?;
        cache_snapshot_ids(&resolved.global, &resolved.value);
        Ok(resolved)
    }

    /// Returns a usage error if `reference` is a snapshot name and no repository is configured.
    pub(crate) fn require_repository(&self, reference: &Reference) -> Result<()> {
        match reference {
            Reference::Name(_) if !self.global.has_repository() => {
                self.global.repository_location().map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Prints the notices of a resolution and returns its result. An error is extended with advice
    /// about other repositories that contain the snapshot.
    pub(crate) async fn report_resolution<T>(
        &self,
        reference: &Reference,
        Resolution { result, secondary, notices }: Resolution<T>,
    ) -> Result<ResolvedWithNotices<T>> {
        output::print_notices(&notices, self.global.quiet);
        let global = self.global.with_secondary_repository(secondary)?;

        match (result, reference) {
            (Ok(value), _) => Ok(ResolvedWithNotices { value, global, notices }),
            (Err(error), Reference::Name(name)) => {
                Err(replicas::with_replica_hint(&global, name, error.into()).await)
            }
            (Err(error), Reference::Path(_)) => Err(error.into()),
        }
    }
}

/// Finds a snapshot in `repository` only, for a command that modifies it or copies from it. Returns
/// the snapshot ID and the exit code that the notices imply.
pub(crate) async fn find_snapshot_in(
    global: &Global,
    repository: &Repository,
    name: &SnapshotName,
) -> Result<(SnapshotId, ExitCode)> {
    let identities = Identities::none();
    let mut notices = Vec::new();
    let result = lookup::find_snapshot(
        &new_recovery_point_finder(global, repository, &identities),
        name,
        &mut notices,
    )
    .await;
    output::print_notices(&notices, global.quiet);

    let snapshot = result?;
    name_cache::record_snapshot_ids(global, snapshot.listing.ids);
    Ok((snapshot.id, exit_code::of_notices(&notices)))
}

/// Returns a finder that checks the repository against this host's local state.
pub(crate) fn new_recovery_point_finder<'a>(
    global: &'a Global,
    repository: &'a Repository,
    identities: &'a Identities,
) -> Finder<'a> {
    let finder = Finder::new(repository, &global.cluster, identities, context::now());
    finder.with_memory(Memory::from_settings(&global.settings))
}

/// Caches the listed snapshot IDs for shell completion.
fn cache_snapshot_ids<P>(global: &Global, source: &Source<P>) {
    if let Source::Snapshot(_, snapshot) = source {
        name_cache::record_snapshot_ids(global, snapshot.listing.ids.clone());
    }
}
