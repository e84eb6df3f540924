//! Selects the repository that has the newest match for a relative name.
//!
//! After a failover, the newest snapshots exist only in a secondary repository. All repositories
//! are probed at once, and [`choose_among_matches`] compares the results. The primary repository
//! wins every tie, and reports its own error if no repository has a match.

use chrono::{DateTime, Utc};
use etcdr_repository::{Candidate, Identities, Repository, SnapshotName, newest};
use etcdr_schemas::lineage::{BreakKind, State, relate};
use etcdr_schemas::{ClusterId, ClusterName, Message, Notice, NoticeKind, Revision, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::{self, query_secondaries};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{Error as SetupError, OperationError as _};

use super::{LeftBehind, Locate, Query};
use crate::Error;
use crate::archive::{Finder, FoundPoint, Position, Seen, add_local_state, add_spools};

/// The repository to read a name from.
#[derive(Debug, Clone)]
pub struct Selection {
    /// The name of the selected secondary repository, or `None` for the primary one.
    pub secondary: Option<String>,
    /// The name to resolve in that repository. `latest~N` is replaced by a snapshot ID if it was
    /// counted across repositories.
    pub name: SnapshotName,
    /// The reason for the choice, and the repositories that could not be considered.
    pub notices: Vec<Notice>,
}

impl Selection {
    pub(super) fn primary_repository(name: &SnapshotName) -> Self {
        Self { secondary: None, name: name.clone(), notices: Vec::new() }
    }
}

/// The best match for a name in one repository. For `latest~N`, it is the match for `latest`.
#[derive(Debug, Clone)]
struct RecoveryPointMatch {
    /// The snapshot, or the base of the point in time.
    snapshot: Candidate,
    /// The evidence in the manifest of `snapshot`.
    state: Box<State>,
    /// The Unix time in seconds, which is the precision of snapshot IDs.
    unix_seconds: i64,
    position: Position,
    /// Whether the change archive covers the name exactly.
    is_point_in_time: bool,
    /// For `latest~N`, the newest N + 1 snapshots.
    recent_snapshots: Vec<Candidate>,
}

/// The result of probing the primary repository.
#[derive(Debug)]
enum PrimaryLookupResult {
    Match(RecoveryPointMatch),
    /// The repository cannot be read because of this error, so it may have newer data.
    Unavailable(String),
    /// The newest changes are unreadable or follow a gap, but those up to this revision are intact.
    ReadableUntil(Revision),
    /// No snapshot matches.
    NoMatchingSnapshot,
    /// The change archive does not cover the name, so an older snapshot is not a valid substitute.
    NotInChangeArchive,
    /// The lookup failed for a reason that a secondary repository must not hide, such as
    /// corruption.
    Failed,
}

/// A secondary repository that has a match.
#[derive(Debug)]
struct SecondaryRepositoryMatch {
    name: String,
    /// Whether the agents copy snapshots to this repository. If not, it may contain an unrelated
    /// etcd cluster under the same name.
    is_copy_target: bool,
    best_match: RecoveryPointMatch,
}

/// The outcome of comparing the matches in all repositories.
#[derive(Debug, Default)]
struct RepositoryChoice<'a> {
    secondary: Option<&'a SecondaryRepositoryMatch>,
    /// For `latest~N`, the snapshot in the combined list.
    snapshot: Option<Candidate>,
    /// Repositories whose match is newer by time and older by revision, or the reverse.
    diverged_secondaries: Vec<&'a SecondaryRepositoryMatch>,
}

/// Probes all configured repositories and selects one. Also returns the newer data outside it.
pub async fn select_repository(
    settings: &Settings,
    query: Query<'_>,
    now: DateTime<Utc>,
) -> (Selection, LeftBehind) {
    let config = &settings.config;
    let mut selection = Selection::primary_repository(query.name);
    let has_primary = !config.repository.url.is_empty() && !config.repository.has_files();
    if !query.name.is_relative() || !has_primary || config.copies().next().is_none() {
        return (selection, LeftBehind::default());
    }

    // Only the times of archived changes need decryption. A bad key is reported later.
    let needs_identities = query.is_point_in_time() && !query.name.is_now();
    let identities = needs_identities.then(|| settings.identities().ok()).flatten();
    let probe = RecoveryPointLookup {
        cluster: &config.cluster,
        query,
        identities: identities.as_ref(),
        now,
    };
    let ((primary, repository, in_primary), replies) = tokio::join!(
        probe.run_on_primary(settings),
        query_secondaries(settings, |repository| async move { Ok(probe.run(&repository).await) })
    );

    let mut matches = Vec::new();
    let mut seen = vec![(config.repository.display_name().to_owned(), in_primary)];
    for (name, reply) in replies {
        let (reply, mut in_secondary) = reply.unwrap_or_else(|it| (Err(it), Seen::default()));
        // The end of a copy that lags may be unreadable too. Its listing shows whether it lags.
        if reply.is_err() {
            in_secondary.skipped.clear();
        }
        seen.push((name.clone(), in_secondary));
        match reply {
            Ok(best_match) => {
                let is_copied_to = config.copies().any(|copy| copy.name == name && copy.copy);
                let is_copy_target = is_copied_to && config.has_etcd();
                matches.push(SecondaryRepositoryMatch { name, is_copy_target, best_match });
            }
            Err(error) if is_no_match_error(&error) => {}
            Err(error) => selection.notices.push(secondaries::unreachable_notice(&name, &error)),
        }
    }

    let choice = choose_among_matches(&primary, &matches, query.name.before_latest());
    let mut rivals = Vec::new();
    for secondary in &choice.diverged_secondaries {
        seen.retain(|(name, _)| *name != secondary.name);
        // If the primary repository has this snapshot too, its ordering already accounts for it.
        let id = &secondary.best_match.snapshot.id;
        let is_shared = match &repository {
            Some(repository) => repository.has_manifest(&config.cluster, id).await.unwrap_or(false),
            None => false,
        };
        if !is_shared {
            selection.notices.push(diverged_secondary_warning(secondary));
            rivals.push(secondary.as_rival());
        }
    }

    if let Some(snapshot) = choice.snapshot {
        selection.name = SnapshotName::from(snapshot.id);
    }
    if let Some(SecondaryRepositoryMatch { name, .. }) = choice.secondary {
        let unavailable = matches!(primary, PrimaryLookupResult::Unavailable(_));
        let unavailable = unavailable.then(|| config.repository.display_name());
        selection.notices.push(secondary_selected_notice(query.name, name, unavailable));
        selection.secondary = Some(name.clone());
    }
    let skipped = probe.left_in_other_repositories(settings, &primary, &choice, &seen);
    (selection, LeftBehind { skipped, rivals })
}

/// Chooses the newest match, or the snapshot that is `offset` positions older.
fn choose_among_matches<'a>(
    primary: &PrimaryLookupResult,
    secondaries: &'a [SecondaryRepositoryMatch],
    offset: usize,
) -> RepositoryChoice<'a> {
    let primary_match = match primary {
        PrimaryLookupResult::Match(best_match) => Some(best_match),
        PrimaryLookupResult::Failed => return RepositoryChoice::default(),
        PrimaryLookupResult::Unavailable(_)
        | PrimaryLookupResult::ReadableUntil(_)
        | PrimaryLookupResult::NoMatchingSnapshot
        | PrimaryLookupResult::NotInChangeArchive => None,
    };
    let can_replace_primary = |other: &RecoveryPointMatch| match primary {
        PrimaryLookupResult::NotInChangeArchive => other.is_point_in_time,
        PrimaryLookupResult::ReadableUntil(revision) => other.position.revision >= *revision,
        _ => true,
    };

    let mut choice = RepositoryChoice::default();
    let mut best = primary_match;
    let mut consistent = Vec::new();
    for secondary in secondaries {
        let secondary_match = &secondary.best_match;
        let is_unrelated = !secondary.is_copy_target
            && best.is_some_and(|best| are_different_clusters(best, secondary_match));
        if is_unrelated || !can_replace_primary(secondary_match) {
            continue;
        }
        if best.is_some_and(|best| have_diverged(best, secondary_match)) {
            choice.diverged_secondaries.push(secondary);
            continue;
        }
        if best.is_none_or(|best| is_newer(secondary_match, best)) {
            best = Some(secondary_match);
            choice.secondary = Some(secondary);
        }
        consistent.push(secondary);
    }

    match best {
        Some(best) if offset > 0 => {
            let (secondary, snapshot) =
                find_nth_newest_snapshot(primary_match, &consistent, best.cluster_id(), offset);
            RepositoryChoice { secondary, snapshot, ..choice }
        }
        _ => choice,
    }
}

/// Finds `latest~N` among the snapshots of all repositories, counting each copy once.
fn find_nth_newest_snapshot<'a>(
    primary: Option<&RecoveryPointMatch>,
    secondaries: &[&'a SecondaryRepositoryMatch],
    cluster_id: Option<ClusterId>,
    offset: usize,
) -> (Option<&'a SecondaryRepositoryMatch>, Option<Candidate>) {
    let primary_snapshots = primary.map_or(&[][..], |best_match| &best_match.recent_snapshots);
    let secondary_snapshots =
        secondaries.iter().flat_map(|secondary| &secondary.best_match.recent_snapshots);
    let mut snapshots: Vec<Candidate> =
        primary_snapshots.iter().chain(secondary_snapshots).copied().collect();
    // A snapshot with a corrupt manifest has no cluster ID, and keeps its place.
    snapshots.retain(|snapshot| snapshot.cluster_id.is_none() || snapshot.cluster_id == cluster_id);
    snapshots.sort_by_key(|snapshot| snapshot.id);
    snapshots.dedup_by_key(|snapshot| snapshot.id);
    newest::sort(&mut snapshots);

    let Some(wanted) = snapshots.get(offset) else { return (None, None) };
    let contains_wanted =
        |snapshots: &[Candidate]| snapshots.iter().any(|other| other.id == wanted.id);
    let secondary = secondaries
        .iter()
        .find(|secondary| contains_wanted(&secondary.best_match.recent_snapshots));
    (secondary.filter(|_| !contains_wanted(primary_snapshots)).copied(), Some(*wanted))
}

impl SecondaryRepositoryMatch {
    fn as_rival(&self) -> Alternative {
        let mut point = PinnedPoint::from(self.best_match.position);
        point.repository = Some(self.name.clone());
        Alternative { point, kind: AlternativeKind::Disputed }
    }
}

impl RecoveryPointMatch {
    fn from_snapshot(snapshot: Candidate, recent: Vec<Candidate>) -> Self {
        // A snapshot with an unknown or future date counts as the oldest.
        let time = snapshot.taken.time().map_or(i64::MIN, |time| time.timestamp());
        Self {
            snapshot,
            state: Box::default(),
            unix_seconds: time,
            position: snapshot.id.into(),
            is_point_in_time: false,
            recent_snapshots: recent,
        }
    }

    const fn cluster_id(&self) -> Option<ClusterId> {
        self.snapshot.cluster_id
    }
}

fn are_different_clusters(a: &RecoveryPointMatch, b: &RecoveryPointMatch) -> bool {
    a.cluster_id().zip(b.cluster_id()).is_some_and(|(a, b)| a != b)
}

/// Returns `true` if the later match has the lower revision without being proved older, or if
/// `other` would replace `best` although data was lost between them.
///
/// Either the cluster lost data or was rolled back in between, or a clock was wrong. Only the user
/// can decide which match is the right one.
fn have_diverged(best: &RecoveryPointMatch, other: &RecoveryPointMatch) -> bool {
    let (earlier, later) =
        if best.unix_seconds <= other.unix_seconds { (best, other) } else { (other, best) };
    let went_back = earlier.unix_seconds < later.unix_seconds
        && later.position.revision < earlier.position.revision
        && !earlier.snapshot.is_proved_newer_than(&later.snapshot);
    let kind = relate(&earlier.state, &later.state).break_kind(&earlier.state, &later.state);
    went_back || kind.is_some_and(BreakKind::is_loss) && is_newer(other, best)
}

/// Returns `true` if `other` is newer than `best`, assuming that they have not diverged. Of two
/// snapshots at the same revision, the later one is newer.
fn is_newer(other: &RecoveryPointMatch, best: &RecoveryPointMatch) -> bool {
    let are_snapshots = !other.is_point_in_time && !best.is_point_in_time;
    other.position.revision > best.position.revision
        || are_snapshots
            && other.position.revision == best.position.revision
            && other.unix_seconds > best.unix_seconds
}

fn secondary_selected_notice(
    name: &SnapshotName,
    secondary: &str,
    unavailable: Option<&str>,
) -> Notice {
    let summary = format!("using repository {secondary} for `{name}`");
    match unavailable {
        Some(primary) => NoticeKind::ReplicaFailover
            .with(format!("{summary}: {primary} is unavailable and may have newer data")),
        None => {
            NoticeKind::ReplicaNewest.with(format!("{summary}, because it has the latest data"))
        }
    }
}

fn diverged_secondary_warning(
    SecondaryRepositoryMatch { name, best_match, .. }: &SecondaryRepositoryMatch,
) -> Notice {
    NoticeKind::ReplicaNotUsed.with(message![
        format!(
            "repository {name} has a different timeline, at revision {} (snapshot {}). Either the \
             cluster was rolled back or lost data, or a clock was wrong. To use that repository, \
             add ",
            best_match.position.revision, best_match.snapshot.id
        ),
        Message::code(format!("--repository {name}")),
    ])
}

fn is_no_match_error(error: &Error) -> bool {
    error.is_unknown_name() || matches!(error, Error::NotCovered { .. })
}

/// Looks up a name without downloading any snapshot.
#[derive(Clone, Copy)]
struct RecoveryPointLookup<'a> {
    cluster: &'a ClusterName,
    query: Query<'a>,
    identities: Option<&'a Identities>,
    now: DateTime<Utc>,
}

impl RecoveryPointLookup<'_> {
    /// Checks the chosen match against what was `seen` in each repository, and against this host's
    /// state of the primary one. The chosen repository reports its own newer data when it is read.
    fn left_in_other_repositories(
        self,
        settings: &Settings,
        primary: &PrimaryLookupResult,
        choice: &RepositoryChoice<'_>,
        seen: &[(String, Seen)],
    ) -> Vec<SkippedData> {
        let (name, chosen) = match (choice.secondary, primary) {
            (Some(secondary), _) => (secondary.name.as_str(), secondary.best_match.position),
            (None, PrimaryLookupResult::Match(found)) => {
                (settings.config.repository.display_name(), found.position)
            }
            (None, _) => return Vec::new(),
        };
        let own = seen.iter().find(|(it, _)| it == name).map(|(_, own)| own);
        let Some(own) = own.filter(|own| own.may_exceed(&chosen)) else { return Vec::new() };

        let mut all = own.clone();
        for (other_name, other) in seen.iter().filter(|(other, _)| other != name) {
            all.add_repository(other_name, other, &chosen);
        }
        let counts_changes = self.query.is_point_in_time();
        if let PrimaryLookupResult::Unavailable(error) = primary {
            add_local_state(&mut all, (settings, error), counts_changes, self.now);
        }
        if choice.secondary.is_some() && counts_changes {
            add_spools(&mut all, &Memory::from_settings(settings), self.cluster, chosen);
        }

        let reported_later = own.left_behind(Some(chosen));
        let mut left = all.left_behind(Some(chosen));
        left.retain(|it| reported_later.iter().all(|own| own.entry.name != it.entry.name));
        left
    }

    /// Probes the primary repository. Also returns the repository, unless it is unavailable.
    async fn run_on_primary(
        self,
        settings: &Settings,
    ) -> (PrimaryLookupResult, Option<Repository>, Seen) {
        let repository = match secondaries::open_promptly(settings).await {
            Ok(repository) => repository,
            Err(error) => {
                return (
                    PrimaryLookupResult::Unavailable(error.to_string()),
                    None,
                    Seen::default(),
                );
            }
        };
        let (result, mut seen) = self.run(&repository).await;
        let primary = match (result, seen.readable) {
            (Ok(best_match), _) => PrimaryLookupResult::Match(best_match),
            (Err(_), Some(readable)) if self.query.name.is_now() => {
                PrimaryLookupResult::ReadableUntil(readable.revision)
            }
            (Err(error), _) if error.is_unknown_name() => PrimaryLookupResult::NoMatchingSnapshot,
            (Err(Error::NotCovered { .. }), _) => PrimaryLookupResult::NotInChangeArchive,
            (Err(Error::Setup(SetupError::Repository(error))), _)
                if error.store_fault().is_some() =>
            {
                if seen.skipped.is_empty() {
                    let name = settings.config.repository.display_name();
                    seen.skipped
                        .push(SkippedData::from_error(format!("repository {name}"), &error));
                }
                return (PrimaryLookupResult::Unavailable(error.to_string()), None, seen);
            }
            (Err(_), _) => PrimaryLookupResult::Failed,
        };
        (primary, Some(repository), seen)
    }

    /// Returns the best match in one repository, and everything that was seen there.
    async fn run(self, repository: &Repository) -> (Result<RecoveryPointMatch, Error>, Seen) {
        let no_identities = Identities::none();
        let identities = self.identities.unwrap_or(&no_identities);
        let finder = Finder::new(repository, self.cluster, identities, self.now);
        let (point, mut seen) = self.query.search_archive(&finder, &Locate).await;
        let result = match point {
            Ok(point) => self.read_match(&finder, point.map(|it| it.point), &mut seen).await,
            Err(error) => Err(error),
        };
        (result, seen)
    }

    /// Returns the match for `point`, or else for the snapshot that the name resolves to.
    async fn read_match(
        self,
        finder: &Finder<'_>,
        point: Option<FoundPoint>,
        seen: &mut Seen,
    ) -> Result<RecoveryPointMatch, Error> {
        let Self { cluster, query, now, .. } = self;
        let repository = finder.repository;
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
            None => {
                let name = finder.snapshot_name(query.name).await?;
                repository.resolve_in(cluster, &listing, &name, now).await?.id
            }
        };

        let loaded = repository.manifest(cluster, &id).await.inspect_err(|error| {
            seen.skipped.push(SkippedData::from_error(id, error));
        });
        let manifest = loaded?.manifest;
        if let (None, Some(wanted)) = (&point, query.wanted()) {
            seen.add_base(&manifest);
            finder.add_snapshots(seen, &listing, (wanted, Some(id))).await?;
        }

        let snapshot =
            Candidate::from_manifest(&manifest, listing.stored_at.get(&id).copied(), now);
        let state = Box::new(State::from_manifest(&manifest));
        let snapshot_match =
            RecoveryPointMatch { state, ..RecoveryPointMatch::from_snapshot(snapshot, recent) };
        Ok(match point {
            Some(point) => RecoveryPointMatch {
                unix_seconds: point.at.map_or(snapshot_match.unix_seconds, |time| time.timestamp()),
                position: Position::from(&point),
                is_point_in_time: true,
                ..snapshot_match
            },
            None => snapshot_match,
        })
    }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::{SnapshotTime, VerificationStatus};
    use etcdr_schemas::SnapshotId;

    use super::*;

    fn candidate(second: i64, revision: i64) -> Candidate {
        let time = DateTime::from_timestamp(second, 0).unwrap();
        Candidate {
            id: SnapshotId::new(time, Revision(revision), 0),
            taken: SnapshotTime::At(time),
            cluster_id: Some(ClusterId(1)),
            imported: false,
            lineage: None,
            stored_size: 1,
            proof: VerificationStatus::ReadBack,
        }
    }

    fn snapshot(second: i64, revision: i64) -> RecoveryPointMatch {
        RecoveryPointMatch::from_snapshot(candidate(second, revision), Vec::new())
    }

    fn point(second: i64, revision: i64) -> RecoveryPointMatch {
        RecoveryPointMatch { is_point_in_time: true, ..snapshot(second, revision) }
    }

    fn in_other_cluster(mut best_match: RecoveryPointMatch) -> RecoveryPointMatch {
        best_match.snapshot.cluster_id = Some(ClusterId(2));
        best_match
    }

    fn secondaries(matches: Vec<RecoveryPointMatch>) -> Vec<SecondaryRepositoryMatch> {
        let secondary = |(name, best_match): (&str, RecoveryPointMatch)| SecondaryRepositoryMatch {
            name: name.to_owned(),
            is_copy_target: name == "a",
            best_match,
        };
        ["a", "b"].into_iter().zip(matches).map(secondary).collect()
    }

    #[test]
    fn the_newest_consistent_match_is_chosen() {
        let primary_match = || PrimaryLookupResult::Match(snapshot(5, 5));
        // The primary, the matches in a and b, the choice, and the repositories that diverge.
        let cases = [
            (primary_match(), vec![snapshot(4, 4), snapshot(5, 5)], "", ""),
            (primary_match(), vec![snapshot(6, 6)], "a", ""),
            (primary_match(), vec![snapshot(5, 6)], "a", ""),
            (primary_match(), vec![snapshot(6, 5)], "a", ""),
            (primary_match(), vec![point(6, 5)], "", ""),
            (PrimaryLookupResult::Match(point(5, 5)), vec![snapshot(6, 5)], "", ""),
            (primary_match(), vec![snapshot(6, 6), point(7, 7)], "b", ""),
            (primary_match(), vec![snapshot(7, 7), snapshot(6, 6)], "a", ""),
            (primary_match(), vec![snapshot(6, 1), snapshot(4, 9)], "", "ab"),
            (primary_match(), vec![snapshot(4, 9), snapshot(6, 6)], "b", "a"),
            (primary_match(), vec![in_other_cluster(snapshot(6, 6))], "a", ""),
            (primary_match(), vec![snapshot(5, 5), in_other_cluster(snapshot(6, 6))], "", ""),
            (primary_match(), vec![snapshot(5, 5), in_other_cluster(snapshot(6, 1))], "", ""),
            (
                PrimaryLookupResult::Unavailable(String::new()),
                vec![snapshot(1, 1), snapshot(1, 1)],
                "a",
                "",
            ),
            (
                PrimaryLookupResult::NoMatchingSnapshot,
                vec![snapshot(1, 1), snapshot(2, 2)],
                "b",
                "",
            ),
            (PrimaryLookupResult::NotInChangeArchive, vec![snapshot(9, 9)], "", ""),
            (PrimaryLookupResult::NotInChangeArchive, vec![snapshot(9, 9), point(6, 6)], "b", ""),
            (PrimaryLookupResult::ReadableUntil(Revision(7)), vec![point(6, 6)], "", ""),
            (PrimaryLookupResult::ReadableUntil(Revision(7)), vec![point(8, 8)], "a", ""),
            (PrimaryLookupResult::Failed, vec![snapshot(9, 9)], "", ""),
        ];
        for (row, (primary, matches, chosen, diverged)) in cases.into_iter().enumerate() {
            let secondaries = secondaries(matches);
            let choice = choose_among_matches(&primary, &secondaries, 0);

            assert_eq!(
                choice.secondary.map_or("", |secondary| &secondary.name),
                chosen,
                "row {row}"
            );
            let names: String = choice
                .diverged_secondaries
                .iter()
                .map(|secondary| secondary.name.as_str())
                .collect();
            assert_eq!(names, diverged, "row {row}");
        }
    }

    #[test]
    fn latest_n_counts_each_snapshot_of_all_repositories_once() {
        let listed = |seconds: &[i64]| {
            let recent: Vec<_> = seconds.iter().map(|second| candidate(*second, *second)).collect();
            RecoveryPointMatch::from_snapshot(recent[0], recent)
        };
        let primary = PrimaryLookupResult::Match(listed(&[7, 3, 2]));
        let secondaries = secondaries(vec![listed(&[9, 7, 5, 3]), listed(&[3, 1])]);

        let expected = [(1, "", 7), (2, "a", 5), (3, "", 3), (4, "", 2), (5, "b", 1)];
        for (offset, repository, second) in expected {
            let choice = choose_among_matches(&primary, &secondaries, offset);
            assert_eq!(
                choice.secondary.map_or("", |secondary| &secondary.name),
                repository,
                "latest~{offset}"
            );
            assert_eq!(choice.snapshot.unwrap().id.time().timestamp(), second, "latest~{offset}");
        }
        let beyond = choose_among_matches(&primary, &secondaries, 6);
        assert!(beyond.secondary.is_none() && beyond.snapshot.is_none());
    }
}
