//! Selects the snapshots that have the last copy of a host's files. Does no I/O.
//!
//! A running agent saves its files again if they are pruned. A dead host cannot, and its
//! replacement needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, ExaminedManifest, Inventory, VerificationStatus,
};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::manifest::{ImageKind, Manifest, Member};

/// The time for which a host's files are kept after the host has left the cluster.
const DEPARTED_HOST_RETENTION: TimeDelta = TimeDelta::days(30);

/// The maximum number of hosts that count for one member, newest first. Without a limit, a job that
/// has a new hostname in every run would keep all its snapshots.
const MAX_HOSTS_PER_MEMBER: usize = 3;

/// The maximum number of hosts whose files are kept, newest first.
const MAX_HOSTS: usize = 100;

/// The member list and the origin of the host files of each snapshot.
#[derive(Debug, Default)]
pub(super) struct HostHistory {
    snapshots: BTreeMap<SnapshotId, SnapshotHosts>,
    /// The member list that was added last. Consecutive snapshots share it, to save memory.
    last_members: Arc<[Member]>,
}

#[derive(Debug)]
struct SnapshotHosts {
    members: Arc<[Member]>,
    /// The name of the host whose files the snapshot has, and the index of its member.
    saver: Option<(String, Option<usize>)>,
}

/// A snapshot that the retention policy applies to.
#[derive(Debug, Clone, Copy)]
struct Snapshot<'a> {
    id: SnapshotId,
    taken_at: DateTime<Utc>,
    members: &'a [Member],
    /// The host whose files the snapshot has.
    host: Option<Host<'a>>,
    /// Whether the host files are listed, and no corruption is known.
    is_intact: bool,
}

#[derive(Debug, Clone, Copy)]
struct Host<'a> {
    name: &'a str,
    /// The host's etcd member, unless the snapshot manifest does not show it.
    member: Option<&'a Member>,
}

impl HostHistory {
    /// Adds a snapshot manifest, as [`Inventory::read`] passes it.
    pub(super) fn add(&mut self, examined: &Result<ExaminedManifest, RepositoryError>) {
        if let Ok(ExaminedManifest { manifest: Ok(manifest), signature: Ok(_), .. }) = examined
            && manifest.kind == ImageKind::Full
        {
            self.insert(manifest.id, &manifest.members, find_saver(manifest));
        }
    }

    fn insert(
        &mut self,
        id: SnapshotId,
        members: &[Member],
        saver: Option<(String, Option<usize>)>,
    ) {
        if *self.last_members != *members {
            self.last_members = members.into();
        }
        self.snapshots.insert(id, SnapshotHosts { members: Arc::clone(&self.last_members), saver });
    }

    /// Returns the snapshots to keep, each with the reason.
    pub(super) fn snapshots_to_keep(
        &self,
        inventory: &Inventory,
        candidates: &[Candidate],
    ) -> Vec<(SnapshotId, String)> {
        let mut candidates = candidates.to_vec();
        inventory.take_replaced(&mut candidates);

        let describe = |candidate: &Candidate| {
            let SnapshotHosts { members, saver } = self.snapshots.get(&candidate.id)?;
            let host = saver.as_ref().map(|(name, index)| Host {
                name,
                member: index.and_then(|index| members.get(index)),
            });
            let is_intact = candidate.proof != VerificationStatus::Damaged
                && inventory.objects.host_files.contains_key(&candidate.id);
            let taken_at = candidate.taken.time()?;
            Some(Snapshot { id: candidate.id, taken_at, members, host, is_intact })
        };
        let mut snapshots: Vec<_> = candidates.iter().filter_map(describe).collect();
        snapshots.sort_unstable_by_key(|snapshot| std::cmp::Reverse(snapshot.id));
        select_last_copies(&snapshots)
    }
}

/// Returns the host that saved the files of a snapshot, and the index of its member. That is the
/// member with the host's name, or else the one that served the snapshot.
fn find_saver(manifest: &Manifest) -> Option<(String, Option<usize>)> {
    let host = manifest.files.as_ref()?.host.as_ref();
    let source = manifest.source.member_id;
    let by_name = manifest.members.iter().position(|member| Some(&member.name) == host);
    let index = by_name.or_else(|| manifest.members.iter().position(|it| Some(it.id) == source));

    // Earlier versions did not record the host.
    let name = host.cloned().or_else(|| source.map(|id| format!("member {id}")));
    Some((name.unwrap_or_else(|| "an unknown host".to_owned()), index))
}

/// Selects each host's newest files from `snapshots`, which must be sorted newest first.
fn select_last_copies(snapshots: &[Snapshot<'_>]) -> Vec<(SnapshotId, String)> {
    let Some(newest) = snapshots.first() else { return Vec::new() };
    let mut kept = Vec::new();
    let mut seen_hosts = BTreeSet::new();
    let mut host_counts = BTreeMap::new();
    let mut selected_count = 0;

    for (index, snapshot) in snapshots.iter().enumerate() {
        let Some(host) = snapshot.host.filter(|host| seen_hosts.insert(host.name)) else {
            continue;
        };
        let host_count = host_counts.entry(host.member.map(|member| member.id)).or_insert(0);
        *host_count += 1;
        if *host_count > MAX_HOSTS_PER_MEMBER || selected_count >= MAX_HOSTS {
            continue;
        }
        selected_count += 1;

        let Some((later, earlier)) = snapshots.split_at_checked(index) else { continue };
        let mut reason = format!("newest host files of {}", host.name);
        if let Some(departure) = find_departure(host, later) {
            // Measure up to the newest snapshot, so that nothing expires when backups stop.
            if newest.taken_at - departure.taken_at >= DEPARTED_HOST_RETENTION {
                continue;
            }
            let until = departure.taken_at.checked_add_signed(DEPARTED_HOST_RETENTION);
            let until = until.unwrap_or(departure.taken_at).format("%Y-%m-%d");
            reason.push_str(&format!(", until {until}"));
            // Without this snapshot, the next prune would find a later departure.
            kept.push((departure.id, format!("first snapshot without {}", host.name)));
        }

        let is_fallback = |it: &&Snapshot<'_>| {
            it.is_intact && it.host.is_some_and(|other| other.name == host.name)
        };
        let intact = earlier.iter().find(is_fallback).filter(|it| it.id != snapshot.id);
        kept.extend(intact.map(|it| (it.id, format!("newest intact host files of {}", host.name))));
        kept.push((snapshot.id, reason));
    }
    kept
}

/// Returns the first of the `later` snapshots, sorted newest first, which shows that a host has
/// left: its member is gone for good, or another host saves files for that member.
fn find_departure<'a, 'b>(host: Host<'_>, later: &'b [Snapshot<'a>]) -> Option<&'b Snapshot<'a>> {
    let own = host.member?;
    // A member that is restored or added again has a new ID.
    let is_own = |member: &Member| {
        member.id == own.id
            || !own.name.is_empty() && member.name == own.name
            || member.peer_urls.iter().any(|url| own.peer_urls.contains(url))
    };

    let with_members = later.iter().filter(|snapshot| !snapshot.members.is_empty());
    let removal = with_members.take_while(|it| !it.members.iter().any(is_own)).last();
    let is_successor = |it: &&Snapshot<'_>| it.host.and_then(|it| it.member).is_some_and(is_own);
    removal.or_else(|| later.iter().rfind(is_successor))
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{MemberId, Revision};

    use super::*;

    /// The day of a snapshot, the names of its members, and `HOST@MEMBER` if it has host files. A
    /// trailing `!` marks the files as corrupt.
    type Row = (i64, &'static str, &'static str);

    /// Returns the days of the snapshots that are kept.
    fn kept_days(rows: &[Row]) -> Vec<i64> {
        let member = |name: char| Member {
            id: MemberId(u64::from(name)),
            name: name.to_ascii_lowercase().to_string(),
            peer_urls: vec![format!("https://{name}:2380")],
            client_urls: Vec::new(),
            learner: false,
        };
        let members: Vec<Vec<_>> =
            rows.iter().map(|(_, names, _)| names.chars().map(member).collect()).collect();

        let mut snapshots = Vec::new();
        for ((day, _, files), members) in rows.iter().zip(&members).rev() {
            let taken_at = DateTime::UNIX_EPOCH + TimeDelta::days(*day);
            let host = files.trim_end_matches('!').split_once('@').map(|(name, member)| Host {
                name,
                member: members.iter().find(|it| it.name == member),
            });
            let id = SnapshotId::new(taken_at, Revision(*day), 0);
            snapshots.push(Snapshot {
                id,
                taken_at,
                members,
                host,
                is_intact: !files.ends_with('!'),
            });
        }

        let kept = select_last_copies(&snapshots);
        let days: BTreeSet<_> = kept.iter().map(|(id, _)| id.revision().0).collect();
        days.into_iter().collect()
    }

    #[test]
    fn newest_files_are_kept_for_members_and_for_30_days_after_they_leave() {
        let cases: [(&str, &[Row], &[i64]); 12] = [
            ("no files", &[(0, "ab", ""), (1, "ab", "")], &[]),
            ("a dead member", &[(0, "ab", "b@b"), (1, "ab", "b@b"), (400, "ab", "a@a")], &[1, 400]),
            ("left 29 days ago", &[(0, "ab", "b@b"), (90, "a", ""), (119, "a", "")], &[0, 90]),
            ("left 30 days ago", &[(0, "ab", "b@b"), (90, "a", ""), (120, "a", "")], &[]),
            ("came back", &[(0, "ab", "b@b"), (1, "a", ""), (2, "ab", ""), (99, "ab", "")], &[0]),
            ("restored with new IDs", &[(0, "ab", "b@b"), (1, "AB", ""), (99, "AB", "")], &[0]),
            ("no member list", &[(0, "ab", "b@b"), (1, "", ""), (99, "", "")], &[0]),
            ("an unknown member", &[(0, "ab", "b@z"), (1, "a", ""), (99, "a", "")], &[0]),
            ("corrupt", &[(0, "a", "a@a"), (1, "a", "a@a"), (2, "a", "a@a!")], &[1, 2]),
            ("just renamed", &[(0, "a", "x@a"), (50, "a", "y@a"), (60, "a", "y@a")], &[0, 50, 60]),
            ("renamed long ago", &[(0, "a", "x@a"), (1, "a", "y@a"), (60, "a", "y@a")], &[60]),
            (
                "a new hostname in every run",
                &[(0, "a", "w@a"), (1, "a", "x@a"), (2, "a", "y@a"), (3, "a", "z@a")],
                &[1, 2, 3],
            ),
        ];
        for (name, rows, expected) in cases {
            assert_eq!(kept_days(rows), expected, "{name}");
        }
    }

    /// Each prune deletes the snapshots that showed the membership to the previous one.
    #[test]
    fn daily_prunes_do_not_move_the_departure() {
        let mut rows: Vec<Row> = vec![(0, "ab", "b@b")];
        for day in 1..=50 {
            rows.push((day, if day < 10 { "ab" } else { "a" }, ""));
            let kept = kept_days(&rows);
            rows.retain(|row| row.0 == day || kept.contains(&row.0));
            assert_eq!(kept.contains(&0), day < 40, "day {day}");
        }
    }
}
