//! Selects the repository that has the newest match for a relative name.
//!
//! After a failover, the newest snapshots exist only in a secondary repository. All repositories
//! are probed at once, and [`choose`] compares the results. The primary repository wins every tie,
//! and reports its own error if no repository has a match.

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, Identities, Repository, SnapshotName, newest,
};
use etcdr_schemas::{ClusterId, ClusterName, Message, Notice, NoticeKind, Revision, message};

use super::Query;
use crate::Error;
use crate::archive::Finder;
use crate::setup::settings::Settings;
use crate::setup::settings::secondaries::{self, query_secondaries};

/// The repository to read a name from.
#[derive(Debug, Clone)]
pub struct Selection {
    /// The secondary repository, or `None` for the one of the settings.
    pub secondary: Option<String>,
    /// The name to resolve there. `latest~N` becomes an ID if it counts across repositories.
    pub name: SnapshotName,
    /// The reason for the choice, and the repositories that could not be considered.
    pub notices: Vec<Notice>,
}

impl Selection {
    pub(super) fn primary(name: &SnapshotName) -> Self {
        Self { secondary: None, name: name.clone(), notices: Vec::new() }
    }
}

/// The best match for a name in one repository. For `latest~N`, it is the match for `latest`.
#[derive(Debug, Clone)]
struct Match {
    /// The snapshot, or the base of the point in time.
    snapshot: Candidate,
    /// The Unix time, in seconds because snapshot IDs are no more precise.
    time: i64,
    revision: Revision,
    /// Whether the change archive covers the name exactly.
    is_point_in_time: bool,
    /// For `latest~N`, the newest N + 1 snapshots.
    recent: Vec<Candidate>,
}

/// The result of probing the primary repository.
#[derive(Debug)]
enum Primary {
    Match(Match),
    /// It cannot be read, so it may have newer data than any other.
    Unavailable,
    /// No snapshot matches.
    Empty,
    /// Its change archive does not cover the name, so an older snapshot is no substitute.
    NotCovered,
    /// It fails for a reason that another repository must not hide, such as corruption.
    Failed,
}

/// A secondary repository that has a match.
#[derive(Debug)]
struct Secondary {
    name: String,
    /// Whether the agents copy into it. Otherwise an unrelated etcd cluster may use the same name.
    is_copy_target: bool,
    found: Match,
}

/// The decision between the repositories.
#[derive(Debug, Default)]
struct Choice<'a> {
    secondary: Option<&'a Secondary>,
    /// For `latest~N`, the snapshot in the combined list.
    snapshot: Option<Candidate>,
    /// Repositories whose match is newer by time and older by revision, or the reverse.
    diverged: Vec<&'a Secondary>,
}

/// Probes all configured repositories and selects one.
pub(crate) async fn select(settings: &Settings, query: Query<'_>, now: DateTime<Utc>) -> Selection {
    let config = &settings.config;
    let mut selection = Selection::primary(query.name);
    let has_primary = !config.repository.url.is_empty() && !config.repository.has_files();
    if !query.name.is_relative() || !has_primary || config.copies().next().is_none() {
        return selection;
    }

    // Only the times of archived changes are encrypted. A bad identity is reported later.
    let needs_identities = query.is_point_in_time() && !query.name.is_now();
    let identities = needs_identities.then(|| settings.identities().ok()).flatten();
    let probe = Probe { cluster: &config.cluster, query, identities: identities.as_ref(), now };
    let ((primary, repository), replies) = tokio::join!(
        probe.primary(settings),
        query_secondaries(settings, |repository| async move { probe.run(&repository).await })
    );

    let mut matches = Vec::new();
    for (name, reply) in replies {
        match reply {
            Ok(found) => {
                let is_copied_to = config.copies().any(|copy| copy.name == name && copy.copy);
                let is_copy_target = is_copied_to && config.has_etcd();
                matches.push(Secondary { name, is_copy_target, found });
            }
            Err(error) if has_no_match(&error) => {}
            Err(error) => selection.notices.push(secondaries::not_considered(&name, &error)),
        }
    }

    let choice = choose(&primary, &matches, query.name.before_latest());
    for secondary in &choice.diverged {
        // The primary repository has already judged a snapshot that it has too.
        let id = &secondary.found.snapshot.id;
        let is_shared = match &repository {
            Some(repository) => repository.has_manifest(&config.cluster, id).await.unwrap_or(false),
            None => false,
        };
        selection.notices.extend((!is_shared).then(|| diverged_warning(secondary)));
    }
    if let Some(snapshot) = choice.snapshot {
        selection.name = SnapshotName::from(snapshot.id);
    }
    if let Some(Secondary { name, .. }) = choice.secondary {
        let unavailable = matches!(primary, Primary::Unavailable);
        let unavailable = unavailable.then(|| config.repository.called());
        selection.notices.push(selected_notice(query.name, name, unavailable));
        selection.secondary = Some(name.clone());
    }
    selection
}

/// Chooses the newest match, or the snapshot that is `back` places before it.
fn choose<'a>(primary: &Primary, secondaries: &'a [Secondary], back: usize) -> Choice<'a> {
    let own = match primary {
        Primary::Match(found) => Some(found),
        Primary::Failed => return Choice::default(),
        Primary::Unavailable | Primary::Empty | Primary::NotCovered => None,
    };
    let needs_archive = matches!(primary, Primary::NotCovered);

    let mut choice = Choice::default();
    let mut best = own;
    let mut consistent = Vec::new();
    for secondary in secondaries {
        let found = &secondary.found;
        let is_unrelated =
            !secondary.is_copy_target && best.is_some_and(|best| differ(best, found));
        if is_unrelated || needs_archive && !found.is_point_in_time {
            continue;
        }
        if best.is_some_and(|best| diverge(best, found)) {
            choice.diverged.push(secondary);
            continue;
        }
        if best.is_none_or(|best| is_newer(found, best)) {
            best = Some(found);
            choice.secondary = Some(secondary);
        }
        consistent.push(secondary);
    }

    match best {
        Some(best) if back > 0 => {
            let (secondary, snapshot) = count_back(own, &consistent, best.cluster_id(), back);
            Choice { secondary, snapshot, ..choice }
        }
        _ => choice,
    }
}

/// Finds `latest~N` among the snapshots of all repositories, counting each copy once.
fn count_back<'a>(
    primary: Option<&Match>,
    secondaries: &[&'a Secondary],
    cluster_id: Option<ClusterId>,
    back: usize,
) -> (Option<&'a Secondary>, Option<Candidate>) {
    let own = primary.map_or(&[][..], |found| &found.recent);
    let others = secondaries.iter().flat_map(|secondary| &secondary.found.recent);
    let mut all: Vec<Candidate> = own.iter().chain(others).copied().collect();
    // A snapshot with a corrupt manifest has no cluster ID, and keeps its place.
    all.retain(|snapshot| snapshot.cluster_id.is_none() || snapshot.cluster_id == cluster_id);
    all.sort_by_key(|snapshot| snapshot.id);
    all.dedup_by_key(|snapshot| snapshot.id);
    newest::sort(&mut all);

    let Some(wanted) = all.get(back) else { return (None, None) };
    let has_it = |snapshots: &[Candidate]| snapshots.iter().any(|other| other.id == wanted.id);
    let secondary = secondaries.iter().find(|secondary| has_it(&secondary.found.recent));
    (secondary.filter(|_| !has_it(own)).copied(), Some(*wanted))
}

impl Match {
    fn of_snapshot(snapshot: Candidate, recent: Vec<Candidate>) -> Self {
        // A snapshot with an unknown or future date counts as the oldest.
        let time = snapshot.taken.time().map_or(i64::MIN, |time| time.timestamp());
        Self { snapshot, time, revision: snapshot.id.revision(), is_point_in_time: false, recent }
    }

    const fn cluster_id(&self) -> Option<ClusterId> {
        self.snapshot.cluster_id
    }
}

fn differ(a: &Match, b: &Match) -> bool {
    a.cluster_id().zip(b.cluster_id()).is_some_and(|(a, b)| a != b)
}

/// Returns whether the later match has the lower revision: the cluster lost data or was rolled
/// back in between, or a clock was wrong. Only the user can tell which one is right.
fn diverge(a: &Match, b: &Match) -> bool {
    a.time < b.time && a.revision > b.revision || a.time > b.time && a.revision < b.revision
}

/// Compares two matches that do not diverge. An idle cluster's later snapshot is the newer one.
fn is_newer(found: &Match, best: &Match) -> bool {
    let are_snapshots = !found.is_point_in_time && !best.is_point_in_time;
    found.revision > best.revision
        || are_snapshots && found.revision == best.revision && found.time > best.time
}

fn selected_notice(name: &SnapshotName, secondary: &str, unavailable: Option<&str>) -> Notice {
    let taken = format!("using repository {secondary} for `{name}`");
    match unavailable {
        Some(primary) => NoticeKind::ReplicaFailover
            .with(format!("{taken}: {primary} is unavailable and may have newer data")),
        None => NoticeKind::ReplicaNewest.with(format!("{taken}, because it has the latest data")),
    }
}

fn diverged_warning(Secondary { name, found, .. }: &Secondary) -> Notice {
    NoticeKind::ReplicaNotUsed.with(message![
        format!(
            "repository {name} has a different timeline, at revision {} (snapshot {}). Either the \
             cluster was rolled back or lost data, or a clock was wrong. To use that repository, \
             add ",
            found.revision, found.snapshot.id
        ),
        Message::code(format!("--repository {name}")),
    ])
}

fn has_no_match(error: &Error) -> bool {
    is_unknown(error) || matches!(error, Error::NotCovered { .. })
}

const fn is_unknown(error: &Error) -> bool {
    use RepositoryError::{UnknownCluster, UnknownSnapshot};
    matches!(error, Error::Repository(UnknownSnapshot { .. } | UnknownCluster { .. }))
}

/// Looks up a name without downloading any snapshot.
#[derive(Clone, Copy)]
struct Probe<'a> {
    cluster: &'a ClusterName,
    query: Query<'a>,
    identities: Option<&'a Identities>,
    now: DateTime<Utc>,
}

impl Probe<'_> {
    async fn primary(self, settings: &Settings) -> (Primary, Option<Repository>) {
        let Some(repository) = secondaries::open_primary(settings).await else {
            return (Primary::Unavailable, None);
        };
        let primary = match self.run(&repository).await {
            Ok(found) => Primary::Match(found),
            Err(error) if is_unknown(&error) => Primary::Empty,
            Err(Error::NotCovered { .. }) => Primary::NotCovered,
            Err(Error::Repository(error)) if error.store_fault().is_some() => {
                return (Primary::Unavailable, None);
            }
            Err(_) => Primary::Failed,
        };
        (primary, Some(repository))
    }

    async fn run(self, repository: &Repository) -> Result<Match, Error> {
        let Self { cluster, query, now, .. } = self;
        let none = Identities::none();
        let finder = Finder::new(repository, cluster, self.identities.unwrap_or(&none), now);
        let point = match query.point_in_time {
            Some(point) => Box::pin(finder.find(point, query.cluster_id)).await?,
            None => None,
        };

        let listing = repository.list(cluster).await?;
        let mut recent = Vec::new();
        let id = match &point {
            Some(point) => point.base,
            None if query.name.before_latest() > 0 => {
                recent = repository.latest_in(cluster, &listing, query.name, now).await?;
                let latest =
                    query.cluster_id.map_or_else(SnapshotName::latest, SnapshotName::latest_of);
                repository.resolve_in(cluster, &listing, &latest, now).await?.id
            }
            None => repository.resolve_in(cluster, &listing, query.name, now).await?.id,
        };

        let manifest = repository.manifest(cluster, &id).await?.manifest;
        let snapshot = Candidate::of(&manifest, listing.stored_at.get(&id).copied(), now);
        let found = Match::of_snapshot(snapshot, recent);
        Ok(match point {
            Some(point) => Match {
                time: point.at.map_or(found.time, |at| at.timestamp()),
                revision: point.revision,
                is_point_in_time: true,
                ..found
            },
            None => found,
        })
    }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::{Proof, Taken};
    use etcdr_schemas::SnapshotId;

    use super::*;

    fn candidate(second: i64, revision: i64) -> Candidate {
        let time = DateTime::from_timestamp(second, 0).unwrap();
        Candidate {
            id: SnapshotId::new(time, Revision(revision), 0),
            taken: Taken::At(time),
            cluster_id: Some(ClusterId(1)),
            imported: false,
            stored_size: 1,
            proof: Proof::ReadBack,
        }
    }

    fn snapshot(second: i64, revision: i64) -> Match {
        Match::of_snapshot(candidate(second, revision), Vec::new())
    }

    fn point(second: i64, revision: i64) -> Match {
        Match { is_point_in_time: true, ..snapshot(second, revision) }
    }

    fn of_other_cluster(mut found: Match) -> Match {
        found.snapshot.cluster_id = Some(ClusterId(2));
        found
    }

    fn secondaries(matches: Vec<Match>) -> Vec<Secondary> {
        let secondary = |(name, found): (&str, Match)| Secondary {
            name: name.to_owned(),
            is_copy_target: name == "a",
            found,
        };
        ["a", "b"].into_iter().zip(matches).map(secondary).collect()
    }

    #[test]
    fn the_newest_consistent_match_is_chosen() {
        let own = || Primary::Match(snapshot(5, 5));
        // The primary, the matches in a and b, the choice, and the repositories that diverge.
        let cases = [
            (own(), vec![snapshot(4, 4), snapshot(5, 5)], "", ""),
            (own(), vec![snapshot(6, 6)], "a", ""),
            (own(), vec![snapshot(5, 6)], "a", ""),
            (own(), vec![snapshot(6, 5)], "a", ""),
            (own(), vec![point(6, 5)], "", ""),
            (Primary::Match(point(5, 5)), vec![snapshot(6, 5)], "", ""),
            (own(), vec![snapshot(6, 6), point(7, 7)], "b", ""),
            (own(), vec![snapshot(7, 7), snapshot(6, 6)], "a", ""),
            (own(), vec![snapshot(6, 1), snapshot(4, 9)], "", "ab"),
            (own(), vec![snapshot(4, 9), snapshot(6, 6)], "b", "a"),
            (own(), vec![of_other_cluster(snapshot(6, 6))], "a", ""),
            (own(), vec![snapshot(5, 5), of_other_cluster(snapshot(6, 6))], "", ""),
            (own(), vec![snapshot(5, 5), of_other_cluster(snapshot(6, 1))], "", ""),
            (Primary::Unavailable, vec![snapshot(1, 1), snapshot(1, 1)], "a", ""),
            (Primary::Empty, vec![snapshot(1, 1), snapshot(2, 2)], "b", ""),
            (Primary::NotCovered, vec![snapshot(9, 9)], "", ""),
            (Primary::NotCovered, vec![snapshot(9, 9), point(6, 6)], "b", ""),
            (Primary::Failed, vec![snapshot(9, 9)], "", ""),
        ];
        for (row, (primary, matches, chosen, diverged)) in cases.into_iter().enumerate() {
            let secondaries = secondaries(matches);
            let choice = choose(&primary, &secondaries, 0);

            assert_eq!(choice.secondary.map_or("", |it| &it.name), chosen, "row {row}");
            let names: String = choice.diverged.iter().map(|it| it.name.as_str()).collect();
            assert_eq!(names, diverged, "row {row}");
        }
    }

    #[test]
    fn latest_n_counts_each_snapshot_of_all_repositories_once() {
        let listed = |seconds: &[i64]| {
            let recent: Vec<_> = seconds.iter().map(|second| candidate(*second, *second)).collect();
            Match::of_snapshot(recent[0], recent)
        };
        let primary = Primary::Match(listed(&[7, 3, 2]));
        let secondaries = secondaries(vec![listed(&[9, 7, 5, 3]), listed(&[3, 1])]);

        let expected = [(1, "", 7), (2, "a", 5), (3, "", 3), (4, "", 2), (5, "b", 1)];
        for (back, repository, second) in expected {
            let choice = choose(&primary, &secondaries, back);
            assert_eq!(choice.secondary.map_or("", |it| &it.name), repository, "latest~{back}");
            assert_eq!(choice.snapshot.unwrap().id.time().timestamp(), second, "latest~{back}");
        }
        let beyond = choose(&primary, &secondaries, 6);
        assert!(beyond.secondary.is_none() && beyond.snapshot.is_none());
    }
}
