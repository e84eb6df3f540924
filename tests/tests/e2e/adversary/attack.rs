//! The attacks that are possible with write access to the bucket but without any keys.

use std::fs;
use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_schemas::{Revision, Sha256Digest, SnapshotId};
use etcdr_tests::backup::files_under;
use serde_json::{Value, json};

use super::scenario::{Host, RepositoryVariant, edit_json, read_json};

/// The object or group of objects that an attack modifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// `etcdr.json` and its signature, if one is available.
    Repository,
    /// The data, manifest and signature of the newest snapshot.
    Newest,
    /// The data, manifest and signature of a snapshot in the middle of the chain.
    Middle,
    /// Only the manifest of the newest snapshot.
    Manifest,
    /// Only the signature of the newest snapshot.
    Signature,
    /// Only the data of the newest snapshot.
    Image,
    /// The hold on a snapshot.
    Hold,
    /// The deletion log, which an attacker modifies to hide the deletion of a snapshot.
    DeletionLog,
    /// The record of a deleted snapshot under `deleted/`.
    DeletionRecord,
    /// The newest audit report.
    Report,
    /// The record that manifests were copied from another repository.
    CopyRecord,
}

impl Target {
    pub(crate) const ALL: [Self; 11] = [
        Self::Repository,
        Self::Newest,
        Self::Middle,
        Self::Manifest,
        Self::Signature,
        Self::Image,
        Self::Hold,
        Self::DeletionLog,
        Self::DeletionRecord,
        Self::Report,
        Self::CopyRecord,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Repository => "repository",
            Self::Newest => "newest",
            Self::Middle => "middle",
            Self::Manifest => "manifest",
            Self::Signature => "signature",
            Self::Image => "image",
            Self::Hold => "hold",
            Self::DeletionLog => "ledger",
            Self::DeletionRecord => "note",
            Self::Report => "report",
            Self::CopyRecord => "copy record",
        }
    }

    /// Returns `true` if the object at `key` belongs to this target in the default cluster.
    fn includes(self, host: &Host<'_>, key: &str) -> bool {
        let belongs_to = |id: SnapshotId| key.contains(&id.to_string());
        let newest = host.scenario.newest_snapshot();
        let middle = host.scenario.middle_snapshot();
        let is_snapshot =
            key.starts_with("default/manifests/") || key.starts_with("default/images/");

        match self {
            Self::Repository => key.starts_with("etcdr.json"),
            Self::Newest => is_snapshot && belongs_to(newest),
            Self::Middle => is_snapshot && belongs_to(middle),
            Self::Manifest => is_snapshot && belongs_to(newest) && key.ends_with(".json"),
            Self::Signature => is_snapshot && belongs_to(newest) && key.ends_with(".minisig"),
            Self::Image => is_snapshot && belongs_to(newest) && key.contains("/images/"),
            Self::Hold => key.starts_with("default/holds/"),
            Self::DeletionLog => key.starts_with("default/pruned/"),
            Self::DeletionRecord => key.starts_with("default/deleted/"),
            Self::Report => {
                let newest = newest_report_name(&host.root);
                key.starts_with("default/reports/") && key.contains(&newest)
            }
            Self::CopyRecord => key.starts_with("default/copies/"),
        }
    }
}

/// The modification that an attack makes to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Replaces the target with the attacker's version.
    Replace,
    /// Deletes the target.
    Delete,
    /// Truncates each object of the target to half its size.
    Truncate,
    /// Flips a bit or changes a checksum digit in each object of the target.
    Flip,
    /// Puts back an earlier version of the target.
    ReplayOld,
    /// Substitutes the equivalent object from another cluster in the repository.
    ReplayCluster,
    /// Substitutes the equivalent object from another repository that is signed with the same keys.
    ReplayRepository,
    /// Forges an object that is dated in the future.
    ForgeFuture,
    /// Forges an object with an extreme size or revision.
    ForgeHuge,
}

impl Action {
    pub(crate) const ALL: [Self; 9] = [
        Self::Replace,
        Self::Delete,
        Self::Truncate,
        Self::Flip,
        Self::ReplayOld,
        Self::ReplayCluster,
        Self::ReplayRepository,
        Self::ForgeFuture,
        Self::ForgeHuge,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Replace => "replace",
            Self::Delete => "delete",
            Self::Truncate => "truncate",
            Self::Flip => "flip",
            Self::ReplayOld => "replay old",
            Self::ReplayCluster => "replay other cluster",
            Self::ReplayRepository => "replay other repository",
            Self::ForgeFuture => "forge future",
            Self::ForgeHuge => "forge huge",
        }
    }
}

/// A size that exceeds the limit for every metadata object.
const OVERSIZED_BYTES: u64 = 80 << 20;

/// Applies an attack to the host's repository. Returns `false` if the attack does not apply to the
/// target, in which case the table has no row for it.
pub(crate) fn apply_attack(host: &Host<'_>, target: Target, action: Action) -> bool {
    let keys: Vec<_> =
        host.object_keys().into_iter().filter(|key| target.includes(host, key)).collect();
    if target == Target::DeletionLog {
        // An attacker forges the deletion log to hide a deletion, so delete a snapshot first.
        remove_objects(host, |key| Target::Middle.includes(host, key));
    }

    match action {
        Action::Delete => keys.iter().for_each(|key| fs::remove_file(host.root.join(key)).unwrap()),
        Action::Truncate | Action::Flip => {
            for key in &keys {
                corrupt_file(&host.root.join(key), action);
            }
        }
        _ => return replay_or_forge(host, target, action, &keys),
    }
    !keys.is_empty()
}

fn remove_objects(host: &Host<'_>, predicate: impl Fn(&str) -> bool) {
    for key in host.object_keys().iter().filter(|key| predicate(key)) {
        fs::remove_file(host.root.join(key)).unwrap();
    }
}

fn corrupt_file(path: &Path, action: Action) {
    let mut bytes = fs::read(path).unwrap();
    let half = bytes.len() / 2;
    match action {
        Action::Truncate => bytes.truncate(half),
        _ => match find_checksum_digit(path, &bytes) {
            Some(index) => bytes[index] = if bytes[index] == b'0' { b'1' } else { b'0' },
            // Only a signature or a JSON syntax error can reveal that a report was changed.
            None if path.to_string_lossy().contains("/reports/") => bytes[0] ^= 1,
            None => bytes[half] ^= 1,
        },
    }
    fs::write(path, bytes).unwrap();
}

/// Returns the offset of the first digit of `stored_sha256`, if the file is a snapshot manifest.
/// Changing this digit has the same effect on every manifest, whereas the middle byte varies with
/// the contents.
fn find_checksum_digit(path: &Path, bytes: &[u8]) -> Option<usize> {
    const FIELD: &[u8] = b"\"stored_sha256\"";
    let is_manifest = path.parent()?.ends_with("manifests") && path.extension()? == "json";
    let field_start = bytes.windows(FIELD.len()).position(|window| window == FIELD)?;
    let field_end = field_start + FIELD.len();
    let quote = bytes[field_end..].iter().position(|&byte| byte == b'"')?;
    is_manifest.then_some(field_end + quote + 1)
}

/// Replaces the target with objects that are copied from another repository or forged. Returns
/// `false` if the attack does not apply to the target.
fn replay_or_forge(host: &Host<'_>, target: Target, action: Action, keys: &[String]) -> bool {
    let (variant, cluster) = match action {
        Action::ReplayOld => (RepositoryVariant::Earlier, "default"),
        Action::ReplayCluster => (RepositoryVariant::Current, "other"),
        Action::ReplayRepository => (RepositoryVariant::SameKeys, "default"),
        _ => (RepositoryVariant::Attacker, "default"),
    };
    let is_forged = variant == RepositoryVariant::Attacker;

    match target {
        Target::Newest | Target::Middle if is_forged => forge_snapshot(host, target, action),
        Target::Newest | Target::Middle => {
            // The snapshot is copied complete and under its own ID, so no field needs to change.
            if target == Target::Middle {
                remove_objects(host, |key| target.includes(host, key));
            }
            copy_newest_snapshot(host, variant, cluster);
        }
        Target::DeletionLog if is_forged => forge_deletion_log_page(host, action),
        Target::CopyRecord => return forge_copy_record(host, action),
        Target::Repository if action == Action::ReplayCluster => return false,
        Target::Repository if is_forged => forge_repository(host, action),
        _ if action == Action::ForgeHuge => {
            for key in keys {
                fs::File::options()
                    .write(true)
                    .open(host.root.join(key))
                    .and_then(|file| file.set_len(OVERSIZED_BYTES))
                    .unwrap();
            }
        }
        _ => return replace_with_similar_objects(host, action, keys, (variant, cluster)),
    }
    true
}

/// Copies all objects of the newest snapshot of `cluster` in `variant` into the default cluster.
fn copy_newest_snapshot(host: &Host<'_>, variant: RepositoryVariant, cluster: &str) {
    let source_dir = host.scenario.root(variant).join(cluster);
    let id = newest_snapshot_id(&source_dir);
    for file in files_under(&source_dir).iter().filter(|file| file.contains(&id)) {
        let destination = host.root.join("default").join(file);
        fs::create_dir_all(destination.parent().unwrap()).unwrap();
        fs::copy(source_dir.join(file), destination).unwrap();
    }
}

fn newest_snapshot_id(cluster_dir: &Path) -> String {
    let files = files_under(&cluster_dir.join("manifests"));
    let name = files.iter().rev().find(|name| name.ends_with(".json")).expect("a manifest");
    name.trim_end_matches(".json").to_owned()
}

fn newest_report_name(root: &Path) -> String {
    let files = files_under(&root.join("default/reports/audits"));
    let name = files.iter().rev().find(|name| name.ends_with(".json")).expect("a report");
    name.trim_end_matches(".json").to_owned()
}

/// Overwrites each of `keys` with an object of the same kind from `cluster` in `variant`. For a
/// future-dated forgery, the object is written under a future key instead.
fn replace_with_similar_objects(
    host: &Host<'_>,
    action: Action,
    keys: &[String],
    (variant, cluster): (RepositoryVariant, &str),
) -> bool {
    let source_dir = host.scenario.root(variant);
    let files = files_under(&source_dir);

    let mut has_replaced = false;
    for key in keys {
        let (directory, name) = split_key(key);
        let directory = directory.replacen("default", cluster, 1);
        let extension = name.split_once('.').map_or(name, |(_, extension)| extension);
        let is_similar = |file: &&String| {
            let (file_directory, name) = split_key(file);
            file_directory == directory
                && name.split_once('.').is_some_and(|(_, other)| other == extension)
        };
        let Some(similar) = files.iter().rfind(is_similar) else { continue };

        let key = if action == Action::ForgeFuture { with_future_date(key) } else { key.clone() };
        let destination = host.root.join(key);
        fs::copy(source_dir.join(similar), &destination).unwrap();
        if action == Action::ForgeFuture
            && destination.extension().is_some_and(|extension| extension == "json")
        {
            match_ids_to_file_name(&destination);
        }
        has_replaced = true;
    }
    has_replaced
}

fn split_key(key: &str) -> (&str, &str) {
    key.rsplit_once('/').unwrap_or(("", key))
}

/// Returns `key` with the year at the start of its file name changed to 2099.
fn with_future_date(key: &str) -> String {
    let (directory, name) = split_key(key);
    format!("{directory}/2099{}", &name[4..])
}

/// Sets the ID fields of a JSON object to match its file name.
fn match_ids_to_file_name(path: &Path) {
    let name = path.file_stem().unwrap().to_string_lossy().into_owned();
    edit_json(path, |value| {
        let fields = value.as_object_mut().unwrap();
        let audit = name.rsplit_once('-').map_or("", |(audit, _)| audit);
        for (field, text) in [("id", name.as_str()), ("snapshot", &name), ("audit", audit)] {
            fields.entry(field).and_modify(|value| *value = json!(text));
        }
    });
}

/// Adds the attacker's snapshot, with a manifest edited to look genuine. The snapshot either
/// replaces an existing one or has a new ID.
fn forge_snapshot(host: &Host<'_>, target: Target, action: Action) {
    let source_dir = host.scenario.root(RepositoryVariant::Attacker).join("default");
    let attacker_id: SnapshotId = newest_snapshot_id(&source_dir).parse().unwrap();
    let replaced = match target {
        Target::Newest => host.scenario.newest_snapshot(),
        _ => host.scenario.middle_snapshot(),
    };
    let id = match action {
        Action::ForgeFuture => {
            SnapshotId::new(far_future(), attacker_id.revision(), attacker_id.nonce())
        }
        Action::ForgeHuge => {
            SnapshotId::new(attacker_id.time(), Revision(i64::MAX - 1), attacker_id.nonce())
        }
        _ => replaced,
    };

    let replaced_manifest =
        read_json(&host.root.join(format!("default/manifests/{replaced}.json")));
    let old_id = attacker_id.to_string();
    let new_id = id.to_string();
    let cluster_dir = host.root.join("default");
    for file in files_under(&source_dir).iter().filter(|file| file.contains(&old_id)) {
        fs::copy(source_dir.join(file), cluster_dir.join(file.replace(&old_id, &new_id))).unwrap();
    }

    edit_json(&cluster_dir.join(format!("manifests/{id}.json")), |manifest| {
        let image = manifest["image"]["key"].as_str().unwrap().replace(&old_id, &new_id);
        manifest["image"]["key"] = json!(image);
        manifest["id"] = json!(id);
        manifest["revision"] = json!(id.revision());
        manifest["started_at"] = json!(id.time());
        manifest["finished_at"] = json!(id.time());
        manifest["previous_manifest_sha256"] =
            replaced_manifest["previous_manifest_sha256"].clone();
    });
}

/// Returns the end of the year 2099.
fn far_future() -> DateTime<Utc> {
    "2099-12-31T23:59:59Z".parse().unwrap()
}

/// Forges a deletion log page that records the missing snapshot as deliberately deleted.
fn forge_deletion_log_page(host: &Host<'_>, action: Action) {
    let log_dir = host.root.join("default/pruned");
    let files = files_under(&log_dir);
    let page = files.iter().find(|name| name.ends_with(".json")).expect("a page");
    let deleted_id = host.scenario.middle_snapshot();
    let key = format!("default/manifests/{deleted_id}.json");
    let bytes = fs::read(host.scenario.root(RepositoryVariant::Current).join(key)).unwrap();
    let manifest: Value = serde_json::from_slice(&bytes).unwrap();

    let mut forged = read_json(&log_dir.join(page));
    let entry = &mut forged["snapshots"][0];
    entry["id"] = json!(deleted_id);
    entry["manifest_sha256"] = json!(Sha256Digest::of(&bytes));
    entry["previous_manifest_sha256"] = manifest["previous_manifest_sha256"].clone();
    if action == Action::ForgeHuge {
        entry["reason"] = json!("x".repeat(5 << 20));
    }

    let time = if action == Action::ForgeFuture { "20991231T235959Z" } else { "20260101T000000Z" };
    let name = format!("{time}-0000000a.json");
    // Reuse the genuine signature of another page.
    if let Some(signature) = files.iter().find(|name| name.ends_with(".minisig")) {
        fs::copy(log_dir.join(signature), log_dir.join(format!("{name}.minisig"))).unwrap();
    }
    fs::write(log_dir.join(name), serde_json::to_vec(&forged).unwrap()).unwrap();
}

/// Edits `etcdr.json` to add the attacker as a recipient, disable encryption or inflate its size.
fn forge_repository(host: &Host<'_>, action: Action) {
    let info_path = host.root.join("etcdr.json");
    let earlier_path = host.scenario.root(RepositoryVariant::Earlier).join("etcdr.json");
    let earlier_recipients = read_json(&earlier_path)["recipients"].clone();

    edit_json(&info_path, |info| match action {
        Action::Replace => info["recipients"] = earlier_recipients,
        Action::ForgeFuture => {
            info["recipients"] = json!([]);
            info["unencrypted"] = json!(true);
            info["created_at"] = json!("2099-01-01T00:00:00Z");
        }
        _ => info["note"] = json!("x".repeat(2 << 20)),
    });
}

/// Adds a snapshot from the other repository, and a record that presents it as a deliberate copy.
fn forge_copy_record(host: &Host<'_>, action: Action) -> bool {
    if action != Action::Replace && action != Action::ReplayRepository {
        return false;
    }
    copy_newest_snapshot(host, RepositoryVariant::SameKeys, "default");
    let repository_id = |variant| {
        let info = read_json(&host.scenario.root(variant).join("etcdr.json"));
        info["repository_id"].as_str().unwrap().to_owned()
    };
    let source_id = repository_id(RepositoryVariant::SameKeys);
    let own_id = repository_id(RepositoryVariant::Current);

    let destination = host.root.join(format!("default/copies/{source_id}.json"));
    fs::create_dir_all(destination.parent().unwrap()).unwrap();
    let record = json!({
        "copy_of": source_id,
        "repository_id": own_id,
        "cluster": "default",
        "written_at": "2026-01-01T00:00:00Z",
    });
    fs::write(destination, serde_json::to_vec(&record).unwrap()).unwrap();
    true
}
