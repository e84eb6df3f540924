//! Runs etcdr's own commands in the demo's directory, and shows them as a user would type them.

use std::path::Path;
use std::time::Duration;

use etcdr_node::{HelperProcess, SpawnOptions, shell};
use etcdr_schemas::message::quote;
use serde_json::Value;

use crate::child::child_process_launcher;
use crate::failure::{Failure, Result};
use crate::output;

/// A restore of the most keys that the demo accepts takes minutes in a debug build.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);

/// A shell that has none of the user's settings.
pub(super) struct Terminal {
    options: SpawnOptions,
    quiet: bool,
}

impl Terminal {
    pub(super) fn open(dir: &Path, quiet: bool) -> Self {
        let environment = vec![
            ("HOME".into(), dir.into()),
            ("TMPDIR".into(), dir.into()),
            ("ETCDR_CONFIG".into(), dir.join("etcdr.yaml").into()),
        ];
        let options = SpawnOptions {
            dir: Some(dir.to_owned()),
            environment,
            starter: Some(child_process_launcher()),
            nice: 0,
        };
        Self { options, quiet }
    }

    /// Runs etcdr, and shows the command and its output.
    pub(super) async fn run_and_show(&self, arguments: &str) -> Result<()> {
        self.show(&self.run(arguments).await?);
        Ok(())
    }

    /// Runs etcdr, and shows only the command.
    pub(super) async fn run(&self, arguments: &str) -> Result<String> {
        self.show(&format!("$ etcdr {arguments}"));
        let (code, text) = self.execute(&format!("{arguments} --warnings-ok")).await?;
        if code != Some(0) {
            return Err(Failure::from_message(format!("etcdr {arguments} failed:\n{text}")));
        }
        Ok(text)
    }

    pub(super) fn start_agent(&self) -> Result<HelperProcess> {
        self.show("$ etcdr agent &");
        Ok(HelperProcess::start(&std::env::current_exe()?, &["agent".to_owned()], &self.options)?)
    }

    /// Returns the agent's report, or `null` until it responds.
    pub(super) async fn agent_status(&self) -> Result<Value> {
        let (_, text) = self.execute("status --output json 2>/dev/null").await?;
        Ok(serde_json::from_str(&text).unwrap_or_default())
    }

    async fn execute(&self, arguments: &str) -> Result<(Option<i32>, String)> {
        let program = quote(&std::env::current_exe()?.to_string_lossy());
        let script = format!("exec {program} {arguments}");
        let environment = &self.options.environment;
        let output = shell(script.as_ref(), environment, &self.options, COMMAND_TIMEOUT).await?;
        Ok((output.code, output.said))
    }

    fn show(&self, text: &str) {
        if self.quiet {
            return;
        }
        for line in text.lines() {
            output::print_stderr_raw(format!("   {line}").trim_end());
        }
    }
}
