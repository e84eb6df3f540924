//! Evaluates a retention policy to decide which snapshots to keep. The functions are pure.
//!
//! The rules apply to each etcd cluster separately. Two clusters that share a cluster name, or one
//! cluster before and after a restore, therefore do not compete for slots. Within a cluster, each
//! rule selects from several groups, so that no snapshot is displaced by one that cannot replace
//! it: all dated snapshots, the healthy ones, the healthy ones that were not imported, those of
//! each lineage that was backed up beside another, and imported ones without a time.
//!
//! A snapshot is kept if any rule selects it. If there is a size limit, the oldest snapshots are
//! then deleted until the rest fit. Held snapshots are never deleted, and neither are the ones that
//! are [`newest::protected`], the end of each lineage, and those named with [`Policy::keeping`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, Datelike, Duration, Timelike, Utc};
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{PruneAction, PruneReason, PruneRule};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterId, SnapshotId, Zone};

use crate::error::{Error, Result};
use crate::holds::HoldState;
use crate::lineages::Lineages;
use crate::newest::{self, Candidate, SnapshotTime};

/// A validated retention policy, with a known time zone and a nonzero size limit, if any.
#[derive(Debug, Clone)]
pub struct Policy {
    retention: Retention,
    zone: Zone,
    /// The snapshots that have the last copy of something, each with the reason to keep it.
    last_copies: Vec<(SnapshotId, String)>,
    /// The snapshots of each lineage that was backed up at the same time as another.
    sides: Vec<BTreeSet<SnapshotId>>,
    /// For each snapshot that has re-encrypted copies, all snapshots with its data.
    copies: BTreeMap<SnapshotId, Arc<[SnapshotId]>>,
}

/// The decision to keep or delete a snapshot, with its reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionVerdict {
    /// The snapshot that the decision applies to.
    pub candidate: Candidate,
    /// Whether to keep or delete the snapshot.
    pub action: PruneAction,
    /// The reasons for the decision. Never empty.
    pub reasons: Vec<PruneReason>,
}

impl RetentionVerdict {
    /// Returns `true` if the snapshot is kept.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.action == PruneAction::Keep
    }
}

impl Policy {
    /// Validates the retention settings. A count or duration of zero disables its rule.
    ///
    /// # Errors
    /// Returns [`Error::BadPolicy`] if the time zone is unknown or the size limit is zero.
    pub fn new(retention: &Retention) -> Result<Self> {
        let bad_policy = |what: String| Error::BadPolicy { what };
        let zone_name = retention.time_zone.as_deref().unwrap_or("UTC");
        let zone = zone_name.parse::<Zone>().map_err(|_| {
            bad_policy(format!("{zone_name:.60} is not a time zone such as UTC or Europe/Berlin"))
        })?;
        if retention.max_total_size.is_some_and(|size| size.0 == 0) {
            return Err(bad_policy("max_total_size must be greater than zero".to_owned()));
        }
        Ok(Self {
            retention: retention.clone(),
            zone,
            last_copies: Vec::new(),
            sides: Vec::new(),
            copies: BTreeMap::new(),
        })
    }

    /// Returns the policy, extended to keep the end of each lineage, which is the only copy of the
    /// data that a rollback or a reset discarded, and to apply its rules to each side of a fork.
    #[must_use]
    pub fn with_lineages(&self, lineages: &Lineages) -> Self {
        let mut policy = self.clone();
        for id in lineages.highest_snapshots() {
            policy.last_copies.insert(0, (id, "highest revision of its lineage".to_owned()));
        }
        for id in lineages.last_snapshots() {
            let reason = "last snapshot before a restore, rollback or reset";
            policy.last_copies.push((id, reason.to_owned()));
        }
        for id in lineages.uncompared_snapshots() {
            let reason = "last snapshot before the secret of the checksums changed";
            policy.last_copies.push((id, reason.to_owned()));
        }
        policy.sides = lineages.concurrent_sides();
        policy
    }

    /// Returns the policy, with each group of `copies` as one snapshot for the keep rules. A rule
    /// keeps the whole group, because each copy may need another decryption key.
    #[must_use]
    pub fn with_copies(mut self, copies: &[Vec<Candidate>]) -> Self {
        for group in copies {
            let ids: Arc<[SnapshotId]> = group.iter().map(|copy| copy.id).collect();
            self.copies.extend(ids.iter().map(|id| (*id, Arc::clone(&ids))));
        }
        self
    }

    /// Returns the snapshots that have the data of `id`, including that one.
    fn copies_of<'a>(&'a self, id: &'a SnapshotId) -> &'a [SnapshotId] {
        self.copies.get(id).map_or(std::slice::from_ref(id), |ids| ids)
    }

    /// Returns the policy, extended to keep `snapshots` for the given reasons, even beyond the size
    /// limit.
    #[must_use]
    pub fn keeping(&self, snapshots: impl IntoIterator<Item = (SnapshotId, String)>) -> Self {
        let mut policy = self.clone();
        policy.last_copies.extend(snapshots);
        policy
    }

    /// Returns `true` if the policy has a keep rule or a size limit, and can therefore delete
    /// snapshots.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.retention.max_total_size.is_some() || self.has_keep_rule()
    }

    /// Returns `true` if any keep rule is enabled. Without one, only the size limit deletes
    /// snapshots.
    fn has_keep_rule(&self) -> bool {
        self.count_based_rules().iter().any(|(count, _)| *count > 0) || self.keep_within().is_some()
    }

    /// Returns each count-based rule with the number of snapshots that it keeps.
    fn count_based_rules(&self) -> [(usize, PruneRule); 6] {
        let rules = &self.retention;
        [
            (rules.keep_last, PruneRule::Last),
            (rules.keep_hourly, PruneRule::Hourly),
            (rules.keep_daily, PruneRule::Daily),
            (rules.keep_weekly, PruneRule::Weekly),
            (rules.keep_monthly, PruneRule::Monthly),
            (rules.keep_yearly, PruneRule::Yearly),
        ]
        .map(|(count, rule)| (count.unwrap_or(0).try_into().unwrap_or(usize::MAX), rule))
    }

    /// Returns the `keep_within` duration, or `None` if the rule is disabled.
    fn keep_within(&self) -> Option<Duration> {
        let span = self.retention.keep_within.as_ref()?.span().0;
        let longest = || Duration::try_days(365_000).unwrap_or(Duration::MAX);
        (!span.is_zero()).then(|| Duration::from_std(span).unwrap_or_else(|_| longest()))
    }
}

/// Decides whether to keep or delete each snapshot, given the repository's current `holds`. Returns
/// the verdicts in order of snapshot ID, newest first.
#[must_use]
pub fn decide(
    policy: &Policy,
    candidates: &[Candidate],
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<RetentionVerdict> {
    let mut snapshots = candidates.to_vec();
    snapshots.sort_unstable_by_key(|candidate| std::cmp::Reverse(candidate.id));
    snapshots.dedup_by_key(|candidate| candidate.id);

    let mut reasons: KeepReasons = BTreeMap::new();
    let protected = protect_snapshots(&mut reasons, policy, &snapshots, holds);

    let mut clusters: BTreeMap<Option<ClusterId>, Vec<Candidate>> = BTreeMap::new();
    for candidate in &snapshots {
        match candidate.taken {
            SnapshotTime::Ahead { .. } => {
                let detail = "dated in the future because a clock was wrong".to_owned();
                add_keep_reason(&mut reasons, candidate.id, PruneRule::Future, detail);
            }
            SnapshotTime::At(_) | SnapshotTime::Unknown => {
                clusters.entry(candidate.cluster_id).or_default().push(*candidate);
            }
        }
    }
    for cluster_snapshots in clusters.values() {
        apply_rules_to_cluster(&mut reasons, policy, cluster_snapshots);
    }

    let first_cluster = snapshots.first().map(|snapshot| snapshot.cluster_id);
    if snapshots.iter().any(|snapshot| Some(snapshot.cluster_id) != first_cluster) {
        for snapshot in &snapshots {
            append_cluster_to_reasons(reasons.get_mut(&snapshot.id), snapshot.cluster_id);
        }
    }

    let kept: BTreeSet<SnapshotId> = reasons.keys().copied().collect();
    let over_limit = select_over_size_limit(policy, &snapshots, &kept, &protected);
    snapshots
        .into_iter()
        .map(|candidate| build_prune_verdict(policy, candidate, &mut reasons, &over_limit, holds))
        .collect()
}

/// Returns the verdict for a snapshot that `new` has replaced: delete it unless it is held.
#[must_use]
pub fn replaced(
    old: &Candidate,
    new: &SnapshotId,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> RetentionVerdict {
    let (action, rule, detail) = match holds.get(&old.id).and_then(HoldState::hold_description) {
        Some(detail) => (PruneAction::Keep, PruneRule::Held, detail),
        None => {
            let detail = format!("replaced by {new}, a re-encrypted copy with the same content");
            (PruneAction::Delete, PruneRule::Replaced, detail)
        }
    };
    RetentionVerdict { candidate: *old, action, reasons: vec![PruneReason::new(rule, detail)] }
}

/// Adds the etcd cluster to each per-cluster reason. Used when the snapshots come from several
/// clusters.
fn append_cluster_to_reasons(
    reasons: Option<&mut Vec<PruneReason>>,
    cluster_id: Option<ClusterId>,
) {
    use PruneRule::{Future, Held, NoRule};
    let cluster_label =
        cluster_id.map_or("an unknown etcd cluster".to_owned(), |id| format!("etcd cluster {id}"));
    for reason in reasons.into_iter().flatten() {
        if !matches!(reason.rule, Future | Held | NoRule) {
            reason.cluster_id = cluster_id;
            reason.rule_detail = cluster_id.map(|_| reason.detail.clone());
            reason.detail.push_str(&format!(" in {cluster_label}"));
        }
    }
}

/// Applies the keep rules to the snapshots of one etcd cluster.
fn apply_rules_to_cluster(
    reasons: &mut KeepReasons,
    policy: &Policy,
    cluster_snapshots: &[Candidate],
) {
    if !policy.has_keep_rule() {
        for candidate in cluster_snapshots {
            add_keep_reason(
                reasons,
                candidate.id,
                PruneRule::NoRule,
                "no keep rule is configured".to_owned(),
            );
        }
        return;
    }

    let mut cluster_snapshots = cluster_snapshots.to_vec();
    newest::sort_by_date(&mut cluster_snapshots);
    let (mut group, undated): (Vec<_>, Vec<_>) =
        cluster_snapshots.into_iter().partition(|snapshot| snapshot.taken.time().is_some());
    apply_keep_rules(reasons, policy, &group);
    apply_keep_rules(reasons, policy, &undated);

    group.retain(|snapshot| snapshot.proof.is_healthy());
    apply_keep_rules(reasons, policy, &group);

    group.retain(|snapshot| !snapshot.imported);
    apply_keep_rules(reasons, policy, &group);

    for side in &policy.sides {
        let mut own = group.clone();
        own.retain(|snapshot| side.contains(&snapshot.id));
        apply_keep_rules(reasons, policy, &own);
    }
}

/// Returns the time that the rules use for a snapshot: the time at which it was taken if known, or
/// else the time of its import.
fn retention_time(candidate: &Candidate) -> DateTime<Utc> {
    candidate.taken.time().unwrap_or_else(|| candidate.id.time())
}

/// The reasons to keep each snapshot. A snapshot without an entry is deleted.
type KeepReasons = BTreeMap<SnapshotId, Vec<PruneReason>>;

/// Adds a reason to keep a snapshot, unless the same rule has already given one.
fn add_keep_reason(reasons: &mut KeepReasons, id: SnapshotId, rule: PruneRule, detail: String) {
    let list = reasons.entry(id).or_default();
    if list.iter().all(|reason| reason.rule != rule) {
        list.push(PruneReason::new(rule, detail));
    }
}

/// Adds reasons for the snapshots that must never be deleted, and returns their IDs.
fn protect_snapshots(
    reasons: &mut KeepReasons,
    policy: &Policy,
    snapshots: &[Candidate],
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> BTreeSet<SnapshotId> {
    for candidate in snapshots {
        if let Some(detail) = holds.get(&candidate.id).and_then(HoldState::hold_description) {
            add_keep_reason(reasons, candidate.id, PruneRule::Held, detail);
        }
    }
    for (id, detail) in newest::protected(snapshots) {
        add_keep_reason(reasons, id, PruneRule::NewestVerified, detail.to_owned());
    }
    // A snapshot reports one reason for each rule. The one that was added last takes precedence.
    for (id, detail) in policy.last_copies.iter().rev() {
        add_keep_reason(reasons, *id, PruneRule::NewestVerified, detail.clone());
    }
    reasons.keys().copied().collect()
}

/// Applies each keep rule to `snapshots`, which must be sorted by date, latest first.
fn apply_keep_rules(reasons: &mut KeepReasons, policy: &Policy, snapshots: &[Candidate]) {
    let mut saves = snapshots.to_vec();
    let mut counted = BTreeSet::new();
    saves.retain(|snapshot| counted.insert(policy.copies_of(&snapshot.id).first().copied()));

    for (count, rule) in policy.count_based_rules() {
        let mut remaining = count;
        let mut previous_bucket = None;
        for (index, candidate) in saves.iter().enumerate() {
            if remaining == 0 {
                break;
            }
            let (bucket, detail) =
                retention_time_bucket(rule, &policy.zone, retention_time(candidate), index);
            if previous_bucket.replace(bucket) != Some(bucket) {
                remaining -= 1;
                for id in policy.copies_of(&candidate.id) {
                    add_keep_reason(reasons, *id, rule, detail.clone());
                }
            }
        }
    }

    let (Some(keep_within), Some(newest)) = (policy.keep_within(), snapshots.first()) else {
        return;
    };
    // Measure from the newest snapshot rather than from now, so that the last snapshots do not
    // expire when backups stop.
    for candidate in snapshots {
        if retention_time(newest).signed_duration_since(retention_time(candidate)) <= keep_within {
            let span = Span(keep_within.to_std().unwrap_or_default());
            add_keep_reason(
                reasons,
                candidate.id,
                PruneRule::Within,
                format!("within {span} of the newest snapshot"),
            );
        }
    }
}

/// Returns the time bucket that a snapshot falls into under `rule`, as a comparable pair of numbers
/// and a description. Under `keep_last`, each `index` is its own bucket.
fn retention_time_bucket(
    rule: PruneRule,
    zone: &Zone,
    time: DateTime<Utc>,
    index: usize,
) -> ((i64, i64), String) {
    let local = zone.local(time);
    let day = i64::from(local.num_days_from_ce());
    let format_time = |format: &str| local.format(format).to_string();
    match rule {
        PruneRule::Hourly => {
            // Include the UTC offset, so that the hour repeated at the end of daylight saving time
            // forms two buckets.
            let offset = i64::from(local.offset().local_minus_utc());
            let bucket = (day * 24 + i64::from(local.hour()), offset);
            (bucket, format!("hourly snapshot for {}", format_time("%Y-%m-%d %H:00%:z")))
        }
        PruneRule::Daily => ((day, 0), format!("daily snapshot for {}", format_time("%Y-%m-%d"))),
        PruneRule::Weekly => {
            let week = local.iso_week();
            let bucket = (i64::from(week.year()), i64::from(week.week()));
            (bucket, format!("weekly snapshot for {}", format_time("%G-W%V")))
        }
        PruneRule::Monthly => {
            let bucket = (i64::from(local.year()), i64::from(local.month()));
            (bucket, format!("monthly snapshot for {}", format_time("%Y-%m")))
        }
        PruneRule::Yearly => {
            ((i64::from(local.year()), 0), format!("yearly snapshot for {}", format_time("%Y")))
        }
        _ => {
            let position = i64::try_from(index).unwrap_or(i64::MAX).saturating_add(1);
            ((position, 0), format!("recent snapshot #{position}"))
        }
    }
}

/// Returns the snapshots to delete, starting with the oldest, so that the kept ones fit within the
/// size limit.
fn select_over_size_limit(
    policy: &Policy,
    snapshots: &[Candidate],
    kept: &BTreeSet<SnapshotId>,
    protected: &BTreeSet<SnapshotId>,
) -> BTreeSet<SnapshotId> {
    let mut to_delete = BTreeSet::new();
    let Some(limit) = policy.retention.max_total_size else { return to_delete };

    let mut snapshots = snapshots.to_vec();
    snapshots.sort_by_key(|candidate| {
        let is_ahead = matches!(candidate.taken, SnapshotTime::Ahead { .. });
        std::cmp::Reverse((is_ahead, retention_time(candidate), candidate.id))
    });

    let kept_snapshots = || snapshots.iter().filter(|candidate| kept.contains(&candidate.id));
    let mut total =
        kept_snapshots().fold(0u128, |sum, candidate| sum + u128::from(candidate.stored_size));
    for candidate in kept_snapshots().rev() {
        if total <= u128::from(limit.0) {
            break;
        }
        if !protected.contains(&candidate.id) {
            total -= u128::from(candidate.stored_size);
            to_delete.insert(candidate.id);
        }
    }
    to_delete
}

/// Builds the final verdict for a snapshot from its keep reasons, the size limit and its hold.
fn build_prune_verdict(
    policy: &Policy,
    candidate: Candidate,
    reasons: &mut KeepReasons,
    over_limit: &BTreeSet<SnapshotId>,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> RetentionVerdict {
    let mut snapshot_reasons = reasons.remove(&candidate.id).unwrap_or_default();
    let mut action = PruneAction::Keep;
    if over_limit.contains(&candidate.id) {
        let size = policy.retention.max_total_size.unwrap_or_default();
        let detail = format!("total snapshot size exceeds {size}");
        snapshot_reasons = vec![PruneReason::new(PruneRule::MaxTotalSize, detail)];
        action = PruneAction::Delete;
    } else if snapshot_reasons.is_empty() {
        let detail = "not matched by any keep rule".to_owned();
        snapshot_reasons.push(PruneReason::new(PruneRule::Unneeded, detail));
        action = PruneAction::Delete;
    }

    if let Some(detail) = holds.get(&candidate.id).and_then(HoldState::expired) {
        snapshot_reasons.push(PruneReason::new(PruneRule::HoldExpired, detail));
    }
    RetentionVerdict { candidate, action, reasons: snapshot_reasons }
}

#[cfg(test)]
mod tests;
