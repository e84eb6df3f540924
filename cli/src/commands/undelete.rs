//! `etcdr undelete`: puts objects back that were deleted, without a restore.

use std::path::PathBuf;

use etcdr_node::{Client, ConnectOptions};
use etcdr_operations::get::EncryptionConfig;
use etcdr_operations::kubeadm::{Host, MANIFESTS};
use etcdr_operations::resolve::Keys;
use etcdr_operations::stop::StopFlag;
use etcdr_operations::undelete::{self, Objects, Outcome, Plan};
use etcdr_schemas::config::Config;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::{Diagnose as _, ExitCode, message};

use super::objects::{self, ObjectFlags};
use crate::exit::CliError;
use crate::failure::Result;
use crate::layers::Layers;
use crate::options::{EtcdFlags, Global};
use crate::resolve::MomentFlags;
use crate::{name_cache, output, signals};
use transfer::TransferFlags;

mod receipt;
mod transfer;

/// Put deleted objects of Kubernetes back, as they were, without a restore
///
/// Without --yes, it shows what would come back. Objects come back with their UIDs, so that owners
/// and volume claims still match. What is there now stays as it is, and what controllers make by
/// themselves (pods, replica sets, endpoints, events, leases) stays away.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr undelete @02:40 -n shop
  etcdr undelete latest secret/db deployments -n shop --yes
  etcdr undelete latest /registry/configmaps/shop/ --prefix --yes
  etcdr undelete @5m -n shop --to shop.age --passphrase-file passphrase.txt
  etcdr undelete --from shop.age --passphrase-file passphrase.txt --yes")]
pub(super) struct Args {
    /// A snapshot file or data directory, or latest, latest~N, an id or an unambiguous part of one,
    /// @TIME, @rREVISION, now. With a stream, the last three are exact
    #[arg(value_name = "NAME|FILE", required_unless_present = "from")]
    source: Option<String>,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Put it back
    #[arg(long)]
    yes: bool,

    /// Also put back what is there now in another version
    #[arg(long)]
    replace: bool,

    /// Also put back what controllers make by themselves
    #[arg(long)]
    all_kinds: bool,

    /// File of the API server's --encryption-provider-config [default: that of this host]
    #[arg(long, value_name = "FILE")]
    encryption_config: Option<PathBuf>,

    #[command(flatten)]
    moment: MomentFlags,

    #[command(flatten)]
    transfer: TransferFlags,

    #[command(flatten)]
    etcd: EtcdFlags,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        self.etcd.layer(over);
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let host = Host::read(&[MANIFESTS.as_ref()]).ok().flatten();
        let of_host = host.as_ref().and_then(Host::encryption_config_on_host);
        let path = self.encryption_config.clone().or(of_host.filter(|path| path.exists()));
        let encryption = objects::encryption_config(path.as_deref())?;
        let target = self.transfer.target()?;
        let (objects, code) = match &self.source {
            Some(source) => self.read(global, source, &encryption).await?,
            None => (self.transfer.read(global).await?, ExitCode::Done),
        };
        let code = objects::say_unread(&objects.unread, code);
        if let Some(target) = target {
            let report = receipt::of_file(&objects, &target.name);
            target.write(objects).await?;
            output::print(global.output, report, receipt::human)?;
            return Ok(code);
        }
        let client = Client::connect(&connect(global, host.as_ref())?).await?;
        let before = client.status().await?.revision;
        let plan = Plan::of(&client, &objects.all, self.replace, &encryption).await?;
        refuse_harm(&plan, &encryption)?;
        let mut report = receipt::of_plan(&objects, &plan);
        let mut ended = Ok(());
        if self.yes {
            // After a signal, the requests under way are awaited, so that the receipt is true.
            drop(stop.wind_up(signals::WIND_UP));
            let outcome = plan.carry_out(&client, &stop).await;
            receipt::complete(&mut report, &plan, &outcome, before);
            ended = unfinished(&plan, outcome);
        }
        output::print(global.output, report, receipt::human)?;
        ended?;
        let warns = plan.lost.is_empty() || !plan.being_deleted.is_empty();
        Ok(if warns && code == ExitCode::Done { ExitCode::Warnings } else { code })
    }

    async fn read(
        &self,
        global: &Global,
        from: &str,
        encryption: &EncryptionConfig,
    ) -> Result<(Objects, ExitCode)> {
        let selector = self.objects.selector()?;
        let (Keys { source, label, .. }, code) =
            objects::open_keys(global, from, self.moment).await?;
        let (all, found) =
            undelete::read(source, selector, self.all_kinds, encryption.clone()).await?;
        name_cache::note_kinds(global, found.custom_kinds());
        if all.is_empty() {
            return Err(objects::missing(from, &found).into());
        }
        Ok((Objects { from: label, all, unread: found.unread }, code))
    }
}

/// Where nothing is said of etcd, the manifest of this host knows it.
fn connect(global: &Global, host: Option<&Host>) -> Result<ConnectOptions> {
    let settings = &global.settings;
    let said =
        settings.config.etcd != Config::default().etcd || !settings.typed.endpoints.is_empty();
    let typed = settings.endpoints()?.into_iter().next().filter(|_| said || host.is_none());
    let own = || host.map(Host::connect);
    typed.or_else(own).ok_or_else(|| CliError::usage("no etcd is named", "Add --endpoints.").into())
}

/// Refuses what would be deleted again, or would break the API server.
fn refuse_harm(plan: &Plan, encryption: &EncryptionConfig) -> Result<(), CliError> {
    let safe = "Nothing was changed.".into();
    if let Some(key) = plan.terminating.first() {
        return Err(CliError {
            what: format!("Kubernetes is still deleting {key}, and would delete what comes back"),
            safe,
            next: "Wait until `kubectl get` does not show it any more, and try again.".into(),
            code: ExitCode::Claimed,
        });
    }
    let mut unreadable = plan.unreadable(encryption);
    if unreadable.is_empty() {
        return Ok(());
    }
    unreadable.truncate(5);
    Err(CliError {
        what: format!("the API server may not be able to read {}", unreadable.join(", ")),
        safe,
        next: "One object that cannot be read fails every list of its kind. The file of \
               --encryption-provider-config needs these keys, with the secrets of that time. Add \
               them on every API server, and name the file: --encryption-config FILE."
            .into(),
        code: ExitCode::Key,
    })
}

/// Fails where etcd or a signal has ended the writing early.
fn unfinished(plan: &Plan, outcome: Outcome<'_>) -> Result<(), CliError> {
    let again = "The same command, run again, writes the rest.";
    let (back, all) = (outcome.back.len(), plan.lost.len());
    let (what, next, code) = match outcome.refused {
        Some((key, error)) => (
            format!("etcd did not take {}: {error}", shortened(&key)),
            message![crate::exit::as_sentence(&error.diagnosis().advice()), " ", again],
            ExitCode::Failed,
        ),
        None if back + outcome.overtaken == all => return Ok(()),
        None => ("interrupted".to_owned(), again.into(), ExitCode::Interrupted),
    };
    let safe =
        format!("{back} of {all} are back, and stay. A write without an answer may be there, too.");
    Err(CliError { what, safe: safe.into(), next, code })
}
