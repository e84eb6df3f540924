//! Reads a service that runs an etcd member.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{LOCAL_UNITS_DIR, UnitError, UnitFiles, mount_points};
use super::service::{Service, is_script};
use super::specifiers::check_known;
use super::syntax;
use crate::process_settings::{ProcessSettings, StartCommand};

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

impl Unit {
    /// Reads a unit. Returns `None` if it does not exist or is masked, and the reason if its etcd
    /// settings cannot be determined.
    pub(crate) fn read(name: &str, files: &UnitFiles<'_>) -> Result<Option<Self>, UnitError> {
        let Some(mut service) = Service::read(name, files)? else { return Ok(None) };
        let Service { program, arguments, environment, working_dir, .. } = &service;
        if !program.ends_with("etcd") {
            return Err(format!("it starts etcd through {}", program.display()).into());
        }

        let settings =
            ProcessSettings::read(arguments, environment, working_dir.clone(), |path: &Path| {
                files.read(path)
            })?;
        if let Some(config_file) = settings.config_file() {
            service.definition_files.push(config_file.to_owned());
        }
        Ok(Some(Self::new(service, settings)?))
    }

    /// Returns the unit of a `service` whose etcd has these `settings`.
    pub(crate) fn new(service: Service, settings: ProcessSettings) -> Result<Self, UnitError> {
        let Service { program, arguments, environment, .. } = service;

        // A join repeats every argument, but inherits the variables.
        let paths = [program.clone(), settings.data_dir(), settings.wal_dir()].into_iter();
        for path in paths.chain(settings.referenced_files()) {
            check_known(&path.to_string_lossy())?;
        }
        for value in MEMBER_SETTINGS.iter().filter_map(|name| settings.get(name)) {
            check_known(value)?;
        }
        for argument in &arguments {
            check_known(argument)?;
        }

        for directory in [settings.data_dir(), settings.wal_dir()] {
            let has_special_character = directory.to_string_lossy().contains(is_special_in_glob);
            if !directory.is_absolute() || has_special_character {
                return Err(format!("etcdr does not support the path {directory:?}").into());
            }
        }

        let etcdctl_certificate =
            match (environment.get("ETCDCTL_CERT"), environment.get("ETCDCTL_KEY")) {
                (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
                _ => None,
            };
        Ok(Self {
            name: service.name,
            user: service.user,
            group: service.group,
            asserted_patterns: service.asserted_patterns,
            start_conditions: service.start_conditions,
            etcdctl_certificate,
            definition_files: service.definition_files,
            settings,
            program,
        })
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
        if self.program_file().is_some_and(|path| is_script(&path)) {
            return Err(format!("it starts etcd through the script {}", self.program.display()));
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
        let mut words = vec![syntax::quote_word(&self.program.to_string_lossy())];
        for argument in &command.arguments {
            words.push(syntax::quote_word(argument));
        }

        format!(
            "[Unit]\nAssertPathExists=\n\n[Service]\nExecStart=\nExecStart={}\n\
             UnsetEnvironment={}\nTimeoutStartSec=0\n",
            words.join(" "),
            command.unset_variables.join(" ")
        )
    }
}

/// Returns `true` if the pattern of `AssertPathExistsGlob=` cannot contain `character` literally.
fn is_special_in_glob(character: char) -> bool {
    character.is_control() || "*?[]{}\\".contains(character)
}

/// Returns a configured mount point that contains one of `directories`, but is not mounted.
pub fn missing_mount<'a>(directories: impl Iterator<Item = &'a Path>) -> Option<PathBuf> {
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
    for ancestor in path.ancestors() {
        if let Ok(resolved) = ancestor.canonicalize()
            && let Ok(rest) = path.strip_prefix(ancestor)
        {
            return resolved.join(rest).components().collect();
        }
    }
    path.components().collect()
}
