//! What the user wants to know of the restored cluster.

use std::ffi::OsString;
use std::time::Duration;

use etcdr_node::{Error as NodeError, Surroundings, shell};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd::RangeRequest;

use super::super::abort::Abort;
use super::super::defects::Defect;
use super::super::names;
use super::super::rehearsal::Rehearsal;
use super::super::request::{ExpectedPrefix, Probes};
use super::Live;
use super::held::count;

/// Longest time of one command.
const LIMIT: Duration = Duration::from_secs(600);
/// A key that nobody has.
const NOBODYS: &str = "/etcdr/drill/nobody-has-this-key";

impl Rehearsal<'_> {
    pub(super) async fn probes(&mut self, live: &Live<'_>) -> Result<(), Abort> {
        let probes = with_defect(&self.request.probes, self.request.defect);
        let at = live.restored.receipt.hash_kv.revision;
        let client = live.first()?;
        for key in &probes.keys {
            let found = exists(client, key, at).await;
            let found = found.map_err(|error| super::halted(names::EXPECT_KEY, key, &error))?;
            let text = if found { "present" } else { "missing" };
            self.checks.holds(names::EXPECT_KEY, found, format!("key {key}"), text);
        }
        for ExpectedPrefix { prefix, min, max } in &probes.prefixes {
            let found = count(client, prefix, at).await;
            let found =
                found.map_err(|error| super::halted(names::EXPECT_PREFIX, prefix, &error))?;
            let most = if *max == u64::MAX { String::new() } else { max.to_string() };
            let expected = format!("{min}..{most} keys with prefix {prefix}");
            let good = (*min..=*max).contains(&found);
            self.checks.holds(names::EXPECT_PREFIX, good, expected, found.to_string());
        }
        for command in &probes.commands {
            self.command(command, &probes, live).await;
        }
        Ok(())
    }

    async fn command(&mut self, command: &OsString, probes: &Probes, live: &Live<'_>) {
        let mut environment = probes.environment.clone();
        let endpoints = live.cluster.endpoints().join(",");
        environment.push(("ETCDCTL_API".into(), "3".into()));
        environment.push(("ETCDCTL_ENDPOINTS".into(), endpoints.into()));
        environment.extend(super::user(&live.cluster));
        let place = Surroundings {
            dir: Some(self.place.clone()),
            starter: self.caller.starter.clone(),
            nice: self.request.nice,
            ..Surroundings::default()
        };
        let ended = shell(command, &environment, &place, LIMIT).await;
        let expected = format!("exit code 0 from `{}`", command.to_string_lossy());
        let (good, found, said) = match ended {
            Ok(ended) => {
                let code = ended.code.map_or("terminated by a signal".to_owned(), |code| {
                    format!("exit code {code}")
                });
                (ended.code == Some(0), code, ended.said)
            }
            Err(error) => (false, error.to_string(), String::new()),
        };
        self.checks.holds(names::EXEC, good, expected, found);
        if !said.is_empty() {
            self.checks.remark(said);
        }
    }
}

async fn exists(client: &etcdr_node::Client, key: &str, at: Revision) -> Result<bool, NodeError> {
    let request = RangeRequest {
        key: key.as_bytes().to_vec().into(),
        revision: at.0,
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.count > 0)
}

/// The probes of the request, with one that must fail.
fn with_defect(probes: &Probes, defect: Option<Defect>) -> Probes {
    let mut probes = probes.clone();
    match defect {
        Some(Defect::ExpectedKeyMissing) => probes.keys.push(NOBODYS.to_owned()),
        Some(Defect::ExpectedPrefixSmall) => {
            let prefix = NOBODYS.to_owned();
            probes.prefixes.push(ExpectedPrefix { prefix, min: 1, max: u64::MAX });
        }
        Some(Defect::CommandFails) => probes.commands.push("exit 1".into()),
        _ => {}
    }
    probes
}
