//! Reads the command that a service runs, whatever its program is.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::files::{UnitError, UnitFiles};
use super::specifiers::{Specifiers, check_known};
use super::syntax::{self, Environment};

/// The directives with which the paths in a unit can differ from those on the host.
const PATH_MAPPING_DIRECTIVES: [&str; 3] = ["RootDirectory", "RootImage", "BindPaths"];

/// A service. Its arguments and variables may contain secrets.
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: Environment,
    pub(crate) working_dir: PathBuf,
    /// The unit file, its drop-ins and its environment files.
    pub(crate) definition_files: Vec<PathBuf>,
    pub(super) user: Option<String>,
    pub(super) group: Option<String>,
    pub(super) start_conditions: Vec<String>,
    pub(super) asserted_patterns: Vec<String>,
}

/// The assignments of a unit file and its drop-ins.
struct Directives<'a> {
    specifiers: Specifiers<'a>,
    assignments: Vec<(String, String)>,
}

impl Service {
    /// Reads a service. Returns `None` if it does not exist or is masked.
    pub(crate) fn read(name: &str, files: &UnitFiles<'_>) -> Result<Option<Self>, UnitError> {
        let (mut definition_files, texts): (Vec<_>, Vec<_>) =
            files.read_unit(name)?.into_iter().unzip();
        let Some(fragment) = definition_files.first().cloned() else { return Ok(None) };

        let assignments = texts.iter().flat_map(|text| syntax::parse_unit_file(text)).collect();
        let specifiers = Specifiers { unit: name, fragment: &fragment, files };
        let directives = Directives { specifiers, assignments };
        directives.check_shares_host_paths()?;

        let environment = directives.environment(files, &mut definition_files)?;
        let (program, arguments) = directives.command(&environment)?;
        let working_dir = directives.last("WorkingDirectory")?.unwrap_or_else(|| "/".to_owned());
        Ok(Some(Self {
            name: name.to_owned(),
            working_dir: working_dir.trim_start_matches('-').into(),
            user: directives.last("User")?.filter(|user| user != "root" && user != "0"),
            group: directives.last("Group")?,
            asserted_patterns: directives.list("AssertPathExistsGlob"),
            start_conditions: ["Condition", "Assert"].map(|kind| directives.of_kind(kind)).concat(),
            program,
            arguments,
            environment,
            definition_files,
        }))
    }

    /// Returns the name of the Kubernetes distribution whose server this service runs.
    pub(crate) fn distribution(&self) -> Option<&'static str> {
        if self.arguments.first()? != "server" {
            return None;
        }
        ["k3s", "rke2"].into_iter().find(|name| self.program.ends_with(name))
    }
}

/// Returns the files that define a service, as far as they can be determined, and the script that
/// it runs, if any.
pub(crate) fn defining_files(name: &str, files: &UnitFiles<'_>) -> Vec<PathBuf> {
    if let Ok(Some(Service { mut definition_files, program, .. })) = Service::read(name, files) {
        if is_script(&program) {
            definition_files.push(program);
        }
        return definition_files;
    }
    files.read_unit(name).unwrap_or_default().into_iter().map(|(path, _)| path).collect()
}

pub(super) fn is_script(program: &Path) -> bool {
    let Ok(mut file) = File::open(program) else { return false };
    let mut start = [0; 2];
    file.read_exact(&mut start).is_ok() && start == *b"#!"
}

impl Directives<'_> {
    /// Returns the values of a directive since its last empty assignment, which resets it.
    fn list(&self, key: &str) -> Vec<String> {
        let mut current = Vec::new();
        for (_, value) in self.assignments.iter().filter(|(name, _)| name == key) {
            if value.is_empty() {
                current.clear();
            } else {
                current.push(value);
            }
        }
        current.iter().map(|value| self.specifiers.expand(value)).collect()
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
        let Some(value) = self.list(key).pop() else { return Ok(None) };
        check_known(&value)?;
        Ok(Some(value))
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
            if let Some((name, value)) = word.split_once('=') {
                environment.insert(name.to_owned(), value.to_owned());
            }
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
        environment.retain(|name, value| {
            !unset.contains(name) && !unset.contains(&format!("{name}={value}"))
        });
        Ok(environment)
    }

    /// Returns the program and its arguments, which may be the only command of a shell.
    fn command(&self, environment: &Environment) -> Result<(PathBuf, Vec<String>), String> {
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

        let (program, arguments) = words.split_first().ok_or("its ExecStart= is empty")?;
        Ok((program.into(), arguments.to_vec()))
    }
}
