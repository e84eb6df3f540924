//! Reads environment variables, treating empty values as unset and trimming surrounding whitespace.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::builder::Resettable;
use etcdr_host::install::NETWORK_VARIABLES;

/// Returns the value of an environment variable, or `None` if it is unset, empty or not UTF-8.
pub(crate) fn non_empty_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns `true` if systemd's own variable forbids contacting the service manager.
pub(crate) fn is_systemd_offline() -> bool {
    non_empty_variable("SYSTEMD_OFFLINE").as_deref() == Some("1")
}

/// Returns `true` if the Helm chart has started this process.
pub(crate) fn is_in_helm_chart() -> bool {
    non_empty_variable("ETCDR_INSTALLER").as_deref() == Some("helm")
}

/// Returns the proxy and CA variables that an installation passes on to its services.
pub(crate) fn network_variables() -> BTreeMap<String, String> {
    let read = |name: &&str| Some(((*name).to_owned(), std::env::var(name).ok()?));
    NETWORK_VARIABLES.iter().filter_map(read).collect()
}

/// Returns the `ETCDR_*` and `ETCDCTL_*` variables that need trimming, with their trimmed values.
///
/// Values that come from files often have surrounding spaces or newlines. Storage backend variables
/// are trimmed where they are used.
pub(crate) fn trimmed_variables() -> Vec<(OsString, String)> {
    let trim_variable = |(name, value): (OsString, OsString)| {
        let name_text = name.to_str()?;
        if !name_text.starts_with("ETCDR_") && !name_text.starts_with("ETCDCTL_") {
            return None;
        }
        let value = value.to_str()?;

        // A password may start or end with a space, but not with a line break.
        let may_contain_password = name_text == "ETCDCTL_PASSWORD" || name_text == "ETCDCTL_USER";
        let is_padding = |c: char| {
            if may_contain_password {
                matches!(c, '\n' | '\r')
            } else {
                c.is_whitespace() || c == '\u{feff}'
            }
        };

        let trimmed = value.trim_matches(is_padding).to_owned();
        (trimmed.len() < value.len()).then_some((name, trimmed))
    };

    std::env::vars_os().filter_map(trim_variable).collect()
}

/// Makes `command` and its subcommands ignore empty environment variables. Scripts and Kubernetes
/// manifests use `VAR=` to leave a value unset.
pub(crate) fn ignore_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        value.is_some_and(|value| value.is_empty())
    };
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg })
        .mut_subcommands(ignore_empty_variables)
}

/// Makes `command` and its subcommands ignore all environment variables.
pub(crate) fn ignore_all_variables(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| arg.env(Resettable::Reset)).mut_subcommands(ignore_all_variables)
}
