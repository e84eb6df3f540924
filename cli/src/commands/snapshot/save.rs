//! `etcdr snapshot save`: takes a snapshot directly, or through a running agent.

mod access;
mod plain_file;

use std::path::PathBuf;
use std::sync::Arc;

use clap::ArgMatches;
use etcdr_backup::Error;
use etcdr_backup::save::ancestor::{AncestorCheck, Initiator};
use etcdr_backup::save::{self, AlwaysCommit, RetryBudget, SaveOutcome, SaveRequest, Stages};
use etcdr_repository::{Recipients, Repository, Succession};
use etcdr_schemas::manifest::AgreementKind;
use etcdr_schemas::report::{SignatureState, SnapshotReport};
use etcdr_schemas::units::{Size, Span, UnitError, format_bytes};
use etcdr_schemas::{ExitCode, HasNotices as _, Notice, NoticeKind};
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::trust::{self, RecipientChoice};
use etcdr_setup::{OperationKind, key_pairs};
use tokio::task::JoinSet;

use crate::commands::status::AgentFiles;
use crate::exit::CliError;
use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::{EtcdFlags, Global};
use crate::overrides::ConfigOverrides;
use crate::{context, output, progress};

/// Take a snapshot of a running cluster
///
/// Downloads a snapshot from one healthy member, and checksums, compresses, encrypts and uploads it
/// in a single pass. Nothing is written to etcd's disk. The uploaded data is read back before the
/// snapshot is recorded. Prints the snapshot ID.
///
/// With --agent, a running agent takes the snapshot using its own configuration, and finishes even
/// if this command is interrupted. With FILE, the snapshot is written to a plain file as by
/// `etcdctl snapshot save`, and no repository is needed.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot save --endpoints https://10.0.0.1:2379 --cacert ca.crt \\
    --cert client.crt --key client.key
  etcdr snapshot save backup.db")]
pub(in crate::commands) struct Args {
    /// Write to this plain file instead of the repository, or `-` for stdout. The file is readable
    /// only by its owner, and replaces an existing one
    ///
    /// The command creates or replaces FILE only after the snapshot is complete. The file is
    /// unencrypted. You cannot combine FILE with repository flags; to save the snapshot to the
    /// repository instead, omit FILE.
    ///
    /// `snapshot save`, `status` and `restore` accept all the flags of their counterparts in
    /// etcdctl and etcdutl 3.4 to 3.7. You can put the flags in any position, for example
    /// `etcdr --data-dir DIR snapshot restore FILE`. If you repeat a flag, the last value is used,
    /// except for `--endpoints`, whose values are combined, as in etcd's tools.
    ///
    /// When these etcdctl-compatible commands succeed, they exit with code 0 even if they print
    /// warnings. You can also abbreviate `snapshot restore` to `snap rest`.
    ///
    /// - If DNS discovery finds no endpoints, the command fails. It does not fall back to
    ///   `--endpoints`.
    ///
    /// - These flags are ignored: `--debug`, `--hex`, `--keepalive-time`, `--keepalive-timeout`,
    ///   `--max-request-bytes`, `--max-recv-bytes`, `--initial-memory-map-size` and `--timeout`.
    ///
    /// - If you set a timeout to `0`, etcdr uses the default timeout.
    ///
    /// - etcdr does not prompt for a password.
    file: Option<PathBuf>,

    #[command(flatten)]
    etcd: EtcdFlags,

    #[command(flatten)]
    access: access::AccessFlags,

    #[command(flatten)]
    storing: StoringFlags,

    /// Maximum bytes per second to read from etcd, such as 50MiB [config: capture.rate_limit]
    /// [default: unlimited]
    ///
    /// The limit applies to the data read from etcd, before compression. Keep in mind that a slower
    /// transfer keeps etcd's read transaction open for longer.
    #[arg(long, value_name = "SIZE", help_heading = "Load on etcd")]
    #[arg(value_parser = parse_transfer_rate)]
    rate_limit: Option<Size>,

    /// Consistency check of the members before the snapshot [default: full if the last full check
    /// is over a day old and a new one would be quick (see the `agreement` settings), otherwise
    /// cached]
    ///
    /// If you omit `--agreement`, etcdr normally compares the cached hashes. It runs a full
    /// comparison instead when both of these conditions are met:
    ///
    /// - A full comparison is due. It is due one day after the previous one, or immediately if the
    ///   previous one found a mismatch. It is also due if the newest snapshot's manifest has no
    ///   record of a previous full comparison.
    ///
    /// - etcdr estimates that a full comparison will block writes for no more than 200 ms.
    #[arg(long, value_name = "HOW", help_heading = "Load on etcd", conflicts_with = "agent")]
    agreement: Option<AgreementArg>,

    /// Have a running agent take the snapshot. The address is unix:///path/to/agent.sock or
    /// https://HOST:PORT. The agent uses its own etcd, repository and key settings
    ///
    /// This command ignores `ETCDR_AGENT`, because using an agent changes where the snapshot is
    /// stored.
    #[arg(long, value_name = "URL")]
    agent: Option<String>,

    #[command(flatten)]
    agent_files: AgentFiles,
}

/// The flags that control how snapshot data is stored, shared by `save` and `import`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Storage")]
pub(in crate::commands) struct StoringFlags {
    /// Public key to encrypt to, or a file with one per line; repeatable [config:
    /// repository.recipients] [default: the repository's recipients]
    #[arg(long, value_name = "AGE", env = "ETCDR_RECIPIENT")]
    recipient: Vec<String>,

    /// Key for signing the snapshot manifest (minisign secret key without a password) [config:
    /// repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    /// zstd compression level [config: repository.compression_level] [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..=19))]
    compression_level: Option<i32>,
}

impl StoringFlags {
    /// Adds the storage flags to the configuration overrides.
    pub(in crate::commands) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_list("--recipient", "repository.recipients", &self.recipient);
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
        let level = self.compression_level;
        overrides.set("--compression-level", "repository.compression_level", level);
    }
}

impl Args {
    /// Returns `true` if this process takes the snapshot itself, rather than through an agent.
    pub(in crate::commands) const fn takes_snapshot_locally(&self) -> bool {
        self.agent.is_none()
    }

    /// Rejects flags that would have no effect when saving to a plain file.
    pub(in crate::commands) fn reject_ignored_flags(
        &self,
        matches: &ArgMatches,
    ) -> Result<(), CliError> {
        self.file.as_ref().map_or(Ok(()), |_| plain_file::reject_ignored_flags(matches))
    }

    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.etcd.add_overrides(overrides);
        overrides.skips_tls_verification &= self.takes_snapshot_locally();
        if self.file.is_none() {
            self.storing.add_overrides(overrides);
        }
        overrides.set("--rate-limit", "capture.rate_limit", self.rate_limit);
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        if let Some(address) = &self.agent {
            return save_snapshot_via_agent(address, &self.agent_files, global).await;
        }

        let global = &self.access.apply_to_global_options(global, &self.etcd).await?;
        if let Some(file) = self.file {
            return plain_file::save_snapshot_to_file(global, file).await;
        }

        let repository = Arc::new(global.open_repository().await?);
        let is_signed = global.settings.config.repository.signing_key.is_some();
        let config = &global.settings.config.capture;
        let agreement = self.agreement.map(AgreementKind::from);
        let mut tries = RetryBudget::new(config);

        let mut saved = loop {
            let error = match try_save_snapshot(&repository, global, agreement).await? {
                Ok(saved) => break saved,
                Err(error) if !save::may_retry(&error) => {
                    return Err(Failure::during_operation(OperationKind::Save)(error));
                }
                Err(error) => error,
            };

            let random = u32::from_le_bytes(context::random_bytes()?);
            let Some(delay) = tries.next_delay(random) else {
                return Err(Failure::during_operation(OperationKind::Save)(error));
            };
            let delay_text = Span(delay);
            output::print_stderr(format!(
                "cannot take a snapshot: {error}; retrying in {delay_text}"
            ));
            tokio::time::sleep(delay).await;
        };

        if !is_signed && let Some(first) = saved.first_mut() {
            let warning = save::unsigned_warning(&repository, &first.manifest).await;
            first.notices.extend(warning);
        }
        report_saved_snapshots(global, saved, is_signed)
    }
}

/// The method for comparing the members' data.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum AgreementArg {
    /// Compare HashKV over all keys; blocks writes meanwhile
    Full,
    /// Compare the hashes from etcd's compactions
    Cached,
    /// Skip the check
    None,
}

impl From<AgreementArg> for AgreementKind {
    fn from(agreement: AgreementArg) -> Self {
        match agreement {
            AgreementArg::Full => Self::Full,
            AgreementArg::Cached => Self::Cached,
            AgreementArg::None => Self::None,
        }
    }
}

/// Makes one attempt to take a snapshot. The inner error is a failure of the snapshot itself; the
/// outer error comes from the steps around it, such as choosing the recipients.
pub(in crate::commands) async fn try_save_snapshot(
    repository: &Arc<Repository>,
    global: &Global,
    agreement: Option<AgreementKind>,
) -> Result<Result<Vec<SaveOutcome>, Error>> {
    let nonce = u32::from_le_bytes(context::random_bytes()?);
    let chosen = trust::recipients(&global.settings, repository, context::now()).await;
    let chosen = chosen.map_err(Failure::during_operation(OperationKind::Save))?;
    let request = build_save_request(global, agreement, nonce, chosen.recipients.clone())
        .map_err(Failure::during_operation(OperationKind::Save))?;

    let progress = progress::for_stderr(global.quiet);
    // Run on a worker thread, like the etcd connection. The main thread would have to be woken for
    // every message. Dropping the set cancels the task.
    let mut tasks = JoinSet::new();
    let repository = Arc::clone(repository);
    let check = AncestorCheck::new(&global.settings, Initiator::Operator);
    tasks.spawn(async move {
        let check = Some(&check);
        save::save(&repository, request, check, &context::now, &progress, &AlwaysCommit).await
    });

    let saved = tasks
        .join_next()
        .await
        .context("the snapshot task exited unexpectedly")?
        .map_err(Failure::from_undiagnosed_error)?;

    Ok(match saved {
        Ok(mut saved) => {
            let manifests = saved.iter().map(|snapshot| &snapshot.manifest);
            Memory::from_settings(&global.settings).saved(manifests, context::now());
            add_encryption_key_notices(global, saved.first_mut(), chosen).await;
            Ok(saved)
        }
        Err(error) => Err(error),
    })
}

/// Adds notices to a saved snapshot about its recipients, and about misconfigured keys that would
/// prevent a restore.
pub(super) async fn add_encryption_key_notices(
    global: &Global,
    saved: Option<&mut SaveOutcome>,
    chosen: RecipientChoice,
) {
    let Some(saved) = saved else { return };
    let faults = key_pairs::faults(&global.settings, chosen.recipients.as_ref()).await;
    saved.notices.extend(faults.iter().map(key_pairs::KeyFault::notice));
    saved.notices.extend(chosen.notices.clone());
}

fn build_save_request(
    global: &Global,
    agreement: Option<AgreementKind>,
    nonce: u32,
    recipients: Option<Recipients>,
) -> Result<SaveRequest, Error> {
    let settings = &global.settings;
    let mut request =
        SaveRequest::new(settings, recipients, nonce, context::VERSION, context::now())?;
    request.agreement.asked = agreement;
    Ok(request)
}

/// Prints the result of a save, which usually consists of one snapshot.
///
/// There are several only if the members hold different data and there is no majority. In that case
/// the report describes the first snapshot, and its warnings name the others.
fn report_saved_snapshots(
    global: &Global,
    saved: Vec<SaveOutcome>,
    is_signed: bool,
) -> Result<ExitCode> {
    let mut saved = saved.into_iter();
    let mut first = saved.next().context("no snapshot was saved, but no error was reported")?;
    first.notices.extend(saved.map(|other| {
        NoticeKind::SnapshotNoMajority.with(format!(
            "the members' data differs and there is no majority: snapshot {} contains the data of \
             member {}",
            other.manifest.id,
            other.manifest.source.member_id.map_or("?".to_owned(), |id| id.to_string())
        ))
    }));
    report_saved_snapshot(global, first, is_signed, None)
}

/// Parses the value of `--rate-limit`, in bytes per second.
fn parse_transfer_rate(text: &str) -> Result<Size, String> {
    match text.parse().map_err(|error: UnitError| error.to_string())? {
        Size(0) => Err("the rate must be greater than zero".to_owned()),
        size => Ok(size),
    }
}

/// Requests a snapshot from the agent at `address`, and prints the result.
async fn save_snapshot_via_agent(
    address: &str,
    files: &AgentFiles,
    global: &Global,
) -> Result<ExitCode> {
    let client = files.connect_to_agent(Some(address), global).await?;
    let progress = progress::for_stderr(global.quiet);
    let saved = client.save(progress.as_ref()).await?;

    let is_signed = saved.snapshots.iter().any(|(_, is_signed)| *is_signed);
    let mut warnings = saved.notices;
    let snapshots = saved.snapshots.into_iter().map(|(manifest, _)| SaveOutcome {
        manifest,
        notices: std::mem::take(&mut warnings),
        succession: Succession::Same,
        without_quorum: false,
        stages: Stages::default(),
    });
    report_saved_snapshots(global, snapshots.collect(), is_signed)
}

/// Prints the snapshot ID on stdout, and a summary and notices on stderr. Returns the exit code.
/// `held` is the reason for the snapshot's hold, if it has one.
pub(in crate::commands) fn report_saved_snapshot(
    global: &Global,
    saved: SaveOutcome,
    is_signed: bool,
    held: Option<String>,
) -> Result<ExitCode> {
    let manifest = &saved.manifest;
    if !global.quiet {
        output::print_stderr(format!(
            "saved revision {} of cluster {}: {} stored as {}",
            manifest.revision,
            manifest.cluster,
            format_bytes(manifest.image.plain_size),
            format_bytes(manifest.image.stored_size),
        ));
    }

    let notices = saved.all_notices();
    output::print_notices(&notices, global.quiet);
    let code =
        if notices.iter().any(Notice::is_warning) { ExitCode::Warnings } else { ExitCode::Done };

    // Only the secret key is available here, and verifying the signature needs the public key.
    let signature = if is_signed { SignatureState::NotChecked } else { SignatureState::Unsigned };
    let manifest = saved.manifest;
    let report = SnapshotReport {
        manifest,
        signature,
        warnings: Vec::new(),
        notes: Vec::new(),
        notices: Vec::new(),
        held,
    }
    .with_notices(notices);
    output::print(global.output, report, |report| report.manifest.id.to_string())?;
    Ok(code)
}
