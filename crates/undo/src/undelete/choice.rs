//! Chooses the recovery points when the user specifies only the objects to restore.

use etcdr_backup::archive::Finder;
use etcdr_backup::archive::reading::incidents::RemovalHistory;
use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{ExitCode, Notice, NoticeKind};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::skipped::SkippedData;

use super::Objects;
use super::adjustments::Adjustments;
use super::backups::{Backups, MAX_POINTS_READ};
use super::findings::{Ambiguity, Findings};
use super::loss::{Candidate, Loss, Pin, TIME_FORMAT};
use super::names::NameGroup;
use super::search::{Archive, find_losses};
use super::source::ReadObjects;
use crate::Error;

/// The maximum number of deletions or skipped backups to list.
const MAX_LISTED: usize = 10;

/// A request to find the deletion of some objects.
#[derive(Clone, Copy)]
pub struct DeletionSearch<'a> {
    /// The repository to search.
    pub finder: &'a Finder<'a>,
    /// The cluster to restore into. Only it shows a deletion that is not archived yet.
    pub target: Option<&'a Client>,
    /// The objects to restore.
    pub selector: &'a Selector,
    /// The API server's configuration for encryption at rest.
    pub encryption: &'a EncryptionConfig,
    /// Whether to ignore the change archive.
    pub snapshot_only: bool,
    /// The recovery point before the incident that the user has chosen.
    pub incident: Option<&'a str>,
}

/// The result of a [`DeletionSearch`].
#[derive(Debug, Clone, Default)]
pub struct Choice {
    /// The points to read. There are several only if named objects were lost across a gap, and
    /// none if no backup has the objects.
    pub points: Vec<ChosenPoint>,
    /// The value of [`DeletionSearch::incident`] that repeats this choice, if there is one.
    incident: Option<String>,
    /// The reasons for the choice. A warning means that another backup may be the right one.
    pub notices: Vec<Notice>,
    /// The reason why the user must confirm the choice before anything is written.
    pub ambiguity: Option<Ambiguity>,
    /// The deletions to choose from, newest first, if the chosen one is ambiguous or not alone.
    pub candidates: Vec<Candidate>,
    /// Whether the search has skipped a backup that is corrupt or cannot be rebuilt.
    pub has_unusable_backup: bool,
}

/// A recovery point that was chosen automatically.
#[derive(Debug, Clone)]
pub struct ChosenPoint {
    /// The pinned name of the recovery point: `@rREVISION@TIMELINE` or a snapshot ID.
    pub name: String,
    /// The objects to read from it.
    pub selector: Selector,
    /// The differences between the point and the incident.
    pub adjustments: Adjustments,
}

/// The objects of all points of a [`Choice`].
#[derive(Debug)]
pub struct ChosenObjects {
    /// The objects.
    pub objects: Objects,
    /// The exit code if nothing else goes wrong.
    pub exit_code: ExitCode,
    /// The arguments that select the same objects again, unless those come from several points.
    pub pin: Option<Pin>,
}

impl DeletionSearch<'_> {
    /// Finds the deletion of the selected objects, and the recovery point before it.
    ///
    /// # Errors
    /// Fails if the repository or the target cannot be read. A corrupt backup is skipped, and
    /// makes the choice ambiguous if it could have had later values.
    pub async fn choose(self) -> Result<Choice, Error> {
        let Self { finder, target, selector, encryption, .. } = self;
        let mut backups = Backups::list(finder, target, selector, encryption).await?;
        if !self.snapshot_only {
            backups.check_end_of_archive().await?;
        }
        let (all, history) = self.find_all(&mut backups).await?;

        let mut choice = Choice::default();
        let mut chosen = all.iter().filter_map(Findings::chosen);
        let is_pin_found =
            self.incident.is_none_or(|pin| chosen.any(|loss| loss.point.to_string() == pin));
        if is_pin_found {
            choice.add_points(&all, &history, &mut backups).await?;
            for findings in &all {
                choice.add_candidates(findings, &mut backups);
            }
        }
        choice.has_unusable_backup = all.iter().any(|findings| findings.has_unusable_backup);
        choice.add_skipped(&backups.skipped);
        Ok(choice)
    }

    /// Searches for each group of names. Starts again if a backup resolves a name.
    async fn find_all(
        self,
        backups: &mut Backups<'_>,
    ) -> Result<(Vec<Findings>, RemovalHistory), Error> {
        loop {
            let selector = backups.selector.clone();
            let mut archive = Archive::default();
            if !self.snapshot_only {
                archive.widen(backups).await?;
            }

            let groups = NameGroup::split(&selector);
            let mut all = Vec::new();
            for group in &groups {
                let pin = if group.is_wide || groups.len() == 1 { self.incident } else { None };
                if backups.selector == selector {
                    all.push(find_losses(backups, &mut archive, group, pin).await?);
                }
            }
            if backups.selector == selector {
                return Ok((all, archive.history));
            }
        }
    }
}

impl Choice {
    /// Reads the objects from the chosen points, or else from `fallback`. `read_point` also returns
    /// the exit code of its lookup, and `exit_code` is that of the search.
    ///
    /// # Errors
    /// Returns the first error of `read_point`.
    pub async fn read<E>(
        &mut self,
        fallback: ChosenPoint,
        mut exit_code: ExitCode,
        read_point: impl AsyncFn(ChosenPoint) -> Result<(ReadObjects, ExitCode), E>,
    ) -> Result<ChosenObjects, E> {
        let mut points = std::mem::take(&mut self.points).into_iter();
        let (first, code) = read_point(points.next().unwrap_or(fallback)).await?;
        let mut codes = vec![code];
        let mut pin = match &self.incident {
            Some(incident) if first.is_adjusted => Some(Pin::Incident(incident.clone())),
            _ => Some(Pin::Point(first.objects.from.clone())),
        };

        let mut objects = first.objects;
        for point in points {
            let (read, code) = read_point(point).await?;
            objects.merge(read.objects);
            codes.push(code);
            pin = None;
        }

        for code in codes {
            if code != ExitCode::Done && exit_code != ExitCode::Damaged {
                exit_code = code;
            }
        }
        Ok(ChosenObjects { objects, exit_code, pin })
    }

    fn explain(&mut self, point: &str, reason: &str) {
        self.notices.push(NoticeKind::UndeleteResolved.with(format!("using {point}, {reason}")));
    }

    fn warn(&mut self, text: String) {
        self.notices.push(NoticeKind::UndeleteResolved.with(text).into_warning());
    }

    /// Adds the points before the chosen deletions, or else the newest backup of the objects.
    async fn add_points(
        &mut self,
        all: &[Findings],
        history: &RemovalHistory,
        backups: &mut Backups<'_>,
    ) -> Result<(), Error> {
        let parts = join_by_stretch(all, history);
        for Part { losses, groups } in &parts {
            let Some(first) = losses.first() else { continue };
            let deletions: Vec<_> = losses.iter().filter_map(|loss| loss.archived()).collect();
            let adjustments = Adjustments::read(backups, history, &deletions).await?;
            let selector = if parts.len() == 1 { backups.selector.clone() } else { union(groups) };
            let name = first.point.to_string();
            self.explain(&name, &reason_for(first, history));
            self.points.push(ChosenPoint { name, selector, adjustments });
        }

        if let [Part { losses, .. }] = parts.as_slice() {
            let wide =
                all.iter().find(|findings| findings.group.is_wide).and_then(Findings::chosen);
            self.incident = wide.or(losses.first().copied()).map(|loss| loss.point.to_string());
        }
        if parts.is_empty()
            && let Some((point, _)) = all.iter().find_map(|findings| findings.newest_backup)
        {
            let name = point.to_string();
            let reason = "the newest backup of these objects, because no deletion was found";
            self.explain(&name, reason);
            let (selector, adjustments) = (backups.selector.clone(), Adjustments::default());
            self.points.push(ChosenPoint { name, selector, adjustments });
        }
        Ok(())
    }

    /// Adds the deletions to choose from, unless those of another group need a choice already.
    fn add_candidates(&mut self, findings: &Findings, backups: &mut Backups<'_>) {
        if findings.has_reached_limit {
            self.warn(format!(
                "the search ended at its limit of {MAX_POINTS_READ} backups or a million \
                 deletions; to use older data, name a recovery point"
            ));
        }
        let chosen = findings.chosen();
        if backups.target.is_none()
            && chosen.is_some_and(|loss| loss.missing.is_empty())
            && let Some((newest, _)) = findings.newest_backup
        {
            let fix = format!("To restore those values, pass {newest} before the names.");
            backups.record(SkippedData::unreadable(newest, "it has later values of them", fix));
        }

        let (ambiguity, earlier) = (findings.ambiguity(), findings.earlier_losses());
        if self.ambiguity.is_some() || ambiguity.is_none() && earlier.is_empty() {
            return;
        }
        if ambiguity.is_none() && earlier.iter().any(|loss| !loss.wholes.is_empty()) {
            self.warn("an earlier deletion of the same extent has left objects missing".to_owned());
        }

        self.ambiguity = ambiguity;
        self.candidates = chosen.into_iter().chain(earlier).flat_map(Loss::candidates).collect();
        if chosen.is_none()
            && let Some((newest, _)) = findings.newest_backup
        {
            let description = "an unknown time".to_owned();
            self.candidates.push(Candidate { description, pin: Pin::Point(newest.to_string()) });
        }
    }

    /// Adds the unusable backups to the first notice, which then is a warning.
    fn add_skipped(&mut self, skipped: &[SkippedData]) {
        let Some(first) = self.notices.first_mut() else {
            self.notices.extend(skipped.iter().take(MAX_LISTED).map(SkippedData::notice));
            return;
        };
        let mut text = first.text.to_string();
        for data in skipped.iter().take(MAX_LISTED) {
            text = format!("{text}. {}", data.notice().text);
        }
        let is_warning = first.is_warning() || !skipped.iter().all(SkippedData::is_note);
        *first = NoticeKind::UndeleteResolved.with(text);
        if is_warning {
            *first = first.clone().into_warning();
        }
    }
}

/// The groups whose objects come from one recovery point.
struct Part<'f> {
    /// The deletions, oldest first.
    losses: Vec<&'f Loss>,
    groups: Vec<&'f NameGroup>,
}

/// Joins the deletions that one stretch of the archive has observed, or that one point precedes.
/// The groups without a deletion join the first part.
fn join_by_stretch<'f>(all: &'f [Findings], history: &RemovalHistory) -> Vec<Part<'f>> {
    let stretch_of = |loss: &Loss| {
        let start = loss.archived()?.start;
        history.period.stretches.iter().position(|stretch| stretch.contains(start))
    };

    let mut parts: Vec<Part<'f>> = Vec::new();
    for findings in all {
        let Some(loss) = findings.chosen() else { continue };
        let fits = |other: &&Loss| match stretch_of(loss) {
            Some(stretch) => stretch_of(other) == Some(stretch),
            None => other.archived().is_none() && other.point == loss.point,
        };
        match parts.iter_mut().find(|part| part.losses.iter().any(fits)) {
            Some(part) => {
                part.losses.push(loss);
                part.losses.sort_by_key(|loss| loss.archived().map(|own| own.start.revision));
                part.groups.push(&findings.group);
            }
            None => parts.push(Part { losses: vec![loss], groups: vec![&findings.group] }),
        }
    }
    if let Some(first) = parts.first_mut() {
        let without_loss = all.iter().filter(|findings| findings.chosen().is_none());
        first.groups.extend(without_loss.map(|findings| &findings.group));
    }
    parts
}

/// Returns the selector for all names of the groups, which come from one command line.
fn union(groups: &[&NameGroup]) -> Selector {
    let mut names = groups.iter().flat_map(|group| &group.names);
    let mut selector = names.next().cloned().unwrap_or_default();
    for name in names {
        selector.keys.extend(name.keys.iter().cloned());
        selector.objects.extend(name.objects.iter().cloned());
    }
    selector
}

fn reason_for(loss: &Loss, history: &RemovalHistory) -> String {
    let period = &history.period;
    let mut reason = match loss.archived() {
        Some(deletion) if deletion.is_start_unknown => {
            "an earlier point than the deletion, whose start is unknown".into()
        }
        Some(deletion) => {
            format!("just before the deletion at {}", deletion.start.at.format(TIME_FORMAT))
        }
        None if period.stretches.is_empty() => "the newest snapshot with missing objects".into(),
        None => "the last backup of these objects, because their deletion is not archived".into(),
    };
    if let Some(until) = period.until {
        reason = format!("{reason}; changes are archived up to {} UTC", format_point_time(until));
    }
    reason
}
