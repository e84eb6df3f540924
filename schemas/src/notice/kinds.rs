//! The table of all warnings and notes.

use super::NoticeLevel;

/// Defines [`NoticeKind`] from a table of descriptions, variants, stable codes and levels.
macro_rules! notice_kinds {
    ($(#[doc = $description:literal] $name:ident = $code:literal, $level:ident;)*) => {
        /// A kind of warning or note.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum NoticeKind {
            $(#[doc = $description] $name,)*
        }

        impl NoticeKind {
            /// All kinds, sorted by code.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the stable code. Codes are added, and never changed.
            #[must_use]
            pub const fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            /// Returns the level that a notice of this kind is created with.
            #[must_use]
            pub const fn level(self) -> NoticeLevel {
                match self {
                    $(Self::$name => NoticeLevel::$level,)*
                }
            }

            /// Returns the description for the reference documentation.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description.trim_ascii(),)*
                }
            }
        }
    };
}

notice_kinds! {
    /// The recovery tools could not be installed on the host.
    AgentHostToolsFailed = "agent.host_tools_failed", Warning;
    /// A check of `agent install` or `upkeep install` found a problem that does not stop it.
    AgentInstallCheck = "agent.install_check", Warning;
    /// Archived changes that this host has seen are missing.
    ArchiveChangesMissing = "archive.changes_missing", Warning;
    /// The latest recovery point cannot be restored.
    ArchiveNotRestorable = "archive.not_restorable", Warning;
    /// An unsigned timeline record was used, and no signed segment confirms it.
    ArchiveRecordUnverified = "archive.record_unverified", Note;
    /// A corrupt segment of the change archive was skipped.
    ArchiveSegmentSkipped = "archive.segment_skipped", Warning;
    /// A corrupt base snapshot was skipped.
    ArchiveSnapshotSkipped = "archive.snapshot_skipped", Warning;
    /// A restored cluster was backed up, although the check for a running original kept failing.
    ClusterAncestorUnchecked = "cluster.ancestor_unchecked", Warning;
    /// More than one etcd cluster is saving snapshots under the same name.
    ClusterInterleaved = "cluster.interleaved", Warning;
    /// The etcd cluster was not restored from its predecessor.
    ClusterStartedEmpty = "cluster.started_empty", Warning;
    /// The cluster name now belongs to another etcd cluster.
    ClusterSwitched = "cluster.switched", Note;
    /// The listing comes from the local cache.
    ClustersCached = "clusters.cached", Note;
    /// Only the first clusters of the repository are shown.
    ClustersTruncated = "clusters.truncated", Note;
    /// The requested state was already in effect, so nothing was changed.
    CommandNoChange = "command.no_change", Warning;
    /// zsh needs the directory in `fpath`.
    CompletionsZshPath = "completions.zsh_path", Note;
    /// etcd's systemd unit would start an empty cluster after losing its data.
    ConfigCanBootstrap = "config.can_bootstrap", Note;
    /// A credentials file or an `until` of `repository.trust` is empty, and has no effect.
    ConfigEmpty = "config.empty", Note;
    /// A flag or environment variable overrides a setting.
    ConfigOverridden = "config.overridden", Note;
    /// A period has an `m` that may mean months, or no unit. Pruning refuses such a period.
    ConfigRetentionUnit = "config.retention_unit", Warning;
    /// The deletion log of the destination is unsigned or could not be written.
    CopyDeletionLogIncomplete = "copy.deletion_log_incomplete", Warning;
    /// Older external snapshots were not copied.
    CopyOlderFiles = "copy.older_files", Warning;
    /// The copy record is not signed.
    CopyUnsigned = "copy.unsigned", Warning;
    /// A snapshot was not deleted.
    DeleteKept = "delete.kept", Warning;
    /// The revert may discard changes after the second point.
    DiffLaterChangesUnknown = "diff.later_changes_unknown", Note;
    /// The selection matches nothing at either point.
    DiffNoMatch = "diff.no_match", Warning;
    /// Some changes cannot be read, so the list of changes may be incomplete.
    DiffNotChecked = "diff.not_checked", Warning;
    /// The backups end more than five minutes ago.
    DiffStale = "diff.stale", Warning;
    /// The times and writers of the changes cannot be read.
    DiffWritersUnknown = "diff.writers_unknown", Note;
    /// Earlier drill reports could not be read.
    DrillHistoryUnreadable = "drill.history_unreadable", Warning;
    /// The drill report could not be stored.
    DrillReportNotStored = "drill.report_not_stored", Warning;
    /// A drill report is not trusted.
    DrillReportUntrusted = "drill.report_untrusted", Warning;
    /// The webhook request failed.
    DrillWebhookFailed = "drill.webhook_failed", Warning;
    /// A member has an active alarm.
    EtcdAlarm = "etcd.alarm", Warning;
    /// An optional etcd query failed while a snapshot was taken.
    EtcdQueryFailed = "etcd.query_failed", Warning;
    /// The data of an untested etcd version has contents that etcdr cannot restore.
    EtcdUnknownContents = "etcd.unknown_contents", Warning;
    /// etcd is newer than the versions with which etcdr is tested.
    EtcdUntestedVersion = "etcd.untested_version", Note;
    /// etcd's certificate is not verified, because of `--insecure-skip-tls-verify`.
    EtcdUnverified = "etcd.unverified", Note;
    /// The cluster has keys in etcd's v2 store, which no snapshot contains.
    EtcdV2Keys = "etcd.v2_keys", Warning;
    /// Gardener's delta snapshots are not read.
    ExternalDeltasIgnored = "external.deltas_ignored", Note;
    /// The newest external snapshots have the same revision, as in an idle cluster.
    ExternalIdle = "external.idle", Note;
    /// Objects have unusable names or cannot be read.
    ExternalInaccessible = "external.inaccessible", Note;
    /// The listing of external snapshots was truncated.
    ExternalListingTruncated = "external.listing_truncated", Note;
    /// File names use local time, so files are selected by modification time.
    ExternalLocalTime = "external.local_time", Note;
    /// No object in the location is a snapshot.
    ExternalNone = "external.none", Note;
    /// The revisions of the newest external snapshots could not be compared.
    ExternalNotCompared = "external.not_compared", Note;
    /// Older objects were not examined.
    ExternalNotExamined = "external.not_examined", Note;
    /// Older external snapshots are not listed.
    ExternalNotListed = "external.not_listed", Note;
    /// The newest external snapshot is older than `watch.files_target_age`.
    ExternalOld = "external.old", Note;
    /// The external snapshot that a name refers to.
    ExternalResolved = "external.resolved", Note;
    /// One of several nodes or jobs that share a directory has stopped writing snapshots.
    ExternalSeriesStopped = "external.series_stopped", Warning;
    /// A newer file was skipped because it is incomplete or cannot be read.
    ExternalSkipped = "external.skipped", Warning;
    /// The times in file names and the modification times select different files.
    ExternalTimeConflict = "external.time_conflict", Warning;
    /// The revision has not changed, although the cluster has Kubernetes leases.
    ExternalUnchanged = "external.unchanged", Warning;
    /// Objects that could be backups were not recognized as snapshots.
    ExternalUnrecognized = "external.unrecognized", Note;
    /// An external snapshot is unusable.
    ExternalUnusable = "external.unusable", Warning;
    /// The restored recovery point is earlier than the requested one.
    FallbackEarlierRevision = "fallback.earlier_revision", Warning;
    /// An earlier snapshot is restored because the requested one is corrupt.
    FallbackEarlierSnapshot = "fallback.earlier_snapshot", Warning;
    /// A file that another host file names could not be saved, or its references not be followed.
    FilesNamedSkipped = "files.named_skipped", Warning;
    /// Host files could not be stored.
    FilesNotSaved = "files.not_saved", Warning;
    /// A host file could not be read.
    FilesSkipped = "files.skipped", Warning;
    /// Host files are not saved because the repository is not encrypted.
    FilesUnencrypted = "files.unencrypted", Warning;
    /// Keys are read from a corrupt base snapshot.
    GetCorruptBase = "get.corrupt_base", Warning;
    /// Verification of the snapshot file reported a finding.
    GetFinding = "get.finding", Note;
    /// The revision and size of the printed value.
    GetKey = "get.key", Note;
    /// Some of the requested keys or objects do not exist.
    GetMissing = "get.missing", Note;
    /// The saved host files could not be searched for an encryption key.
    GetSavedKeysUnreadable = "get.saved_keys_unreadable", Note;
    /// A decoded object has protobuf fields that etcdr does not know.
    GetUnknownFields = "get.unknown_fields", Warning;
    /// Objects are left out because their labels cannot be read.
    GetUnreadableLabels = "get.unreadable_labels", Warning;
    /// A range of revisions cannot be read.
    GetUnreadableRevisions = "get.unreadable_revisions", Warning;
    /// The command that shows the keys before their deletion.
    HistoryBeforeDeletion = "history.before_deletion", Note;
    /// A segment of the change archive is corrupt.
    HistoryCorruptSegment = "history.corrupt_segment", Warning;
    /// The reason why no changes were found.
    HistoryEmpty = "history.empty", Note;
    /// The snapshot that `stream fold` saved is held.
    HoldFolded = "hold.folded", Note;
    /// A hold disappeared without being released on this host.
    HoldMissing = "hold.missing", Warning;
    /// A hold cannot be read, and still applies.
    HoldUnreadable = "hold.unreadable", Warning;
    /// The etcd cluster of an imported snapshot is unknown.
    ImportClusterUnknown = "import.cluster_unknown", Note;
    /// The imported snapshot belongs to another etcd cluster.
    ImportOtherCluster = "import.other_cluster", Note;
    /// The imported file is a raw database without a checksum.
    ImportRawDatabase = "import.raw_database", Warning;
    /// The time recorded for an imported snapshot.
    ImportTakenAt = "import.taken_at", Note;
    /// The time of an imported snapshot is unknown.
    ImportTimeUnknown = "import.time_unknown", Note;
    /// The new `etcdr.json` has the repository ID of the existing backups.
    InitIdReused = "init.id_reused", Note;
    /// The existing backups name different repositories, so the new repository rejects them.
    InitIdsDiffer = "init.ids_differ", Warning;
    /// The repository is inside another repository.
    InitNested = "init.nested", Warning;
    /// This host has used another repository at the same location.
    InitReplaced = "init.replaced", Note;
    /// The operator key has not signed the recipients.
    InitUnsigned = "init.unsigned", Warning;
    /// The new recipients were not saved locally because this host has no state directory.
    KeysChangeNotSaved = "keys.change_not_saved", Warning;
    /// `repository.recipients` overrides the changed recipients on this host.
    KeysConfiguredRecipients = "keys.configured_recipients", Warning;
    /// No configured decryption key can decrypt the snapshot.
    KeysIdentityMismatch = "keys.identity_mismatch", Note;
    /// A public key file has several keys, of which only the last one counts.
    KeysPublicKeyIgnored = "keys.public_key_ignored", Note;
    /// A public key file beside the key files cannot be read or parsed.
    KeysPublicKeyUnusable = "keys.public_key_unusable", Note;
    /// The signing key is missing or does not match the public key.
    KeysSigningMismatch = "keys.signing_mismatch", Warning;
    /// A restore, rollback, reset or fork separates the backup from earlier ones.
    LineageBreak = "lineage.break", Note;
    /// The reason why a listed snapshot is marked as damaged.
    ListCorrupt = "list.corrupt", Note;
    /// `latest` is ambiguous because several etcd clusters use the name.
    ListLatestAmbiguous = "list.latest_ambiguous", Note;
    /// Some snapshots belong to another etcd cluster.
    ListOtherCluster = "list.other_cluster", Note;
    /// A manifest or another object is unusable.
    ManifestUnusable = "manifest.unusable", Warning;
    /// A warning that was recorded when the snapshot was taken.
    ManifestWarning = "manifest.warning", Warning;
    /// A member reports errors.
    MemberErrors = "member.errors", Warning;
    /// Audit reports, drill reports or holds cannot be read.
    MetadataUnreadable = "metadata.unreadable", Note;
    /// Archived changes after the snapshot cannot be restored.
    NodeChangesExcluded = "node.changes_excluded", Warning;
    /// A surviving member has a higher revision than the recovery point.
    NodeNewerSurvivor = "node.newer_survivor", Warning;
    /// Another recovery plan was already confirmed.
    NodeOtherPlan = "node.other_plan", Warning;
    /// A note that was recorded without a code, for example by an older version.
    NoteUnclassified = "note.unclassified", Note;
    /// The API server is too old for `kubectl diff`.
    OpenDiffUnsupported = "open.diff_unsupported", Warning;
    /// Every local user can connect to the temporary etcd.
    OpenLocalAccess = "open.local_access", Note;
    /// Secrets cannot be read without their encryption-at-rest keys.
    OpenSecretsEncrypted = "open.secrets_encrypted", Warning;
    /// No record of the base snapshot could be compared with the archived changes.
    PitrBaseUnproved = "pitr.base_unproved", Note;
    /// The segment checksums match; no HashKV was recorded.
    PitrChecksumsVerified = "pitr.checksums_verified", Note;
    /// The HashKV matches the value that a member reported.
    PitrHashVerified = "pitr.hash_verified", Note;
    /// Leases that had ended before their TTL was recorded get a short TTL.
    PitrLeaseEnded = "pitr.lease_ended", Note;
    /// The TTL of some leases was not recorded, so an estimate is used.
    PitrLeaseTtlUnknown = "pitr.lease_ttl_unknown", Note;
    /// The time of the next change.
    PitrNextChange = "pitr.next_change", Note;
    /// The next change was received late.
    PitrNextChangeLate = "pitr.next_change_late", Note;
    /// No changes are archived, so the name refers to a snapshot.
    PitrNotArchived = "pitr.not_archived", Note;
    /// The revision and base snapshot of the recovery point.
    PitrResolved = "pitr.resolved", Note;
    /// There was no space to log the deletion of archived changes.
    PruneArchiveSkipped = "prune.archive_skipped", Warning;
    /// The storage backend denied all deletions.
    PruneDeletionDenied = "prune.deletion_denied", Warning;
    /// The data of deleted snapshots stays until the grace period ends.
    PruneGracePeriod = "prune.grace_period", Note;
    /// The time and result of a prune could not be recorded in the repository.
    PruneNotRecorded = "prune.not_recorded", Note;
    /// Objects were kept because they may belong to a snapshot.
    PruneObjectsKept = "prune.objects_kept", Warning;
    /// The deletion log is not signed.
    PruneUnsigned = "prune.unsigned", Warning;
    /// The storage backend keeps deleted objects, so their space is freed later.
    PruneVersionsKept = "prune.versions_kept", Note;
    /// The compaction did not wait for the change archive.
    RecoverArchiveIgnored = "recover.archive_ignored", Warning;
    /// An abandoned host must stay off the network.
    RecoverFenceHost = "recover.fence_host", Warning;
    /// The data needs an encryption key that is not in the backups.
    RecoverKeysNotSaved = "recover.keys_not_saved", Note;
    /// The encryption keys of values with an unknown encoding or provider cannot be checked.
    RecoverKeysUnchecked = "recover.keys_unchecked", Warning;
    /// A preflight check failed and would block the recovery.
    RecoverPreflightFailed = "recover.preflight_failed", Warning;
    /// This host may still be recorded as stopped.
    RecoverResumeNotRecorded = "recover.resume_not_recorded", Warning;
    /// The current data could not be saved before the restore.
    RecoverSaveFailed = "recover.save_failed", Warning;
    /// The newest source is corrupt, so an older one is used.
    RecoverSourceSkipped = "recover.source_skipped", Warning;
    /// The repository could not be updated to record that this host is stopped.
    RecoverStopNotRecorded = "recover.stop_not_recorded", Note;
    /// The list of stopped hosts cannot be read.
    RecoverStopsUnreadable = "recover.stops_unreadable", Warning;
    /// The primary repository cannot be read, so a replica is used.
    ReplicaFailover = "replica.failover", Warning;
    /// The recovery point is read from the repository with the newest state.
    ReplicaNewest = "replica.newest", Note;
    /// Another repository may have the intended recovery point, but it is not used.
    ReplicaNotUsed = "replica.not_used", Warning;
    /// A secondary repository cannot be read, so newer data in it would go unnoticed.
    ReplicaUnreachable = "replica.unreachable", Note;
    /// `etcdr.json` differs from the local state.
    RepositoryChanged = "repository.changed", Warning;
    /// This host uses the repository for the first time.
    RepositoryFirstUse = "repository.first_use", Note;
    /// Snapshots with the former repository ID are rejected.
    RepositoryFormerIdNotRecorded = "repository.former_id_not_recorded", Warning;
    /// None of the newest snapshots is usable on first use of the repository.
    RepositoryNoUsableSnapshot = "repository.no_usable_snapshot", Warning;
    /// A configured recipient has been removed from `etcdr.json`.
    RepositoryRecipientRemoved = "repository.recipient_removed", Warning;
    /// The newest snapshot's recipients differ from those in `etcdr.json`.
    RepositoryRecipientsDiffer = "repository.recipients_differ", Warning;
    /// Alarms stay active in the restored cluster.
    RestoreAlarmsKept = "restore.alarms_kept", Warning;
    /// A directory keeps its owner, mode and attributes.
    RestoreAttributesKept = "restore.attributes_kept", Note;
    /// The owner or attributes of the old files could not be applied to the new files.
    RestoreAttributesNotKept = "restore.attributes_not_kept", Warning;
    /// Authentication is disabled in the restored cluster.
    RestoreAuthDropped = "restore.auth_dropped", Note;
    /// The time that the dry run took to build the database.
    RestoreBuildTime = "restore.build_time", Note;
    /// The WAL of the source has changes that its database lacks.
    RestoreChangesOnlyInWal = "restore.changes_only_in_wal", Note;
    /// The snapshot contains a CORRUPT alarm.
    RestoreCorruptAlarm = "restore.corrupt_alarm", Warning;
    /// The cluster token is etcd's default.
    RestoreDefaultToken = "restore.default_token", Note;
    /// The target is a mount point or symbolic link, so the data is written in place.
    RestoreDirectoryInPlace = "restore.directory_in_place", Note;
    /// The new cluster has an even number of members.
    RestoreEvenMembers = "restore.even_members", Warning;
    /// Verification of the restored database reported a finding.
    RestoreFinding = "restore.finding", Warning;
    /// Keys or revisions are excluded, so HashKV differs from the source.
    RestoreHashChanges = "restore.hash_changes", Note;
    /// The checksum of the source is not verified.
    RestoreHashCheckSkipped = "restore.hash_check_skipped", Note;
    /// An implausibly high revision is ignored when calculating the revision bump.
    RestoreImplausibleRevision = "restore.implausible_revision", Warning;
    /// The change archive has changes after the snapshot.
    RestoreLaterChanges = "restore.later_changes", Note;
    /// Leases are dropped, so no key expires.
    RestoreLeasesDropped = "restore.leases_dropped", Note;
    /// The default peer URL is not reachable from other hosts.
    RestoreLocalPeerUrl = "restore.local_peer_url", Note;
    /// The member name or peer URL was inferred.
    RestoreMemberInferred = "restore.member_inferred", Note;
    /// The target has no member, but contains a data directory that etcd may keep using.
    RestoreNestedData = "restore.nested_data", Warning;
    /// The snapshot contains a NOSPACE alarm, which is cleared.
    RestoreNospaceAlarm = "restore.nospace_alarm", Warning;
    /// The source could not be compared with the newest state.
    RestoreNotCompared = "restore.not_compared", Note;
    /// The old cluster may still be serving: a member cannot be asked, or this is a dry run.
    RestoreOldCluster = "restore.old_cluster", Note;
    /// The old WAL is in another directory, and etcd could replay it.
    RestoreOldWalElsewhere = "restore.old_wal_elsewhere", Warning;
    /// The old WAL was not found, and etcd could replay it.
    RestoreOldWalNotFound = "restore.old_wal_not_found", Warning;
    /// Users and roles may differ from those at the recovery point.
    RestoreOlderAuth = "restore.older_auth", Warning;
    /// Kubernetes data under another `--etcd-prefix` was restored as ordinary keys.
    RestoreOtherEtcdPrefix = "restore.other_etcd_prefix", Warning;
    /// The data directory has files that are not etcd's, which stay in place.
    RestoreOtherFilesKept = "restore.other_files_kept", Note;
    /// Other members must be restored on their own hosts.
    RestoreOtherMembers = "restore.other_members", Note;
    /// The new files belong to the current user.
    RestoreOwner = "restore.owner", Note;
    /// The source is a raw database without a checksum.
    RestoreRawDatabase = "restore.raw_database", Note;
    /// The receipt could not be written.
    RestoreReceiptNotWritten = "restore.receipt_not_written", Warning;
    /// The new revision is not higher than the revision of the replaced data directory.
    RestoreRevisionBelowReplaced = "restore.revision_below_replaced", Note;
    /// The revision is not bumped.
    RestoreRevisionNotBumped = "restore.revision_not_bumped", Note;
    /// A member has more than one peer URL.
    RestoreSeveralPeerUrls = "restore.several_peer_urls", Warning;
    /// etcd's systemd unit uses another directory or user than the restored data.
    RestoreUnitMismatch = "restore.unit_mismatch", Note;
    /// The data is from an untested etcd version, and only that version or a later one can run it.
    RestoreUntestedVersion = "restore.untested_version", Warning;
    /// Higher revisions in unusable manifests are ignored when calculating the revision bump.
    RestoreUntrustedRevisions = "restore.untrusted_revisions", Warning;
    /// The WAL is written inside the data directory.
    RestoreWalInside = "restore.wal_inside", Note;
    /// The WAL moves out of the data directory.
    RestoreWalMoved = "restore.wal_moved", Note;
    /// The revision of the etcd cluster was rolled back.
    RevisionWentBack = "revision.went_back", Warning;
    /// The WAL has no evidence for or against a part of the result, which is assumed to be right.
    SalvageAssumed = "salvage.assumed", Note;
    /// A backup has later revisions than the WAL.
    SalvageBackupNewer = "salvage.backup_newer", Warning;
    /// The result of a WAL replay could not be compared with the backups.
    SalvageBackupsUnchecked = "salvage.backups_unchecked", Note;
    /// The database is damaged or outdated, and the WAL is replayed on another base.
    SalvageBase = "salvage.base", Warning;
    /// Records of a damaged database are lost.
    SalvageDataLoss = "salvage.data_loss", Warning;
    /// It is unknown whether etcd had applied WAL entries that `--force-new-cluster` discarded.
    SalvageForcedNewCluster = "salvage.forced_new_cluster", Warning;
    /// WAL entries were replayed.
    SalvageReplayed = "salvage.replayed", Note;
    /// The WAL replay stopped early, so later writes may be lost.
    SalvageStopped = "salvage.stopped", Warning;
    /// Replayed entries may not have been committed.
    SalvageUncommitted = "salvage.uncommitted", Note;
    /// The WAL is damaged or unreadable.
    SalvageWalDamaged = "salvage.wal_damaged", Warning;
    /// The schedules are paused for this agent only.
    SchedulePaused = "schedule.paused", Note;
    /// The schedules are paused for all agents.
    SchedulePausedForAll = "schedule.paused_for_all", Note;
    /// Another pause still applies to the schedule.
    ScheduleStillPaused = "schedule.still_paused", Warning;
    /// The data of a snapshot is missing or has the wrong size.
    SnapshotDataMissing = "snapshot.data_missing", Warning;
    /// The snapshot contains no keys.
    SnapshotEmpty = "snapshot.empty", Note;
    /// The members have different data, so a snapshot of each variant was saved.
    SnapshotNoMajority = "snapshot.no_majority", Warning;
    /// A backup with a later date has a lower revision, and nothing shows which data is newer.
    SnapshotOrderUnknown = "snapshot.order_unknown", Warning;
    /// The snapshot may be inconsistent or outdated.
    SnapshotSuspect = "snapshot.suspect", Warning;
    /// The storage backend does not list a snapshot yet.
    SnapshotUnlisted = "snapshot.unlisted", Warning;
    /// The snapshot is not signed, but the previous one is.
    SnapshotUnsigned = "snapshot.unsigned", Note;
    /// Newer snapshots were skipped because their signatures are not trusted.
    SnapshotUntrustedSkipped = "snapshot.untrusted_skipped", Warning;
    /// The public key beside the key files verifies other backups, but not the chosen data.
    SnapshotUnverified = "snapshot.unverified", Warning;
    /// A snapshot that this host has seen is missing or was changed.
    SnapshotsMissing = "snapshots.missing", Warning;
    /// Data that may be newer than the chosen data is corrupt.
    SourceCorrupt = "source.corrupt", Warning;
    /// Data that may be newer than the chosen data cannot be read, trusted or used.
    SourceUnevaluated = "source.unevaluated", Warning;
    /// Some spooled changes could not be added to their timeline.
    SpoolIncomplete = "spool.incomplete", Warning;
    /// This host's spool has changes of another timeline, or this user may not read it.
    SpoolNotUsed = "spool.not_used", Note;
    /// The repository has the changes from this host's spool.
    SpoolUploaded = "spool.uploaded", Note;
    /// This host has no state directory.
    StateNoDirectory = "state.no_directory", Note;
    /// The recipients could not be saved in the local state.
    StateNotWritten = "state.not_written", Note;
    /// The local state cannot be read.
    StateUnreadable = "state.unreadable", Note;
    /// etcd is down, has no quorum, or was not checked.
    StatusEtcdUnavailable = "status.etcd_unavailable", Note;
    /// The decryption key that a restore needs.
    StatusIdentityNeeded = "status.identity_needed", Note;
    /// The latest recovery point in the repository.
    StatusLatestRecoveryPoint = "status.latest_recovery_point", Note;
    /// The command that lists the backups, on a host without an agent.
    StatusListBackups = "status.list_backups", Note;
    /// The repository has no recovery point for the cluster.
    StatusNoRecoveryPoint = "status.no_recovery_point", Note;
    /// The repository cannot be read.
    StatusRepositoryUnreachable = "status.repository_unreachable", Note;
    /// An `AWS_SSE_*` variable needs another value of `AWS_SERVER_SIDE_ENCRYPTION`.
    StoreEncryptionIgnored = "store.encryption_ignored", Note;
    /// The storage backend does not support conditional writes.
    StoreUnconditional = "store.unconditional", Note;
    /// The agent cannot detect changes to etcd's users and roles.
    StreamAuthNotWatched = "stream.auth_not_watched", Note;
    /// The UTC time that an argument refers to.
    TimeResolved = "time.resolved", Note;
    /// The target of `undelete` is not, or may not be, the source of the backup or a restore of it.
    UndeleteOtherCluster = "undelete.other_cluster", Warning;
    /// The recovery point that `undelete` chose.
    UndeleteResolved = "undelete.resolved", Note;
    /// The repository has no record of a prune, of an audit or of a drill.
    UpkeepNotRecorded = "upkeep.not_recorded", Note;
    /// No prune or audit has run for 8 days, or no drill within `drills.target_age`.
    UpkeepStopped = "upkeep.stopped", Note;
    /// A warning that was recorded without a code, for example by an older version.
    WarningUnclassified = "warning.unclassified", Warning;
}
