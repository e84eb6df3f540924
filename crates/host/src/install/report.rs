//! Describes an installation and the steps that remain, without side effects.

use etcdr_backup::save::host_files::needs;
use etcdr_platform::agent_config::{CONFIG_PATH, RESTORED_CONFIG_PATH};
use etcdr_repository::HostFile;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{InstallReport, RecoverInstruction};
use etcdr_schemas::{Subcommand, SuggestedCommand};

use super::access::Views;
use super::configuration::RETENTION;
use super::observed::RecordPlan;
use super::paths::DRILL_KEY_PATH;
use super::probe::HostFacts;
use super::{Context, Request, Sandbox};

pub(super) fn describe_plan(
    request: &Request,
    context: &Context<'_>,
    host: &HostFacts,
    config: &Config,
    views: &Views,
    has_repository: bool,
) -> InstallReport {
    let mut report = InstallReport::default();
    report.host.clone_from(&context.host_name);
    report.plan = describe_member(host);

    let (cluster, location) = (&config.cluster, &host.location);
    let state = if has_repository { "" } else { ", which is new" };
    let signed = if config.repository.signing_key.is_some() {
        " and signed"
    } else {
        ", but not signed, so anyone who can write to the repository can forge them"
    };
    let is_local = location.is_local();
    let lines = [
        Some(format!(
            "Snapshots{} go to {location}{state}, as {cluster}",
            if config.stream.enabled { " and continuous backup" } else { "" }
        )),
        is_local.then(|| {
            "Unless that directory is on another machine, it is lost with this host".into()
        }),
        Some(format!(
            "Backups are encrypted to {}{signed}",
            config.repository.recipients.join(", ")
        )),
        Some(if config.files.is_empty() {
            "Backups contain no host files, so you must set up a replacement machine yourself"
                .into()
        } else {
            "Backups contain this host's settings and the cluster's private keys. --no-host-files \
             leaves them out"
                .into()
        }),
        Some(describe_access(host, views)),
        host.other_http_address.as_ref().map(|(unit, address)| {
            format!("The status page is at http://{address}/, because {unit} has the default port")
        }),
        Some(format!(
            "Backups are audited{} nightly",
            if request.prunes { " and pruned" } else { "" }
        )),
    ];
    report.plan.extend(lines.into_iter().flatten());
    report.plan.extend(describe_inputs(request, host, config));
    report
}

/// Returns a note if the data needs files that are not among this host's `saved` ones. Without the
/// decryption key, the files of other hosts are unknown.
pub(super) fn missing_files_note(
    request: &Request,
    host: &HostFacts,
    saved: &[HostFile],
) -> Option<RecoverInstruction> {
    let mut missing = host.member.needs.clone();
    missing.retain(|need| !need.is_met_by(saved));
    let why = format!(
        "This host's backups lack {}. To rebuild Kubernetes, also install the agent on a \
         control-plane host, or add those files to `files` in {CONFIG_PATH}.",
        needs::describe(&missing)
    );
    (!missing.is_empty() && !request.omits_host_files && !host.needs_token())
        .then(|| RecoverInstruction { host: None, why, commands: Vec::new() })
}

/// Describes when the installed services run.
pub(super) fn describe_schedule(config: &Config, prunes: bool) -> Vec<String> {
    let crons: Vec<_> = config.schedules.iter().map(|it| it.cron.as_str()).collect();
    let snapshots = if config.schedules == Config::default().schedules {
        "hourly".to_owned()
    } else {
        format!("at [{}]", crons.join(", "))
    };
    let changes = if config.stream.enabled { ", changes continuously" } else { "" };
    let prunes = if prunes { " and prunes" } else { "" };
    vec![format!("Snapshots {snapshots}{changes}, and audits{prunes} nightly")]
}

/// Describes what the installation takes from other places than its flags.
fn describe_inputs(request: &Request, host: &HostFacts, config: &Config) -> Vec<String> {
    let names: Vec<_> = host.variables.keys().map(String::as_str).collect();
    let is_restored = host.installed.as_ref().is_some_and(|it| it.is_restored);
    let lacks_drill_key =
        config.repository.signing_key.is_some() && config.drills.public_keys.is_empty();
    let lines = [
        is_restored.then(|| format!("The other settings come from {RESTORED_CONFIG_PATH}")),
        (!names.is_empty()).then(|| format!("The services get {}", names.join(", "))),
        (request.is_update && host.program.content.is_none())
            .then(|| format!("The binary is the package's {}", host.program.path)),
        lacks_drill_key.then(|| {
            "Drills on other hosts do not count yet. Put drill.pub from `etcdr keygen` beside the \
             signing key, and repeat this command with --update"
                .to_owned()
        }),
    ];
    let in_place = host.storage_files.iter().map(|it| format!("{} is used in place", it.display()));
    lines.into_iter().flatten().chain(in_place).collect()
}

fn describe_member(host: &HostFacts) -> Vec<String> {
    let access = &host.member.access;
    let endpoint = access.endpoint.as_deref().unwrap_or_default();
    let name = host.runner.as_ref().map_or(String::new(), |runner| {
        let runs_as = &runner.profile.runner.name;
        format!(" {} ({runs_as})", runner.name)
    });
    let mut lines = vec![format!("etcd{name} permits snapshots at {endpoint}")];
    lines.extend(match &host.record {
        RecordPlan::Write(record) => {
            Some(format!("Its data is in {} on this host", record.data_dir().display()))
        }
        RecordPlan::Impossible => Some(
            "Its data is in no volume, so `etcdr recover` cannot restore it in place".to_owned(),
        ),
        RecordPlan::Keep | RecordPlan::Remove => None,
    });
    if let Some((certificate, _)) = &access.certificate {
        let is_etcds = |runner: &etcdr_platform::member::LocalMember| {
            let mut own = ["cert-file", "peer-cert-file"].iter();
            own.any(|name| runner.setting_path(name).as_ref() == Some(certificate))
        };
        let remark = if host.runner.as_ref().is_some_and(is_etcds) {
            ". That is etcd's own certificate; to use a client certificate, pass --cert and --key"
        } else {
            ""
        };
        lines.push(format!("The agent uses {} in place{remark}", certificate.display()));
    }
    lines
}

fn describe_access(host: &HostFacts, views: &Views) -> String {
    let Some(access) = &views.agent else {
        return "The agent runs as the user etcdr, and can read no private file of another user"
            .into();
    };
    if host.sandbox == Sandbox::Weak {
        return "The agent runs as the user etcdr in the weak sandbox, and can read every file"
            .into();
    }
    let paths: Vec<_> = access.mounted.iter().map(|path| path.display().to_string()).collect();
    format!(
        "The agent runs as the user etcdr. Apart from /usr and public system files, it sees only \
         {}. The other private files that are there now are hidden",
        paths.join(", ")
    )
}

/// Returns the commands that need secrets which do not belong on an etcd host.
pub(super) fn next_steps(
    request: &Request,
    host: &HostFacts,
    config: &Config,
) -> Vec<RecoverInstruction> {
    let with_repository = |command: SuggestedCommand| {
        let mut command = command.args(["--repository"]).value(&host.location);
        if request.cluster != Config::default().cluster {
            command = command.args(["--cluster"]).value(&request.cluster);
        }
        if let Some(path) = &request.store_cacert {
            command = command.args(["--store-cacert"]).value(path.display());
        }
        command
    };
    let step = |why: &str, command: SuggestedCommand| {
        let mut command = with_repository(command);
        if request.signing_key.is_some() {
            command = command.args(["--public-key", "keys/signing.pub"]);
        }
        if request.credentials.is_some() {
            command = command.args(["--credentials", "store.env"]);
        }
        RecoverInstruction { host: None, why: why.to_owned(), commands: vec![command.to_string()] }
    };
    let has_drill_key = config.drills.public_keys.iter().any(|path| path == DRILL_KEY_PATH);
    let drill_key = has_drill_key.then_some(["--signing-key", "keys/drill.key"]);
    let identity = ["--identity", "keys/identity.txt"];
    let signing_key =
        request.signing_key.iter().flat_map(|_| ["--signing-key", "keys/signing.key"]);
    let prune =
        RETENTION.iter().fold(Subcommand::Prune.args(signing_key), |prune, (period, count)| {
            prune.value(format!("--keep-{period}={count}"))
        });

    let mut recover = Subcommand::Recover.args(identity);
    if let Some(unit) = &request.unit {
        recover = recover.args(["--unit"]).value(unit);
    }
    if let Some((user, file)) = &host.member.access.login {
        recover = recover.args(["--user"]).value(user);
        recover = recover.args(["--password-file"]).value(file.display());
    }
    if let Some((cert, key)) = &request.etcd.certificate {
        recover = recover.args(["--cert"]).value(cert.display());
        recover = recover.args(["--key"]).value(key.display());
    }

    let steps = [
        Some(step(
            "Where you keep the decryption key, test a restore now:",
            Subcommand::Drill.args(["now"]).args(identity).args(drill_key.into_iter().flatten()),
        )),
        if host.location.is_local() {
            let why =
                "Nothing deletes old backups yet. Add --prune to this command, or run nightly:";
            (!request.prunes).then(|| step(why, prune))
        } else {
            Some(upkeep_step(
                request,
                with_repository(Subcommand::UpkeepInstall.args(["--keys", "keys"])),
            ))
        },
        Some(step("Keep this for a machine that replaces this host:", recover)),
    ];
    steps.into_iter().flatten().collect()
}

fn upkeep_step(request: &Request, command: SuggestedCommand) -> RecoverInstruction {
    let credentials = request.credentials.iter().flat_map(|_| ["--credentials", "upkeep.env"]);
    let command =
        command.args(credentials).args(request.signing_key.is_none().then_some("--unsigned"));
    let why = "Nothing deletes old backups yet. On one host without etcd, plan the nightly prune, \
               audit and drill, with credentials that can delete:";
    RecoverInstruction { host: None, why: why.to_owned(), commands: vec![command.to_string()] }
}
