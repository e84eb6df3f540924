//! Monitors the etcd members, their alarms, the schedules and the TLS certificates.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chrono::DateTime;
use etcdr_node::{Metrics, certificate_expires, server_certificate_expires};
use etcdr_platform::member_record::NodeFolder;
use etcdr_repository::Lineage;
use etcdr_schemas::config::{Config, NodeConfig};
use etcdr_schemas::report::CertificateStatus;
use etcdr_schemas::{MemberId, Quorum};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::Schedule;
use etcdr_upkeep::maintenance::plan::Forecast;
use etcdr_upkeep::maintenance::{Members, ObservedMember, Probe, ProbeError, quorum_of};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::{SharedState, heartbeat};
use crate::claims::{self, LockParameters};
use crate::event::{Event, ScheduleState};
use crate::maintenance;

/// The interval at which the next run times are recomputed.
const SCHEDULE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for reading the local member's metrics.
const MEMBER_METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for probing all members, which are queried concurrently.
const MEMBER_PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Probes the members and forecasts the quota periodically, until the agent stops. In between, it
/// probes the members for each status request.
pub(super) async fn watch_members(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut forecast = Forecast::default();
    let mut requests = shared.upkeep.member_probes.subscribe();
    let mut next_poll = Instant::now();
    while !*stop.borrow() {
        let answered = *requests.borrow_and_update();
        let is_periodic = Instant::now() >= next_poll;
        let members = probe_members(&shared).await;
        shared.upkeep.member_probes.finish(answered);

        if is_periodic {
            report_quota_forecast(&shared, &members, &mut forecast).await;
            next_poll = Instant::now() + shared.settings().config.maintenance.every.0;
        }
        tokio::select! {
            () = sleep_until(next_poll) => {}
            _ = requests.changed() => {}
            _ = stop.changed() => {}
        }
    }
}

/// Emits the state and next run time of each schedule whenever they change.
pub(super) async fn watch_schedules(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut previous = Vec::new();
    while !*stop.borrow() {
        let current = schedule_states(&shared);
        if current != previous {
            shared.emit_event(&Event::Schedules(current.clone()));
            previous = current;
        }
        tokio::select! {
            () = sleep(SCHEDULE_CHECK_INTERVAL) => {}
            _ = stop.changed() => {}
        }
    }
}

/// Queries the status and alarms of all members, emits the results, and returns the members.
async fn probe_members(shared: &SharedState) -> Vec<ObservedMember> {
    let previous = shared.members.borrow().clone();
    let probe_number =
        shared.reported_health.lock().map_or(0, |mut reported| reported.start_probe());

    let probe = async {
        let members = Members::new(shared.settings().own_member()?);
        Ok::<_, etcdr_setup::Error>(members.probe(&previous).await?)
    };
    let reason = match tokio::time::timeout(MEMBER_PROBE_TIMEOUT, probe).await {
        Ok(Ok(Probe { members, alarms })) => {
            let members = publish_member_status(shared, probe_number, members);
            shared.emit_event(&Event::Alarms(alarms));
            return members;
        }
        Ok(Err(error)) => ProbeError::from(&error),
        Err(_) => {
            ProbeError::Unreachable(format!("timed out after {} s", MEMBER_PROBE_TIMEOUT.as_secs()))
        }
    };

    // The local member did not respond. Probe the others at their previously known addresses.
    let members = match shared.settings().own_member() {
        Ok(local) if !previous.is_empty() => {
            Members::new(local).probe_others(previous, &reason).await
        }
        _ => vec![unknown_local_member(reason)],
    };
    publish_member_status(shared, probe_number, members)
}

/// Stores and emits the members' status and any changes, unless a newer probe has already finished.
/// Returns the members whose IDs are known.
fn publish_member_status(
    shared: &SharedState,
    probe_number: u64,
    members: Vec<ObservedMember>,
) -> Vec<ObservedMember> {
    if !shared.reported_health.lock().is_ok_and(|mut reported| reported.accept_probe(probe_number))
    {
        return members.into_iter().filter(|member| member.id != UNKNOWN_MEMBER_ID).collect();
    }

    shared.update_cluster_id(&members);
    heartbeat::record_revision(shared, &members);
    let quorum = quorum_of(&members);
    shared.emit_event(&Event::Members(members.clone()));
    shared.emit_event(&Event::Quorum(quorum));

    let changes = shared
        .reported_health
        .lock()
        .map(|mut reported| reported.update_and_list_changes(&members, quorum));
    for event in &changes.unwrap_or_default() {
        shared.emit_event(event);
    }

    // The placeholder has no address, so it cannot be used to reach other members.
    let known_members: Vec<_> =
        members.into_iter().filter(|member| member.id != UNKNOWN_MEMBER_ID).collect();
    shared.members.send_replace(known_members.clone());
    known_members
}

/// The placeholder ID of a member that has never responded.
const UNKNOWN_MEMBER_ID: MemberId = MemberId(0);

/// Returns a placeholder for the local member, for use while no member has ever responded.
fn unknown_local_member(reason: ProbeError) -> ObservedMember {
    ObservedMember {
        id: UNKNOWN_MEMBER_ID,
        name: "unknown".to_owned(),
        own: true,
        voter: true,
        client_urls: Vec::new(),
        state: Err(reason),
    }
}

/// Probes the members, and returns the parameters with which this agent competes for a lock.
pub(super) async fn resolve_lock_parameters(
    shared: &SharedState,
    settings: &Settings,
) -> LockParameters {
    let members = probe_members(shared).await;
    let local_member = members.iter().find(|member| member.own).map(|member| member.id);
    // Rank by the current status. With stale data, the agents could disagree about the order.
    let rank = claims::agent_rank(&members, local_member, settings.config.capture.max_lag);
    LockParameters {
        agent_rank: rank,
        peers_inactive_since: shared.peer_inactivity.inactive_since(rank),
        local_member,
        takeover_period: settings.config.agent.takeover.0,
    }
}

/// Returns the cluster name and the etcd cluster ID, and probes the members first if the ID is
/// unknown. The ID remains `None` if no member responds.
pub(super) async fn resolve_cluster_identity(shared: &SharedState) -> Lineage {
    if shared.cluster_identity().cluster_id.is_none() {
        probe_members(shared).await;
    }
    shared.cluster_identity()
}

/// Returns the parameters for a lock that no other agent competes for.
pub(super) fn uncontended_lock_parameters(
    shared: &SharedState,
    settings: &Settings,
) -> LockParameters {
    let members = shared.members.borrow();
    LockParameters {
        agent_rank: 0,
        peers_inactive_since: Instant::now(),
        local_member: members.iter().find(|member| member.own).map(|member| member.id),
        takeover_period: settings.config.agent.takeover.0,
    }
}

/// Records the size of the largest member database, and emits a forecast of when it will reach the
/// quota.
async fn report_quota_forecast(
    shared: &SharedState,
    members: &[ObservedMember],
    forecast: &mut Forecast,
) {
    let sizes = members.iter().filter_map(|member| Some(member.state.as_ref().ok()?.db_size));
    let Some(size) = sizes.max() else { return };
    forecast.observe((shared.clock)(), size);

    let settings = shared.settings();
    let configured = settings.config.maintenance.quota.map(|quota| quota.0);
    let quota = match (configured, settings.own_member()) {
        (None, Ok(local)) => {
            let url = settings.config.etcd.metrics_url.as_deref();
            // Any member can raise the alarm for the whole cluster.
            let quotas = members.iter().filter_map(|member| member.state.as_ref().ok()?.quota);
            let request = Metrics::quota(quotas.min(), &local, url);
            tokio::time::timeout(MEMBER_METRICS_TIMEOUT, request).await.unwrap_or(None)
        }
        (configured, _) => configured,
    };

    if let Some(event) = maintenance::quota(forecast, quota) {
        shared.emit_event(&event);
    }
}

/// Returns the pause state and next run time of each schedule.
pub(super) fn schedule_states(shared: &SharedState) -> Vec<ScheduleState> {
    let settings = shared.settings();
    let now = (shared.clock)();
    let schedules = settings.config.schedules.iter().map(|config| {
        let paused_for_all = shared.cluster_pause(&config.name);
        let paused = shared.is_paused_locally(&config.name) || paused_for_all.is_some();
        let schedule = Schedule::parse(config, &settings.config.cluster).ok();
        let next = schedule
            .filter(|_| !paused)
            .and_then(|schedule| schedule.next_after(now).map(|tick| schedule.fires_at(tick)));
        let name = config.name.clone();
        let cron = config.cron.clone();
        ScheduleState { name, cron, next, paused, paused_for_all }
    });
    schedules.collect()
}

// Deduplication of health events. A member outage or a quorum loss produces one event when it
// starts and one when it ends, regardless of how often the members are probed.

/// The ongoing member outages and quorum loss for which events have been emitted.
#[derive(Debug, Default)]
pub(super) struct ReportedClusterHealth {
    unreachable_members: BTreeSet<MemberId>,
    is_quorum_lost: bool,
    /// The number of probes that have been started.
    probes_started: u64,
    /// The sequence number of the newest probe whose result was accepted.
    newest_accepted_probe: u64,
}

impl ReportedClusterHealth {
    /// Returns the sequence number for a new probe.
    pub(super) const fn start_probe(&mut self) -> u64 {
        self.probes_started += 1;
        self.probes_started
    }

    /// Accepts a probe's result and returns `true`, unless a newer probe was already accepted.
    /// Probes run concurrently, so an older probe can finish last with outdated data.
    pub(super) const fn accept_probe(&mut self, probe_number: u64) -> bool {
        let is_newest = probe_number > self.newest_accepted_probe;
        if is_newest {
            self.newest_accepted_probe = probe_number;
        }
        is_newest
    }

    /// Records the current health, and returns an event for each change since the previous call.
    pub(super) fn update_and_list_changes(
        &mut self,
        members: &[ObservedMember],
        quorum: Option<Quorum>,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        self.unreachable_members.retain(|id| members.iter().any(|member| member.id == *id));

        for member in members {
            match &member.state {
                Ok(_) => {
                    if self.unreachable_members.remove(&member.id) {
                        events.push(Event::MemberBack { member: member.clone() });
                    }
                }
                Err(reason) => {
                    if self.unreachable_members.insert(member.id) {
                        let member = member.clone();
                        let reason = reason.to_string();
                        events.push(Event::MemberSilent { member, reason });
                    }
                }
            }
        }

        if let Some(quorum) = quorum.filter(|quorum| quorum.held == self.is_quorum_lost) {
            self.is_quorum_lost = !quorum.held;
            events.push(Event::QuorumChanged(quorum));
        }
        events
    }
}

/// Tracks how long the agents that have priority over this agent have been inactive.
#[derive(Debug, Default)]
pub(super) struct PeerInactivityTracker(Mutex<PeerInactivityState>);

#[derive(Debug, Default)]
struct PeerInactivityState {
    /// This agent's rank at the last query.
    last_agent_rank: usize,
    /// The start of the current period of inactivity, or `None` if it has not been measured yet.
    since: Option<Instant>,
}

impl PeerInactivityTracker {
    /// Returns the time since which no other agent has been active.
    ///
    /// The period starts now if none is being measured, or if more agents have priority than at the
    /// last call. Until then this agent may have won every run, so those agents had no chance to
    /// act.
    pub(super) fn inactive_since(&self, rank: usize) -> Instant {
        let Ok(mut state) = self.0.lock() else { return Instant::now() };
        if rank > state.last_agent_rank {
            state.since = None;
        }
        state.last_agent_rank = rank;
        *state.since.get_or_insert_with(Instant::now)
    }

    /// Records that another agent is active, which ends the period of inactivity.
    pub(super) fn record_activity(&self) {
        if let Ok(mut state) = self.0.lock() {
            state.since = None;
        }
    }
}

// Expiry of the certificates that this host presents: the agent's client certificate, etcd's server
// certificate, and the peer certificate of a supervised member.

/// The interval at which the certificates are read, so that a rotation is noticed.
const CERTIFICATE_READ_INTERVAL: Duration = Duration::from_secs(10);

/// The interval at which unchanged certificates are reported again, because their expiry draws
/// closer.
const CERTIFICATE_REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The name of etcd's server certificate in the status and the metrics.
const SERVER_CERTIFICATE: &str = "server";

/// Emits the certificates' status hourly and whenever it changes, and logs each certificate that
/// expires.
pub(super) async fn watch_certificates(shared: Arc<SharedState>, mut stop: watch::Receiver<bool>) {
    let mut previous_certificates = Vec::new();
    let mut previous_expired: Vec<CertificateStatus> = Vec::new();
    let mut emitted_at = Instant::now();

    while !*stop.borrow() {
        let settings = shared.settings();
        let mut certificates = read_certificates(&settings.config);
        if certificates.iter().all(|certificate| certificate.name != SERVER_CERTIFICATE) {
            certificates.extend(tokio::select! {
                presented = presented_certificate(&settings, &previous_certificates) => presented,
                _ = stop.changed() => return,
            });
        }
        let now = (shared.clock)();

        let expired: Vec<_> = certificates
            .iter()
            .filter(|certificate| certificate.expires_at <= now)
            .cloned()
            .collect();
        for CertificateStatus { name, file, expires_at: at } in &expired {
            if previous_expired.iter().all(|previous| previous.file != *file) {
                let next = "Replace the certificate file. No restart is needed.";
                tracing::error!(name, file, %at, next, "a certificate has expired");
            }
        }

        let has_changed = certificates != previous_certificates || expired != previous_expired;
        let is_report_due =
            emitted_at.elapsed() > CERTIFICATE_REPORT_INTERVAL && !certificates.is_empty();
        if has_changed || is_report_due {
            emitted_at = Instant::now();
            shared.emit_event(&Event::Certificates(certificates.clone()));
            previous_certificates = certificates;
            previous_expired = expired;
        }

        tokio::select! {
            () = sleep(CERTIFICATE_READ_INTERVAL) => {}
            _ = stop.changed() => {}
        }
    }
}

/// Returns the certificate that the local member presents or, while it is down, last presented.
async fn presented_certificate(
    settings: &Settings,
    previous: &[CertificateStatus],
) -> Option<CertificateStatus> {
    let member = settings.own_member().ok()?;
    let Some(expiry_seconds) = server_certificate_expires(&member).await else {
        return previous.iter().find(|certificate| certificate.file == member.endpoint).cloned();
    };
    Some(CertificateStatus {
        name: SERVER_CERTIFICATE.to_owned(),
        file: member.endpoint,
        expires_at: DateTime::from_timestamp(expiry_seconds, 0)?,
    })
}

/// Reads the expiry times of the configured certificates. Skips unreadable files, because the code
/// that uses them reports the error.
fn read_certificates(config: &Config) -> Vec<CertificateStatus> {
    let [server, peer] = member_certificate_paths(&config.node);
    let files =
        [("client", config.etcd.cert.clone()), (SERVER_CERTIFICATE, server), ("peer", peer)];
    let certificates = files.into_iter().filter_map(|(name, file)| {
        let file = file?;
        let expiry_seconds = certificate_expires(Path::new(&file)).ok()?;
        let expires_at = DateTime::from_timestamp(expiry_seconds, 0)?;
        Some(CertificateStatus { name: name.to_owned(), file, expires_at })
    });
    certificates.collect()
}

/// Returns the paths of etcd's server and peer certificates, in that order.
fn member_certificate_paths(node: &NodeConfig) -> [Option<String>; 2] {
    if node.config_file.is_none() {
        let flag = |name: &str| node.flags.get(name).map(ToString::to_string);
        return [flag("cert-file"), flag("peer-cert-file")];
    }

    // etcd ignores its flags if it has a configuration file. Read the file that the supervisor
    // started it with.
    let file = NodeFolder::new(&node.state_dir).etcd_settings().ok().flatten().unwrap_or_default();
    let cert_file = |section: &str| file[section]["cert-file"].as_str().map(str::to_owned);
    [cert_file("client-transport-security"), cert_file("peer-transport-security")]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn member(id: u64, is_reachable: bool) -> ObservedMember {
        let state = if is_reachable {
            Ok(etcdr_node::Status::default())
        } else {
            Err(ProbeError::Unreachable("refused".to_owned()))
        };
        ObservedMember {
            id: MemberId(id),
            name: format!("m{id}"),
            own: id == 1,
            voter: true,
            client_urls: Vec::new(),
            state,
        }
    }

    #[test]
    fn each_health_change_is_reported_once() {
        let mut reported = ReportedClusterHealth::default();
        let quorum = |held| Some(Quorum { held, answering: 1, voters: 3 });
        let mut event_names = |members: &[ObservedMember], quorum| -> Vec<&'static str> {
            let events = reported.update_and_list_changes(members, quorum);
            let name = |event: &Event| match event {
                Event::MemberSilent { .. } => "silent",
                Event::MemberBack { .. } => "back",
                Event::QuorumChanged(quorum) if quorum.held => "quorum",
                Event::QuorumChanged(_) => "no quorum",
                _ => "?",
            };
            events.iter().map(name).collect()
        };
        let healthy = [member(1, true), member(2, true)];
        let degraded = [member(1, true), member(2, false)];

        assert_eq!(event_names(&healthy, quorum(true)), [""; 0], "nothing was wrong");
        assert_eq!(event_names(&degraded, quorum(false)), ["silent", "no quorum"]);
        assert_eq!(event_names(&degraded, quorum(false)), [""; 0]);
        assert_eq!(event_names(&degraded, None), [""; 0], "not to know is no change");
        assert_eq!(event_names(&healthy, quorum(true)), ["back", "quorum"]);
        assert_eq!(event_names(&[member(1, false)], None), ["silent"]);
        assert_eq!(
            event_names(&[member(3, true)], None),
            [""; 0],
            "one that was removed does not return"
        );
    }

    #[test]
    fn result_of_an_older_probe_is_ignored() {
        let mut reported = ReportedClusterHealth::default();
        let slow = reported.start_probe();
        let quick = reported.start_probe();
        assert!(reported.accept_probe(quick));
        assert!(!reported.accept_probe(slow));
        let next = reported.start_probe();
        assert!(reported.accept_probe(next));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_restarts_when_priority_drops_or_a_peer_is_active() {
        let silence = PeerInactivityTracker::default();
        let silent_seconds_after = async |seconds, rank| {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            silence.inactive_since(rank).elapsed().as_secs()
        };
        assert_eq!(silent_seconds_after(0, 0).await, 0);
        assert_eq!(silent_seconds_after(60, 0).await, 60, "it wins for long");
        assert_eq!(silent_seconds_after(1, 2).await, 0, "then its member leads");
        assert_eq!(silent_seconds_after(60, 2).await, 60, "the others are waited for once");
        assert_eq!(silent_seconds_after(1, 1).await, 61, "it has moved up");
        silence.record_activity();
        assert_eq!(silence.inactive_since(1).elapsed().as_secs(), 0);
    }
}
