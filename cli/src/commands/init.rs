//! `etcdr init`: makes a repository.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_operations::settings::Error;
use etcdr_operations::{alias, trust};
use etcdr_repository::{Error as RepositoryError, Recipients, Repository, WriteCondition};
use etcdr_schemas::report::InitReport;
use etcdr_schemas::{ExitCode, Message, NoticeKind, Subcommand, message};

use crate::exit::CliError;
use crate::failure::{Context as _, Result};
use crate::layers::Layers;
use crate::options::Global;
use crate::{context, output};

/// What a store without conditional writes means.
const SINGLE_WRITER: &str = "this store does not keep the condition of a write that there is no \
     such object yet (If-None-Match, or hard links of a file system). Let one program at a time \
     write into this repository: one agent, or one job.";

/// What an operator's key means that has not signed.
fn unsigned_advice() -> Message {
    message![
        "repository.operator_key is set, and that key has not signed whom snapshots are encrypted \
         to: other machines do not believe it. ",
        Subcommand::RepositorySign.args(["--signing-key", "FILE"]),
        " signs it."
    ]
}

/// Make a repository
///
/// Writes etcdr.json at the root. Snapshots will be encrypted to the recipients given here, unless
/// a save names its own.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr init --repository /var/backups/etcd --recipient keys/recipient.txt
  etcdr init --repository s3://bucket/etcd --recipient keys/recipient.txt")]
pub(super) struct Args {
    /// age recipient (age1…, ssh-ed25519 …), or a file with one a line (repeatable) [default: those
    /// of the configuration]
    #[arg(long, value_name = "AGE", env = "ETCDR_RECIPIENT")]
    recipient: Vec<String>,

    /// Store snapshots readable by anyone who can read the repository
    #[arg(long)]
    no_encryption: bool,

    /// minisign secret key (without password) that signs etcdr.json: whoever trusts its public key
    /// notices when somebody changes the recipients [default: that of the configuration]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.list("--recipient", "repository.recipients", &self.recipient);
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    /// Recipients of the environment or of the file give way to the flag; typed ones contradict it.
    pub(super) fn refuse_contradiction(&self, typed: &ArgMatches) -> Result<(), CliError> {
        let init = typed.subcommand_matches("init");
        let source = init.and_then(|init| init.value_source("recipient"));
        if !self.no_encryption || source != Some(ValueSource::CommandLine) {
            return Ok(());
        }
        let what = "--no-encryption and --recipient contradict each other";
        Err(CliError::usage(what, "Leave one of them out."))
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let recipients = &global.settings.config.repository.recipients;
        if recipients.is_empty() && !self.no_encryption {
            return Err(CliError::usage(
                "a repository needs recipients to encrypt to",
                message![
                    "Say --recipient AGE (make one with ",
                    Subcommand::Keygen.args(["--dir", "DIR"]),
                    "), or --no-encryption if you mean it: a snapshot holds every secret of the \
                     cluster."
                ],
            )
            .into());
        }
        let recipients = if self.no_encryption {
            Vec::new()
        } else {
            Recipients::parse_or_read(recipients)?.texts().to_vec()
        };
        let info = context::new_repository(recipients, self.no_encryption)?;
        let (settings, now) = (&global.settings, context::now());
        // Read before anything is made.
        let signing_key = settings.signing_key()?;
        let by_operator = trust::check_operator(settings, signing_key.as_ref());
        let unsigned = matches!(by_operator, Err(Error::NotOperator));
        if !unsigned {
            by_operator?;
        }
        let signing_key = signing_key.filter(|_| !unsigned);
        let made = Repository::init(&global.location()?, &settings.store_options()?, info).await;
        if let Err(RepositoryError::AlreadyRepository { .. }) = made {
            // Where that is another one of the configuration, it is no use as it is.
            global.open_distinct().await?;
        }
        let repository = made?;
        if let Some(key) = &signing_key {
            let signed = repository.sign_info(key, now).await;
            signed.context("the repository is made, and not signed: `etcdr repository sign`")?;
        }
        if let Err(error) = trust::pin_new(settings, &repository, signing_key.is_some(), now) {
            output::notice(
                &NoticeKind::StateNotWritten
                    .with(format!("this machine cannot remember the recipients: {error}")),
            );
        }
        let info = repository.info();
        let report = InitReport {
            repository: repository.location().to_string(),
            repository_id: info.repository_id.clone(),
            recipients: info.recipients.clone(),
            conditional_writes: info.conditional_writes,
        };
        let mut warnings = Vec::new();
        if unsigned {
            warnings.push(NoticeKind::InitUnsigned.with(unsigned_advice()));
        }
        if repository.write_condition() == WriteCondition::NotKept {
            warnings.push(NoticeKind::StoreUnconditional.with(SINGLE_WRITER));
        }
        if let Some(other) = alias::enclosing(settings, settings.config.repository.called()).await {
            warnings.push(NoticeKind::InitNested.with(format!(
                "it lies inside the repository {other}: both are lost together. Copies belong on \
                 another disk, or in another bucket."
            )));
        }
        output::print(global.output, report, |report| {
            format!("repository {} made at {}", report.repository_id, report.repository)
        })?;
        warnings.iter().for_each(output::notice);
        Ok(if warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings })
    }
}
