//! Describes an installation and the steps that remain, without side effects.

use etcdr_schemas::config::Config;
use etcdr_schemas::report::{InstallReport, RecoverInstruction};
use etcdr_schemas::{Subcommand, SuggestedCommand};

use super::configuration::RETENTION;
use super::probe::HostFacts;
use super::{Context, Request};

pub(super) fn describe_plan(
    request: &Request,
    context: &Context<'_>,
    host: &HostFacts,
    has_repository: bool,
) -> InstallReport {
    let mut report = InstallReport::default();
    report.host.clone_from(&context.host_name);
    report.plan = describe_member(host);

    let (cluster, location) = (&request.cluster, &host.location);
    let state = if has_repository { "" } else { ", which is new" };
    let signed = if request.signing_key.is_some() {
        " and signed"
    } else {
        ", but not signed, so anyone who can write to the repository can forge them"
    };
    let is_local = location.is_local();
    let lines = [
        Some(format!(
            "Hourly snapshots and continuous backup go to {location}{state}, as {cluster}"
        )),
        is_local.then(|| {
            "Unless that directory is on another machine, it is lost with this host".into()
        }),
        Some(format!("Backups are encrypted to {}{signed}", host.recipients.join(", "))),
        Some(if host.host_files.is_empty() {
            "Backups contain no host files, so you must set up a replacement machine yourself"
                .into()
        } else {
            "Backups contain this host's settings and the cluster's private keys. --no-host-files \
             leaves them out"
                .into()
        }),
        Some(describe_access(host)),
        host.other_http_address.as_ref().map(|(unit, address)| {
            format!("The status page is at http://{address}/, because {unit} has the default port")
        }),
        Some(format!(
            "Backups are audited{} nightly",
            if request.prunes { " and pruned" } else { "" }
        )),
    ];
    report.plan.extend(lines.into_iter().flatten());
    report
}

fn describe_member(host: &HostFacts) -> Vec<String> {
    let access = &host.member.access;
    let endpoint = access.endpoint.as_deref().unwrap_or_default();
    let name = host.runner.as_ref().map_or(String::new(), |runner| {
        let runs_as = runner.unit().map_or("static pod", |unit| &unit.name);
        format!(" {} ({runs_as})", runner.name)
    });
    let mut lines = vec![format!("etcd{name} permits snapshots at {endpoint}")];
    if let Some((certificate, _)) = &access.certificate {
        let is_etcds = |runner: &crate::recovery::recover::LocalMember| {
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

fn describe_access(host: &HostFacts) -> String {
    let Some(access) = &host.access else {
        return "The agent runs as the user etcdr, and can read no private file of another user"
            .into();
    };
    let paths: Vec<_> = access.mounted.iter().map(|path| path.display().to_string()).collect();
    format!(
        "The agent runs as the user etcdr. Apart from /usr and public system files, it sees only \
         {}. The other private files that are there now are hidden",
        paths.join(", ")
    )
}

/// Returns the commands that need secrets which do not belong on an etcd host.
pub(super) fn next_steps(request: &Request, host: &HostFacts) -> Vec<RecoverInstruction> {
    let step = |why: &str, credentials: &str, command: SuggestedCommand| {
        let mut command = command.args(["--repository"]).value(&host.location);
        if request.cluster != Config::default().cluster {
            command = command.args(["--cluster"]).value(&request.cluster);
        }
        if let Some(path) = &request.store_cacert {
            command = command.args(["--store-cacert"]).value(path.display());
        }
        if request.signing_key.is_some() {
            command = command.args(["--public-key", "keys/signing.pub"]);
        }
        let load =
            request.credentials.as_ref().map(|_| format!("set -a && . ./{credentials} && set +a"));
        let commands = load.into_iter().chain([command.to_string()]).collect();
        RecoverInstruction { host: None, why: why.to_owned(), commands }
    };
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

    let steps = [
        Some(step(
            "Where you keep the decryption key, test a restore now, and then nightly:",
            "store.env",
            Subcommand::Drill.args(["now"]).args(identity),
        )),
        (!request.prunes).then(|| {
            let why = if host.location.is_local() {
                "Nothing deletes old backups yet. Add --prune to this command, or run nightly:"
            } else {
                "Nothing deletes old backups yet. On another host, run this nightly with \
                 credentials that can delete:"
            };
            step(why, "prune.env", prune)
        }),
        Some(step(
            "Keep this for a machine that replaces this host. Install the agent there afterward:",
            "store.env",
            recover,
        )),
    ];
    steps.into_iter().flatten().collect()
}
