//! Runs the user-defined checks of keys, prefixes and commands.

use std::ffi::OsString;
use std::time::Duration;

use etcdr_node::{Error as NodeError, SpawnOptions, shell};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::secrets::hide;

use super::super::abort::ScenarioAbort;
use super::super::defects::Defect;
use super::super::names;
use super::super::request::{ExpectedPrefix, Probes};
use super::super::runner::ScenarioRunner;
use super::RunningCluster;
use super::contents::count_keys;

/// The timeout for each user-defined command.
const PROBE_COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// A key that should not exist in any cluster, used to inject defects.
const NONEXISTENT_KEY: &str = "/etcdr/drill/nobody-has-this-key";

impl ScenarioRunner<'_> {
    pub(super) async fn run_user_probes(
        &mut self,
        live: &RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        let probes = inject_probe_defect(&self.request.probes, self.request.defect);
        let revision = live.restored.receipt.hash_kv.revision;
        let client = live.first_client()?;

        for key in &probes.keys {
            let is_present = key_exists(client, key, revision).await;
            let is_present = is_present
                .map_err(|error| super::failed_request_abort(names::EXPECT_KEY, key, &error))?;
            let found = if is_present { "present" } else { "missing" };
            self.checks.record(names::EXPECT_KEY, is_present, format!("key {key}"), found);
        }

        for ExpectedPrefix { prefix, min, max } in &probes.prefixes {
            let key_count = count_keys(client, prefix, revision).await;
            let key_count = key_count.map_err(|error| {
                super::failed_request_abort(names::EXPECT_PREFIX, prefix, &error)
            })?;
            let max_text = if *max == u64::MAX { String::new() } else { max.to_string() };
            let expected = format!("{min}..{max_text} keys with prefix {prefix}");
            let passed = (*min..=*max).contains(&key_count);
            self.checks.record(names::EXPECT_PREFIX, passed, expected, key_count.to_string());
        }

        for (number, command) in (1..).zip(&probes.commands) {
            self.run_probe_command((number, command), &probes, live).await;
        }
        Ok(())
    }

    /// Runs one user-defined command against the cluster, and records its exit code. The command
    /// and its output may contain secrets, so they are only in the note, which is never stored.
    async fn run_probe_command(
        &mut self,
        (number, command): (u32, &OsString),
        probes: &Probes,
        live: &RunningCluster<'_>,
    ) {
        let mut environment = probes.environment.clone();
        let endpoints = live.cluster.endpoints().join(",");
        environment.push(("ETCDCTL_ENDPOINTS".into(), endpoints.into()));
        environment.extend(super::etcdctl_user_env_var(&live.cluster));
        let surroundings = SpawnOptions {
            dir: Some(self.sandbox_dir.clone()),
            starter: self.caller.starter.clone(),
            nice: self.request.nice,
            ..SpawnOptions::default()
        };

        let exit = shell(command, &environment, &surroundings, PROBE_COMMAND_TIMEOUT).await;
        let expected = format!("exit code 0 from --exec command {number}");
        let (passed, found, output) = match exit {
            Ok(exit) => {
                let code = exit.code.map_or("terminated by a signal".to_owned(), |code| {
                    format!("exit code {code}")
                });
                (exit.code == Some(0), code, exit.said)
            }
            Err(error) => (false, error.to_string(), String::new()),
        };

        self.checks.record(names::EXEC, passed, expected, found);
        let note = format!("$ {}\n{output}", hide(&command.to_string_lossy()));
        self.checks.annotate_last_check(note.trim_end());
    }
}

async fn key_exists(
    client: &etcdr_node::Client,
    key: &str,
    revision: Revision,
) -> Result<bool, NodeError> {
    let request = RangeRequest {
        key: key.as_bytes().to_vec().into(),
        revision: revision.0,
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.count > 0)
}

/// Returns a copy of `probes`, extended by a failing probe if `defect` calls for one.
fn inject_probe_defect(probes: &Probes, defect: Option<Defect>) -> Probes {
    let mut probes = probes.clone();
    match defect {
        Some(Defect::ExpectedKeyMissing) => probes.keys.push(NONEXISTENT_KEY.to_owned()),
        Some(Defect::ExpectedPrefixSmall) => {
            let prefix = NONEXISTENT_KEY.to_owned();
            probes.prefixes.push(ExpectedPrefix { prefix, min: 1, max: u64::MAX });
        }
        Some(Defect::CommandFails) => probes.commands.push("exit 1".into()),
        _ => {}
    }
    probes
}
