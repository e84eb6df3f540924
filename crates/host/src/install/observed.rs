//! Chooses between the member in this host's files and the etcd processes that run on it.

use etcdr_node::ConnectOptions;
use etcdr_platform::instructions::format_paths;
use etcdr_platform::member::LocalMember;
use etcdr_platform::observed;
use etcdr_platform::observed::observation::{Observation, find_port_holder};
use etcdr_platform::observed::record::Record;
use etcdr_platform::process::is_same_file;
use etcdr_restore_engine::check::data_dir::is_in_use;
use etcdr_restore_engine::restore::wal_ids;
use etcdr_schemas::ExitCode;

use super::Request;
use super::error::refusal;
use super::installed::Installed;
use super::member::{self, HostRole, ProvedMember};
use crate::Error;

const SIDECAR_ADVICE: &str = "Or run the agent as a sidecar: see docs/how-to/back-up-compose.md.";

/// The effect of an installation on the record of this host's member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum RecordPlan {
    #[default]
    Keep,
    Write(Box<Record>),
    /// A static pod or a unit of its own runs the member now.
    Remove,
    /// The data is in a container's own layer, which a recovery cannot reach.
    Impossible,
}

/// What is known about the member before the processes are examined.
#[derive(Clone, Copy, Default)]
struct Hints<'a> {
    unit: Option<&'a str>,
    endpoint: Option<&'a str>,
    /// The record, unless a flag overrides it.
    record: Option<&'a Record>,
}

/// Finds this host's member, and proves that a snapshot can be taken from it.
pub(super) async fn find_and_connect(
    request: &Request,
    installed: Option<&Installed>,
    host_name: &str,
) -> Result<(HostRole, ProvedMember, RecordPlan), Error> {
    let stored = Record::read()?;
    let from_files = member::find(request, installed, host_name);
    let given = request.etcd.endpoint.as_deref();
    let hints = Hints {
        unit: request.unit.as_deref(),
        endpoint: given.or(installed.map(|it| &*it.config.etcd.endpoint)),
        record: stored.as_ref().filter(|_| given.is_none() && request.unit.is_none()),
    };

    let managed = from_files.as_ref().ok().and_then(HostRole::member);
    let is_settled = hints.record.is_none()
        && (matches!(from_files, Ok(HostRole::Client(_)))
            || managed.is_some_and(|it| it.profile.is_configured && is_running(it)));
    let running = if is_settled { Vec::new() } else { Observation::all().await };
    let is_managed = |it: &Observation| {
        managed.is_some_and(|member| is_same_file(&member.data_dir, &it.record.data_dir()))
    };
    if let Some(etcd) = choose(running, hints)?.filter(|etcd| !is_managed(etcd)) {
        return connect(request, installed, host_name, etcd).await;
    }

    let role = from_files?;
    let proved = member::connect(&request.etcd, &role, installed, host_name).await?;
    let endpoint = proved.access.endpoint.clone().unwrap_or_default();
    if let Some(member) = role.member()
        && given.is_none()
        && member.profile.client_urls.contains(&endpoint)
        && !(is_running(member) && wal_ids(&member.wal_files_dir()) == Some(proved.ids()))
    {
        return Err(refuse_impostor(&endpoint, &member.profile.runner.name).await);
    }
    let is_outdated = stored.is_some() && role.member().is_some() && request.is_update;
    Ok((role, proved, if is_outdated { RecordPlan::Remove } else { RecordPlan::Keep }))
}

fn is_running(member: &LocalMember) -> bool {
    is_in_use(&member.data_dir).unwrap_or(true)
}

/// Returns the only one of the `running` members that may be meant, if there is one.
fn choose(mut running: Vec<Observation>, hints: Hints<'_>) -> Result<Option<Observation>, Error> {
    if let Some(record) = hints.record {
        let (own, others): (Vec<_>, _) =
            running.into_iter().partition(|it| it.record.is_same_member(record));
        if own.is_empty() {
            return Err(refuse_stopped(record, &others));
        }
        running = own;
    } else {
        running.retain(|it| hints.unit.is_none_or(|unit| it.record.has_unit(unit)));
        running.retain(|it| hints.endpoint.is_none_or(|url| it.is_served_at(url)));
    }
    if running.iter().any(|it| !it.record.client_urls.is_empty()) {
        running.retain(|it| !it.record.client_urls.is_empty());
    }
    if running.len() < 2 {
        return Ok(running.pop());
    }

    let describe = |it: &Observation| match it.record.client_urls.first() {
        Some(url) => format!("{} at {url}", it.describe()),
        None => it.describe(),
    };
    let members: Vec<_> = running.iter().map(describe).collect();
    let reason = format!("this host runs several etcd members: {}", members.join(", "));
    let next = "Run the command again with the --endpoint or the --unit of the one to back up.";
    Err(refusal(ExitCode::Usage, reason, next))
}

async fn connect(
    request: &Request,
    installed: Option<&Installed>,
    host_name: &str,
    etcd: Observation,
) -> Result<(HostRole, ProvedMember, RecordPlan), Error> {
    let name = etcd.describe();
    if etcd.record.client_urls.is_empty() {
        let reason = format!("{name} is an etcd without a published client port");
        let next = format!("Publish the port, or pass --endpoint. {SIDECAR_ADVICE}");
        return Err(refusal(ExitCode::NotCovered, reason, next));
    }

    let member = observed::member(etcd.record.clone(), &ConnectOptions::new(""));
    let role = HostRole::Member(Box::new(member));
    let proved = match member::connect(&request.etcd, &role, installed, host_name).await {
        Err(_) if !etcd.unreachable_files.is_empty() && request.etcd.cacert.is_none() => {
            let files = format_paths(&etcd.unreachable_files);
            let reason = format!("the certificates of {name} have no path on this host: {files}");
            let next = format!("Pass copies with --cacert, --cert and --key. {SIDECAR_ADVICE}");
            return Err(refusal(ExitCode::NotCovered, reason, next));
        }
        proved => proved?,
    };
    let endpoint = proved.access.endpoint.clone().unwrap_or_default();
    if proved.ids() != etcd.ids {
        return Err(refuse_impostor(&endpoint, &name).await);
    }

    if !etcd.has_volume {
        return Ok((HostRole::Unknown, proved, RecordPlan::Impossible));
    }
    // An installation from before the records gets its first one with an update.
    let is_due = request.is_update || installed.is_none_or(|it| it.is_restored);
    let record = Box::new(etcd.record.with_endpoint(&endpoint));
    Ok((role, proved, if is_due { RecordPlan::Write(record) } else { RecordPlan::Keep }))
}

fn refuse_stopped(record: &Record, others: &[Observation]) -> Error {
    let is_on_port = |it: &&Observation| record.client_urls.iter().any(|url| it.has_port_of(url));
    let holder = others.iter().find(is_on_port).map(Observation::describe);
    let holder = holder.map(|it| format!(", and {it} has its port")).unwrap_or_default();
    let reason = format!("this host's member, {}, is not running{holder}", record.starter);
    let next = "Start it. If another etcd has replaced it, name that with --endpoint, and add \
                --update.";
    refusal(ExitCode::NotCovered, reason, next)
}

async fn refuse_impostor(endpoint: &str, expected: &str) -> Error {
    let (_, holder) = find_port_holder(endpoint).await;
    let reason = format!("the etcd at {endpoint} is not {expected}: {holder} has that port");
    let next = "Stop that process, and start the member. To back up that etcd instead, name it \
                with --endpoint.";
    refusal(ExitCode::NotCovered, reason, next)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{ClusterId, MemberId};
    use serde_json::json;

    use super::*;

    /// Returns a member with a published port, which `unit` starts, or else a container.
    fn observation(unit: Option<&str>, data_dir: &str, port: u16) -> Observation {
        let starter = match unit {
            Some(name) => json!({"unit": name}),
            None => json!({"container": {"engine": "docker", "name": "etcd"}}),
        };
        let record = json!({
            "version": 1, "starter": starter, "settings": {"name": "cp1", "data-dir": data_dir},
            "client_urls": [format!("http://127.0.0.1:{port}")], "inner_data_dir": "/etcd",
            "has_own_network": true, "owner": "1001:0", "files": [],
        });
        let record = serde_json::from_value(record).unwrap();
        let ids = (ClusterId(1), MemberId(1));
        Observation { pid: 7, ids, record, has_volume: true, unreachable_files: Vec::new() }
    }

    #[test]
    fn member_is_chosen_only_without_doubt() {
        let own = observation(None, "/own", 2379);
        let other = observation(Some("other.service"), "/other", 2383);
        let decoy = observation(Some("decoy.service"), "/decoy", 2379);
        let mut hidden = observation(Some("hidden.service"), "/hidden", 2379);
        hidden.record.client_urls.clear();

        let none = Hints::default();
        let recorded = Hints { record: Some(&own.record), ..none };
        let at = |endpoint| Hints { endpoint: Some(endpoint), ..none };
        let cases = [
            (vec![], none, Ok(None)),
            (vec![&own], none, Ok(Some("/own"))),
            (vec![&hidden], none, Ok(Some("/hidden"))),
            (vec![&hidden, &own], none, Ok(Some("/own"))),
            (vec![&own, &other], none, Err("several")),
            (vec![&own, &other], at("http://localhost:2383"), Ok(Some("/other"))),
            (vec![&own, &other], Hints { unit: Some("other"), ..none }, Ok(Some("/other"))),
            (vec![&own], at("http://192.0.2.1:2379"), Ok(None)),
            (vec![&own, &decoy], at("http://127.0.0.1:2379"), Err("several")),
            (vec![&decoy, &own], recorded, Ok(Some("/own"))),
            (vec![&decoy], recorded, Err("decoy.service has its port")),
            (vec![], recorded, Err("is not running")),
        ];
        for (running, hints, expected) in cases {
            match (choose(running.into_iter().cloned().collect(), hints), expected) {
                (Ok(chosen), Ok(expected)) => {
                    assert_eq!(chosen.map(|it| it.record.data_dir()), expected.map(Into::into));
                }
                (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
                (chosen, expected) => panic!("{chosen:?} instead of {expected:?}"),
            }
        }
    }
}
