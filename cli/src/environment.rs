//! Environment variables: an empty one is as good as none, and what stands around a value is no
//! part of it.

use std::ffi::OsString;

use clap::builder::Resettable;

/// An environment variable that is not empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Variables of ours and of etcdctl's that have line ends or spaces around their values, as what
/// comes from a file often has, without them. Those of the stores are trimmed where they are used.
pub(crate) fn corrected() -> Vec<(OsString, String)> {
    let trimmed = |(name, value): (OsString, OsString)| {
        let ours = name.to_str()?;
        if !ours.starts_with("ETCDR_") && !ours.starts_with("ETCDCTL_") {
            return None;
        }
        let value = value.to_str()?;
        // A password may begin or end with a space, and not with a line end.
        let secret = ours == "ETCDCTL_PASSWORD" || ours == "ETCDCTL_USER";
        let around = |c: char| {
            if secret { matches!(c, '\n' | '\r') } else { c.is_whitespace() || c == '\u{feff}' }
        };
        let trimmed = value.trim_matches(around).to_owned();
        (trimmed.len() < value.len()).then_some((name, trimmed))
    };
    std::env::vars_os().filter_map(trimmed).collect()
}

/// Takes the variables that are empty out of a command and its subcommands: `VAR=` is how scripts
/// and manifests leave something out.
pub(crate) fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        value.is_some_and(|value| value.is_empty())
    };
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg })
        .mut_subcommands(without_empty_variables)
}
