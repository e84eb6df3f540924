//! `etcdr init`: creates a repository.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_repository::{Error as RepositoryError, Recipients, Repository, WriteCondition};
use etcdr_schemas::report::InitReport;
use etcdr_schemas::{ExitCode, Message, NoticeKind, Subcommand, message};
use etcdr_setup::write_condition::unconditional_note;
use etcdr_setup::{Error, alias, trust};

use crate::exit::CliError;
use crate::failure::{FailureContext as _, Result};
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, output};

/// Returns the warning for a recipient list that is not signed with the configured operator key.
fn unsigned_recipients_warning() -> Message {
    message![
        "repository.operator_key is set, but the recipient list is not signed with that key, so \
         other hosts will not trust it. To sign it, run ",
        Subcommand::RepositorySign.args(["--signing-key", "FILE"]),
        "."
    ]
}

/// Create a repository
///
/// Writes etcdr.json to the root of the repository. New snapshots are encrypted to the recipients
/// given here, unless `snapshot save` specifies others. If only etcdr.json was lost, the existing
/// backups stay usable.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr init --repository /var/backups/etcd --recipient keys/recipient.txt
  etcdr init --repository s3://bucket/etcd --recipient keys/recipient.txt")]
pub(super) struct Args {
    /// Public key to encrypt snapshots to (age1… or ssh-ed25519 …), or a file with one per line;
    /// repeatable [config: repository.recipients]
    ///
    /// You can encrypt backups to several recipients (public keys). In that case, the decryption
    /// key of any one recipient is enough to decrypt the backups.
    ///
    /// In addition to the keys that it generates, etcdr accepts recipients from `age-keygen`
    /// (`age1…`), recipients from age plugins, and SSH public keys (`ssh-ed25519 …`, `ssh-rsa …`).
    /// If you use an SSH key, the private key must not have a passphrase. If the file that contains
    /// your decryption key is itself encrypted, decrypt it before you pass it to etcdr.
    #[arg(long, value_name = "AGE", env = "ETCDR_RECIPIENT")]
    recipient: Vec<String>,

    /// Store snapshots unencrypted, readable by anyone with access to the repository
    #[arg(long)]
    no_encryption: bool,

    /// Key for signing etcdr.json (minisign secret key without a password). Hosts that have the
    /// public key can then detect changes to the recipients [config: repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_list("--recipient", "repository.recipients", &self.recipient);
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    /// Rejects `--no-encryption` together with `--recipient` on the command line. Recipients from
    /// the environment or the configuration file are ignored instead.
    pub(super) fn reject_conflicting_flags(&self, matches: &ArgMatches) -> Result<(), CliError> {
        let init = matches.subcommand_matches("init");
        let source = init.and_then(|init| init.value_source("recipient"));
        if !self.no_encryption || source != Some(ValueSource::CommandLine) {
            return Ok(());
        }

        let what = "--no-encryption cannot be used with --recipient";
        Err(CliError::usage(what, "Remove one of the two flags."))
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let recipients = &global.settings.config.repository.recipients;
        if recipients.is_empty() && !self.no_encryption {
            return Err(no_recipient_error().into());
        }

        let recipients = if self.no_encryption {
            Vec::new()
        } else {
            Recipients::parse_or_read(recipients)?.texts().to_vec()
        };
        let mut info = context::new_repository_info(recipients, self.no_encryption)?;
        let settings = &global.settings;
        let now = context::now();

        // Read the signing key first, so that nothing is created if it is unusable.
        let signing_key = settings.signing_key()?;
        let operator_check = trust::check_operator(settings, signing_key.as_ref());
        let lacks_operator_key = matches!(operator_check, Err(Error::NotOperator));
        if !lacks_operator_key {
            operator_check?;
        }
        let signing_key = signing_key.filter(|_| !lacks_operator_key);

        let location = global.repository_location()?;
        let (former_id, id_notice) = settings.former_repository_id().await?;
        info.repository_id = former_id.unwrap_or(info.repository_id);

        let created = Repository::init(&location, &settings.store_options()?, info).await;
        if let Err(RepositoryError::AlreadyRepository { .. }) = created {
            // Prefer the more specific error if this is an alias of another configured repository.
            global.open_unaliased_repository().await?;
        }
        let repository = created?;

        if let Some(key) = &signing_key {
            let signed = repository.sign_info(key, now).await;
            signed.context(
                "the repository was created, but etcdr cannot sign it (retry with `etcdr \
                 repository sign`)",
            )?;
        }
        if let Err(error) = trust::pin_new(settings, &repository, signing_key.is_some(), now) {
            output::print_notice(
                &NoticeKind::StateNotWritten
                    .with(format!("cannot record the recipients in the local state: {error}")),
            );
        }

        let info = repository.info();
        let report = InitReport {
            repository: repository.location().to_string(),
            repository_id: info.repository_id.clone(),
            recipients: info.recipients.clone(),
            conditional_writes: info.conditional_writes,
        };

        let mut warnings = Vec::from_iter(id_notice);
        if lacks_operator_key {
            warnings.push(NoticeKind::InitUnsigned.with(unsigned_recipients_warning()));
        }
        if repository.write_condition() == WriteCondition::NotKept {
            warnings.push(unconditional_note());
        }
        if let Some(outer) =
            alias::enclosing(settings, settings.config.repository.display_name()).await
        {
            warnings.push(NoticeKind::InitNested.with(format!(
                "the new repository is inside repository {outer}, so both would be lost together. \
                 Keep replicas on another disk or in another bucket."
            )));
        }

        output::print(global.output, report, render_text)?;
        warnings.iter().for_each(output::print_notice);
        let has_warning = warnings.iter().any(etcdr_schemas::Notice::is_warning);
        Ok(if has_warning { ExitCode::Warnings } else { ExitCode::Done })
    }
}

fn render_text(report: &InitReport) -> String {
    let encryption = match report.recipients.as_slice() {
        [] => "snapshots will not be encrypted".to_owned(),
        recipients => format!("snapshots will be encrypted to {}", recipients.join(", ")),
    };
    format!("created repository {} at {}\n{encryption}", report.repository_id, report.repository)
}

fn no_recipient_error() -> CliError {
    CliError::usage(
        "no encryption recipient specified",
        message![
            "Pass --recipient AGE (generate a key with ",
            Subcommand::Keygen.args(["--dir", "DIR"]),
            "). Be careful with --no-encryption, because a snapshot contains all of the cluster's \
             secrets."
        ],
    )
}
