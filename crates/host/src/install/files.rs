//! Plans the files that an installation consists of, without side effects.

use std::path::Path;

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_platform::observed::record::RECORD_PATH;

use super::access::{Access, SYSTEM_PATHS, Views};
use super::changes::{FileKind, PlannedFile};
use super::configuration::prune_configuration;
use super::observed::RecordPlan;
use super::paths::{HEADER, PRUNE_CONFIG_PATH, REPOSITORY_DROP_IN, access_drop_in_name};
use super::probe::HostFacts;
use super::storage::plan_environment;
use super::units::{AGENT_UNIT, AUDIT_UNIT, unit_file, unit_word};
use super::{Request, Sandbox, sandbox_watch};
use crate::Error;

/// Returns the files in the order of writing, in which each follows those that it names.
pub(super) fn plan_files(
    request: &Request,
    host: &HostFacts,
    configuration: &str,
    views: &Views,
) -> Result<Vec<PlannedFile>, Error> {
    let prunes = request.prunes || host.prune_config.is_some();
    let tasks: Vec<_> = ["agent", "audit"].into_iter().chain(prunes.then_some("prune")).collect();
    let mut files = host.program.plan_files(&tasks);
    files.extend(host.copies.iter().cloned());
    if request.is_update || host.current().is_none() {
        files.extend(plan_environment(&host.variables, &[AGENT_UNIT, AUDIT_UNIT]));
    }
    if let RecordPlan::Write(record) = &host.record {
        files.push(PlannedFile::new(RECORD_PATH, FileKind::Derived, record.to_text()));
    }
    files.push(PlannedFile::new(CONFIG_PATH, FileKind::Text, configuration));
    if prunes {
        let text = prune_configuration(configuration, host.prune_config.as_deref())?;
        files.push(PlannedFile::new(PRUNE_CONFIG_PATH, FileKind::Text, text));
    }

    files.extend(sandbox_watch::plan_files(host.program.path));
    let directory = host.location.directory_path();
    if let Some(directory) = directory {
        // Without its share, the agent still starts, and reports the missing repository.
        let text = format!("[Service]\nReadWritePaths={}\n", unit_word("-", directory)?);
        // The text of an earlier version must not fail a repeated run.
        let kind = if host.current().is_some() { FileKind::Derived } else { FileKind::Text };
        files.push(PlannedFile { kind, ..unit_file(REPOSITORY_DROP_IN, text) });
    }
    let kind = if request.sandbox.is_some() { FileKind::Text } else { FileKind::Derived };
    for (unit, access) in [(AGENT_UNIT, &views.agent), (AUDIT_UNIT, &views.audit)] {
        let Some(access) = access else { continue };
        let text = access_drop_in(access, directory, host.sandbox)?;
        files.push(PlannedFile { kind, ..unit_file(&access_drop_in_name(unit), text) });
    }
    Ok(files)
}

fn access_drop_in(
    access: &Access,
    repository: Option<&Path>,
    sandbox: Sandbox,
) -> Result<String, Error> {
    let mut text = format!(
        "# {HEADER}. The service can read every file that it sees.\n[Service]\n\
         CapabilityBoundingSet=CAP_DAC_READ_SEARCH\nAmbientCapabilities=CAP_DAC_READ_SEARCH\n\
         SystemCallFilter=~open_by_handle_at\n"
    );
    if sandbox == Sandbox::Weak {
        return Ok(text + "ProtectHome=read-only\n");
    }
    text += &format!(
        "TemporaryFileSystem=/:ro\nMountAPIVFS=yes\nProtectSystem=no\nProtectHome=no\n\
         BindReadOnlyPaths={}\n",
        SYSTEM_PATHS.join("\nBindReadOnlyPaths=")
    );
    let lists = [("BindReadOnlyPaths", &access.mounted), ("InaccessiblePaths", &access.hidden)];
    for (directive, paths) in lists {
        for path in paths {
            text += &format!("{directive}={}\n", unit_word("-", path)?);
        }
    }
    if let Some(directory) = repository {
        text += &format!("BindPaths={}\n", unit_word("-", directory)?);
    }
    Ok(text)
}
