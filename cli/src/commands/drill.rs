//! `etcdr drill`: tests a backup by restoring it into a temporary etcd.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use etcdr_recovery::drill::defects::{self, Defect, DefectFacts};
use etcdr_recovery::drill::{
    self, Caller, Choice, DrillRequest, DrillResult, EtcdChoice, ExpectedPrefix, Limits, Probes,
};
use etcdr_repository::SnapshotName;
use etcdr_schemas::config::DrillsConfig;
use etcdr_schemas::report::{DefectOutcome, DrillDefects, DrillScenario};
use etcdr_schemas::units::{Size, UnitError};
use etcdr_schemas::{ExitCode, NoProgress, TargetVersion};
use etcdr_setup::support::stop::StopFlag;

use self::reports::ReportFlags;
use crate::failure::{Failure, Result};
use crate::options::{EtcdFlags, Global, parse_duration};
use crate::overrides::ConfigOverrides;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::shard::{ClusterFlags, RepeatFlag};
use crate::{child, context, exit, output, progress};

mod all_clusters;
mod history;
mod render;
mod reports;

/// Test a backup by restoring it into a temporary etcd
///
/// A drill restores a snapshot into a sandbox, starts a real etcd on it, and compares the result
/// with what was saved. With a change archive, you can test any point in time, and --random picks
/// one for you. Schedule `etcdr drill now`: it also tests the changes since the latest snapshot,
/// which reduce the reported potential data loss only if the drill has restored them.
///
/// It uses the same code, configuration and keys as `etcdr restore`. The temporary members listen
/// only on Unix sockets in a private directory, and everything is removed afterward. The live
/// cluster is only queried for its status.
///
/// Exit codes: 0 if the drill passed, 3 if it passed with warnings, 20 if the backup is bad. Any
/// other code means that the drill could not run, which does not imply that the backup is bad.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(group = clap::ArgGroup::new("one_cluster").multiple(true).conflicts_with("all_clusters")
    .args(["defects", "keep", "clean", "last", "html", "junit"]))]
#[command(after_long_help = "Examples:
  etcdr drill
  etcdr drill now
  etcdr drill latest --repository files+s3://backups/k3s
  etcdr drill --random --members 3 --html drill.html")]
pub(super) struct Args {
    #[command(subcommand)]
    request: Option<Request>,

    /// Recovery point to test, such as latest, now or @TIME. Also accepts latest~N, a snapshot ID
    /// or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
    #[arg(default_value = "latest")]
    name: SnapshotName,

    /// Test a random recovery point. This is a random point in time if there is a change archive,
    /// and otherwise an older snapshot
    #[arg(long, conflicts_with = "name")]
    random: bool,

    #[command(flatten)]
    point: PointFlags,

    /// Scenario to test; repeatable [config: drills.scenarios] [default: latest]
    ///
    /// You cannot use `--break` or the scenarios `corrupt-latest`, `lost-key`, `lost-config` and
    /// `store-loss` with external snapshots.
    ///
    /// Some scenarios have requirements:
    ///
    /// - `store-loss` needs a second repository in your configuration.
    ///
    /// - `lost-config` reads the storage credentials from the environment.
    ///
    /// - `old-version` and `new-version` need the etcd binary for the previous or the next minor
    ///   version, so point `--etcd-bin-dir` at a directory that has one subdirectory per version.
    #[arg(long, value_enum, value_name = "NAME", value_delimiter = ',')]
    scenario: Vec<ScenarioArg>,

    /// Number of members to restore: 1 or 3 [config: drills.members] [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_member_count)]
    members: Option<u32>,

    /// Check that the cluster has as many undecodable Kubernetes values as the backup
    #[arg(long)]
    kubernetes: bool,

    /// Use the previous snapshot if this one is damaged; the fallback is reported
    #[arg(long)]
    fallback: bool,

    /// Inject a defect to test the drill itself. The defect is injected in the sandbox, and the
    /// matching check must detect it. `all` tries each defect in turn
    ///
    /// For example, the drill flips a byte, removes a record, deletes a user or makes etcd crash.
    /// For each defect, the command prints the name of the check that should detect it. Exit code 1
    /// means that a check missed its defect, so you cannot rely on that check. The report has the
    /// schema `etcdr/drill-defects/v1`.
    #[arg(long = "break", value_name = "DEFECT|all", value_parser = parse_defects)]
    defects: Option<DefectSelection>,

    #[command(flatten)]
    clusters: ClusterFlags,

    #[command(flatten)]
    repeat: RepeatFlag,

    #[command(flatten)]
    sandbox: SandboxFlags,

    #[command(flatten)]
    report: ReportFlags,

    #[command(flatten)]
    probes: ProbeFlags,

    #[command(flatten)]
    etcd: EtcdFlags,

    /// Only remove leftover sandboxes, including those of --keep
    ///
    /// If the drill is killed, its etcd processes exit too, but the sandbox remains until you run
    /// another drill or `etcdr drill --clean`. If you used `--sandbox` to choose where the sandbox
    /// is created, pass the same option to `etcdr drill --clean`.
    #[arg(long)]
    clean: bool,
}

/// The subcommands of `etcdr drill`, which do not run a drill.
#[derive(Debug, clap::Subcommand)]
enum Request {
    History(history::Args),
}

/// The flags that configure the sandbox. An omitted flag falls back to its setting in `drills`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Sandbox")]
struct SandboxFlags {
    /// Directory to create the sandbox in [config: drills.sandbox] [default: the system's temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    sandbox: Option<PathBuf>,

    /// Keep the sandbox, and print how to access it
    #[arg(long)]
    keep: bool,

    /// Directory that contains the etcd binary. It may instead have one subdirectory per version.
    /// Repeat the flag or separate directories with colons [config: drills.etcd_bin_dirs] [default:
    /// search PATH]
    #[arg(long, value_name = "DIR", env = "ETCD_BIN_DIR", value_delimiter = ':')]
    etcd_bin_dir: Vec<PathBuf>,

    /// etcd minor version to run [config: drills.target_version] [default: the version of the
    /// backed-up cluster, or else the next newer one]
    #[arg(long, value_name = "3.x")]
    target_version: Option<TargetVersion>,

    /// Maximum database size, such as 8GiB [config: drills.max_size]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,

    /// Maximum total memory for all members, such as 4GiB [config: drills.max_memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_memory: Option<u64>,

    /// Timeout for each scenario [config: drills.max_time] [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_time: Option<Duration>,

    /// Nice value of the members, from 0 (normal priority) to 19 (lowest) [config: drills.nice]
    /// [default: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=19))]
    nice: Option<u8>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Custom checks")]
struct ProbeFlags {
    /// Require this key to exist; repeatable
    #[arg(long, value_name = "KEY")]
    expect_key: Vec<String>,

    /// Require MIN to MAX keys with this prefix; repeatable. Either bound may be omitted
    #[arg(long, value_name = "PREFIX=MIN..MAX")]
    expect_prefix: Vec<ExpectedPrefix>,

    /// Require this shell command to succeed; repeatable. etcdctl in the command connects to the
    /// restored cluster. The command and its output are printed, and not stored
    #[arg(long, value_name = "COMMAND")]
    exec: Vec<std::ffi::OsString>,
}

/// The disaster scenario that a drill rehearses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ScenarioArg {
    /// Cluster lost: restore the snapshot
    Latest,
    /// Accidental deletion: restore a random recovery point
    RandomSecond,
    /// One of three members lost: replace it with etcdctl
    MemberLoss,
    /// Two of three members lost: restore the snapshot
    QuorumLoss,
    /// Primary repository lost: restore from a replica
    StoreLoss,
    /// Restore with only the URL, cluster name and key
    LostConfig,
    /// Restore into the previous etcd minor version
    OldVersion,
    /// Restore, then upgrade to the next etcd minor version
    NewVersion,
    /// The latest snapshot is corrupt (use --fallback to recover)
    CorruptLatest,
    /// The key cannot decrypt the latest snapshot
    LostKey,
}

impl From<ScenarioArg> for DrillScenario {
    fn from(scenario: ScenarioArg) -> Self {
        match scenario {
            ScenarioArg::Latest => Self::Latest,
            ScenarioArg::RandomSecond => Self::RandomSecond,
            ScenarioArg::MemberLoss => Self::MemberLoss,
            ScenarioArg::QuorumLoss => Self::QuorumLoss,
            ScenarioArg::StoreLoss => Self::StoreLoss,
            ScenarioArg::LostConfig => Self::LostConfig,
            ScenarioArg::OldVersion => Self::OldVersion,
            ScenarioArg::NewVersion => Self::NewVersion,
            ScenarioArg::CorruptLatest => Self::CorruptLatest,
            ScenarioArg::LostKey => Self::LostKey,
        }
    }
}

fn parse_member_count(text: &str) -> Result<u32, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("expected 1 or 3".to_owned()),
    }
}

/// The defects that `--break` selects for injection.
#[derive(Debug, Clone)]
struct DefectSelection(Vec<DefectFacts>);

/// Parses the name of one defect, or `all`.
fn parse_defects(text: &str) -> Result<DefectSelection, String> {
    let all = defects::ALL.into_iter();
    if text == "all" {
        return Ok(DefectSelection(all.collect()));
    }
    let defect: Defect = text.parse()?;
    Ok(DefectSelection(all.filter(|facts| facts.defect == defect).collect()))
}

fn parse_size(text: &str) -> Result<u64, UnitError> {
    text.parse().map(|Size(bytes)| bytes)
}

impl Args {
    /// Adds the flags that override settings in the configuration file.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.etcd.add_overrides(overrides);
        self.report.add_overrides(overrides);
        if let Some(Request::History(history)) = &self.request {
            history.add_overrides(overrides);
        }
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        if let Some(Request::History(history)) = &self.request {
            return history.run(global).await;
        }
        if self.clean {
            return self.remove_sandboxes(global).await;
        }
        if self.report.last {
            return self.report.print_last_report(global).await;
        }
        if self.clusters.all_clusters {
            return all_clusters::run(&self, global, &stop).await;
        }

        let mut request = self.build_request(global);
        let caller = self.build_drill_environment(global, &stop)?;
        if let Some(DefectSelection(defects)) = &self.defects {
            return drill_with_injected_defects(global, &request, &caller, defects).await;
        }

        // The store-loss scenario chooses its own repository.
        let uses_name = !self.random && !request.scenarios.contains(&DrillScenario::StoreLoss);
        let lookup = if uses_name {
            RecoveryPointLookup::new
        } else {
            RecoveryPointLookup::in_one_repository
        };
        let selected = lookup(global, self.point).select_repository(&self.name).await?;
        let has_warnings = selected.exit_code() == ExitCode::Warnings;
        let global = &selected.global;
        if uses_name {
            request.snapshot = Choice::Named(selected.value);
        }

        let mut drilled = drill::run(&global.settings, &request, &caller).await?;
        if has_warnings && drilled.code == ExitCode::Done {
            drilled.code = ExitCode::Warnings;
        }

        // An interrupted drill returns above without a report, because the user asked it to stop.
        drilled.report = self.report.store_and_notify(global, drilled.report).await;
        self.report.write_report_files(global, &drilled.report).await?;
        print_drill_result(global, drilled)
    }

    /// Builds the drill's interface to this process, including the clock, progress display and stop
    /// flag.
    fn build_drill_environment(&self, global: &Global, stop: &StopFlag) -> Result<Caller> {
        Ok(Caller {
            clock: Arc::new(context::now),
            progress: progress::for_stderr(global.quiet),
            stop: stop.clone(),
            starter: Some(child::child_process_launcher()),
            nonce: u64::from_le_bytes(context::random_bytes()?),
            tool_version: context::VERSION.to_owned(),
            by: self.report.by.clone(),
        })
    }

    /// Removes leftover sandboxes, including those that `--keep` preserved.
    async fn remove_sandboxes(&self, global: &Global) -> Result<ExitCode> {
        let parent_dir = self.sandbox.parent_dir(&global.settings.config.drills);
        for removed in drill::clean(&parent_dir, true).await {
            if !global.quiet {
                output::print_stderr(format!("removed {}", removed.display()));
            }
        }
        Ok(ExitCode::Done)
    }

    /// Builds the drill request from the flags, and uses the `drills` settings for omitted flags.
    fn build_request(&self, global: &Global) -> DrillRequest {
        let flags = &self.sandbox;
        let drills = &global.settings.config.drills;
        let scenarios = self.scenario.iter().copied().map(DrillScenario::from);
        let configured_dirs = drills.etcd_bin_dirs.iter().map(PathBuf::from);

        DrillRequest {
            cluster: global.cluster.clone(),
            snapshot: if self.random { Choice::Random } else { Choice::Named(self.name.clone()) },
            points: !self.point.snapshot_only,
            scenarios: flags_or_config(scenarios.collect(), || drills.scenarios.clone()),
            members: self.members.unwrap_or(drills.members),
            sandbox: flags.parent_dir(drills),
            keep: flags.keep,
            limits: Limits {
                db_size: flags.max_size.or(drills.max_size.map(|size| size.0)),
                memory: flags.max_memory.or(drills.max_memory.map(|size| size.0)),
                time: flags.max_time.unwrap_or(drills.max_time.0),
            },
            etcd: EtcdChoice {
                dirs: flags_or_config(flags.etcd_bin_dir.clone(), || configured_dirs.collect()),
                path: std::env::var_os("PATH"),
                minor: flags.target_version.or(drills.target_version),
            },
            nice: flags.nice.unwrap_or(drills.nice),
            probes: self.probes.to_drill_probes(),
            kubernetes: self.kubernetes,
            fallback: self.fallback,
            defect: None,
        }
    }
}

/// Returns `from_flags`, or the configured values if `from_flags` is empty.
fn flags_or_config<T>(from_flags: Vec<T>, configured: impl FnOnce() -> Vec<T>) -> Vec<T> {
    if from_flags.is_empty() { configured() } else { from_flags }
}

impl SandboxFlags {
    /// Returns the directory in which sandboxes are created.
    fn parent_dir(&self, drills: &DrillsConfig) -> PathBuf {
        let configured = || drills.sandbox.as_ref().map(PathBuf::from);
        self.sandbox.clone().or_else(configured).unwrap_or_else(std::env::temp_dir)
    }
}

impl ProbeFlags {
    fn to_drill_probes(&self) -> Probes {
        // `ETCDCTL_*` variables are removed, because they point to the live cluster.
        let is_etcdctl_variable =
            |name: &std::ffi::OsString| name.to_string_lossy().starts_with("ETCDCTL_");
        Probes {
            keys: self.expect_key.clone(),
            prefixes: self.expect_prefix.clone(),
            commands: self.exec.clone(),
            environment: std::env::vars_os()
                .filter(|(name, _)| !is_etcdctl_variable(name))
                .collect(),
        }
    }
}

/// A parser that builds the arguments of a drill from a snapshot name and the defaults.
#[derive(Debug, clap::Parser)]
struct Plain {
    #[command(flatten)]
    args: Args,
}

/// Runs a drill with default options on `name`, as a verification level of `etcdr verify`.
pub(super) async fn verify_by_drill(
    global: &Global,
    name: &SnapshotName,
    point: PointFlags,
    stop: StopFlag,
) -> Result<ExitCode> {
    let words = ["drill".to_owned(), name.to_string()];
    let defaults =
        <Plain as clap::Parser>::try_parse_from(words).map_err(Failure::from_undiagnosed_error)?;
    Args { point, ..defaults.args }.run(global, stop).await
}

/// Runs one drill for each injected defect, and prints which defects were detected. The reports of
/// these drills are not stored or sent.
async fn drill_with_injected_defects(
    global: &Global,
    request: &DrillRequest,
    caller: &Caller,
    defects: &[DefectFacts],
) -> Result<ExitCode> {
    // Only the outcome of each drill matters, so its progress is hidden.
    let caller = Caller { progress: Arc::new(NoProgress), ..caller.clone() };

    let mut results = Vec::new();
    for facts in defects {
        if !global.quiet {
            output::print_stderr(format!("injecting {}: {}", facts.name, facts.what));
        }
        results.push(drill::inject_defect(&global.settings, request, &caller, facts).await?);
    }

    let ok = results.iter().all(|defect| defect.outcome != DefectOutcome::Missed);
    let report = DrillDefects { defects: results, ok };
    output::print(global.output, report, render::render_injected_defects)?;
    Ok(if ok { ExitCode::Done } else { ExitCode::Failed })
}

/// Prints the notices, report and advice of a finished drill, and returns its exit code.
fn print_drill_result(global: &Global, drilled: DrillResult) -> Result<ExitCode> {
    output::print_notices(&drilled.notices, false);
    let DrillResult { report, code, next, kept, .. } = drilled;
    let command_output = render::render_command_output(&report);
    output::print(global.output, report, |report| {
        [vec![render::render_report(report)], command_output].concat().join("\n")
    })?;
    if let Some(next) = next {
        output::print_stderr(format!(" next: {}", exit::text_as_sentence(&next.to_string())));
    }
    kept.iter().for_each(|sandbox| render::print_sandbox_instructions(sandbox));
    Ok(code)
}
