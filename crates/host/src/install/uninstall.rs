//! Removes the agent from this host.

use std::path::{Path, PathBuf};

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_platform::observed::record::RECORD_PATH;
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::InstallReport;

use super::changes::read_existing_text;
use super::error::{failure, refusal};
use super::paths::{
    COPIES, CREDENTIALS_PATH, DRILL_KEY_PATH, HEADER, HIDING_DROP_IN_PATH, PRUNE_CONFIG_PATH,
    REPOSITORY_DROP_IN, access_drop_in_name,
};
use super::sandbox_watch::{WATCH_DROP_IN, WATCH_UNIT};
use super::storage::{COPIED_FILES, ENVIRONMENT_PATH};
use super::units::{AGENT_UNIT, AUDIT_UNIT, unit_path};
use super::{Context, probe, removal};
use crate::Error;

pub(super) async fn run(is_confirmed: bool, context: &Context<'_>) -> Result<InstallReport, Error> {
    probe::check_host(context).await?;
    let mut report = InstallReport::default();
    report.host.clone_from(&context.host_name);
    let Some(config) = read_existing_text(CONFIG_PATH)? else {
        report.plan.push("No agent is installed".to_owned());
        return Ok(report);
    };
    // The keys of a set-up by hand may have no other copy.
    if !config.contains(HEADER) {
        let reason = format!("{CONFIG_PATH} lacks the comment \"{HEADER}\"");
        let next = "Run `systemctl disable --now etcdr-agent etcdr-audit.timer`, and remove the \
                    files yourself.";
        return Err(refusal(ExitCode::NotCovered, reason, next));
    }

    let mut units = vec!["etcdr-audit.timer", AUDIT_UNIT, AGENT_UNIT, WATCH_UNIT];
    let mut paths: Vec<PathBuf> = vec![
        DRILL_KEY_PATH.into(),
        ENVIRONMENT_PATH.into(),
        HIDING_DROP_IN_PATH.into(),
        RECORD_PATH.into(),
    ];
    paths.extend(COPIES.map(|(path, _)| path.into()));
    paths.extend(COPIED_FILES.map(|(_, name)| Path::new(CREDENTIALS_PATH).with_file_name(name)));
    for unit in [AGENT_UNIT, AUDIT_UNIT] {
        let drop_ins = [access_drop_in_name(unit), format!("{unit}.d/environment.conf")];
        paths.extend(drop_ins.iter().map(|name| unit_path(name)));
    }
    if read_existing_text(PRUNE_CONFIG_PATH)?.is_some_and(|text| text.contains(HEADER)) {
        units.extend(["etcdr-prune.timer", "etcdr-prune.service"]);
        paths.push(PRUNE_CONFIG_PATH.into());
    }
    paths.extend(
        units.iter().chain([&REPOSITORY_DROP_IN, &WATCH_DROP_IN]).map(|name| unit_path(name)),
    );
    // The configuration goes last, so that the same command finishes an interrupted run.
    let files = removal::select_existing(paths.into_iter().chain([CONFIG_PATH.into()]));

    report.files = files.iter().map(|path| path.display().to_string()).collect();
    report.plan = vec![
        "This host stops backing up and auditing. etcd and the backups stay as they are".to_owned(),
        format!("The configuration is kept as {CONFIG_PATH}.previous"),
        "The binary stays for `etcdr recover`. So do the user etcdr and /var/lib/etcdr, with any \
         changes that were not uploaded"
            .to_owned(),
    ];
    if is_confirmed {
        removal::remove(&units, &files).await.map_err(failure)?;
    }
    Ok(report)
}
