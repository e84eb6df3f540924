//! Monitor-only mode: an agent that runs without etcd (`etcd: none`).
//!
//! The agent takes no backups and writes to no repository. It periodically surveys all clusters,
//! reports their backup health, and drills the newest external snapshots.
//!
//! Surveys and drills run in separate loops that share the latest survey, so that a long drill does
//! not make the status page stale. The reports of earlier drills determine which drills are due, so
//! a restart neither repeats nor skips a drill.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::ClusterName;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{ClusterStatus, DrillVerdict, ProblemKind};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::Schedule;
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::status::{self, Sizes, Survey};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::pages::{self, ClusterPages};
use crate::run::drilling::{SANDBOX_TEARDOWN_TIMEOUT, check_drill_exit};
use crate::serve::{AgentEnvironment, Notice, bind_tcp_listener};

/// The drill schedule that applies if `drills.cron` is not set.
const DEFAULT_DRILL_CRON: &str = "15 5 * * *";
/// The delay before a drill that produced no verdict is retried.
const DRILL_RETRY_DELAY: TimeDelta = TimeDelta::hours(1);

/// The latest survey of all repositories, and the settings that it used.
struct LatestRepositoryScan {
    settings: Settings,
    surveys: Vec<Survey>,
}

/// The state that the survey loop, the drill loop and the status page share.
struct BackupMonitor {
    environment: AgentEnvironment,
    latest_scan: watch::Sender<Option<Arc<LatestRepositoryScan>>>,
    /// Triggers a survey before the next one is due.
    scan_requested: Notify,
}

/// Runs the agent in monitor-only mode until `stop` is raised.
///
/// # Errors
/// Fails at startup if the HTTP address cannot be bound, or if there is no directory for the drill
/// reports.
pub async fn serve(
    settings: Settings,
    environment: AgentEnvironment,
    stop: &StopFlag,
) -> Result<(), Error> {
    for repository_settings in status::repositories(&settings) {
        if repository_settings.config.repository.has_files() {
            repository_settings.open_reports().await?;
        }
    }

    let agent_config = settings.config.agent.clone();
    let listener = if agent_config.http.is_empty() {
        None
    } else {
        Some(bind_tcp_listener(&agent_config.http).await?)
    };
    let _shutdown_receiver =
        stop.request_grace_period(SANDBOX_TEARDOWN_TIMEOUT + Duration::from_secs(2));

    let monitor = BackupMonitor {
        environment,
        latest_scan: watch::Sender::default(),
        scan_requested: Notify::new(),
    };
    let serving = async {
        if let Some(listener) = listener {
            pages::serve_clusters(
                listener,
                monitor.status_pages(),
                &agent_config.http_hosts,
                stop.raised(),
            )
            .await;
        }
    };

    (monitor.environment.notify)(Notice::Ready);
    tokio::select! {
        () = monitor.run_repository_scan_loop(settings, stop) => {}
        () = monitor.feed_watchdog() => {}
        _ = async { tokio::join!(serving, monitor.run_drill_loop(stop)) } => {}
    }
    (monitor.environment.notify)(Notice::Stopping);
    Ok(())
}

impl BackupMonitor {
    fn now(&self) -> DateTime<Utc> {
        (self.environment.clock)()
    }

    fn status_pages(&self) -> ClusterPages {
        let receiver = self.latest_scan.subscribe();
        let clock = Arc::clone(&self.environment.clock);
        Arc::new(move || {
            let latest = receiver.borrow().clone()?;
            let LatestRepositoryScan { settings, surveys } = &*latest;
            let mut report = status::report(surveys, &settings.config, clock());
            status::add_upkeep(&mut report, surveys, settings);
            Some(report)
        })
    }

    /// Notifies the service manager's watchdog twice per watchdog period. Never returns.
    async fn feed_watchdog(&self) {
        let Some(limit) = self.environment.watchdog else { return std::future::pending().await };
        loop {
            sleep(limit / 2).await;
            (self.environment.notify)(Notice::Alive);
        }
    }

    /// Surveys all repositories periodically, and reloads the configuration between surveys.
    async fn run_repository_scan_loop(&self, mut settings: Settings, stop: &StopFlag) {
        let mut hangups = stop.hangups();
        loop {
            let repositories = status::repositories(&settings);
            let surveys = status::survey(&repositories, false, Sizes::Hourly, self.now()).await;
            for Survey { repository, .. } in &surveys {
                if let Some(error) = &repository.error {
                    tracing::warn!(
                        repository = repository.name,
                        error,
                        "cannot list the repository"
                    );
                }
            }
            self.latest_scan.send_replace(Some(Arc::new(LatestRepositoryScan {
                settings: settings.clone(),
                surveys,
            })));

            let now = self.now();
            let interval = settings.config.watch.every.0;
            let next_drill =
                drill_schedule(&settings.config).and_then(|schedule| schedule.next_after(now));
            let until_drill = next_drill.and_then(|tick| (tick - now).to_std().ok());
            tokio::select! {
                () = sleep(until_drill.unwrap_or(interval).min(interval)) => {}
                () = self.scan_requested.notified() => {}
                _ = hangups.changed() => {}
            }

            match (self.environment.load)() {
                Ok(reloaded) if reloaded.config.has_etcd() => {
                    tracing::warn!("restart the agent to leave monitor-only mode");
                }
                Ok(reloaded) => settings = Settings { user_state: settings.user_state, ..reloaded },
                Err(problems) => {
                    let problem = problems.first().map(ToString::to_string);
                    tracing::error!(
                        problem,
                        "new configuration is invalid; keeping the previous one"
                    );
                }
            }
        }
    }

    /// Runs the drills that are due after each survey, one at a time, until `stop` is raised.
    async fn run_drill_loop(&self, stop: &StopFlag) {
        let mut surveyed = self.latest_scan.subscribe();
        let mut attempts = BTreeMap::new();

        surveyed.mark_changed();
        while !stop.is_raised() {
            tokio::select! {
                _ = surveyed.changed() => {}
                () = stop.raised() => return,
            }

            let latest = surveyed.borrow_and_update().clone();
            let now = self.now();
            let Some(latest) = latest else { continue };
            let tick = drill_schedule(&latest.settings.config)
                .and_then(|schedule| schedule.last_at_or_before(now));
            attempts.retain(|_, started_at| {
                Some(*started_at) >= tick && now - *started_at < DRILL_RETRY_DELAY
            });

            let mut has_drilled = false;
            for Survey { repository, clusters, .. } in &latest.surveys {
                let can_drill = repository.files && repository.error.is_none();
                for status in
                    clusters.iter().filter(|status| can_drill && is_drill_due(status, tick))
                {
                    let key = (repository.name.clone(), status.cluster.clone());
                    if !attempts.contains_key(&key) && !stop.is_raised() {
                        let started_at = self.now();
                        self.run_drill(&latest.settings, &repository.name, &status.cluster, stop)
                            .await;
                        attempts.insert(key, started_at);
                        has_drilled = true;
                    }
                }
            }

            if has_drilled {
                self.scan_requested.notify_one();
            }
        }
    }

    /// Drills one cluster and logs the result. The drill runs in a child process, so that its
    /// resource use and crashes do not affect the agent.
    async fn run_drill(
        &self,
        settings: &Settings,
        repository: &str,
        cluster: &ClusterName,
        stop: &StopFlag,
    ) {
        let mut program = self.environment.drill.clone();
        program
            .args
            .extend(["--repository", repository, "--cluster", cluster.as_str()].map(str::to_owned));

        let drills = &settings.config.drills;
        // The drill enforces its own timeout for each scenario. This limit catches a hung process.
        let phase_count = u32::try_from(drills.scenarios.len() + 1).unwrap_or(u32::MAX);
        let limit =
            drills.max_time.0.saturating_mul(phase_count).saturating_add(SANDBOX_TEARDOWN_TIMEOUT);

        let drill = async {
            let mut process = program.start(settings, &self.environment.name)?;
            let exit = tokio::select! {
                exit = timeout(limit, process.wait_for_exit()) => exit.ok(),
                () = stop.raised() => None,
            };
            let Some(status) = exit.transpose()? else {
                process.stop(SANDBOX_TEARDOWN_TIMEOUT).await?;
                return Err(Error::DrillEnded {
                    reason: "it timed out or the agent is stopping".to_owned(),
                });
            };
            check_drill_exit(status.code(), &process.last_lines()).map(|()| status.code())
        };

        match drill.await {
            Ok(Some(0)) => tracing::info!(repository, %cluster, "drill passed"),
            Ok(Some(3)) => tracing::warn!(repository, %cluster, "drill passed with warnings"),
            Ok(_) => tracing::error!(repository, %cluster, "drill failed: the backup is bad"),
            Err(error) => tracing::warn!(repository, %cluster, %error, "drill did not finish"),
        }
    }
}

fn drill_schedule(Config { drills, cluster, .. }: &Config) -> Option<Schedule> {
    let cron = drills.cron.as_deref().unwrap_or(DEFAULT_DRILL_CRON);
    Schedule::plain("drills", cron, &drills.time_zone, cluster).ok()
}

/// Returns `true` if the cluster has no drill verdict since the scheduled time `tick`, or has a new
/// snapshot since a drill found a bad backup.
fn is_drill_due(status: &ClusterStatus, tick: Option<DateTime<Utc>>) -> bool {
    let needs_verdict = match status.drill {
        None | Some(DrillVerdict::NotCarriedOut) => true,
        Some(DrillVerdict::BackupBad) => status.drilled_at < tick.max(status.taken_at),
        Some(DrillVerdict::Proven | DrillVerdict::ProvenWithWarnings) => status.drilled_at < tick,
    };
    needs_verdict && status.snapshots > 0 && !status.has(ProblemKind::Gone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drill_is_due_until_the_scheduled_run_has_a_verdict() {
        use DrillVerdict::{BackupBad, NotCarriedOut, Proven};
        let timestamp = |second| DateTime::from_timestamp(second, 0);
        for (verdict, drilled, taken, due) in [
            (Proven, 9, 1, true),
            (Proven, 10, 20, false),
            (NotCarriedOut, 11, 1, true),
            (BackupBad, 11, 1, false),
            (BackupBad, 11, 20, true),
        ] {
            let drill = Some(verdict);
            let drilled_at = timestamp(drilled);
            let taken_at = timestamp(taken);
            let status =
                ClusterStatus { drill, drilled_at, taken_at, snapshots: 1, ..Default::default() };
            assert_eq!(is_drill_due(&status, timestamp(10)), due, "{status:?}");
        }
    }
}
