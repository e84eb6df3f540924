//! `etcdr repository`: shows what a repository says of itself and what this machine knows, signs
//! it, and accepts a change of it by name.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_operations::trust::memory::{Memory, Missing};
use etcdr_operations::trust::recipients::{Anchor, Kept};
use etcdr_operations::trust::{self, Accepted, NotAccepted};
use etcdr_repository::{Error as RepositoryError, InfoSignature, Recipients, Repository};
use etcdr_schemas::report::{KnownRepository, RepositoryStateReport, SeenNewest};
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::{
    ExitCode, HasNotices as _, NoticeKind, NoticeLevel, SnapshotId, Subcommand, message,
};

use crate::exit::CliError;
use crate::failure::Result;
use crate::layers::Layers;
use crate::options::Global;
use crate::{context, output};

/// What can be done with the repository itself.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show what etcdr.json says, and what this machine knows of the repository
    Show,
    /// Sign etcdr.json, after its recipients were changed or when signing begins
    Sign {
        /// minisign secret key (without password)
        #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
        signing_key: Option<PathBuf>,
    },
    // Its own text is longer.
    Accept(AcceptArgs),
}

/// Accept what has changed in the repository, by name
///
/// This machine remembers whom images are encrypted to, and the newest snapshots that it has seen.
/// What etcdr.json says now is accepted only if it is exactly what is named here. Each machine
/// accepts for itself; for an agent, say --config with its file.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("what").required(true).multiple(true)
    .args(["recipient", "no_encryption", "missing"]))]
pub(super) struct AcceptArgs {
    /// A recipient that etcdr.json names now, or a file with one a line (repeatable: all of them)
    #[arg(long, value_name = "AGE", conflicts_with = "no_encryption")]
    recipient: Vec<String>,

    /// That new snapshots are readable by anyone who can read the repository
    #[arg(long)]
    no_encryption: bool,

    /// The id of the repository, where it was made anew
    #[arg(long, value_name = "ID")]
    repository_id: Option<String>,

    /// A snapshot that is gone, or was changed (repeatable)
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
            "no signing key was given",
            "Say --signing-key FILE, or set repository.signing_key in the configuration.",
        )
        .into());
    };
    trust::check_operator(&global.settings, Some(&key))?;
    // Whoever signs vouches for what is there: it must be what this machine knows.
    let weighed = trust::weigh(&global.settings, repository, now).await;
    let change = match &weighed {
        Ok(weighed) => weighed.decision.change.as_ref().filter(|change| change.is_of_content()),
        // A signature that is not good is what a new one mends.
        Err(etcdr_operations::settings::Error::Repository(
            RepositoryError::UntrustedRecipients { .. },
        )) => None,
        Err(_) => return weighed.map(drop).map_err(Into::into),
    };
    if let Some(change) = change {
        return Err(CliError {
            what: format!("etcdr.json is not what this machine knows: {change}"),
            safe: "Nothing was signed.".into(),
            next: message![
                "If the change is yours, accept it first: ",
                Subcommand::RepositoryShow,
                " prints the command."
            ],
            code: ExitCode::Failed,
        }
        .into());
    }
    let listed = repository.info().recipients.join(", ");
    repository.sign_info(&key, now).await?;
    output::say(format!("signed: images are encrypted to {listed}"));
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
        "absent" => "none, or no public key to check it with",
        checked => checked,
    };
    let list = |list: &[String]| match list {
        [] => "nobody: images are not encrypted".to_owned(),
        list => list.join(", "),
    };
    let mut lines = vec![
        format!("repository   {} (id {})", report.repository, report.repository_id),
        format!("etcdr.json   {}", list(&report.recipients)),
        format!("signature    {signature}"),
    ];
    if let Some(known) = &report.known {
        let since = known.since.format("%Y-%m-%d %H:%M:%S UTC");
        lines.push(format!("known here   {} (since {since})", list(&known.recipients)));
    }
    lines.push(format!("used         {} (by {})", list(&report.used), report.anchor));
    for one in &report.newest {
        let of = one.cluster_id.map(|id| format!(" of etcd cluster {id}")).unwrap_or_default();
        lines.push(format!("newest seen  {} in {}{of}", one.id, one.cluster));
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
                "--repository-id is accepted together with the recipients",
                "Say --recipient for each of them, or --no-encryption.",
            )
            .into());
        }
        let memory = Memory::of(&global.settings);
        for id in &self.missing {
            if !memory.accept(id)? {
                let what = format!("this machine does not remember {id}");
                let next = message![Subcommand::RepositoryShow, " shows what it remembers."];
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
    let record = CopyRecord {
        copy_of: former.to_owned(),
        repository_id: repository.id().to_owned(),
        cluster: global.cluster.clone(),
        written_at: now,
    };
    let key = global.settings.signing_key()?;
    match repository.record_copy(&record, key.as_ref()).await {
        Ok(_) => {}
        Err(error) => output::notice(&NoticeKind::RepositoryFormerIdNotRecorded.with(format!(
            "snapshots that were saved under the former id {former} are refused, because the \
             record of it could not be written: {error}"
        ))),
    }
    Ok(())
}

fn not_accepted(refused: NotAccepted) -> CliError {
    let show = message![Subcommand::RepositoryShow, " prints the command for what it says now."];
    let (what, next) = match refused {
        NotAccepted::Differs { listed } => {
            let listed = match listed.as_slice() {
                [] => "no recipient".to_owned(),
                list => list.join(", "),
            };
            (format!("etcdr.json does not say what was named; it names {listed}"), show)
        }
        NotAccepted::OtherId { found } => (
            format!("the repository has the id {found}, and that was not named"),
            format!("If it was made anew, add --repository-id {found}.").into(),
        ),
        NotAccepted::Unwritten(why) => (
            format!("it cannot be remembered: {why}"),
            "Make the folder writable, or set repository.recipients in the configuration.".into(),
        ),
        NotAccepted::Nowhere => (
            "this machine has no folder to remember it in".to_owned(),
            "Set agent.state_dir in the configuration, XDG_STATE_HOME or HOME; or set \
             repository.recipients."
                .into(),
        ),
    };
    CliError { what, safe: "Nothing was accepted.".into(), next, code: ExitCode::Failed }
}
