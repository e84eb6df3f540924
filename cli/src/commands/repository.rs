//! `etcdr repository`: shows and signs `etcdr.json`, and accepts changes to the repository in this
//! host's local state.

mod deletions;

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_repository::{InfoSignature, Recipients, Repository};
use etcdr_schemas::report::{KnownRepository, RepositoryStateReport, SeenNewest};
use etcdr_schemas::{Diagnosis, ExitCode, HasNotices as _, SnapshotId, Subcommand, message};
use etcdr_setup::trust::memory::{Memory, Missing};
use etcdr_setup::trust::recipients::{Anchor, PinState};
use etcdr_setup::trust::{self, Accepted, NotAccepted};
use etcdr_upkeep::losses;

use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, output};

/// The subcommands of `etcdr repository`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show etcdr.json and this host's local state for the repository
    ///
    /// Exits with code 3 if something needs attention.
    Show,
    /// Sign etcdr.json, to enable signing or after changing the recipients
    ///
    /// Fails if the file differs from the local state.
    Sign {
        /// Signing key (minisign secret key without a password) [config: repository.signing_key]
        #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
        signing_key: Option<PathBuf>,
    },
    Accept(AcceptArgs),
}

/// Accept changed recipients or missing snapshots on this host
///
/// Each host records the repository's recipients and latest snapshots in its local state, and warns
/// if they change unexpectedly. The current etcdr.json is accepted only if it exactly matches the
/// values that you pass here. Run this command on every host. For an agent, pass its configuration
/// file with --config.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("what").required(true).multiple(true)
    .args(["recipient", "no_encryption", "missing", "loss", "deletions"]))]
pub(super) struct AcceptArgs {
    /// Recipient that etcdr.json now lists, or a file with one per line. Repeat the flag to name
    /// all of them
    #[arg(long, value_name = "AGE", conflicts_with = "no_encryption")]
    recipient: Vec<String>,

    /// Accept that new snapshots are stored unencrypted
    #[arg(long)]
    no_encryption: bool,

    /// New repository ID, if the repository was recreated
    ///
    /// Snapshots saved under the former ID remain usable.
    #[arg(long, value_name = "ID")]
    repository_id: Option<String>,

    /// Accept that this snapshot is missing or has changed; repeatable
    ///
    /// This also accepts that the archived changes after the snapshot are missing.
    ///
    /// Even if you ask for an older snapshot, `verify`, `restore`, `snapshot export` and
    /// `snapshot show` check the newest snapshot in the local state. If that snapshot is missing
    /// from the repository or its manifest has changed, they print a warning. All of them except
    /// `snapshot show` then exit with code 3.
    ///
    /// etcdr does not warn about a missing or modified snapshot if the repository contains a newer
    /// one, or if you deleted the snapshot with `snapshot delete` on this host.
    #[arg(long, value_name = "ID")]
    missing: Vec<SnapshotId>,

    /// End the alarm over the data that was lost after this snapshot, for every host; repeatable
    ///
    /// Use this if you rebuilt the cluster on purpose. The alarm prints the ID. The record is
    /// stored in the repository, and needs the signing key if the backups are signed. The backups
    /// from before the loss remain.
    #[arg(long, value_name = "ID")]
    loss: Vec<SnapshotId>,

    /// List the cluster's deletions that are not signed, and sign them with --yes
    ///
    /// `verify` and `audit` warn about such deletions, because an attacker could have made them.
    /// The signatures are stored in the repository, so run this on one host only.
    #[arg(long)]
    #[arg(conflicts_with_all = ["recipient", "no_encryption", "repository_id", "missing", "loss"])]
    deletions: bool,

    /// Sign the deletions instead of only listing them
    #[arg(long, requires = "deletions")]
    yes: bool,

    /// Signing key (minisign secret key without a password) [config: repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Command {
    /// Adds the subcommand's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        if let Self::Sign { signing_key } | Self::Accept(AcceptArgs { signing_key, .. }) = self {
            overrides.set_path("--signing-key", "repository.signing_key", signing_key.as_deref());
        }
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let repository = global.open_repository().await?;
        let now = context::now();
        match self {
            Self::Show => {}
            Self::Sign { .. } => sign_repository_metadata(global, &repository, now).await?,
            Self::Accept(AcceptArgs { deletions: true, yes, .. }) => {
                return deletions::run(global, repository, yes).await;
            }
            Self::Accept(args) => return args.run(global, &repository, now).await,
        }
        print_repository_state(global, &repository, now).await
    }
}

/// Signs `etcdr.json`, unless it differs from this host's local state.
async fn sign_repository_metadata(
    global: &Global,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<()> {
    let Some(key) = global.settings.signing_key()? else {
        return Err(no_signing_key_error().into());
    };

    let change = trust::check_before_signing(&global.settings, repository, &key, now).await?;
    if let Some(change) = change {
        return Err(CliError {
            what: format!("etcdr.json differs from this host's local state: {change}"),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                "Nothing was signed.",
                message![
                    "If you made this change, accept it first. Run ",
                    Subcommand::RepositoryShow,
                    " for instructions."
                ],
            ),
        }
        .into());
    }

    let recipients = repository.info().recipients.join(", ");
    repository.sign_info(&key, now).await?;
    output::print_stderr(format!("signed etcdr.json; snapshots are encrypted to {recipients}"));
    Ok(())
}

fn no_signing_key_error() -> CliError {
    CliError::usage(
        "no signing key specified",
        "Pass --signing-key FILE, or set repository.signing_key in the configuration.",
    )
}

/// Prints the contents of `etcdr.json` and this host's local state for the repository.
async fn print_repository_state(
    global: &Global,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<ExitCode> {
    let settings = &global.settings;
    let assessment = trust::assess_recipients(settings, repository, now).await?;
    let chosen = assessment.preview()?;
    let listing = repository.list(&global.cluster).await?;
    let missing =
        Memory::from_settings(settings).missing(repository, &global.cluster, &listing, now).await?;

    let pinned = match &assessment.kept {
        PinState::Pin(pin) => Some(KnownRepository {
            repository_id: pin.repository_id.clone(),
            recipients: pin.recipients.clone(),
            since: pin.pinned_at,
        }),
        _ => None,
    };
    let seen = settings.state()?.and_then(|state_dir| state_dir.seen().ok()).unwrap_or_default();
    let newest = seen.newest.into_iter().map(|snapshot| SeenNewest {
        cluster: snapshot.cluster,
        cluster_id: snapshot.cluster_id,
        id: snapshot.id,
    });
    let missing = missing.iter().map(Missing::notice);

    let report = RepositoryStateReport {
        repository: assessment.listed.url.clone(),
        repository_id: assessment.listed.repository_id.clone(),
        recipients: assessment.listed.recipients.clone(),
        signature: match assessment.signature {
            InfoSignature::Absent => "absent",
            InfoSignature::Good { .. } => "good",
            InfoSignature::Bad { .. } => "bad",
        }
        .to_owned(),
        anchor: match assessment.decision.anchor {
            Anchor::Configuration => "configuration",
            Anchor::Signature => "signature",
            Anchor::Pin => "pin",
            Anchor::FirstUse => "first_use",
            Anchor::Nothing => "nothing",
        }
        .to_owned(),
        used: assessment.decision.recipients.clone(),
        known: pinned,
        newest: newest.collect(),
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(chosen.warning().cloned())
    .with_notices(missing);

    output::print_notices(&report.notices(), global.quiet);
    output::print_notices(chosen.note().cloned().as_slice(), global.quiet);
    let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
    output::print(global.output, report, render_text)?;
    Ok(code)
}

fn render_text(report: &RepositoryStateReport) -> String {
    let signature = match report.signature.as_str() {
        "absent" => "none, or no public key to verify it with",
        "good" => "valid",
        "bad" => "INVALID",
        other => other,
    };
    let anchor = match report.anchor.as_str() {
        "configuration" => "from the configuration",
        "signature" => "from the signed etcdr.json",
        "pin" => "from the local state",
        "first_use" => "trusted on first use",
        _ => "not verified",
    };
    let join_recipients = |recipients: &[String]| match recipients {
        [] => "no recipients (snapshots are not encrypted)".to_owned(),
        recipients => recipients.join(", "),
    };

    let mut lines = vec![
        format!("repository   {} (ID {})", report.repository, report.repository_id),
        format!("etcdr.json   {}", join_recipients(&report.recipients)),
        format!("signature    {signature}"),
    ];
    if let Some(pinned) = &report.known {
        let since = pinned.since.format("%Y-%m-%d %H:%M:%S UTC");
        lines.push(format!("local state  {} (since {since})", join_recipients(&pinned.recipients)));
    }
    lines.push(format!("in effect    {} ({anchor})", join_recipients(&report.used)));
    for snapshot in &report.newest {
        let etcd_cluster =
            snapshot.cluster_id.map(|id| format!(", etcd cluster {id}")).unwrap_or_default();
        lines.push(format!(
            "latest seen  {} (cluster {}{etcd_cluster})",
            snapshot.id, snapshot.cluster
        ));
    }
    lines.join("\n")
}

impl AcceptArgs {
    async fn run(
        self,
        global: &Global,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<ExitCode> {
        if !self.recipient.is_empty() || self.no_encryption {
            self.accept_recipients(global, repository, now).await?;
        } else if self.repository_id.is_some() {
            return Err(CliError::usage(
                "--repository-id requires --recipient or --no-encryption",
                "Pass --recipient once for each recipient. If the repository is not encrypted, \
                 pass --no-encryption instead.",
            )
            .into());
        }

        if !self.loss.is_empty() {
            Box::pin(losses::accept(&global.settings, repository, &self.loss, now)).await??;
            for id in &self.loss {
                output::print_stderr(format!("accepted the loss after snapshot {id}"));
            }
        }

        let memory = Memory::from_settings(&global.settings);
        for id in &self.missing {
            if !memory.accept(id)? {
                let what = format!("snapshot {id} is not in this host's local state");
                let next = message!["Run ", Subcommand::RepositoryShow, " to see the local state."];
                let safe = "Any recipients and earlier --missing IDs have been accepted.";
                let diagnosis = Diagnosis::permanent(ExitCode::Usage, safe, next);
                return Err(CliError { what, diagnosis }.into());
            }
        }

        let repository = global.open_repository().await?;
        print_repository_state(global, &repository, now).await
    }

    /// Records the recipients in the local state, if they match those in `etcdr.json`.
    async fn accept_recipients(
        &self,
        global: &Global,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<()> {
        let recipients = if self.no_encryption {
            Vec::new()
        } else {
            Recipients::parse_or_read(&self.recipient)?.texts().to_vec()
        };
        let accepted = Accepted { recipients, repository_id: self.repository_id.clone() };
        let settings = &global.settings;

        match trust::accept(settings, repository, &accepted, now).await? {
            Ok(previous_pin) => {
                let id = &repository.info().repository_id;
                let previous_pin = previous_pin.filter(|pin| pin.repository_id != *id);
                if let Some(pin) = previous_pin {
                    record_former_repository_id(global, &pin.repository_id, now).await?;
                }
                Ok(())
            }
            Err(rejection) => Err(change_not_accepted_error(rejection).into()),
        }
    }
}

/// Records the repository's former ID, so that other hosts still treat the snapshots saved under
/// that ID as part of the repository.
async fn record_former_repository_id(
    global: &Global,
    former_id: &str,
    now: DateTime<Utc>,
) -> Result<()> {
    // Reopen the repository, so that it uses the newly accepted ID.
    let repository = global.open_repository().await?;
    let warning =
        trust::record_former_id(&global.settings, &repository, &global.cluster, former_id, now)
            .await?;
    warning.iter().for_each(output::print_notice);
    Ok(())
}

/// Returns the error for a change that could not be accepted.
fn change_not_accepted_error(rejection: NotAccepted) -> CliError {
    let show_advice = message![
        "Run ",
        Subcommand::RepositoryShow,
        " to see the command that accepts the current recipients."
    ];

    let (what, next) = match rejection {
        NotAccepted::Differs { listed } => {
            let listed = match listed.as_slice() {
                [] => "no recipients".to_owned(),
                list => list.join(", "),
            };
            (
                format!("the specified recipients do not match etcdr.json, which lists {listed}"),
                show_advice,
            )
        }
        NotAccepted::OtherId { found: new_id } => (
            format!(
                "the repository ID has changed to {new_id}, and you did not confirm the new ID \
                 with --repository-id"
            ),
            format!("If you recreated the repository, add --repository-id {new_id}.").into(),
        ),
        NotAccepted::Unwritten(cause) => (
            format!("cannot update the local state: {cause}"),
            "Make the state directory writable, or set repository.recipients in the configuration."
                .into(),
        ),
        NotAccepted::Nowhere => (
            "cannot update the local state: this host has no state directory".to_owned(),
            "Set agent.state_dir or repository.recipients in the configuration. Alternatively, set \
             the XDG_STATE_HOME or HOME environment variable."
                .into(),
        ),
    };
    CliError {
        what,
        diagnosis: Diagnosis::permanent(ExitCode::Failed, "Nothing was accepted.", next),
    }
}
