//! Reads a service that runs an etcd member.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::files::{LOCAL_UNITS_DIR, UnitError, UnitFiles, mount_points};
use super::specifiers::{Specifiers, check_known};
use super::syntax::{self, Environment};
use crate::support::process_settings::{ProcessSettings, StartCommand};

/// The directives with which the paths in a unit can differ from those on the host.
const PATH_MAPPING_DIRECTIVES: [&str; 3] = ["RootDirectory", "RootImage", "BindPaths"];
/// The settings, apart from paths, that a recovery depends on.
const MEMBER_SETTINGS: [&str; 6] = [
    "name",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "listen-peer-urls",
    "advertise-client-urls",
    "listen-client-urls",
];
/// The directories in which systemd looks for a program that is named without a path.
const PROGRAM_DIRS: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];

/// A service that runs an etcd member.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Unit {
    /// The name of the unit, such as `etcd.service`.
    pub(crate) name: String,
    /// The user that etcd runs as, or `None` for root.
    pub(crate) user: Option<String>,
    pub(crate) group: Option<String>,
    pub(crate) settings: ProcessSettings,
    /// The unit file, its drop-ins, its environment files and etcd's configuration file.
    pub(crate) definition_files: Vec<PathBuf>,
    /// The client certificate and key that the environment provides for etcdctl, as in Kubespray.
    pub(crate) etcdctl_certificate: Option<(PathBuf, PathBuf)>,
    /// The `Condition…=` and `Assert…=` directives, each with its value.
    pub(crate) start_conditions: Vec<String>,
    pub(crate) program: PathBuf,
    /// The patterns of `AssertPathExistsGlob=`.
    asserted_patterns: Vec<String>,
}

/// The assignments of a unit file and its drop-ins.
struct Directives<'a> {
    specifiers: Specifiers<'a>,
    assignments: Vec<(String, String)>,
}

impl Unit {
    /// Reads a unit. Returns `None` if it does not exist or is masked, and the reason if its etcd
    /// settings cannot be determined.
    pub(crate) fn read(name: &str, files: &UnitFiles<'_>) -> Result<Option<Self>, UnitError> {
        let (mut definition_files, texts): (Vec<_>, Vec<_>) =
            files.read_unit(name)?.into_iter().unzip();
        let Some(fragment) = definition_files.first().cloned() else { return Ok(None) };

        let assignments = texts.iter().flat_map(|text| syntax::parse_unit_file(text)).collect();
        let specifiers = Specifiers { unit: name, fragment: &fragment, files };
        let directives = Directives { specifiers, assignments };
        directives.check_shares_host_paths()?;

        let environment = directives.environment(files, &mut definition_files)?;
        let (program, arguments) = directives.etcd_command(&environment)?;
        let working_dir = directives.last("WorkingDirectory")?.unwrap_or_else(|| "/".to_owned());
        let working_dir = PathBuf::from(working_dir.trim_start_matches('-'));
        let settings =
            ProcessSettings::read(&arguments, &environment, working_dir, |it| files.read(it))?;
        definition_files.extend(settings.config_file().map(Path::to_owned));

        // A join repeats every argument, but inherits the variables.
        let paths = [program.clone(), settings.data_dir(), settings.wal_dir()].into_iter();
        for path in paths.chain(settings.referenced_files()) {
            check_known(&path.to_string_lossy())?;
        }
        let values = MEMBER_SETTINGS.iter().filter_map(|name| settings.get(name));
        values.chain(arguments.iter().map(String::as_str)).try_for_each(check_known)?;

        for directory in [settings.data_dir(), settings.wal_dir()] {
            let is_special = |it: char| it.is_control() || "*?[]{}\\".contains(it);
            if !directory.is_absolute() || directory.to_string_lossy().contains(is_special) {
                return Err(format!("etcdr does not support the path {directory:?}").into());
            }
        }

        let variable = |name| environment.get(name).map(PathBuf::from);
        Ok(Some(Self {
            name: name.to_owned(),
            user: directives.last("User")?.filter(|user| user != "root" && user != "0"),
            group: directives.last("Group")?,
            asserted_patterns: directives.list("AssertPathExistsGlob"),
            start_conditions: ["Condition", "Assert"].map(|kind| directives.of_kind(kind)).concat(),
            etcdctl_certificate: variable("ETCDCTL_CERT").zip(variable("ETCDCTL_KEY")),
            settings,
            definition_files,
            program,
        }))
    }

    /// Returns the files that a new host needs to run this unit, apart from etcd itself.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        [self.definition_files.clone(), self.settings.referenced_files()].concat()
    }

    /// Returns the owner of etcd's files, as an argument of `chown`.
    pub(crate) fn owner(&self) -> String {
        let user = self.user.as_deref().unwrap_or("root");
        match &self.group {
            Some(group) => format!("{user}:{group}"),
            None if user.parse::<u32>().is_ok() => user.to_owned(),
            None => format!("{user}:"),
        }
    }

    /// Returns the file of the unit's program, unless it is known not to exist.
    pub(crate) fn program_file(&self) -> Option<PathBuf> {
        let mut paths = PROGRAM_DIRS.iter().map(|dir| Path::new(dir).join(&self.program));
        paths.find(|path| path.try_exists().unwrap_or(true))
    }

    /// Checks that the unit's program is not a script, which may start a container.
    pub(crate) fn check_program(&self) -> Result<(), String> {
        let Some(path) = self.program_file() else { return Ok(()) };
        let program = self.program.display();

        let mut start = [0; 2];
        let is_read = File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok();
        if is_read && start == *b"#!" {
            return Err(format!("it starts etcd through the script {program}"));
        }
        Ok(())
    }

    /// Returns `true` if etcd would start a new, empty cluster after losing its data.
    pub(crate) fn can_bootstrap(&self) -> bool {
        self.settings.get("initial-cluster-state") != Some("existing")
            && !self.asserted_patterns.contains(&self.wal_pattern())
    }

    /// Returns the path of a drop-in of this unit under `/etc`.
    pub(crate) fn drop_in_path(&self, file: &str) -> PathBuf {
        Path::new(LOCAL_UNITS_DIR).join(format!("{}.d/{file}", self.name))
    }

    /// Returns the path and the only directive of the drop-in that keeps etcd from starting without
    /// data. etcd bootstraps exactly if it has no WAL file. Unlike `initial-cluster-state`, this
    /// does not depend on where the unit keeps its settings.
    pub(crate) fn require_data_drop_in(&self) -> (PathBuf, String) {
        let directive = format!("AssertPathExistsGlob={}", self.wal_pattern().replace('%', "%%"));
        (self.drop_in_path("etcdr-require-data.conf"), directive)
    }

    fn wal_pattern(&self) -> String {
        format!("{}/*.wal", self.settings.wal_dir().display())
    }

    /// Returns the drop-in that runs `command` without data, and waits for it to receive the data.
    pub(crate) fn join_drop_in(&self, command: &StartCommand) -> String {
        let program = self.program.to_string_lossy().into_owned();
        let words: Vec<_> = [&program]
            .into_iter()
            .chain(&command.arguments)
            .map(|it| syntax::quote_word(it))
            .collect();
        format!(
            "[Unit]\nAssertPathExists=\n\n[Service]\nExecStart=\nExecStart={}\n\
             UnsetEnvironment={}\nTimeoutStartSec=0\n",
            words.join(" "),
            command.unset_variables.join(" ")
        )
    }
}

/// Returns a configured mount point that contains one of `directories`, but is not mounted.
pub(crate) fn missing_mount<'a>(directories: impl Iterator<Item = &'a Path>) -> Option<PathBuf> {
    let mounted = mount_points(&fs::read_to_string("/proc/self/mounts").ok()?);
    let directories: Vec<_> = directories.map(real).collect();
    let configured = UnitFiles::on_disk("").configured_mount_points();

    configured.iter().map(|point| real(point)).find(|point| {
        point.parent().is_some()
            && directories.iter().any(|directory| directory.starts_with(point))
            && !mounted.contains(point)
    })
}

/// Resolves the symbolic links in the part of `path` that exists.
pub(crate) fn real(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?))
    });
    resolved.as_deref().unwrap_or(path).components().collect()
}

impl Directives<'_> {
    /// Returns the values of a directive since its last empty assignment, which resets it.
    fn list(&self, key: &str) -> Vec<String> {
        let values = self.assignments.iter().filter(|(name, _)| name == key).map(|(_, it)| it);
        let mut current: Vec<_> = values.rev().take_while(|value| !value.is_empty()).collect();
        current.reverse();
        current.iter().map(|it| self.specifiers.expand(it)).collect()
    }

    /// Returns the directives whose names start with `kind`. An empty one resets all of them.
    fn of_kind(&self, kind: &str) -> Vec<String> {
        let mut current = Vec::new();
        for (name, value) in self.assignments.iter().filter(|(name, _)| name.starts_with(kind)) {
            if value.is_empty() {
                current.clear();
            } else {
                current.push(format!("{name}={}", self.specifiers.expand(value)));
            }
        }
        current
    }

    fn last(&self, key: &str) -> Result<Option<String>, String> {
        self.list(key).pop().map(|value| check_known(&value).map(|()| value)).transpose()
    }

    fn words(&self, key: &str) -> Result<Vec<String>, String> {
        syntax::split_words(&self.list(key).join(" "))
    }

    fn check_shares_host_paths(&self) -> Result<(), String> {
        for key in PATH_MAPPING_DIRECTIVES {
            if self.last(key)?.is_some() {
                return Err(format!("it uses {key}="));
            }
        }
        match self.last("DynamicUser")?.as_deref() {
            None | Some("no" | "false" | "off" | "0") => Ok(()),
            Some(_) => Err("it uses DynamicUser=".to_owned()),
        }
    }

    /// Returns the variables of the process, and adds the files that define them to `paths`. Files
    /// override `Environment=`, and later files override earlier ones.
    fn environment(
        &self,
        files: &UnitFiles<'_>,
        paths: &mut Vec<PathBuf>,
    ) -> Result<Environment, UnitError> {
        let mut environment = Environment::new();
        if let Some(directory) = self.words("StateDirectory")?.first() {
            environment.insert("STATE_DIRECTORY".to_owned(), format!("/var/lib/{directory}"));
        }
        for word in self.words("Environment")? {
            environment.extend(word.split_once('=').map(|(name, it)| (name.into(), it.into())));
        }

        for entry in self.list("EnvironmentFile") {
            check_known(&entry)?;
            let path = entry.trim_start_matches('-');
            // A file in /run may be written only when the unit starts.
            let is_optional = entry.starts_with('-') && !path.starts_with("/run/");
            if path.contains(['*', '?', '[']) {
                return Err(format!("its EnvironmentFile= is the pattern {path}").into());
            }
            match files.read(Path::new(path))? {
                Some(text) => environment.extend(syntax::parse_environment_file(&text)),
                None if is_optional => continue,
                None => return Err(format!("{path} does not exist").into()),
            }
            paths.push(path.into());
        }

        let unset = self.words("UnsetEnvironment")?;
        environment
            .retain(|name, it| !unset.contains(name) && !unset.contains(&format!("{name}={it}")));
        Ok(environment)
    }

    /// Returns the program and the arguments of etcd, which may be the only command of a shell.
    fn etcd_command(&self, environment: &Environment) -> Result<(PathBuf, Vec<String>), String> {
        let [command] = &self.list("ExecStart")[..] else {
            return Err("it does not have exactly one ExecStart=".to_owned());
        };
        let command = command.trim_start_matches('-');
        if command.starts_with(['@', ':', '+', '!']) {
            return Err("its ExecStart= has a prefix that etcdr does not support".to_owned());
        }

        let mut words = syntax::expand_command(&syntax::split_words(command)?, environment)?;
        if let [shell, option, script] = &words[..]
            && ["sh", "bash", "dash"].iter().any(|name| Path::new(shell).ends_with(name))
            && option == "-c"
        {
            words = syntax::parse_shell_command(script, environment)?;
        }

        match words.split_first() {
            Some((program, arguments)) if Path::new(program).ends_with("etcd") => {
                Ok((program.into(), arguments.to_vec()))
            }
            Some((program, _)) => Err(format!("it starts etcd through {program}")),
            None => Err("its ExecStart= is empty".to_owned()),
        }
    }
}
