//! `etcdr config`: checks or prints the configuration, an example configuration or its schema.

mod example;

use std::path::Path;

use etcdr_backup::reports::upkeep::{self, UpkeepReader};
use etcdr_schemas::config::{Config, Problem, SettingOverride};
use etcdr_schemas::report::{Checked, ConfigCheckReport};
use etcdr_schemas::secrets::hide_in_setting;
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_setup::settings::Settings;
use etcdr_upkeep::doctor;

use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{config, context, given_secrets, output, text_wrap};

/// The subcommands of `etcdr config`.
#[derive(Debug, clap::Subcommand)]
pub(in crate::commands) enum Command {
    /// Validate the configuration, and test etcd, storage, keys, clocks and restore
    ///
    /// Validates the file, then tests etcd (connection, permissions, members, alarms), the storage
    /// backend (including conditional writes), clocks and keys, and checks that the decryption key
    /// matches the current recipients. It exits with code 64 if the file is invalid, 1 if a check
    /// fails, and 3 on warnings. With `node.flags` or `node.config_file`, the file is also invalid
    /// if `etcdr node` would reject etcd's settings or find no etcd binary.
    ///
    /// The storage check tests whether you can list and read objects. It also writes and deletes a
    /// small test object under `claims/_check/`. If you do not have permission to delete, the
    /// command reports an error only if your configuration enables pruning.
    ///
    /// A configuration without settings for an agent is checked only for its task. It is for drills
    /// if `drills.signing_key` is its only signing key. It is for pruning if it has `retention` and
    /// no `etcd` section, and no etcd responds at the default endpoint.
    Check {
        /// Only validate the file, without connecting to anything or reading the files that it
        /// names
        #[arg(long)]
        offline: bool,
    },
    /// Print an example configuration with all settings and their defaults
    Example,
    /// Print the JSON Schema of the configuration file
    Schema,
    /// Print the effective configuration, including defaults
    ///
    /// Prints the configuration that an agent uses, with the defaults filled in. It also lists, on
    /// stderr, any flags and environment variables that would override these settings when you run
    /// a command.
    Show,
}

impl Command {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        match self {
            Self::Check { offline } => return check_config(global, offline).await,
            Self::Example => output::print_stdout_raw(&example::render_example()?)?,
            Self::Schema => {
                let schema = schemars::schema_for!(Config);
                output::print_stdout_raw(&format!("{}\n", serde_json::to_string_pretty(&schema)?))?;
            }
            Self::Show => {
                let path = global.required_config_path()?;
                let config = config::load_agent_config(&path);
                let config =
                    config.map_err(|problems| config::invalid_config_error(&path, &problems))?;
                report_overridden_settings(global);
                output::print_stdout_raw(&given_secrets::render_config(config)?)?;
            }
        }
        Ok(ExitCode::Done)
    }
}

/// Prints a notice for each setting that a flag or environment variable overrides. `etcdr config`
/// reports on the agent's configuration, which ignores the overrides that other commands apply.
fn report_overridden_settings(global: &Global) {
    let mut overrides = ConfigOverrides::default();
    global.add_overrides(&mut overrides);
    given_secrets::replace_in_overrides(&mut overrides);
    for SettingOverride { flag, key, value } in overrides.values {
        let value = hide_in_setting(&value.to_string()).into_owned();
        output::print_notice(&NoticeKind::ConfigOverridden.with(format!(
            "{flag} or its environment variable sets `{key}` to {value} when you run a command, \
             but the agent uses the value in the file"
        )));
    }
}

/// Runs `etcdr config check`. The exit code is 64 if the file is invalid, 1 if a check fails, and 3
/// if a check reports a warning.
async fn check_config(global: &Global, offline: bool) -> Result<ExitCode> {
    let path = global.required_config_path()?;
    report_overridden_settings(global);

    let mut report = ConfigCheckReport {
        path: hide_in_setting(&path.to_string_lossy()).into_owned(),
        problems: Vec::new(),
        checks: Vec::new(),
        ok: false,
        upkeep: None,
        notices: Vec::new(),
    };
    let loaded = load_settings(&path, offline).await;
    let has_warning = loaded.as_ref().is_ok_and(|settings| print_file_notices(settings, &path));
    match loaded {
        Err(problems) => report.problems = problems,
        Ok(settings) if !offline => {
            let secondaries = settings.config.repositories.iter();
            let secondaries = secondaries.filter_map(|secondary| settings.at(&secondary.name).ok());
            for selected in std::iter::once(settings.clone()).chain(secondaries) {
                selected.server_encryption_notices().iter().for_each(output::print_notice);
            }

            let instance = context::random_hex::<8>()?;
            let manifests = Path::new(etcdr_platform::MANIFESTS);
            report.checks = doctor::examine(&settings, manifests, &instance, &context::now).await;
            let mut of_user = settings.clone();
            of_user.user_state = context::user_state_dir();
            doctor::record_write_condition(&of_user, &report.checks);
            if doctor::can_list_repository(&report.checks) {
                let now = context::now();
                if let Ok(recorded) = UpkeepReader::default().read(&settings, now).await {
                    report.notices = upkeep::notes(&recorded, &settings, now);
                    report.upkeep = Some(recorded);
                }
            }
            let is_healthy = report.checks.iter().all(|check| {
                !check.name.starts_with("etcd.")
                    || check.result != Checked::Failed && check.name != "etcd.quorum"
            });
            let has_member = report.checks.iter().any(|check| check.name == "etcd.members");
            if is_healthy && has_member && !crate::environment::is_systemd_offline() {
                let endpoint = &settings.config.etcd.endpoint;
                etcdr_platform::systemd::units::bootstrap_note(
                    endpoint,
                    &super::agent::host_name(),
                )
                .iter()
                .for_each(output::print_notice);
            }
        }
        Ok(_) => {}
    }

    let has_result = |result| report.checks.iter().any(|check| check.result == result);
    let code = if !report.problems.is_empty() {
        ExitCode::Config
    } else if has_result(Checked::Failed) {
        ExitCode::Failed
    } else if has_warning || has_result(Checked::Warning) {
        ExitCode::Warnings
    } else {
        ExitCode::Done
    };
    report.ok = matches!(code, ExitCode::Done | ExitCode::Warnings);

    let notes = report.notices.clone();
    output::print(global.output, report, render_text)?;
    output::print_notices(&notes, global.quiet);
    Ok(code)
}

/// Loads the settings, and fails if the agent or the supervisor would reject them.
async fn load_settings(path: &Path, offline: bool) -> Result<Settings, Vec<Problem>> {
    let settings = config::load_agent_settings(path)?;
    let problems = super::node::find_problems(&settings.config.node, offline).await;
    if problems.is_empty() { Ok(settings) } else { Err(problems) }
}

/// Prints the notices about a valid file. Returns `true` if a period is ambiguous.
fn print_file_notices(settings: &Settings, path: &Path) -> bool {
    let periods = settings.config.all_ambiguous_periods();
    for problem in &periods {
        output::print_notice(&NoticeKind::ConfigRetentionUnit.with(problem.to_string()));
    }
    config::agent_file_notices(settings, path).iter().for_each(output::print_notice);
    !periods.is_empty()
}

/// Renders the problems in the file, or else a table of the checks followed by their advice.
fn render_text(report: &ConfigCheckReport) -> String {
    if !report.problems.is_empty() {
        let problems = report.problems.iter().map(|problem| format!("  {problem}"));
        let problems = problems.collect::<Vec<_>>().join("\n");
        return format!("{} is invalid:\n{problems}", report.path);
    }
    if report.checks.is_empty() {
        return format!("{} is valid", report.path);
    }

    let rows = report.checks.iter().map(|check| {
        let result = match check.result {
            Checked::Passed => "ok",
            Checked::Warning => "WARNING",
            Checked::Failed => "FAILED",
            Checked::Skipped => "-",
        };
        [check.name.clone(), result.to_owned(), check.detail.clone()]
    });
    let mut text = output::render_table(
        [("CHECK", 0), ("RESULT", 0), ("DETAILS", 0)],
        &rows.collect::<Vec<_>>(),
    );

    for check in &report.checks {
        if !check.next.is_empty() {
            let line = format!("{}: {}", check.name, check.next);
            text = format!("{text}\n{}", text_wrap::wrap_indented_for_stdout(&line, 2));
        }
    }
    text
}
