//! Compares snapshots with one another and with the clock: chain, revisions, clusters, age. Pure.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::ledger::{DeletedChains, Ledger};
use etcdr_repository::newest::WINDOW;
use etcdr_repository::{Candidate, Clusters, Proof, Taken, layout, newest};
use etcdr_schemas::report::Finding;
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};

use super::kinds;
use super::manifest_facts::{Details, ManifestFacts, Usability};

/// How old things may be.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The newest snapshot.
    pub max_age: Option<Duration>,
    /// The newest snapshot that was verified.
    pub max_verified_age: Option<Duration>,
    /// What is younger may belong to a save that is on its way.
    pub grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_age: None, max_verified_age: None, grace: Duration::hours(24) }
    }
}

/// Findings that need more than one manifest. `facts` are newest first. Without a ledger nobody
/// knows which gaps are intended, and none is reported.
pub(super) fn findings(
    cluster: &ClusterName,
    facts: &[ManifestFacts],
    ledger: Option<&Ledger>,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let key = |fact: &ManifestFacts| layout::manifest(cluster, &fact.id).to_string();
    let mut found = chain(facts, ledger, now, &key);
    found.extend(neighbours(facts, now, &key));
    let all: Vec<_> = facts.iter().filter_map(|fact| fact.candidate(now)).collect();
    let clusters = Clusters::of(&all).interleaved;
    if !clusters.is_empty() {
        let ids: Vec<_> = clusters.iter().map(ToString::to_string).collect();
        let message =
            format!("the latest snapshots alternate between etcd clusters {}", ids.join(" and "));
        found.push(kinds::CLUSTERS_INTERLEAVE.at(cluster.to_string(), message));
    }
    for fact in facts.iter().filter(|fact| matches!(fact.taken(now), Taken::Ahead { .. })) {
        let stored = fact.stored_at.map(|time| format!(" (stored at {time})")).unwrap_or_default();
        let message = format!(
            "the snapshot is dated {}{stored}, but the current time is {now}",
            fact.id.time()
        );
        found.push(kinds::CLOCK_FUTURE.at(key(fact), message));
    }
    found
}

/// What the ledger knows of snapshots that are not among the facts.
pub(super) fn deleted_chains(facts: &[ManifestFacts], ledger: &Ledger) -> DeletedChains {
    ledger.deleted_chains(&|id| facts.binary_search_by(|fact| id.cmp(&fact.id)).is_ok())
}

/// Captured manifests of one etcd cluster.
#[derive(Default)]
struct Line {
    /// The earliest capture.
    oldest: Option<DateTime<Utc>>,
    /// Place of the last one that was met, counted among all manifests from the oldest on.
    last: Option<usize>,
}

/// Each manifest names the SHA-256 of the one before it of its etcd cluster. That one may be gone
/// where the ledger says so, and of the oldest without that: it may have been deleted before there
/// was a ledger. Imported files are no part of it.
fn chain(
    facts: &[ManifestFacts],
    ledger: Option<&Ledger>,
    now: DateTime<Utc>,
    key: &dyn Fn(&ManifestFacts) -> String,
) -> Vec<Finding> {
    let by_digest: BTreeMap<Sha256Digest, SnapshotId> =
        facts.iter().filter_map(|fact| Some((fact.sha256?, fact.id))).collect();
    // What could not be read may be what is missed.
    let unread =
        |fact: &ManifestFacts| fact.sha256.is_none() && matches!(fact.usability, Usability::Unread);
    let holes = ledger.is_none() || facts.iter().any(unread);
    let deleted = ledger.map(|ledger| deleted_chains(facts, ledger)).unwrap_or_default();
    // One that was written anew for other recipients follows what the old one followed.
    let replaced: BTreeSet<SnapshotId> =
        facts.iter().filter_map(|fact| fact.details()?.replaces).collect();
    // After a failover each repository has gone on from the last snapshot that both had.
    let mut followers: BTreeMap<(Sha256Digest, Option<&str>), SnapshotId> = BTreeMap::new();
    let mut lines: BTreeMap<Option<ClusterId>, Line> = BTreeMap::new();
    let mut found = Vec::new();
    // Oldest first, so that of two followers the later one is named.
    for (place, fact) in facts.iter().rev().enumerate() {
        let Some(details) = fact.details() else { continue };
        if !details.captured && details.previous.is_none() {
            continue;
        }
        // One that is dated ahead has its own finding, and has no place among the others.
        let ahead = matches!(fact.taken(now), Taken::Ahead { .. });
        let line = lines.entry(details.cluster_id).or_default();
        // By the second: among saves of one second the id does not show the order.
        let oldest = *line.oldest.get_or_insert(fact.id.time());
        let is_oldest = oldest == fact.id.time();
        let Some(previous) = details.previous else {
            // Whoever saves looks at so many manifests for the one to follow, and no further.
            let near = line.last.is_some_and(|last| place - last <= WINDOW);
            if !is_oldest && near && !ahead {
                let message = "the manifest does not refer to a previous manifest, although older \
                               snapshots exist";
                found.push(kinds::CHAIN_RESTART.at(key(fact), message));
            }
            line.last = Some(place);
            continue;
        };
        line.last = Some(place);
        let known = |digest: &Sha256Digest| by_digest.contains_key(digest);
        let accounted = known(&previous) || deleted.explains(&previous, known, Some(oldest));
        if !accounted && !is_oldest && !holes {
            let message = "the previous manifest in the chain is missing or modified, and the \
                deletion log does not account for it";
            found.push(kinds::CHAIN_BROKEN.at(key(fact), message));
        }
        if ahead || replaced.contains(&fact.id) {
            continue;
        }
        let link = (previous, details.repository_id.as_deref());
        let Some(other) = followers.insert(link, fact.id) else { continue };
        // Among saves of one second the id does not show which is later, and a third one may follow
        // either.
        let pruned = || ledger.and_then(|ledger| ledger.snapshot(&previous));
        let followed = by_digest.get(&previous).copied().or_else(pruned).map(|id| id.time());
        if followed.is_none_or(|time| time != fact.id.time() && time != other.time()) {
            let message = format!("the manifest refers to the same previous manifest as {other}");
            found.push(kinds::CHAIN_FORK.at(key(fact), message));
        }
    }
    found
}

/// The cluster id against the snapshot before, and the revision against the one before of that
/// cluster. Imports come from anywhere and are left out, and what is dated ahead has no neighbours.
fn neighbours(
    facts: &[ManifestFacts],
    now: DateTime<Utc>,
    key: &dyn Fn(&ManifestFacts) -> String,
) -> Vec<Finding> {
    let dated = facts.iter().filter(|fact| fact.taken(now).time().is_some());
    let captured = dated.filter_map(|fact| Some((fact, fact.details()?)));
    let captured: Vec<_> = captured.filter(|(_, details)| details.captured).collect();
    let mut newer: BTreeMap<Option<ClusterId>, (&ManifestFacts, Revision)> = BTreeMap::new();
    let mut found = Vec::new();
    for (at, (fact, details)) in captured.iter().enumerate() {
        let next = newer.insert(details.cluster_id, (fact, details.revision));
        if let Some((next, revision)) = next.filter(|(_, revision)| *revision < details.revision) {
            let message = format!(
                "the snapshot is at revision {revision}, but the earlier snapshot {} is at \
                 revision {}",
                fact.id, details.revision
            );
            found.push(kinds::REVISION_BACK.at(key(next), message));
        }
        let before = captured.get(at + 1);
        if let (Some(new), Some((before, Details { cluster_id: Some(old), .. }))) =
            (details.cluster_id, before)
            && new != *old
        {
            let message = format!(
                "the snapshot is from etcd cluster {new}, but the previous snapshot {} is from \
                 {old}",
                before.id
            );
            found.push(kinds::CLUSTER_CHANGED.at(key(fact), message));
        }
    }
    found
}

/// Whether the newest sound snapshot, and the newest verified one, are young enough: of the
/// etcd cluster that is saved now, or of each where several are.
pub(super) fn staleness(
    cluster: &ClusterName,
    all: &[Candidate],
    limits: &Limits,
    now: DateTime<Utc>,
) -> Vec<Finding> {
    let clusters = Clusters::of(all);
    let several = clusters.interleaved.len() > 1;
    let ids: Vec<_> = if several {
        clusters.interleaved.into_iter().map(Some).collect()
    } else {
        vec![clusters.current]
    };
    let mut found = Vec::new();
    for id in ids {
        let proven = newest::newest(all, |one| one.cluster_id == id && one.proof == Proof::Audited);
        let checks = [
            (limits.max_age, newest::restorable(all, id), kinds::STALE, "usable snapshot"),
            (limits.max_verified_age, proven, kinds::STALE_VERIFIED, "verified snapshot"),
        ];
        let of = id.filter(|_| several).map(|id| format!(" of etcd cluster {id}"));
        let of = of.unwrap_or_default();
        for (limit, newest, kind, what) in checks {
            let Some(limit) = limit else { continue };
            let Some(newest) = newest else {
                let message = format!("no {what}{of} exists");
                found.push(kind.at(cluster.to_string(), message));
                continue;
            };
            let limit_text = span(limit);
            let message = match newest.taken.age(now) {
                Some(age) if age <= limit => continue,
                Some(age) => {
                    format!(
                        "the latest {what}{of} is {} old, which exceeds the limit of {limit_text}",
                        span(age)
                    )
                }
                None => format!(
                    "the age of the latest {what}{of} is unknown; the limit is {limit_text}"
                ),
            };
            found.push(kind.at(newest.id.to_string(), message));
        }
    }
    found
}

/// A time span for people: the two largest units.
fn span(duration: Duration) -> String {
    let seconds = duration.num_seconds().max(0);
    let units = [("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)];
    let mut rest = seconds;
    let mut parts = Vec::new();
    for (name, size) in units {
        let count = rest / size;
        rest %= size;
        if count > 0 && parts.len() < 2 {
            parts.push(format!("{count} {name}"));
        }
    }
    if parts.is_empty() { "0 s".to_owned() } else { parts.join(" ") }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::ledger::LedgerEntry;
    use etcdr_schemas::{ClusterId, Revision};
    use proptest::prelude::*;

    use super::*;
    use etcdr_repository::newest::SKEW;

    /// Snapshots `count - 1` to 0, one a minute, each following the one before.
    fn line(count: u8) -> Vec<ManifestFacts> {
        (0..count).rev().map(|n| fact(n, n.checked_sub(1))).collect()
    }

    fn digest(n: u8) -> Sha256Digest {
        Sha256Digest::of(&[n])
    }

    fn time(n: u8) -> DateTime<Utc> {
        DateTime::from_timestamp(1_700_000_000 + i64::from(n) * 60, 0).unwrap()
    }

    fn fact(n: u8, previous: Option<u8>) -> ManifestFacts {
        let revision = Revision(100 + i64::from(n));
        let details = Details {
            image: "x".into(),
            stored_size: 1,
            pieces: None,
            previous: previous.map(digest),
            replaces: None,
            repository_id: None,
            captured: true,
            taken_at: None,
            suspect: false,
            revision,
            cluster_id: Some(ClusterId(7)),
            readers: Box::default(),
        };
        ManifestFacts {
            id: SnapshotId::new(time(n), revision, n.into()),
            usability: Usability::Usable(details),
            sha256: Some(digest(n)),
            stored_at: None,
        }
    }

    fn change(fact: &mut ManifestFacts, change: impl FnOnce(&mut Details)) {
        if let Usability::Usable(details) = &mut fact.usability {
            change(details);
        }
    }

    fn codes(facts: &[ManifestFacts]) -> Vec<String> {
        codes_with(facts, &Ledger::default())
    }

    fn codes_with(facts: &[ManifestFacts], ledger: &Ledger) -> Vec<String> {
        let found = findings(&ClusterName::default(), facts, Some(ledger), time(200));
        found.into_iter().map(|finding| finding.code).collect()
    }

    type Defect = fn(&mut Vec<ManifestFacts>);

    #[test]
    fn each_break_of_the_line_has_its_code_and_no_other() {
        let cases: [(&str, Defect, &[&str]); 19] = [
            ("whole", |_| {}, &[]),
            (
                "the first of two of one second has the greater id",
                |facts| {
                    facts[3].id = SnapshotId::new(time(0), Revision(101), 1);
                    change(&mut facts[3], |d| d.previous = None);
                    change(&mut facts[4], |d| d.previous = Some(digest(1)));
                },
                &[],
            ),
            (
                "two of one second, and one that follows the earlier",
                |facts| {
                    facts[1].id = SnapshotId::new(time(2), Revision(103), 3);
                    change(&mut facts[0], |d| d.previous = Some(digest(2)));
                },
                &[],
            ),
            ("the oldest pruned", |facts| drop(facts.pop()), &[]),
            ("one in the middle gone", |facts| drop(facts.remove(2)), &["manifest.chain.broken"]),
            (
                "one exchanged",
                |facts| facts[2].sha256 = Some(digest(99)),
                &["manifest.chain.broken"],
            ),
            (
                "one unread",
                |facts| (facts[2].sha256, facts[2].usability) = (None, Usability::Unread),
                &[],
            ),
            (
                "two after one",
                |facts| change(&mut facts[0], |d| d.previous = Some(digest(2))),
                &["manifest.chain.fork"],
            ),
            (
                "begins anew",
                |facts| change(&mut facts[0], |d| d.previous = None),
                &["manifest.chain.restart"],
            ),
            (
                "goes back",
                |facts| change(&mut facts[1], |d| d.revision = Revision(3)),
                &["snapshot.revision.back"],
            ),
            (
                "an import between",
                |facts| change(&mut facts[1], |d| (d.revision, d.captured) = (Revision(3), false)),
                &[],
            ),
            (
                "another cluster, and back",
                |facts| change(&mut facts[1], |d| d.cluster_id = Some(ClusterId(8))),
                &[
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.interleaved",
                ],
            ),
            (
                "another cluster, with a line of its own",
                |facts| {
                    for at in [0, 1] {
                        change(&mut facts[at], |d| d.cluster_id = Some(ClusterId(8)));
                    }
                    change(&mut facts[1], |d| (d.previous, d.revision) = (None, Revision(3)));
                    change(&mut facts[0], |d| d.revision = Revision(4));
                },
                &["snapshot.cluster.changed"],
            ),
            (
                "two clusters in turns, each with its line",
                |facts| {
                    for (at, previous) in [(1, Some(digest(1))), (3, None)] {
                        change(&mut facts[at], |d| {
                            (d.cluster_id, d.previous) = (Some(ClusterId(8)), previous);
                        });
                    }
                    change(&mut facts[0], |d| d.previous = Some(digest(2)));
                    change(&mut facts[2], |d| d.previous = Some(digest(0)));
                },
                &[
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.changed",
                    "snapshot.cluster.interleaved",
                ],
            ),
            (
                "an old file was imported, and the oldest before it was deleted without a ledger",
                |facts| {
                    change(&mut facts[4], |d| (d.captured, d.previous) = (false, None));
                    change(&mut facts[3], |d| d.previous = Some(digest(99)));
                },
                &[],
            ),
            (
                "a file imported between is no link",
                |facts| {
                    change(&mut facts[2], |d| (d.captured, d.previous) = (false, None));
                    change(&mut facts[1], |d| d.previous = Some(digest(1)));
                },
                &[],
            ),
            (
                "one that is dated ahead is no fork",
                |facts| {
                    facts[0].id = SnapshotId::new(time(250), Revision(104), 4);
                    facts.insert(1, fact(5, Some(3)));
                },
                &["snapshot.clock.future"],
            ),
            (
                "the first of all was dated ahead, and the others follow it",
                |facts| {
                    facts[4].id = SnapshotId::new(time(250), Revision(100), 0);
                    facts.rotate_right(1);
                },
                &["snapshot.clock.future"],
            ),
            (
                "one that was dated ahead is no fork when its date has come",
                |facts| {
                    facts[0].id = SnapshotId::new(time(150), Revision(104), 4);
                    facts[0].stored_at = Some(time(4));
                    facts.insert(1, fact(5, Some(3)));
                },
                &["snapshot.clock.future"],
            ),
        ];
        for (name, defect, expected) in cases {
            let mut facts = line(5);
            defect(&mut facts);
            assert_eq!(codes(&facts), expected, "{name}");
        }
    }

    /// What the ledger says of these.
    fn ledger(of: &[ManifestFacts]) -> Ledger {
        let entry = |fact: &ManifestFacts| LedgerEntry {
            id: fact.id,
            manifest_sha256: fact.sha256.unwrap(),
            previous_manifest_sha256: fact.details().unwrap().previous,
            cluster_id: None,
            imported: false,
            never_here: false,
            noted_at: time(200),
            by: None,
            reason: String::new(),
            extra: serde_json::Map::new(),
        };
        of.iter().map(entry).collect::<Vec<_>>().iter().collect()
    }

    #[test]
    fn a_pruned_snapshot_is_no_gap_unless_it_is_there_and_was_exchanged() {
        let mut facts = line(5);
        let noted = ledger(&facts[2..3]);
        facts[2].sha256 = Some(digest(99));
        assert_eq!(codes_with(&facts, &noted), ["manifest.chain.broken"]);
        facts.remove(2);
        assert_eq!(codes_with(&facts, &noted), Vec::<String>::new());
        // Two that follow one that was pruned are two histories all the same.
        change(&mut facts[0], |details| details.previous = Some(digest(2)));
        assert_eq!(codes_with(&facts, &noted), ["manifest.chain.fork"]);
        // Where the ledger cannot be read, nothing is known.
        let mut facts = line(5);
        facts.remove(2);
        assert!(findings(&ClusterName::default(), &facts, None, time(200)).is_empty());
    }

    #[test]
    fn snapshots_from_the_future_are_reported_beyond_the_skew() {
        let facts = line(5);
        let found = |now| {
            let found = findings(&ClusterName::default(), &facts, None, now);
            found.iter().filter(|finding| finding.code == "snapshot.clock.future").count()
        };
        assert_eq!(found(time(4) - SKEW), 0);
        assert_eq!(found(time(4) - SKEW - Duration::seconds(1)), 1);
        assert_eq!(found(time(0) - Duration::days(1)), 5);
    }

    #[test]
    fn age_is_that_of_the_newest_that_can_be_used() {
        let cluster = ClusterName::default();
        let limits = |age, verified_age| Limits {
            max_age: Some(Duration::seconds(age)),
            max_verified_age: Some(Duration::seconds(verified_age)),
            ..Limits::default()
        };
        let all = |list: &[ManifestFacts]| -> Vec<Candidate> {
            let mut all: Vec<_> = list.iter().filter_map(|fact| fact.candidate(time(6))).collect();
            let second = all.iter_mut().find(|one| one.id == fact(1, None).id);
            second.into_iter().for_each(|one| one.proof = Proof::Audited);
            all
        };
        let codes = |all: &[Candidate], limits: Limits| -> Vec<String> {
            let found = staleness(&cluster, all, &limits, time(6));
            found.into_iter().map(|finding| finding.code).collect()
        };
        let whole = all(&line(5));
        assert_eq!(codes(&whole, limits(120, 300)), Vec::<String>::new());
        assert_eq!(codes(&whole, limits(119, 300)), ["snapshot.stale"]);
        assert_eq!(codes(&whole, limits(120, 299)), ["snapshot.stale.verified"]);
        // None of these is a snapshot to rely on.
        for proof in [Proof::Damaged, Proof::Suspect] {
            let mut bad = whole.clone();
            bad[0].proof = proof;
            assert_eq!(codes(&bad, limits(120, 300)), ["snapshot.stale"], "{proof:?}");
        }
        let mut ahead = line(5);
        ahead.insert(0, fact(100, Some(4)));
        let mut ahead = all(&ahead);
        ahead[0].proof = Proof::Audited;
        assert_eq!(codes(&ahead, limits(119, 300)), ["snapshot.stale"]);
        assert_eq!(codes(&ahead, limits(120, 299)), ["snapshot.stale.verified"]);
        assert_eq!(
            codes(&ahead[..1], limits(9_999_999, 9_999_999)),
            ["snapshot.stale", "snapshot.stale.verified"],
            "nobody knows how old it is"
        );
        // Another cluster's snapshots are no comfort, whether it replaced this one or lives on.
        let of = |one: &Candidate, id| Candidate { cluster_id: Some(ClusterId(id)), ..*one };
        let mut two = whole.clone();
        two[1] = of(&two[1], 8);
        assert_eq!(codes(&two, limits(130, 9_999)), ["snapshot.stale", "snapshot.stale.verified"]);
        let imported = Candidate { imported: true, ..of(&whole[0], 8) };
        assert_eq!(
            codes(&[&[imported], &whole[1..]].concat(), limits(120, 300)),
            ["snapshot.stale"]
        );
        assert_eq!(codes(&[], limits(1, 1)), ["snapshot.stale", "snapshot.stale.verified"]);
        assert_eq!(codes(&[], Limits::default()), Vec::<String>::new());
    }

    #[test]
    fn spans_are_short() {
        let cases =
            [(0, "0 s"), (59, "59 s"), (3_600, "1 h"), (90_061, "1 d 1 h"), (61, "1 min 1 s")];
        for (seconds, text) in cases {
            assert_eq!(span(Duration::seconds(seconds)), text);
        }
    }

    proptest! {
        /// Whatever of a line is pruned, and whatever is lost: a break is reported for exactly
        /// those that lead to a lost one before they come to one that is there.
        #[test]
        fn every_loss_is_told_and_no_prune(fate in prop::collection::vec(0u8..5, 30)) {
            let all = line(30);
            let with = |wanted: fn(u8) -> bool| -> Vec<ManifestFacts> {
                let some = all.iter().zip(&fate).filter(|(_, fate)| wanted(**fate));
                some.map(|(fact, _)| fact.clone()).collect()
            };
            let (facts, pruned) = (with(|fate| fate > 1), with(|fate| fate == 1));
            let oldest = (0..30).rfind(|at| fate[*at] > 1);
            let losses = (0..30).filter(|at| fate[*at] > 1 && Some(*at) != oldest);
            let before = |at: usize| fate[at + 1..].iter().find(|fate| **fate != 1);
            let losses = losses.filter(|at| before(*at) == Some(&0)).count();
            let found = codes_with(&facts, &ledger(&pruned));
            prop_assert_eq!(found.len(), losses);
            prop_assert!(found.iter().all(|code| code == "manifest.chain.broken"));
        }

        /// Whatever is taken out of a line: a break is reported for exactly those whose predecessor
        /// is gone, but for the oldest that is left.
        #[test]
        fn every_gap_is_told_once(gone in prop::collection::btree_set(0usize..30, 0..30)) {
            let all = line(30);
            let kept = all.iter().enumerate().filter(|(at, _)| !gone.contains(at));
            let facts: Vec<ManifestFacts> = kept.map(|(_, fact)| fact.clone()).collect();
            let present: Vec<usize> = (0..30).filter(|at| !gone.contains(at)).collect();
            let gaps = present.windows(2).filter(|pair| pair[1] != pair[0] + 1).count();
            let found = codes(&facts);
            prop_assert_eq!(found.len(), gaps);
            prop_assert!(found.iter().all(|code| code == "manifest.chain.broken"));
        }
    }

    #[test]
    fn what_was_saved_into_another_repository_is_no_fork() {
        let mut facts = line(5);
        change(&mut facts[0], |one| one.previous = Some(digest(2)));
        change(&mut facts[1], |one| one.repository_id = Some("second".into()));
        assert_eq!(codes(&facts), [""; 0]);
        change(&mut facts[0], |one| one.repository_id = Some("second".into()));
        assert_eq!(codes(&facts), ["manifest.chain.fork"]);
    }
}
