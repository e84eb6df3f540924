//! The kinds of findings that an audit makes itself. What it finds inside a snapshot has the kinds
//! of [`crate::snapshots::verify`] and of the restore engine.

use etcdr_schemas::Subcommand;
use etcdr_schemas::report::{FindingKind, Severity};

use crate::snapshots::verify;

const USE_ANOTHER: &str =
    "Take a new snapshot now. To restore, choose a different snapshot from `etcdr snapshot list`.";
const FIND_WHO: &str = "Find out who modified the repository before you trust it.";

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $severity:ident, $advice:expr
        $(, [$($command:expr),*])?;)*) => {
        $($(#[$doc])* pub const $name: FindingKind = FindingKind {
            code: $code,
            severity: Severity::$severity,
            advice: $advice,
            commands: &[$($($command),*)?],
        };)*

        /// All of them, and those that an audit shares with a verification.
        pub const ALL: &[FindingKind] = &[
            MANIFEST_UNREADABLE,
            CHAIN_BROKEN,
            LEDGER_UNREADABLE,
            REVISION_BACK,
            SUSPECT,
            PIECES_UNUSABLE,
            verify::FILES_UNUSABLE,
            $($name),*
        ];
    };
}

/// The manifest cannot be read.
pub const MANIFEST_UNREADABLE: FindingKind = verify::MANIFEST_DAMAGED;
/// A manifest follows one that is gone or was exchanged.
pub const CHAIN_BROKEN: FindingKind = verify::CHAIN_BROKEN;
/// The revision is lower than in an earlier snapshot.
pub const REVISION_BACK: FindingKind = verify::REVISION_BACK;
/// The save recorded a reason not to trust it.
pub const SUSPECT: FindingKind = verify::SUSPECT;
/// A page of the ledger cannot be used.
pub const LEDGER_UNREADABLE: FindingKind = verify::LEDGER_UNREADABLE;
/// The list of an image's pieces cannot be used.
pub const PIECES_UNUSABLE: FindingKind = verify::PIECES_UNUSABLE;

kinds! {
    /// The store does not keep the condition of writes.
    STORE_UNCONDITIONAL = "store.unconditional", Notice,
        "Allow only one writer at a time in this repository: a single agent or a single job.";
    /// A manifest without its image.
    IMAGE_MISSING = "image.missing", Damage, USE_ANOTHER,
        [(Subcommand::SnapshotList, &[])];
    /// The image has another size than its manifest says.
    IMAGE_SIZE = "image.size", Damage, USE_ANOTHER,
        [(Subcommand::SnapshotList, &[])];
    /// An image without a manifest, and too old to be a save on its way.
    IMAGE_ORPHAN = "image.orphan", Warning,
        "Before you delete this data, find out whether a backup was interrupted or its manifest \
         was deleted.";
    /// The rest of a save that was killed.
    IMAGE_PART = "image.part", Notice, "Delete the object while no backup is running.";
    /// An image that anybody can read, in a repository that encrypts.
    IMAGE_PLAIN = "image.plain", Warning,
        "Find out who saved this snapshot unencrypted. Anyone with read access to the repository \
         can read every secret in it.";
    /// An image that others can open than those before it, and nobody trusts that list.
    IMAGE_RECIPIENTS = "image.recipients", Warning,
        "Check that everyone who performs restores has a decryption key for this snapshot, and \
         that nobody else does.";
    /// What etcdr.json says is not what is known, or its signature is not good.
    REPOSITORY_CHANGED = "repository.changed", Warning,
        "Find out who changed etcdr.json. If the change is legitimate, confirm it with `etcdr \
         repository accept`. Until then, hosts that recorded the previous recipients continue to \
         encrypt snapshots to those recipients.",
        [(Subcommand::RepositoryAccept, &[])];
    /// The newest snapshot that this machine has seen is gone, or was changed.
    SNAPSHOT_MISSING = "snapshot.missing", Warning, FIND_WHO;
    /// Snapshots exist only in a secondary repository, so this audit does not check them.
    ONLY_IN_SECONDARY = "snapshot.only_in_secondary", Notice,
        "Run the audit again with --repository NAME to check the secondary repository too. After \
         a failover, the agents copy these snapshots back.";
    /// A manifest that was written into another repository.
    MANIFEST_REPOSITORY = "manifest.repository", Damage, FIND_WHO;
    /// A manifest of a later format.
    MANIFEST_FORMAT = "manifest.format", Warning, "Upgrade etcdr to read this snapshot.";
    /// A manifest that is not the one its name says.
    MANIFEST_NAME = "manifest.name", Damage, FIND_WHO;
    /// A signature that does not fit.
    SIGNATURE_WRONG = "manifest.signature.wrong", Damage, FIND_WHO;
    /// No signature where a public key is configured.
    SIGNATURE_MISSING = "manifest.signature.missing", Warning,
        "Find out why the snapshot is not signed. A restore that uses this public key will reject \
         the snapshot.";
    /// A signature without its manifest.
    SIGNATURE_ORPHAN = "manifest.signature.orphan", Warning,
        "Find out whether a backup was interrupted or its manifest was deleted.";
    /// A list of pieces without the manifest of its image.
    PIECES_ORPHAN = "pieces.orphan", Notice,
        "No action is needed. Pruning deletes the chunk list after the grace period.";
    /// Two manifests follow the same one.
    CHAIN_FORK = "manifest.chain.fork", Warning,
        "Make sure that only one agent saves snapshots at a time. Either two backups ran \
         concurrently, or a second chain of manifests was written.";
    /// A manifest claims to be the first and is not.
    CHAIN_RESTART = "manifest.chain.restart", Warning,
        "Find out whether two backups started concurrently or a second chain of manifests was \
         written.";
    /// The snapshot comes from another cluster than the one before.
    CLUSTER_CHANGED = "snapshot.cluster.changed", Notice,
        "This is expected after a restore. Otherwise, two clusters are sharing one name, and each \
         needs its own --cluster name.";
    /// Snapshots of several clusters take turns.
    CLUSTERS_INTERLEAVE = "snapshot.cluster.interleaved", Warning,
        "Give each of the two live clusters its own --cluster name. Until then, `latest` and \
         `now` are rejected as ambiguous, so use latest@<cluster ID> or now@<cluster ID>.";
    /// A snapshot from the future.
    CLOCK_FUTURE = "snapshot.clock.future", Warning,
        "Correct the clock on the host that takes the snapshots. The age of this snapshot is \
         unknown, so all other snapshots are treated as newer.";
    /// A snapshot that was finished before it was begun.
    CLOCK_ORDER = "snapshot.clock.order", Warning,
        "Correct the clock on the host that takes the snapshots.";
    /// The newest snapshot is too old.
    STALE = "snapshot.stale", Warning,
        "Take a snapshot now, and find out why no snapshot was saved recently.";
    /// The newest snapshot that was verified is too old.
    STALE_VERIFIED = "snapshot.stale.verified", Warning,
        "Audit the latest snapshots with --level object or a deeper level.";
    /// Snapshots that no audit has found good.
    UNVERIFIED = "snapshot.unverified", Notice,
        "Run `etcdr audit --order oldest-verified --max-bytes 100GiB` regularly to work through \
         these snapshots.",
        [(Subcommand::Audit, &["--order", "oldest-verified", "--max-bytes", "100GiB"])];
    /// No key opens it.
    KEY = "snapshot.key", Warning,
        "Pass --identity FILE with a decryption key that matches one of the snapshot's recipients.";
    /// The check could not be made.
    UNCHECKED = "snapshot.unchecked", Warning,
        "Run the audit again with --resume when the storage backend is reachable.";
    /// A snapshot that another command deleted while the audit looked.
    GONE = "snapshot.gone", Notice,
        "No action is needed. The deletion log shows that the snapshot was pruned or deleted.";
    /// An object that belongs to nothing.
    OBJECT_UNKNOWN = "object.unknown", Warning,
        "Find out who wrote this object. etcdr does not store anything at this path.";
    /// A report of an audit whose signature does not fit.
    REPORT_SIGNATURE = "report.signature", Damage, FIND_WHO;
    /// A report that is not signed where a public key is configured.
    REPORT_UNSIGNED = "report.unsigned", Notice,
        "Run audits with --signing-key so that later audits can use the reports. Unsigned reports \
         are ignored.";
    /// A report that cannot be read, or is not the one its name says.
    REPORT_DAMAGED = "report.damaged", Warning, "Find out who modified the report. It is ignored.";
    /// The report could not be written.
    REPORT_UNWRITTEN = "report.unwritten", Warning,
        "Grant these credentials permission to create objects under reports/, or pass --no-report.";
    /// The budget does not reach for a single snapshot.
    BUDGET = "audit.budget", Warning, "Increase --max-bytes or --max-time.";
    /// A cluster that could not be audited.
    CLUSTER_UNCHECKED = "cluster.unchecked", Warning, "Run the audit again for this cluster.";
}
