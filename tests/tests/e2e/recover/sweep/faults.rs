//! The list of faults, and the files that each applies to.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_schemas::{Sha256Digest, SnapshotId};
use etcdr_tests::clock::shifted_clock_env;

use super::commands::{Case, Kind, Storage};
use super::scene::Scene;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Unreadable,
    FailingStat,
    Truncated,
    FlippedBit,
    OtherSigningKey,
    OtherRecipient,
    Missing,
    ReadOnly,
    /// Listings silently end before the object.
    EndOfListing,
    /// The directory is a file system of this many KiB.
    Size(u32),
    /// This host's clock is ahead by this many hours.
    Clock(i64),
}

/// Sizes from nothing, through parts of the database, to enough for a restore.
pub(super) const SIZES_KIB: [u32; 7] = [4, 16, 32, 64, 2 << 10, 72 << 10, 73 << 10];

/// What a file or directory contributes to the newest data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Wal,
    Database,
    /// A segment after the newest snapshot.
    Segment,
    /// An object of the newest snapshot.
    Snapshot,
    /// The timeline's record, or a listing of the change archive.
    Archive,
    /// `etcdr.json`, or a listing that leads to the snapshots.
    Listing,
    /// An earlier snapshot or segment.
    Old,
    Hold,
    /// Any other object of the repository, such as a report or the deletion log.
    Other,
    /// An object of the replica that lags.
    Replica,
    /// A segment in this host's spool, or its directory.
    Spool,
    /// A snapshot file outside of the repository.
    File,
    LocalState,
    /// The configuration, the keys and other files that describe this host.
    Settings,
    /// A directory that the command writes to.
    Space,
    Clock,
}

/// A file or directory that gets a fault.
#[derive(Clone)]
pub(super) struct Target {
    /// The path within the scene.
    pub(super) path: String,
    pub(super) role: Role,
    /// The snapshot that the file belongs to.
    pub(super) snapshot: Option<SnapshotId>,
    /// The first revision, if the file is a segment.
    pub(super) first_revision: Option<i64>,
}

/// Returns the faults for the files that a command has `opened`, newest file first.
pub(super) fn plan(scene: &Scene, case: &Case, opened: &BTreeSet<PathBuf>) -> Vec<(Target, Fault)> {
    case.prepare(scene);
    if case.storage == Storage::Staged {
        return plan_listing_ends(scene);
    }

    let mut paths = scene.paths();
    paths.retain(|path| opened.contains(&scene.path(path)) && scene.path(path).exists());
    paths.retain(|it| !(case.is_new_host && (it.starts_with("etcd") || it.starts_with(".local"))));
    let mut targets: Vec<_> = paths.into_iter().map(|path| Target::new(scene, path)).collect();
    targets.sort_by_key(|target| (target.role, Reverse(target.path.clone())));

    let mut trials = Vec::new();
    for target in targets.into_iter().filter(|target| target.role != Role::Space) {
        trials.extend(target.faults(scene).into_iter().map(|fault| (target.clone(), fault)));
    }
    if case.kind == Kind::Upload {
        // The agent's tests cover an upload to a faulty repository.
        trials.retain(|(target, _)| target.role == Role::Spool);
    }
    if case.storage == Storage::Bucket {
        trials.retain(|(_, fault)| *fault != Fault::FailingStat);
        // A request is signed with the time, so a wrong clock makes the bucket unreachable.
        return trials;
    }
    let clock = Target { role: Role::Clock, ..Target::new(scene, "clock".into()) };
    trials.extend([-2, 2].map(|hours| (clock.clone(), Fault::Clock(hours))));
    if case.storage != Storage::Directory {
        return trials;
    }

    let written = match case.kind {
        Kind::Restore => Some("out"),
        Kind::Recover => Some("etcd"),
        _ => None,
    };
    let directories = [("tmp", Fault::Missing), ("tmp", Fault::ReadOnly)].into_iter();
    // `disks` has the sizes of a serving member's disk.
    let empty = ["tmp"].into_iter().chain(written.filter(|path| *path == "out"));
    let sizes = empty.flat_map(|path| SIZES_KIB.map(|kib| (path, Fault::Size(kib))));
    for (path, fault) in directories.chain(sizes).chain(written.map(|path| (path, Fault::ReadOnly)))
    {
        if path != "tmp" || opened.iter().any(|it| it.starts_with(scene.path(path))) {
            trials.push((Target { role: Role::Space, ..Target::new(scene, path.into()) }, fault));
        }
    }
    trials
}

/// Ends the listings before each object of the cluster but the first, which starts them all.
fn plan_listing_ends(scene: &Scene) -> Vec<(Target, Fault)> {
    let mut keys = scene.host.backup.object_keys();
    keys.retain(|key| key.starts_with("default/") && !key.ends_with(".minisig"));
    keys.sort();

    let paths = keys.iter().skip(1).rev().map(|key| format!("repository/{key}"));
    paths.map(|path| (Target::new(scene, path), Fault::EndOfListing)).collect()
}

impl Target {
    fn new(scene: &Scene, path: String) -> Self {
        let snapshot = scene.snapshots.iter().copied().find(|id| path.contains(&stem(id)));
        let head = path.contains(".seg").then(|| scene.segment_header(&path));
        let newest = scene.newest_snapshot();
        let role = match path.split('/').collect::<Vec<_>>()[..] {
            ["etcd", "member", "wal", ..] => Role::Wal,
            ["etcd", ..] => Role::Database,
            ["files", ..] => Role::File,
            ["lagging", ..] => Role::Replica,
            ["spooling", .., "stream", _] | ["spooling", .., "stream", _, _] => Role::Spool,
            [".local" | "spooling", ..] => Role::LocalState,
            ["replica", ..] => Role::Space,
            [first, ..] if first != "repository" => Role::Settings,
            [_, _, "holds", ..] => Role::Hold,
            [_, _, "recovery", ..] => Role::Other,
            _ if head.as_ref().is_some_and(|head| head.last > newest.revision()) => Role::Segment,
            _ if snapshot == Some(newest) => Role::Snapshot,
            _ if snapshot.is_some() || head.is_some() => Role::Old,
            [_, _, "deltas", ..] => Role::Archive,
            [_] | [_, _] | [_, _, "manifests", ..] => Role::Listing,
            _ => Role::Other,
        };
        Self { path, role, snapshot, first_revision: head.map(|head| head.first.0) }
    }

    fn faults(&self, scene: &Scene) -> Vec<Fault> {
        let has = |part: &str| self.path.contains(part);
        let is_file = scene.path("pristine").join(&self.path).is_file();
        let is_stored = has("repository/") || matches!(self.role, Role::File | Role::Spool);
        let is_backup = is_file && is_stored;
        let is_shared = is_backup && self.role != Role::Spool;
        let faults = [
            (Fault::Unreadable, true),
            (Fault::FailingStat, is_stored),
            (Fault::Truncated, is_backup),
            (Fault::FlippedBit, is_backup || is_file && has("etcd/member/")),
            (Fault::OtherSigningKey, is_shared && (has(".seg") || has(".minisig"))),
            (Fault::OtherRecipient, is_shared && has(".age")),
        ];
        faults.into_iter().filter_map(|(fault, applies)| applies.then_some(fault)).collect()
    }

    /// Returns a text that identifies the file, or the backup that it belongs to.
    pub(super) fn name(&self) -> String {
        let name = self.path.rsplit('/').next().unwrap().trim_end_matches(".minisig");
        self.snapshot.as_ref().map_or(name.to_owned(), stem)
    }
}

/// Returns the part of a snapshot's ID that a re-encrypted copy shares.
fn stem(id: &SnapshotId) -> String {
    id.to_string().rsplit_once('-').unwrap().0.to_owned()
}

/// Splits a segment or a signature into four lines and the rest.
fn lines(bytes: &[u8]) -> Vec<Vec<u8>> {
    bytes.splitn(5, |byte| *byte == b'\n').map(<[u8]>::to_vec).collect()
}

impl Fault {
    pub(super) fn apply(self, scene: &mut Scene, target: &Target) {
        let path = &target.path;
        let edit = |change: &dyn Fn(&mut Vec<u8>)| {
            let mut bytes = fs::read(scene.path(path)).unwrap();
            change(&mut bytes);
            fs::write(scene.path(path), bytes).unwrap();
        };
        match self {
            Self::Unreadable => {
                scene.faults.make_unreadable(&scene.path(path));
                scene.bucket.deny(path, scene.path(path).is_dir());
            }
            Self::EndOfListing => scene.bucket.end_listings_before(path),
            Self::FailingStat => scene.faults.make_stale(&scene.path(path)),
            Self::Clock(hours) => {
                (_, scene.clock_library) = shifted_clock_env(&scene.path(""), hours * 3600);
            }
            Self::Truncated => edit(&|bytes| bytes.truncate(bytes.len() / 2)),
            Self::FlippedBit => edit(&|bytes| flip_bit(scene, target, bytes)),
            Self::OtherSigningKey if target.first_revision.is_some() => {
                edit(&change_segment_signer);
            }
            Self::OtherSigningKey => edit(&change_signer),
            Self::OtherRecipient => scene.shell(&match target.snapshot {
                None => format!("cp other/{path} {path}"),
                Some(id) => format!(
                    "(cd other; find repository -type f -name '{}*' |
                     xargs cp --parents -t ..); find repository -type f -name '{id}*' -delete",
                    stem(&id)
                ),
            }),
            Self::Size(kib) => scene.shell(&format!("mount -t tmpfs -o size={kib}k none {path}")),
            Self::Missing => scene.shell(&format!("rmdir {path}")),
            Self::ReadOnly => scene.shell(&format!("mount --bind -o ro {path} {path}")),
        }
    }

    /// Ends the fault. Returns `false` if it has changed the data, which no repair brings back.
    pub(super) fn remove(self, scene: &mut Scene, Target { path, .. }: &Target) -> bool {
        match self {
            Self::Unreadable | Self::FailingStat | Self::EndOfListing => {
                scene.faults.end();
                scene.bucket.allow_all();
            }
            Self::Clock(_) => scene.clock_library.clear(),
            Self::Missing => scene.shell(&format!("mkdir -p {path}")),
            Self::ReadOnly | Self::Size(_) => scene.shell(&format!("umount {path}")),
            _ => return false,
        }
        true
    }
}

/// Flips a bit in the middle of an object. Most of a WAL or a database is unused, so there the bit
/// is in a recent value, of which a database can have several copies.
fn flip_bit(scene: &Scene, target: &Target, bytes: &mut [u8]) {
    let revision = match target.role {
        Role::Wal => scene.archived + 1,
        Role::Database => scene.newest_snapshot().revision().0 - 1,
        _ => return bytes[bytes.len() / 2] ^= 1,
    };
    let value = format!("value-{revision}");
    let offsets = (0..bytes.len()).filter(|offset| bytes[*offset..].starts_with(value.as_bytes()));
    let offsets: Vec<_> = offsets.collect();
    assert!(!offsets.is_empty(), "{} lacks {value}", target.path);
    for offset in offsets {
        bytes[offset] ^= 1;
    }
}

/// Changes the key ID in a minisign signature, by which a reader recognizes the signing key.
fn change_signer(signature: &mut Vec<u8>) {
    let mut lines = lines(signature);
    let mut decoded = STANDARD.decode(&lines[1]).unwrap();
    decoded[2] ^= 1;
    lines[1] = STANDARD.encode(decoded).into();
    *signature = lines.join(&b'\n');
}

fn change_segment_signer(segment: &mut Vec<u8>) {
    let mut lines = lines(segment);
    let mut signature = STANDARD.decode(&lines[2]).unwrap();
    change_signer(&mut signature);
    lines[2] = STANDARD.encode(signature).into();
    lines[3].clear();
    lines[3] = Sha256Digest::of(&lines[..4].join(&b'\n')).to_string()[..16].into();
    *segment = lines.join(&b'\n');
}
