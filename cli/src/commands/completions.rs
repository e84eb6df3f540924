//! `etcdr completions`: prints a completion script, or installs it for the user.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use clap_complete::Shell;
use etcdr_restore_engine::outfile;
use etcdr_schemas::{ExitCode, NoticeKind, Subcommand, message};

use super::Cli;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::{context, output};

/// Print or install a shell completion script
///
/// The etcdr packages already include these scripts.
///
/// The script completes `latest`, `now` and the names of snapshots, repositories, clusters and
/// Kubernetes kinds. Completion never contacts the storage backend. Instead, it takes the names
/// from your configuration and from `~/.cache/etcdr/names.json`. This cache is updated by commands
/// such as `snapshot list` and `snapshot get`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr completions bash --install
  etcdr completions zsh > /usr/local/share/zsh/site-functions/_etcdr")]
pub(super) struct Args {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,

    /// Install the script for the current user, and print its path
    #[arg(long)]
    install: bool,
}

impl Args {
    pub(super) fn run(self) -> Result<ExitCode> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "etcdr", &mut script);
        let script = String::from_utf8(script).map_err(Failure::from_undiagnosed_error)?;
        let script = add_dynamic_completion(self.shell, &script);

        if !self.install {
            output::print_stdout_raw(&script)?;
            return Ok(ExitCode::Done);
        }

        let path =
            completion_script_path(self.shell).ok_or_else(|| no_install_path_error(self.shell))?;
        outfile::replace(&path, script.as_bytes())?;
        output::print_lines(&[path.display().to_string()])?;

        if self.shell == Shell::Zsh {
            let directory = path.parent().unwrap_or(Path::new("")).display();
            output::print_notice(&NoticeKind::CompletionsZshPath.with(format!(
                "add `fpath+=({directory})` to ~/.zshrc, before `compinit`, so that zsh finds the \
                 script"
            )));
        }
        Ok(ExitCode::Done)
    }
}

/// Extends a generated script so that it calls `etcdr complete` for the names of snapshots,
/// repositories, clusters and kinds.
fn add_dynamic_completion(shell: Shell, script: &str) -> String {
    match shell {
        Shell::Bash => {
            script.replace("complete -F _etcdr ", "complete -F _etcdr_names ")
                + BASH_COMPLETION_HOOK
        }
        Shell::Zsh => script.replacen("_etcdr() {\n", ZSH_COMPLETION_HOOK, 1),
        Shell::Fish => script.to_owned() + FISH_COMPLETION_HOOK,
        _ => script.to_owned(),
    }
}

const BASH_COMPLETION_HOOK: &str = r#"
_etcdr_names() {
    local line=${COMP_LINE:0:COMP_POINT} words name typed names=()
    _etcdr "$@"
    # Not COMP_WORDS, which are cut at each colon of a URL.
    read -ra words <<<"$line"
    [[ $line == *' ' ]] && words+=('')
    typed=${words[${#words[@]} - 1]#--*=}
    for name in $(command "$1" complete -- "${words[@]:1}" 2>/dev/null); do
        names+=("${name#"${typed%"$2"}"}")
    done
    if ((${#names[@]})); then COMPREPLY=("${names[@]}"); fi
}
"#;

const ZSH_COMPLETION_HOOK: &str = r#"_etcdr() {
    compadd -- ${(f)"$(command "${words[1]}" complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)"}
"#;

const FISH_COMPLETION_HOOK: &str = r#"
function __etcdr_names
    set -l words (commandline -opc)
    set -l typed (commandline -ct)
    command $words[1] complete -- $words[2..] "$typed" 2>/dev/null
end
complete -c etcdr -a '(__etcdr_names)'
complete -c etcdr -l repository -l cluster -l to -r -a '(__etcdr_names)'
"#;

/// Returns the path of the current user's completion script for `shell`, or `None` if it cannot be
/// determined.
fn completion_script_path(shell: Shell) -> Option<PathBuf> {
    let data_home = || context::xdg_base_dir("XDG_DATA_HOME", ".local/share");
    match shell {
        Shell::Bash => Some(data_home()?.join("bash-completion/completions/etcdr")),
        Shell::Zsh => Some(data_home()?.join("zsh/site-functions/_etcdr")),
        Shell::Fish => {
            let config_home = context::xdg_base_dir("XDG_CONFIG_HOME", ".config")?;
            Some(config_home.join("fish/completions/etcdr.fish"))
        }
        _ => None,
    }
}

fn no_install_path_error(shell: Shell) -> CliError {
    CliError::usage(
        format!("cannot find a per-user completion directory for {shell}"),
        message![
            "Print the script with ",
            Subcommand::Completions.command().value(shell),
            ", and load it from your shell profile."
        ],
    )
}
