//! `etcdr agent ready`: a readiness probe that prints the cause of a failure and how to fix it.

use etcdr_agent::admin::Refresh;
use etcdr_schemas::report::{StatusReport, StatusWarning};
use etcdr_schemas::{ExitCode, Message, Subcommand};

use super::AgentAddress;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Prefix for the suggested commands, such as `kubectl exec ds/etcdr --`
    #[arg(long, value_name = "COMMAND")]
    through: Option<String>,

    #[command(flatten)]
    agent: AgentAddress,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let client = self.agent.files.connect_to_agent(self.agent.agent.as_deref(), global).await?;
        let report = client.status(Refresh::Nothing).await?;

        let has_recipients = !global.settings.config.repository.recipients.is_empty();
        let reasons = not_ready_reasons(&report, has_recipients, self.through.as_deref());
        output::print_lines(&reasons)?;
        Ok(if report.ready { ExitCode::Done } else { ExitCode::Failed })
    }
}

/// Returns the reasons why the agent cannot save snapshots, each with its advice. The list is empty
/// if the agent is ready.
fn not_ready_reasons(
    report: &StatusReport,
    has_recipients: bool,
    command_prefix: Option<&str>,
) -> Vec<String> {
    if report.ready {
        return Vec::new();
    }

    // An overdue snapshot is only a consequence of the other warnings.
    let causes = report
        .warnings
        .iter()
        .filter(|warning| warning.urgent && warning.code != "age.over_target");
    let lines: Vec<String> =
        causes.map(|warning| render_warning(warning, has_recipients, command_prefix)).collect();
    if lines.is_empty() { report.not_ready.clone() } else { lines }
}

/// Renders a warning and its advice, and adapts the suggested commands to the agent's environment.
fn render_warning(
    warning: &StatusWarning,
    has_recipients: bool,
    command_prefix: Option<&str>,
) -> String {
    let render = |message: Message| {
        let adapted = message.edit_commands(|command| {
            if has_recipients && command.is(Subcommand::Init) {
                command.remove_flag("--recipient");
            }
            // `recover` gets no prefix. It runs on the host, and `kubectl exec` does not work while
            // etcd is down.
            if let Some(command_prefix) =
                command_prefix.filter(|_| !command.is(Subcommand::Recover))
            {
                command.program = format!("{command_prefix} {}", command.program);
            }
        });
        adapted.to_string()
    };
    format!(
        "{}. {}",
        render(warning.text.clone()).trim_end_matches('.'),
        render(warning.next.clone())
    )
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::message;

    use super::*;

    #[test]
    fn suggested_commands_are_adapted_regardless_of_wording() {
        let init = || Subcommand::Init.args(["--repository", "b", "--recipient", "AGE"]);
        let cases = [
            (
                message!["Run ", init()],
                false,
                None,
                "Run `etcdr init --repository b --recipient AGE`",
            ),
            (message!["Run ", init()], true, None, "Run `etcdr init --repository b`"),
            (
                message![init(), " fixes `it"],
                true,
                Some("ssh a"),
                "`ssh a etcdr init --repository b` fixes `it",
            ),
            (message!["Run ", Subcommand::Recover], true, Some("ssh a"), "Run `etcdr recover`"),
            (
                message!["See `etcdr init --recipient AGE`"],
                true,
                Some("ssh a"),
                "See `etcdr init --recipient AGE`",
            ),
        ];

        for (message, has_recipients, command_prefix, expected) in cases {
            let warning = StatusWarning {
                code: "store.failed".to_owned(),
                urgent: true,
                since: chrono::DateTime::UNIX_EPOCH,
                last: chrono::DateTime::UNIX_EPOCH,
                count: 1,
                text: message.clone(),
                next: message,
            };
            assert_eq!(
                render_warning(&warning, has_recipients, command_prefix),
                format!("{expected}. {expected}")
            );
        }
    }
}
