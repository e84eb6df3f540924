//! Derives from a file name whether the file should be a snapshot, and which cluster and series it
//! belongs to. Does no I/O.

use std::ops::Range;

use etcdr_schemas::{ClusterName, Sha256Digest};

use super::stamps::{self, DateLayout, PLAUSIBLE_YEARS};

/// The suffixes that etcdctl, rclone and other tools use while a file is being written.
const PARTIAL_FILE_SUFFIXES: [&str; 3] = [".part", ".partial", ".tmp"];
const PACKED_SUFFIXES: [&str; 10] =
    [".age", ".gpg", ".zst", ".zlib", ".gz", ".xz", ".bz2", ".zip", ".tgz", ".tar"];
const DATABASE_SUFFIXES: [&str; 4] = [".db", ".snap", ".snapshot", ".backup"];
/// The suffixes of other files that are commonly stored next to snapshots.
const SIDECAR_FILE_SUFFIXES: [&str; 17] = [
    ".asc",
    ".conf",
    ".json",
    ".lock",
    ".log",
    ".md",
    ".md5",
    ".meta",
    ".minisig",
    ".rkestate",
    ".sh",
    ".sha256",
    ".sha256sum",
    ".sig",
    ".txt",
    ".yaml",
    ".yml",
];

/// Returns `true` if the name suggests a snapshot.
///
/// A file's content determines whether it is a snapshot. The name determines whether other content
/// means a corrupt backup or an unrelated file.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // k3s stores JSON files with snapshot names in `.metadata`. Raft files contain no etcd keys.
    let is_hidden = name.split('/').any(|part| part.starts_with('.'));
    if is_hidden || name.contains("member/") && !name.ends_with("/db") {
        return false;
    }

    let final_name = strip_suffixes(base_name(&name), &PARTIAL_FILE_SUFFIXES);
    let stem = strip_suffixes(final_name, &PACKED_SUFFIXES);
    let stamp = stamps::parse_timestamps(stem).into_iter().next();
    let is_k3s_style = stamp.as_ref().is_some_and(|stamp| {
        stamp.layout == DateLayout::Unix && stamp.span_in_name.end == stem.len()
    });
    // Bitnami's `db-DATE_TIME` and RKE's `TIME_etcd` have no extension.
    let is_dated = stamp
        .and_then(|stamp| stem.get(stamp.span_in_name.end..))
        .is_some_and(|end| !end.contains('.'));

    let is_expected = stem == "db"
        || is_k3s_style
        || is_dated && split_into_words(stem).any(|word| ["db", "etcd"].contains(&word))
        || is_gardener_name(final_name, "full")
        || is_rancher_name(stem)
        || has_any_suffix(stem, &DATABASE_SUFFIXES)
        || stem.contains("snapshot")
        || stem != final_name && (stem.contains("etcd") || stem.contains("backup"));
    is_expected && !has_any_suffix(stem, &SIDECAR_FILE_SUFFIXES)
}

/// Returns `true` if a listing must keep this file regardless of how many other files there are.
pub(super) fn is_snapshot_or_delta_name(name: &str) -> bool {
    is_snapshot_name(name) || is_gardener_delta_snapshot(name)
}

/// Returns `true` for a Gardener delta snapshot, which contains watch events as JSON instead of a
/// database.
pub(super) fn is_gardener_delta_snapshot(name: &str) -> bool {
    is_gardener_name(base_name(name), "incr")
}

/// Returns `true` for k3s metadata, which has the same name as its snapshot, and for chunks of a
/// Gardener upload, which are stored under the snapshot's name.
pub(super) fn is_metadata_or_upload_chunk(name: &str) -> bool {
    name.rsplit('/').skip(1).any(|directory| {
        directory == ".metadata"
            || is_gardener_name(directory, "full")
            || is_gardener_name(directory, "incr")
    })
}

/// Returns `true` for a file that tools write next to snapshots, such as a checksum, OpenShift's
/// static pod resources, or the WAL of a data directory.
pub(super) fn is_sidecar_file(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    has_any_suffix(strip_suffixes(&name, &PACKED_SUFFIXES), &SIDECAR_FILE_SUFFIXES)
        || base_name(&name).starts_with("static_kuberesources_")
        || name.contains("member/")
        || name.contains("control/")
}

/// Returns `true` for a name such as `Full-00000000-00000012-1713498563` that starts with `kind`.
/// It may be followed by `.gz` and `.final`.
fn is_gardener_name(name: &str, kind: &str) -> bool {
    let mut fields = name.split('.').next().unwrap_or_default().split('-');
    let is_number = |field: &str| field.len() >= 8 && field.parse::<u64>().is_ok();
    fields.next().is_some_and(|first| first.eq_ignore_ascii_case(kind))
        && fields.clone().count() == 3
        && fields.all(is_number)
}

/// Returns `true` for a name such as `c-7w8nc-rs-s45pk_TIME`: a cluster ID, followed by a code for
/// recurring or manual and for local or S3.
fn is_rancher_name(name: &str) -> bool {
    let mut fields = name.split('-');
    fields.next() == Some("c") && matches!(fields.nth(1), Some("rl" | "rs" | "ml" | "ms"))
}

/// Returns `true` for a temporary name that the writer changes on completion. rsync uses a hidden
/// name for this.
pub(super) fn is_partial_file(name: &str) -> bool {
    has_any_suffix(name, &PARTIAL_FILE_SUFFIXES)
        || name.rsplit('/').next().is_some_and(|end| end.starts_with('.'))
}

/// Returns `true` if the name indicates a compressed, encrypted or archive file.
pub(super) fn is_packed(name: &str) -> bool {
    has_any_suffix(name, &PACKED_SUFFIXES)
}

fn base_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn split_into_words(name: &str) -> impl DoubleEndedIterator<Item = &str> {
    name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

fn has_any_suffix(name: &str, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}

fn strip_suffixes<'a>(name: &'a str, suffixes: &[&str]) -> &'a str {
    suffixes.iter().fold(name, |name, suffix| name.strip_suffix(suffix).unwrap_or(name))
}

/// Derives a cluster name from a file's directories, up to the first one that is created for each
/// backup.
pub(super) fn cluster_name_from_path(name: &str) -> ClusterName {
    let is_year = |part: &str| {
        part.len() == 4 && part.parse().is_ok_and(|year| PLAUSIBLE_YEARS.contains(&year))
    };
    let is_permanent = |part: &&str| {
        *part != "member" && !is_year(part) && stamps::parse_timestamps(part).is_empty()
    };
    let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
    let text = directory.split('/').take_while(is_permanent).collect::<Vec<_>>().join(".");
    if text.is_empty() {
        return ClusterName::default();
    }
    text.parse().unwrap_or_else(|_| {
        // The hash distinguishes names that differ only in the removed characters.
        let sanitized: String = text.chars().filter(char::is_ascii_alphanumeric).take(80).collect();
        let name = format!("{sanitized}-{:08x}", sha256_prefix(&text));
        name.trim_start_matches('-').parse().unwrap_or_default()
    })
}

/// Returns the first four bytes of the SHA-256 of `text`.
pub(super) fn sha256_prefix(text: &str) -> u32 {
    let digest = Sha256Digest::of(text.as_bytes());
    digest.as_bytes().first_chunk().map_or(0, |first| u32::from_be_bytes(*first))
}

// Grouping of files with similar names.

/// Returns the name with each run of digits replaced by `#`.
pub(super) fn mask_digits(name: &str) -> String {
    let mut pattern = String::new();
    for character in name.chars() {
        if !character.is_ascii_digit() {
            pattern.push(character);
        } else if !pattern.ends_with('#') {
            pattern.push('#');
        }
    }
    pattern
}

/// Returns a key for the host or job that wrote a file. The key consists of the words of its name,
/// without the timestamp at `stamp` and other parts that change between backups.
pub(super) fn backup_series_key(name: &str, stamp: &Range<usize>) -> String {
    let before = base_name(name.get(..stamp.start).unwrap_or_default());
    if is_scheduled_by_k3s(name) {
        return before.to_owned();
    }
    let after = strip_suffixes(name.get(stamp.end..).unwrap_or_default(), &PARTIAL_FILE_SUFFIXES);
    let after = strip_suffixes(
        strip_suffixes(strip_suffixes(after, &[".final"]), &PACKED_SUFFIXES),
        &DATABASE_SUFFIXES,
    );

    // The names of pods and Rancher backups end in five random characters from this alphabet.
    let is_random = |word: &&str| {
        word.len() == 5 && word.chars().all(|c| "bcdfghjklmnpqrstvwxz2456789".contains(c))
    };
    let is_counter = |word: &&str| {
        let digits = word.trim_start_matches('v');
        digits.len() >= 4 && digits.chars().all(|c| c.is_ascii_digit())
    };

    let mut key_words: Vec<_> = split_into_words(before).collect();
    key_words.pop_if(|last| is_random(last));
    key_words.extend(split_into_words(after));
    key_words.retain(|word| !is_counter(word));
    key_words.join("-")
}

/// Returns `true` for `etcd-snapshot-NODE-UNIXTIME`, the name that k3s and RKE2 give to scheduled
/// snapshots.
pub(super) fn is_scheduled_by_k3s(name: &str) -> bool {
    let stem = strip_suffixes(base_name(name), &PACKED_SUFFIXES);
    stem.starts_with("etcd-snapshot-")
        && stamps::parse_timestamps(stem).iter().any(|stamp| stamp.layout == DateLayout::Unix)
}

/// Returns `true` if a series key indicates manually taken snapshots.
pub(super) fn is_manual_series(series: &str) -> bool {
    let manual_words = ["before", "demand", "dirty", "manual", "upgrade"];
    let series = series.to_ascii_lowercase();
    split_into_words(&series).any(|word| manual_words.contains(&word))
        || series.starts_with("rke-etcd-snapshot")
        || is_rancher_name(&series) && (series.ends_with("-ml") || series.ends_with("-ms"))
}

/// Returns `true` if two series look like the same job on two hosts: they differ in exactly one
/// word, and `series` is not a weekly, monthly or yearly job.
pub(super) fn is_same_job_on_other_host(series: &str, other: &str) -> bool {
    let periods = ["weekly", "monthly", "yearly"];
    split_into_words(series).count() == split_into_words(other).count()
        && split_into_words(series)
            .zip(split_into_words(other))
            .filter(|(word, other_word)| word != other_word)
            .count()
            == 1
        && !split_into_words(series).any(|word| periods.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_known_tools_are_recognized_and_assigned_to_clusters() {
        for (name, expected_cluster) in [
            ("on-demand-ip-172-31-23-173-1713498563", "default"),
            ("eu/shop/etcd-snapshot-node-20200101-1713498563.zip", "eu.shop"),
            ("main/2024-04-19T03:49:23Z-000017/etcd.backup.gz", "main"),
            ("prod-2024-04-19T05:49:23+02:00.snap.zst.age", "default"),
            ("snapshot_2024-04-19_034923.db", "default"),
            ("etcd-20240419034923.tar.gz", "default"),
            ("db-2024-04-19_03-49", "default"),
            ("2024-04-19T03:49:23Z_etcd", "default"),
            ("c-7w8nc-rs-s45pk_2024-04-19T03:49:23Z.zip", "default"),
            ("v2/Full-00000000-00000012-1713498563.gz.final", "v2"),
            ("a/2024/04/19/etcd.db", "a"),
            ("a/19-04-2024/etcd.db", "a"),
            ("a/copy-20240419/member/snap/db", "a"),
            ("17/etcd-3.5.30-99999999.db", "17"),
        ] {
            assert_eq!(cluster_name_from_path(name).as_str(), expected_cluster, "{name}");
            assert!(is_snapshot_name(name), "{name}");
        }
        assert_ne!(cluster_name_from_path("ä/a.db"), cluster_name_from_path("ö/a.db"));
    }

    #[test]
    fn companion_files_are_not_named_like_snapshots() {
        for name in [
            ".metadata/etcd-snapshot-a-1713498563",
            "main/control/etcd-cluster-spec",
            "main/2024-04-19T03:49:23Z-000017/_etcd_backup.meta",
            "snapshot.db.sha256",
            "etcd-backup.log.gz",
            "etcd-2024-04-19.out",
            "snapshot.rkestate",
            "static_kuberesources_2024-04-19_034923.tar.gz",
            "member/snap/0000000000000002-0000000000002711.snap",
        ] {
            assert!(!is_snapshot_name(name), "{name}");
        }
    }

    proptest::proptest! {
        #[test]
        fn cluster_name_never_contains_a_slash(name in "(20[0-9]{2}|[0-9]{2}|[-+:/T]|.){0,40}") {
            let _ = is_snapshot_name(&name);
            let _ = stamps::parse_timestamps(&name)
                .first()
                .map(|stamp| backup_series_key(&name, &stamp.span_in_name));
            assert!(!cluster_name_from_path(&name).as_str().contains('/'));
        }
    }
}
