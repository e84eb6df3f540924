//! `etcdr repository`: shows what a repository says of itself and what this machine knows, signs
//! it, and accepts a change of it by name.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_operations::trust::memory::{Memory, Missing};
use etcdr_operations::trust::recipients::{Anchor, Kept};
use etcdr_operations::trust::{self, Accepted, NotAccepted};
use etcdr_repository::{InfoSignature, Recipients, Repository};
use etcdr_schemas::report::{KnownRepository, RepositoryStateReport, SeenNewest};
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeLevel, SnapshotId, Subcommand, message};

use crate::exit::CliError;
use crate::failure::Result;
use crate::layers::Layers;
use crate::options::Global;
use crate::{context, output};

/// What can be done with the repository itself.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show etcdr.json and this host's local state for the repository
    Show,
    /// Sign etcdr.json, to enable signing or after changing the recipients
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
    .args(["recipient", "no_encryption", "missing"]))]
pub(super) struct AcceptArgs {
    /// Recipient that etcdr.json now lists, or a file with one per line. Repeat the flag to name
    /// all of them
    #[arg(long, value_name = "AGE", conflicts_with = "no_encryption")]
    recipient: Vec<String>,

    /// Accept that new snapshots are stored unencrypted
    #[arg(long)]
    no_encryption: bool,

    /// New repository ID, if the repository was recreated
    #[arg(long, value_name = "ID")]
    repository_id: Option<String>,

    /// Accept that this snapshot is missing or has changed; repeatable
    #[arg(long, value_name = "ID")]
    missing: Vec<SnapshotId>,
}

impl Command {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        if let Self::Sign { signing_key } = self {
            over.path("--signing-key", "repository.signing_key", signing_key.as_deref());
        }
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let (repository, now) = (global.open().await?, context::now());
        match self {
            Self::Show => {}
            Self::Sign { .. } => sign(global, &repository, now).await?,
            Self::Accept(args) => return args.run(global, &repository, now).await,
        }
        show(global, &repository, now).await
    }
}

async fn sign(global: &Global, repository: &Repository, now: DateTime<Utc>) -> Result<()> {
    let Some(key) = global.settings.signing_key()? else {
        return Err(CliError::usage(
            "no signing key specified",
            "Pass --signing-key FILE, or set repository.signing_key in the configuration.",
        )
        .into());
    };
    let change = trust::check_before_signing(&global.settings, repository, &key, now).await?;
    if let Some(change) = change {
        return Err(CliError {
            what: format!("etcdr.json differs from this host's local state: {change}"),
            safe: "Nothing was signed.".into(),
            next: message![
                "If you made this change, accept it first. Run ",
                Subcommand::RepositoryShow,
                " for instructions."
            ],
            code: ExitCode::Failed,
        }
        .into());
    }
    let listed = repository.info().recipients.join(", ");
    repository.sign_info(&key, now).await?;
    output::say(format!("signed etcdr.json; snapshots are encrypted to {listed}"));
    Ok(())
}

/// What the repository says, and what is known of it.
async fn show(global: &Global, repository: &Repository, now: DateTime<Utc>) -> Result<ExitCode> {
    let settings = &global.settings;
    let weighed = trust::weigh(settings, repository, now).await?;
    let chosen = trust::look(settings, repository, now).await?;
    let listing = repository.list(&global.cluster).await?;
    let missing = Memory::of(settings).missing(repository, &global.cluster, &listing, now).await?;
    let known = match &weighed.kept {
        Kept::Pin(pin) => Some(KnownRepository {
            repository_id: pin.repository_id.clone(),
            recipients: pin.recipients.clone(),
            since: pin.pinned_at,
        }),
        _ => None,
    };
    let seen = settings.state()?.and_then(|folder| folder.seen().ok()).unwrap_or_default();
    let newest = seen.newest.into_iter().map(|one| SeenNewest {
        cluster: one.cluster,
        cluster_id: one.cluster_id,
        id: one.id,
    });
    let missing = missing.iter().map(Missing::notice);
    let report = RepositoryStateReport {
        repository: weighed.listed.url.clone(),
        repository_id: weighed.listed.repository_id.clone(),
        recipients: weighed.listed.recipients.clone(),
        signature: match weighed.signature {
            InfoSignature::Absent => "absent",
            InfoSignature::Good { .. } => "good",
            InfoSignature::Bad { .. } => "bad",
        }
        .to_owned(),
        anchor: match weighed.decision.anchor {
            Anchor::Configuration => "configuration",
            Anchor::Signature => "signature",
            Anchor::Pin => "pin",
            Anchor::FirstUse => "first_use",
            Anchor::Nothing => "nothing",
        }
        .to_owned(),
        used: weighed.decision.recipients.clone(),
        known,
        newest: newest.collect(),
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(chosen.notices_at(NoticeLevel::Warning))
    .with_notices(missing);
    output::notices(&report.notices(), global.quiet);
    output::notices(&chosen.notices_at(NoticeLevel::Note), global.quiet);
    let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
    output::print(global.output, report, human)?;
    Ok(code)
}

fn human(report: &RepositoryStateReport) -> String {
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
    let list = |list: &[String]| match list {
        [] => "no recipients (snapshots are not encrypted)".to_owned(),
        list => list.join(", "),
    };
    let mut lines = vec![
        format!("repository   {} (ID {})", report.repository, report.repository_id),
        format!("etcdr.json   {}", list(&report.recipients)),
        format!("signature    {signature}"),
    ];
    if let Some(known) = &report.known {
        let since = known.since.format("%Y-%m-%d %H:%M:%S UTC");
        lines.push(format!("local state  {} (since {since})", list(&known.recipients)));
    }
    lines.push(format!("in effect    {} ({anchor})", list(&report.used)));
    for one in &report.newest {
        let of = one.cluster_id.map(|id| format!(", etcd cluster {id}")).unwrap_or_default();
        lines.push(format!("latest seen  {} (cluster {}{of})", one.id, one.cluster));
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
        let memory = Memory::of(&global.settings);
        for id in &self.missing {
            if !memory.accept(id)? {
                let what = format!("snapshot {id} is not in this host's local state");
                let next = message!["Run ", Subcommand::RepositoryShow, " to see the local state."];
                return Err(CliError::usage(what, next).into());
            }
        }
        let repository = global.open().await?;
        show(global, &repository, now).await
    }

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
            Ok(before) => {
                let id = &repository.info().repository_id;
                let before = before.filter(|pin| pin.repository_id != *id);
                if let Some(pin) = before {
                    adopt(global, &pin.repository_id, now).await?;
                }
                Ok(())
            }
            Err(refused) => Err(not_accepted(refused).into()),
        }
    }
}

/// What was saved under the former id stays a part of the repository: other machines hear of it by
/// a record.
async fn adopt(global: &Global, former: &str, now: DateTime<Utc>) -> Result<()> {
    // Opened again: it goes by the id that was accepted now.
    let repository = global.open().await?;
    let warning =
        trust::record_former_id(&global.settings, &repository, &global.cluster, former, now)
            .await?;
    warning.iter().for_each(output::notice);
    Ok(())
}

fn not_accepted(refused: NotAccepted) -> CliError {
    let show = message![
        "Run ",
        Subcommand::RepositoryShow,
        " to see the command that accepts the current recipients."
    ];
    let (what, next) = match refused {
        NotAccepted::Differs { listed } => {
            let listed = match listed.as_slice() {
                [] => "no recipients".to_owned(),
                list => list.join(", "),
            };
            (
                format!("the specified recipients do not match etcdr.json, which lists {listed}"),
                show,
            )
        }
        NotAccepted::OtherId { found } => (
            format!(
                "the repository ID has changed to {found}, and you did not confirm the new ID with \
                 --repository-id"
            ),
            format!("If you recreated the repository, add --repository-id {found}.").into(),
        ),
        NotAccepted::Unwritten(why) => (
            format!("cannot update the local state: {why}"),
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
    CliError { what, safe: "Nothing was accepted.".into(), next, code: ExitCode::Failed }
}
