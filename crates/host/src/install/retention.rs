//! Keeps a new host's default retention policy from deleting what the previous host has kept.

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_platform::host_role::is_in_use;
use etcdr_repository::Repository;
use etcdr_schemas::config::Retention;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{PruneReport, RecoverInstruction};
use etcdr_schemas::units::Span;
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};

use super::Context;
use super::configuration::RETENTION;
use super::trusted_keys::warn_about_snapshots;
use crate::Error;

const TIMER: &str = "etcdr-prune.timer";

/// Returns the steps that the operator must take before the timer is enabled, if there are any.
/// `file` is the configuration of the prune.
pub(super) async fn check_first_prune(
    settings: &Settings,
    file: &Path,
    context: &Context<'_>,
) -> Result<Vec<RecoverInstruction>, Error> {
    if !is_default(&settings.config.retention) || is_in_use(TIMER).await {
        return Ok(Vec::new());
    }

    let repository = settings.open().await?;
    let (plan, _) = dry_run(settings, &repository, (context.clock)()).await?;
    let (kept, recorded) = prune::find_kept_on_purpose(&repository, &plan).await?;
    if kept.is_empty() {
        return Ok(Vec::new());
    }
    let text = format!(
        "the prune's timer stays off, because the default policy would delete {} that an earlier \
         prune has kept",
        counted(kept.len(), "snapshot")
    );
    warn_about_snapshots(context, &text, &kept);

    let policy = recorded.map_or("your earlier policy".to_owned(), |it| {
        format!("the recorded policy, {{{}}}", list_rules(&it).join(", "))
    });
    let adopt = format!(
        "To keep them, set `retention` in {} to {policy}, and run this command again.",
        file.display()
    );
    let step = |why, commands| RecoverInstruction { host: None, why, commands };
    Ok(vec![
        step(adopt, Vec::new()),
        step(
            "Or, after the installation, accept the deletions:".to_owned(),
            vec![format!("systemctl enable --now {TIMER}")],
        ),
    ])
}

/// Returns `true` if `policy` is the one that the installers write. A count of zero is no rule.
fn is_default(policy: &Retention) -> bool {
    let [keep_hourly, keep_daily, keep_weekly, keep_monthly] =
        RETENTION.map(|(_, count)| Some(count));
    let default = Retention {
        keep_last: policy.keep_last.map(|_| 0),
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
        keep_yearly: policy.keep_yearly.map(|_| 0),
        ..Retention::default()
    };
    *policy == default
}

/// Returns the settings of a policy as `NAME: VALUE`.
pub(super) fn list_rules(policy: &Retention) -> Vec<String> {
    let rules = serde_json::to_value(policy).unwrap_or_default();
    let rules =
        rules.as_object().into_iter().flatten().filter(|(_, it)| !it.is_null() && **it != 0);
    rules.map(|(name, it)| format!("{name}: {it}").replace('"', "")).collect()
}

/// Returns what a prune would do now, and the time for which it keeps changes.
pub(super) async fn dry_run(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<(PruneReport, Span), Error> {
    let config = &settings.config;
    let changes = prune::archive_retention(settings, repository, &config.cluster, now).await?;
    let rules = Rules { changes, ..Rules::from_config(config)? };
    let memory = Memory::from_settings(settings);
    let report =
        prune::run(repository, &config.cluster, rules, &memory, now, Mode::DryRun, WhenFull::Fail)
            .await?;

    Ok((report, changes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_installed_rules_are_the_default_policy() {
        let rules = RETENTION.map(|(period, count)| (format!("keep_{period}"), count));
        let installed: Retention = serde_json::from_value(rules.into_iter().collect()).unwrap();

        assert!(is_default(&installed));
        assert!(is_default(&Retention { keep_last: Some(0), ..installed.clone() }));
        assert!(!is_default(&Retention { keep_yearly: Some(1), ..installed.clone() }));
        assert!(!is_default(&Retention { keep_daily: Some(1), ..installed }));
    }
}
