//! Runs `systemctl` and the other programs that administer a host.

use std::process::Stdio;
use std::time::Duration;

use etcdr_schemas::secrets::hide;
use tokio::process::Command;
use tokio::time::timeout;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a program, and returns its output, or a sentence about its failure.
#[expect(clippy::disallowed_methods, reason = "systemd does the work, and outlives us")]
pub async fn run_program(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);

    let cause = match timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(Ok(output)) => hide(String::from_utf8_lossy(&output.stderr).trim()).into_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "it timed out".to_owned(),
    };
    Err(format!("`{program} {}` failed: {cause}", arguments.join(" ")))
}
