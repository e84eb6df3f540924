//! `etcdr recover`: looks at a control-plane host of kubeadm, and brings it back with one command.

mod look;
mod steps;

use std::path::{Path, PathBuf};

use clap::ArgGroup;
use etcdr_operations::kubeadm::{Host, MANIFESTS, is_authority};
use etcdr_operations::recover::{self, Done, Error, Etcd, Journal, Origin, Recovery, Survey};
use etcdr_operations::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::{DEFAULT_BUMP_MARGIN, Selection};
use etcdr_restore_engine::quote;
use etcdr_schemas::escape::escape;
use etcdr_schemas::report::{Comparison, Instead, RecoverMoment, RecoverReport};
use etcdr_schemas::{ExitCode, NoticeKind, Subcommand, message};

use super::agent::machine_name;
use super::comparison;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{self, Lookup, MomentFlags};
use crate::{context, output, prose};
use look::Situation;
use steps::{Steps, restart_kubelet};

/// Bring the control plane of a kubeadm host back
///
/// Run it as root on the control-plane host. Without --yes it changes nothing: it says how the host
/// is, what can be restored, and whether a restore is the right answer at all. With --yes it
/// verifies the moment, stops API server and etcd, restores in place, starts both again, and saves
/// a snapshot. Nothing is deleted. Stopped at any point, it goes on when it is run again.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr recover
  etcdr recover --yes
  etcdr recover --to @2026-12-24T01:43:40Z --restore --yes
  etcdr recover --undo --yes
With several control-plane hosts, on each other one, then on this one, then on each other one:
  etcdr recover --stop --yes
  etcdr recover --yes
  etcdr recover --join https://10.0.0.1:2379 --yes")]
#[command(group = ArgGroup::new("what").args(["to", "from", "undo", "files", "stop", "join"]))]
pub(super) struct Args {
    /// What to go back to: now, @TIME, @rREVISION, latest, or the id of a snapshot [default: now]
    #[arg(long, value_name = "NAME")]
    to: Option<SnapshotName>,

    /// Start from a copy of the database in this data directory instead
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,

    /// Carry it out
    #[arg(long)]
    yes: bool,

    /// Restore also where something else than a restore is the right answer
    #[arg(long)]
    restore: bool,

    /// Go back to the data that this host had before the last recovery
    #[arg(long)]
    undo: bool,

    /// Only put back the files that this host has lost
    #[arg(long)]
    files: bool,

    /// Compact and defragment etcd, and disarm its NOSPACE alarm
    #[arg(long)]
    reclaim_space: bool,

    /// Show every step, too, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Folder of the static pods
    #[arg(long, value_name = "DIR", default_value = MANIFESTS)]
    manifests: PathBuf,

    /// etcd's data directory, on a host without kubeadm's manifests
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Only stop etcd and API server of this host, so that another one can be restored
    #[arg(long, help_heading = SEVERAL)]
    stop: bool,

    /// Go on without the word of this dead host, which you keep switched off (repeatable)
    #[arg(long, value_name = "HOST", help_heading = SEVERAL)]
    give_up: Vec<String>,

    /// Confirm that all other hosts are stopped, where they cannot say so in the repository
    #[arg(long, help_heading = SEVERAL)]
    others_stopped: bool,

    /// Replace the data of this host's member by that of the others, whose cluster answers at URL
    #[arg(long, value_name = "URL", help_heading = SEVERAL)]
    join: Option<String>,
}

const SEVERAL: &str = "Several hosts";

/// What `--yes` does.
enum Action {
    PutFilesBack,
    Stop,
    /// Start again on the data that is there.
    Resume,
    Continue(Journal),
    Begin(Origin),
}

/// What the commands that are offered need to work on the same repository and host.
struct TypedFlags {
    global: String,
    of_recover: String,
}

impl TypedFlags {
    fn complete(&self, line: &mut String) {
        let last = line.rsplit("&& ").next().unwrap_or_default();
        if last.starts_with("etcdr recover") {
            *line += &self.of_recover;
        } else if last.starts_with("etcdr ") {
            *line += &self.global;
        }
    }
}

impl Args {
    pub(super) async fn run(mut self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        for host in &self.give_up {
            output::notice(&NoticeKind::RecoverFenceHost.with(format!(
                "fence {host}: keep it off the network, and remove etcd.yaml and \
                 kube-apiserver.yaml from its manifests before its kubelet starts again"
            )));
        }
        let name = self.to.clone().unwrap_or(SnapshotName::now());
        let selected = Lookup::new(global, MomentFlags::default()).select(&name).await?;
        let global = &selected.global;
        self.to = self.to.and(Some(selected.value));

        let recovery = Recovery::at(&std::path::absolute(&self.manifests)?);
        let situation = Situation::read(global, &recovery, self.data_dir.as_deref()).await?;
        let action = self.action(&situation, &recovery)?;
        let mut report = self.report(&situation, &action);
        let flags = self.flags(global);
        let instead = report.instead.iter_mut().map(|instead| &mut instead.command);
        report.next.iter_mut().chain(instead).for_each(|command| flags.complete(command));
        // It reads two whole states: not for the first look, and not while the cluster waits.
        if !self.yes && (self.dry_run || self.request().is_some()) {
            report.comparison = compare(global, &action).await;
        }
        let can = situation.host.is_some() || self.files;
        if !self.yes || report.instead.is_some() || !can {
            let code = if self.yes && !can {
                ExitCode::NotCovered
            } else if report.instead.is_some() {
                ExitCode::Warnings
            } else {
                ExitCode::Done
            };
            output::print(global.output, report, |report| {
                self.findings(report, &flags.of_recover)
            })?;
            return Ok(code);
        }
        report.found.iter().for_each(|found| output::say(escape(found)));
        let mut steps = Steps::begin(global, &recovery, stop).await?;
        if recovery.journal()? != situation.journal {
            return Err(Error::RecoveryRuns.into());
        }
        report.running = self.carry_out(situation, action, &mut steps).await?;
        (report.steps, report.next) = (steps.done, steps.next);
        let is_left = report.running && !report.next.is_empty();
        output::print(global.output, report, |report| outcome(report, &flags.of_recover))?;
        Ok(if is_left { ExitCode::Warnings } else { ExitCode::Done })
    }

    fn flags(&self, global: &Global) -> TypedFlags {
        let words = global.typed().into_iter();
        let global: String =
            words.map(|word| format!(" {}", quote(&word.to_string_lossy()))).collect();
        let mut of_recover = global.clone();
        if self.manifests != Path::new(MANIFESTS) {
            of_recover += &format!(" --manifests {}", quote(&self.manifests.to_string_lossy()));
        }
        TypedFlags { global, of_recover }
    }

    /// The flag that chooses the data.
    fn request(&self) -> Option<String> {
        let to = self.to.as_ref().map(|name| format!("--to {name}"));
        let from = self.from.as_ref().map(|dir| format!("--from {}", dir.display()));
        let join = self.join.as_ref().map(|url| format!("--join {url}"));
        to.or(from).or(join).or(self.undo.then(|| "--undo".to_owned()))
    }

    fn action(&self, situation: &Situation, recovery: &Recovery) -> Result<Action> {
        let Situation { host, journal, survey, backups, .. } = situation;
        let unfinished = journal.as_ref().filter(|journal| journal.is_unfinished());
        // Data that was restored and lost again cannot be started.
        let unfinished = unfinished.filter(|it| it.done == Done::Decided || survey.data.is_some());
        let request = self.request();
        if self.files {
            return Ok(Action::PutFilesBack);
        }
        if self.stop {
            return Ok(Action::Stop);
        }
        if let Some(journal) = unfinished.filter(|it| request.is_none() || request == it.request) {
            return Ok(Action::Continue(journal.clone()));
        }
        let origin = if let Some(url) = &self.join {
            Origin::Cluster(url.clone())
        } else if let Some(dir) = &self.from {
            database(&recover::database_in(dir).unwrap_or_else(|| dir.clone()), survey)?
        } else if self.undo {
            let host = host.as_ref().ok_or(Error::NothingToUndo)?;
            let only_stopped = unfinished.map_or(recovery.is_stopped(), |it| it.is_untouched(host));
            if only_stopped && survey.data.is_some() {
                return Ok(Action::Resume);
            }
            let before = journal.as_ref().and_then(|journal| journal.moved_aside(host));
            database(&before.ok_or(Error::NothingToUndo)?, survey)?
        } else {
            let newest = backups.moments.first().map_or("now", |newest| &newest.name);
            Origin::Moment(self.to.as_ref().map_or_else(|| newest.into(), ToString::to_string))
        };
        Ok(Action::Begin(origin))
    }

    /// What was found, and whether the action is the right answer to it.
    fn report(&self, situation: &Situation, action: &Action) -> RecoverReport {
        let Situation { host, journal, survey, backups, members } = situation;
        let mut report = RecoverReport {
            host: host.as_ref().map_or_else(machine_name, |host| host.name.clone()),
            found: survey.sentences(members),
            instead: recover::advice(survey, backups.undelete.as_deref()),
            moments: backups.moments.clone(),
            survivors: situation.survivors(),
            plan: Vec::new(),
            comparison: None,
            steps: Vec::new(),
            running: false,
            next: Vec::new(),
        };
        report.found.extend(backups.notes.iter().cloned());
        let is_right = match action {
            // A member that works is not replaced by mistake.
            Action::Begin(Origin::Cluster(_)) => !matches!(survey.etcd, Etcd::Serves { .. }),
            Action::Begin(_) => self.undo,
            _ => true,
        };
        if is_right || self.restore {
            report.instead = None;
        }
        if let Some(journal) = journal.as_ref().filter(|journal| journal.is_unfinished()) {
            let at = journal.began_at.format("%Y-%m-%d %H:%M:%S UTC");
            report.found.push(format!("a recovery began at {at} and is not finished"));
        }
        if !matches!(action, Action::Begin(_)) {
            (report.moments, report.survivors) = (Vec::new(), Vec::new());
        }
        match (host, action) {
            (None, Action::Begin(origin)) => by_hand(&mut report, survey, origin),
            _ if self.dry_run => report.plan = plan(action, survey),
            _ => {}
        }
        report
    }

    /// Returns whether the control plane runs on new data.
    async fn carry_out(
        &self,
        mut situation: Situation,
        action: Action,
        steps: &mut Steps<'_>,
    ) -> Result<bool> {
        let (global, recovery) = (steps.global, steps.recovery);
        // Before files come back, which start the controllers.
        if let (Action::Begin(_), Some(file)) = (&action, situation.survey.missing.first()) {
            return Err(Error::MissingFile(file.clone()).into());
        }
        self.check_others(global, &situation, &action).await?;
        if let Some(saved) = situation.backups.files.as_ref().filter(|_| !self.stop) {
            let count = recovery.put_back(&saved.files)?;
            if count > 0 {
                if situation.survey.restorable.iter().any(|file| file.ends_with("kubelet.conf")) {
                    restart_kubelet().await;
                }
                steps.over(&format!("{count} files were put back"));
                // Without its certificates, this host could not ask the other members.
                situation = Situation::read(global, recovery, self.data_dir.as_deref()).await?;
                self.check_others(global, &situation, &action).await?;
            }
        }
        let Situation { host: Some(host), members, survey, journal, .. } = &situation else {
            return Ok(false);
        };
        match action {
            Action::PutFilesBack => {
                let is_recovering = journal.as_ref().is_some_and(Journal::is_unfinished);
                if survey.data.is_some() && !is_recovering && recovery.has_restored_manifests() {
                    recovery.resume(host, members)?;
                    steps.over("the manifests were put back");
                }
                steps.next.push("in a minute, look again: etcdr recover".to_owned());
            }
            Action::Stop => {
                recovery.stop(host).await?;
                steps.over("API server and etcd were stopped");
                let declared = members.declare_stopped(&global.settings, context::now()).await;
                if let Err(error) = &declared {
                    output::notice(
                        &NoticeKind::RecoverStopNotRecorded
                            .with(format!("that is not in the repository: {error}")),
                    );
                }
                let flag = if declared.unwrap_or(false) { "" } else { " --others-stopped" };
                steps.next = vec![
                    format!("on the last host: etcdr recover{flag} --yes"),
                    "then here: the command that it prints".to_owned(),
                ];
            }
            Action::Resume => {
                if let Err(error) = members.withdraw(&global.settings).await {
                    output::notice(
                        &NoticeKind::RecoverResumeNotRecorded
                            .with(format!("this host may still count as stopped: {error}")),
                    );
                }
                recovery.resume(host, members)?;
                steps.over("the manifests were put back: the data was not replaced");
            }
            Action::Continue(journal) => {
                return steps.carry_out(host, journal).await.map(|()| true);
            }
            Action::Begin(origin) => {
                let journal = self.prepare(&situation, host, origin, steps).await?;
                return steps.carry_out(host, journal).await.map(|()| true);
            }
        }
        Ok(false)
    }

    /// Refuses to start a new cluster while a member of the old one may run.
    async fn check_others(
        &self,
        global: &Global,
        Situation { members, .. }: &Situation,
        action: &Action,
    ) -> Result<()> {
        let (origin, stopped) = match action {
            Action::Begin(origin) => (origin, &[][..]),
            // Once the new cluster runs, those that answer may have joined it.
            Action::Continue(journal) if journal.done == Done::Decided || members.own.is_err() => {
                (&journal.origin, &journal.stopped[..])
            }
            _ => return Ok(()),
        };
        if matches!(origin, Origin::Cluster(_)) || members.others.is_empty() {
            return Ok(());
        }
        let declared = members.declared(&global.settings, context::now()).await;
        if let Err(error) = &declared {
            output::notice(
                &NoticeKind::RecoverStopsUnreadable
                    .with(format!("cannot read which hosts have stopped: {error}")),
            );
        }
        let declared = declared.unwrap_or_default();
        Ok(members.check_stopped(|member| {
            self.others_stopped
                || declared.contains(&member.id)
                || self.give_up.contains(&member.name)
                || stopped.contains(&member.name)
        })?)
    }

    /// Saves what etcd still has, verifies the origin, and begins the journal. Nothing is stopped.
    async fn prepare(
        &self,
        Situation { members, survey, .. }: &Situation,
        host: &Host,
        mut origin: Origin,
        steps: &mut Steps<'_>,
    ) -> Result<Journal> {
        let answers = matches!(survey.etcd, Etcd::Serves { .. } | Etcd::NoQuorum);
        // What was written last is in no backup yet. A member that has less than the backups has
        // nothing to save, and would be the newest then.
        let saves = answers && self.join.is_none() && survey.data >= survey.known;
        // `latest~1` counts from the snapshots that the person has seen.
        if let Some(name) =
            self.to.as_ref().filter(|name| name.is_latest() || name.before_latest() > 0)
        {
            let repository = steps.global.open().await?;
            let (id, _) = resolve::snapshot_in(steps.global, &repository, name).await?;
            origin = Origin::Moment(id.to_string());
        }
        if saves {
            match steps.save(host).await {
                Ok(()) => steps.over("what etcd has was saved"),
                Err(error) => output::notice(&NoticeKind::RecoverSaveFailed.with(format!(
                    "what etcd has now cannot be saved, and stays in the directory that is moved \
                     aside: {error:#}"
                ))),
            }
        }
        steps.verify(host, &mut origin, survey.free).await?;
        let token = format!("etcdr-{}", context::random_hex::<8>()?);
        let stopped = members.others.iter().map(|(member, _)| member.name.clone()).collect();
        let journal = Journal {
            stopped,
            ..Journal::new(host, self.request(), origin, token, context::now())
        };
        steps.recovery.note(&journal)?;
        Ok(journal)
    }

    /// What was found, with what to do last.
    fn findings(&self, report: &RecoverReport, flags: &str) -> String {
        let item = |text: &String| prose::hanging(&format!("  {text}"), 4);
        let mut lines = vec![format!("host {}", report.host)];
        lines.extend(report.found.iter().map(item));
        if !report.survivors.is_empty() && report.instead.is_none() {
            let count = report.survivors.len();
            lines.push(format!("Data directories for --from DIR: {count}. Logs may hold more."));
            lines.extend(report.survivors.iter().take(5).map(item));
        }
        let offers = report.next.is_empty() && report.instead.is_none() && self.request().is_none();
        let restore = if self.restore { " --restore" } else { "" };
        for (number, RecoverMoment { name, at, what, .. }) in report.moments.iter().enumerate() {
            lines.push(prose::hanging(&format!("{}, {what}", at.format("%F %T UTC")), 2));
            let to = if number == 0 { String::new() } else { format!(" --to {name}") };
            lines.push(if offers {
                format!("  etcdr recover{to}{restore} --yes{flags}")
            } else {
                format!("  --to {name}")
            });
        }
        lines.extend(report.comparison.iter().flat_map(comparison::render));
        let plan = report.plan.iter().zip(1..);
        lines.extend(plan.map(|(step, number)| prose::hanging(&format!("{number}. {step}"), 3)));
        lines.push("Nothing was changed.".to_owned());
        if let Some(Instead { why, command }) = &report.instead {
            lines.push("A restore is not the answer here, and needs --restore.".to_owned());
            lines.push(prose::hanging(why, 0));
            lines.push(format!("  {command}"));
        } else if !report.next.is_empty() {
            lines.push("Stop etcd and the API server on all other hosts. Then, here:".to_owned());
            lines.push(format!("  {}", report.next.join(" &&\n  ")));
        } else if !offers || report.moments.is_empty() {
            lines.push("To go on, run this with --yes.".to_owned());
        }
        lines.join("\n")
    }
}

async fn compare(global: &Global, action: &Action) -> Option<Comparison> {
    let source = match action {
        Action::Begin(Origin::Moment(name)) => name,
        Action::Begin(Origin::Database { path, .. }) => path.to_str()?,
        _ => return None,
    };
    comparison::compare(global, source, Selection::default()).await
}

/// A database as the origin, with a revision above all that clients may have seen.
fn database(path: &Path, survey: &Survey) -> Result<Origin> {
    let revision = recover::revision_of(path).ok_or_else(|| CliError {
        what: format!("{} has no database that can be read", path.display()),
        safe: "Nothing was changed.".into(),
        next: message![Subcommand::Recover, " shows what can be restored."],
        code: ExitCode::NotCovered,
    })?;
    let highest = survey.known.max(survey.data).unwrap_or(revision).max(revision);
    let bump = highest.0.saturating_sub(revision.0).saturating_add(DEFAULT_BUMP_MARGIN);
    Ok(Origin::Database { path: path.canonicalize()?, bump })
}

/// Gives a host without kubeadm's manifests the commands to type.
fn by_hand(report: &mut RecoverReport, survey: &Survey, origin: &Origin) {
    report.found.push("there is no etcd.yaml of kubeadm here".to_owned());
    if let (Some(instead), Etcd::ServesElsewhere(url) | Etcd::Replaced(url)) =
        (&mut report.instead, &survey.etcd)
    {
        instead.why = "Replace only this member: docs/how-to/restore-one-member.md.".to_owned();
        instead.command = format!("etcdctl --endpoints {} member list", quote(url));
    }
    let source = match origin {
        Origin::Moment(name) => quote(name).to_string(),
        Origin::Database { path, .. } => format!("--file {}", quote(&path.to_string_lossy())),
        Origin::Cluster(_) => return,
    };
    if !survey.restorable.is_empty() {
        report.next.push("etcdr recover --files --yes".to_owned());
    }
    let dir = quote(&survey.data_dir.to_string_lossy()).to_string();
    let of_kubeadm = |file: &PathBuf| file.starts_with("/etc/kubernetes") && is_authority(file);
    let rancher = [("k3s", "k3s"), ("rke2", "rke2-server")];
    let rancher = rancher.iter().find(|(name, _)| dir.contains(&format!("/rancher/{name}/")));
    report.next.extend(match rancher {
        // kubeadm keeps the authorities that it finds, and makes the rest for this machine.
        _ if survey.restorable.iter().any(of_kubeadm) => {
            vec!["kubeadm init --config YOUR-KUBEADM.yaml".into(), "etcdr recover".into()]
        }
        Some((program, unit)) if matches!(origin, Origin::Moment(_)) => vec![
            format!("etcdr snapshot export {source} $PWD/etcd.db"),
            format!("systemctl stop {unit}"),
            format!("{program} server --cluster-reset --cluster-reset-restore-path=$PWD/etcd.db"),
            format!("systemctl start {unit}"),
        ],
        _ => {
            let unit = rancher.map_or("etcd", |(_, unit)| unit);
            vec![
                format!("etcdr verify {source} --warnings-ok"),
                format!("systemctl stop {unit}"),
                format!("etcdr restore {source} --data-dir {dir} --replace --warnings-ok"),
                format!("test -d {dir}/member"),
                format!("systemctl start {unit}"),
            ]
        }
    });
}

/// The steps of an action, for `--dry-run`.
fn plan(action: &Action, survey: &Survey) -> Vec<String> {
    const STOP: &str = "take the manifests of API server and etcd away, and wait until both end";
    let files = survey.restorable.iter().map(|file| format!("put back {}", file.display()));
    let mut steps: Vec<_> = files.collect();
    let origin = match action {
        Action::PutFilesBack => return steps,
        Action::Stop => return vec![STOP.into(), "say so in the repository".into()],
        Action::Resume => return vec!["put the manifests back as they were".into()],
        Action::Continue(Journal { origin, .. }) | Action::Begin(origin) => origin,
    };
    let dir = survey.data_dir.display();
    let restore = |source: &str| {
        vec![
            "check that the other members are stopped, and save what etcd still has".into(),
            format!("verify {source}; check the keys of encryption at rest, and room"),
            STOP.into(),
            format!("move {dir} aside, and restore there with a new token and a raised revision"),
            "start etcd with --initial-cluster-state=existing, and compare its HashKV".into(),
        ]
    };
    steps.extend(match origin {
        Origin::Moment(name) => restore(name),
        Origin::Database { path, .. } => restore(&path.to_string_lossy()),
        Origin::Cluster(url) => vec![
            STOP.into(),
            format!("move the data in {dir} aside, and join {url} as a learner"),
            "wait until etcd has all data, and let it vote".into(),
        ],
    });
    steps.push("start the API server, and wait for /readyz".into());
    steps.push("restart controller manager, scheduler and kubelet".into());
    steps.push("name what needs a person, and save a snapshot".into());
    steps
}

/// What came of `--yes`.
fn outcome(report: &RecoverReport, flags: &str) -> String {
    let seconds = report.steps.iter().map(|step| step.milliseconds).sum::<u64>() / 1000;
    let mut lines = vec![if report.running {
        let undo = format!("etcdr recover --undo --yes{flags}");
        format!("The control plane is back after {seconds} s. To undo: {undo}")
    } else if report.steps.is_empty() {
        "No file was put back.".to_owned()
    } else {
        "Done.".to_owned()
    }];
    lines.extend((!report.next.is_empty()).then(|| "Now:".to_owned()));
    lines.extend(report.next.iter().map(|next| prose::hanging(&format!("  {next}"), 4)));
    lines.join("\n")
}
