//! The fallback output of `etcdr status` when the agent is unreachable, as during an outage: the
//! latest recovery point, and the decryption key that a restore needs.

use etcdr_agent::admin;
use etcdr_agent::format::{moment, span};
use etcdr_backup::list::timeline;
use etcdr_host::install::upkeep;
use etcdr_repository::SnapshotName;
use etcdr_schemas::config::EtcdConfig;
use etcdr_schemas::manifest::{Alarm, Encryption};
use etcdr_schemas::{Notice, NoticeKind, Subcommand, message};
use etcdr_setup::settings::Settings;
use etcdr_upkeep::maintenance::{Members, Probe, quorum_of};

use crate::failure::{Failure, Result};
use crate::options::{Global, OutputFormat};
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, output};

/// Prints the state of the repository and of etcd, after the connection to the agent has failed.
pub(super) async fn print_status_without_agent(global: &Global, failure: &Failure) {
    if global.output != OutputFormat::Table {
        return;
    }
    let agent_problem = match failure.downcast_ref() {
        Some(admin::Error::NotRunning { .. }) => "no agent is running",
        _ => "cannot reach the agent",
    };
    let (is_serving, etcd_notices) = check_etcd_availability(&global.settings).await;

    if global.has_repository() {
        match latest_recovery_point_notes(global, agent_problem, is_serving).await {
            Ok(notes) => notes.iter().for_each(output::print_notice),
            Err(error) => output::print_notice(
                &NoticeKind::StatusRepositoryUnreachable
                    .with(format!("{agent_problem}; cannot read the repository: {error:#}")),
            ),
        }
    }

    let (upkeep_config, lapses) = upkeep::local_status(context::now());
    let list = match upkeep_config {
        _ if global.has_repository() => None,
        Some(file) => Some(Subcommand::Timeline.args(["--config"]).value(file.display())),
        None => Some(Subcommand::Timeline.args(["--repository", "URL"])),
    };
    let list = list
        .map(|it| NoticeKind::StatusListBackups.with(message!["to list the backups, run ", it]));
    list.iter().chain(&lapses).chain(&etcd_notices).for_each(output::print_notice);
}

/// Returns notes on the latest recovery point and, if a restore may be necessary, what it requires.
/// They suggest no restore: after a break, the latest point is not the one that has the data.
async fn latest_recovery_point_notes(
    global: &Global,
    agent_problem: &str,
    is_etcd_serving: bool,
) -> Result<Vec<Notice>> {
    let selected = RecoveryPointLookup::new(global, PointFlags::default())
        .select_repository(&SnapshotName::now())
        .await?;
    let global = &selected.global;
    let repository = global.open_repository().await?;
    let cluster = &global.cluster;
    let now = context::now();
    let timeline::LatestBackups { until, snapshot, active_loss, .. } =
        timeline::read_latest(&global.settings, &repository, now).await?;
    let Some(until) = until else {
        let text = format!("{agent_problem}; cluster {cluster} has no recovery points");
        return Ok(vec![NoticeKind::StatusNoRecoveryPoint.with(text)]);
    };

    let location = repository.location();
    let time = moment(until);
    let age = span((now - until).num_seconds().max(0).unsigned_abs());
    let text = format!(
        "{agent_problem}; the latest recovery point of cluster {cluster} is {age} old ({time}), in \
         {location}"
    );
    let mut notes = vec![NoticeKind::StatusLatestRecoveryPoint.with(text)];

    notes.extend(active_loss.map(|loss| NoticeKind::RevisionWentBack.with(loss.to_string())));

    let needs_key = !is_etcd_serving && !has_decryption_key(global);
    if let Some(newest) = snapshot.filter(|_| needs_key) {
        let image = repository.manifest(cluster, &newest).await?.manifest.image;
        if let Some(Encryption::Age { recipients }) = image.codec.encryption {
            notes.extend(
                decryption_key_hint(&recipients)
                    .map(|text| NoticeKind::StatusIdentityNeeded.with(text)),
            );
        }
    }
    Ok(notes)
}

/// Returns `true` if a decryption key is configured and readable.
fn has_decryption_key(global: &Global) -> bool {
    global.load_identities().is_ok_and(|identities| !identities.is_empty())
}

/// Returns whether the configured etcd is known to be serving. If it may be down, the notices
/// recommend `etcdr recover`.
async fn check_etcd_availability(settings: &Settings) -> (bool, Vec<Notice>) {
    let point_to_recover = |prefix: String| {
        let text = message![prefix, Subcommand::Recover, " on an etcd host"];
        (false, vec![NoticeKind::StatusEtcdUnavailable.with(text)])
    };

    // The default settings have no certificates, so a failed query would not mean that etcd is
    // down.
    if settings.config.etcd == EtcdConfig::default() {
        let prefix = "etcd was not checked. If it is down, run ";
        return point_to_recover(prefix.to_owned());
    }

    let problem = match probe_etcd(settings).await {
        Err(etcdr_setup::Error::Node(error)) if error.is_access_problem() => {
            let text =
                message![format!("no access to etcd: {error}. Run "), Subcommand::ConfigCheck];
            return (false, vec![NoticeKind::StatusEtcdUnavailable.with(text)]);
        }
        Err(error) => format!("cannot query etcd: {error}"),
        Ok(Probe { members, alarms }) => match quorum_of(&members) {
            Some(quorum) if !quorum.held => format!("etcd has {quorum}"),
            _ => {
                let mut notices: Vec<_> = alarms.iter().map(Alarm::notice).collect();
                if alarms.iter().any(Alarm::is_no_space) {
                    notices.extend(super::filling_kind_note(settings).await);
                }
                return (true, notices);
            }
        },
    };
    point_to_recover(format!("{problem}. Run "))
}

async fn probe_etcd(settings: &Settings) -> Result<Probe, etcdr_setup::Error> {
    Ok(Members::new(settings.own_member()?).probe(&[]).await?)
}

/// Returns a hint that names the recipients whose decryption key a restore needs, or `None` if
/// there are none. Recipients are public, and also appear at the top of the identity file.
pub(super) fn decryption_key_hint(recipients: &[String]) -> Option<String> {
    let names = recipients.join(" or ");
    let text =
        || format!("a restore needs the decryption key for {names}; pass it with --identity FILE");
    (!recipients.is_empty()).then(text)
}
