//! Validates an agent's configuration: the schedules, and the settings shared by all operations.

use std::collections::BTreeMap;

use etcdr_schemas::config::{Config, Problem};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule;

/// Validates `config` without contacting etcd or the storage backend. `variables` holds the
/// environment variables for the storage backend.
///
/// # Errors
/// Returns every invalid value, each with the path of its configuration key.
pub fn check(
    config: Config,
    variables: BTreeMap<String, String>,
) -> Result<Settings, Vec<Problem>> {
    let mut problems = schedule::check(&config);
    match Settings::new(config, variables) {
        Ok(settings) if problems.is_empty() => Ok(settings),
        Ok(_) => Err(problems),
        Err(settings_problems) => {
            problems.extend(settings_problems);
            Err(problems)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_reports_every_invalid_value() {
        let mut config = Config::default();
        config.repository.url = "ftp://x".to_owned();
        config.etcd.endpoint = "carrier pigeon".to_owned();
        if let Some(schedule) = config.schedules.first_mut() {
            schedule.cron = "61 * * * *".to_owned();
        }

        let problems = check(config, BTreeMap::new()).err().unwrap();
        let paths: Vec<_> = problems.iter().map(|problem| problem.path.as_str()).collect();
        assert_eq!(paths, ["schedules[0].cron", "repository.url", "etcd.endpoint"]);
    }
}
