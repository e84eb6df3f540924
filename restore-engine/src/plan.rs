//! Plans a restore without side effects.
//!
//! Planning does not use the file system, the clock or randomness, so the same request always
//! produces the same plan. `--dry-run` prints the plan, and [`crate::restore`] executes it exactly.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    CheckStep, History, KubernetesFacts, PlannedBump, PlannedMember, PlannedRebuild, RestorePlan,
    Salvage,
};
use etcdr_schemas::{
    EtcdVersion, HasNotices as _, MemberId, Notice, NoticeKind, RaftIndex, Revision, Sha256Digest,
    TargetVersion, Term,
};
use serde::Serialize;

pub use crate::disk::local::FileOwner;
use crate::error::{Error, Result};
use crate::format::facts::ImageFacts;
use crate::format::membership::{InitialCluster, NewCluster, PeerUrl};
use crate::format::schema::parse_version;
use crate::kubernetes;
use crate::stream::{ExpectedChecksum, FileFormat, HashVerifier, RestoreSource};

pub(crate) mod commands;
mod selection;

pub use selection::Selection;

/// The disk space, in bytes, that a member needs in addition to its database. etcd preallocates a
/// 64 MB WAL segment when it first starts, and cannot run without that space. A small member still
/// fits on a 100 MB volume.
pub const SLACK_PER_MEMBER: u64 = 72 << 20;

/// The default etcd version for which data directories are written. Every later version can start
/// on them, and automatically upgrades the cluster version and storage version within seconds.
pub const DEFAULT_TARGET: TargetVersion = TargetVersion::V3_4;

/// etcd's default cluster token. With this token, two restores of a snapshot get the same IDs.
const DEFAULT_CLUSTER_TOKEN: &str = "etcd-cluster";

/// A member to restore, and the directories to restore it to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The member's name in the initial cluster.
    pub name: String,
    /// The data directory. It must be absent or empty unless [`RestoreOptions::replace`] is set.
    pub data_dir: PathBuf,
    /// The WAL directory, or `None` for `member/wal` in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The value of `--initial-advertise-peer-urls`, if set. The URLs must match the member's URLs
    /// in the initial cluster.
    pub advertise: Option<Vec<PeerUrl>>,
}

/// The input to [`plan()`]: a source and the options for restoring it.
#[derive(Debug, Clone)]
pub struct RestoreRequest {
    /// The snapshot or database to restore.
    pub source: RestoreSource,
    /// The restore options.
    pub options: RestoreOptions,
    /// The warnings and notes about the choice of the source. They come first in the plan, because
    /// they show whether this is the intended snapshot.
    pub notices: Vec<Notice>,
    /// The result of the WAL replay that produced the source, if there was one.
    pub salvage: Option<Salvage>,
    /// The names of the source and of its cluster's last recovery point, if that one is later.
    pub discarded_period: Option<[String; 2]>,
}

/// The options of a restore, which are independent of its source.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// The start of the restore command line, including the snapshot ID but not the target flags.
    /// The commands that restore the other members are built from this prefix.
    pub command: String,
    /// All members of the new cluster.
    pub initial_cluster: InitialCluster,
    /// The new cluster's token, which should be random unless the user specified one.
    pub token: String,
    /// The members to restore in this run.
    pub targets: Vec<Target>,
    /// The etcd minor version that will run the members. `None` selects [`DEFAULT_TARGET`], which
    /// works with every supported version.
    pub target_version: Option<TargetVersion>,
    /// The revision bump to apply.
    pub bump: Bump,
    /// Whether to mark all revisions before the bump as compacted. This is required with a numeric
    /// bump, and not allowed without a bump.
    pub mark_compacted: bool,
    /// Whether to move existing data in the target directories aside.
    pub replace: bool,
    /// Whether to skip verifying the checksum that etcd appends to a snapshot.
    pub skip_hash_check: bool,
    /// Whether to keep the alarms that are active in the source.
    pub keep_alarms: bool,
    /// The part of the source to restore.
    pub selection: Selection,
    /// The owner of the restored files and their data directory, instead of that of the old ones.
    pub owner: Option<FileOwner>,
    /// Whether a data directory that is a mount point also gets a receipt inside. In a container,
    /// nothing next to that directory outlives the restore.
    pub has_receipt_in_volume: bool,
    /// The name that always refers to the source, if it is in a repository.
    pub pinned_name: Option<String>,
    /// The flags with which a printed command reads the repository, each after a space.
    pub repository_flags: String,
    /// The current time, used to name staging directories and directories that are moved aside.
    pub now: DateTime<Utc>,
}

impl RestoreOptions {
    /// Creates the default options of `etcdr restore`: restore the entire source with a revision
    /// bump, and do not replace existing data.
    #[must_use]
    pub fn new(
        command: String,
        initial_cluster: InitialCluster,
        token: String,
        targets: Vec<Target>,
        now: DateTime<Utc>,
    ) -> Self {
        Self {
            command,
            initial_cluster,
            token,
            targets,
            target_version: None,
            bump: Bump::AUTO,
            mark_compacted: false,
            replace: false,
            skip_hash_check: false,
            keep_alarms: false,
            selection: Selection::default(),
            owner: None,
            has_receipt_in_volume: false,
            pinned_name: None,
            repository_flags: String::new(),
            now,
        }
    }
}

/// A validated restore plan, ready to be printed or executed.
#[derive(Debug, Clone)]
pub struct Plan {
    pub(crate) report: RestorePlan,
    pub(crate) source: RestoreSource,
    pub(crate) cluster: NewCluster,
    pub(crate) targets: Vec<Target>,
    pub(crate) version_goal: VersionGoal,
    pub(crate) owner: Option<FileOwner>,
    pub(crate) has_receipt_in_volume: bool,
    pub(crate) replace_existing_data: bool,
    pub(crate) skip_hash_check: bool,
    pub(crate) keep_alarms: bool,
    pub(crate) repository_flags: String,
    pub(crate) now: DateTime<Utc>,
}

impl Plan {
    /// Returns the metadata of the source.
    #[must_use]
    pub const fn source(&self) -> &RestoreSource {
        &self.source
    }

    /// Returns the description of the plan, for text output and `--output json`.
    #[must_use]
    pub const fn report(&self) -> &RestorePlan {
        &self.report
    }

    /// Converts the plan into its description.
    #[must_use]
    pub fn into_report(self) -> RestorePlan {
        self.report
    }

    /// Appends warnings and notes for the receipt. They do not change what the restore does.
    #[must_use]
    pub fn with_notices(mut self, notices: Vec<Notice>) -> Self {
        self.report.add_notices(notices);
        self
    }

    /// Returns the timestamp used in the names of staging directories and moved-aside directories.
    #[must_use]
    pub fn stamp(&self) -> String {
        self.now.format("%Y%m%dT%H%M%SZ").to_string()
    }

    /// Returns the rebuild that the restore must perform, or `None` if the source's pages can be
    /// used unchanged. That is the case if no rebuild was requested, or if the code that wrote the
    /// source already applied the same selection.
    pub(crate) fn pending_rebuild(&self) -> Option<&PlannedRebuild> {
        let applied = self.source_selection().resolve(self.now).ok().flatten();
        self.report.rebuild.as_ref().filter(|requested| applied.as_ref() != Some(*requested))
    }

    /// Returns `true` if the pending rebuild may be done as a patch, which leaves the removed
    /// records in free pages. That is the case if this process has just written the source in
    /// defragmented form, and only the API servers' own keys are removed.
    pub(crate) fn may_patch_rebuild(&self) -> bool {
        self.written_history()
            .is_some_and(|history| Selection::kubernetes_rebuild(history) == self.report.rebuild)
    }

    fn source_selection(&self) -> Selection {
        Selection {
            history: self.written_history().unwrap_or(History::All),
            ..Selection::default()
        }
    }

    /// Returns the history that the source contains, if this process wrote it.
    const fn written_history(&self) -> Option<History> {
        match self.source.expected {
            Some(ExpectedChecksum { checked: HashVerifier::ByWriter(history), .. }) => {
                Some(history)
            }
            _ => None,
        }
    }
}

/// Validates a restore request and builds its plan.
///
/// # Errors
/// Returns [`Error::Request`] if the request is inconsistent:
///
/// - A member is missing from the initial cluster, or has different URLs there.
/// - Target directories overlap.
/// - Only one of a numeric bump and `mark_compacted` is set, or the revision would overflow.
/// - The selection has conflicting options.
///
/// Returns [`Error::Newer`] if the source cannot be converted for the target version.
pub fn plan(request: RestoreRequest) -> Result<Plan> {
    let RestoreRequest { source, options, notices, salvage, discarded_period } = request;
    let facts = &source.facts;
    let bump = options.bump.resolve(facts.revision, options.mark_compacted)?;
    let target_version = options.target_version.unwrap_or(DEFAULT_TARGET);
    let version_goal = match options.target_version {
        Some(_) => VersionGoal::Convert,
        None => VersionGoal::AsStoredIfUntested,
    };
    let untested_warning = check_version(facts.storage_version.as_deref(), version_goal)?;
    let rebuild = options.selection.resolve(options.now)?;

    let content = InitialDataInputs {
        members: options.initial_cluster.to_string(),
        source: SourceIdentity::of(&source),
        raised_by: bump.as_ref().map(|bump| bump.by),
        target_version,
        keep_alarms: options.keep_alarms,
        rebuild: rebuild.as_ref(),
    };
    let content_sha256 = content.digest();
    let initial_cluster = options.initial_cluster.clone();
    let cluster = NewCluster::new(initial_cluster, &options.token, &content_sha256)?;
    check_targets(&cluster, &options.targets)?;

    let is_kubernetes = rebuild.as_ref().is_some_and(|rebuild| rebuild.kubernetes);
    let mut report = RestorePlan {
        source: source.label.clone(),
        pinned_name: options.pinned_name.clone(),
        revision: facts.revision,
        taken_at: options.selection.taken_at,
        target_version,
        cluster_token: cluster.token().to_owned(),
        cluster_id: cluster.id(),
        content_sha256: Some(content_sha256),
        members: planned_members(&cluster, &options.targets),
        bump,
        steps: Vec::new(),
        bytes_per_member: facts.db_size.saturating_add(SLACK_PER_MEMBER),
        warnings: Vec::new(),
        notes: Vec::new(),
        notices: Vec::new(),
        rebuild,
        checklist: Vec::new(),
        discarded_period: None,
        comparison: None,
        member_commands: Vec::new(),
        join_commands: commands::member_add_commands(&cluster, &source.members),
        salvage,
    };

    if is_kubernetes {
        report.discarded_period = discarded_period;
        report.checklist = checklist_for(&report, None, &options.repository_flags);
    }
    report.steps = describe_restore_steps(&report, &source, &options);
    report.add_notices(notices);
    report.add_notices([cluster.notices(), source.warnings(options.keep_alarms)].concat());
    report.add_notices(untested_warning);
    report.add_notices(source.notes(options.skip_hash_check));
    report.add_notices(restore_request_notes(&report, &cluster, source.expected.is_none()));
    if let Some(target) = options.targets.first() {
        let shared_flags = commands::SharedRestoreFlags::new(&options, target);
        report.member_commands =
            commands::other_member_restore_commands(&report, &cluster, &shared_flags);
    }

    Ok(Plan {
        report,
        source,
        cluster,
        targets: options.targets,
        version_goal,
        owner: options.owner,
        has_receipt_in_volume: options.has_receipt_in_volume,
        replace_existing_data: options.replace,
        skip_hash_check: options.skip_hash_check,
        keep_alarms: options.keep_alarms,
        repository_flags: options.repository_flags,
        now: options.now,
    })
}

/// Returns the checklist for a restore of Kubernetes data, with the counts of any `facts`.
pub(crate) fn checklist_for(
    report: &RestorePlan,
    facts: Option<&KubernetesFacts>,
    repository_flags: &str,
) -> Vec<CheckStep> {
    let keeps_leases = report.rebuild.as_ref().is_none_or(|rebuild| !rebuild.drop_leases);
    let diff = report.infrastructure_diff().map(|command| format!("{command}{repository_flags}"));
    kubernetes::post_restore_checklist(facts, report.bump.is_some(), keeps_leases, diff.as_deref())
}

/// Checks that the data can get the target version, and returns a warning if it is untested.
fn check_version(stored: Option<&str>, goal: VersionGoal) -> Result<Option<Notice>> {
    let stored = stored.unwrap_or_default().as_bytes();
    require_convertible("storage version", stored, goal)?;
    Ok(parse_version(stored).and_then(untested_version_warning))
}

/// Checks that the targets are distinct members of `cluster`, with matching peer URLs and valid
/// directories.
fn check_targets(cluster: &NewCluster, targets: &[Target]) -> Result<()> {
    if targets.is_empty() {
        return Err(Error::invalid_request("the restore requires at least one member".to_owned()));
    }

    let mut seen_names = BTreeSet::new();
    for target in targets {
        let member = cluster.member(&target.name).ok_or_else(|| {
            let names: Vec<_> = cluster.initial().names().collect();
            Error::invalid_request(format!(
                "member {} is not in --initial-cluster, which lists {}",
                target.name,
                names.join(", ")
            ))
        })?;
        if !seen_names.insert(&target.name) {
            return Err(Error::invalid_request(format!(
                "member {} is specified twice",
                target.name
            )));
        }
        match &target.advertise {
            Some(urls) if *urls != member.peer_urls => {
                return Err(Error::invalid_request(format!(
                    "--initial-advertise-peer-urls does not match the URLs of member {} in \
                     --initial-cluster ({})",
                    target.name,
                    member.url_texts().join(",")
                )));
            }
            _ => {}
        }
    }

    check_target_dirs_not_nested(targets)
}

/// Checks that no target directory is inside another one. The only exception is a WAL directory
/// inside its own member's data directory.
fn check_target_dirs_not_nested(targets: &[Target]) -> Result<()> {
    // Each entry is the target's index, whether this is its WAL directory, and the path.
    let mut dirs: Vec<(usize, bool, &Path)> = Vec::new();
    for (index, target) in targets.iter().enumerate() {
        dirs.push((index, false, &target.data_dir));
        dirs.extend(target.wal_dir.iter().map(|dir| (index, true, dir.as_path())));
    }

    for (_, _, dir) in &dirs {
        if !matches!(dir.components().next_back(), Some(Component::Normal(_))) {
            return Err(Error::invalid_request(format!(
                "invalid target directory {}: the path must end with a directory name",
                dir.display()
            )));
        }
    }

    for (inner_target, inner_is_wal, inner) in &dirs {
        for (outer_target, outer_is_wal, outer) in &dirs {
            let is_same_entry = inner_target == outer_target && inner_is_wal == outer_is_wal;
            let is_own_wal = inner_target == outer_target && *inner_is_wal && inner != outer;
            if !is_same_entry && !is_own_wal && inner.starts_with(outer) {
                return Err(Error::invalid_request(format!(
                    "the target directories {} and {} overlap",
                    inner.display(),
                    outer.display()
                )));
            }
        }
    }
    Ok(())
}

/// Describes every member of the new cluster, sorted by name.
fn planned_members(cluster: &NewCluster, targets: &[Target]) -> Vec<PlannedMember> {
    let path_text = |path: &Path| path.display().to_string();
    let describe = |member: &crate::format::membership::Member| {
        let target = targets.iter().find(|target| target.name == member.name);
        PlannedMember {
            name: member.name.clone(),
            id: member.id,
            peer_urls: member.url_texts(),
            data_dir: target.map(|target| path_text(&target.data_dir)),
            wal_dir: target.and_then(|target| target.wal_dir.as_deref()).map(path_text),
        }
    };

    let mut members: Vec<_> = cluster.members().iter().map(describe).collect();
    // Member IDs are random, so sort by name to make the list easy to read.
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

/// Returns a sentence for each step of the restore, in execution order.
fn describe_restore_steps(
    report: &RestorePlan,
    source: &RestoreSource,
    options: &RestoreOptions,
) -> Vec<String> {
    let data_dirs: Vec<_> =
        report.members.iter().filter_map(|member| member.data_dir.as_deref()).collect();
    let mut steps = vec![
        format!("Create a staging directory for each target: {}.", data_dirs.join(", ")),
        format!(
            "Write the database ({} bytes, revision {}) and verify {}.",
            source.facts.db_size,
            report.revision,
            source.verification_method()
        ),
        format!(
            "Replace the membership with {} in new cluster {} (token {}), at raft term 1 and index \
             {}.",
            counted(report.members.len(), "member"),
            report.cluster_id,
            report.cluster_token,
            report.members.len()
        ),
        describe_version_changes(&source.facts, report.target_version),
        if options.keep_alarms { "Keep any active alarms." } else { "Clear any active alarms." }
            .to_owned(),
    ];

    if let Some(bump) = &report.bump {
        steps.push(format!(
            "Bump the revision by {} to {} ({}) and mark all earlier revisions as compacted.",
            bump.by, bump.to, bump.reason
        ));
    }
    steps.extend(report.rebuild.iter().flat_map(selection::describe_rebuild_steps));

    steps.push(
        "Recreate any missing leases that keys refer to, with a TTL of ten years.".to_owned(),
    );
    steps.push("Write the WAL and raft snapshot for each member.".to_owned());
    steps.push(
        "Verify the database structure, WAL and raft snapshot, and compute the HashKV.".to_owned(),
    );
    if options.replace {
        steps.push("Move any existing data aside.".to_owned());
    }
    steps.push("Sync the files to disk, move them into place and write the receipt.".to_owned());
    steps
}

/// Returns notes on consequences of the request that the user may not expect.
fn restore_request_notes(
    report: &RestorePlan,
    cluster: &NewCluster,
    from_file: bool,
) -> Vec<Notice> {
    let mut notes = Vec::new();
    if report.bump.is_none() {
        notes.push(NoticeKind::RestoreRevisionNotBumped.with(
            "The revision is not bumped, so clients that saw a later revision may silently miss \
             updates. Restart all clients, including the Kubernetes control plane.",
        ));
    }

    notes.extend(report.rebuild.iter().flat_map(selection::rebuild_notes));
    if cluster.token() == DEFAULT_CLUSTER_TOKEN {
        notes.push(NoticeKind::RestoreDefaultToken.with(
            "The cluster token is etcd's default. If this snapshot was restored before with the \
             same flags, that cluster has the same IDs, and its members could join this cluster. \
             Use a unique --initial-cluster-token.",
        ));
    }

    let mut other_members: Vec<_> = report
        .members
        .iter()
        .filter(|member| member.data_dir.is_none())
        .map(|member| member.name.as_str())
        .collect();
    other_members.sort_unstable();
    if !other_members.is_empty() {
        notes.push(NoticeKind::RestoreOtherMembers.with(format!(
            "This command does not restore {}. Run the command shown for each member on its own \
             host, after you check that --data-dir is that member's data directory. A member \
             restored with a different snapshot, token, revision or flags gets different IDs and \
             cannot join the cluster.{}",
            other_members.join(", "),
            if from_file {
                " Copy the snapshot file to the same path on each host first."
            } else {
                ""
            }
        )));
    }
    notes
}

// The text that a plan shows about its source.

impl RestoreSource {
    /// Returns a phrase that names what the restore verifies the source against.
    const fn verification_method(&self) -> &'static str {
        match (self.expected, self.form) {
            (Some(ExpectedChecksum { checked: HashVerifier::Here, .. }), _) => {
                "the checksums from the snapshot manifest and from etcd"
            }
            (Some(ExpectedChecksum { checked: HashVerifier::ByReader, .. }), _) => {
                "the checksum from the snapshot manifest"
            }
            (Some(ExpectedChecksum { checked: HashVerifier::ByWriter(_), .. }), _) => {
                "the checksums of the archived changes"
            }
            (None, FileFormat::Snapshot) => "etcd's embedded checksum",
            (None, FileFormat::RawDatabase) => "its size",
        }
    }

    /// Returns notes on an empty source and on checksums that cannot or will not be verified.
    fn notes(&self, skip_hash_check: bool) -> Vec<Notice> {
        let mut notes = Vec::from_iter(self.facts.empty_note());
        if self.form == FileFormat::RawDatabase && self.expected.is_none() {
            notes.push(NoticeKind::RestoreRawDatabase.with(
                "The source is a raw database file with no checksum, so only its structure is \
                 verified. A file copied from a running member may be inconsistent.",
            ));
        } else if skip_hash_check {
            notes.push(
                NoticeKind::RestoreHashCheckSkipped
                    .with("The snapshot's embedded checksum is not verified (--skip-hash-check)."),
            );
        }
        notes
    }

    /// Returns warnings about the alarms that are active in the source.
    fn warnings(&self, keep_alarms: bool) -> Vec<Notice> {
        let mut warnings = Vec::new();
        if self.alarms.iter().any(|alarm| alarm == "CORRUPT") {
            warnings.push(NoticeKind::RestoreCorruptAlarm.with(
                "The snapshot has a CORRUPT alarm, which means that the members had inconsistent \
                 data. The snapshot may come from the corrupt member. Compare it with a snapshot \
                 taken before the alarm was raised.",
            ));
        }
        if keep_alarms && !self.alarms.is_empty() {
            warnings.push(NoticeKind::RestoreAlarmsKept.with(format!(
                "Active alarms are kept ({}). The restored cluster rejects writes until you run \
                 `etcdctl alarm disarm`.",
                self.alarms.join(", ")
            )));
        } else if self.alarms.iter().any(|alarm| alarm == "NOSPACE") {
            warnings.push(NoticeKind::RestoreNospaceAlarm.with(
                "The snapshot has a NOSPACE alarm, which the restore clears. Start the members \
                 with a larger --quota-backend-bytes, or compact and defragment the restored \
                 cluster immediately.",
            ));
        }
        warnings
    }
}

// The inputs that all members of a restored cluster must share.
//
// Members with different keys that accept each other as peers serve inconsistent data without any
// error. The member and cluster IDs are therefore derived from every input that determines a
// member's initial data. Restores with identical inputs form one cluster, and members restored from
// different inputs cannot join each other.

/// The version of the restore logic. Increment it whenever the same request starts to produce
/// different data.
const RESTORE_RULES_VERSION: u32 = 1;

/// The inputs that determine the members' initial data. Target paths are deliberately excluded.
#[derive(Serialize)]
struct InitialDataInputs<'a> {
    /// All members, sorted.
    members: String,
    source: SourceIdentity,
    /// The size of the revision bump, if any. All earlier revisions are marked as compacted.
    raised_by: Option<i64>,
    target_version: TargetVersion,
    keep_alarms: bool,
    rebuild: Option<&'a PlannedRebuild>,
}

/// The highest revision of a database whose every byte an attacker might reproduce. With more
/// writes, the layout of its pages depends on the timing of too many commits.
const MAX_GUESSABLE_REVISION: Revision = Revision(1000);

/// What tells the source database from others. The new cluster's backups publish its ID, which must
/// not confirm a guess at the values of a new cluster.
#[derive(Serialize)]
#[serde(untagged)]
enum SourceIdentity {
    /// The SHA-256 of the database, excluding the checksum that etcd appends.
    Hash(Sha256Digest),
    /// Its place in the history of its cluster, which depends on no value.
    Position {
        members: Vec<MemberId>,
        raft_index: Option<RaftIndex>,
        raft_term: Option<Term>,
        revision: Revision,
        compact_revision: Option<Revision>,
    },
}

impl SourceIdentity {
    fn of(source: &RestoreSource) -> Self {
        let ImageFacts { revision, compact_revision, raft_index, raft_term, .. } = source.facts;
        if revision > MAX_GUESSABLE_REVISION {
            return Self::Hash(source.sha256);
        }
        let members = source.facts.membership.members.clone();
        Self::Position { members, raft_index, raft_term, revision, compact_revision }
    }
}

impl InitialDataInputs<'_> {
    /// Returns a SHA-256 of these inputs that is identical on every host.
    fn digest(&self) -> Sha256Digest {
        // Serializing numbers, booleans and strings cannot fail. Fields keep their declared order.
        Sha256Digest::of(&serde_json::to_vec(&(RESTORE_RULES_VERSION, self)).unwrap_or_default())
    }
}

// The revision bump.
//
// A restore rolls the cluster back, but not its clients. A client that saw a later revision of the
// old cluster must never see the same revision with different data. The new cluster therefore
// starts above all old revisions and marks them as compacted, which makes watches and informers
// start over.

/// The default number of revisions to add to the highest known revision. This is the customary
/// value for Kubernetes, and far more than a cluster writes between its last snapshot and a
/// failure.
pub const DEFAULT_BUMP_MARGIN: i64 = 1_000_000_000;

/// The highest revision that a bump may reach, which leaves room for future writes.
const MAX_BUMPED_REVISION: i64 = i64::MAX / 2;

/// The method for raising the revision during a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bump {
    /// Raises the revision to a margin above the cluster's highest known revision.
    Auto {
        /// The highest revision in any snapshot of the cluster or in the data being replaced, if
        /// known.
        highest_seen: Option<Revision>,
        /// The number of revisions to add to the highest known revision.
        margin: i64,
    },
    /// Raises the revision by a fixed amount, like etcdutl. 0 is equivalent to
    /// [`crate::plan::Bump::None`].
    By(i64),
    /// Leaves the revision unchanged.
    None,
}

impl Bump {
    /// An automatic bump with the default margin. It starts from the source's revision unless the
    /// caller fills in a higher `highest_seen` from a repository.
    pub const AUTO: Self = Self::Auto { highest_seen: None, margin: DEFAULT_BUMP_MARGIN };

    /// Computes the bump for a source at revision `from`. Returns `None` if there is no bump.
    ///
    /// # Errors
    /// Returns [`Error::Request`] if only one of a numeric bump and `mark_compacted` is set, if the
    /// amount is negative, or if the result would exceed [`MAX_BUMPED_REVISION`].
    fn resolve(self, from: Revision, mark_compacted: bool) -> Result<Option<PlannedBump>> {
        let (base, by, reason) = match self {
            Self::Auto { highest_seen, margin } => {
                let highest = highest_seen.unwrap_or_default().max(from);
                let origin = match highest_seen {
                    Some(_) => "the highest known revision of the cluster",
                    None => "the source's own revision, since no later one is known",
                };
                (highest, margin, format!("{margin} above {highest}, {origin}"))
            }
            Self::By(0) | Self::None if mark_compacted => {
                return Err(Error::invalid_request(
                    "--mark-compacted requires a --bump-revision greater than 0".to_owned(),
                ));
            }
            Self::By(0) | Self::None => return Ok(None),
            Self::By(_) if !mark_compacted => {
                return Err(Error::invalid_request(
                    "a numeric --bump-revision requires --mark-compacted".to_owned(),
                ));
            }
            Self::By(by) => (from, by, "set by --bump-revision".to_owned()),
        };

        let to =
            base.checked_add(by).filter(|to| by > 0 && to.0 <= MAX_BUMPED_REVISION && *to > from);
        let to = to.ok_or_else(|| {
            Error::invalid_request(format!(
                "cannot bump revision {base} by {by}: the value is out of range"
            ))
        })?;
        Ok(Some(PlannedBump { to, by: to.0 - from.0, reason }))
    }
}

// Compatibility between the source's version and the target version.
//
// Since 3.6, etcd tracks what each minor version adds to the database, and a downgrade removes
// those additions. 3.6 added the `storageVersion` record, and 3.7 added nothing. etcd itself only
// rejects a downgrade if the WAL has entries from the newer version, which cannot happen here
// because a restored member starts with a new WAL. The records for keys, leases, users and roles
// have not changed since 3.4 (FORMATS.md 8). A later minor version could have changed the meaning
// of anything, so its data keeps its markers and is never converted.

/// What to do with the data of a minor version that etcdr has not been tested with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionGoal {
    /// The caller asked for a version, so data that cannot be converted is refused.
    Convert,
    /// Such data keeps its markers, and the plan's target version does not apply to it.
    AsStoredIfUntested,
}

/// Rejects a later major version, and an untested minor version that must be converted. Text that
/// is not a valid version is accepted. `what` names the version marker in the error.
pub(crate) fn require_convertible(
    what: &'static str,
    text: &[u8],
    goal: VersionGoal,
) -> Result<()> {
    match parse_version(text) {
        Some(version)
            if version.major > 3 || version.is_untested() && goal == VersionGoal::Convert =>
        {
            Err(Error::Newer { what, version: version.to_string(), newest: TargetVersion::NEWEST })
        }
        _ => Ok(()),
    }
}

pub(crate) fn untested_version_warning(version: EtcdVersion) -> Option<Notice> {
    version.is_untested().then(|| {
        NoticeKind::RestoreUntestedVersion.with(format!(
            "The data needs etcd 3.{} or later, and {}.",
            version.minor,
            version.describe_untested()
        ))
    })
}

/// Returns the plan step that describes the changes to version markers.
fn describe_version_changes(facts: &ImageFacts, target: TargetVersion) -> String {
    let newer_version = facts.storage_version.as_deref().filter(|version| {
        parse_version(version.as_bytes()).is_none_or(|version| version.minor > target.minor())
    });
    match newer_version {
        Some(version) if version.parse().is_ok_and(EtcdVersion::is_untested) => format!(
            "Check that every bucket, key and field is known, and keep storage version {version}."
        ),
        Some(version) => format!(
            "Convert the database from storage version {version} for etcd {target}: remove any \
             pending downgrade and all metadata from versions later than {target}."
        ),
        None => {
            format!("Remove any pending downgrade and any version markers later than {target}.")
        }
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeZone;
    use etcdr_schemas::report::History;
    use etcdr_schemas::{Revision, Sha256Digest};

    use super::*;
    use crate::format::facts::{ImageFacts, Membership};
    use crate::stream::FileFormat;

    fn test_source() -> RestoreSource {
        let facts = ImageFacts {
            page_size: 4096,
            db_size: 20480,
            revision: Revision(13),
            compact_revision: None,
            scheduled_compact: None,
            finished_compact: None,
            last_row: Some(Revision(13)),
            raft_index: None,
            raft_term: None,
            storage_version: None,
            membership: Membership::default(),
        };
        RestoreSource {
            label: "test".into(),
            facts,
            form: FileFormat::Snapshot,
            sha256: Sha256Digest::of(b"database"),
            alarms: Vec::new(),
            members: Vec::new(),
            expected: None,
        }
    }

    fn target(name: &str, dir: &str) -> Target {
        Target { name: name.into(), data_dir: dir.into(), wal_dir: None, advertise: None }
    }

    fn request(initial: &str, targets: Vec<Target>) -> RestoreRequest {
        let options = RestoreOptions {
            command: "etcdr restore ID".into(),
            initial_cluster: InitialCluster::parse(initial).unwrap(),
            token: "fresh".into(),
            targets,
            target_version: None,
            bump: Bump::Auto { highest_seen: Some(Revision(20)), margin: DEFAULT_BUMP_MARGIN },
            mark_compacted: false,
            replace: false,
            skip_hash_check: false,
            keep_alarms: false,
            selection: Selection::default(),
            owner: None,
            has_receipt_in_volume: false,
            pinned_name: None,
            repository_flags: String::new(),
            now: Utc.with_ymd_and_hms(2026, 11, 22, 7, 0, 0).unwrap(),
        };
        RestoreRequest {
            source: test_source(),
            options,
            notices: Vec::new(),
            salvage: None,
            discarded_period: None,
        }
    }

    fn plan_error(request: RestoreRequest) -> String {
        plan(request).unwrap_err().to_string()
    }

    const THREE_MEMBERS: &str = "a=http://a:1,b=http://b:1,c=http://c:1";

    #[test]
    fn plan_describes_the_restore() {
        let request = request(THREE_MEMBERS, vec![target("b", "/x/b")]);
        let plan = plan(request.clone()).unwrap();
        let bump = plan.report.bump.clone().unwrap();
        assert_eq!((bump.to, bump.by), (Revision(1_000_000_020), 1_000_000_007));
        assert_eq!(plan.report.bytes_per_member, 20480 + SLACK_PER_MEMBER);
        assert!(plan.report.notes.iter().any(|note| note.contains("does not restore a, c")));

        let others: Vec<_> =
            plan.report.member_commands.iter().map(|other| &other.member).collect();
        assert_eq!(others, ["a", "c"]);
        let command = &plan.report.member_commands[0].command;
        assert!(
            command.starts_with("etcdr restore ID --data-dir /x/a --name a --initial-cluster ")
                && command.ends_with("fresh --bump-revision 1000000007 --mark-compacted"),
            "{command}"
        );

        assert!(plan.report.warnings.is_empty());
        assert_eq!(plan.report, super::plan(request).unwrap().report);
        assert_eq!(plan.stamp(), "20261122T070000Z");
    }

    /// Inputs that affect a member's data change the cluster ID, but target paths do not.
    #[test]
    fn cluster_id_depends_only_on_the_restored_data() {
        type Change = fn(&mut RestoreRequest);
        let base = || {
            let mut base = request(THREE_MEMBERS, vec![target("a", "/x/a")]);
            base.source.facts.revision = Revision(MAX_GUESSABLE_REVISION.0 + 1);
            base.options.bump = Bump::By(7);
            base.options.mark_compacted = true;
            base
        };
        let cluster_id_after = |change: Change| {
            let mut request = base();
            change(&mut request);
            plan(request).unwrap().report.cluster_id
        };
        let taken_at = || DateTime::from_timestamp(1, 0);

        let neutral_changes: [Change; 8] = [
            |_| (),
            |request| request.options.targets = vec![target("b", "/elsewhere")],
            |request| {
                request.options.targets = ["a", "b", "c"].map(|name| target(name, name)).to_vec();
            },
            |request| {
                request.options.initial_cluster =
                    InitialCluster::parse(&reverse_members(THREE_MEMBERS)).unwrap();
            },
            |request| request.options.target_version = Some(DEFAULT_TARGET),
            |request| request.source.label = "another path of the file".into(),
            |request| request.options.skip_hash_check = true,
            |request| {
                request.options.replace = true;
                request.options.now = DateTime::from_timestamp(9, 0).unwrap();
            },
        ];
        let base_id = cluster_id_after(neutral_changes[0]);
        for (number, change) in neutral_changes.into_iter().enumerate() {
            assert_eq!(cluster_id_after(change), base_id, "same {number}");
        }

        let drop_expired_at = |request: &mut RestoreRequest, time| {
            request.options.selection.drop_expired = true;
            (request.options.selection.taken_at, request.options.selection.expired_at) =
                (taken_at(), Some(time));
        };
        let data_changes: [&dyn Fn(&mut RestoreRequest); 17] = [
            &|request| request.options.token = "other".into(),
            &|request| request.source.sha256 = Sha256Digest::of(b"another database"),
            &|request| request.options.bump = Bump::By(8),
            &|request| (request.options.bump, request.options.mark_compacted) = (Bump::None, false),
            &|request| request.options.target_version = Some(TargetVersion::V3_6),
            &|request| request.options.keep_alarms = true,
            &|request| {
                request.options.initial_cluster = InitialCluster::parse("a=http://a:1").unwrap();
            },
            &|request| {
                let swapped = "b=http://a:1,a=http://b:1,c=http://c:1";
                request.options.initial_cluster = InitialCluster::parse(swapped).unwrap();
            },
            &|request| request.options.selection.rebuild = true,
            &|request| request.options.selection.only_prefixes = vec!["a".into()],
            &|request| request.options.selection.exclude_prefixes = vec!["a".into()],
            &|request| request.options.selection.history = History::Current,
            &|request| request.options.selection.drop_leases = true,
            &|request| request.options.selection.drop_auth = true,
            &|request| request.options.selection.kubernetes = true,
            &|request| drop_expired_at(request, DateTime::from_timestamp(5, 0).unwrap()),
            &|request| drop_expired_at(request, DateTime::from_timestamp(6, 0).unwrap()),
        ];
        let mut seen_ids = BTreeSet::from([base_id]);
        for (number, change) in data_changes.into_iter().enumerate() {
            let mut request = base();
            change(&mut request);
            let id = plan(request).unwrap().report.cluster_id;
            assert!(seen_ids.insert(id), "other {number} has the id of another one");
        }
    }

    #[test]
    fn cluster_id_of_a_new_database_depends_on_its_position_and_on_no_value() {
        let cluster_id = |contents: &[u8], index| {
            let mut request = request(THREE_MEMBERS, vec![target("a", "/x/a")]);
            request.source.sha256 = Sha256Digest::of(contents);
            request.source.facts.raft_index = Some(RaftIndex(index));
            plan(request).unwrap().report.cluster_id
        };
        assert_eq!(cluster_id(b"a", 70), cluster_id(b"b", 70));
        assert_ne!(cluster_id(b"a", 70), cluster_id(b"a", 71));
    }

    fn reverse_members(initial: &str) -> String {
        initial.split(',').rev().collect::<Vec<_>>().join(",")
    }

    #[test]
    fn inconsistent_requests_are_rejected() {
        let urls = |text: &str| Some(crate::format::membership::parse_urls(text).unwrap());
        assert!(
            plan_error(request(THREE_MEMBERS, vec![])).contains("requires at least one member")
        );
        assert!(
            plan_error(request(THREE_MEMBERS, vec![target("d", "/x")]))
                .contains("which lists a, b, c")
        );
        let twice = vec![target("a", "/x/a"), target("a", "/x/b")];
        assert!(plan_error(request(THREE_MEMBERS, twice)).contains("twice"));
        let wrong_urls = Target { advertise: urls("http://z:1"), ..target("a", "/x") };
        assert!(
            plan_error(request(THREE_MEMBERS, vec![wrong_urls]))
                .contains("--initial-advertise-peer-urls")
        );
        let matching_urls = Target { advertise: urls("http://a:1"), ..target("a", "/x") };
        assert!(plan(request(THREE_MEMBERS, vec![matching_urls])).is_ok());
    }

    #[test]
    fn overlapping_directories_are_rejected() {
        let cases = [("/x", "/x"), ("/x", "/x/b"), ("/x/b/c", "/x"), ("/", "/y"), ("/x/..", "/y")];
        for (a, b) in cases {
            let error = plan_error(request(THREE_MEMBERS, vec![target("a", a), target("b", b)]));
            assert!(
                error.contains("invalid target") || error.contains("overlap"),
                "{a} {b}: {error}"
            );
        }

        let plan_with_wal = |dir: &str, wal: &str| {
            plan(request(
                THREE_MEMBERS,
                vec![Target { wal_dir: Some(wal.into()), ..target("a", dir) }],
            ))
        };
        assert!(plan_with_wal("/x", "/x/wal").is_ok());
        assert!(plan_with_wal("/x", "/w").is_ok());
        assert!(plan_with_wal("/x", "/x").is_err());
        assert!(plan_with_wal("/x/y", "/x").is_err());
    }

    #[test]
    fn alarms_produce_warnings_and_requested_options_produce_notes() {
        let mut request = request("a=http://a:1", vec![target("a", "/x")]);
        request.options.bump = Bump::None;
        request.options.token = DEFAULT_CLUSTER_TOKEN.into();
        request.source.form = FileFormat::RawDatabase;
        request.source.alarms = vec!["CORRUPT".into(), "NOSPACE".into()];

        let report = plan(request).unwrap().report;
        let warnings = report.warnings.join("\n");
        let notes = report.notes.join("\n");
        for part in ["CORRUPT", "NOSPACE"] {
            assert!(warnings.contains(part) && !notes.contains(part), "{part}: {warnings}");
        }
        for part in ["not bumped", "default", "no checksum"] {
            assert!(notes.contains(part) && !warnings.contains(part), "{part}: {notes}");
        }
    }

    #[test]
    fn bump_exceeds_the_highest_known_revision() {
        let auto = |seen: Option<i64>| {
            let bump = Bump::Auto { highest_seen: seen.map(Revision), margin: 100 };
            bump.resolve(Revision(50), false).unwrap().unwrap()
        };
        assert_eq!((auto(None).to, auto(None).by), (Revision(150), 100));
        assert_eq!((auto(Some(80)).to, auto(Some(80)).by), (Revision(180), 130));
        assert_eq!(auto(Some(3)).to, Revision(150));
        let by = Bump::By(7).resolve(Revision(50), true).unwrap().unwrap();
        assert_eq!((by.to, by.by), (Revision(57), 7));
    }

    #[test]
    fn numeric_bump_and_mark_compacted_require_each_other() {
        for bump in [Bump::By(0), Bump::None] {
            assert_eq!(bump.resolve(Revision(5), false).unwrap(), None);
            assert!(bump.resolve(Revision(5), true).is_err());
        }
        assert!(Bump::By(7).resolve(Revision(5), false).is_err());
    }

    #[test]
    fn out_of_range_bumps_are_rejected() {
        let high = Revision(i64::MAX - 1);
        let cases = [
            (Bump::By(i64::MAX), Revision(1)),
            (Bump::By(-1), Revision(5)),
            (Bump::By(2), high),
            (Bump::Auto { highest_seen: Some(high), margin: 1 }, Revision(1)),
            (Bump::Auto { highest_seen: None, margin: i64::MAX }, Revision(1)),
            (Bump::Auto { highest_seen: None, margin: 0 }, Revision(1)),
        ];
        for (bump, from) in cases {
            assert!(bump.resolve(from, true).is_err(), "{bump:?}");
        }
    }

    #[test]
    fn newer_versions_are_never_converted() {
        let accepts = |text: &str| {
            [VersionGoal::AsStoredIfUntested, VersionGoal::Convert]
                .map(|goal| require_convertible("version", text.as_bytes(), goal).is_ok())
        };
        for text in ["3.8.0", "3.8.0-alpha.0", "3.10.1"] {
            assert_eq!(accepts(text), [true, false], "{text}");
        }
        for text in ["4.0.0", "5.1.0"] {
            assert_eq!(accepts(text), [false, false], "{text}");
        }
        for text in ["3.4.0", "3.6.0", "3.7.9", "2.3.8", "", "\u{0}", "later"] {
            assert_eq!(accepts(text), [true, true], "{text}");
        }
    }
}
