//! Carries out a recovery.

use std::fs::{self, File};

use etcdr_operations::kubeadm::{Host, unknown_keys};
use etcdr_operations::recover::{self, Done, Error, Journal, Origin, Recovery};
use etcdr_operations::resolve::Reference;
use etcdr_operations::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{
    ErrorReport, Finding, Level, RecoverStep, Report, RestoreReceipt, Severity, SnapshotReport,
    VerifyReport,
};
use etcdr_schemas::{ExitCode, HasNotices as _, Message, Subcommand, message};
use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::time::Instant;

use crate::commands::restore;
use crate::exit::CliError;
use crate::failure::{Context as _, Result};
use crate::options::Global;
use crate::resolve::{Lookup, MomentFlags};
use crate::{context, output, scratch};

/// The steps that were carried out, said as they end.
pub(super) struct Steps<'a> {
    pub(super) global: &'a Global,
    pub(super) recovery: &'a Recovery,
    pub(super) done: Vec<RecoverStep>,
    /// What is left for a person.
    pub(super) next: Vec<String>,
    since: Instant,
    lock: File,
    stop: StopFlag,
}

impl<'a> Steps<'a> {
    pub(super) async fn begin(
        global: &'a Global,
        recovery: &'a Recovery,
        stop: StopFlag,
    ) -> Result<Self, Error> {
        let (lock, since) = (recovery.lock().await?, Instant::now());
        Ok(Self { global, recovery, done: Vec::new(), next: Vec::new(), since, lock, stop })
    }

    /// Verifies what is to be restored, and checks that this host can use it.
    pub(super) async fn verify(
        &mut self,
        host: &Host,
        origin: &mut Origin,
        free: u64,
    ) -> Result<()> {
        let Some(reference) = reference(origin)? else { return Ok(()) };
        let verified = self.verify_rows(&reference).await?;
        let needed = verified.contents.map(|contents| contents.encryption_keys).unwrap_or_default();
        let unknown = unknown_keys(host.encryption_config(), &needed);
        if !unknown.is_empty() {
            return Err(Error::UnknownKeys(unknown).into());
        }
        let needed = verified.plain_size.unwrap_or_default().saturating_add(recover::FULL);
        if free < needed {
            return Err(Error::NoRoom { needed, free }.into());
        }
        self.over("every row was verified; keys and room are there");
        // `now` moves on.
        let is_now = reference == Reference::Name(SnapshotName::now());
        if let Some(revision) = verified.revision.filter(|_| is_now) {
            *origin = Origin::Moment(format!("@r{revision}"));
        }
        Ok(())
    }

    async fn verify_rows(&self, reference: &Reference) -> Result<VerifyReport> {
        let global = self.quiet();
        let lookup = Lookup::in_one_repository(&global, MomentFlags::default());
        let source = lookup.build(reference, &scratch::temporary).await?.value;
        let verified =
            lookup.resolver.verify(source, Level::Semantic, &scratch::temporary, &self.stop);

        let report = verified.await?;
        let damage = report.findings.iter().find(|finding| finding.severity == Severity::Damage);
        let Some(Finding { code, place, message, .. }) = damage else { return Ok(report) };
        Err(CliError {
            what: format!("{} is damaged: {code}: {place}: {message}", report.subject),
            safe: "Nothing is deleted.".into(),
            next: message![Subcommand::Timeline, " shows other moments, for --to."],
            code: ExitCode::Damaged,
        }
        .into())
    }

    async fn restore(&self, host: &Host, journal: &Journal) -> Result<RestoreReceipt> {
        let reference = reference(&journal.origin)?.context("a joining member is not restored")?;
        let bump = match journal.origin {
            Origin::Database { bump, .. } => Some(bump),
            _ => None,
        };

        let global = self.quiet();
        let receipt =
            restore::in_place(&global, &reference, bump, host, &journal.token, &self.stop).await?;
        output::notices(&receipt.plan.notices(), true);
        Ok(receipt)
    }

    /// Returns the settings for a step, which prints only its warnings.
    fn quiet(&self) -> Global {
        let mut global = self.global.clone();
        global.quiet = true;
        global
    }

    /// Stops, restores and starts, from where the journal says.
    pub(super) async fn carry_out(&mut self, host: &Host, mut journal: Journal) -> Result<()> {
        let recovery = self.recovery;
        if journal.done == Done::Decided {
            let what = self.replace_data(host, &mut journal).await?;
            journal.before = journal.moved_aside(host);
            journal.done = Done::Restored;
            recovery.note(&journal)?;
            self.over(&what);
        }
        // There is none unless the host's own database was restored, which lies aside now.
        let _ = fs::remove_file(recovery.copied_database());
        let joins = matches!(journal.origin, Origin::Cluster(_));
        if let Origin::Cluster(url) = &journal.origin {
            recovery.promote(host, url).await?;
            self.over("etcd has all data, and votes");
        } else {
            let receipt = recover::receipt(host, &journal);
            recovery.start_etcd(host, receipt.as_ref().map(|receipt| receipt.hash_kv)).await?;
            self.over("etcd answers, with the data that was restored");
            let urls = host.etcd.flag("advertise-client-urls").unwrap_or_default();
            let url = urls.split(',').next().unwrap_or_default();
            let others = receipt.into_iter().flat_map(|receipt| receipt.plan.join_commands);
            let join = |name| format!("on {name}: etcdr recover --join {url} --yes");
            self.next.extend(others.map(|other| join(other.member)));
        }
        if host.api_server.is_some() {
            recovery.start_api_server(host).await?;
            self.over("the API server is ready");
        }
        if recovery.restart_controllers()? {
            restart_kubelet().await;
            self.over("controllers and kubelet were restarted");
        }
        if host.api_server.is_some() && !joins {
            self.next.extend(recover::checklist(host).await);
            self.over("the checklist was run");
        }
        match self.save(host).await {
            Ok(()) => self.over("a snapshot was saved"),
            Err(error) => self.next.push(format!("save a snapshot: {error:#}")),
        }
        Ok(recovery.note(&Journal { done: Done::Started, ..journal })?)
    }

    /// Stops the host and gives it the new data. Returns what was done.
    async fn replace_data(&mut self, host: &Host, journal: &mut Journal) -> Result<String> {
        if let Origin::Cluster(url) = &journal.origin {
            self.recovery.add_member(host, url, context::now()).await?;
            return Ok("etcd was stopped, and its member added anew".to_owned());
        }
        self.recovery.stop(host).await?;
        self.over("API server and etcd were stopped");
        // The restore moves the directory aside, and must find its source again after a kill.
        if let Origin::Database { path, .. } = &mut journal.origin
            && recover::database_in(&host.data_dir).as_ref() == Some(path)
        {
            *path = self.recovery.copy_database(path)?;
            self.recovery.note(journal)?;
        }
        // Whoever was killed after the restore need not do it again.
        let receipt = match recover::receipt(host, journal) {
            Some(receipt) => receipt,
            None => Box::pin(self.restore(host, journal)).await?,
        };
        Ok(format!("{} was restored", receipt.plan.source))
    }

    pub(super) fn over(&mut self, what: &str) {
        let took = self.since.elapsed();
        output::say(format!("{:6.1} s  {what}", took.as_secs_f64()));
        let milliseconds = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        self.done.push(RecoverStep { what: what.to_owned(), milliseconds });
        self.since = Instant::now();
    }

    /// Saves what the member of this host has. An agent is asked first: it has the signing key, and
    /// credentials that may write.
    pub(super) async fn save(&self, host: &Host) -> Result<()> {
        let config = &self.global.settings.config;
        if config.agent.state_dir.is_some() {
            let words = ["snapshot", "save", "--agent", &config.agent.admin.listen];
            let saved = self.run::<SnapshotReport>(&words).await;
            let keys = &config.repository;
            if saved.is_ok() || keys.public_key.is_some() && keys.signing_key.is_none() {
                return saved.map(drop);
            }
        }
        let connect = host.connect();
        let mut words = vec!["snapshot".to_owned(), "save".to_owned()];
        words.push(format!("--endpoints={}", connect.endpoint));
        for (flag, file) in
            [("cacert", connect.cacert), ("cert", connect.cert), ("key", connect.key)]
        {
            words.extend(file.map(|file| format!("--{flag}={}", file.display())));
        }
        self.run::<SnapshotReport>(&words).await.map(drop)
    }

    /// Runs another command of etcdr, with the flags of this one, and gives its report. Its
    /// warnings are said, and its error is this one's.
    #[expect(clippy::disallowed_methods, reason = "a command of ours; it is killed on drop")]
    async fn run<T: DeserializeOwned>(&self, words: &[impl AsRef<str>]) -> Result<T> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(words.iter().map(AsRef::as_ref))
            .args(self.global.without_piped_identities().typed());
        // It outlives a SIGKILL of this process, and so it holds the lock, too.
        command.args(["--output", "json"]).stdin(self.lock.try_clone()?).kill_on_drop(true);
        let ended = command.output().await?;
        let stderr = String::from_utf8_lossy(&ended.stderr);
        if matches!(ended.status.code(), Some(0 | 3)) {
            stderr.lines().filter(|line| line.starts_with("warning:")).for_each(output::say);
            return Ok(serde_json::from_slice::<Report<T>>(&ended.stdout)?.body);
        }
        let last = stderr.lines().last().unwrap_or_default();
        let Ok(Report::<ErrorReport> { body, .. }) = serde_json::from_str(last) else {
            let exit_code = ended.status.code().and_then(|code| code.try_into().ok());
            return Err(CliError {
                what: format!("{} failed: {}", words[0].as_ref(), stderr.trim()),
                safe: "Nothing is deleted.".into(),
                next: message!["Run ", Subcommand::SnapshotSave, " to see the cause."],
                code: ExitCode::of_failure(exit_code.unwrap_or(1)),
            }
            .into());
        };
        let next = Message::from_fields(&body.next, &body.next_parts);
        let code = ExitCode::of_failure(body.exit_code.into());
        Err(CliError { what: body.error, safe: body.safe.into(), next, code }.into())
    }
}

/// Where there is no systemd, whoever started the kubelet does so again.
#[expect(clippy::disallowed_methods, reason = "systemd does the work, and outlives this process")]
pub(super) async fn restart_kubelet() {
    let systemctl = Command::new("systemctl").args(["restart", "kubelet"]).output().await;
    if !systemctl.is_ok_and(|ended| ended.status.success()) {
        recover::end_kubelet();
    }
}

/// Returns what an origin restores; nothing if the member joins a cluster instead.
fn reference(origin: &Origin) -> Result<Option<Reference>> {
    Ok(match origin {
        Origin::Moment(name) => Some(Reference::Name(name.parse()?)),
        Origin::Database { path, .. } => Some(Reference::Path(path.clone())),
        Origin::Cluster(_) => None,
    })
}
