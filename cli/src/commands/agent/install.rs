//! `etcdr agent install`: turns the flags into an installation request, and prints its outcome.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use etcdr_agent::admin::{Client, Credentials, Refresh};
use etcdr_host::install::{self, Agent, Context, Request, Sandbox};
use etcdr_platform::MANIFESTS;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{InstallReport, StatusReport};
use etcdr_schemas::{ExitCode, NoProgress};
use etcdr_setup::support::wait::Event;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::commands::progress_text::{format_list_item, print_recovery_event, render_instructions};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{Global, parse_unit_name};
use crate::{context, details, environment, output};

const ETCD_HEADING: &str = "etcd (detected by default)";

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr agent install --repository s3://backups/etcd --credentials store.env \\
    --recipient recipient.txt --signing-key signing.key --yes
  etcdr agent install --update --credentials new.env --yes")]
pub(super) struct Args {
    /// Public key to encrypt backups to (age1…), or a file with one per line; repeatable
    #[arg(long, value_name = "AGE", required_unless_present = "update")]
    recipient: Vec<String>,

    /// Key that signs the backups, from `etcdr keygen`. It is copied to this host
    ///
    /// If `drill.pub` is in the same directory, the agent counts the drills that are signed with
    /// that key. A new agent also trusts the earlier keys in a `signing.pub` there. To change the
    /// keys that an installed agent trusts, pass `--public-key` with `--update`.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["unsigned", "update"])]
    signing_key: Option<PathBuf>,

    /// Do not sign. Anyone who can write to the repository can then forge the host files that
    /// `etcdr recover` writes as root
    #[arg(long, conflicts_with = "signing_key")]
    unsigned: bool,

    /// File with the storage credentials as NAME=value lines. It is copied to this host
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,

    /// Apply the changes
    #[arg(long)]
    yes: bool,

    /// Change an installed agent to this binary and the given flags. Other settings are kept
    ///
    /// The new values are tested first. Each replaced file is kept as `NAME.previous`, and is put
    /// back if the agent does not work.
    #[arg(long)]
    update: bool,

    /// Back up a restored cluster under this name although the original is still running
    ///
    /// `latest` and `now` are ambiguous while both store backups. For a rehearsal, choose another
    /// name with `--cluster` instead.
    #[arg(long)]
    take_over: bool,

    /// Confinement of an agent that needs private files [default: the installed one, or strict]
    ///
    /// In the weak sandbox, the agent can read every file. Use it if the strict one cannot start.
    #[arg(long, value_name = "KIND", value_parser = ["strict", "weak"])]
    sandbox: Option<String>,

    /// Leave this host's settings, certificates and private keys out of the backups
    #[arg(long)]
    no_host_files: bool,

    /// URL of a dead man's switch, which the agent calls while the backups are current
    #[arg(long, value_name = "URL")]
    heartbeat_url: Option<String>,

    /// Prune nightly on this host. Only for a repository in a local directory
    ///
    /// The policy, in `/etc/etcdr/prune.yaml`, keeps 48 hourly, 14 daily, 8 weekly and 12 monthly
    /// snapshots.
    #[arg(long)]
    prune: bool,

    /// systemd unit that runs etcd
    #[arg(long, value_name = "NAME", value_parser = parse_unit_name, help_heading = ETCD_HEADING)]
    unit: Option<String>,

    /// Directory of the static pod manifests
    #[arg(long, value_name = "DIR", default_value = MANIFESTS, help_heading = ETCD_HEADING)]
    manifests: PathBuf,

    /// Client URL of this host's member
    #[arg(long, value_name = "URL", help_heading = ETCD_HEADING)]
    endpoint: Option<String>,

    /// etcd's CA certificate
    #[arg(long, value_name = "FILE", help_heading = ETCD_HEADING)]
    cacert: Option<PathBuf>,

    /// Client certificate. It is used in place, so that renewals take effect
    #[arg(long, value_name = "FILE", requires = "key", help_heading = ETCD_HEADING)]
    cert: Option<PathBuf>,

    /// Key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = ETCD_HEADING)]
    key: Option<PathBuf>,

    /// etcd user with the root role, if authentication is enabled
    #[arg(long, value_name = "NAME", requires = "password_file", help_heading = ETCD_HEADING)]
    user: Option<String>,

    /// File with that user's password. It is used in place
    #[arg(long, value_name = "FILE", requires = "user", help_heading = ETCD_HEADING)]
    password_file: Option<PathBuf>,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let started = Instant::now();
        let request = self.into_request(global)?;
        let has_warning = AtomicBool::new(false);
        let on_event = |event: Event<'_>| {
            has_warning.fetch_or(matches!(event, Event::Notice(_)), Ordering::Relaxed);
            print_recovery_event(event);
        };
        let context = new_context(&on_event)?;

        let mut report = Box::pin(install::run(&request, &context)).await?;
        report.milliseconds = report.snapshot.and(started.elapsed().as_millis().try_into().ok());
        output::print(global.output, report, render_text)?;
        Ok(if has_warning.into_inner() { ExitCode::Warnings } else { ExitCode::Done })
    }

    fn into_request(self, global: &Global) -> Result<Request> {
        let absolute =
            |path: Option<PathBuf>| path.as_deref().map(context::absolute_path).transpose();
        let (repository, cluster, store_cacert) = global.repository_flags();
        let missing = || CliError::usage("no repository specified", "Pass --repository URL.");

        Ok(Request {
            repository: repository.or(self.update.then(String::new)).ok_or_else(missing)?,
            cluster: cluster.unwrap_or_default(),
            store_cacert: absolute(store_cacert)?,
            credentials: absolute(self.credentials)?,
            signing_key: absolute(self.signing_key)?,
            public_key: absolute(global.typed_public_key())?,
            recipients: self.recipient,
            heartbeat_url: self.heartbeat_url,
            omits_host_files: self.no_host_files,
            prunes: self.prune,
            manifests: context::absolute_path(&self.manifests)?,
            unit: self.unit,
            etcd: install::EtcdAccess {
                endpoint: self.endpoint,
                cacert: absolute(self.cacert)?,
                certificate: absolute(self.cert)?.zip(absolute(self.key)?),
                login: self.user.zip(absolute(self.password_file)?),
            },
            is_confirmed: self.yes,
            is_update: self.update,
            takes_over: self.take_over,
            is_unsigned: self.unsigned,
            sandbox: self
                .sandbox
                .map(|name| if name == "weak" { Sandbox::Weak } else { Sandbox::Strict }),
            variables: environment::network_variables(),
        })
    }
}

pub(super) async fn uninstall(is_confirmed: bool, global: &Global) -> Result<ExitCode> {
    let report = install::uninstall(is_confirmed, &new_context(&print_recovery_event)?).await?;
    output::print(global.output, report, |report| render_removal(report, is_confirmed))?;
    Ok(ExitCode::Done)
}

pub(in crate::commands) fn new_context<'a>(
    on_event: &'a (dyn Fn(Event<'_>) + Sync),
) -> Result<Context<'a>> {
    let is_secret = |name: &String| name.contains("KEY") || name.contains("CREDENTIALS");
    Ok(Context {
        host_name: super::host_name(),
        is_root: rustix::process::geteuid().is_root(),
        ignores_systemd: environment::is_systemd_offline(),
        has_credential_variables: context::object_store_env_vars().keys().any(is_secret),
        random: u128::from_le_bytes(context::random_bytes()?),
        clock: Arc::new(context::now),
        agent: &LocalAgent,
        on_event,
    })
}

/// The agent at the default address.
struct LocalAgent;

async fn connect() -> Result<Client, String> {
    let address = Config::default().agent.admin.listen;
    Client::connect(&address, &Credentials::default()).await.map_err(|error| error.to_string())
}

impl Agent for LocalAgent {
    fn save(&self) -> LocalBoxFuture<'_, Result<install::Saved, String>> {
        async {
            let saved = connect().await?.save(&NoProgress).await.map_err(|it| it.to_string())?;
            let manifests = saved.snapshots.into_iter().map(|(manifest, _)| manifest).collect();
            Ok((manifests, saved.notices))
        }
        .boxed_local()
    }

    fn status(&self) -> LocalBoxFuture<'_, Result<StatusReport, String>> {
        async { connect().await?.status(Refresh::Nothing).await.map_err(|it| it.to_string()) }
            .boxed_local()
    }
}

fn render_plan(report: &InstallReport, files_heading: &str) -> Vec<String> {
    let mut lines = vec![format!("Host {}", report.host)];
    lines.extend(report.plan.iter().map(|line| format_list_item(line)));
    if !report.files.is_empty() {
        lines.push(files_heading.to_owned());
        lines.extend(report.files.iter().map(|path| format_list_item(path)));
    }
    lines
}

fn render_removal(report: &InstallReport, is_confirmed: bool) -> String {
    let mut lines = render_plan(report, if is_confirmed { "Removed" } else { "Files to remove" });
    if !is_confirmed && !report.files.is_empty() {
        lines
            .push("\nNothing was changed. To remove them, run this command with --yes.".to_owned());
    }
    lines.join("\n")
}

fn render_text(report: &InstallReport) -> String {
    let heading = if report.snapshot.is_some() { "Wrote" } else { "Files to write" };
    let mut lines = Vec::new();
    if report.snapshot.is_none() || details::are_enabled() {
        lines = render_plan(report, heading);
        lines.push(String::new());
    }
    lines.push(match report.snapshot {
        None => {
            "Nothing was changed. To install the agent, run this command with --yes.".to_owned()
        }
        Some(id) => format!(
            "{} is protected, after {} s.\nVerified snapshot {id}\n{}.\n",
            report.host,
            report.milliseconds.unwrap_or_default() / 1000,
            report.schedule.join(". ")
        ),
    });
    lines.extend(render_instructions(&report.instructions));
    lines.join("\n")
}
