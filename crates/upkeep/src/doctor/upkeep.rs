//! Recognizes a host that only prunes or only runs drills, and checks what that task needs.

use etcdr_node::Client;
use etcdr_platform::host_role::find_member;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{Checked, UpkeepTask};
use etcdr_setup::settings::Settings;

use super::ConfigChecker;
use crate::Error;

/// Returns the only task of this host, or `None` if the host may take backups.
pub(super) async fn detect_task(settings: &Settings) -> Option<UpkeepTask> {
    let task = configured_task(&settings.config)?;
    // An agent with only default settings can share its file with `prune`.
    let has_member = task == UpkeepTask::Prune
        && (find_member("").await.is_some() || query_etcd(settings).await.is_ok());
    (!has_member).then_some(task)
}

/// Returns the task that `config` is for, unless it has a setting that only an agent uses.
fn configured_task(config: &Config) -> Option<UpkeepTask> {
    let mut default = Config::default();
    default.agent.state_dir.clone_from(&config.agent.state_dir);
    let is_for_agent = !config.has_etcd()
        || config.stream.enabled
        || config.prune.cron.is_some()
        || config.drills.cron.is_some()
        || !config.files.is_empty()
        || config.schedules != default.schedules
        || config.capture != default.capture
        || config.maintenance != default.maintenance
        || config.node != default.node
        || config.agent != default.agent;

    if is_for_agent {
        None
    } else if config.drills.signing_key.is_some() && config.repository.signing_key.is_none() {
        Some(UpkeepTask::Drill)
    } else {
        let prunes = config.retention != default.retention && config.etcd == default.etcd;
        prunes.then_some(UpkeepTask::Prune)
    }
}

async fn query_etcd(settings: &Settings) -> Result<(), Error> {
    Client::connect(&settings.own_member()?).await?.status().await?;
    Ok(())
}

impl ConfigChecker<'_> {
    /// Runs the checks that replace those of etcd.
    pub(super) async fn check_upkeep_task(&mut self, task: UpkeepTask) {
        let config = &self.settings.config;
        if !config.has_etcd() || config.etcd == Config::default().etcd {
            let name = task.name();
            let detail = format!("not needed for the {name}; backups were not checked");
            self.record_skipped("etcd.connect", &detail);
        } else {
            match query_etcd(self.settings).await {
                Ok(()) => self.record_passed("etcd.connect", "etcd reports its revision"),
                Err(error) => self.record_failed("etcd.connect", &error),
            }
        }

        if task == UpkeepTask::Drill {
            self.check_drill_keys();
        }
    }

    fn check_drill_keys(&mut self) {
        const NAME: &str = "keys.drill";
        match (self.settings.drill_signing_key(), self.settings.drill_public_keys()) {
            (Err(error), _) | (_, Err(error)) => self.record_failed(NAME, &error),
            (Ok(Some(key)), Ok(trusted))
                if !trusted.is_empty()
                    && trusted.iter().all(|it| key.check_matches(it).is_err()) =>
            {
                let detail = "drills.signing_key matches none of drills.public_keys";
                let advice = "Add its public key to drills.public_keys, here and on the agents.";
                self.record_result(NAME, Checked::Warning, detail, Some(advice.into()));
            }
            _ => self.record_passed(NAME, "drill reports are signed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configuration_without_agent_settings_has_a_task() {
        let drill = include_str!("../../../../examples/config/drill.yaml");
        let prune = include_str!("../../../../examples/config/prune.yaml");
        let cases = [
            (drill, "", Some(UpkeepTask::Drill)),
            (drill, "stream: {enabled: true}", None),
            (prune, "", Some(UpkeepTask::Prune)),
            (prune, "stream: {keep: 30d}", Some(UpkeepTask::Prune)),
            (prune, "prune: {cron: '@daily'}", None),
            (prune, "etcd: {endpoint: 'etcd:2379'}", None),
            (prune, "files: [/etc/etcd]", None),
            ("repository: {url: /backups}", "", None),
            ("repository: {signing_key: a}", "drills: {signing_key: b}", None),
        ];
        for (file, added, expected) in cases {
            let config = serde_saphyr::from_str(&format!("{file}\n{added}")).unwrap();
            assert_eq!(configured_task(&config), expected, "{file}\n{added}");
        }
    }
}
