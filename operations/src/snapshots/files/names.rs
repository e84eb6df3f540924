//! What the name of a file implies: whether a snapshot is expected in it, and which cluster and
//! series it belongs to. Pure.

use std::ops::Range;

use etcdr_schemas::{ClusterName, Sha256Digest};

use super::stamps::{self, Layout, YEARS};

/// Endings under which etcdctl, rclone and others write a file until it is whole.
const UNFINISHED: [&str; 3] = [".part", ".partial", ".tmp"];
const PACKED: [&str; 10] =
    [".age", ".gpg", ".zst", ".zlib", ".gz", ".xz", ".bz2", ".zip", ".tgz", ".tar"];
const DATABASES: [&str; 4] = [".db", ".snap", ".snapshot", ".backup"];
/// Endings of what lies beside snapshots.
const OTHERS: [&str; 17] = [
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

/// Whether a snapshot is expected under this name. Content decides what is one; the name decides
/// whether other content is damage or somebody else's file.
pub(super) fn is_named(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // k3s keeps JSON under the names of its snapshots in `.metadata`; raft's files have no keys.
    let hidden = name.split('/').any(|part| part.starts_with('.'));
    if hidden || name.contains("member/") && !name.ends_with("/db") {
        return false;
    }
    let whole = without(base(&name), &UNFINISHED);
    let inner = without(whole, &PACKED);
    let stamp = stamps::parse(inner).into_iter().next();
    let like_k3s =
        stamp.as_ref().is_some_and(|it| it.layout == Layout::Unix && it.span.end == inner.len());
    // Bitnami's `db-DATE_TIME` and RKE's `TIME_etcd` have no extension.
    let dated = stamp.and_then(|it| inner.get(it.span.end..)).is_some_and(|end| !end.contains('.'));
    let expected = inner == "db"
        || like_k3s
        || dated && words(inner).any(|word| ["db", "etcd"].contains(&word))
        || is_of_gardener(whole, "full")
        || is_of_rancher(inner)
        || ends_with(inner, &DATABASES)
        || inner.contains("snapshot")
        || inner != whole && (inner.contains("etcd") || inner.contains("backup"));
    expected && !ends_with(inner, &OTHERS)
}

/// Whether the listing keeps this file however many others there are.
pub(super) fn is_named_or_delta(name: &str) -> bool {
    is_named(name) || is_delta(name)
}

/// Whether it is a delta snapshot of Gardener: watch events as JSON, and not a database.
pub(super) fn is_delta(name: &str) -> bool {
    is_of_gardener(base(name), "incr")
}

/// Whether it is k3s's metadata, which has the name of its snapshot, or a chunk of an upload by
/// Gardener, which is below the name of its snapshot.
pub(super) fn is_internal(name: &str) -> bool {
    name.rsplit('/').skip(1).any(|folder| {
        folder == ".metadata" || is_of_gardener(folder, "full") || is_of_gardener(folder, "incr")
    })
}

/// Whether the name is that of a file that tools write beside snapshots, such as a checksum,
/// OpenShift's static pod resources, or the WAL of a data directory.
pub(super) fn is_companion(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ends_with(without(&name, &PACKED), &OTHERS)
        || base(&name).starts_with("static_kuberesources_")
        || name.contains("member/")
        || name.contains("control/")
}

/// `Full-00000000-00000012-1713498563`, perhaps followed by `.gz` and `.final`.
fn is_of_gardener(name: &str, kind: &str) -> bool {
    let mut fields = name.split('.').next().unwrap_or_default().split('-');
    let is_number = |field: &str| field.len() >= 8 && field.parse::<u64>().is_ok();
    fields.next().is_some_and(|first| first.eq_ignore_ascii_case(kind))
        && fields.clone().count() == 3
        && fields.all(is_number)
}

/// `c-7w8nc-rs-s45pk_TIME`: a cluster ID, then recurring or manual, local or S3.
fn is_of_rancher(name: &str) -> bool {
    let mut fields = name.split('-');
    fields.next() == Some("c") && matches!(fields.nth(1), Some("rl" | "rs" | "ml" | "ms"))
}

/// Whether its writer will give it another name when it is whole. rsync hides it until then.
pub(super) fn is_unfinished(name: &str) -> bool {
    ends_with(name, &UNFINISHED) || name.rsplit('/').next().is_some_and(|end| end.starts_with('.'))
}

/// Whether the name says that it is compressed, encrypted or an archive.
pub(super) fn is_packed(name: &str) -> bool {
    ends_with(name, &PACKED)
}

fn base(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn words(name: &str) -> impl DoubleEndedIterator<Item = &str> {
    name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

fn ends_with(name: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| name.ends_with(ending))
}

fn without<'a>(name: &'a str, endings: &[&str]) -> &'a str {
    endings.iter().fold(name, |name, ending| name.strip_suffix(ending).unwrap_or(name))
}

/// The cluster of a file: its folders, up to the first one that is made for each backup.
pub(super) fn cluster(name: &str) -> ClusterName {
    let is_year = |part: &str| part.len() == 4 && part.parse().is_ok_and(|y| YEARS.contains(&y));
    let lasts = |part: &&str| *part != "member" && !is_year(part) && stamps::parse(part).is_empty();
    let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
    let text = folder.split('/').take_while(lasts).collect::<Vec<_>>().join(".");
    if text.is_empty() {
        return ClusterName::default();
    }
    text.parse().unwrap_or_else(|_| {
        // The hash keeps apart what differs only in the characters that are left out.
        let plain: String = text.chars().filter(char::is_ascii_alphanumeric).take(80).collect();
        let name = format!("{plain}-{:08x}", hash(&text));
        name.trim_start_matches('-').parse().unwrap_or_default()
    })
}

pub(super) fn hash(text: &str) -> u32 {
    let digest = Sha256Digest::of(text.as_bytes());
    digest.as_bytes().first_chunk().map_or(0, |first| u32::from_be_bytes(*first))
}

// Files that are named alike.

/// The name with `#` for each number.
pub(super) fn shape(name: &str) -> String {
    let mut shape = String::new();
    for character in name.chars() {
        if !character.is_ascii_digit() {
            shape.push(character);
        } else if !shape.ends_with('#') {
            shape.push('#');
        }
    }
    shape
}

/// Identifies the node or job that wrote a file: the words of its name, without the timestamp at
/// `stamp` and without whatever else changes from one backup to the next.
pub(super) fn series(name: &str, stamp: &Range<usize>) -> String {
    let before = base(name.get(..stamp.start).unwrap_or_default());
    if is_scheduled_by_k3s(name) {
        return before.to_owned();
    }
    let after = without(name.get(stamp.end..).unwrap_or_default(), &UNFINISHED);
    let after = without(without(without(after, &[".final"]), &PACKED), &DATABASES);

    // Pods and Rancher's backups end in five random characters of this alphabet.
    let is_random = |word: &&str| {
        word.len() == 5 && word.chars().all(|c| "bcdfghjklmnpqrstvwxz2456789".contains(c))
    };
    let is_counter = |word: &&str| {
        let digits = word.trim_start_matches('v');
        digits.len() >= 4 && digits.chars().all(|c| c.is_ascii_digit())
    };
    let mut all: Vec<_> = words(before).collect();
    all.pop_if(|last| is_random(last));
    all.extend(words(after));
    all.retain(|word| !is_counter(word));
    all.join("-")
}

/// Whether it is `etcd-snapshot-NODE-UNIXTIME`, as k3s and RKE2 name scheduled snapshots.
pub(super) fn is_scheduled_by_k3s(name: &str) -> bool {
    let inner = without(base(name), &PACKED);
    inner.starts_with("etcd-snapshot-")
        && stamps::parse(inner).iter().any(|stamp| stamp.layout == Layout::Unix)
}

/// Whether a series has the name of snapshots that are taken by hand.
pub(super) fn is_manual(series: &str) -> bool {
    let by_hand = ["before", "demand", "dirty", "manual", "upgrade"];
    let series = series.to_ascii_lowercase();
    words(&series).any(|word| by_hand.contains(&word))
        || series.starts_with("rke-etcd-snapshot")
        || is_of_rancher(&series) && (series.ends_with("-ml") || series.ends_with("-ms"))
}

/// Whether two series look like one job on two nodes: they differ in one word, which does not name
/// a longer period.
pub(super) fn are_peers(series: &str, other: &str) -> bool {
    let periods = ["weekly", "monthly", "yearly"];
    words(series).count() == words(other).count()
        && words(series).zip(words(other)).filter(|(own, its)| own != its).count() == 1
        && !words(series).any(|word| periods.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_each_tool_are_expected_and_belong_to_their_folder() {
        for (name, of) in [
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
            assert_eq!(cluster(name).as_str(), of, "{name}");
            assert!(is_named(name), "{name}");
        }
        assert_ne!(cluster("ä/a.db"), cluster("ö/a.db"));
    }

    #[test]
    fn no_snapshot_is_expected_in_what_lies_beside_them() {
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
            assert!(!is_named(name), "{name}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_name_has_a_cluster_that_is_no_path(name in "(20[0-9]{2}|[0-9]{2}|[-+:/T]|.){0,40}") {
            let _ = is_named(&name);
            let _ = stamps::parse(&name).first().map(|stamp| series(&name, &stamp.span));
            assert!(!cluster(&name).as_str().contains('/'));
        }
    }
}
