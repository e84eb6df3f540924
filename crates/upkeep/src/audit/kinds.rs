//! Defines the kinds of findings that are specific to audits. Findings inside a snapshot use the
//! kinds of [`etcdr_backup::verify`] and of the restore engine.

use etcdr_backup::verify;
use etcdr_schemas::Subcommand;
use etcdr_schemas::report::{FindingKind, Severity};

const USE_ANOTHER: &str = verify::OBJECT_DAMAGED.advice;
const INVESTIGATE_TAMPERING: &str = "Find out who modified the repository before you trust it. If \
    the bucket has versioning, see docs/how-to/recover-old-versions.md.";

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $severity:ident, $advice:expr
        $(, [$($command:expr),*])?;)*) => {
        $($(#[$doc])* pub const $name: FindingKind = FindingKind {
            code: $code,
            severity: Severity::$severity,
            advice: $advice,
            commands: &[$($($command),*)?],
        };)*

        /// All kinds of audit findings, including those shared with verification.
        pub const ALL: &[FindingKind] = &[
            MANIFEST_UNREADABLE,
            CHAIN_BROKEN,
            LEDGER_UNREADABLE,
            REVISION_BACK,
            SUSPECT,
            CHUNKS_UNUSABLE,
            verify::FILES_UNUSABLE,
            verify::REVISION_MISMATCH,
            $($name),*
        ];
    };
}

/// The manifest cannot be read.
pub(crate) const MANIFEST_UNREADABLE: FindingKind = verify::MANIFEST_DAMAGED;
/// A manifest's predecessor in the chain is missing or was modified.
pub(crate) const CHAIN_BROKEN: FindingKind = verify::CHAIN_BROKEN;
/// The revision is lower than in an earlier snapshot.
pub(crate) const REVISION_BACK: FindingKind = verify::REVISION_BACK;
/// The snapshot was marked as suspect when it was saved.
pub const SUSPECT: FindingKind = verify::SUSPECT;
/// A page of the deletion log is unusable.
pub(crate) const LEDGER_UNREADABLE: FindingKind = verify::LEDGER_UNREADABLE;
/// A snapshot's chunk list is unusable.
pub(crate) const CHUNKS_UNUSABLE: FindingKind = verify::CHUNKS_UNUSABLE;

kinds! {
    /// The storage backend does not support conditional writes, so two agents can acquire the same
    /// lock.
    STORE_UNCONDITIONAL = "store.unconditional", Notice,
        etcdr_setup::write_condition::UNCONDITIONAL_ADVICE;
    /// The snapshot data that a manifest refers to is missing.
    IMAGE_MISSING = "image.missing", Damage, USE_ANOTHER,
        [(Subcommand::SnapshotList, &[])];
    /// The size of the snapshot data differs from the size in its manifest.
    IMAGE_SIZE = "image.size", Damage, USE_ANOTHER,
        [(Subcommand::SnapshotList, &[])];
    /// Snapshot data older than `--grace` has no manifest.
    IMAGE_ORPHAN = "image.orphan", Warning,
        "Before you delete this data, find out whether a backup was interrupted or its manifest \
         was deleted.";
    /// A `.part` object older than `--grace` has no manifest. It is an abandoned upload, or the
    /// data of a deleted snapshot.
    IMAGE_PART = "image.part", Notice, "Before you delete this object, check that it is not the \
                                        data of a deleted snapshot that you still need. Pruning \
                                        removes it after the grace period.";
    /// A snapshot is not encrypted, although the repository uses encryption.
    IMAGE_PLAIN = "image.plain", Warning,
        "Find out who saved this snapshot unencrypted. Anyone with read access to the repository \
         can read every secret in it.";
    /// A snapshot's recipients differ from those of earlier snapshots, and match no trusted list.
    IMAGE_RECIPIENTS = "image.recipients", Warning,
        "Check that everyone who performs restores has a decryption key for this snapshot, and \
         that nobody else does.";
    /// `etcdr.json` differs from the local state or has an invalid signature. Without local state:
    /// its recipients differ from those of the newest snapshot.
    REPOSITORY_CHANGED = "repository.changed", Warning,
        "Find out who changed etcdr.json. If the change is legitimate, confirm it with `etcdr \
         repository accept`. Until then, hosts that recorded the previous recipients continue to \
         encrypt snapshots to those recipients.",
        [(Subcommand::RepositoryAccept, &[])];
    /// The newest snapshot in this host's local state is missing or was modified.
    SNAPSHOT_MISSING = "snapshot.missing", Warning, INVESTIGATE_TAMPERING;
    /// A secondary repository has snapshots that this one never had. They count toward `--max-age`.
    ONLY_IN_SECONDARY = "snapshot.only_in_secondary", Notice,
        "Run the audit again with --repository NAME to check the secondary repository too. After \
         a failover, the agents copy these snapshots back.";
    /// The manifest was written to another repository, and there is no record that it was copied.
    MANIFEST_REPOSITORY = "manifest.repository", Damage, INVESTIGATE_TAMPERING;
    /// A manifest has a newer format than this version supports.
    MANIFEST_FORMAT = "manifest.format", Warning, "Upgrade etcdr to read this snapshot.";
    /// A manifest's contents do not match its object key.
    MANIFEST_NAME = "manifest.name", Damage, INVESTIGATE_TAMPERING;
    /// With `--public-key`: the manifest was signed with another key, or was modified.
    SIGNATURE_WRONG = "manifest.signature.wrong", Damage, INVESTIGATE_TAMPERING;
    /// A manifest is not signed, although a public key is configured.
    SIGNATURE_MISSING = "manifest.signature.missing", Warning,
        "Find out why the snapshot is not signed. A restore that uses this public key will reject \
         the snapshot.";
    /// A signature has no matching manifest.
    SIGNATURE_ORPHAN = "manifest.signature.orphan", Warning,
        "Find out whether a backup was interrupted or its manifest was deleted.";
    /// Chunk checksums older than `--grace` have no manifest.
    CHUNKS_ORPHAN = "pieces.orphan", Notice,
        "No action is needed. Pruning deletes the chunk list after the grace period.";
    /// Two manifests have the same predecessor, although their saves were at least a minute apart.
    CHAIN_FORK = "manifest.chain.fork", Warning,
        "Check the clocks of the hosts that save snapshots. If they agree, find out who wrote a \
         second chain of manifests.";
    /// A manifest has no predecessor, although an older save ended at least a minute before.
    CHAIN_RESTART = "manifest.chain.restart", Warning,
        "Find out whether two backups started concurrently or a second chain of manifests was \
         written.";
    /// The etcd cluster ID differs from that of the previous snapshot. This is expected after a
    /// restore.
    CLUSTER_CHANGED = "snapshot.cluster.changed", Notice,
        "This is expected after a restore. Otherwise, two clusters are sharing one name, and each \
         needs its own --cluster name.";
    /// Two live clusters use the same name: their IDs alternate among the newest 32 snapshots, or
    /// one has archived changes since the other was restored.
    CLUSTERS_INTERLEAVE = "snapshot.cluster.interleaved", Warning,
        "Give each of the two live clusters its own --cluster name. Until then, `latest` and \
         `now` are rejected as ambiguous, so use latest@<cluster ID> or now@<cluster ID>.";
    /// A snapshot is dated more than 5 minutes in the future or more than an hour after it was
    /// stored.
    CLOCK_FUTURE = "snapshot.clock.future", Warning,
        "Correct the clock on the host that takes the snapshots. The age of this snapshot is \
         unknown, so all other snapshots are treated as newer.";
    /// A snapshot's end time is before its start time.
    CLOCK_ORDER = "snapshot.clock.order", Warning,
        "Correct the clock on the host that takes the snapshots.";
    /// The newest healthy snapshot is older than `--max-age`, or its age is unknown. This is
    /// checked for each etcd cluster that is still being backed up.
    STALE = "snapshot.stale", Warning,
        "Take a snapshot now, and find out why no snapshot was saved recently.";
    /// The newest verified snapshot is older than `--max-verified-age`, or its age is unknown.
    STALE_VERIFIED = "snapshot.stale.verified", Warning,
        "Audit the latest snapshots with --level object or a deeper level.";
    /// The number of snapshots that have never passed an audit at level `object` or higher.
    UNVERIFIED = "snapshot.unverified", Notice,
        "Run `etcdr audit --order oldest-verified --max-bytes 100GiB` regularly to work through \
         these snapshots.",
        [(Subcommand::Audit, &["--order", "oldest-verified", "--max-bytes", "100GiB"])];
    /// None of the decryption keys can decrypt a snapshot.
    KEY = "snapshot.key", Warning,
        "Pass --identity FILE with a decryption key that matches one of the snapshot's recipients.";
    /// A check could not be completed.
    UNCHECKED = "snapshot.unchecked", Warning,
        "Run the audit again with --resume when the storage backend is reachable.";
    /// Another etcdr command deleted the snapshot during the audit, and recorded that in the
    /// deletion log.
    GONE = "snapshot.gone", Notice,
        "No action is needed. The deletion log shows that the snapshot was pruned or deleted.";
    /// An object is not part of the repository format.
    OBJECT_UNKNOWN = "object.unknown", Warning,
        "Find out who wrote this object. etcdr does not store anything at this path.";
    /// An audit report's signature is invalid.
    REPORT_SIGNATURE = "report.signature", Damage, INVESTIGATE_TAMPERING;
    /// An audit report is not signed, although a public key is configured.
    REPORT_UNSIGNED = "report.unsigned", Notice,
        "Run audits with --signing-key so that later audits can use the reports. Unsigned reports \
         are ignored.";
    /// An audit report is corrupt or does not match its object key.
    REPORT_DAMAGED = "report.damaged", Warning, "Find out who modified the report. It is ignored.";
    /// The report could not be written.
    REPORT_UNWRITTEN = "report.unwritten", Warning,
        "Grant these credentials permission to create objects under reports/, or pass --no-report.";
    /// The size or time limit is too small to check a single snapshot.
    BUDGET = "audit.budget", Warning, "Increase --max-bytes or --max-time.";
    /// A cluster could not be audited.
    CLUSTER_UNCHECKED = "cluster.unchecked", Warning, "Run the audit again for this cluster.";
}
