//! Defines the command line and dispatches to the commands, each of which has its own module.

mod agent;
mod audit;
mod choice;
mod comparison;
mod complete;
mod completions;
mod config;
mod copy;
pub(crate) mod demo;
mod diff;
mod drill;
mod etcdctl_compat;
mod help;
mod init;
mod inspect;
mod key;
mod keygen;
mod man;
mod node;
mod objects;
mod open;
mod point_pair;
mod progress_text;
mod prune;
mod recover;
mod repository;
mod rerun;
mod restore;
mod revert;
mod snapshot;
mod status;
mod stream;
mod suggestions;
mod timeline;
mod undelete;
mod upkeep;
mod verify;
mod version;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory as _, Parser, Subcommand};
use etcdr_schemas::ExitCode;
use etcdr_setup::support::stop::StopFlag;
pub(crate) use suggestions::suggest_command;

use crate::exit::CliError;
use crate::failure::Result;
use crate::help::HelpDetail;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, environment, help as shape, times};

const EXIT_CODES_HELP: &str = "Exit codes:
    0  Success
    1  Failure
    2  Invalid command line
    3  Completed with warnings, or nothing to do
   10  Repository not found
   11  Locked or in use by another process
   12  Wrong or missing key
   20  Damaged data
   21  The requested data does not exist, or the host is unsuitable
   64  Invalid configuration
  130  Interrupted";

/// Backup, restore and disaster recovery for etcd.
#[derive(Debug, Parser)]
#[command(name = "etcdr", version = context::VERSION_TEXT, propagate_version = true)]
#[command(disable_help_subcommand = true)]
#[command(after_long_help = EXIT_CODES_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    command: Command,
}

// A doc comment on a variant would replace the longer description of its `Args`.
#[derive(Debug, Subcommand)]
enum Command {
    Init(init::Args),
    Keygen(keygen::Args),
    /// Manage encryption recipients and test decryption keys
    #[command(subcommand)]
    Key(key::Command),
    /// Save, list, export, import, hold and delete snapshots
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    Verify(verify::Args),
    Inspect(inspect::Args),
    Audit(audit::Args),
    Prune(prune::Args),
    Copy(Box<copy::Args>),
    Restore(restore::Args),
    Recover(recover::Args),
    Diff(Box<diff::Args>),
    Revert(Box<revert::Args>),
    Undelete(Box<undelete::Args>),
    Open(Box<open::Args>),
    Drill(Box<drill::Args>),
    /// Show and sign repository metadata, and accept changes to it
    #[command(subcommand)]
    Repository(repository::Command),
    Agent(agent::Args),
    /// Schedule the nightly prune, audit and drill
    #[command(subcommand)]
    Upkeep(upkeep::Command),
    Node(node::Args),
    /// Manage the change archive for point-in-time recovery
    #[command(subcommand)]
    Stream(stream::Command),
    Timeline(timeline::Args),
    /// Check or print the configuration
    #[command(subcommand)]
    Config(config::Command),
    Status(status::Args),
    Demo(demo::Args),
    Completions(completions::Args),
    Version(version::Args),
    Help(help::Args),
    #[command(hide = true)]
    Man(man::Args),
    /// Print completion candidates for a command line
    #[command(hide = true)]
    Complete(complete::Args),
}

/// The commands that use no repository, or only the repository in their configuration file.
const COMMANDS_WITHOUT_REPOSITORY: [&str; 10] = [
    "agent",
    "upkeep",
    "node",
    "config",
    "keygen",
    "demo",
    "completions",
    "version",
    "help",
    "man",
];
/// The IDs of the global arguments that select or access a repository.
const REPOSITORY_ARG_IDS: [&str; 6] =
    ["repository", "named_cluster", "identity", "public_key", "store_cacert", "credentials"];

/// Builds the clap definition of the command line, with help at the given level of detail.
///
/// Repository flags are hidden for commands that do not use them, and empty environment variables
/// are ignored.
pub(crate) fn build_clap_command(detail: HelpDetail) -> clap::Command {
    let mut grammar =
        environment::ignore_empty_variables(times::install_time_parsers(Cli::command()));
    grammar.build();

    let mut grammar = shape::apply_help_layout(grammar, detail);
    for name in COMMANDS_WITHOUT_REPOSITORY {
        grammar = grammar.mut_subcommand(name, hide_repository_flags);
    }
    let show = |arg: clap::Arg| {
        let is_used = ["repository", "named_cluster", "store_cacert", "credentials"]
            .contains(&arg.get_id().as_str());
        if is_used { arg.hide(false) } else { arg }
    };
    for name in ["agent", "upkeep"] {
        grammar = grammar.mut_subcommand(name, |parent| {
            parent.mut_subcommand("install", |it| it.mut_args(show))
        });
    }

    shape::with_top_level_help(grammar, false)
}

/// Parses the arguments of this process. Command lines written for etcd's own tools are also
/// accepted.
pub(crate) fn parse_arguments(detail: HelpDetail) -> Result<ArgMatches, clap::Error> {
    let grammar = build_clap_command(detail);
    let args = etcdctl_compat::translate_etcdctl_args(&grammar, std::env::args_os().collect());
    grammar.try_get_matches_from(&args).or_else(|error| match error.kind() {
        // clap prints the help of a command without arguments, but counts variables as arguments.
        ErrorKind::MissingSubcommand => {
            environment::ignore_all_variables(build_clap_command(detail)).try_get_matches_from(args)
        }
        _ => Err(error),
    })
}

/// Hides the repository flags in the help of `command` and its subcommands.
fn hide_repository_flags(command: clap::Command) -> clap::Command {
    let hide_if_repository_flag = |arg: clap::Arg| {
        if REPOSITORY_ARG_IDS.iter().any(|id| arg.get_id() == *id) { arg.hide(true) } else { arg }
    };
    command.mut_args(hide_if_repository_flag).mut_subcommands(hide_repository_flags)
}

impl Command {
    /// Returns `true` if the command sets up or removes services, and so reads no configuration.
    const fn is_installation(&self) -> bool {
        match self {
            Self::Agent(args) => args.is_installation(),
            Self::Upkeep(command) => command.is_installation(),
            _ => false,
        }
    }

    /// Returns `true` if the settings must be resolved before the command runs. The other commands
    /// either use no settings or operate on the configuration file itself.
    const fn needs_settings(&self) -> bool {
        !matches!(
            self,
            Self::Keygen(_)
                | Self::Demo(_)
                | Self::Completions(_)
                | Self::Config(_)
                | Self::Version(_)
                | Self::Help(_)
                | Self::Man(_)
                | Self::Complete(_)
        )
    }

    /// Returns `true` if the command decrypts backups, and compares them with their manifests.
    const fn decrypts_data(&self) -> bool {
        matches!(
            self,
            Self::Key(_)
                | Self::Verify(_)
                | Self::Audit(_)
                | Self::Restore(_)
                | Self::Recover(_)
                | Self::Diff(_)
                | Self::Revert(_)
                | Self::Undelete(_)
                | Self::Open(_)
                | Self::Drill(_)
                | Self::Snapshot(snapshot::Command::Export(_) | snapshot::Command::Restore(_))
        )
    }

    /// Adds the command-specific flags that override settings in the configuration file.
    fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        match self {
            Self::Snapshot(command) => command.add_overrides(overrides),
            Self::Init(args) => args.add_overrides(overrides),
            Self::Audit(args) => args.add_overrides(overrides),
            Self::Drill(args) => args.add_overrides(overrides),
            Self::Undelete(args) => args.add_overrides(overrides),
            Self::Recover(args) => args.add_overrides(overrides),
            Self::Prune(args) => args.add_overrides(overrides),
            Self::Copy(args) => args.add_overrides(overrides),
            Self::Repository(command) => command.add_overrides(overrides),
            Self::Key(command) => command.add_overrides(overrides),
            Self::Stream(command) => command.add_overrides(overrides),
            _ => {}
        }
    }
}

impl Cli {
    /// Returns the nice value for this process, from 0 (normal priority) to 19 (lowest). Commands
    /// that take snapshots use the configured value, so that they yield the CPU to etcd.
    pub(crate) fn process_nice_value(&self) -> u8 {
        let takes_snapshots = match &self.command {
            Command::Agent(args) => args.is_daemon(),
            Command::Node(args) => args.runs_supervisor(),
            Command::Snapshot(snapshot::Command::Save(args)) => args.takes_snapshot_locally(),
            Command::Stream(stream::Command::Run(_)) => true,
            _ => false,
        };
        if takes_snapshots { self.global.settings.config.capture.nice } else { 0 }
    }

    /// Returns the number of async worker threads, or `None` for one thread per core.
    ///
    /// A save reads a single stream, and with a second worker each chunk could wake the other
    /// thread. CPU-bound work runs on separate threads.
    pub(crate) const fn worker_threads(&self) -> Option<usize> {
        match &self.command {
            Command::Snapshot(snapshot::Command::Save(_)) => Some(1),
            _ => None,
        }
    }

    /// Returns `true` if the command initializes logging itself, based on its configuration.
    pub(crate) fn has_own_logging(&self) -> bool {
        match &self.command {
            Command::Agent(args) => args.is_daemon(),
            Command::Node(args) => args.runs_supervisor(),
            Command::Stream(stream::Command::Run(_)) => true,
            _ => false,
        }
    }

    pub(crate) fn reloads_on_hangup(&self) -> bool {
        match &self.command {
            Command::Agent(args) => args.is_daemon(),
            Command::Node(args) => args.runs_supervisor(),
            _ => false,
        }
    }

    /// Rejects flags that the command would ignore, because the user expects them to take effect.
    pub(crate) fn reject_ignored_flags(&self, matches: &ArgMatches) -> Result<(), CliError> {
        match &self.command {
            Command::Agent(args) if args.is_daemon() => agent::reject_ignored_flags(matches),
            Command::Node(args) if args.runs_supervisor() => agent::reject_ignored_flags(matches),
            Command::Agent(args) if args.is_installation() => agent::reject_decryption_key(matches),
            Command::Upkeep(command) if command.is_installation() => {
                upkeep::reject_ignored_flags(matches)
            }
            Command::Init(args) => args.reject_conflicting_flags(matches),
            Command::Snapshot(snapshot::Command::Save(args)) => args.reject_ignored_flags(matches),
            _ => Ok(()),
        }
    }

    /// Resolves the command's settings and stores them in `self.global`.
    pub(crate) fn resolve_settings(&mut self) -> Result<(), CliError> {
        match &self.command {
            Command::Agent(args) if args.is_daemon() => agent::load_settings(&mut self.global),
            Command::Node(args) if args.runs_supervisor() => agent::load_settings(&mut self.global),
            command if command.is_installation() => {
                crate::restart::reexec_with_installed_variables();
                Ok(())
            }
            command if command.needs_settings() => {
                let mut overrides = ConfigOverrides::default();
                command.add_overrides(&mut overrides);
                self.global.resolve_settings(overrides)?;
                self.global.settings.may_run_key_plugins = command.decrypts_data();
                // `stream run` is a daemon that runs next to a member, like an agent.
                if !matches!(command, Command::Stream(stream::Command::Run(_))) {
                    self.global.settings.enable_fast_downloads();
                    let cores = std::thread::available_parallelism().map_or(1, usize::from);
                    etcdr_schemas::workers::use_cores(cores);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Runs the selected command and returns its exit code.
    pub(crate) async fn run(self, stop: StopFlag) -> Result<ExitCode> {
        let global = self.global;
        if let Command::Init(_)
        | Command::Snapshot(snapshot::Command::Save(_) | snapshot::Command::Import(_)) =
            &self.command
        {
            let notices = global.settings.server_encryption_notices();
            crate::output::print_notices(&notices, global.quiet);
        }

        match self.command {
            Command::Agent(args) => args.run(&global, stop).await,
            Command::Node(args) => args.run(&global, stop).await,
            Command::Upkeep(command) => command.run(&global).await,
            Command::Config(command) => command.run(&global).await,
            Command::Init(args) => args.run(&global).await,
            Command::Key(command) => command.run(&global).await,
            Command::Keygen(args) => args.run(&global),
            Command::Snapshot(command) => command.run(&global, stop).await,
            Command::Verify(args) => args.run(&global, stop).await,
            Command::Inspect(args) => args.run(&global).await,
            Command::Audit(args) => args.run(&global, stop).await,
            Command::Prune(args) => args.run(&global).await,
            Command::Copy(args) => args.run(&global).await,
            Command::Repository(command) => command.run(&global).await,
            Command::Restore(args) => args.run(&global, stop).await,
            Command::Recover(args) => args.run(&global, stop).await,
            Command::Diff(args) => args.run(&global).await,
            Command::Revert(args) => args.run(&global).await,
            Command::Undelete(args) => args.run(&global, stop).await,
            Command::Open(args) => args.run(&global, stop).await,
            Command::Drill(args) => args.run(&global, stop).await,
            Command::Status(args) => args.run(&global, stop).await,
            Command::Timeline(args) => args.run(&global).await,
            Command::Stream(command) => command.run(&global, stop).await,
            Command::Demo(args) => args.run(&global).await,
            Command::Completions(args) => args.run(),
            Command::Version(args) => args.run(&global),
            Command::Help(args) => args.run(),
            Command::Man(args) => args.run(),
            Command::Complete(args) => args.run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use etcdr_schemas::config::Config;

    use super::{Cli, HelpDetail, build_clap_command};

    /// Splits an example into arguments as a shell would. Only double quotes are supported.
    fn split_arguments(example: &str) -> Vec<String> {
        let parts = example.split('"').enumerate();
        let split_part = |(index, part): (usize, &str)| match index % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect(),
            _ => vec![part.to_owned()],
        };
        parts.flat_map(split_part).collect()
    }

    #[test]
    fn every_suggested_subcommand_exists() {
        let root = Cli::command();
        for suggested in etcdr_schemas::Subcommand::ALL {
            let words = suggested.command().subcommand;
            let subcommand =
                words.iter().try_fold(&root, |command, word| command.find_subcommand(word));
            assert!(subcommand.is_some(), "{suggested:?}");
            assert!(words.is_empty() || words.join(".") == suggested.code(), "{suggested:?}");
        }
    }

    #[test]
    fn suggested_commands_get_only_accepted_global_flags() {
        use clap::FromArgMatches as _;

        let flags = [
            "--config",
            "--repository",
            "--cluster",
            "--identity",
            "--public-key",
            "--store-cacert",
            "--credentials",
        ];

        let mut checked = Vec::new();
        for suggested in etcdr_schemas::Subcommand::ALL {
            let command = suggested.command();
            for flag in flags {
                let words = command.subcommand.iter().map(String::as_str);
                let words = ["etcdr"].into_iter().chain(words).chain([flag, "x"]);
                // Some commands cannot be parsed without their arguments.
                let Ok(matches) = Cli::command().try_get_matches_from(words) else { continue };
                let result =
                    Cli::from_arg_matches(&matches).unwrap().reject_ignored_flags(&matches);
                assert_eq!(
                    result.is_err(),
                    crate::agent_flags::command_rejects_flag(&command, flag),
                    "{command} {flag}"
                );
                checked.push(suggested.code());
            }
        }
        assert!(checked.contains(&"agent") && checked.contains(&"node.retry"), "{checked:?}");
    }

    #[test]
    fn help_examples_parse() {
        fn collect_examples(command: &clap::Command) -> Vec<String> {
            let own_examples =
                command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
            let own_examples = own_examples.replace("\\\n", " ");
            let own_examples =
                own_examples.lines().filter(|line| line.starts_with("  etcdr ")).map(str::to_owned);
            own_examples.chain(command.get_subcommands().flat_map(collect_examples)).collect()
        }

        let examples = collect_examples(&Cli::command());
        assert!(examples.len() > 20, "{examples:#?}");
        for example in examples {
            let command_line = example.split(" > ").next().unwrap();
            if let Err(error) = build_clap_command(HelpDetail::Short)
                .try_get_matches_from(split_arguments(command_line))
            {
                panic!("{example}\n{error}");
            }
        }
    }

    /// A flag must not have a clap default, which would override the configuration file. Its help
    /// shows the default of the corresponding setting instead.
    #[test]
    fn flag_help_shows_default_of_its_setting() {
        let defaults = serde_json::to_value(Config::default()).unwrap();
        let cases = [
            (&["snapshot", "save"][..], "endpoints", "/etcd/endpoint"),
            (&["snapshot", "save"], "dial_timeout", "/etcd/dial_timeout"),
            (&["snapshot", "save"], "command_timeout", "/etcd/command_timeout"),
            (&["snapshot", "save"], "stall_timeout", "/etcd/stall_timeout"),
            (&["snapshot", "save"], "compression_level", "/repository/compression_level"),
            (&["snapshot", "import"], "compression_level", "/repository/compression_level"),
            (&["snapshot", "save"], "named_cluster", "/cluster"),
            (&["prune"], "grace", "/prune/grace"),
            (&["audit"], "grace", "/prune/grace"),
        ];
        for (words, id, key) in cases {
            let mut command = Cli::command();
            command.build();
            let command =
                words.iter().fold(&command, |command, word| command.find_subcommand(word).unwrap());
            let flag = command.get_arguments().find(|flag| flag.get_id() == id).unwrap();
            assert!(flag.get_default_values().is_empty(), "--{id} would win over the file");

            let default = defaults.pointer(key).unwrap();
            let text = default.as_str().map_or_else(|| default.to_string(), str::to_owned);
            let help = flag.get_help().unwrap().to_string().replace('`', "");
            let setting = key[1..].replace('/', ".");
            let expected = format!("[config: {setting}] [default: {text}]");
            assert!(help.contains(&expected), "--{id}: {expected}: {help}");
        }
    }

    /// Returns `command` and all of its subcommands, recursively.
    fn with_descendants(command: &clap::Command) -> Vec<clap::Command> {
        let descendants = command.get_subcommands().flat_map(with_descendants);
        std::iter::once(command.clone()).chain(descendants).collect()
    }

    #[test]
    fn short_help_fits_two_screens() {
        const COLUMNS: usize = 80;
        const MAX_LINES: usize = 48;

        for command in with_descendants(&build_clap_command(HelpDetail::Short)) {
            let help = command.term_width(COLUMNS).render_help().to_string();
            let rows = help.lines().map(|line| line.chars().count().div_ceil(COLUMNS).max(1));
            assert!(rows.sum::<usize>() <= MAX_LINES, "{help}");
        }
    }

    #[test]
    fn long_help_lists_all_flags() {
        for mut command in with_descendants(&build_clap_command(HelpDetail::Full)) {
            let help = command.render_help().to_string();
            let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
            for name in flags.filter_map(clap::Arg::get_long) {
                assert!(help.contains(&format!("--{name}")), "--{name}: {help}");
            }
        }
    }

    #[test]
    fn every_setting_in_the_help_exists() {
        let defaults = serde_json::to_value(Config::default()).unwrap();
        for command in with_descendants(&Cli::command()) {
            for help in command.get_arguments().filter_map(clap::Arg::get_help) {
                let help = help.to_string();
                let Some((_, rest)) = help.split_once("[config: ") else { continue };
                let setting = rest.split(']').next().unwrap();
                let pointer = format!("/{}", setting.replace('.', "/"));
                assert!(defaults.pointer(&pointer).is_some(), "{help}");
            }
        }
    }
}
