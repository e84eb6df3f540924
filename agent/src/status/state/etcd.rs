//! Tracks the state of etcd: members, quorum, alarms, quota and certificates. Also tracks clock
//! skew.

use std::collections::BTreeSet;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::survey::parse_alarm;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::report::{CertificateStatus, QuotaStatus};
use etcdr_schemas::{ClusterId, Quorum};
use etcdr_upkeep::maintenance::ObservedMember;

use super::super::conditions as kinds;
use super::super::conditions::WarningCause;
use super::{MAX_LIST_ENTRIES, ObservedState, member_display_name};
use crate::event::{ListedSnapshot, cluster_of};

impl ObservedState {
    /// Records the result of polling the members, and raises or clears the conditions of each
    /// member.
    pub(super) fn update_members(&mut self, members: &[ObservedMember], now: DateTime<Utc>) {
        let responds = |members: &[ObservedMember]| {
            members.iter().find(|member| member.own).map(|member| member.state.is_ok())
        };
        if responds(members) == Some(true) && responds(&self.members) == Some(false) {
            self.forget_etcd_failures();
        }
        self.members = members.iter().take(MAX_LIST_ENTRIES).cloned().collect();
        self.members_polled_at = Some(now);

        // Forget members that have left the cluster.
        let ids: BTreeSet<String> = members.iter().map(|member| member.id.to_string()).collect();
        for kind in [
            &kinds::MEMBER_DOWN,
            &kinds::LOCAL_MEMBER_DOWN,
            &kinds::MEMBER_ERRORS,
            &kinds::DEFRAGMENT_FAILED,
        ] {
            self.active_warnings.retain_subjects(kind, |subject| ids.contains(subject));
        }
        self.inconsistent_members.retain(|id| members.iter().any(|member| member.id == *id));

        self.local_cluster_id = cluster_of(members).or(self.local_cluster_id);
        self.detect_rollback(now);

        let local = self.members.iter().find(|member| member.own);
        let access_problem = local.and_then(ObservedMember::access_problem);
        match access_problem {
            Some(cause) => {
                let text = format!("The agent has no access to etcd: {cause}");
                self.active_warnings.raise(&kinds::LOCAL_MEMBER_NO_ACCESS, "", text, now);
                self.active_warnings.clear_kind(&kinds::LOCAL_MEMBER_DOWN);
            }
            None => self.active_warnings.clear_kind(&kinds::LOCAL_MEMBER_NO_ACCESS),
        }
        self.update_member_conditions(now);
    }

    /// Clears the snapshot failures that an outage of etcd caused, because it has ended. If a
    /// missed snapshot matters, the age of the backups shows that.
    fn forget_etcd_failures(&mut self) {
        self.active_warnings.clear_cause(&kinds::SNAPSHOT_FAILED, WarningCause::EtcdFailure);
    }

    /// Raises or clears the conditions that result from each member's response.
    fn update_member_conditions(&mut self, now: DateTime<Utc>) {
        let all_unreachable = self.members.iter().all(|member| member.state.is_err());
        let all_of_several_unreachable = all_unreachable && self.members.len() > 1;
        for member in &self.members {
            let name = member_display_name(member);
            match &member.state {
                Ok(state) => {
                    self.active_warnings.clear(&kinds::MEMBER_DOWN, member.id);
                    self.active_warnings.clear(&kinds::LOCAL_MEMBER_DOWN, member.id);
                    // Alarms are reported by a separate warning.
                    let errors = state.errors.iter().filter(|error| parse_alarm(error).is_none());
                    let errors: Vec<&str> = errors.map(String::as_str).collect();
                    if errors.is_empty() {
                        self.active_warnings.clear(&kinds::MEMBER_ERRORS, member.id);
                    } else {
                        let text = format!("Member {name} reports: {}", errors.join("; "));
                        let only_lacks_leader =
                            errors.iter().all(|error| error.contains("no leader"));
                        let cause = only_lacks_leader.then_some(WarningCause::NoQuorum);
                        self.active_warnings.raise_with_cause(
                            &kinds::MEMBER_ERRORS,
                            member.id,
                            text,
                            cause,
                            now,
                        );
                    }
                }
                Err(_) if member.access_problem().is_some() => {}
                Err(error) if member.own && all_of_several_unreachable => {
                    let text = format!("All etcd members are unreachable. Local member: {error}");
                    let advice = kinds::no_member_advice();
                    self.active_warnings.raise_with_advice(
                        &kinds::LOCAL_MEMBER_DOWN,
                        member.id,
                        text,
                        advice,
                        now,
                    );
                }
                Err(error) => {
                    let (kind, cause) = if member.own {
                        (&kinds::LOCAL_MEMBER_DOWN, WarningCause::LocalMemberDown)
                    } else if all_unreachable {
                        // A total outage is reported once, by the local member's warning.
                        (&kinds::MEMBER_DOWN, WarningCause::EtcdFailure)
                    } else {
                        (&kinds::MEMBER_DOWN, WarningCause::OtherMemberDown)
                    };
                    let text = format!("Member {name} is unreachable: {error}");
                    self.active_warnings.raise_with_cause(kind, member.id, text, Some(cause), now);
                }
            }
        }
    }

    /// Detects a rollback by comparing the leader's revision with the revisions of the snapshots.
    ///
    /// This reveals a cluster that was started on empty or outdated disks long before its next
    /// snapshot would.
    fn detect_rollback(&mut self, now: DateTime<Utc>) {
        let states = self.members.iter().filter_map(|member| member.state.as_ref().ok());
        let leader = states.into_iter().find(|state| state.is_leader());
        let (Some(leader), Some(cluster_id)) = (leader, self.local_cluster_id) else { return };

        let revision = leader.revision;
        let live = State::new(Some(cluster_id), revision, None).current();
        let loss = self.snapshot_history.lineages().loss_before_live(&live, now);
        let snapshot_ahead = loss.map(|loss| loss.last);
        let previous = std::mem::replace(&mut self.suspected_rollback, snapshot_ahead);
        let confirmed = loss.filter(|_| previous == snapshot_ahead);
        self.confirmed_rollback = confirmed.map(|loss| (loss, revision));
    }

    pub(super) fn update_quorum(&mut self, quorum: Option<Quorum>, now: DateTime<Utc>) {
        self.quorum = quorum;
        let Some(lost_quorum) = quorum.filter(|quorum| !quorum.held) else {
            return self.active_warnings.clear_kind(&kinds::NO_QUORUM);
        };

        let unreachable = self.members.iter().filter(|member| member.state.is_err());
        let unreachable: Vec<String> = unreachable.map(member_display_name).collect();
        let text = match unreachable.as_slice() {
            [] => format!("The cluster has {lost_quorum}."),
            _ => format!("The cluster has {lost_quorum}. Unreachable: {}.", unreachable.join(", ")),
        };
        self.active_warnings.raise(&kinds::NO_QUORUM, "", text, now);
    }

    /// Raises a hash mismatch condition for each inconsistent member, and clears it for all others.
    pub(super) fn raise_hash_mismatch(&mut self, when: &str, now: DateTime<Utc>) {
        let inconsistent_members = &self.inconsistent_members;
        let is_inconsistent =
            |subject: &str| inconsistent_members.iter().any(|id| id.to_string() == subject);
        self.active_warnings.retain_subjects(&kinds::HASH_MISMATCH, is_inconsistent);

        for id in inconsistent_members {
            let member = self.members.iter().find(|member| member.id == *id);
            let name = member.map_or_else(|| id.to_string(), member_display_name);
            let text = format!(
                "Hash mismatch: the data of member {name} differed from the majority {when}."
            );
            self.active_warnings.raise(&kinds::HASH_MISMATCH, id, text, now);
        }
    }
}

// etcd alarms.

impl ObservedState {
    pub(super) fn update_alarms(&mut self, alarms: &[Alarm], now: DateTime<Utc>) {
        self.alarms = alarms.iter().take(MAX_LIST_ENTRIES).cloned().collect();
        let subject_of = |alarm: &Alarm| format!("{} {}", alarm.member_id, alarm.kind);
        let active: BTreeSet<String> = self.alarms.iter().map(subject_of).collect();
        self.active_warnings
            .retain_subjects(&kinds::ETCD_ALARM, |subject| active.contains(subject));

        for alarm in &self.alarms {
            let member = self.members.iter().find(|member| member.id == alarm.member_id);
            let name = member.map_or_else(|| alarm.member_id.to_string(), member_display_name);
            let text = if alarm.is_no_space() {
                format!("etcd is refusing writes: member {name} has raised a NOSPACE alarm.")
            } else {
                format!("Member {name} has raised a {} alarm.", alarm.kind)
            };
            self.active_warnings.raise_with_advice(
                &kinds::ETCD_ALARM,
                subject_of(alarm),
                text,
                alarm.advice(),
                now,
            );
        }
    }
}

// The quota forecast.

/// The remaining time below which the quota warning reads "within an hour".
const QUOTA_IMMINENT_THRESHOLD: Duration = Duration::from_secs(3600);
/// The share of the quota from which the database is nearly full, however slowly it grows.
const NEARLY_FULL_PERCENT: u64 = 90;

impl ObservedState {
    pub(super) fn update_quota(
        &mut self,
        quota: u64,
        size: u64,
        left: Option<Duration>,
        now: DateTime<Utc>,
    ) {
        let seconds_left = left.map(|left| left.as_secs());
        self.quota = Some(QuotaStatus { quota, size, seconds_left, at: now });

        self.active_warnings.clear_kind(&kinds::QUOTA_NEAR);
        if let Some(left) = left.filter(|left| *left < self.limits.quota_warning) {
            let when = if left < QUOTA_IMMINENT_THRESHOLD {
                "within an hour".to_owned()
            } else {
                format!("in {} h", left.as_secs() / 3600)
            };
            let text = format!(
                "The database is projected to reach its quota {when}. etcd will then refuse \
                 writes."
            );
            self.active_warnings.raise(&kinds::QUOTA_NEAR, "", text, now);
        } else if let Some(percent) = size.saturating_mul(100).checked_div(quota)
            && percent >= NEARLY_FULL_PERCENT
        {
            let text = format!(
                "The database has reached {percent}% of its quota. At 100%, etcd refuses writes."
            );
            self.active_warnings.raise(&kinds::QUOTA_NEAR, "", text, now);
        }
    }
}

// Clock skew between this host and the storage backend.

/// The clock skew at which a warning is raised. Skew matters because locks are taken over after a
/// minute.
const CLOCK_SKEW_WARNING_SECONDS: u64 = 10;
/// The clock skew at which the warning becomes urgent. Timestamps this far in the future are not
/// trusted.
const CLOCK_SKEW_URGENT_SECONDS: u64 = 300;

impl ObservedState {
    pub(super) fn update_clock_skew(&mut self, seconds: i64, now: DateTime<Utc>) {
        self.clock_skew = TimeDelta::try_seconds(seconds).unwrap_or_default();
        let abs_seconds = seconds.unsigned_abs();
        let kind = match abs_seconds {
            0..CLOCK_SKEW_WARNING_SECONDS => {
                return self.active_warnings.clear_kind(&kinds::CLOCK_SKEW);
            }
            CLOCK_SKEW_WARNING_SECONDS..CLOCK_SKEW_URGENT_SECONDS => &kinds::CLOCK_SKEW,
            CLOCK_SKEW_URGENT_SECONDS.. => &kinds::CLOCK_WRONG,
        };

        let amount = match abs_seconds {
            0..120 => format!("{abs_seconds} s"),
            _ => format!("{} min", abs_seconds.saturating_add(30) / 60),
        };
        let direction = if seconds > 0 { "ahead of" } else { "behind" };
        let text = format!("This host's clock is {amount} {direction} the storage backend's.");
        self.active_warnings.raise(kind, "", text, now);
    }
}

// Certificate expiry.

/// The time before a certificate expires at which a warning is raised.
const CERT_EXPIRY_WARNING_PERIOD: TimeDelta = TimeDelta::days(30);

impl ObservedState {
    pub(super) fn update_certificates(
        &mut self,
        certificates: &[CertificateStatus],
        now: DateTime<Utc>,
    ) {
        // Connections that were already open may have outlived the expired certificate.
        let has_expired = |all: &[CertificateStatus]| all.iter().any(|it| it.expires_at <= now);
        if has_expired(&self.certificates) && !has_expired(certificates) {
            self.forget_etcd_failures();
        }
        self.certificates = certificates.to_vec();
        let is_in_use =
            |name: &str| certificates.iter().any(|certificate| certificate.name == name);
        for kind in [&kinds::CERTIFICATE_EXPIRING, &kinds::CERTIFICATE_EXPIRED] {
            self.active_warnings.retain_subjects(kind, is_in_use);
        }

        for CertificateStatus { name, file, expires_at } in certificates {
            let date = expires_at.format("%Y-%m-%d %H:%M UTC");
            let is_expired = *expires_at <= now;
            let expires_soon = *expires_at - now < CERT_EXPIRY_WARNING_PERIOD;

            if is_expired {
                let text = format!("The {name} certificate at {file} expired on {date}.");
                self.active_warnings.raise(&kinds::CERTIFICATE_EXPIRED, name, text, now);
            } else {
                self.active_warnings.clear(&kinds::CERTIFICATE_EXPIRED, name);
            }

            if expires_soon && !is_expired {
                let text = format!("The {name} certificate at {file} expires on {date}.");
                self.active_warnings.raise(&kinds::CERTIFICATE_EXPIRING, name, text, now);
            } else {
                self.active_warnings.clear(&kinds::CERTIFICATE_EXPIRING, name);
            }
        }
    }
}

// The etcd clusters that are backed up under this cluster name.

impl ObservedState {
    /// Returns the etcd clusters whose snapshots are interleaved under this cluster name, or an
    /// empty list if the local cluster is known not to be one of them.
    pub(in crate::status) fn clusters_sharing_name(&self) -> Vec<ClusterId> {
        let live = &self.snapshot_history.clusters().interleaved;
        let is_affected = self.local_cluster_id.is_none_or(|local_id| live.contains(&local_id));
        live.iter().copied().filter(|_| is_affected).collect()
    }

    /// Updates the time of the last full consistency check from this cluster's listed snapshots.
    pub(super) fn update_last_consistency_check(
        &mut self,
        snapshots: &[ListedSnapshot],
        now: DateTime<Utc>,
    ) {
        let local_snapshots = snapshots.iter().filter(|snapshot| {
            self.local_cluster_id
                .is_none_or(|local_id| snapshot.candidate.cluster_id == Some(local_id))
        });
        let check_times = local_snapshots.filter_map(|snapshot| snapshot.compared_at);
        let newest = check_times.filter(|time| *time <= now).max();
        self.last_consistency_check_at = self.last_consistency_check_at.max(newest);
    }

    /// Raises a condition if the last listing shows another etcd cluster under this cluster name,
    /// and clears it otherwise.
    pub(super) fn check_for_multiple_clusters(&mut self, now: DateTime<Utc>) {
        let live = self.clusters_sharing_name();
        if live.is_empty() {
            return self.active_warnings.clear_kind(&kinds::MULTIPLE_CLUSTERS);
        }

        let describe = |id: &ClusterId| {
            if self.local_cluster_id == Some(*id) {
                format!("{id} (this one)")
            } else {
                id.to_string()
            }
        };
        let ids: Vec<_> = live.iter().map(describe).collect();
        let text =
            format!("Multiple etcd clusters are backed up under this name: {}.", ids.join(", "));
        self.active_warnings.raise(&kinds::MULTIPLE_CLUSTERS, "", text, now);
    }
}
