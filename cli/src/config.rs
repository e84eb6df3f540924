//! Finds, reads and validates the configuration file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_agent::configuration;
use etcdr_platform::systemd::units::unit_using_port;
use etcdr_repository::{Identities, StoreWatch};
use etcdr_schemas::config::{self, Config, Problem, ResolveConfigError, Runner};
use etcdr_schemas::{Diagnosis, ExitCode, Notice, NoticeKind, Subcommand, message};
use etcdr_setup::found_keys::find_public_keys;
use etcdr_setup::settings::Settings;

use crate::document::{YamlDocument, YamlDocumentError};
use crate::exit::CliError;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, environment, given_secrets, output};

/// The name of the configuration file in the default locations.
const CONFIG_FILE_NAME: &str = "etcdr.yaml";

/// The directory of the host-wide configuration file, to which only root can write.
const HOST_CONFIG_DIR: &str = "/etc/etcdr";

impl Global {
    /// Returns the configuration file that the user specified, or else the first default path at
    /// which a file exists. Fails if another user may have placed that file there.
    ///
    /// A file next to the binary takes precedence over the host-wide file, because it was installed
    /// together with that binary.
    pub(crate) fn config_path(&self) -> Result<Option<PathBuf>, CliError> {
        if self.config.is_some() {
            return Ok(self.config.clone());
        }
        for directory in [Some(PathBuf::new()), context::binary_dir()].into_iter().flatten() {
            let path = directory.join(CONFIG_FILE_NAME);
            if path.is_file() {
                check_owner(&path)?;
                return Ok(Some(path));
            }
        }
        Ok(Some(Path::new(HOST_CONFIG_DIR).join(CONFIG_FILE_NAME)).filter(|path| path.is_file()))
    }

    /// Like [`Self::config_path`], for a command that needs a file.
    pub(crate) fn required_config_path(&self) -> Result<PathBuf, CliError> {
        self.config_path()?.ok_or_else(config_not_found_error)
    }

    /// Resolves the settings of a command. Flags and environment variables override the
    /// configuration file, if there is one, and the file overrides the defaults.
    pub(crate) fn resolve_settings(
        &mut self,
        mut overrides: ConfigOverrides,
    ) -> Result<(), CliError> {
        self.add_overrides(&mut overrides);
        given_secrets::replace_in_overrides(&mut overrides);

        let path = self.config_path()?;
        let document = match &path {
            Some(path) => read_config_document(path)
                .map_err(|problems| invalid_config_error(path, &problems))?,
            None => YamlDocument::default(),
        };

        let config = config::resolve(document.value.clone(), &overrides.values, Runner::Command);
        let config = config.map_err(|error| match (error, &path) {
            (ResolveConfigError::File(problems), Some(path)) => {
                invalid_config_error(path, &document.add_line_numbers(problems))
            }
            (ResolveConfigError::File(problems) | ResolveConfigError::Typed(problems), _) => {
                invalid_flag_error(&problems)
            }
        })?;
        self.cluster = config.cluster.clone();

        if overrides.skips_tls_verification {
            etcdr_node::skip_etcd_certificate_verification();
            let note = NoticeKind::EtcdUnverified.with(
                "etcd's certificate is not verified, so anyone on the network path can impersonate \
                 etcd. To verify it, replace --insecure-skip-tls-verify with --cacert and, if \
                 needed, --tls-server-name",
            );
            output::print_notices(&[note], self.quiet);
        }

        let variables = context::object_store_env_vars().into_iter().collect();
        let watch = if self.quiet {
            StoreWatch::default()
        } else {
            StoreWatch::new(output::report_storage_wait)
        };
        let user_state = context::user_state_dir();
        let (found_keys, notes) = find_public_keys(&config);
        output::print_notices(&notes, self.quiet);

        *self.settings = Settings {
            config,
            variables,
            typed: overrides.cli_only_options,
            watch,
            user_state,
            found_keys,
            is_in_helm_chart: environment::is_in_helm_chart(),
            ..Settings::default()
        };
        output::print_notices(&self.settings.file_notices(&document.value), self.quiet);
        Ok(())
    }
}

/// Checks that a file, and any link to it, belongs to root, this user or the caller of sudo. The
/// owner of a configuration decides who receives the backups.
fn check_owner(path: &Path) -> Result<(), CliError> {
    let user = rustix::process::geteuid().as_raw();
    let caller = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let trusted = [Some(0), Some(user), caller];

    for metadata in [path.symlink_metadata(), path.metadata()] {
        let cause = match metadata {
            Ok(metadata) if trusted.contains(&Some(metadata.uid())) => continue,
            Ok(metadata) => format!("it belongs to another user (UID {})", metadata.uid()),
            Err(error) => error.to_string(),
        };
        let path = context::absolute_path(path).unwrap_or_else(|_| path.to_owned());
        return Err(CliError {
            what: format!("cannot use the configuration file {}: {cause}", path.display()),
            diagnosis: Diagnosis::permanent(
                ExitCode::Config,
                "Nothing was changed.",
                "If you trust that file, pass its path to --config. Otherwise, pass your own \
                   file, or --config /dev/null.",
            ),
        });
    }
    Ok(())
}

/// Loads an agent's configuration from the file alone, without overrides. On failure, returns all
/// problems at once.
pub(crate) fn load_agent_config(path: &Path) -> Result<Config, Vec<Problem>> {
    resolve_agent_config(&mut read_config_document(path)?)
}

/// Loads an agent's configuration like [`load_agent_config`], then checks it and builds the agent's
/// settings.
pub(crate) fn load_agent_settings(path: &Path) -> Result<Settings, Vec<Problem>> {
    let mut document = read_config_document(path)?;
    let config = resolve_agent_config(&mut document)?;
    let settings = configuration::check(config, context::object_store_env_vars());
    let settings = settings.map_err(|problems| document.add_line_numbers(problems))?;
    Ok(Settings { is_in_helm_chart: environment::is_in_helm_chart(), ..settings })
}

/// Returns the notes on an agent's configuration file at `path`, and on the files that it names.
pub(crate) fn agent_file_notices(settings: &Settings, path: &Path) -> Vec<Notice> {
    // A pipe cannot be read again.
    let document = path.is_file().then(|| read_config_document(path).ok()).flatten();
    settings.file_notices(&document.unwrap_or_default().value)
}

/// Resolves an agent's configuration from `document`, whose value is consumed.
fn resolve_agent_config(document: &mut YamlDocument) -> Result<Config, Vec<Problem>> {
    let has_address = document.value.pointer("/agent/http").is_some_and(|it| !it.is_null());
    let config = config::resolve(document.value.take(), &[], Runner::Agent);
    let mut config = config.map_err(|error| match error {
        ResolveConfigError::File(problems) | ResolveConfigError::Typed(problems) => {
            document.add_line_numbers(problems)
        }
    })?;
    if !has_address && unit_using_port(&config.agent.http).is_some() {
        config.agent.http.clear();
    }
    Ok(config)
}

/// Rejects a private key among the arguments, because every user on this host can see them, and
/// results would repeat it as a name or a path.
pub(crate) fn reject_private_keys(matches: &ArgMatches) -> Result<(), CliError> {
    let mut matches = matches;
    while let Some((_, subcommand_matches)) = matches.subcommand() {
        matches = subcommand_matches;
    }

    let is_on_command_line = matches.value_source("identity") == Some(ValueSource::CommandLine);
    let values = matches.get_raw("identity").into_iter().flatten();
    if is_on_command_line
        && values.filter_map(|value| value.to_str()).any(Identities::is_inline_key)
    {
        return Err(CliError::usage(
            "the decryption key may have been exposed on the command line: --identity expects a \
             file path, not the key itself",
            "Store the key in a file that only you can read, or in the ETCDR_IDENTITY environment \
             variable. If this host has other users, replace the key, because they may have seen \
             it.",
        ));
    }
    if given_secrets::has_private_key_argument(&given_secrets::arguments()) {
        return Err(CliError::usage(
            "a secret key may have been exposed on the command line: no argument takes the key \
             itself",
            "Pass the path of the key's file, or the public key where a recipient is expected. If \
             this host has other users, replace the key, because they may have seen it.",
        ));
    }
    Ok(())
}

/// Reads the etcd configuration file that etcdr's own configuration refers to.
pub(crate) fn read_etcd_config(path: &Path) -> Result<serde_json::Value, Vec<Problem>> {
    let to_problems = |error: YamlDocumentError| {
        vec![Problem::new(path.display().to_string(), error.to_string())]
    };
    YamlDocument::read(path).map(|document| document.value).map_err(to_problems)
}

/// Reads the configuration file and converts each value to the type that its setting expects.
fn read_config_document(path: &Path) -> Result<YamlDocument, Vec<Problem>> {
    let to_problems = |error: YamlDocumentError| vec![Problem::new("", error.to_string())];
    let mut document = YamlDocument::read(path).map_err(to_problems)?;
    let value = document.value.take();
    document.value = config::normalize_values(value, &|path| document.original_scalar_text(path));
    given_secrets::replace_in_document(&mut document.value);
    Ok(document)
}

/// Creates the error for invalid values that were passed as flags.
fn invalid_flag_error(problems: &[Problem]) -> CliError {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    CliError::usage(lines.join("; "), "Correct or remove the flag.")
}

/// Creates the error for a missing configuration file.
fn config_not_found_error() -> CliError {
    CliError {
        what: "no configuration file found".into(),
        diagnosis: Diagnosis::permanent(
            ExitCode::Config,
            "Nothing was changed.",
            message![
                "Pass --config FILE or set ETCDR_CONFIG. To get started, run ",
                Subcommand::ConfigExample,
                "."
            ],
        ),
    }
}

/// Creates the error for a configuration file that has `problems`.
pub(crate) fn invalid_config_error(path: &Path, problems: &[Problem]) -> CliError {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    CliError {
        what: format!("invalid configuration in {}: {}", path.display(), lines.join("; ")),
        diagnosis: Diagnosis::permanent(
            ExitCode::Config,
            "Nothing was changed.",
            message![
                "Correct these settings. Run ",
                Subcommand::ConfigCheck,
                " for details, or ",
                Subcommand::ConfigExample,
                " to list all settings. To ignore the file, pass --config /dev/null."
            ],
        ),
    }
}
